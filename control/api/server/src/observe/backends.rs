//! Requests the backends that a node has applied, for `meshctl explain` and `meshctl route ls`.

use std::time::Duration;

use mesh_core::store::Store;
use mesh_model::id::NodeId;
use mesh_node_service::network::backends::{Frontend, NodeBackends};
use mesh_node_service::wire::encode;

use crate::cluster::ClusterBackend;
use crate::cluster::nodes::{NodeError, query};

/// Maximum time for a node to look something up in its own state.
pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Requests the backends of `frontends` from `node`. Fails if the node does not respond.
pub(crate) async fn of_node(
    cluster: &dyn ClusterBackend,
    store: &Store,
    node: NodeId,
    frontends: &[Frontend],
) -> Result<NodeBackends, NodeError> {
    let request = encode(&frontends);
    let send =
        |mut client: mesh_manager::node_clients::NodeClient| async move { client.backends(request).await };
    let found: NodeBackends = query(cluster, store, node, LOOKUP_TIMEOUT, send).await?;
    if found.frontends.len() == frontends.len() {
        Ok(found)
    } else {
        Err(NodeError::InvalidResponse)
    }
}
