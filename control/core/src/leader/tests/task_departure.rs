//! Tests of graceful task shutdown: deregistration from all load balancers, then draining, then stopping.

use mesh_model::id::ServiceId;
use mesh_model::label::DRAIN;
use mesh_model::spec::ServiceSpec;

use super::super::departure_tracker::DEREGISTER_WITHIN;
use super::*;
use crate::testing::cases;

/// Creates a service with `replicas` tasks on the network `net` and waits until they are running.
fn service(cluster: &mut VirtualCluster, name: &str, replicas: u32) -> (ServiceId, ServiceSpec) {
    let network = match cluster.store.network_by_name("net") {
        Some(network) => network.id,
        None => cluster.create_network(network_spec("net")).unwrap(),
    };
    let mut spec = service_spec(name, replicas);
    spec.task.networks = vec![attachment(network)];
    let id = cluster.create_service(spec.clone()).unwrap();
    cluster
        .run_until(secs(60), |cluster| cluster.running(id) == replicas as usize)
        .unwrap();
    cluster.run_for(secs(1));
    (id, spec)
}

fn scale(cluster: &mut VirtualCluster, service: ServiceId, replicas: u32) {
    cluster
        .update_service(service, |spec| spec.mode = ServiceMode::Replicated { replicas })
        .unwrap();
}

/// Returns one of the service's stopping tasks, if there is one.
fn stopping_task(cluster: &VirtualCluster, service: ServiceId) -> Option<Task> {
    let out = |task: &&std::sync::Arc<Task>| {
        task.desired_state > TaskState::Running && !task.status.state.is_final()
    };
    cluster
        .store
        .service_tasks(service)
        .find(out)
        .map(|task| Task::clone(task))
}

/// Returns whether the service has a task that is shutting down and is marked as removed from all load balancers.
fn deregistered(cluster: &VirtualCluster, service: ServiceId) -> bool {
    stopping_task(cluster, service)
        .is_some_and(|task| task.departure.is_some_and(|departure| departure.deregistered))
}

/// Waits until a task of the service starts shutting down, then until no task is shutting down any more. Returns the
/// total time waited.
fn until_gone(cluster: &mut VirtualCluster, service: ServiceId) -> Duration {
    let begun = cluster
        .run_until(secs(1), |cluster| stopping_task(cluster, service).is_some())
        .unwrap();
    begun
        + cluster
            .run_until(secs(60), |cluster| stopping_task(cluster, service).is_none())
            .unwrap()
}

/// Before a task stops, every node confirms that it sends no new flows to the task. Existing connections then get time
/// to close, and only then does the task receive its stop signal. That time is set by the `mesh.drain` label and
/// defaults to the stop grace period.
#[test]
fn task_is_deregistered_then_drained_then_stopped() {
    let mut cluster = VirtualCluster::new(3, 1);
    let (web, _) = service(&mut cluster, "web", 3);
    cluster.set_behaviour(Behaviour {
        linger: secs(4),
        ..Behaviour::default()
    });
    scale(&mut cluster, web, 2);
    let took = cluster
        .run_until(secs(1), |cluster| deregistered(cluster, web))
        .unwrap();
    assert!(took < Duration::from_millis(20), "{took:?}");
    let drained = until_gone(&mut cluster, web);
    assert!(drained >= secs(4) && drained < secs(5), "{drained:?}");
    assert_eq!((cluster.cut.len(), cluster.overdue.len()), (0, 0));
    cluster.check_assignments();
}

/// A single-replica database is unavailable while its only task drains. The default drain time is therefore short, so
/// that idle client connections cannot prolong the outage.
#[test]
fn default_drain_time_of_service_with_one_replica_is_one_second() {
    for (label, drain) in [(None, 1), (Some("3s"), 3)] {
        let mut cluster = VirtualCluster::new(2, 1);
        let (web, _) = service(&mut cluster, "web", 1);
        let drain_label = label.map(|label: &str| (DRAIN.to_owned(), label.to_owned()));
        cluster.set_behaviour(Behaviour {
            linger: secs(100),
            ..Behaviour::default()
        });
        let update = |spec: &mut ServiceSpec| {
            spec.labels.extend(drain_label);
            spec.task.force_update += 1;
        };
        cluster.update_service(web, update).unwrap();
        assert_eq!(until_gone(&mut cluster, web).as_secs(), drain, "{label:?}");
    }
}

#[test]
fn drain_time_comes_from_label_or_stop_grace_period() {
    for (label, grace, drain) in [
        (None, None, 10),
        (None, Some(3), 3),
        (Some("2s"), Some(3), 2),
        (Some("0s"), None, 0),
    ] {
        let mut cluster = VirtualCluster::new(2, 1);
        let (_, mut spec) = service(&mut cluster, "first", 1);
        spec.name = "second".parse().unwrap();
        spec.labels
            .extend(label.map(|label: &str| (DRAIN.to_owned(), label.to_owned())));
        spec.task.container.stop_grace_period = grace.map(secs);
        spec.mode = ServiceMode::Replicated { replicas: 2 };
        let second = cluster.create_service(spec).unwrap();
        cluster
            .run_until(secs(60), |cluster| cluster.running(second) == 2)
            .unwrap();
        cluster.set_behaviour(Behaviour {
            linger: secs(100),
            ..Behaviour::default()
        });
        scale(&mut cluster, second, 1);
        let took = until_gone(&mut cluster, second);
        assert_eq!(took.as_secs(), drain, "{label:?} {grace:?}: {took:?}");
    }
}

#[test]
fn leader_waits_only_once_for_hung_node_when_stopping_tasks() {
    let mut cluster = VirtualCluster::new(3, 1);
    let (web, _) = service(&mut cluster, "web", 5);
    cluster.set_stuck(node(3), true);
    scale(&mut cluster, web, 4);
    let took = cluster
        .run_until(secs(60), |cluster| deregistered(cluster, web))
        .unwrap();
    assert!(
        took >= DEREGISTER_WITHIN && took < DEREGISTER_WITHIN + secs(1),
        "{took:?}"
    );
    assert_eq!(cluster.overdue, [node(3)]);
    cluster.run_for(SOON);
    scale(&mut cluster, web, 3);
    let took = cluster
        .run_until(secs(60), |cluster| deregistered(cluster, web))
        .unwrap();
    assert!(
        took < secs(1),
        "the hung node should not be waited for again: {took:?}"
    );
    cluster.run_for(SOON);
    cluster.set_stuck(node(3), false);
    cluster.run_for(SOON);
    cluster.set_stuck(node(3), true);
    scale(&mut cluster, web, 2);
    let took = cluster
        .run_until(secs(60), |cluster| deregistered(cluster, web))
        .unwrap();
    assert!(
        took >= DEREGISTER_WITHIN,
        "the node had caught up and should be waited for: {took:?}"
    );
    assert_eq!(cluster.cut, []);
}

#[test]
fn task_deregistration_waits_until_unresponsive_node_is_marked_down() {
    let mut cluster = VirtualCluster::new(3, 1);
    let (web, _) = service(&mut cluster, "web", 5);
    cluster.silence(node(3));
    scale(&mut cluster, web, 4);
    cluster.run_for(secs(1));
    assert!(
        !deregistered(&cluster, web),
        "the silent node may still send traffic to the task"
    );
    let took = cluster
        .run_until(secs(60), |cluster| deregistered(cluster, web))
        .unwrap();
    assert!(took < secs(3), "{took:?}");
    assert_eq!((state(&cluster, 3), cluster.overdue.len()), (NodeState::Down, 0));
}

#[test]
fn task_deregistration_waits_for_restarting_node() {
    let mut cluster = VirtualCluster::new(3, 1);
    let (web, _) = service(&mut cluster, "web", 5);
    cluster.restart(node(3));
    scale(&mut cluster, web, 4);
    cluster.run_for(secs(5));
    assert!(!deregistered(&cluster, web));
    cluster.resume(node(3));
    let took = cluster
        .run_until(secs(60), |cluster| deregistered(cluster, web))
        .unwrap();
    assert!(took < Duration::from_millis(100), "{took:?}");
    assert_eq!(cluster.cut, []);
}

#[test]
fn new_leader_finishes_removing_task_from_load_balancers() {
    let mut cluster = VirtualCluster::new(3, 1);
    let (web, _) = service(&mut cluster, "web", 5);
    cluster.set_stuck(node(3), true);
    scale(&mut cluster, web, 4);
    cluster.run_for(secs(1));
    assert!(!deregistered(&cluster, web));
    cluster.new_leader();
    cluster.run_for(secs(5));
    assert!(
        !deregistered(&cluster, web),
        "the new leader must also wait for the stuck node"
    );
    cluster.set_stuck(node(3), false);
    let took = cluster
        .run_until(secs(60), |cluster| deregistered(cluster, web))
        .unwrap();
    assert!(took < Duration::from_millis(20), "{took:?}");
    // Change the leader while a task is being removed from the load balancers. Every node must then confirm the removal
    // again, this time to the new leader.
    cluster.run_for(SOON);
    scale(&mut cluster, web, 3);
    cluster
        .run_until(secs(1), |cluster| stopping_task(cluster, web).is_some())
        .unwrap();
    cluster.new_leader();
    until_gone(&mut cluster, web);
    assert_eq!((cluster.cut.len(), cluster.overdue.len()), (0, 0));
}

/// An unschedulable node gets no new tasks, but it still sends traffic to the tasks on other nodes. Before a task
/// stops, the leader must therefore wait until the unschedulable node has removed the task from its load balancer.
#[test]
fn new_leader_waits_for_unschedulable_node_to_deregister_stopping_task() {
    let mut cluster = VirtualCluster::new(3, 1);
    let (web, _) = service(&mut cluster, "web", 3);
    cluster.report_unschedulable(node(3), "disk is full");
    cluster.run_for(secs(1));
    cluster.set_stuck(node(3), true);
    cluster.new_leader();
    scale(&mut cluster, web, 2);
    cluster
        .run_until(secs(60), |cluster| deregistered(cluster, web))
        .unwrap();
    assert_eq!(cluster.overdue, [node(3)]);
}

#[test]
fn task_without_networks_stops_without_waiting_for_load_balancers() {
    let mut cluster = VirtualCluster::new(3, 1);
    let alone = cluster.create_service(service_spec("alone", 1)).unwrap();
    cluster
        .run_until(secs(60), |cluster| cluster.running(alone) == 1)
        .unwrap();
    (1..=3).for_each(|number| cluster.set_stuck(node(number), true));
    scale(&mut cluster, alone, 0);
    let took = until_gone(&mut cluster, alone);
    assert!(took < Duration::from_millis(100), "{took:?}");
}

#[test]
fn task_shutdown_does_not_wait_for_nodes_in_other_networks() {
    let mut cluster = VirtualCluster::new(3, 1);
    let (web, _) = service(&mut cluster, "web", 2);
    let inside: Vec<_> = cluster.live(web).iter().filter_map(|task| task.node).collect();
    let outside = (1..=3).map(node).find(|node| !inside.contains(node)).unwrap();
    cluster.set_stuck(outside, true);
    // Add a fourth node, so that the leader sends an update to the other nodes. `set_stuck` prevents the node `outside`
    // from applying that update. Scaling down must not wait for that node, because it is not in the service's network.
    cluster.join(join_request(4)).unwrap();
    scale(&mut cluster, web, 1);
    let took = cluster
        .run_until(secs(60), |cluster| deregistered(cluster, web))
        .unwrap();
    assert!(took < secs(1), "{took:?}");
}

#[test]
fn connection_draining_is_skipped_for_unstarted_tasks_and_removed_services() {
    let mut cluster = VirtualCluster::new(2, 1);
    let (web, _) = service(&mut cluster, "web", 2);
    cluster.set_behaviour(Behaviour {
        step: secs(5),
        linger: secs(60),
        ..Behaviour::default()
    });
    scale(&mut cluster, web, 3);
    cluster.run_for(secs(1));
    scale(&mut cluster, web, 2);
    let leaves = |cluster: &VirtualCluster| stopping_task(cluster, web).map(|task| task.departure);
    cluster
        .run_until(secs(1), |cluster| leaves(cluster) == Some(None))
        .unwrap();
    let took = until_gone(&mut cluster, web);
    assert!(took < Duration::from_millis(100), "{took:?}");
    scale(&mut cluster, web, 1);
    cluster.run_for(secs(1));
    assert!(
        stopping_task(&cluster, web).is_some(),
        "the task should be draining"
    );
    cluster.remove_service(web).unwrap();
    let took = cluster
        .run_until(secs(1), |cluster| cluster.store.task_count() == 0)
        .unwrap();
    assert!(took < Duration::from_millis(100), "{took:?}");
}

#[test]
fn service_cannot_be_created_if_drain_label_is_invalid() {
    let mut cluster = VirtualCluster::new(1, 1);
    let mut spec = service_spec("web", 1);
    spec.labels.insert(DRAIN.to_owned(), "soon".to_owned());
    let refusal = cluster.create_service(spec.clone()).unwrap_err().to_string();
    assert!(
        refusal.starts_with("invalid label mesh.drain: \"soon\" is not a valid duration"),
        "{refusal}"
    );
    spec.labels.insert(DRAIN.to_owned(), "9000h".to_owned());
    assert!(
        cluster
            .create_service(spec.clone())
            .unwrap_err()
            .to_string()
            .contains("longer than a year")
    );
    spec.labels.insert(DRAIN.to_owned(), "1m".to_owned());
    cluster.create_service(spec).unwrap();
}

/// Randomly scales a service, drains nodes, changes the leader and disconnects agents.
fn churn(seed: u64) -> VirtualCluster {
    let mut cluster = VirtualCluster::new(4, seed);
    let (web, _) = service(&mut cluster, "web", 6);
    cluster.set_behaviour(Behaviour {
        linger: Duration::from_millis(30),
        ..Behaviour::default()
    });
    cluster.loss = cluster.below(20);
    for _ in 0..40 {
        let number = u128::from(2 + cluster.below(3));
        match cluster.below(6) {
            0 => cluster.new_leader(),
            1 => {
                cluster.silence(node(number));
                let away = cluster.below(500);
                cluster.run_for(Duration::from_millis(away));
                cluster.resume(node(number));
            }
            2 => {
                let drain = cluster.below(2) == 0;
                let availability = if drain {
                    mesh_model::spec::Availability::Drain
                } else {
                    mesh_model::spec::Availability::Active
                };
                cluster
                    .update_node(node(number), |spec| spec.availability = availability)
                    .unwrap();
            }
            _ => {
                let replicas = u32::try_from(cluster.below(9)).unwrap();
                scale(&mut cluster, web, replicas);
            }
        }
        let pause = cluster.below(300);
        cluster.run_for(Duration::from_millis(pause));
    }
    cluster.loss = 0;
    cluster.run_for(secs(30));
    cluster
}

proptest::proptest! {
    #![proptest_config(cases(24))]

    #[test]
    fn tasks_never_stop_while_a_load_balancer_uses_them(seed: u64) {
        let cluster = churn(seed);
        proptest::prop_assert_eq!(&cluster.cut, &[]);
        let out = cluster.store.tasks().filter(|task| {
            task.desired_state > TaskState::Running && !task.status.state.is_final()
        });
        proptest::prop_assert_eq!(out.count(), 0, "all stopping tasks should have ended");
        cluster.check_assignments();
    }
}
