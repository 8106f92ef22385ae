//! Drives the simulated managers: their Raft replicas, their disks and the leader's event loop.

use std::collections::VecDeque;

use mesh_core::leader::{self, Leader};
use mesh_core::store::{History, Transaction};
use mesh_model::id::SessionId;
use mesh_model::time::{SteadyClock, Timestamp};
use mesh_raft::members::ChangeOutcome;
use mesh_raft::proposal::{self, ProposalId};
use mesh_raft::raft_node::Input;
use mesh_raft::replica::{Effects, FlushError, Outcome};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use crate::agent::ManagerMessage;
use crate::client::Op;
use crate::invariants::{self, Violation};
use crate::manager::{Leading, Proposer};
use crate::network::{Host, MS};
use crate::plan::Bug;
use crate::world::{Event, World};

impl World {
    /// Returns the ID of the manager that considers itself the leader, ignoring managers that a fault has paused. If
    /// there are several, returns the one with the highest term.
    pub fn leader(&self) -> Option<u64> {
        let leads = self
            .managers
            .values()
            .filter(|manager| manager.frozen_until <= self.now);
        let leads = leads.filter_map(|manager| manager.replica().filter(|replica| replica.is_leader()));
        leads
            .max_by_key(|replica| replica.status().term)
            .map(mesh_raft::replica::Replica::id)
    }

    pub fn boot_manager(&mut self, id: u64) -> Result<(), Violation> {
        let seed = self.rng.next();
        let manager = self.manager(id);
        if manager.process.is_some() {
            return Ok(());
        }
        let stopped = |error: mesh_raft::replica::ReplicaError| Violation::Stopped {
            manager: id,
            reason: error.to_string(),
        };
        manager.boot(seed).map_err(stopped)?;
        let (incarnation, tick) = (manager.incarnation, manager.tick);
        self.schedule(
            tick,
            Event::Tick {
                manager: id,
                incarnation,
            },
        );
        self.schedule_flush(id);
        Ok(())
    }

    /// Crashes a manager and schedules its restart. Returns `false` if it was not running.
    pub fn crash_manager(&mut self, id: u64) -> bool {
        if self.managers[&id].process.is_none() {
            return false;
        }
        self.cut_sessions(id);
        self.manager(id).crash();
        self.report.crashes += 1;
        let back = self.rng.between(100 * MS, 4_000 * MS);
        self.schedule(back, Event::ManagerBoot(id));
        true
    }

    pub fn tick(&mut self, id: u64, incarnation: u64) {
        if self.is_running(id, incarnation) {
            self.input(id, Input::Tick);
            let tick = self.managers[&id].tick;
            self.schedule(
                tick,
                Event::Tick {
                    manager: id,
                    incarnation,
                },
            );
        }
    }

    pub fn deliver(&mut self, to: u64, message: Box<Message>) {
        self.trace(&(self.now, to, message.get_msg_type(), message.term, message.index));
        self.input(to, Input::Message(message));
    }

    /// Passes `input` to the Raft replica of manager `id`. If the replica rejects the input, the error is ignored.
    pub fn input(&mut self, id: u64, input: Input) {
        let process = self
            .managers
            .get_mut(&id)
            .and_then(|manager| manager.process.as_mut());
        if let Some(process) = process {
            let _ = process.driver.replica_mut().step(input);
            self.schedule_flush(id);
        }
    }

    pub fn schedule_flush(&mut self, id: u64) {
        let delay = self.rng.between(MS / 10, 3 * MS);
        let manager = self.manager(id);
        let incarnation = manager.incarnation;
        let Some(process) = &mut manager.process else {
            return;
        };
        if !process.flush_is_due {
            process.flush_is_due = true;
            let delay = if process.is_disk_blocked { 300 * MS } else { delay };
            self.schedule(
                delay,
                Event::Flush {
                    manager: id,
                    incarnation,
                },
            );
        }
    }

    pub fn flush(&mut self, id: u64) -> Result<(), Violation> {
        let now = self.now;
        let (flushed, result) = self.manager(id).flush(now);
        self.send(id, flushed.messages);
        let mut events = VecDeque::new();
        for (applied, effects) in flushed.effects {
            self.follow_history(id, &effects);
            self.handle_effects(id, applied, effects, &mut events)?;
        }
        match result {
            Ok(()) => {}
            Err(FlushError::Disk(error)) if error.is_full() || self.managers[&id].disk.fault.is_some() => {
                self.schedule_flush(id);
            }
            Err(FlushError::Disk(_)) => {
                self.crash_manager(id);
                return Ok(());
            }
            Err(FlushError::Replica(error)) => {
                return Err(Violation::Stopped {
                    manager: id,
                    reason: error.to_string(),
                });
            }
        }
        self.check_manager(id)?;
        self.follow_role(id, &mut events);
        self.lead(id, events);
        Ok(())
    }

    /// Adds the committed Raft entries in `effects` to the history of store changes on manager `id`. The manager needs
    /// that history if it becomes the leader.
    fn follow_history(&mut self, id: u64, effects: &Effects) {
        let Some(process) = &mut self.manager(id).process else {
            return;
        };
        for entry in &effects.committed {
            process.history.replay(entry.index, &entry.changes);
        }
        if effects.committed.iter().any(|entry| entry.replaced) {
            process.history = History::new(process.driver.replica().store());
        }
    }

    /// Processes the output of the Raft replica of manager `id`: committed entries, proposal outcomes and confirmed
    /// reads. Adds the resulting inputs for the `Leader` state machine to `events`.
    fn handle_effects(
        &mut self,
        id: u64,
        applied: u64,
        effects: Effects,
        events: &mut VecDeque<leader::Event>,
    ) -> Result<(), Violation> {
        for entry in effects.committed {
            invariants::changed(&entry.changes)?;
            self.report.snapshots += u64::from(entry.replaced);
            let (index, changes) = (entry.index, entry.changes.clone());
            events.push_back(leader::Event::Committed { index, changes });
        }
        for (proposal, outcome) in effects.outcomes {
            self.trace(&(self.now, id, proposal, matches!(outcome, Outcome::Committed(_))));
            if let Some(settled) = self.end_proposal(id, proposal, outcome) {
                // Put the proposal's outcome at the front or the back of the event queue, at random. This tests that
                // the leader handles the outcome both before and after the proposal's `Committed` event.
                let first = self.rng.chance(300);
                if first {
                    events.push_front(settled);
                } else {
                    events.push_back(settled);
                }
            }
        }
        let made = effects
            .changes
            .iter()
            .filter(|(_, outcome)| *outcome == ChangeOutcome::Applied)
            .count();
        self.report.changes += made as u64;
        for read in effects.reads {
            let began = self
                .manager(id)
                .process
                .as_mut()
                .and_then(|process| process.reads.remove(&read));
            if let Some(acked) = began {
                self.report.reads += 1;
                invariants::check_read(id, acked, applied)?;
            }
            let opening = self
                .manager(id)
                .process
                .as_mut()
                .and_then(|process| process.opening.remove(&read));
            events.extend(opening.and_then(|opening| self.open_session(id, opening)));
        }
        Ok(())
    }

    fn end_proposal(&mut self, id: u64, proposal: ProposalId, outcome: Outcome) -> Option<leader::Event> {
        let process = self.manager(id).process.as_mut()?;
        let proposer = process.proposers.remove(&proposal)?;
        let term = process.driver.replica().status().term;
        let index = match outcome {
            Outcome::Committed(entry) => {
                self.report.committed += 1;
                self.invariants.acknowledge(term, entry.index);
                Some(entry.index)
            }
            Outcome::Conflict(_) => {
                self.report.conflicts += 1;
                None
            }
            Outcome::Overwritten => {
                self.report.lost += 1;
                None
            }
        };
        match (proposer, index) {
            (Proposer::Leader, index) => return Some(leader::Event::ProposalDone { index }),
            (Proposer::Client(Op::MakeService(id, name)), Some(_)) => self.expected.service(id, name),
            (Proposer::Client(Op::MakeNetwork(id, name)), Some(_)) => self.expected.network(id, name),
            (Proposer::Client(_) | Proposer::FormerLeader, _) => {}
        }
        None
    }

    /// Checks the simulation's safety invariants against the current Raft state and store of manager `id`.
    fn check_manager(&mut self, id: u64) -> Result<(), Violation> {
        let Some(replica) = self.managers[&id].replica() else {
            return Ok(());
        };
        let (raft_status, applied) = (replica.status(), replica.applied());
        if raft_status.role == StateRole::Leader {
            self.invariants.leads(id, raft_status.term)?;
        }
        self.report.terms = self.report.terms.max(raft_status.term);
        if replica.is_leader() {
            self.invariants
                .check_leader_complete(id, raft_status.term, applied.index)?;
        }
        self.invariants.applied(id, applied.index, replica.store())?;
        self.watch_members(id)
    }

    /// Starts or stops the `Leader` state machine of manager `id` if the manager's Raft role or term has changed.
    /// Replaces the state machine if the manager's wall clock has stepped.
    ///
    /// Also clears `events`, the queued inputs for the state machine, unless the current `Leader` keeps running. A new
    /// `Leader` does not need these inputs, because it starts from the current store, which already contains all
    /// commits.
    fn follow_role(&mut self, id: u64, events: &mut VecDeque<leader::Event>) {
        let manager = &self.managers[&id];
        let Some(process) = &manager.process else { return };
        let replica = process.driver.replica();
        let term = replica.status().term;
        let leads = replica.is_leader() && (manager.is_only_voter() || !manager.has_alarm(self.now));
        let clocks = manager.clocks(self.now);
        let current = process
            .leading
            .as_ref()
            .filter(|leading| leads && leading.term == term);
        let has_stepped = current.is_some_and(|leading| leading.clock.has_wall_clock_stepped(clocks))
            && self.plan.bug != Some(Bug::WallClockTimers);
        if current.is_some() && !has_stepped {
            return;
        }
        let store = replica.store().clone();
        self.close_sessions(id);
        events.clear();
        let Some(process) = &mut self.manager(id).process else {
            return;
        };
        process.leading = None;
        if has_stepped {
            let pending = process
                .proposers
                .values_mut()
                .filter(|proposer| **proposer == Proposer::Leader);
            pending.for_each(|proposer| *proposer = Proposer::FormerLeader);
        }
        if leads {
            let leader = Leader::new(&store, process.history.clone(), clocks.wall);
            let clock = SteadyClock::new(clocks);
            let sessions = std::collections::BTreeMap::new();
            process.leading = Some(Leading {
                leader,
                term,
                clock,
                wake_at: None,
                sessions,
                first: store,
            });
            events.push_back(leader::Event::Wake);
        }
    }

    /// Returns the time that the `Leader` state machine of manager `id` sees, or `None` if that manager is not the
    /// leader.
    fn leader_time(&self, id: u64) -> Option<Timestamp> {
        let manager = &self.managers[&id];
        let (leading, clocks) = (
            manager.process.as_ref()?.leading.as_ref()?,
            manager.clocks(self.now),
        );
        Some(if self.plan.bug == Some(Bug::WallClockTimers) {
            clocks.wall
        } else {
            leading.clock.now(clocks)
        })
    }

    /// Passes `events` to the manager's `Leader` state machine and executes the resulting actions. Does nothing if the
    /// manager is not the leader.
    pub fn lead(&mut self, id: u64, mut events: VecDeque<leader::Event>) {
        while let Some(event) = events.pop_front() {
            let Some(now) = self.leader_time(id) else { return };
            let manager = self.managers.get_mut(&id).expect("the manager should exist");
            let Some(leading) = manager
                .process
                .as_mut()
                .and_then(|process| process.leading.as_mut())
            else {
                return;
            };
            let actions = leading.leader.step(event, now, &mut self.rng);
            leading.wake_at = actions.wake_at;
            let term = leading.term;
            if let Some(at) = actions.wake_at {
                self.schedule_wake(id, term, at, now);
            }
            for transaction in actions.propose {
                if !self.propose(id, &transaction, Proposer::Leader) {
                    events.push_back(leader::Event::ProposalDone { index: None });
                }
            }
            for (session, update) in actions.send {
                self.send_to_agent(id, session, ManagerMessage::Update(Box::new(update)));
            }
            for (session, number) in actions.acknowledge {
                self.send_to_agent(id, session, ManagerMessage::Acknowledged(number));
            }
            for (session, _) in actions.close {
                self.send_to_agent(id, session, ManagerMessage::Closed(None));
                self.forget_session(id, session);
            }
        }
    }

    fn schedule_wake(&mut self, id: u64, term: u64, at: Timestamp, now: Timestamp) {
        let incarnation = self.managers[&id].incarnation;
        let after = at.0.saturating_sub(now.0);
        self.schedule(
            after,
            Event::LeaderWake {
                manager: id,
                incarnation,
                term,
            },
        );
    }

    pub fn wake_leader(&mut self, id: u64, term: u64) {
        let manager = &self.managers[&id];
        let Some(now) = self.leader_time(id) else { return };
        let leading = manager
            .process
            .as_ref()
            .and_then(|process| process.leading.as_ref());
        let due = leading.is_some_and(|leading| {
            leading.term == term && leading.wake_at.is_some_and(|wake_at| wake_at <= now)
        });
        if due {
            self.lead(id, VecDeque::from([leader::Event::Wake]));
        }
    }

    /// Proposes a transaction on manager `id`. Returns `false` if the manager is down or rejects the proposal.
    pub fn propose(&mut self, id: u64, transaction: &Transaction, proposer: Proposer) -> bool {
        self.proposals += 1;
        let proposal = ProposalId(self.proposals);
        let entry = proposal::encode(proposal, transaction, mesh_model::version::ClusterVersion::MAX)
            .expect("the proposal should encode");
        let Some(process) = &mut self.manager(id).process else {
            return false;
        };
        let accepted = process.driver.replica_mut().propose(proposal, entry).is_ok();
        if accepted {
            process.proposers.insert(proposal, proposer);
            self.schedule_flush(id);
        }
        accepted
    }

    fn send(&mut self, from: u64, messages: Vec<Message>) {
        let incarnation = self.managers[&from].incarnation;
        for message in messages {
            if self.managers[&from].loses_entries
                && !message.entries.is_empty()
                && message.get_msg_type() == MessageType::MsgAppend
            {
                continue;
            }
            let to = message.to;
            let delays = self
                .network
                .route(&mut self.rng, Host::Manager(from), Host::Manager(to));
            if message.get_msg_type() == MessageType::MsgSnapshot && self.rng.chance(700) {
                let fate = Event::SnapshotFate {
                    manager: from,
                    incarnation,
                    to,
                    arrived: !delays.is_empty(),
                };
                self.schedule(20 * MS, fate);
            }
            for delay in delays {
                self.schedule(
                    delay,
                    Event::Deliver {
                        to,
                        message: Box::new(message.clone()),
                    },
                );
            }
        }
    }

    /// Closes all agent sessions of manager `id` after a loss of leadership or a clock step. Each agent is sent the ID
    /// of the current leader, if it is known.
    fn close_sessions(&mut self, id: u64) {
        let leading = self.managers[&id]
            .process
            .as_ref()
            .and_then(|process| process.leading.as_ref());
        let sessions: Vec<SessionId> =
            leading.map_or_default(|leading| leading.sessions.keys().copied().collect());
        let hint = self.managers[&id]
            .replica()
            .and_then(|replica| replica.status().leader);
        for session in sessions {
            self.send_to_agent(id, session, ManagerMessage::Closed(hint));
        }
    }
}
