//! Selects nodes, best first, for a group of identical tasks.
//!
//! Without placement preferences, selection has two phases. The first phase returns the nodes that have no task of the
//! service and on which the service has not failed repeatedly. It reads them from an index that is already sorted by
//! load, so placing a few tasks does not scan every node. The second phase returns the remaining nodes by score.
//!
//! With placement preferences, nodes are selected from a `PreferenceTree`. Otherwise, if nodes have zones, each task
//! goes to the best node of the zones that have the fewest tasks of the service.

use std::collections::BTreeMap;

use mesh_model::id::NodeId;

use super::load::Position;
use super::preference_tree::PreferenceTree;
use super::score::{ScoredNodes, Scorer};

/// The candidate nodes for a group of identical tasks.
pub(super) enum Candidates {
    /// The first phase of node selection, which yields the nodes that have no task of the service, in order of node
    /// load. The phase skips nodes on which the service has failed repeatedly. The `Position` identifies the node that
    /// was yielded last.
    Fresh(Option<Position>),
    /// The second phase of node selection, which yields the suitable nodes that the first phase skipped, in order of
    /// score. The first phase skips a node if the node already has a task of the service, or if the service has failed
    /// there repeatedly.
    Rest(ScoredNodes),
    /// All suitable nodes, grouped by placement preference.
    Tree(PreferenceTree),
    /// The number of the service's tasks and the suitable nodes in each zone. Nodes without a zone form one group.
    Zones(BTreeMap<Option<String>, (u32, ScoredNodes)>),
}

impl Candidates {
    pub(super) fn new(scorer: Scorer<'_>) -> Self {
        if !scorer.task.spec.placement.preferences.is_empty() {
            return Self::Tree(PreferenceTree::new(scorer));
        }
        if scorer.loads.zoned.is_empty() {
            return Self::Fresh(None);
        }
        let mut zones = BTreeMap::<_, (u32, ScoredNodes)>::new();
        for (node, load) in scorer.loads.iter() {
            let (tasks, nodes) = zones.entry(node.spec.labels.parsed().zone.clone()).or_default();
            *tasks += load.of_service(scorer.task.service);
            nodes.put(scorer, node.id);
        }
        Self::Zones(zones)
    }

    /// Removes and returns the best node that still passes all filters. Call `put_back` after assigning a task to it.
    pub(super) fn take_best(&mut self, scorer: Scorer<'_>) -> Option<NodeId> {
        if let Self::Fresh(last) = self {
            if let Some(position) = scorer.next_fresh(*last) {
                *last = Some(position);
                return Some(position.2);
            }
            let hosts = scorer.loads.hosts(scorer.task.service);
            let rest = hosts.chain(scorer.failures.failing_nodes(scorer.task, scorer.now));
            let mut rest: Vec<_> = rest.collect();
            rest.sort_unstable();
            rest.dedup();
            *self = Self::Rest(
                rest.into_iter()
                    .filter_map(|node| scorer.admitted(node))
                    .collect(),
            );
        }
        match self {
            Self::Fresh(_) => None,
            Self::Rest(nodes) => nodes.take_best(scorer),
            Self::Tree(tree) => tree.take_best(scorer),
            Self::Zones(zones) => {
                let ranked = zones
                    .values_mut()
                    .filter_map(|(tasks, nodes)| Some((nodes.zone_rank(*tasks)?, nodes)));
                ranked.min_by_key(|(rank, _)| *rank)?.1.take_best(scorer)
            }
        }
    }

    /// Makes `node` a candidate again after `take_best` has removed it and a task has been assigned to it.
    pub(super) fn put_back(&mut self, scorer: Scorer<'_>, node: NodeId) {
        match self {
            // Do not put `node` back yet. In the `Fresh` phase, the only candidates are nodes that have no task of the
            // service, and `node` now has one. `take_best` considers `node` again when it switches to the `Rest` phase.
            Self::Fresh(_) => {}
            Self::Rest(nodes) => nodes.put(scorer, node),
            Self::Tree(tree) => tree.put_back(scorer, node),
            Self::Zones(zones) => {
                let zone = scorer
                    .loads
                    .get(node)
                    .map(|(node, _)| &node.spec.labels.parsed().zone);
                if let Some((tasks, nodes)) = zone.and_then(|zone| zones.get_mut(zone)) {
                    *tasks += 1;
                    nodes.put(scorer, node);
                }
            }
        }
    }
}
