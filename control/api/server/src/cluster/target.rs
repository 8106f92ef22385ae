//! The node and container that a request refers to.

use mesh_manager::node_clients::NodeClient;
use mesh_rpc::proto::{ContainerRequest, Document};

/// The target of an API request: a container or exec session, and the node that runs it. The router resolves the
/// target from the URL path and stores it in the request for the handler.
#[derive(Clone)]
pub struct Target {
    /// A client for the node that runs the container, which may be this node.
    pub node: NodeClient,
    /// The name or ID that identifies the container or exec session in requests to `node`.
    pub name: String,
}

impl Target {
    pub fn request(&self) -> ContainerRequest {
        ContainerRequest {
            container: self.name.clone(),
        }
    }
}

/// Converts a node's gRPC response, which contains a JSON document, into an HTTP response for the API client.
pub fn document(response: tonic::Response<Document>) -> axum::response::Response {
    crate::http::response::json(response.into_inner().json)
}
