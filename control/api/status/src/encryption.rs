//! Describes the progress of turning encryption on or off.

use mesh_api::engine::swarm::EncryptionStatus;
use mesh_core::features::encryption;
use mesh_core::store::Store;
use mesh_model::encryption::{Reason, Stage, TUNNEL_PORT};
use mesh_model::object::{Node, NodeState};

/// Returns the stage of encryption and the nodes that have not completed it.
pub fn show(store: &Store) -> EncryptionStatus {
    let stage = store.encryption();
    let members = || {
        store
            .nodes()
            .filter(|node| node.status.state != NodeState::Disconnected)
    };
    let reason = members().find_map(|node| Reason::of(node.status.addr, node.status.data_path_addr));
    let (down, live): (Vec<_>, Vec<_>) = members()
        .filter(|node| !node.description.engine.has_completed(stage))
        .partition(|node| node.status.state == NodeState::Down);
    let mut waiting: Vec<_> = live
        .into_iter()
        .filter_map(|node| obstacle(store, node))
        .collect();
    if stage != Stage::Off && !encryption::wants_encryption(store) {
        waiting.extend(
            encryption::tunnel_only_nodes(store)
                .iter()
                .map(|name| format!("{name} needs the tunnel")),
        );
    }
    waiting.sort();
    EncryptionStatus {
        stage: stage.name().to_owned(),
        reason: reason.map_or_default(|reason| reason.to_string()),
        waiting,
        down_nodes: down
            .into_iter()
            .map(|node| node.description.hostname.clone())
            .collect(),
    }
}

/// Explains why `node` has not completed the current stage. Returns `None` if it waits only for peers that cannot reply
/// because they are down or have not applied the stage.
fn obstacle(store: &Store, node: &Node) -> Option<String> {
    let name = &node.description.hostname;
    let stage = store.encryption();
    let has_applied = |node: &Node| node.description.engine.encryption_stage == Some(stage);
    if !has_applied(node) {
        return Some(format!("{name} has not applied the stage \"{}\"", stage.name()));
    }
    let peers = node
        .description
        .engine
        .unreachable_peers
        .iter()
        .filter_map(|number| {
            let peer = store
                .nodes()
                .find(|peer| peer.status.number() == *number && !peer.status.state.is_down_or_left())?;
            has_applied(peer).then_some(peer.description.hostname.as_str())
        });
    let peers = peers.collect::<Vec<_>>().join(", ");
    let releasing = store.cluster().filter(|_| stage == Stage::Releasing);
    let port = releasing.map_or(TUNNEL_PORT, |cluster| cluster.spec.data_path_port);
    (!peers.is_empty())
        .then(|| format!("{name} gets no reply from {peers} (open {port}/udp between these nodes)"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mesh_core::testing::VirtualCluster;
    use mesh_model::engine_info::EngineInfo;
    use mesh_model::id::NodeId;
    use mesh_model::label::ENCRYPTION;

    use super::*;

    #[test]
    fn port_is_blamed_only_after_peer_has_applied_stage() {
        let mut cluster = VirtualCluster::new(2, 1);
        cluster
            .update_cluster(|spec| spec.labels.extend([(ENCRYPTION.to_owned(), "on".to_owned())]))
            .unwrap();
        cluster.run_for(Duration::from_secs(2));
        let second = cluster
            .node(NodeId::from_bits(2))
            .status
            .number()
            .to_string()
            .parse()
            .unwrap();
        for (node, unreachable_peers, expected) in [
            (1, vec![second], "n2 has not applied the stage \"preparing\""),
            (
                2,
                vec![],
                "n1 gets no reply from n2 (open 7946/udp between these nodes)",
            ),
        ] {
            let info = EngineInfo {
                encryption_stage: Some(Stage::Preparing),
                unreachable_peers,
                ..EngineInfo::default()
            };
            cluster.describe(NodeId::from_bits(node), |it| *it.engine = info);
            cluster.run_for(Duration::from_secs(2));
            assert_eq!(show(&cluster.store).waiting, [expected]);
        }
    }
}
