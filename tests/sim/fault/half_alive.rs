//! Compares a machine that is half alive with the same machine switched off.
//!
//! Each scenario runs twice. The application's tasks crash during the fault, and clients count the requests that are lost.
//! The half-alive run must lose no more of them, and the operator must learn of the fault within two minutes.

mod monitor;

use std::num::NonZeroU16;
use std::time::Duration;

use mesh_core::command::create_service;
use mesh_core::store::Store;
use mesh_core::testing::service_spec;
use mesh_model::port::{Protocol, PublishMode, PublishedPort};

use self::monitor::Monitor;
use super::{Fault, HALF_ALIVE_FAULTS};
use crate::client::Op;
use crate::manager::Proposer;
use crate::network::MS;
use crate::plan::{Plan, SECOND};
use crate::report::Report;
use crate::world::World;

/// Time between two requests to each worker.
const REQUEST_INTERVAL: u64 = 100 * MS;
/// Duration of a fault, and the time within which the operator must learn of it.
const FAULT_TIME: u64 = 120 * SECOND;
/// Time without a heartbeat after which the heartbeat has stopped. It normally arrives every minute.
const HEARTBEAT_GAP: u64 = 70 * SECOND;
/// A time after the fault at which the crash causes the first write, so that no manager knows of the fault yet.
const EARLY: u64 = SECOND;
/// A time after the fault by which the monitor's write has revealed the fault.
const LATE: u64 = 55 * SECOND;
/// The range of the random time that a replacement task takes to start. Two runs of a scenario can differ by this much.
const START_JITTER: u64 = 600 * MS;

/// The machine that is half alive.
#[derive(Debug, Clone, Copy)]
enum Machine {
    Leader(Fault),
    Follower(Fault),
    /// A worker that has lost power together with the managers, and boots before them.
    EarlyWorker,
}

#[derive(Debug, Clone, Copy)]
struct Scenario {
    managers: u64,
    machine: Machine,
    /// Time from the fault to the crash of the application's tasks.
    crash_after: u64,
}

#[derive(Debug)]
struct Outcome {
    /// The time during the fault for which requests were lost.
    outage: u64,
    /// The time after the repair for which requests were lost.
    outage_after_repair: u64,
    messages_during_fault: usize,
    messages: usize,
    has_heartbeat_stopped: bool,
}

/// A cluster that runs one published service with two replicas.
struct Trial {
    world: World,
    monitor: Monitor,
}

impl Trial {
    fn new(managers: u64) -> Self {
        let mut world = World::new(Plan {
            managers,
            is_half_alive: true,
            ..Plan::from_seed(0)
        });
        world.end_faults();
        world.start().expect("the managers should boot");
        let mut trial = Self {
            world,
            monitor: Monitor::default(),
        };
        trial.serve_for(5 * SECOND);
        trial.deploy();
        trial.serve_for(12 * SECOND);
        assert_eq!(trial.world.unconverged_reason(), None);
        assert_eq!(trial.serve_for(SECOND), 0);
        assert!(trial.monitor.messages == 0 && trial.monitor.last_heartbeat.is_some());
        trial
    }

    fn leader(&self) -> (u64, Store) {
        let id = self.world.leader().expect("there should be a leader");
        let replica = self.world.managers[&id].replica();
        (id, replica.expect("the leader should run").store().clone())
    }

    fn deploy(&mut self) {
        let mut spec = service_spec("web", 2);
        spec.task.restart.delay = Duration::from_secs(5);
        spec.endpoint.ports.push(PublishedPort {
            published: NonZeroU16::new(8080),
            target: NonZeroU16::MIN,
            protocol: Protocol::Tcp,
            mode: PublishMode::Ingress,
        });
        let (leader, store) = self.leader();
        let now = self.world.managers[&leader].now(self.world.now);
        let (_, create) =
            create_service(&store, spec, now, &mut self.world.rng).expect("the spec should be valid");
        for transaction in [create, monitor::set_receivers(&store, now)] {
            assert!(
                self.world
                    .propose(leader, &transaction, Proposer::Client(Op::Other))
            );
        }
    }

    /// Runs the cluster for `duration`, and returns the time for which a worker had no backend for a request.
    ///
    /// The probes are not simulated. A backend counts if the worker has it in its assignments and its task runs.
    fn serve_for(&mut self, duration: u64) -> u64 {
        let mut outage = 0;
        for _ in 0..duration / REQUEST_INTERVAL {
            if let Err(violation) = self.world.run_until(self.world.now + REQUEST_INTERVAL) {
                panic!("{violation}");
            }
            self.monitor.step(&mut self.world);
            let agents = &self.world.agents;
            let running: Vec<_> = agents.iter().flat_map(crate::agent::Agent::running).collect();
            // Clients avoid a worker that has lost power, in both runs of a scenario.
            let is_served = agents.iter().filter(|it| it.incarnation == 0).all(|agent| {
                let mut backends = agent.assignments().endpoints.values();
                backends.any(|it| it.active && running.contains(&it.task))
            });
            outage += if is_served { 0 } else { REQUEST_INTERVAL };
        }
        outage
    }

    fn switch_off(&mut self, manager: u64) {
        self.world.cut_sessions(manager);
        self.world.manager(manager).crash();
    }

    /// Makes `machine` half alive, or switches it off.
    fn inject(&mut self, machine: Machine, is_off: bool) {
        let (leader, _) = self.leader();
        let managers = self.world.plan.managers;
        let (manager, fault) = match machine {
            Machine::Leader(fault) => (leader, fault),
            Machine::Follower(fault) => (leader % managers + 1, fault),
            Machine::EarlyWorker => {
                (1..=managers).for_each(|id| self.switch_off(id));
                let worker = self
                    .world
                    .agents
                    .iter()
                    .position(|it| it.running().next().is_some());
                let worker = worker.expect("a worker should run a task");
                self.world.agents[worker].crash();
                if !is_off {
                    self.world.boot_agent(worker);
                }
                return;
            }
        };
        if is_off {
            self.switch_off(manager);
        } else {
            self.world.impair(manager, fault);
        }
    }
}

impl Scenario {
    fn run(self, is_off: bool) -> Outcome {
        let mut trial = Trial::new(self.managers);
        trial.inject(self.machine, is_off);
        let mut outage = trial.serve_for(self.crash_after);
        for agent in &mut trial.world.agents {
            agent.kill_tasks(trial.world.now);
        }
        outage += trial.serve_for(FAULT_TIME - self.crash_after);
        let messages_during_fault = trial.monitor.messages;
        let has_heartbeat_stopped = trial.monitor.last_heartbeat < Some(trial.world.now - HEARTBEAT_GAP);

        trial.world.end_faults();
        let repaired_at = trial.world.now;
        let outage_after_repair = trial.serve_for(50 * SECOND);
        assert_eq!(trial.world.unconverged_reason(), None, "{self:?}");
        assert!(trial.monitor.last_heartbeat > Some(repaired_at) || !has_heartbeat_stopped);
        Outcome {
            outage,
            outage_after_repair,
            messages_during_fault,
            messages: trial.monitor.messages,
            has_heartbeat_stopped,
        }
    }

    /// Asserts that half alive is no worse than switched off, and returns the outcome of the half-alive run.
    fn compare(self) -> Outcome {
        let off = self.run(true);
        let half_alive = self.run(false);
        let context = format!("{self:?}\n  off: {off:?}\n  half alive: {half_alive:?}");
        println!("{context}");
        let jitter = if self.managers > 1 { START_JITTER } else { 0 };
        assert!(
            off.outage > 0 && half_alive.outage <= off.outage + jitter,
            "{context}"
        );
        assert!(
            half_alive.messages_during_fault > 0 || half_alive.has_heartbeat_stopped,
            "{context}"
        );
        // A manager that learns of its fault from the report of the crash can commit that report after the repair.
        if self.crash_after == LATE {
            assert!(
                half_alive.outage_after_repair <= off.outage_after_repair,
                "{context}"
            );
        }
        half_alive
    }
}

fn compare(managers: u64, machine: Machine) -> [Outcome; 2] {
    [EARLY, LATE].map(|crash_after| {
        let scenario = Scenario {
            managers,
            machine,
            crash_after,
        };
        scenario.compare()
    })
}

#[test]
fn failed_disk_of_only_manager_is_no_worse_than_power_cut() {
    for outcome in compare(1, Machine::Leader(Fault::DiskFails)) {
        assert!(outcome.messages_during_fault == 1 && outcome.has_heartbeat_stopped);
    }
}

#[test]
fn hung_disk_of_only_manager_is_no_worse_than_power_cut() {
    for outcome in compare(1, Machine::Leader(Fault::DiskHangs)) {
        assert!(outcome.messages_during_fault == 1 && outcome.has_heartbeat_stopped);
        assert_eq!(outcome.messages, 2, "the start and the end are sent once each");
    }
}

#[test]
fn bad_disk_of_one_in_three_managers_is_no_worse_than_power_cut() {
    compare(3, Machine::Leader(Fault::DiskFails));
    compare(3, Machine::Leader(Fault::DiskHangs));
    compare(3, Machine::Follower(Fault::DiskHangs));
}

#[test]
fn leader_that_cannot_commit_is_no_worse_than_power_cut() {
    for outcome in compare(3, Machine::Leader(Fault::CannotCommit)) {
        assert!(outcome.messages_during_fault == 1 && outcome.has_heartbeat_stopped);
    }
}

#[test]
fn worker_that_boots_without_quorum_is_no_worse_than_power_cut() {
    compare(1, Machine::EarlyWorker);
}

/// Mixes the half-alive faults and local restarts into the random faults.
#[test]
fn invariants_hold_under_half_alive_faults() {
    let mut total = Report::default();
    for seed in 0..mesh_tests::count(6, 48) as u64 {
        let plan = Plan {
            is_half_alive: true,
            ..Plan::from_seed(seed)
        };
        total.add(&crate::run_plan(plan).unwrap_or_else(|failure| panic!("seed {seed}: {failure}")));
    }
    assert!(
        HALF_ALIVE_FAULTS.iter().all(|it| total.faults.contains_key(it)),
        "{total}"
    );
}
