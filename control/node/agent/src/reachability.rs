//! Which tasks of other nodes are sent to: the managers' word, amended by what this node's probes tell.
//!
//! | managers | probes | the node's tasks |
//! |---|---|---|
//! | hear of it | lost | get no new flows, unless their service has no others |
//! | do not | reachable | serve on: only its daemon is silent |
//! | do not | tell nothing | get no new flows |
//! | do not | lost | are gone: their connections are reset |

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::assignment::{AssignmentSet, EndpointView};
use mesh_core::id::NodeId;
use mesh_dataplane::{ProbeResults, Reachability};
use tokio::sync::{mpsc, watch};

use super::facts::LocalFacts;
use super::handle::Event;

/// Tells the agent what probes find, for as long as both are there.
pub async fn follow(mut results: watch::Receiver<ProbeResults>, agent: mpsc::UnboundedSender<Event>) {
    while results.changed().await.is_ok() && agent.send(Event::Probed(results.borrow().clone())).is_ok() {}
}

/// The results of probes by node.
pub(crate) fn by_node(set: &AssignmentSet, results: &ProbeResults) -> BTreeMap<NodeId, Reachability> {
    set.peers.iter().filter_map(|(id, peer)| Some((*id, *results.get(&peer.address)?))).collect()
}

/// Whether the managers do not hear of the task's node, and this node knows no better.
pub(crate) fn is_away(view: &EndpointView, facts: &LocalFacts) -> bool {
    view.node_is_away && view.node != facts.node.id && !answers(view, facts)
}

/// Whether the task's node has ceased to answer this one.
pub(crate) fn is_lost(view: &EndpointView, facts: &LocalFacts) -> bool {
    facts.peers.get(&view.node) == Some(&Reachability::Lost)
}

fn answers(view: &EndpointView, facts: &LocalFacts) -> bool {
    facts.peers.get(&view.node) == Some(&Reachability::Reachable)
}

/// Keeps the tasks that are preferred, or all where none is: nothing that a node sees for itself takes out the last backend.
pub(crate) fn prefer<T>(tasks: &mut Vec<T>, is_preferred: impl Fn(&T) -> bool) {
    if tasks.iter().any(&is_preferred) {
        tasks.retain(is_preferred);
    }
}

/// Nodes that the managers do not hear of, and that answer this one.
pub(crate) fn reachable_though_away(set: &AssignmentSet, facts: &LocalFacts) -> BTreeSet<NodeId> {
    let views = set.endpoints.values().filter(|view| view.node_is_away && answers(view, facts));
    views.map(|view| view.node).collect()
}
