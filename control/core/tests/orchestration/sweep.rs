//! Runs rolling updates with many combinations of settings and faults. Checks each update's final state, and whether
//! the old or the new version of the service ends up running.

use std::cell::RefCell;
use std::time::Duration;

use mesh_core::testing::{VirtualCluster, service_spec};
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::object::{Service, UpdateState};
use mesh_model::spec::{FailureAction, UpdateConfig, UpdateOrder};

use crate::broken;
use crate::images::{CRASH_AFTER, Image};
use crate::rules::{LONG, Rules, is_terminal, serves};

const REPLICAS: u32 = 4;
const ORDERS: [UpdateOrder; 2] = [UpdateOrder::StopFirst, UpdateOrder::StartFirst];
const PARALLELISMS: [u64; 4] = [0, 1, 2, REPLICAS as u64];
const DELAYS: [u64; 2] = [0, 2_000];
const MONITORS: [u64; 3] = [0, 200, 3_000];
const ACTIONS: [FailureAction; 3] = [
    FailureAction::Pause,
    FailureAction::Continue,
    FailureAction::Rollback,
];
const RATIOS: [f32; 3] = [0.0, 0.5, 1.0];

/// The fault injected into an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    Image(Image),
    /// A node is disconnected during the update.
    Node,
    /// A new leader takes over during the update.
    Leader,
}

const FAULTS: [Fault; 6] = [
    Fault::None,
    Fault::Image(Image::Missing),
    Fault::Image(Image::NeverHealthy),
    Fault::Image(Image::Crashes),
    Fault::Node,
    Fault::Leader,
];

#[derive(Debug, Clone, Copy)]
struct Case {
    config: UpdateConfig,
    fault: Fault,
}

/// Returns the element of `choices` at `number % choices.len()`, and divides `number` by that length. Repeated calls
/// decode one number into a combination of choices.
fn choose<T: Copy>(number: &mut usize, choices: &[T]) -> T {
    let chosen = choices[*number % choices.len()];
    *number /= choices.len();
    chosen
}

const CASES: usize = ORDERS.len()
    * PARALLELISMS.len()
    * DELAYS.len()
    * MONITORS.len()
    * ACTIONS.len()
    * RATIOS.len()
    * FAULTS.len();

impl Case {
    fn new(mut number: usize) -> Self {
        let number = &mut number;
        let config = UpdateConfig {
            order: choose(number, &ORDERS),
            parallelism: choose(number, &PARALLELISMS),
            delay: Duration::from_millis(choose(number, &DELAYS)),
            monitor: Duration::from_millis(choose(number, &MONITORS)),
            failure_action: choose(number, &ACTIONS),
            max_failure_ratio: choose(number, &RATIOS),
        };
        Self {
            config,
            fault: choose(number, &FAULTS),
        }
    }

    /// Returns whether the injected fault makes every new task fail in a way that counts as an update failure.
    fn fails(self) -> bool {
        match self.fault {
            Fault::Image(Image::Missing | Image::NeverHealthy) => true,
            // A crash counts as an update failure only if it happens during the new task's monitoring period. That
            // period is the longer of the settings `monitor` and `delay`.
            Fault::Image(Image::Crashes) => self.config.monitor.max(self.config.delay) >= CRASH_AFTER,
            _ => false,
        }
    }

    fn ends_as(self) -> UpdateState {
        let fires = self.fails() && self.config.max_failure_ratio < 1.0;
        match self.config.failure_action {
            FailureAction::Pause if fires => UpdateState::Paused,
            FailureAction::Rollback if fires => UpdateState::RollbackCompleted,
            _ => UpdateState::Completed,
        }
    }
}

/// By default, only every `STRIDE`th test case runs. That still covers every combination of values of any three
/// settings. `make test-full` (`MESH_LONG`) runs all cases.
const STRIDE: usize = 13;

#[test]
fn rolling_update_ends_in_expected_state_for_each_update_config() {
    let stride = if std::env::var_os("MESH_LONG").is_some() {
        1
    } else {
        STRIDE
    };
    let case = |number| Case::new(usize::try_from(number).unwrap() * stride);
    let broken = broken((CASES / stride) as u64, |number| run(case(number)));
    let failures: Vec<_> = broken
        .iter()
        .map(|(number, text)| format!("{number} {:?}: {text}", case(*number)))
        .collect();
    assert!(
        failures.is_empty(),
        "{} of {CASES} cases: {failures:#?}",
        failures.len()
    );
}

fn run(case: Case) {
    let mut cluster = VirtualCluster::new(3, 7);
    let mut spec = service_spec("web", REPLICAS);
    spec.task.container.image = Image::Good.version(1);
    spec.task.restart.delay = Duration::from_millis(300);
    (spec.update, spec.rollback) = (
        case.config,
        UpdateConfig {
            monitor: case.config.monitor,
            ..UpdateConfig::default()
        },
    );
    spec.rollback.order = case.config.order;
    let web = cluster.create_service(spec.clone()).unwrap();
    let whole = |cluster: &VirtualCluster| cluster.running(web) == REPLICAS as usize;
    cluster
        .run_until(LONG, whole)
        .expect("the first version should start");

    let rules = RefCell::new(Rules::new(matches!(case.fault, Fault::None | Fault::Leader)));
    let image = if let Fault::Image(image) = case.fault {
        image
    } else {
        Image::Good
    };
    let image = image.publish(&mut cluster, 2);
    cluster
        .update_service(web, |spec| spec.task.container.image = image)
        .unwrap();
    inject_fault(&mut cluster, web, case, &rules);
    let done = cluster.run_until(LONG, |cluster| {
        rules.borrow_mut().check_invariants(&cluster.store);
        is_terminal(cluster.store.service(web).unwrap())
    });
    let service = Service::clone(cluster.store.service(web).unwrap());
    assert!(done.is_some(), "the update did not finish: {:?}", service.update);
    let update = service.update.clone().unwrap();
    assert_eq!(update.state, case.ends_as(), "{}", update.message);
    assert_eq!(
        update.completed_at.is_some(),
        update.state != UpdateState::Paused,
        "{update:?}"
    );
    cluster.run_for(Duration::from_mins(1));
    let after = cluster.store.service(web).unwrap().update.clone().unwrap();
    assert_eq!(
        after.state, update.state,
        "the final update state must not change"
    );
    assert_serving_version(&cluster, web, case, &spec.task.container.image);
}

/// Disconnects a node or replaces the leader, as `case` specifies, once the update has created its first task.
fn inject_fault(cluster: &mut VirtualCluster, web: ServiceId, case: Case, rules: &RefCell<Rules>) {
    let middle = |cluster: &VirtualCluster| {
        rules.borrow_mut().check_invariants(&cluster.store);
        let new = cluster
            .live(web)
            .iter()
            .filter(|task| task.spec_version > 1)
            .count();
        new >= 1
    };
    match case.fault {
        Fault::Node => {
            cluster.run_until(LONG, middle).expect("the update should begin");
            let node = NodeId::from_bits(2);
            rules.borrow_mut().ever_silent.insert(node);
            cluster.silence(node);
        }
        Fault::Leader => {
            cluster.run_until(LONG, middle).expect("the update should begin");
            cluster.new_leader();
        }
        Fault::None | Fault::Image(_) => {}
    }
}

fn assert_serving_version(cluster: &VirtualCluster, web: ServiceId, case: Case, old: &str) {
    let live = cluster.live(web);
    let of = |image: &str| {
        live.iter()
            .filter(|task| serves(task) && task.spec.container.image == image)
            .count()
    };
    let (replicas, service) = (REPLICAS as usize, cluster.store.service(web).unwrap());
    let parallelism = usize::try_from(case.config.parallelism).unwrap();
    match case.ends_as() {
        UpdateState::Completed if !matches!(case.fault, Fault::Image(_)) => {
            assert_eq!(
                of(&Image::Good.version(2)),
                replicas,
                "all tasks should run the new image"
            );
        }
        UpdateState::RollbackCompleted => {
            assert_eq!(of(old), replicas, "all tasks should run the old image");
            assert_eq!(service.spec.task.container.image, old);
        }
        UpdateState::Paused
            if case.config.order == UpdateOrder::StartFirst && case.fault != Fault::Image(Image::Crashes) =>
        {
            assert_eq!(
                of(old),
                replicas,
                "old tasks should serve until new ones are running"
            );
        }
        UpdateState::Paused
            if case.config.max_failure_ratio < 0.1
                && parallelism > 0
                && case.fault != Fault::Image(Image::Crashes) =>
        {
            assert!(
                of(old) + parallelism >= replicas,
                "at most `parallelism` old tasks should be stopped"
            );
        }
        _ => {}
    }
}
