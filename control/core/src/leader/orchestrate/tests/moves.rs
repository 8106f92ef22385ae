//! Tests of tasks that move to another node because of a node drain or a placement constraint. The tests cover both
//! update orders: start-first starts the replacement before stopping the old task, and stop-first does the reverse.

use mesh_model::spec::{ServiceSpec, UpdateOrder};

use super::*;

fn start_first(replicas: u32) -> ServiceSpec {
    let mut spec = service_spec("web", replicas);
    spec.update.order = UpdateOrder::StartFirst;
    spec
}

/// Starts a service with one replica and the start-first update order. Returns the cluster, the service, its task and
/// the task's node.
fn single_replica(nodes: u32) -> (VirtualCluster, ServiceId, Task, NodeId) {
    let mut cluster = VirtualCluster::new(nodes, 5);
    let service = cluster.create_service(start_first(1)).unwrap();
    converge(&mut cluster, service, 1);
    let task = cluster.live(service)[0].clone();
    let on = task.node.unwrap();
    (cluster, service, task, on)
}

fn set(cluster: &mut VirtualCluster, node: NodeId, availability: Availability) {
    cluster
        .update_node(node, |spec| spec.availability = availability)
        .unwrap();
}

/// Runs the cluster for `span` and returns the minimum number of running tasks observed.
fn fewest_running(cluster: &mut VirtualCluster, service: ServiceId, span: Duration) -> usize {
    let end = cluster.now + span;
    let mut fewest = usize::MAX;
    while cluster.now < end {
        fewest = fewest.min(cluster.running(service));
        cluster.run_for(Duration::from_millis(1));
    }
    fewest
}

#[test]
fn service_with_start_first_order_has_no_downtime_when_node_is_drained() {
    let (mut cluster, service, old, on) = single_replica(2);
    set(&mut cluster, on, Availability::Drain);
    assert_eq!(fewest_running(&mut cluster, service, SOON), 1);
    let new = cluster.live(service);
    assert_eq!(new.len(), 1);
    assert!(new[0].id != old.id && new[0].node != Some(on) && new[0].slot == old.slot);
    assert_eq!(
        cluster.store.task(old.id).unwrap().status.state,
        TaskState::Shutdown
    );
}

#[test]
fn node_drain_keeps_all_replicas_running_with_start_first_order() {
    let mut cluster = VirtualCluster::new(3, 5);
    let service = cluster.create_service(start_first(9)).unwrap();
    converge(&mut cluster, service, 9);
    set(&mut cluster, node(2), Availability::Drain);
    assert!(fewest_running(&mut cluster, service, SOON) >= 9);
    assert_eq!(
        by_node(&cluster, service).into_values().collect::<Vec<_>>(),
        [5, 4]
    );
    assert_eq!(slots(&cluster, service), (1..=9).collect::<Vec<_>>());
}

#[test]
fn stop_first_drain_keeps_last_replica_until_another_runs() {
    for (other, fewest, finally) in [(Availability::Active, 1, 3), (Availability::Pause, 0, 0)] {
        let mut cluster = VirtualCluster::new(2, 5);
        set(&mut cluster, node(2), Availability::Pause);
        let service = cluster.create_service(service_spec("web", 3)).unwrap();
        converge(&mut cluster, service, 3);
        set(&mut cluster, node(2), other);
        set(&mut cluster, node(1), Availability::Drain);
        assert_eq!(fewest_running(&mut cluster, service, SOON), fewest);
        assert_eq!(cluster.running(service), finally);
        assert!(
            cluster
                .live(service)
                .iter()
                .all(|task| task.node != Some(node(1)))
        );
    }
}

#[test]
fn old_task_keeps_running_while_its_start_first_replacement_is_pending() {
    let (mut cluster, service, old, on) = single_replica(2);
    let other = if on == node(1) { node(2) } else { node(1) };
    set(&mut cluster, other, Availability::Pause);
    set(&mut cluster, on, Availability::Drain);
    cluster.run_for(secs(1));
    let live = cluster.live(service);
    let successor = live.iter().find(|task| task.id != old.id).unwrap();
    assert_eq!(cluster.running(service), 1);
    assert_eq!(
        successor.status.err,
        "no suitable node (2 nodes not available for new tasks)"
    );
    cluster.run_for(secs(600));
    assert_eq!(
        cluster.live(service).len(),
        2,
        "the replacement should stay pending"
    );
    set(&mut cluster, other, Availability::Active);
    assert_eq!(fewest_running(&mut cluster, service, secs(1)), 1);
    assert_eq!(
        by_node(&cluster, service).into_keys().collect::<Vec<_>>(),
        [other]
    );
}

#[test]
fn cancelling_node_drain_removes_pending_replacement_task() {
    let (mut cluster, service, old, on) = single_replica(1);
    set(&mut cluster, on, Availability::Drain);
    cluster.run_for(secs(1));
    assert_eq!(cluster.live(service).len(), 2);
    set(&mut cluster, on, Availability::Active);
    assert_eq!(fewest_running(&mut cluster, service, SOON), 1);
    assert_eq!(ids(&cluster.live(service)), [old.id]);
}

#[test]
fn task_is_moved_off_drained_node_even_if_earlier_drains_were_cancelled() {
    let (mut cluster, service, old, on) = single_replica(1);
    for _ in 0..3 {
        set(&mut cluster, on, Availability::Drain);
        cluster.run_for(secs(1));
        set(&mut cluster, on, Availability::Active);
        cluster.run_for(secs(1));
    }
    cluster.join(join_request(2)).unwrap();
    set(&mut cluster, on, Availability::Drain);
    cluster.run_for(SOON);
    assert_ne!(ids(&cluster.live(service)), [old.id]);
    assert_eq!(cluster.running(service), 1);
}

#[test]
fn failed_replacement_is_retried_while_old_task_runs() {
    let mut cluster = VirtualCluster::new(2, 5);
    let mut spec = start_first(1);
    spec.task.restart.delay = secs(5);
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 1);
    let old = cluster.live(service)[0].clone();
    cluster.set_behaviour(Behaviour {
        step: secs(1),
        ..Behaviour::default()
    });
    set(&mut cluster, old.node.unwrap(), Availability::Drain);
    let mut tries = std::collections::BTreeSet::new();
    for _ in 0..300 {
        cluster.run_for(Duration::from_millis(100));
        assert!(cluster.running(service) >= 1);
        let preparing = |task: &&Task| task.status.state == TaskState::Preparing;
        if let Some(task) = cluster.live(service).iter().find(preparing) {
            tries.insert(task.id);
            end(&mut cluster, task, TaskState::Rejected);
        }
    }
    assert!(
        (5..=7).contains(&tries.len()),
        "{} tries in half a minute",
        tries.len()
    );
    cluster.run_for(secs(15));
    assert_eq!(ids(&cluster.live(service)).len(), 1);
    assert_ne!(cluster.live(service)[0].id, old.id);
}

#[test]
fn old_task_is_kept_on_drained_node_if_replacements_cannot_start() {
    let mut init = crate::testing::init_request();
    init.spec.task_history_limit = 0;
    let mut cluster = VirtualCluster::with(init, 2, 5);
    let mut spec = start_first(1);
    spec.task.restart.max_attempts = 2;
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 1);
    let old = cluster.live(service)[0].clone();
    let on = old.node.unwrap();
    let other = if on == node(1) { node(2) } else { node(1) };
    cluster.agent(other).behaviour = Behaviour {
        step: secs(1),
        ..Behaviour::default()
    };
    set(&mut cluster, on, Availability::Drain);
    let mut tries = std::collections::BTreeSet::new();
    for _ in 0..600 {
        cluster.run_for(Duration::from_millis(100));
        for task in cluster
            .live(service)
            .iter()
            .filter(|task| task.node == Some(other))
        {
            tries.insert(task.id);
            end(&mut cluster, task, TaskState::Failed);
        }
    }
    assert_eq!(
        (tries.len(), ids(&cluster.live(service))),
        (3, vec![old.id]),
        "expected one attempt and two restarts"
    );
}

#[test]
fn task_that_fails_while_being_moved_is_replaced_only_once() {
    let (mut cluster, service, old, on) = single_replica(2);
    cluster.set_behaviour(Behaviour {
        step: secs(1),
        ..Behaviour::default()
    });
    set(&mut cluster, on, Availability::Drain);
    cluster.run_for(secs(2));
    end(&mut cluster, &old, TaskState::Failed);
    cluster.run_for(Duration::from_millis(100));
    assert_eq!(cluster.live(service).len(), 1);
    cluster.run_for(secs(10));
    assert_eq!(
        (
            cluster.running(service),
            cluster.store.service_tasks(service).count()
        ),
        (1, 2)
    );
}

#[test]
fn task_move_continues_after_leader_change() {
    let (mut cluster, service, old, on) = single_replica(2);
    cluster.set_behaviour(Behaviour {
        step: secs(1),
        ..Behaviour::default()
    });
    set(&mut cluster, on, Availability::Drain);
    for _ in 0..6 {
        cluster.run_for(Duration::from_millis(800));
        cluster.new_leader();
        assert!(cluster.running(service) >= 1);
    }
    assert!(fewest_running(&mut cluster, service, secs(10)) >= 1);
    assert_eq!(
        cluster.store.service_tasks(service).count(),
        2,
        "only one replacement should be created"
    );
    assert_ne!(ids(&cluster.live(service)), [old.id]);
}

#[test]
fn replacement_task_moves_again_if_its_new_node_is_drained() {
    let (mut cluster, service, _, on) = single_replica(3);
    cluster.set_behaviour(Behaviour {
        step: secs(1),
        ..Behaviour::default()
    });
    set(&mut cluster, on, Availability::Drain);
    cluster.run_for(secs(2));
    let successor = cluster
        .live(service)
        .into_iter()
        .find(|task| task.node != Some(on))
        .unwrap();
    set(&mut cluster, successor.node.unwrap(), Availability::Drain);
    assert!(fewest_running(&mut cluster, service, secs(12)) >= 1);
    let live = cluster.live(service);
    assert!(live.len() == 1 && live[0].node != Some(on) && live[0].node != successor.node);
}

#[test]
fn switching_to_stop_first_order_during_drain_stops_old_task() {
    let (mut cluster, service, old, on) = single_replica(1);
    set(&mut cluster, on, Availability::Drain);
    cluster.run_for(secs(1));
    cluster
        .update_service(service, |spec| spec.update.order = UpdateOrder::StopFirst)
        .unwrap();
    cluster.run_for(secs(1));
    let live = cluster.live(service);
    assert!(live.len() == 1 && live[0].id != old.id && live[0].node.is_none());
}

#[test]
fn relabelling_a_node_causes_no_downtime_if_update_order_is_start_first() {
    let mut cluster = VirtualCluster::new(2, 5);
    let zone = |value: &str| [("zone".to_owned(), value.to_owned())].into();
    cluster
        .update_node(node(1), |spec| spec.labels = zone("a"))
        .unwrap();
    let mut spec = start_first(1);
    spec.task.placement.constraints = vec!["node.labels.zone==a".parse().unwrap()];
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 1);
    cluster
        .update_node(node(1), |spec| spec.labels = zone("b"))
        .unwrap();
    cluster.run_for(secs(1));
    let waiting = cluster
        .live(service)
        .into_iter()
        .find(|task| task.node.is_none())
        .unwrap();
    assert_eq!(
        waiting.status.err,
        "no suitable node (scheduling constraints not satisfied on 2 nodes)"
    );
    assert_eq!(
        cluster.running(service),
        1,
        "the old task should run until a node is suitable"
    );
    cluster
        .update_node(node(2), |spec| spec.labels = zone("a"))
        .unwrap();
    assert_eq!(fewest_running(&mut cluster, service, secs(1)), 1);
    assert_eq!(
        by_node(&cluster, service).into_iter().collect::<Vec<_>>(),
        [(node(2), 1)]
    );
}

#[test]
fn task_with_start_first_order_is_replaced_when_its_node_is_down() {
    let (mut cluster, service, old, on) = single_replica(2);
    cluster.silence(on);
    cluster.run_for(secs(12));
    let live = cluster.live(service);
    assert!(live.len() == 1 && live[0].id != old.id);
    assert_eq!(cluster.running(service), 1);
    cluster.resume(on);
    cluster.run_for(SOON);
    assert_eq!(
        ids(&cluster.live(service)),
        ids(&live),
        "tasks should not move back automatically"
    );
    assert_eq!(
        cluster.store.task(old.id).unwrap().status.state,
        TaskState::Shutdown
    );
}

#[test]
fn drained_task_is_not_replaced_if_restart_condition_is_none() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut cluster = VirtualCluster::new(2, 5);
        let mut spec = start_first(1);
        (spec.update.order, spec.task.restart.condition) = (order, RestartCondition::None);
        let service = cluster.create_service(spec).unwrap();
        converge(&mut cluster, service, 1);
        let old = cluster.live(service)[0].clone();
        set(&mut cluster, old.node.unwrap(), Availability::Drain);
        cluster.run_for(SOON);
        assert!(cluster.live(service).is_empty());
        assert_eq!(
            cluster.store.task(old.id).unwrap().status.state,
            TaskState::Shutdown
        );
    }
}

#[test]
fn scaling_down_removes_both_tasks_of_replica_that_is_being_moved() {
    let mut cluster = VirtualCluster::new(1, 5);
    let service = cluster.create_service(start_first(2)).unwrap();
    converge(&mut cluster, service, 2);
    set(&mut cluster, node(1), Availability::Drain);
    cluster.run_for(secs(1));
    assert_eq!(cluster.live(service).len(), 4);
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 1 }
        })
        .unwrap();
    cluster.run_for(secs(1));
    let live = cluster.live(service);
    assert_eq!(live.iter().map(|task| task.slot).collect::<Vec<_>>(), [1, 1]);
    assert_eq!(cluster.running(service), 1);
}

/// A placement constraint, and a function that changes a node so that it no longer satisfies the constraint.
type Breach = (&'static str, fn(&mut VirtualCluster, NodeId));

const BREACHES: [Breach; 5] = [
    ("node.labels.zone == a", |cluster, on| {
        cluster.update_node(on, |spec| spec.labels = [].into()).unwrap();
    }),
    ("node.labels.zone != b", |cluster, on| {
        let labels = [("zone".to_owned(), "b".to_owned())].into();
        cluster.update_node(on, |spec| spec.labels = labels).unwrap();
    }),
    ("node.role == worker", |cluster, on| {
        cluster
            .update_node(on, |spec| spec.role = mesh_model::spec::Role::Manager)
            .unwrap();
    }),
    ("engine.labels.runtime != docker", |cluster, on| {
        cluster.describe(on, |it| it.engine.runtime = Some("docker".to_owned()));
    }),
    ("node.platform.arch == x86_64", |cluster, on| {
        cluster.describe(on, |description| "aarch64".clone_into(&mut description.arch));
    }),
];

#[test]
fn update_order_is_respected_when_task_is_moved_to_satisfy_constraint() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        for (constraint, breach) in BREACHES {
            let mut cluster = VirtualCluster::new(3, 5);
            for number in 1..=3 {
                let labels = [("zone".to_owned(), "a".to_owned())].into();
                cluster
                    .update_node(node(number), |spec| spec.labels = labels)
                    .unwrap();
            }
            let mut spec = start_first(1);
            spec.update.order = order;
            spec.task.placement.constraints = vec![constraint.parse().unwrap()];
            spec.task
                .placement
                .constraints
                .push("node.hostname != n1".parse().unwrap());
            let service = cluster.create_service(spec).unwrap();
            converge(&mut cluster, service, 1);
            let old = cluster.live(service)[0].clone();
            breach(&mut cluster, old.node.unwrap());
            let least = fewest_running(&mut cluster, service, SOON);
            assert_eq!(
                least,
                usize::from(order == UpdateOrder::StartFirst),
                "{constraint} {order:?}"
            );
            let live = cluster.live(service);
            assert_eq!(
                (live.len(), cluster.running(service)),
                (1, 1),
                "{constraint} {order:?}"
            );
            assert_ne!(live[0].node, old.node, "{constraint} {order:?}");
            assert_eq!(
                cluster.store.task(old.id).unwrap().status.state,
                TaskState::Shutdown
            );
        }
    }
}

/// Returns whether any slot has more than one running task.
fn has_overlapping_tasks(cluster: &VirtualCluster, service: ServiceId) -> bool {
    let runs = cluster
        .store
        .service_tasks(service)
        .filter(|task| task.status.state == TaskState::Running);
    let mut places: Vec<_> = runs
        .map(|task| (task.slot, task.node.filter(|_| task.slot == 0)))
        .collect();
    let all = places.len();
    places.sort_unstable();
    places.dedup();
    places.len() < all
}

/// Runs the cluster for `span` and asserts that no slot ever has two running tasks.
fn assert_no_overlap(cluster: &mut VirtualCluster, service: ServiceId, span: Duration) {
    let met = cluster.run_until(span, |cluster| has_overlapping_tasks(cluster, service));
    assert_eq!(
        met,
        None,
        "{:#?}",
        cluster.store.service_tasks(service).collect::<Vec<_>>()
    );
}

#[test]
fn recreated_replica_starts_only_after_its_old_task_stops() {
    let (mut cluster, service) = running(2, 3);
    cluster.set_behaviour(Behaviour {
        stop: secs(3),
        ..Behaviour::default()
    });
    cluster.scale_service(service, 1).unwrap();
    cluster.run_for(Duration::from_millis(100));
    cluster.scale_service(service, 3).unwrap();
    assert_no_overlap(&mut cluster, service, secs(5));
    assert_eq!(
        (cluster.running(service), slots(&cluster, service)),
        (3, vec![1, 2, 3])
    );
}

#[test]
fn job_is_rerun_only_after_its_previous_tasks_have_stopped() {
    for mode in [
        ServiceMode::ReplicatedJob {
            max_concurrent: 1,
            total_completions: 1,
        },
        ServiceMode::GlobalJob,
    ] {
        let mut cluster = VirtualCluster::new(2, 5);
        cluster.set_behaviour(Behaviour {
            stop: secs(3),
            ..Behaviour::default()
        });
        let service = cluster
            .create_service(ServiceSpec {
                mode,
                ..service_spec("job", 0)
            })
            .unwrap();
        cluster.run_for(secs(1));
        assert!(cluster.running(service) > 0);
        cluster
            .update_service(service, |spec| spec.task.force_update += 1)
            .unwrap();
        assert_no_overlap(&mut cluster, service, secs(5));
        assert!(
            cluster
                .live(service)
                .iter()
                .all(|task| task.job_iteration == Some(1))
        );
        assert!(cluster.running(service) > 0, "{mode:?}");
    }
}
