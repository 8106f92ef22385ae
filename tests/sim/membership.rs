//! Makes random Raft membership changes while the simulation injects faults. Also checks that the Raft group elects a
//! leader and completes membership changes in time.

use mesh_raft::disk::PersistentState;
use mesh_raft::members::{MemberChange, MemberKind, Members};
use mesh_raft::raft_node::Input;
use mesh_raft::replica::joiner_state;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState};

use crate::disk::SimDisk;
use crate::fault::Fault;
use crate::invariants::Violation;
use crate::manager::Manager;
use crate::network::{Host, MS};
use crate::plan::{Bug, SECOND};
use crate::world::{Event, World};

/// Maximum time, in nanoseconds, for the Raft group to elect a leader or to leave a joint configuration. The limit
/// applies only while a quorum is healthy.
const LIVENESS_TIMEOUT: u64 = 5 * SECOND;

/// The faults that are deliberately timed to coincide with a membership change.
const CONCURRENT_FAULTS: [Fault; 4] = [
    Fault::Crash,
    Fault::IsolateLeader,
    Fault::Partition,
    Fault::Freeze,
];

/// Maximum number of managers in the Raft group. The simulation adds no manager once the group has this size.
const MAX_MEMBERS: usize = 8;
/// Minimum number of managers in the Raft group. The simulation removes no manager once the group has this size.
const MIN_MEMBERS: usize = 2;

/// The state of the liveness checks for the Raft group.
#[derive(Debug, Default)]
pub struct QuorumWatch {
    /// The newest Raft configuration that any manager has applied.
    conf: ConfState,
    applied: u64,
    /// The time at which the managers last gained a healthy quorum, or `None` if they have no healthy quorum now.
    healthy_since: Option<u64>,
    led_at: u64,
    not_joint_at: u64,
}

impl World {
    /// Attempts a membership or leadership change on the leader. Returns whether it was started.
    pub fn apply_membership_fault(&mut self, fault: Fault) -> bool {
        if self.plan.managers == 1 {
            return false;
        }
        let Some(leader) = self.leader() else { return false };
        let Some(replica) = self.managers[&leader].replica() else {
            return false;
        };
        let members = replica.members().clone();
        let target = replica.node().transfer_target();
        match fault {
            Fault::Join => self.join_manager(leader, &members),
            Fault::Promote => {
                let learner = members
                    .iter()
                    .find(|(_, member)| member.kind == MemberKind::Learner);
                learner.is_some_and(|(id, _)| self.change(leader, MemberChange::Promote { id }))
            }
            Fault::Leave => self.remove_manager(leader, &members),
            _ => target.is_some_and(|target| {
                self.input(leader, Input::Transfer(target));
                true
            }),
        }
    }

    fn change(&mut self, at: u64, change: MemberChange) -> bool {
        self.proposals += 1;
        let id = mesh_raft::proposal::ProposalId(self.proposals);
        let Some(process) = &mut self.manager(at).process else {
            return false;
        };
        let accepted = process.driver.replica_mut().change(id, change, false).is_ok();
        self.schedule_flush(at);
        self.trace(&("change", self.now, change, accepted));
        if accepted {
            self.maybe_fault_now();
        }
        accepted
    }

    fn join_manager(&mut self, leader: u64, members: &Members) -> bool {
        if members.iter().count() >= MAX_MEMBERS {
            return false;
        }
        self.last_manager += 1;
        let id = self.last_manager;
        match self.plan.bug {
            Some(Bug::UncheckedVoters) => return self.add_voter_unchecked(leader, id),
            Some(Bug::SkippedChangeCheck) => return self.replace_unchecked(leader, members),
            _ => {}
        }
        let addr = std::net::SocketAddr::from((
            [192, 0, 2, 100],
            u16::try_from(id).expect("the Raft ID should fit in a u16"),
        ));
        if !self.change(leader, MemberChange::AddLearner { id, addr }) {
            return false;
        }
        let voters: Vec<u64> = members.voters().into_iter().collect();
        let saved = joiner_state(id, &voters, &std::collections::BTreeMap::new());
        self.new_manager(id, saved);
        self.schedule(MS, Event::ManagerBoot(id));
        true
    }

    pub fn new_manager(&mut self, id: u64, saved: PersistentState) {
        let mut disk = SimDisk::new(saved);
        if self.plan.bug == Some(Bug::AckBeforeSync) {
            disk.inject(mesh_raft::disk::SyncFault::Delayed);
        }
        let skew = 1_700_000_000 * SECOND + self.rng.under(4 * SECOND);
        let tick = 50 * MS + self.rng.under(2 * MS);
        let (drift, injected) = (self.rng.under(10), self.plan.bug.and_then(Bug::in_replica));
        let manager = Manager {
            id,
            incarnation: 0,
            process: None,
            disk,
            skew,
            clock_step: 0,
            tick,
            drift,
            frozen_until: 0,
            drops_when_frozen: false,
            loses_entries: false,
            bug: injected,
        };
        self.managers.insert(id, manager);
    }

    /// With a probability of 25%, schedules one of `CONCURRENT_FAULTS` within the next 80 ms.
    fn maybe_fault_now(&mut self) {
        if self.rng.chance(250) {
            let fault = *self
                .rng
                .pick(&CONCURRENT_FAULTS)
                .expect("the list should not be empty");
            let after = self.rng.under(80 * MS);
            self.schedule(after, Event::FaultNow(fault));
        }
    }

    /// Simulates a deliberate bug: makes manager `id` a Raft voter without checking that it responds.
    fn add_voter_unchecked(&mut self, leader: u64, id: u64) -> bool {
        let mut single = ConfChangeSingle {
            node_id: id,
            ..ConfChangeSingle::default()
        };
        single.set_change_type(ConfChangeType::AddNode);
        let mut change = ConfChangeV2::default();
        change.mut_changes().push(single);
        self.input(leader, Input::Change(change));
        true
    }

    /// Simulates a deliberate bug: removes all Raft voters except the leader and adds two new voters, in a single
    /// configuration change.
    fn replace_unchecked(&mut self, leader: u64, members: &Members) -> bool {
        let voters: Vec<u64> = members.voters().into_iter().collect();
        let fresh = [self.last_manager, self.last_manager + 1];
        self.last_manager += 1;
        let mut change = ConfChangeV2::default();
        let gone = voters
            .iter()
            .filter(|id| **id != leader)
            .map(|id| (*id, ConfChangeType::RemoveNode));
        for (id, kind) in gone.chain(fresh.map(|id| (id, ConfChangeType::AddNode))) {
            let mut single = ConfChangeSingle {
                node_id: id,
                ..ConfChangeSingle::default()
            };
            single.set_change_type(kind);
            change.mut_changes().push(single);
        }
        for id in fresh {
            let saved = joiner_state(id, &voters, &std::collections::BTreeMap::new());
            self.new_manager(id, saved);
            self.schedule(MS, Event::ManagerBoot(id));
        }
        self.input(leader, Input::Change(change));
        self.maybe_fault_now();
        true
    }

    /// Removes a random member, or transfers leadership if the leader is picked. A removed manager keeps running and
    /// may never learn of its removal, but must not disrupt the group.
    fn remove_manager(&mut self, leader: u64, members: &Members) -> bool {
        let ids: Vec<u64> = members.iter().map(|(id, _)| id).collect();
        let Some(id) = self.rng.pick(&ids).copied().filter(|_| ids.len() > MIN_MEMBERS) else {
            return false;
        };
        if id == leader {
            let target = self.managers[&leader]
                .replica()
                .and_then(|replica| replica.node().transfer_target());
            return target.is_some_and(|target| {
                self.input(leader, Input::Transfer(target));
                true
            });
        }
        self.change(leader, MemberChange::Remove { id })
    }

    /// Records the Raft configuration that manager `id` has applied. Fails if this manager and another manager disagree
    /// about the members of the Raft group.
    pub fn watch_members(&mut self, id: u64) -> Result<(), Violation> {
        let Some(replica) = self.managers[&id].replica() else {
            return Ok(());
        };
        let applied = replica.applied().index;
        if applied > self.watch.applied {
            let conf = replica.conf_state();
            self.watch.applied = applied;
            if conf != self.watch.conf {
                self.watch.conf = conf;
                self.watch.healthy_since = None;
            }
        }
        self.invariants.members(id, applied, replica.members())
    }

    /// Fails if the Raft group takes too long to elect a leader or to leave a joint configuration. Only time with a
    /// healthy quorum counts.
    pub fn watch_group(&mut self) -> Result<(), Violation> {
        self.schedule(250 * MS, Event::WatchQuorum);
        let now = self.now;
        if self.leader().is_some() {
            self.watch.led_at = now;
        }
        if self.watch.conf.voters_outgoing.is_empty() {
            self.watch.not_joint_at = now;
        }
        if !self.quorum_is_up() {
            self.watch.healthy_since = None;
            return Ok(());
        }
        let healthy = *self.watch.healthy_since.get_or_insert(now);
        if now > LIVENESS_TIMEOUT + healthy.max(self.watch.led_at) {
            return Err(Violation::NoLeader {
                seconds: (now - healthy.max(self.watch.led_at)) / SECOND,
            });
        }
        if now > LIVENESS_TIMEOUT + healthy.max(self.watch.not_joint_at) {
            return Err(Violation::Joint {
                seconds: (now - healthy.max(self.watch.not_joint_at)) / SECOND,
            });
        }
        Ok(())
    }

    /// Returns whether a quorum of Raft voters is healthy. A voter is healthy if it is running, is not frozen and has
    /// free disk space. A joint configuration needs a majority of the old and of the new voters. The healthy voters
    /// must also all reach each other, and the network must not lose or slow down packets.
    fn quorum_is_up(&self) -> bool {
        let runs = |id: &&u64| {
            let manager = self
                .managers
                .get(*id)
                .filter(|manager| manager.frozen_until <= self.now);
            manager
                .and_then(|manager| manager.process.as_ref())
                .is_some_and(|process| !process.is_disk_blocked)
        };
        let conf = &self.watch.conf;
        let majority = |voters: &Vec<u64>| voters.iter().filter(runs).count() * 2 > voters.len();
        let up =
            majority(&conf.voters) && (conf.voters_outgoing.is_empty() || majority(&conf.voters_outgoing));
        let voters: Vec<u64> = conf
            .voters
            .iter()
            .chain(&conf.voters_outgoing)
            .filter(runs)
            .copied()
            .collect();
        let reaches = |one: &u64| {
            voters
                .iter()
                .all(|other| self.network.reaches(Host::Manager(*one), Host::Manager(*other)))
        };
        let replicates = self.managers.values().all(|manager| !manager.loses_entries);
        up && replicates && self.network.loss == 0 && self.network.slowed == 0 && voters.iter().all(reaches)
    }
}
