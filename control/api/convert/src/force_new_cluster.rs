//! Converts the result of a `swarm init --force-new-cluster` dry run.

use mesh_api::mesh::{DroppedManager, NewCluster};
use mesh_raft::ForcedCluster;

/// Summarizes which managers `swarm init --force-new-cluster` would drop and how many objects it would keep.
pub fn show(cluster: &ForcedCluster) -> NewCluster {
    let ForcedCluster {
        dropped,
        uncertain,
        last,
        store,
        ..
    } = cluster;
    let node_of = |raft_id: u64| {
        store.nodes().find(|node| {
            node.manager
                .as_ref()
                .is_some_and(|manager| manager.raft_id == raft_id)
        })
    };
    let dropped = dropped.iter().map(|(raft_id, addr)| {
        let node = node_of(*raft_id);
        DroppedManager {
            node_id: node.map_or_default(|node| node.id.to_string()),
            hostname: node.map_or_default(|node| node.description.hostname.clone()),
            addr: addr.map_or_default(|addr| addr.to_string()),
        }
    });
    NewCluster {
        dropped: dropped.collect(),
        uncertain: *uncertain,
        index: last.index,
        nodes: store.nodes().count() as u64,
        services: store.services().count() as u64,
        networks: store.networks().count() as u64,
        tasks: store.tasks().count() as u64,
    }
}
