//! Decides whether tasks on other nodes receive traffic, by combining the managers' node state with this node's
//! liveness probes.
//!
//! | Node state | Probe result | Effect on the node's tasks |
//! |---|---|---|
//! | up | lost | No new flows, unless their service has no other backend |
//! | down or disconnected | reachable | They keep serving, because only the daemon is unresponsive |
//! | down or disconnected | unknown | No new flows |
//! | down or disconnected | lost | They are removed, and their connections are reset |
//!
//! A node that responds can also [withdraw](super::withdrawals) its own tasks.

use std::collections::{BTreeMap, BTreeSet};

use mesh_dataplane::{ProbeResults, Reachability, Withdrawal};
use mesh_model::assignment::{AssignmentSet, EndpointView};
use mesh_model::id::NodeId;
use tokio::sync::{mpsc, watch};

use crate::handle::Event;
use crate::helpers::encryption::desired::is_protected;
use crate::network::facts::{LocalFacts, Tunnel};

/// Forwards the results of node-to-node liveness probes to the agent until either channel closes.
pub async fn follow(mut results: watch::Receiver<ProbeResults>, agent: mpsc::UnboundedSender<Event>) {
    while results.changed().await.is_ok() && agent.send(Event::Probed(results.borrow().clone())).is_ok() {}
}

/// Converts liveness probe results that are keyed by IP address into a map keyed by node ID.
pub(crate) fn by_node(set: &AssignmentSet, results: &ProbeResults) -> BTreeMap<NodeId, Reachability> {
    set.peers
        .iter()
        .filter_map(|(id, peer)| Some((*id, results.get(&peer.address)?.reachability?)))
        .collect()
}

/// Returns whether the endpoint is on another node that is considered down. A node is considered down if the managers
/// have lost contact with it, unless it responds to this node's probes.
pub(crate) fn is_on_down_node(view: &EndpointView, facts: &LocalFacts) -> bool {
    view.node_is_away && view.node != facts.node.id && !is_reachable(view, facts)
}

/// Returns whether the endpoint can take new connections, at least as a last resort.
pub(crate) fn is_usable(view: &EndpointView, facts: &LocalFacts) -> bool {
    (view.active || view.is_failing)
        && if view.node == facts.node.id {
            facts
                .tasks
                .get(&view.task)
                .is_some_and(|task| task.serving || task.is_failing)
        } else {
            !is_on_down_node(view, facts) && !has_stopped(view, facts)
        }
}

/// Returns the reason for which another node has withdrawn the endpoint's task, if it has.
pub(crate) fn withdrawal(view: &EndpointView, facts: &LocalFacts) -> Option<Withdrawal> {
    facts.withdrawn.get(&(view.service, view.task)).copied()
}

/// Returns whether another node reports that the endpoint's task has ended or is stopping.
pub(crate) fn has_stopped(view: &EndpointView, facts: &LocalFacts) -> bool {
    withdrawal(view, facts) == Some(Withdrawal::Stopped)
}

/// Returns whether the endpoint's node has stopped responding to this node's probes.
pub(crate) fn is_lost(view: &EndpointView, facts: &LocalFacts) -> bool {
    facts.peers.get(&view.node) == Some(&Reachability::Lost)
}

/// Returns whether the endpoint's traffic needs a tunnel that does not work.
pub(crate) fn has_dead_tunnel(view: &EndpointView, set: &AssignmentSet, facts: &LocalFacts) -> bool {
    !facts.dead_tunnels.is_empty()
        && set.peers.get(&view.node).is_some_and(|peer| {
            let is_encrypted = set.settings.encryption.encrypts() || is_protected(set, view);
            let tunnel = if is_encrypted {
                Tunnel::Encrypted
            } else {
                Tunnel::Vxlan
            };
            facts.dead_tunnels.contains(&tunnel(peer.address))
        })
}

fn is_reachable(view: &EndpointView, facts: &LocalFacts) -> bool {
    facts.peers.get(&view.node) == Some(&Reachability::Reachable)
}

/// Keeps only the tasks for which `is_preferred` returns true. If there are none, keeps all tasks, so that filtering
/// out unreachable tasks never leaves a service without backends.
pub(crate) fn prefer<T>(tasks: &mut Vec<T>, is_preferred: impl Fn(&T) -> bool) {
    if tasks.iter().any(&is_preferred) {
        tasks.retain(is_preferred);
    }
}

/// Returns the nodes that respond to this node's probes although the managers have lost contact with them.
pub(crate) fn reachable_down_nodes(set: &AssignmentSet, facts: &LocalFacts) -> BTreeSet<NodeId> {
    let views = set
        .endpoints
        .values()
        .filter(|view| view.node_is_away && is_reachable(view, facts));
    views.map(|view| view.node).collect()
}
