//! Injects random faults into the simulation.

mod half_alive;
mod stuck_rollout;

use crate::agent::Agent;
use crate::disk::DiskFault;
use crate::network::{Host, MS};
use crate::plan::SECOND;
use crate::report::Report;
use crate::world::{Event, World};

/// A kind of fault that the simulation can inject. Injections are counted by kind. A test that runs 20 or more random
/// seeds fails if some kind was never injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    Crash,
    CrashAtDisk,
    Freeze,
    DiskFull,
    Partition,
    IsolateLeader,
    OneWay,
    BadNetwork,
    AgentCrash,
    AgentFreeze,
    AgentCut,
    AgentRestart,
    AgentCorruption,
    Join,
    Promote,
    Leave,
    Transfer,
    ClockStep,
    DiskFails,
    DiskHangs,
    /// A manager's log entries do not reach the others. As the leader, it accepts sessions and raises no alarm.
    CannotCommit,
}

/// The faults that leave a manager half alive. They occur only if the plan calls for them.
const HALF_ALIVE_FAULTS: [Fault; 3] = [Fault::DiskFails, Fault::DiskHangs, Fault::CannotCommit];

/// All kinds of faults except the half-alive faults and clock steps, which have their own schedule. The last four are
/// membership and leadership changes.
pub const FAULTS: [Fault; 17] = [
    Fault::Crash,
    Fault::CrashAtDisk,
    Fault::Freeze,
    Fault::DiskFull,
    Fault::Partition,
    Fault::IsolateLeader,
    Fault::OneWay,
    Fault::BadNetwork,
    Fault::AgentCrash,
    Fault::AgentFreeze,
    Fault::AgentCut,
    Fault::AgentRestart,
    Fault::AgentCorruption,
    Fault::Join,
    Fault::Promote,
    Fault::Leave,
    Fault::Transfer,
];

/// Number of entries at the start of [`FAULTS`] that are failures. The remaining entries change the Raft membership or
/// the leader.
const FAILURE_KINDS: usize = FAULTS.len() - 4;

/// The offsets from the correct time to which a wall clock can step, in seconds.
const CLOCK_OFFSETS: [i64; 7] = [0, 3, -3, 600, -600, 80 * 86_400, -80 * 86_400];

impl World {
    /// Attempts a random change of the Raft membership or leader, and schedules the next attempt.
    pub fn change_members(&mut self) {
        let step = *self
            .rng
            .pick(&FAULTS[FAILURE_KINDS..])
            .expect("the list should not be empty");
        if self.apply_membership_fault(step) {
            self.report.count(step);
            self.trace(&("step", step, self.now));
        }
        let pause = self.rng.between(300 * MS, 2_000 * MS);
        self.schedule(pause, Event::ChangeMembers);
    }

    /// Injects a random fault and schedules the next one.
    pub fn inject_next_fault(&mut self) {
        let kinds = if self.plan.is_half_alive && self.rng.chance(250) {
            &HALF_ALIVE_FAULTS[..]
        } else {
            &FAULTS[..FAILURE_KINDS]
        };
        let fault = *self.rng.pick(kinds).expect("the list should not be empty");
        self.inject(fault);
        let pause = self.rng.between(200 * MS, 2_500 * MS);
        self.schedule(pause, Event::Fault);
    }

    /// Steps the wall clock of a manager, usually the leader, and schedules the next clock step. Stepped clocks are not
    /// corrected when the simulation stops injecting faults.
    pub fn inject_next_clock_step(&mut self) {
        self.inject(Fault::ClockStep);
        let pause = self.rng.between(SECOND, 10 * SECOND);
        self.schedule(pause, Event::StepClock);
    }

    /// Injects `fault` now. If the fault had an effect, counts it in the simulation's report.
    pub fn inject(&mut self, fault: Fault) {
        if self.apply_fault(fault) {
            self.report.count(fault);
            self.trace(&("fault", fault, self.now));
        }
    }

    fn apply_fault(&mut self, fault: Fault) -> bool {
        let duration = self.rng.between(50 * MS, 4 * SECOND);
        let managers: Vec<u64> = self.managers.keys().copied().collect();
        let manager = *self.rng.pick(&managers).expect("the list should not be empty");
        let agent = usize::try_from(self.rng.under(self.agents.len() as u64))
            .expect("the agent index should fit in a usize");
        match fault {
            // One crash in four is a power cut of all managers, after which no replica can hide a lost write.
            Fault::Crash if duration < SECOND => {
                managers.into_iter().filter(|id| self.crash_manager(*id)).count() > 0
            }
            Fault::Crash => self.crash_manager(manager),
            Fault::CrashAtDisk => {
                let (after, done) = (self.rng.under(6), self.rng.chance(500));
                self.manager(manager).disk.cut_after(after, done);
                self.managers[&manager].process.is_some()
            }
            Fault::Freeze => {
                let (until, drops_when_frozen) = (self.now + duration, self.rng.chance(500));
                let id = self.leader().filter(|_| self.rng.chance(300)).unwrap_or(manager);
                let manager = self.manager(id);
                // If the manager is already frozen, keep the later of the two end times. Its queued events have already
                // been postponed to the old end time. With an earlier end time, new events would be delivered before
                // the queued events.
                manager.frozen_until = until.max(manager.frozen_until);
                manager.drops_when_frozen = drops_when_frozen;
                manager.process.is_some()
            }
            Fault::DiskFull => {
                let appends = self.rng.under(5);
                self.manager(manager).disk.limit_appends(Some(appends));
                self.schedule(duration, Event::FreeDisk(manager));
                true
            }
            Fault::DiskFails | Fault::DiskHangs | Fault::CannotCommit => {
                let id = self.leader().filter(|_| self.rng.chance(700)).unwrap_or(manager);
                self.impair(id, fault);
                self.schedule(3 * duration, Event::Repair(id));
                true
            }
            Fault::Partition => self.partition(duration),
            Fault::IsolateLeader => self.isolate_leader(duration),
            Fault::OneWay => {
                let other = *self.rng.pick(&managers).expect("the list should not be empty");
                self.network
                    .block_one_way(Host::Manager(manager), Host::Manager(other));
                self.schedule(duration, Event::Heal);
                manager != other
            }
            Fault::BadNetwork => {
                self.network.loss = self.rng.under(250);
                self.network.twice = self.rng.under(200);
                self.network.slowed = self.rng.under(500);
                self.network.slow = self.rng.between(MS, 400 * MS);
                self.schedule(duration, Event::Heal);
                true
            }
            Fault::AgentCrash => self.crash_agent(agent, duration),
            Fault::AgentFreeze => {
                self.agents[agent].freeze(self.now + duration);
                true
            }
            Fault::AgentCut => {
                let managers: Vec<_> = managers.into_iter().map(Host::Manager).collect();
                self.network.partition(&[Host::Agent(agent)], &managers);
                self.schedule(duration, Event::Heal);
                true
            }
            Fault::ClockStep => {
                let id = self.leader().filter(|_| self.rng.chance(700)).unwrap_or(manager);
                let seconds = *self
                    .rng
                    .pick(&CLOCK_OFFSETS)
                    .expect("the list should not be empty");
                self.manager(id).clock_step = seconds * SECOND.cast_signed();
                self.schedule_flush(id);
                true
            }
            Fault::AgentRestart => self.restart_agent(agent),
            Fault::AgentCorruption => self.agents[agent].corrupt_assignments(),
            Fault::Join | Fault::Promote | Fault::Leave | Fault::Transfer => {
                self.apply_membership_fault(fault)
            }
        }
    }

    /// Injects one of the [`HALF_ALIVE_FAULTS`] into manager `id`, until [`Self::repair`] is called.
    fn impair(&mut self, id: u64, fault: Fault) {
        let manager = self.manager(id);
        match fault {
            Fault::DiskFails => manager.disk.fault = Some(DiskFault::Fails),
            Fault::DiskHangs => manager.disk.fault = Some(DiskFault::Hangs),
            _ => manager.loses_entries = true,
        }
    }

    /// Ends the half-alive faults of manager `id`. A failed disk needs a restart of the manager.
    pub fn repair(&mut self, id: u64) {
        let manager = self.manager(id);
        manager.loses_entries = false;
        if manager.disk.fault.take() == Some(DiskFault::Fails) {
            self.crash_manager(id);
        }
    }

    /// Splits all hosts into two random groups that cannot communicate, and schedules a repair after `duration`
    /// nanoseconds.
    fn partition(&mut self, duration: u64) -> bool {
        let managers = self.managers.keys().copied().map(Host::Manager);
        let hosts: Vec<Host> = managers.chain((0..self.agents.len()).map(Host::Agent)).collect();
        let (one, other): (Vec<Host>, Vec<Host>) = hosts.into_iter().partition(|_| self.rng.chance(500));
        self.network.partition(&one, &other);
        self.schedule(duration, Event::Heal);
        !one.is_empty() && !other.is_empty()
    }

    /// Disconnects the leader from the other managers in both directions. Its agents can still reach it.
    fn isolate_leader(&mut self, duration: u64) -> bool {
        let Some(leader) = self.leader() else { return false };
        let others: Vec<_> = self
            .managers
            .keys()
            .filter(|id| **id != leader)
            .map(|id| Host::Manager(*id))
            .collect();
        self.network.partition(&[Host::Manager(leader)], &others);
        self.schedule(duration, Event::Heal);
        !others.is_empty()
    }

    fn crash_agent(&mut self, index: usize, duration: u64) -> bool {
        if !self.agents[index].up {
            return false;
        }
        let link = self.agents[index].link;
        self.agents[index].crash();
        if let Some(link) = link {
            self.lose_session(link);
        }
        self.schedule(duration, Event::AgentBoot(index));
        true
    }

    /// Restarts a worker's daemon, which first announces the restart to its manager. The worker's tasks keep running.
    fn restart_agent(&mut self, index: usize) -> bool {
        let Agent {
            up: true,
            link: Some(link),
            ..
        } = self.agents[index]
        else {
            return false;
        };
        self.send_to_manager(index, crate::agent::AgentMessage::Restarting);
        self.agents[index].disconnect();
        let until = self.now + self.rng.between(100 * MS, 2 * SECOND);
        self.agents[index].freeze(until);
        self.lose_session(link);
        true
    }

    /// Ends the fault phase: repairs the network and the disks, and restarts every crashed host.
    pub fn end_faults(&mut self) {
        self.network.heal();
        self.faults_ended = true;
        for id in self.managers.keys().copied().collect::<Vec<_>>() {
            self.repair(id);
            let manager = self.manager(id);
            manager.disk.limit_appends(None);
            manager.disk.keep_power();
            if manager.process.is_none() {
                self.schedule(MS, Event::ManagerBoot(id));
            }
        }
        for index in 0..self.agents.len() {
            self.agents[index].faults_ended = true;
            if !self.agents[index].up {
                self.schedule(MS, Event::AgentBoot(index));
            }
        }
    }
}

impl Report {
    fn count(&mut self, fault: Fault) {
        *self.faults.entry(fault).or_default() += 1;
    }
}
