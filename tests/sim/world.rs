//! The simulation's event loop: virtual time, the event queue and the simulated hosts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use mesh_core::command::{InitCluster, JoinNode, init_cluster};
use mesh_core::store::Store;
use mesh_model::id::{ClusterId, NodeId, SessionId};
use mesh_model::object::{NodeDescription, TaskState};
use mesh_model::secret::SecretString;
use mesh_model::spec::{ClusterSpec, NodeSpec, Role};
use mesh_model::time::Timestamp;
use mesh_raft::raft_node::Input;
use mesh_raft::replica::bootstrap_state;
use raft::eraftpb::Message;

use crate::agent::{self, AGENT_STEP, Agent, ManagerMessage};
use crate::fault::Fault;
use crate::invariants::{Expected, Invariants, Violation};
use crate::manager::Manager;
use crate::membership::QuorumWatch;
use crate::network::Network;
use crate::plan::{Bug, Plan, SECOND};
use crate::report::{Failure, Report};
use crate::rng::Rng;

/// An event that is scheduled for a point in virtual time.
#[derive(Debug, Clone)]
pub enum Event {
    Tick {
        manager: u64,
        incarnation: u64,
    },
    Deliver {
        to: u64,
        message: Box<Message>,
    },
    SnapshotFate {
        manager: u64,
        incarnation: u64,
        to: u64,
        arrived: bool,
    },
    Flush {
        manager: u64,
        incarnation: u64,
    },
    LeaderWake {
        manager: u64,
        incarnation: u64,
        term: u64,
    },
    FromAgent {
        manager: u64,
        incarnation: u64,
        agent: usize,
        session: SessionId,
        report: agent::AgentMessage,
    },
    SessionLost {
        manager: u64,
        session: SessionId,
    },
    AgentStep {
        agent: usize,
        incarnation: u64,
    },
    ToAgent {
        agent: usize,
        incarnation: u64,
        session: SessionId,
        message: ManagerMessage,
    },
    AgentBoot(usize),
    ManagerBoot(u64),
    FreeDisk(u64),
    /// Ends the half-alive faults of a manager.
    Repair(u64),
    Heal,
    Client,
    /// A linearizable read on `manager`. `acked` is the Raft log index of the latest write that was acknowledged before
    /// the read started.
    Read {
        manager: u64,
        incarnation: u64,
        acked: u64,
    },
    Fault,
    /// Injects the given fault. This event is scheduled to coincide with a change of the Raft membership.
    FaultNow(Fault),
    ChangeMembers,
    StepClock,
    EndFaults,
    CheckQuiescence,
    WatchQuorum,
}

struct Scheduled {
    at: u64,
    number: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}
impl Eq for Scheduled {}
impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// The complete state of one simulation run.
pub struct World {
    pub now: u64,
    pub rng: Rng,
    pub network: Network,
    pub managers: BTreeMap<u64, Manager>,
    pub agents: Vec<Agent>,
    pub report: Report,
    /// Whether the simulation has stopped injecting faults.
    pub faults_ended: bool,
    pub plan: Plan,
    queue: BinaryHeap<Reverse<Scheduled>>,
    numbers: u64,
    pub proposals: u128,
    pub requests: u64,
    pub invariants: Invariants,
    pub expected: Expected,
    pub watch: QuorumWatch,
    pub last_manager: u64,
    hasher: DefaultHasher,
    pub converged: bool,
}

impl World {
    pub fn new(plan: Plan) -> Self {
        let mut rng = Rng::new(plan.seed);
        let store = first_store(&mut rng);
        let voters: Vec<u64> = (1..=plan.managers).collect();
        let agents = (0..plan.agents)
            .map(|index| Agent::new(index, NodeId::new(&mut rng), &plan))
            .collect();
        let mut world = Self {
            now: 0,
            rng,
            network: Network::healthy(),
            managers: BTreeMap::new(),
            agents,
            report: Report::default(),
            faults_ended: false,
            queue: BinaryHeap::new(),
            numbers: 0,
            proposals: 0,
            requests: 0,
            invariants: Invariants::default(),
            expected: Expected::default(),
            watch: QuorumWatch::default(),
            last_manager: plan.managers,
            plan,
            hasher: DefaultHasher::new(),
            converged: false,
        };
        for id in &voters {
            world.new_manager(*id, bootstrap_state(*id, &voters, &store));
        }
        world
    }

    /// Runs the simulation, first with injected faults and then without them until the cluster converges. Fails at the
    /// first violated invariant.
    pub fn run(mut self) -> Result<Report, Failure> {
        match self.run_events().and_then(|()| self.finish()) {
            Ok(()) => {
                self.report.trace = self.hasher.finish();
                Ok(self.report)
            }
            Err(violation) => Err(Failure {
                violation,
                trace: self.hasher.finish(),
                events: self.report.events,
            }),
        }
    }

    /// Boots the hosts and starts the simulated users.
    pub fn start(&mut self) -> Result<(), Violation> {
        for id in self.managers.keys().copied().collect::<Vec<_>>() {
            self.boot_manager(id)?;
        }
        for agent in 0..self.agents.len() {
            self.schedule(
                AGENT_STEP,
                Event::AgentStep {
                    agent,
                    incarnation: 0,
                },
            );
        }
        self.schedule(SECOND, Event::Client);
        self.schedule(SECOND, Event::WatchQuorum);
        Ok(())
    }

    fn run_events(&mut self) -> Result<(), Violation> {
        self.start()?;
        self.schedule(2 * SECOND, Event::Fault);
        self.schedule(2 * SECOND, Event::ChangeMembers);
        // Skip clock steps if an unrelated bug is injected, because they would slow down the search for that bug.
        if matches!(self.plan.bug, None | Some(Bug::WallClockTimers)) {
            self.schedule(4 * SECOND, Event::StepClock);
        }
        self.schedule(self.plan.fault_time, Event::EndFaults);
        self.run_until(self.plan.fault_time + self.plan.recovery_time)
    }

    /// Handles the events up to the virtual time `end`, or until the cluster has converged.
    pub fn run_until(&mut self, end: u64) -> Result<(), Violation> {
        while let Some(Reverse(next)) = self.queue.pop() {
            if next.at > end || self.converged {
                self.now = if self.converged { self.now } else { end };
                self.queue.push(Reverse(next));
                break;
            }
            self.now = next.at;
            self.report.events += 1;
            match self.frozen_until(&next.event) {
                // A frozen host simulates a paused process. Drop an event for such a host, or defer the event until the
                // host resumes.
                Some(_) if self.is_dropped_while_frozen(&next.event) => {}
                Some(thaw) => self.schedule(thaw - self.now, next.event),
                None => self.handle(next.event)?,
            }
        }
        Ok(())
    }

    pub fn schedule(&mut self, after: u64, event: Event) {
        self.numbers += 1;
        self.queue.push(Reverse(Scheduled {
            at: self.now + after,
            number: self.numbers,
            event,
        }));
    }

    pub fn trace(&mut self, what: &impl fmt::Debug) {
        format!("{what:?}").hash(&mut self.hasher);
    }

    pub fn manager(&mut self, id: u64) -> &mut Manager {
        self.managers.get_mut(&id).expect("the manager should exist")
    }

    /// Checks whether the host that receives `event` is frozen (paused). Returns the virtual time at which the host
    /// resumes, or `None` if it is not frozen.
    fn frozen_until(&self, event: &Event) -> Option<u64> {
        let until = match event {
            Event::Tick { manager, .. }
            | Event::Deliver { to: manager, .. }
            | Event::SnapshotFate { manager, .. }
            | Event::Flush { manager, .. }
            | Event::LeaderWake { manager, .. }
            | Event::Read { manager, .. }
            | Event::SessionLost { manager, .. }
            | Event::FromAgent { manager, .. } => self.managers.get(manager)?.frozen_until,
            Event::AgentStep { agent, .. } | Event::ToAgent { agent, .. } => self.agents[*agent].frozen_until,
            _ => return None,
        };
        (until > self.now).then_some(until)
    }

    fn is_dropped_while_frozen(&self, event: &Event) -> bool {
        matches!(event, Event::Deliver { to, .. } if self.managers.get(to).is_some_and(|manager| manager.drops_when_frozen))
    }

    fn handle(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Tick { manager, incarnation } => self.tick(manager, incarnation),
            Event::Deliver { to, message } => self.deliver(to, message),
            Event::SnapshotFate {
                manager,
                incarnation,
                to,
                arrived,
            } if self.is_running(manager, incarnation) => {
                self.input(manager, Input::SnapshotSent { to, arrived });
            }
            Event::Flush { manager, incarnation } if self.is_running(manager, incarnation) => {
                return self.flush(manager);
            }
            Event::LeaderWake {
                manager,
                incarnation,
                term,
            } if self.is_running(manager, incarnation) => {
                self.wake_leader(manager, term);
            }
            Event::FromAgent {
                manager,
                incarnation,
                agent,
                session,
                report,
            } => {
                self.deliver_to_manager(manager, incarnation, agent, session, report);
            }
            Event::SessionLost { manager, session } => self.end_session(manager, session),
            Event::AgentStep { agent, incarnation } if self.agents[agent].incarnation == incarnation => {
                self.step_agent(agent);
            }
            Event::ToAgent {
                agent,
                incarnation,
                session,
                message,
            } if self.agents[agent].incarnation == incarnation => {
                self.deliver_to_agent(agent, session, message);
            }
            Event::AgentBoot(agent) => self.boot_agent(agent),
            Event::ManagerBoot(id) => return self.boot_manager(id),
            Event::FreeDisk(id) => self.manager(id).disk.limit_appends(None),
            Event::Repair(id) => self.repair(id),
            Event::Heal => self.network.heal(),
            Event::Client => self.act_as_client(),
            Event::Read {
                manager,
                incarnation,
                acked,
            } if self.is_running(manager, incarnation) => {
                self.begin_read(manager, acked);
            }
            Event::Fault if !self.faults_ended => self.inject_next_fault(),
            Event::FaultNow(fault) if !self.faults_ended => self.inject(fault),
            Event::ChangeMembers if !self.faults_ended => self.change_members(),
            Event::StepClock if !self.faults_ended => self.inject_next_clock_step(),
            Event::EndFaults => {
                self.end_faults();
                self.schedule(SECOND, Event::CheckQuiescence);
            }
            Event::CheckQuiescence => self.check_convergence(),
            Event::WatchQuorum => return self.watch_group(),
            // Ignore events that were scheduled for a host before it crashed. Also ignore fault events once fault
            // injection has ended.
            _ => {}
        }
        Ok(())
    }

    pub fn is_running(&self, manager: u64, incarnation: u64) -> bool {
        let manager = &self.managers[&manager];
        manager.incarnation == incarnation && manager.process.is_some()
    }

    fn finish(&mut self) -> Result<(), Violation> {
        let leader = self.leader().and_then(|id| self.managers[&id].replica());
        let store = leader.map(|replica| replica.store().clone());
        let Some(store) = store else {
            return Err(Violation::NotConverged {
                what: "there is no leader".to_owned(),
            });
        };
        self.expected.check(&store)?;
        if let Some(what) = self.unconverged_reason() {
            return Err(Violation::NotConverged { what });
        }
        self.report.running = store
            .tasks()
            .filter(|task| task.status.state == TaskState::Running)
            .count() as u64;
        self.trace(&(self.now, store.digest()));
        Ok(())
    }
}

/// Returns the initial store of every manager, which contains a newly created cluster.
pub fn first_store(rng: &mut Rng) -> Store {
    let mut store = Store::default();
    let addr = std::net::Ipv4Addr::new(192, 0, 2, 1).into();
    let node = JoinNode {
        id: NodeId::new(rng),
        spec: NodeSpec {
            role: Role::Manager,
            ..NodeSpec::default()
        },
        description: NodeDescription {
            hostname: "m1".to_owned(),
            ..NodeDescription::default()
        },
        addr,
        data_path_addr: addr,
        source: None,
        manager: None,
        issuer: [1; 32],
    };
    let request = InitCluster {
        id: ClusterId::new(rng),
        // Use a short snapshot interval and keep few log entries, so that Raft snapshots occur during a simulation run.
        spec: ClusterSpec {
            snapshot_interval: 60,
            entries_kept: 15,
            ..ClusterSpec::default()
        },
        trust: String::new(),
        signer: [1; 32],
        signing_key: SecretString::default(),
        worker_token: SecretString::default(),
        manager_token: SecretString::default(),
        unlock_key: SecretString::default(),
        node,
    };
    let first = init_cluster(&store, request, Timestamp(1), rng).expect("the cluster should initialize");
    store
        .apply(1, &first)
        .expect("the transaction should apply to an empty store");
    store
}
