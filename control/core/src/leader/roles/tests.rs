//! Tests for the role reconciler, which makes the Raft membership match the nodes' roles. A simulated Raft group
//! carries out its decisions.

use mesh_model::id::Entropy;
use mesh_model::object::ManagerStatus;
use proptest::prelude::*;

use super::*;
use crate::command;
use crate::store::Write;
use crate::testing::{Seeded, init_request, join_request};

const AT: Timestamp = Timestamp(1_000_000_000);
const NO_MEMBERS: BTreeSet<u64> = BTreeSet::new();

fn node(number: u64) -> NodeId {
    NodeId::from_bits(number.into())
}

/// A store and a simulated Raft group. Initially, node N has Raft ID N.
struct Group {
    store: Store,
    members: BTreeMap<u64, Member>,
    entering: BTreeSet<u64>,
    own: u64,
    change_in_progress: bool,
    roles: RoleReconciler,
    now: Timestamp,
}

impl Group {
    /// Creates a group of `count` reachable managers, with node 1 as the leader.
    fn of(count: u64) -> Self {
        let mut store = Store::default();
        let begin = command::init_cluster(&store, init_request(), AT, &mut Seeded(1)).unwrap();
        store.apply(1, &begin).unwrap();
        let mut group = Self {
            store,
            members: BTreeMap::new(),
            entering: BTreeSet::new(),
            own: 1,
            change_in_progress: false,
            roles: RoleReconciler::default(),
            now: AT,
        };
        group.member(1, true, true);
        for number in 2..=count {
            group.join(number, Role::Manager);
            group.member(number, true, true);
            group.write(number, |node| node.manager = Some(status(number)));
        }
        group
    }

    fn join(&mut self, number: u64, role: Role) {
        let mut join = join_request(u32::try_from(number).unwrap());
        join.spec.role = role;
        let transaction = command::join_node(&self.store, join, AT).unwrap();
        self.store.apply(self.store.index() + 1, &transaction).unwrap();
    }

    fn member(&mut self, raft_id: u64, is_voter: bool, is_reachable: bool) {
        self.members.insert(
            raft_id,
            Member {
                is_voter,
                is_reachable,
            },
        );
    }

    fn write(&mut self, number: u64, change: impl FnOnce(&mut Node)) {
        let mut changed = Node::clone(self.store.node(node(number)).unwrap());
        change(&mut changed);
        let transaction = crate::store::Transaction {
            at: AT,
            writes: vec![Write::update(changed.into())],
        };
        self.store.apply(self.store.index() + 1, &transaction).unwrap();
    }

    fn demote(&mut self, number: u64) {
        self.write(number, |node| node.spec.role = Role::Worker);
    }

    fn force_remove(&mut self, number: u64) {
        let all = self.members.keys().copied().collect();
        let gone = command::remove_node(&self.store, node(number), true, &all, AT).unwrap();
        self.store.apply(self.store.index() + 1, &gone).unwrap();
    }

    fn silence(&mut self, raft_id: u64) {
        self.members.get_mut(&raft_id).unwrap().is_reachable = false;
    }

    fn decide(&mut self) -> Decision {
        let observed = Observed {
            store: &self.store,
            members: &self.members,
            entering: &self.entering,
            own: self.own,
            change_in_progress: self.change_in_progress,
        };
        self.roles.decide(observed, self.now)
    }

    fn actions(&mut self) -> Vec<RoleAction> {
        self.decide().actions
    }

    /// Makes the manager `raft_id` the leader, and resets the state of the role reconciler.
    fn lead(&mut self, raft_id: u64) {
        (self.own, self.roles, self.entering) = (raft_id, RoleReconciler::default(), NO_MEMBERS);
    }

    /// Carries out the role reconciler's decisions until none is left. Returns `false` if that takes more than 100
    /// rounds.
    fn settle(&mut self) -> bool {
        for _ in 0..100 {
            let decision = self.decide();
            if decision.actions.is_empty() {
                match decision.wake_at {
                    Some(at) if at <= self.now + UNKNOWN_MEMBER_GRACE => self.now = at,
                    _ => return true,
                }
            }
            for action in decision.actions {
                self.execute(action);
            }
        }
        false
    }

    fn execute(&mut self, action: RoleAction) {
        match action {
            RoleAction::ClearManager { node } => {
                let transaction = command::leave_raft(&self.store, node, AT).unwrap();
                self.store.apply(self.store.index() + 1, &transaction).unwrap();
            }
            RoleAction::RemoveMember { raft_id, .. } => {
                self.members.remove(&raft_id).expect("a member");
                self.check_quorum();
            }
            RoleAction::TransferLeadership { to } => {
                assert!(
                    self.members[&to].is_voter && self.members[&to].is_reachable,
                    "{to} cannot lead"
                );
                self.lead(to);
            }
        }
    }

    fn check_quorum(&self) {
        let voters = self.members.values().filter(|it| it.is_voter);
        let reachable = voters.clone().filter(|it| it.is_reachable).count();
        assert!(
            reachable > voters.count() / 2,
            "the quorum is lost: {:?}",
            self.members
        );
        assert!(self.members.contains_key(&self.own), "the leader removed itself");
    }
}

fn status(raft_id: u64) -> ManagerStatus {
    ManagerStatus {
        raft_id,
        addr: ([192, 0, 2, 1], 2377).into(),
    }
}

fn remove(raft_id: u64) -> RoleAction {
    RoleAction::RemoveMember {
        raft_id,
        node: Some(node(raft_id)),
    }
}

fn clear(number: u64) -> RoleAction {
    RoleAction::ClearManager { node: node(number) }
}

#[test]
fn reconciler_does_nothing_when_raft_members_match_store() {
    let mut group = Group::of(3);
    group.join(4, Role::Worker);
    group.join(5, Role::Manager);
    assert_eq!(
        group.decide(),
        Decision::default(),
        "a promoted node requests membership itself"
    );
    group.silence(3);
    assert_eq!(
        group.decide(),
        Decision::default(),
        "an unreachable manager is not removed"
    );
}

#[test]
fn demoted_manager_leaves_raft_before_its_manager_status_is_cleared() {
    let mut group = Group::of(3);
    group.demote(2);
    let decision = group.decide();
    assert_eq!(
        decision,
        Decision {
            actions: vec![remove(2)],
            wake_at: Some(AT + RETRY_AFTER)
        }
    );
    assert_eq!(
        group.actions(),
        [remove(2)],
        "the action repeats until it is carried out"
    );
    group.members.remove(&2);
    assert_eq!(group.actions(), [clear(2)]);
    group.write(2, |node| node.manager = None);
    assert_eq!(group.decide(), Decision::default());
}

#[test]
fn demoted_leader_transfers_leadership_before_removal() {
    let mut group = Group::of(4);
    group.demote(1);
    assert_eq!(group.actions(), [RoleAction::TransferLeadership { to: 2 }]);
    group.silence(2);
    assert_eq!(
        group.actions(),
        [RoleAction::TransferLeadership { to: 3 }],
        "the new leader must be reachable"
    );
    group.lead(3);
    assert_eq!(group.actions(), [remove(1)]);
}

#[test]
fn leadership_is_transferred_only_to_reachable_voter_that_stays_manager() {
    let mut group = Group::of(2);
    group.demote(1);
    group.silence(2);
    let waiting = group.decide();
    assert_eq!(
        waiting,
        Decision {
            actions: Vec::new(),
            wake_at: Some(AT + RETRY_AFTER)
        }
    );
    // Demote the leader (node 1) and node 2, and make node 3 unreachable. Expect no action, because no manager can take
    // over leadership.
    let mut group = Group::of(3);
    group.demote(1);
    group.demote(2);
    group.silence(3);
    assert_eq!(group.actions(), []);
    // Demote the only manager, although the API would refuse to do so. Expect no action, because no other node can take
    // over leadership.
    let mut group = Group::of(1);
    group.demote(1);
    assert_eq!(group.actions(), []);
    // Add node 2 as a Raft learner. A learner cannot become the leader, so leadership is still not transferred.
    group.join(2, Role::Manager);
    group.member(2, false, true);
    group.write(2, |node| node.manager = Some(status(2)));
    assert_eq!(group.actions(), []);
}

#[test]
fn demotion_removes_raft_learners_first_and_leader_last() {
    let mut group = Group::of(5);
    group.members.get_mut(&5).unwrap().is_voter = false;
    group.silence(4);
    for number in [1, 3, 4, 5] {
        group.demote(number);
    }
    let mut order = Vec::new();
    while let [action, ..] = group.actions()[..] {
        order.push(action);
        group.execute(action);
    }
    let expected = [
        remove(5),
        clear(5),
        remove(4),
        clear(4),
        remove(3),
        clear(3),
        RoleAction::TransferLeadership { to: 2 },
        remove(1),
        clear(1),
    ];
    assert_eq!(order, expected);
    assert_eq!(group.members.keys().copied().collect::<Vec<_>>(), [2]);
}

#[test]
fn raft_membership_changes_are_made_one_at_a_time() {
    let mut group = Group::of(3);
    group.demote(2);
    group.demote(3);
    group.members.remove(&3);
    group.change_in_progress = true;
    assert_eq!(
        group.actions(),
        [clear(3)],
        "store updates continue during a membership change"
    );
    assert!(group.decide().wake_at.is_some());
    group.change_in_progress = false;
    assert_eq!(group.actions(), [clear(3), remove(2)]);
    // A demoted leader does not transfer leadership while a membership change is in progress.
    let mut group = Group::of(3);
    group.demote(1);
    group.change_in_progress = true;
    assert_eq!(group.actions(), []);
}

#[test]
fn manager_is_not_removed_while_quorum_would_be_lost() {
    let mut group = Group::of(3);
    group.silence(3);
    group.demote(2);
    let waiting = group.decide();
    assert_eq!(
        waiting,
        Decision {
            actions: Vec::new(),
            wake_at: Some(AT + RETRY_AFTER)
        }
    );
    group.members.get_mut(&3).unwrap().is_reachable = true;
    assert_eq!(group.actions(), [remove(2)]);
    // Nodes 2 and 3 are both demoted, and node 3 is unreachable. Once node 3 is removed, node 2 can be removed without
    // losing the quorum.
    let mut group = Group::of(3);
    group.silence(3);
    group.demote(2);
    group.demote(3);
    assert_eq!(group.actions(), [remove(3)]);
    group.execute(remove(3));
    assert_eq!(group.actions(), [clear(3), remove(2)]);
}

#[test]
fn force_removed_manager_is_removed_from_raft() {
    let mut group = Group::of(3);
    group.decide();
    group.force_remove(3);
    assert_eq!(
        group.actions(),
        [RoleAction::RemoveMember {
            raft_id: 3,
            node: None
        }]
    );
    // Make node 2 the leader after node 3 was deleted from the store. To the new leader, node 3 looks like a Raft
    // member that is still joining. The leader therefore waits for a grace period before removing node 3 from Raft.
    group.lead(2);
    let waiting = group.decide();
    assert_eq!(
        waiting,
        Decision {
            actions: Vec::new(),
            wake_at: Some(AT + UNKNOWN_MEMBER_GRACE)
        }
    );
    group.now = AT + UNKNOWN_MEMBER_GRACE;
    assert_eq!(
        group.actions(),
        [RoleAction::RemoveMember {
            raft_id: 3,
            node: None
        }]
    );
}

#[test]
fn leadership_is_transferred_when_leader_is_forcibly_removed() {
    let mut group = Group::of(3);
    group.decide();
    group.force_remove(1);
    assert_eq!(group.actions(), [RoleAction::TransferLeadership { to: 2 }]);
}

#[test]
fn joining_raft_member_is_not_removed_during_grace_period() {
    let mut group = Group::of(1);
    group.join(2, Role::Manager);
    group.member(2, false, true);
    group.entering.insert(2);
    group.now = AT + UNKNOWN_MEMBER_GRACE * 10;
    assert_eq!(
        group.decide(),
        Decision::default(),
        "no grace period runs while the leader is adding the member"
    );
    group.entering.clear();
    let began = group.now;
    assert_eq!(
        group.decide().wake_at,
        Some(began + UNKNOWN_MEMBER_GRACE),
        "the grace period starts when the leader stops adding the member"
    );
    group.now = began + UNKNOWN_MEMBER_GRACE / 2;
    group.entering.insert(2);
    assert_eq!(group.decide(), Decision::default());
    group.entering.clear();
    assert_eq!(
        group.decide().wake_at,
        Some(group.now + UNKNOWN_MEMBER_GRACE),
        "a retry restarts the grace period"
    );
    group.member(2, true, true);
    group.write(2, |node| node.manager = Some(status(2)));
    group.now = began + UNKNOWN_MEMBER_GRACE * 10;
    assert_eq!(group.decide(), Decision::default(), "a recorded member stays");
}

#[test]
fn rejoin_with_new_raft_id_removes_old_member() {
    let mut group = Group::of(3);
    group.decide();
    group.silence(3);
    group.member(33, true, true);
    group.entering.insert(33);
    group.write(3, |node| node.manager = Some(status(33)));
    group.entering.clear();
    assert_eq!(
        group.actions(),
        [RoleAction::RemoveMember {
            raft_id: 3,
            node: None
        }]
    );
    assert!(group.settle());
    assert_eq!(group.members.keys().copied().collect::<Vec<_>>(), [1, 2, 33]);
}

#[test]
fn manager_status_is_cleared_if_node_is_not_in_raft() {
    let mut group = Group::of(3);
    group.members.remove(&2);
    assert_eq!(
        group.actions(),
        [clear(2)],
        "the node keeps the manager role and can rejoin Raft"
    );
    assert!(group.settle());
    assert_eq!(group.store.node(node(2)).unwrap().spec.role, Role::Manager);
}

/// Applies one random event to the group.
fn apply_random_event(group: &mut Group, entropy: &mut Seeded) {
    let number = 1 + entropy.below(7);
    let known = group.store.node(node(number)).cloned();
    let all: BTreeSet<u64> = group
        .members
        .iter()
        .filter(|(_, it)| it.is_reachable)
        .map(|(id, _)| *id)
        .collect();
    match (entropy.below(6), known) {
        (0, None) => group.join(number, Role::Manager),
        (1, Some(known)) => {
            let role = if entropy.below(2) == 0 {
                Role::Worker
            } else {
                Role::Manager
            };
            let spec = mesh_model::spec::NodeSpec {
                role,
                ..known.spec.clone()
            };
            if let Ok(transaction) =
                command::update_node(&group.store, known.id, known.meta.version, spec, &all, AT)
            {
                group.store.apply(group.store.index() + 1, &transaction).unwrap();
            }
        }
        // Add the node to the Raft group under a new Raft ID, even if the node is already a member. The store is
        // updated only some of the time. Skipping the update simulates a leader that crashes right after changing the
        // group.
        (2, Some(known)) if known.spec.role == Role::Manager => {
            let raft_id = 100 + entropy.below(u64::MAX - 100);
            let is_voter = entropy.below(2) == 0;
            let leads = known
                .manager
                .as_ref()
                .is_some_and(|manager| manager.raft_id == group.own);
            group.member(raft_id, is_voter, true);
            if is_voter && !leads && entropy.below(2) == 0 {
                group.write(number, |node| node.manager = Some(status(raft_id)));
            }
        }
        (3, Some(_)) => {
            if let Ok(gone) = command::remove_node(&group.store, node(number), true, &all, AT) {
                group.store.apply(group.store.index() + 1, &gone).unwrap();
            }
        }
        (4, _) => {
            if let Some(action) = group.actions().into_iter().next() {
                group.execute(action);
            }
        }
        _ => group.now = group.now + Duration::from_secs(entropy.below(8)),
    }
}

proptest! {
    #![proptest_config(crate::testing::cases(128))]

    /// After random role changes, the Raft members converge to the managers in the store. The quorum is never lost, and
    /// the leader never removes itself.
    #[test]
    fn membership_converges_after_random_role_changes(seed: u64) {
        let (mut group, mut entropy) = (Group::of(3), Seeded(seed));
        for _ in 0..60 {
            apply_random_event(&mut group, &mut entropy);
        }
        let ends = group.settle();
        prop_assert!(ends, "reconciliation does not converge: leader {}, members {:?}", group.own, group.members);
        let wanted: BTreeSet<u64> = group
            .store
            .nodes()
            .filter_map(|node| node.manager.as_ref().map(|it| (node.spec.role, it.raft_id)))
            .map(|(role, raft_id)| {
                assert_eq!(role, Role::Manager, "a worker must not be a Raft member");
                raft_id
            })
            .collect();
        prop_assert_eq!(group.members.keys().copied().collect::<BTreeSet<_>>(), wanted);
    }
}
