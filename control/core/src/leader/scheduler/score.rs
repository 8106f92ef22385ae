//! Ranks the nodes that pass all filters for a task.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use mesh_model::id::NodeId;
use mesh_model::object::{Node, Task};
use mesh_model::time::Timestamp;

use super::failures::Failures;
use super::filter;
use super::load::{NodeLoad, NodeLoads, Position, SortBy};

/// The rank of a node for a task. Fields are compared in order, and the lowest score wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Score {
    /// Number of recent failures on the node among tasks of the same service and spec version. It is 0 if there were
    /// too few failures to penalise the node.
    recent_failures: usize,
    /// Number of live tasks on the node that belong to the service being scheduled.
    of_service: u32,
    /// The node's load, measured by its task count and by the reserved fraction of its CPU or memory. The reserved
    /// fraction comes first in the pair if the task being scheduled reserves CPU or memory. Otherwise the task count
    /// comes first.
    fullness: (u32, u32),
    /// The node's ID, which breaks ties between otherwise equal scores.
    node: NodeId,
}

/// The inputs needed to score nodes for one task.
#[derive(Clone, Copy)]
pub(super) struct Scorer<'a> {
    pub loads: &'a NodeLoads,
    pub failures: &'a Failures,
    pub task: &'a Task,
    pub now: Timestamp,
}

/// A priority queue of nodes, lowest score first.
#[derive(Debug, Default)]
pub(super) struct ScoredNodes {
    heap: BinaryHeap<Reverse<Score>>,
}

impl Scorer<'_> {
    fn score(&self, load: &NodeLoad, node: &Node) -> Score {
        let fullness = load.fullness(node);
        Score {
            recent_failures: self.failures.recent_failures(self.task, node.id, self.now),
            of_service: load.of_service(self.task.service),
            fullness: match self.sort_by() {
                SortBy::Tasks => (fullness.active, fullness.share),
                SortBy::Reserved => (fullness.share, fullness.active),
            },
            node: node.id,
        }
    }

    fn sort_by(&self) -> SortBy {
        let reserved = self.task.spec.resources.reservations;
        if reserved.nano_cpus > 0 || reserved.memory_bytes > 0 {
            SortBy::Reserved
        } else {
            SortBy::Tasks
        }
    }

    /// Returns the node's score for the task being scheduled, or `None` if a scheduling filter rules the node out.
    pub(super) fn admitted(&self, node: NodeId) -> Option<Score> {
        let (node, load) = self.loads.get(node)?;
        filter::failed_filter(node, load, self.task)
            .is_none()
            .then(|| self.score(load, node))
    }

    /// Returns the next candidate node after `position`, going from the least to the most loaded node. A candidate
    /// passes all scheduling filters, runs no task of the service, and has no penalty for recent task failures.
    pub(super) fn next_fresh(&self, position: Option<Position>) -> Option<Position> {
        let is_fresh = |score: Score| score.of_service == 0 && score.recent_failures == 0;
        self.loads
            .after(self.sort_by(), position)
            .find(|position| self.admitted(position.2).is_some_and(is_fresh))
    }
}

impl ScoredNodes {
    /// Returns the sort key of a zone that has these nodes and `tasks` tasks of the service, or `None` if there are no
    /// nodes. Failures come first, so that one broken zone cannot attract every attempt.
    pub(super) fn zone_rank(&self, tasks: u32) -> Option<(usize, u32, Score)> {
        self.heap
            .peek()
            .map(|Reverse(best)| (best.recent_failures, tasks, *best))
    }

    pub(super) fn take_best(&mut self, scorer: Scorer<'_>) -> Option<NodeId> {
        while let Some(Reverse(score)) = self.heap.pop() {
            if scorer.admitted(score.node).is_some() {
                return Some(score.node);
            }
        }
        None
    }

    /// Adds the node to the queue with its current score, unless a scheduling filter rules the node out.
    pub(super) fn put(&mut self, scorer: Scorer<'_>, node: NodeId) {
        self.heap.extend(scorer.admitted(node).map(Reverse));
    }
}

impl FromIterator<Score> for ScoredNodes {
    fn from_iter<T: IntoIterator<Item = Score>>(scores: T) -> Self {
        Self {
            heap: scores.into_iter().map(Reverse).collect(),
        }
    }
}
