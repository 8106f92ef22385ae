//! Property test with random user actions, node failures and leader changes during updates. The service must converge
//! to its latest spec.

use proptest::prelude::*;

use super::*;
use crate::leader::orchestrate::outdated::is_task_outdated;
use crate::testing::cases;

/// One random action.
#[derive(Debug, Clone, Copy)]
enum Step {
    Image(u8),
    Scale(u32),
    Label(u8),
    Force,
    Rollback,
    Update(UpdateConfig),
    Availability(u8, Availability),
    Silence(u8),
    Resume(u8),
    TaskEnds(u8),
    NewLeader,
    Loss(u64),
}

fn config() -> impl Strategy<Value = UpdateConfig> {
    use FailureAction::{Continue, Pause, Rollback};
    let action = prop_oneof![Just(Pause), Just(Continue), Just(Rollback)];
    let order = prop_oneof![Just(UpdateOrder::StopFirst), Just(UpdateOrder::StartFirst)];
    (0..4_u64, 0..3_u64, 0..4_u64, action, order).prop_map(
        |(parallelism, delay, monitor, failure_action, order)| UpdateConfig {
            parallelism,
            delay: secs(delay),
            failure_action,
            monitor: secs(monitor),
            max_failure_ratio: 0.2,
            order,
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    let availability = prop_oneof![
        Just(Availability::Active),
        Just(Availability::Pause),
        Just(Availability::Drain)
    ];
    prop_oneof![
        4 => (0..4_u8).prop_map(Step::Image),
        2 => (0..7_u32).prop_map(Step::Scale),
        1 => any::<u8>().prop_map(Step::Label),
        1 => Just(Step::Force),
        2 => Just(Step::Rollback),
        2 => config().prop_map(Step::Update),
        2 => (1..5_u8, availability).prop_map(|(node, to)| Step::Availability(node, to)),
        1 => (1..5_u8).prop_map(Step::Silence),
        1 => (1..5_u8).prop_map(Step::Resume),
        2 => any::<u8>().prop_map(Step::TaskEnds),
        1 => Just(Step::NewLeader),
        1 => (0..40_u64).prop_map(Step::Loss),
    ]
}

/// Returns the name of one of four test images. Images 0 and 1 run normally, image 2 fails to start, and image 3 exits
/// early.
fn image(number: u8) -> String {
    [GOOD, NEXT, BAD, "mesh/whoami:short"][usize::from(number)].to_owned()
}

fn act(cluster: &mut VirtualCluster, service: ServiceId, step: Step) {
    let done = match step {
        Step::Image(number) => {
            cluster.update_service(service, |spec| spec.task.container.image = image(number))
        }
        Step::Scale(replicas) => cluster.update_service(service, |spec| {
            if let ServiceMode::Replicated { replicas: current } = &mut spec.mode {
                *current = replicas;
            }
        }),
        Step::Label(value) => cluster.update_service(service, |spec| {
            drop(spec.labels.insert("a".into(), value.to_string()));
        }),
        Step::Force => cluster.update_service(service, |spec| spec.task.force_update += 1),
        Step::Rollback => {
            drop(cluster.rollback_service(service));
            Ok(())
        }
        Step::Update(config) => cluster.update_service(service, |spec| spec.update = config),
        Step::Availability(number, to) => {
            cluster.update_node(node(number.into()), |spec| spec.availability = to)
        }
        Step::Silence(number) => {
            cluster.silence(node(number.into()));
            Ok(())
        }
        Step::Resume(number) => {
            cluster.resume(node(number.into()));
            Ok(())
        }
        Step::TaskEnds(which) => {
            let mut live = cluster.live(service);
            live.retain(|task| task.status.state >= TaskState::Accepted);
            if let Some(task) = live.get(usize::from(which) % live.len().max(1)) {
                end(cluster, task, TaskState::Failed);
            }
            Ok(())
        }
        Step::NewLeader => {
            cluster.new_leader();
            Ok(())
        }
        Step::Loss(loss) => {
            cluster.loss = loss;
            Ok(())
        }
    };
    done.unwrap();
}

/// Clears the faults that were injected into nodes and images, and resumes the service's update if it is paused. Then
/// runs the cluster long enough for the service to converge.
fn settle(cluster: &mut VirtualCluster, service: ServiceId) {
    cluster.loss = 0;
    for number in 1..=4 {
        cluster.resume(node(number));
        cluster
            .update_node(node(number), |spec| spec.availability = Availability::Active)
            .unwrap();
    }
    for image in [BAD, "mesh/whoami:short"] {
        cluster.set_image_behaviour(image, Behaviour::default());
    }
    cluster.run_for(secs(20));
    cluster.update_service(service, |_| {}).unwrap();
    cluster.run_for(secs(150));
}

fn check(cluster: &VirtualCluster, service: ServiceId) {
    let object = object(cluster, service);
    let wanted = match object.spec.mode {
        ServiceMode::Replicated { replicas } => replicas as usize,
        _ => 4,
    };
    let live = cluster.live(service);
    assert_eq!(
        (live.len(), cluster.running(service)),
        (wanted, wanted),
        "{:?} {live:#?}",
        object.update
    );
    assert!(
        live.iter().all(|task| !is_task_outdated(&cluster.store, task)),
        "{:?} {live:#?}",
        object.update
    );
    let state = state_of(cluster, service);
    let over = [
        None,
        Some(UpdateState::Completed),
        Some(UpdateState::RollbackCompleted),
    ];
    assert!(over.contains(&state), "{:?}", object.update);
    let places: std::collections::BTreeSet<_> = live
        .iter()
        .map(|task| (task.slot, task.node.filter(|_| task.slot == 0)))
        .collect();
    assert_eq!(places.len(), wanted);
    cluster.check_assignments();
}

fn run(seed: u64, global: bool, steps: Vec<(u64, Step)>) {
    let mut cluster = VirtualCluster::new(4, seed);
    let broken = Behaviour {
        breaks: Some((TaskState::Starting, TaskState::Failed)),
        ..Behaviour::default()
    };
    cluster.set_image_behaviour(BAD, broken);
    let short = Behaviour {
        ends: Some((secs(1), TaskState::Complete)),
        ..Behaviour::default()
    };
    cluster.set_image_behaviour("mesh/whoami:short", short);
    let mut spec = service_spec("web", 3);
    spec.task.restart.delay = secs(1);
    if global {
        spec.mode = ServiceMode::Global;
    }
    let service = cluster.create_service(spec).unwrap();
    for (millis, step) in steps {
        cluster.run_for(Duration::from_millis(millis));
        act(&mut cluster, service, step);
    }
    settle(&mut cluster, service);
    check(&cluster, service);
}

proptest! {
    #![proptest_config(cases(60))]

    #[test]
    fn service_converges_to_latest_spec_after_random_changes(
        seed in any::<u64>(),
        global in any::<bool>(),
        steps in prop::collection::vec((0..4000_u64, step()), 1..15),
    ) {
        run(seed, global, steps);
    }
}
