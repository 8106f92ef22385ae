//! Describes the progress of turning encryption on or off.

use mesh_api::engine::swarm::EncryptionStatus;
use mesh_core::encryption::{Reason, Stage, TUNNEL_PORT};
use mesh_core::object::{Node, NodeState};
use mesh_core::store::Store;

/// Returns the stage of encryption and the nodes that have not completed it.
pub fn show(store: &Store) -> EncryptionStatus {
    let stage = store.encryption();
    let members = || store.nodes().filter(|node| node.status.state != NodeState::Disconnected);
    let reason = members().find_map(|node| Reason::of(node.status.addr, node.status.data_path_addr));
    let (down, live): (Vec<_>, Vec<_>) = members()
        .filter(|node| !node.description.engine_labels.parsed().has_completed(stage))
        .partition(|node| node.status.state == NodeState::Down);
    let mut waiting: Vec<_> = live.into_iter().map(|node| obstacle(store, node)).collect();
    if stage != Stage::Off && !store.wants_encryption() {
        waiting.extend(store.tunnel_only_nodes().iter().map(|name| format!("{name} needs the tunnel")));
    }
    waiting.sort();
    EncryptionStatus {
        stage: stage.name().to_owned(),
        reason: reason.map(|reason| reason.to_string()).unwrap_or_default(),
        waiting,
        down_nodes: down.into_iter().map(|node| node.description.hostname.clone()).collect(),
    }
}

/// Explains why `node` has not completed the current stage.
fn obstacle(store: &Store, node: &Node) -> String {
    let (name, engine) = (&node.description.hostname, node.description.engine_labels.parsed());
    let stage = store.encryption();
    if engine.encryption_stage != Some(stage) {
        return format!("{name} has not applied the stage \"{}\"", stage.name());
    }
    let peers = engine.unreachable_peers.iter().map(|number| {
        let peer = store
            .nodes()
            .find(|peer| peer.status.number() == *number && !peer.status.state.is_down_or_left());
        peer.map_or_else(|| number.to_string(), |peer| peer.description.hostname.clone())
    });
    let peers = peers.collect::<Vec<_>>().join(", ");
    let releasing = store.cluster().filter(|_| stage == Stage::Releasing);
    let port = releasing.map_or(TUNNEL_PORT, |cluster| cluster.spec.data_path_port);
    format!("{name} gets no reply from {peers} (open {port}/udp between these nodes)")
}
