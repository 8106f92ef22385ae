//! Queries the nodes for the volumes that they store.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::store::Store;
use mesh_model::id::NodeId;
use mesh_model::label::{STACK, STALE};
use mesh_model::object::NodeState;
use mesh_rpc::proto::{Done, VolumeInfo};
use tokio::time::timeout;

use crate::node_clients::{CallFailure, NodeClients, NodeRequestError, RESPONSE_TIMEOUT, check_node_is_up};

/// Timeout for listing the volumes of one node.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a node has not listed its volumes.
#[derive(Debug, thiserror::Error)]
pub enum ListError {
    #[error(transparent)]
    Down(#[from] NodeRequestError),
    #[error("the node did not respond within {} s", LIST_TIMEOUT.as_secs())]
    TimedOut,
    #[error(transparent)]
    Call(#[from] CallFailure),
}

/// The volumes that the nodes have reported.
#[derive(Default)]
pub struct Inventory {
    pub volumes: Vec<(NodeId, VolumeInfo)>,
    /// The nodes that could not be queried.
    pub failures: Vec<(NodeId, ListError)>,
}

impl Inventory {
    /// Queries all nodes that have not left the cluster.
    pub async fn read(clients: &NodeClients, store: &Store) -> Self {
        let members = store
            .nodes()
            .filter(|node| node.status.state != NodeState::Disconnected);
        let nodes: Vec<_> = members.map(|node| node.id).collect();
        let lists = join_all(nodes.iter().map(|node| list(clients, store, *node))).await;
        let mut inventory = Self::default();
        for (node, listed) in nodes.into_iter().zip(lists) {
            match listed {
                Ok(volumes) => inventory
                    .volumes
                    .extend(volumes.into_iter().map(|volume| (node, volume))),
                Err(error) => inventory.failures.push((node, error)),
            }
        }
        inventory
    }

    /// Returns the nodes that hold a current (not stale) copy of the volume `name`.
    pub fn current(&self, name: &str) -> impl Iterator<Item = NodeId> {
        self.volumes
            .iter()
            .filter(move |(_, volume)| volume.name == name && !volume.labels.contains_key(STALE))
            .map(|(node, _)| *node)
    }

    /// Returns the volumes whose copies all have the label of `stack`, so that one node's label claims no other node's
    /// data. Omits the volumes of plugins, whose storage can be in use outside the cluster.
    pub fn labelled(&self, stack: &str) -> BTreeSet<String> {
        let mut labelled = BTreeSet::new();
        let mut others = BTreeSet::new();
        for (_, volume) in &self.volumes {
            if volume.driver == "local" && volume.labels.get(STACK).is_some_and(|it| it == stack) {
                labelled.insert(volume.name.clone());
            } else {
                others.insert(volume.name.clone());
            }
        }
        &labelled - &others
    }

    /// Returns whether `node` holds a current copy of the volume `name`, or could not be queried.
    pub fn may_have_copy(&self, name: &str, node: NodeId) -> bool {
        let silent = self.failures.iter().map(|(node, _)| *node);
        self.current(name).chain(silent).any(|holder| holder == node)
    }
}

async fn list(clients: &NodeClients, store: &Store, node: NodeId) -> Result<Vec<VolumeInfo>, ListError> {
    check_node_is_up(store, node)?;
    let mut client = clients.client(node, RESPONSE_TIMEOUT);
    let response = timeout(LIST_TIMEOUT, client.list_volumes(Done {}))
        .await
        .map_err(|_| ListError::TimedOut)?;
    Ok(response.map_err(CallFailure)?.into_inner().volumes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_is_labelled_only_if_all_its_copies_are() {
        let copies = [
            ("own", "local", "shop"),
            ("own", "local", "shop"),
            ("mixed", "local", "shop"),
            ("mixed", "local", "blog"),
            ("remote", "rexray", "shop"),
        ];
        let mut inventory = Inventory::default();
        for (node, (name, driver, stack)) in (1..).zip(copies) {
            let volume = VolumeInfo {
                name: name.to_owned(),
                driver: driver.to_owned(),
                labels: [(STACK.to_owned(), stack.to_owned())].into(),
                ..VolumeInfo::default()
            };
            inventory.volumes.push((NodeId::from_bits(node), volume));
        }
        assert_eq!(Vec::from_iter(inventory.labelled("shop")), ["own"]);
    }
}
