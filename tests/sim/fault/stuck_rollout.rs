//! Crashes tasks and reboots machines while a rollout is in a lasting state. The old version must return each time.

use std::time::Duration;

use mesh_core::command::stack::{Deployment, Options};
use mesh_core::store::Store;
use mesh_core::testing::service_spec;
use mesh_model::label::UPDATE_CANARY;
use mesh_model::object::{Member, TaskState, UpdateState};
use mesh_model::spec::{FailureAction, ServiceSpec, UpdateOrder};

use crate::agent::{Agent, CRASHING_IMAGE, SILENT_IMAGE};
use crate::client::Op;
use crate::manager::Proposer;
use crate::plan::{Plan, SECOND};
use crate::world::World;

const OLD_IMAGE: &str = "app:1";
const REPLICAS: usize = 3;

/// A state that a rollout does not leave by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stuck {
    Unplaceable,
    NotListening,
    Paused,
    Held,
}

impl Stuck {
    fn prepare_release(self, spec: &mut ServiceSpec) {
        let image = match self {
            Self::NotListening => SILENT_IMAGE,
            Self::Paused => CRASHING_IMAGE,
            Self::Unplaceable | Self::Held => "app:2",
        };
        image.clone_into(&mut spec.task.container.image);
        if self == Self::Unplaceable {
            spec.task.resources.reservations.memory_bytes = 1 << 50;
        } else if self == Self::Held {
            spec.labels.insert(UPDATE_CANARY.to_owned(), "30%".to_owned());
        }
    }

    fn applies_to(self, store: &Store) -> bool {
        let service = store.service_by_name("web").expect("the service should exist");
        let update = service
            .update
            .as_ref()
            .expect("the service should have an update");
        let has_task = |state| store.service_tasks(service.id).any(|it| it.status.state == state);
        match self {
            Self::Unplaceable => update.state == UpdateState::Updating && has_task(TaskState::Pending),
            Self::NotListening => update.state == UpdateState::Updating && has_task(TaskState::Starting),
            Self::Paused => update.state == UpdateState::Paused,
            Self::Held => update.is_held(),
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Blow {
    TasksCrash,
    WorkersReboot,
    /// The managers lose power too.
    ClusterReboots,
    /// A worker with an old task stays off.
    WorkerDies,
}

struct Trial {
    world: World,
}

impl Trial {
    fn new(seed: u64) -> Self {
        let mut world = World::new(Plan::from_seed(seed));
        world.end_faults();
        world.start().expect("the managers should boot");
        let mut trial = Self { world };
        trial.run_for(5);
        trial
    }

    fn run_for(&mut self, seconds: u64) {
        if let Err(violation) = self.world.run_until(self.world.now + seconds * SECOND) {
            panic!("{violation}");
        }
    }

    fn leader(&self) -> (u64, Store) {
        let id = self.world.leader().expect("there should be a leader");
        let replica = self.world.managers[&id].replica();
        (id, replica.expect("the leader should run").store().clone())
    }

    fn deploy(&mut self, spec: ServiceSpec) {
        let (leader, store) = self.leader();
        let now = self.world.managers[&leader].now(self.world.now);
        let options = Options {
            stack: "site".to_owned(),
            ..Options::default()
        };
        let member = Member {
            spec,
            keeps_scale: false,
        };
        let plan =
            Deployment::new(&store, &options, now, &mut self.world.rng).deploy(vec![member], String::new());
        let transaction = plan.expect("the stack should be valid").transaction;
        assert!(
            self.world
                .propose(leader, &transaction, Proposer::Client(Op::Other))
        );
        self.run_for(15);
    }

    /// Returns the position of the worker for each task that really runs the old version.
    fn old_tasks(&self) -> Vec<usize> {
        let of_agent = |agent: &Agent| {
            let is_old = |id: &_| agent.assignments().tasks[id].spec.container.image == OLD_IMAGE;
            vec![agent.index; agent.running().filter(is_old).count()]
        };
        self.world.agents.iter().flat_map(of_agent).collect()
    }

    fn strike(&mut self, blow: Blow) {
        match blow {
            Blow::TasksCrash => {
                for agent in &mut self.world.agents {
                    agent.kill_tasks(self.world.now);
                }
            }
            Blow::WorkersReboot => {
                self.world.agents.iter_mut().for_each(Agent::crash);
                self.run_for(3);
                (0..self.world.agents.len()).for_each(|index| self.world.boot_agent(index));
            }
            Blow::ClusterReboots => {
                for id in 1..=self.world.plan.managers {
                    self.world.cut_sessions(id);
                    self.world.manager(id).crash();
                }
                self.strike(Blow::WorkersReboot);
                self.world.end_faults();
            }
            Blow::WorkerDies => {
                let index = self.old_tasks()[0];
                self.world.agents[index].crash();
            }
        }
        self.run_for(45);
    }
}

fn old_version_survives(stuck: Stuck) {
    for (seed, order) in [(0, UpdateOrder::StartFirst), (1, UpdateOrder::StopFirst)] {
        let mut spec = service_spec("web", u32::try_from(REPLICAS).unwrap());
        OLD_IMAGE.clone_into(&mut spec.task.container.image);
        spec.task.restart.delay = Duration::from_secs(1);
        spec.update.order = order;
        spec.update.failure_action = FailureAction::Pause;
        let mut trial = Trial::new(seed);
        trial.deploy(spec.clone());
        stuck.prepare_release(&mut spec);
        trial.deploy(spec);

        // A canary has replaced one task, and so has a new task that must not run beside the old one.
        let is_replaced =
            stuck == Stuck::Held || (stuck, order) == (Stuck::NotListening, UpdateOrder::StopFirst);
        let expected = REPLICAS - usize::from(is_replaced);
        assert!(stuck.applies_to(&trial.leader().1), "{order:?}");
        assert_eq!(trial.old_tasks().len(), expected, "{order:?}");
        for blow in [
            Blow::TasksCrash,
            Blow::WorkersReboot,
            Blow::ClusterReboots,
            Blow::WorkerDies,
        ] {
            trial.strike(blow);
            assert!(trial.old_tasks().len() >= expected, "{order:?} after {blow:?}");
        }
    }
}

#[test]
fn old_version_survives_unplaceable_rollout() {
    old_version_survives(Stuck::Unplaceable);
}

#[test]
fn old_version_survives_rollout_that_never_listens() {
    old_version_survives(Stuck::NotListening);
}

#[test]
fn old_version_survives_paused_rollout() {
    old_version_survives(Stuck::Paused);
}

#[test]
fn old_version_survives_held_rollout() {
    old_version_survives(Stuck::Held);
}
