//! Drives the simulated users, and checks that the cluster converges after the faults end.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_core::store::{Store, Transaction};
use mesh_model::id::TaskId;
use mesh_model::object::{NodeState, Task, TaskState};
use mesh_model::spec::{Availability, ServiceMode};

use crate::client::{self, Op};
use crate::manager::Proposer;
use crate::network::MS;
use crate::plan::Bug;
use crate::world::{Event, World};

impl World {
    pub fn act_as_client(&mut self) {
        let pause = self.rng.between(30 * MS, 250 * MS);
        self.schedule(pause, Event::Client);
        let managers: Vec<u64> = self.managers.keys().copied().collect();
        let random = *self.rng.pick(&managers).expect("the list should not be empty");
        if self.rng.chance(250) {
            let (incarnation, acked) = (self.managers[&random].incarnation, self.invariants.acked());
            self.schedule(
                0,
                Event::Read {
                    manager: random,
                    incarnation,
                    acked,
                },
            );
        }
        let target = self.leader().filter(|_| !self.rng.chance(100)).unwrap_or(random);
        if self.managers[&target].frozen_until > self.now {
            return;
        }
        let Some((op, removed, transaction)) = self.next_operation(target) else {
            return;
        };
        // If the request removes an object, tell the test's checks that the object may disappear. Do this before
        // sending the request, without waiting to see whether it succeeds.
        if let Some(bits) = removed {
            self.expected.allow_removal(bits);
        }
        self.propose(target, &transaction, Proposer::Client(op));
    }

    fn next_operation(&mut self, target: u64) -> Option<(Op, Option<u128>, Transaction)> {
        let manager = &self.managers[&target];
        let process = manager.process.as_ref()?;
        let (store, now) = (process.driver.replica().store(), manager.now(self.now));
        let joins = self
            .agents
            .iter()
            .find_map(|agent| client::join(store, agent, now));
        if let Some(transaction) = joins {
            return Some((Op::Other, None, transaction));
        }
        if self.faults_ended {
            return client::undrain(store, now).map(|transaction| (Op::Other, None, transaction));
        }
        self.requests += 1;
        let stale = process
            .leading
            .as_ref()
            .filter(|_| self.plan.bug == Some(Bug::DoubleVip));
        let store = stale.map_or(store, |leading| &leading.first);
        client::next_request(store, now, &mut self.rng, self.requests)
    }

    /// Starts a linearizable read on manager `id`. `acked` is the highest log index of any write that had been
    /// acknowledged when the read was issued.
    pub fn begin_read(&mut self, id: u64, acked: u64) {
        let Some(process) = &mut self.manager(id).process else {
            return;
        };
        if let Ok(read) = process.driver.replica_mut().read() {
            process.reads.insert(read, acked);
            self.schedule_flush(id);
        }
    }

    pub fn check_convergence(&mut self) {
        self.converged = self.unconverged_reason().is_none();
        self.schedule(500 * MS, Event::CheckQuiescence);
    }

    /// Returns the reason why the cluster has not converged yet, or `None` if it has.
    pub fn unconverged_reason(&self) -> Option<String> {
        let Some(leader) = self.leader().and_then(|id| self.managers[&id].replica()) else {
            return Some("there is no leader".to_owned());
        };
        if leader.members().is_joint() {
            return Some("Raft is in a joint configuration".to_owned());
        }
        // Check only the managers that are still Raft members, because removed managers receive no more log entries.
        let members = leader.members().iter().map(|(id, _)| id);
        for manager in members.filter_map(|id| self.managers.get(&id)) {
            let applied = manager.replica().map(mesh_raft::replica::Replica::applied);
            if applied != Some(leader.applied()) {
                return Some(format!(
                    "manager {} is at {applied:?}, not {:?}",
                    manager.id,
                    leader.applied()
                ));
            }
        }
        let store = leader.store();
        self.node_mismatch(store)
            .or_else(|| self.service_mismatch(store))
            .or_else(|| self.assignment_mismatch())
    }

    /// Describes an agent whose assignments differ from those that the leader computes for it. Returns `None` if there
    /// is no such agent.
    fn assignment_mismatch(&self) -> Option<String> {
        let leading = self.managers[&self.leader()?]
            .process
            .as_ref()?
            .leading
            .as_ref()?;
        self.agents.iter().find_map(|agent| {
            let (has, wanted) = (agent.assignments(), leading.leader.assignments(agent.node));
            (has.digest() != wanted.digest()).then(|| {
                format!(
                    "the assignments of w{} differ from the leader's: {:?}",
                    agent.index,
                    has.difference(&wanted)
                )
            })
        })
    }

    /// Returns a description of a worker that has not converged, if there is one. A converged worker is ready and
    /// active, and runs exactly the tasks that `store` lists as running on it.
    fn node_mismatch(&self, store: &Store) -> Option<String> {
        for agent in &self.agents {
            let Some(node) = store.node(agent.node) else {
                return Some(format!("w{} has not joined the cluster", agent.index));
            };
            if node.status.state != NodeState::Ready || node.spec.availability != Availability::Active {
                return Some(format!("w{} is {:?}", agent.index, node.status.state));
            }
            let in_store: BTreeSet<TaskId> = store
                .node_tasks(agent.node)
                .filter(|task| task.status.state == TaskState::Running)
                .map(|task| task.id)
                .collect();
            let runs: BTreeSet<TaskId> = agent.running().collect();
            if in_store != runs {
                let odd = in_store
                    .symmetric_difference(&runs)
                    .filter_map(|id| store.task(*id));
                let odd: Vec<_> = odd.map(|task| self.describe(task)).collect();
                return Some(format!(
                    "the running tasks of w{} differ from the store: {odd:#?}",
                    agent.index
                ));
            }
        }
        None
    }

    /// Returns a description of a service that does not have its desired number of running tasks. Returns `None` if
    /// every service has its desired number.
    fn service_mismatch(&self, store: &Store) -> Option<String> {
        let ready = store
            .nodes()
            .filter(|node| node.status.state == NodeState::Ready)
            .filter(|node| node.spec.availability == Availability::Active)
            .count();
        store.services().find_map(|service| {
            let wanted = match service.spec.mode {
                ServiceMode::Replicated { replicas } => usize::try_from(replicas).ok()?,
                ServiceMode::Global => ready,
                ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => return None,
            };
            let tasks = || store.service_tasks(service.id);
            let running = tasks()
                .filter(|task| task.status.state == TaskState::Running)
                .filter(|task| task.desired_state == TaskState::Running)
                .count();
            let is_open = |task: &&Arc<Task>| !task.status.state.is_final();
            let open = || {
                tasks()
                    .filter(is_open)
                    .map(|task| self.describe(task))
                    .collect::<Vec<_>>()
            };
            let name = &service.spec.name;
            (running != wanted).then(|| format!("{name} has {running} of {wanted} tasks: {:#?}", open()))
        })
    }

    /// Describes a task's state in the store and on its agent, for failure messages.
    fn describe(&self, task: &Task) -> String {
        let machine = self.agents.iter().find(|agent| Some(agent.node) == task.node);
        let local = machine.map(|agent| format!("on w{}: {}", agent.index, agent.describe(task.id)));
        let (id, slot, wanted, state) = (task.id, task.slot, task.desired_state, task.status.state);
        format!(
            "{id} slot {slot} wanted {wanted:?} is {state:?} {}",
            local.unwrap_or_default()
        )
    }
}
