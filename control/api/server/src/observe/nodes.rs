//! The way from the manager that leads to the nodes.

use futures_util::stream::BoxStream;
use mesh_api::mesh::Flow;
use mesh_core::id::NodeId;
use mesh_core::store::Store;
use mesh_rpc::proto::FlowsRequest;

/// The flows that a node reports. An error describes why the stream failed.
pub type Flows = BoxStream<'static, Result<Flow, String>>;

/// The cluster, as its leader has it.
pub trait Cluster: Send + Sync + 'static {
    /// The store as it is now.
    fn store(&self) -> Store;

    /// Whether this manager still leads: nodes answer no other.
    fn leads(&self) -> bool;

    /// Calls `Node.Flows` on a node. An error describes why the call failed.
    fn flows(
        &self,
        node: NodeId,
        request: FlowsRequest,
    ) -> impl Future<Output = Result<Flows, String>> + Send;

    /// Returns a node's diagnostics as JSON. Fails if they are larger than `limit` bytes.
    fn checkup(&self, node: NodeId, limit: usize) -> impl Future<Output = Result<Vec<u8>, String>> + Send;
}
