//! The tree in which the scheduler groups cluster nodes according to a service's spread preferences.
//!
//! Each preference names a node label and forms one level of the tree, with one branch per label value. Nodes without
//! the label form their own branch. The scheduler first tries the branch with the fewest tasks of the service,
//! regardless of other load. It skips branches with no suitable node.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::NodeId;

use super::score::{ScoredNodes, Scorer};

/// The nodes, grouped by the values of the spread preference labels.
pub(super) struct PreferenceTree {
    /// All branches, addressed by index. The root is at index 0.
    branches: Vec<Branch>,
    /// The path from the root to a leaf, as branch indexes. It leads to the leaf that held the last node returned by
    /// `take_best`.
    path: Vec<usize>,
}

#[derive(Default)]
struct Branch {
    /// Number of the service's tasks in this branch.
    tasks: u32,
    /// The child branches that may still contain a suitable node for the task. Each entry holds the number of the
    /// service's tasks in the child, and the child's index in `branches`.
    open: BTreeSet<(u32, usize)>,
    by_value: BTreeMap<String, usize>,
    /// The cluster nodes in this branch that passed the scheduling filters. Empty unless this branch is a leaf of the
    /// tree.
    nodes: ScoredNodes,
}

impl PreferenceTree {
    pub(super) fn new(scorer: Scorer<'_>) -> Self {
        let mut tree = Self {
            branches: vec![Branch::default()],
            path: Vec::new(),
        };
        for (node, load) in scorer.loads.iter() {
            let mut at = 0;
            tree.branches[at].tasks += load.of_service(scorer.task.service);
            for preference in &scorer.task.spec.placement.preferences {
                at = tree.enter(at, &preference.descriptor.value_of(node));
                tree.branches[at].tasks += load.of_service(scorer.task.service);
            }
            tree.branches[at].nodes.put(scorer, node.id);
        }
        for at in 0..tree.branches.len() {
            let open = tree.branches[at]
                .by_value
                .values()
                .map(|next| (tree.branches[*next].tasks, *next));
            tree.branches[at].open = open.collect();
        }
        tree
    }

    /// Returns the index of the child of branch `at` that holds the nodes with the label value `value`. Creates the
    /// child if necessary.
    fn enter(&mut self, at: usize, value: &str) -> usize {
        if let Some(next) = self.branches[at].by_value.get(value) {
            return *next;
        }
        let next = self.branches.len();
        self.branches[at].by_value.insert(value.to_owned(), next);
        self.branches.push(Branch::default());
        next
    }

    /// Removes and returns the best node for the next task. The node comes from the branch with the fewest tasks of the
    /// service. Branches without a suitable node are skipped.
    pub(super) fn take_best(&mut self, scorer: Scorer<'_>) -> Option<NodeId> {
        self.path.clear();
        self.take(scorer, 0)
    }

    fn take(&mut self, scorer: Scorer<'_>, at: usize) -> Option<NodeId> {
        self.path.push(at);
        if self.branches[at].by_value.is_empty() {
            let found = self.branches[at].nodes.take_best(scorer);
            if found.is_none() {
                self.path.pop();
            }
            return found;
        }
        while let Some((tasks, next)) = self.branches[at].open.first().copied() {
            if let Some(found) = self.take(scorer, next) {
                return Some(found);
            }
            self.branches[at].open.remove(&(tasks, next));
        }
        self.path.pop();
        None
    }

    /// Puts `node` back into the tree after a task was assigned to it. `node` must be the latest result of `take_best`.
    /// Increments the task count of every branch that contains the node, except the root.
    pub(super) fn put_back(&mut self, scorer: Scorer<'_>, node: NodeId) {
        for pair in self.path.windows(2) {
            let (parent, next) = (pair[0], pair[1]);
            let tasks = self.branches[next].tasks;
            self.branches[next].tasks += 1;
            self.branches[parent].open.remove(&(tasks, next));
            self.branches[parent].open.insert((tasks + 1, next));
        }
        if let Some(leaf) = self.path.last() {
            self.branches[*leaf].nodes.put(scorer, node);
        }
    }
}
