//! A model of cluster membership for randomized tests. It generates membership changes and faults that leave the
//! managers with a quorum.

use std::collections::{BTreeMap, BTreeSet};

use crate::support::rng::Rng;

/// A node's role. `Out` means that the node is not a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Membership {
    Out,
    Worker,
    Manager,
}

/// A membership change or fault, with the number of the node that it applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    Promote(u8),
    Demote(u8),
    Join(u8, Membership),
    Leave(u8),
    /// Removes the node with `node rm --force`.
    Remove(u8),
    /// Kills the node's meshd with `SIGKILL`.
    Kill(u8),
    Start(u8),
}

/// Maximum number of managers.
const MAX_MANAGERS: usize = 5;

/// The expected state of each node, by node number.
#[derive(Debug, Clone)]
pub struct Model(BTreeMap<u8, Node>);

#[derive(Debug, Clone, Copy)]
struct Node {
    membership: Membership,
    up: bool,
}

impl Model {
    pub fn new(nodes: u8, managers: u8) -> Self {
        let membership = |node| {
            if node <= managers {
                Membership::Manager
            } else {
                Membership::Worker
            }
        };
        Self(
            (1..=nodes)
                .map(|node| {
                    (
                        node,
                        Node {
                            membership: membership(node),
                            up: true,
                        },
                    )
                })
                .collect(),
        )
    }

    pub fn membership(&self, node: u8) -> Membership {
        self.0[&node].membership
    }

    pub fn is_up(&self, node: u8) -> bool {
        self.0[&node].up
    }

    pub fn managers_up(&self) -> Vec<u8> {
        let up = self
            .0
            .iter()
            .filter(|(_, node)| node.up && node.membership == Membership::Manager);
        up.map(|(number, _)| *number).collect()
    }

    pub fn members(&self) -> BTreeSet<(u8, Membership)> {
        let members = self
            .0
            .iter()
            .filter(|(_, node)| node.membership != Membership::Out);
        members.map(|(number, node)| (*number, node.membership)).collect()
    }

    fn managers(&self) -> usize {
        self.0
            .values()
            .filter(|node| node.membership == Membership::Manager)
            .count()
    }

    fn has_quorum(&self) -> bool {
        2 * self.managers_up().len() > self.managers()
    }

    /// Returns the membership changes and faults that are possible now and leave the managers with a quorum, grouped by
    /// kind.
    pub fn steps(&self) -> Vec<Vec<Step>> {
        let numbers: Vec<u8> = self.0.keys().copied().collect();
        let kinds: [fn(u8) -> Step; 8] = [
            Step::Promote,
            Step::Demote,
            |node| Step::Join(node, Membership::Worker),
            |node| Step::Join(node, Membership::Manager),
            Step::Leave,
            Step::Remove,
            Step::Kill,
            Step::Start,
        ];
        let allowed = |kind: fn(u8) -> Step| {
            numbers
                .iter()
                .map(|node| kind(*node))
                .filter(|step| self.allows(*step))
                .collect::<Vec<_>>()
        };
        kinds
            .into_iter()
            .map(allowed)
            .filter(|steps| !steps.is_empty())
            .collect()
    }

    fn allows(&self, step: Step) -> bool {
        let can_add_manager = self.managers() < MAX_MANAGERS;
        let fits = match step {
            Step::Promote(node) => can_add_manager && self.is(node, Membership::Worker) && self.is_up(node),
            Step::Demote(node) => self.is(node, Membership::Manager),
            Step::Join(node, membership) => {
                (can_add_manager || membership == Membership::Worker)
                    && self.is(node, Membership::Out)
                    && self.is_up(node)
            }
            Step::Leave(node) => !self.is(node, Membership::Out) && self.is_up(node),
            Step::Remove(node) => !self.is(node, Membership::Out),
            Step::Kill(node) => self.is_up(node) && !self.is(node, Membership::Out),
            Step::Start(node) => !self.is_up(node),
        };
        let mut after = self.clone();
        after.take(step);
        fits && after.has_quorum()
    }

    fn is(&self, node: u8, membership: Membership) -> bool {
        self.membership(node) == membership
    }

    pub fn take(&mut self, step: Step) {
        let (number, membership, up) = match step {
            Step::Promote(node) => (node, Some(Membership::Manager), None),
            Step::Demote(node) => (node, Some(Membership::Worker), None),
            Step::Join(node, membership) => (node, Some(membership), None),
            Step::Leave(node) | Step::Remove(node) => (node, Some(Membership::Out), None),
            Step::Kill(node) => (node, None, Some(false)),
            Step::Start(node) => (node, None, Some(true)),
        };
        let node = self.0.get_mut(&number).unwrap();
        node.membership = membership.unwrap_or(node.membership);
        node.up = up.unwrap_or(node.up);
    }
}

#[test]
fn random_walk_performs_every_kind_of_operation_without_losing_quorum() {
    for seed in 0..20 {
        let (mut model, mut rng) = (Model::new(6, 3), Rng::new(seed));
        let mut seen_kinds = BTreeSet::new();
        for _ in 0..100 {
            let kind = rng.pick(&model.steps());
            let step = rng.pick(&kind);
            model.take(step);
            assert!(model.has_quorum(), "{step:?} lost the quorum: {model:?}");
            assert!((1..=MAX_MANAGERS).contains(&model.managers()), "{model:?}");
            seen_kinds.insert(format!("{step:?}").split('(').next().unwrap().to_owned());
        }
        assert_eq!(seen_kinds.len(), 7, "seed {seed}");
    }
}
