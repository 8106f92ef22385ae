//! HTTP handlers for the network flows (tracked connections) of this node or of the whole cluster. They list the
//! current flows, or stream flow events with `follow=1`. Both accept `filters` and `limit`.

use std::sync::Arc;

use crate::observe::flows::cluster::{FLOW_MAX, gather};
use crate::observe::flows::query::FlowQuery;
use crate::observe::nodes::{Cluster, Flows};
use axum::extract::State;
use axum::response::Response;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use mesh_api::engine::filter::Filters;
use mesh_api::mesh::Flow;
use mesh_core::id::NodeId;
use mesh_core::store::Store;
use mesh_manager::node_clients::{NodeClients, NodeRequestError, RESPONSE_TIMEOUT};
use mesh_rpc::proto::{DiagnosticsRequest, FlowsRequest};
use tonic::Status;

use super::backend::ReplicatedStore;
use super::error::ApiError;
use super::extract::Params;
use super::mesh::json_lines_stream;
use super::{Api, wire};

/// Handles `GET /mesh/v1/flows`.
///
/// Lists the flows that the node tracks, as one `Flow` per line.
///
/// - `follow`: if true, streams flow events from now on instead of listing the current flows.
/// - `limit`: the maximum number of flows to list. The default and the maximum are 20,000.
/// - `filters`: filters in Docker's JSON format, such as `{"service":["web"]}`. The filters are `service` (either end),
///   `caller`, `target`, `kind`, `protocol`, `address` and `port`, as well as `state` for a list or `event` for a
///   stream.
pub async fn of_node(State(api): State<Api>, params: Params) -> Result<Response, ApiError> {
    Ok(json_lines_stream(&api, local(&api, query_of(&params)?).await?))
}

/// Handles `GET /mesh/v1/cluster/flows`.
///
/// Lists the flows of all nodes, as one `Flow` per line.
///
/// - `follow`, `limit`: as for `/mesh/v1/flows`.
/// - `filters`: as for `/mesh/v1/flows`. The additional filter `node` selects nodes by hostname or ID.
pub async fn of_cluster(State(api): State<Api>, params: Params) -> Result<Response, ApiError> {
    Ok(json_lines_stream(&api, gather(Nodes::of(&api)?, query_of(&params)?)?))
}

/// Returns the flows or flow events of this node.
pub async fn local(api: &Api, query: FlowQuery) -> Result<BoxStream<'static, Flow>, ApiError> {
    query.check_nodes(&[])?;
    if query.follow {
        return api.backend.follow_flows(query).await;
    }
    Ok(stream::iter(api.backend.flows(query).await?).boxed())
}

/// Parses and validates a flow query. `filters` is in Docker's JSON format.
pub fn query(filters: &str, follow: bool, limit: Option<u64>) -> Result<FlowQuery, ApiError> {
    Ok(FlowQuery::new(Filters::parse(filters)?, follow, limit)?)
}

fn query_of(params: &Params) -> Result<FlowQuery, ApiError> {
    query(params.text("filters"), params.flag("follow"), params.number("limit")?)
}

/// The cluster store and a gRPC client for each node. The leader uses them to query other nodes.
pub struct Nodes {
    replicated: Arc<dyn ReplicatedStore>,
    clients: NodeClients,
}

impl Nodes {
    pub fn of(api: &Api) -> Result<Self, ApiError> {
        Ok(Self {
            replicated: api.backend.manager()?,
            clients: api.backend.node_clients().ok_or(ApiError::NotManager)?,
        })
    }
}

impl Cluster for Nodes {
    fn store(&self) -> Store {
        self.replicated.store()
    }

    fn is_local_leader(&self) -> bool {
        self.replicated.peers().is_local_leader
    }

    async fn flows(&self, node: NodeId, request: FlowsRequest) -> Result<Flows, String> {
        let mut client = self.clients.client(node, RESPONSE_TIMEOUT).max_decoding_message_size(FLOW_MAX);
        let flows = client.flows(request).await.map_err(reason)?.into_inner();
        Ok(flows
            .map_ok(wire::decode_flow)
            .map_err(|_| "the connection to the node was lost".to_owned())
            .boxed())
    }

    async fn diagnostics(&self, node: NodeId, limit: usize) -> Result<Vec<u8>, String> {
        let mut client = self.clients.client(node, RESPONSE_TIMEOUT).max_decoding_message_size(limit);
        Ok(client.diagnostics(DiagnosticsRequest {}).await.map_err(reason)?.into_inner().json)
    }
}

/// Describes a failed gRPC call to a node. The node's own error text is omitted, because it could contain terminal
/// escape sequences.
pub fn reason(status: Status) -> String {
    match NodeRequestError::of(&status) {
        Some(error) => error.to_string(),
        None => format!("the node responded with {}", ApiError::from(status).status()),
    }
}
