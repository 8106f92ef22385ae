//! Property test that runs rolling updates with random settings and injected failures. Each update must end in the
//! expected state. It must also respect its configured order (start-first or stop-first) and parallelism throughout.

use super::*;
use crate::testing::cases;
use proptest::prelude::*;

/// The behaviour of the tasks that the rolling update creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// The tasks start and keep running.
    Runs,
    /// The node rejects the tasks.
    Rejected,
    /// The tasks fail while starting.
    Breaks,
    /// The tasks fail after running for one second.
    EndsEarly,
}

/// The fault injected during the update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Nothing,
    NewLeader,
    LostNode,
    DrainedNode,
    OldTaskFails,
    LostBatches,
}

#[derive(Debug, Clone, Copy)]
struct Scenario {
    seed: u64,
    global: bool,
    replicas: u32,
    config: UpdateConfig,
    fate: Fate,
    fault: Fault,
    after: u64,
}

fn config() -> impl Strategy<Value = UpdateConfig> {
    use FailureAction::{Continue, Pause, Rollback};
    let parallelism = prop_oneof![Just(0), Just(1), Just(2), Just(9)];
    let delay = prop_oneof![Just(0), Just(2), Just(8)];
    let monitor = prop_oneof![Just(0), Just(3), Just(5)];
    let action = prop_oneof![Just(Pause), Just(Continue), Just(Rollback)];
    let ratio = prop_oneof![Just(0.0), Just(0.3), Just(1.0)];
    let order = prop_oneof![Just(UpdateOrder::StopFirst), Just(UpdateOrder::StartFirst)];
    (parallelism, delay, monitor, action, ratio, order).prop_map(
        |(parallelism, delay, monitor, failure_action, max_failure_ratio, order)| UpdateConfig {
            parallelism,
            delay: secs(delay),
            failure_action,
            monitor: secs(monitor),
            max_failure_ratio,
            order,
        },
    )
}

fn scenario() -> impl Strategy<Value = Scenario> {
    use Fate::{Breaks, EndsEarly, Rejected, Runs};
    use Fault::{DrainedNode, LostBatches, LostNode, NewLeader, Nothing, OldTaskFails};
    let fate = prop_oneof![Just(Runs), Just(Rejected), Just(Breaks), Just(EndsEarly)];
    let fault = prop_oneof![
        Just(Nothing),
        Just(NewLeader),
        Just(LostNode),
        Just(DrainedNode),
        Just(OldTaskFails),
        Just(LostBatches)
    ];
    (
        any::<u64>(),
        any::<bool>(),
        1..7_u32,
        config(),
        fate,
        fault,
        1..3000_u64,
    )
        .prop_map(|(seed, global, replicas, config, fate, fault, after)| Scenario {
            seed,
            global,
            replicas,
            config,
            fate,
            fault,
            after,
        })
}

impl Scenario {
    fn begin(self) -> (VirtualCluster, ServiceId) {
        let mut cluster = VirtualCluster::new(4, self.seed);
        let broken = |at, end| Behaviour {
            breaks: Some((at, end)),
            ..Behaviour::default()
        };
        // Define a task behaviour in which the task fails 1 s after it starts. A rolling update detects such a failure
        // unless its monitoring period is zero.
        let ending = Behaviour {
            ends: Some((secs(1), TaskState::Failed)),
            ..Behaviour::default()
        };
        match self.fate {
            Fate::Runs => {}
            Fate::Rejected => {
                cluster.set_image_behaviour(NEXT, broken(TaskState::Preparing, TaskState::Rejected));
            }
            Fate::Breaks => cluster.set_image_behaviour(NEXT, broken(TaskState::Starting, TaskState::Failed)),
            Fate::EndsEarly => cluster.set_image_behaviour(NEXT, ending),
        }
        let mut spec = service_spec("web", self.replicas);
        if self.global {
            spec.mode = ServiceMode::Global;
        }
        (spec.update, spec.task.restart.delay) = (self.config, secs(3));
        let service = cluster.create_service(spec).unwrap();
        converge(
            &mut cluster,
            service,
            if self.global { 4 } else { self.replicas as usize },
        );
        (cluster, service)
    }

    fn interfere(self, cluster: &mut VirtualCluster, service: ServiceId) {
        let old = cluster
            .live(service)
            .into_iter()
            .find(|task| task.spec_version == 1);
        match self.fault {
            Fault::Nothing => {}
            Fault::NewLeader => cluster.new_leader(),
            Fault::LostNode => cluster.silence(node(4)),
            Fault::DrainedNode => {
                cluster
                    .update_node(node(4), |spec| spec.availability = Availability::Drain)
                    .unwrap();
            }
            Fault::OldTaskFails => {
                if let Some(old) = old.filter(|old| old.node.is_some()) {
                    end(cluster, &old, TaskState::Failed);
                }
            }
            Fault::LostBatches => cluster.loss = 30,
        }
    }

    /// Returns the state in which the update should end, and the image that should be running afterwards. The image is
    /// `None` if it cannot be predicted.
    fn end(self) -> (UpdateState, Option<&'static str>) {
        let monitored = !self.config.monitor.max(self.config.delay).is_zero();
        let fails = match self.fate {
            Fate::Runs => false,
            Fate::Rejected | Fate::Breaks => true,
            Fate::EndsEarly => monitored,
        };
        let tolerated = self.config.max_failure_ratio >= 1.0;
        match (self.fate, self.config.failure_action) {
            (Fate::Runs, _) => (UpdateState::Completed, Some(NEXT)),
            (_, FailureAction::Pause) if fails && !tolerated => (UpdateState::Paused, None),
            (_, FailureAction::Rollback) if fails && !tolerated => {
                (UpdateState::RollbackCompleted, Some(GOOD))
            }
            (Fate::EndsEarly, _) => (UpdateState::Completed, None),
            _ if self.config.order == UpdateOrder::StartFirst && self.fault == Fault::Nothing => {
                (UpdateState::Completed, Some(GOOD))
            }
            _ => (UpdateState::Completed, None),
        }
    }

    fn check(self, cluster: &VirtualCluster, service: ServiceId) {
        let mut places: BTreeMap<(u32, Option<NodeId>), usize> = BTreeMap::new();
        let heard = |on: NodeId| cluster.node(on).status.state == mesh_model::object::NodeState::Ready;
        for task in cluster.store.service_tasks(service) {
            let runs = task.status.state == TaskState::Running && task.node.is_some_and(heard);
            let place = (task.slot, task.node.filter(|_| task.slot == 0));
            *places.entry(place).or_default() += usize::from(runs);
        }
        let most = if self.config.order == UpdateOrder::StartFirst {
            2
        } else {
            1
        };
        assert!(
            places.values().all(|running| *running <= most),
            "{self:?}: {places:?}"
        );
        let service = object(cluster, service);
        if let Some(update) = service.update.as_ref().filter(|_| self.fault == Fault::Nothing) {
            let failed = u32::try_from(update.failed.len()).unwrap();
            assert!(
                failed <= update.slots,
                "{self:?}: {failed} of {} slots failed",
                update.slots
            );
        }
        self.check_floor(cluster, service);
    }

    /// Asserts that enough replicas keep running during the update. The `order` and `parallelism` settings determine
    /// how many replicas may be down. Does nothing if the scenario includes a task failure, a lost node or a node
    /// drain.
    fn check_floor(self, cluster: &VirtualCluster, service: &Service) {
        let calm = matches!(self.fault, Fault::Nothing | Fault::NewLeader | Fault::LostBatches);
        if !calm || self.fate != Fate::Runs {
            return;
        }
        let wanted = if self.global { 4 } else { u64::from(self.replicas) };
        let changing = match (self.config.order, self.config.parallelism) {
            (UpdateOrder::StartFirst, _) => 0,
            (UpdateOrder::StopFirst, 0) => wanted,
            (UpdateOrder::StopFirst, most) => most.min(wanted),
        };
        let running = u64::try_from(cluster.running(service.id)).unwrap();
        assert!(
            running + changing >= wanted,
            "{self:?}: only {running} of {wanted} tasks are running"
        );
    }

    fn run(self) {
        let (mut cluster, service) = self.begin();
        set_image(&mut cluster, service, NEXT);
        let at = cluster.now + Duration::from_millis(self.after);
        let watch = |cluster: &VirtualCluster| {
            self.check(cluster, service);
            false
        };
        cluster.run_until(at.since(cluster.now), watch);
        self.interfere(&mut cluster, service);
        let (state, image) = self.end();
        let done = |cluster: &VirtualCluster| {
            self.check(cluster, service);
            state_of(cluster, service) == Some(state)
        };
        cluster.run_until(secs(400), done).unwrap_or_else(|| {
            panic!(
                "{self:?} did not reach the expected state; update status: {:?}\n{:#?}",
                object(&cluster, service).update,
                cluster.live(service)
            )
        });
        cluster.loss = 0;
        cluster.run_for(secs(15));
        assert_eq!(
            state_of(&cluster, service),
            Some(state),
            "{self:?}: the final update state must not change"
        );
        if let Some(image) = image {
            let left = if self.global {
                by_node(&cluster, service).len()
            } else {
                self.replicas as usize
            };
            assert_eq!(images(&cluster, service), all(image, left), "{self:?}");
        }
    }
}

proptest! {
    #![proptest_config(cases(100))]

    /// Runs an update with a random config and a random fault: a bad image, an early task exit, a lost or drained node,
    /// a leader change or lost Raft proposals. After a rollback, the old version must be serving.
    #[test]
    fn rolling_update_with_random_faults_ends_in_expected_state(scenario in scenario()) {
        scenario.run();
    }
}
