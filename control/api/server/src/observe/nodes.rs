//! The way from the manager that leads to the nodes.

use bytes::Bytes;
use futures_util::stream::BoxStream;
use mesh_core::id::NodeId;
use mesh_core::store::Store;

/// The body of a node's answer; an error says in words why it broke off.
pub type Pieces = BoxStream<'static, Result<Bytes, String>>;

/// The cluster, as its leader has it.
pub trait Cluster: Send + Sync + 'static {
    /// The store as it is now.
    fn store(&self) -> Store;

    /// Whether this manager still leads: nodes answer no other.
    fn leads(&self) -> bool;

    /// Has a node answer a GET request; an error says in words why it does not.
    fn get(&self, node: NodeId, target: &str) -> impl Future<Output = Result<Pieces, String>> + Send;
}
