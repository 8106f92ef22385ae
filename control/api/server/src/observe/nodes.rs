//! The trait through which the leader queries nodes for network flows.

use std::sync::Arc;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use mesh_api::mesh::Flow;
use mesh_core::store::Store;
use mesh_manager::node_clients::{NodeClients, RESPONSE_TIMEOUT};
use mesh_model::id::NodeId;
use mesh_node_service::network::flows::FLOW_MAX;
use mesh_node_service::wire;
use mesh_rpc::proto::FlowsRequest;
use mesh_watch::ReplicatedStore;

use super::ObserveApi;
use crate::cluster::ClusterBackend;
use crate::cluster::nodes::NodeError;
use crate::error::ApiError;

/// A stream of the network flows that a node reports. An error item describes why the stream failed.
pub type Flows = BoxStream<'static, Result<Flow, NodeError>>;

/// The operations that the leader uses to read the store and to send requests to other nodes.
pub trait Cluster: Send + Sync + 'static {
    /// Returns a snapshot of the store.
    fn store(&self) -> Store;

    /// Returns whether this manager is still the leader. Only the leader can query nodes.
    fn is_local_leader(&self) -> bool;

    /// Requests a stream of network flows from a node with the `Node.Flows` RPC.
    fn flows(
        &self,
        node: NodeId,
        request: FlowsRequest,
    ) -> impl Future<Output = Result<Flows, NodeError>> + Send;
}

/// The cluster store and a gRPC client for each node. The leader uses them to query other nodes.
pub struct Nodes {
    replicated: Arc<dyn ReplicatedStore>,
    clients: NodeClients,
}

impl Nodes {
    pub fn of(api: &ObserveApi) -> Result<Self, ApiError> {
        Self::of_cluster(&*api.cluster)
    }

    pub fn of_cluster(cluster: &dyn ClusterBackend) -> Result<Self, ApiError> {
        Ok(Self {
            replicated: cluster.manager()?,
            clients: cluster.node_clients().ok_or(ApiError::NotManager)?,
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

    async fn flows(&self, node: NodeId, request: FlowsRequest) -> Result<Flows, NodeError> {
        let mut client = self
            .clients
            .client(node, RESPONSE_TIMEOUT)
            .max_decoding_message_size(FLOW_MAX);
        let flows = client.flows(request).await.map_err(NodeError::Call)?.into_inner();
        Ok(flows
            .map_ok(wire::decode_flow)
            .map_err(|_| NodeError::ConnectionLost)
            .boxed())
    }
}
