//! Tests of rebalancing a service across nodes on request.

use mesh_model::spec::ServiceSpec;

use super::*;

/// Returns a cluster in which all tasks of the service run on node 1 and the other nodes are empty.
fn crowded(nodes: u32, spec: ServiceSpec) -> (VirtualCluster, ServiceId) {
    let mut cluster = VirtualCluster::new(nodes, 7);
    for number in 2..=nodes {
        let other = node(number.into());
        cluster
            .update_node(other, |spec| spec.availability = Availability::Pause)
            .unwrap();
    }
    let ServiceMode::Replicated { replicas } = spec.mode else {
        panic!("a replicated service")
    };
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, replicas as usize);
    for number in 2..=nodes {
        let other = node(number.into());
        cluster
            .update_node(other, |spec| spec.availability = Availability::Active)
            .unwrap();
    }
    cluster.run_for(secs(5));
    (cluster, service)
}

fn counts(cluster: &VirtualCluster, service: ServiceId) -> Vec<usize> {
    by_node(cluster, service).into_values().collect()
}

fn is_over(cluster: &VirtualCluster, service: ServiceId) -> bool {
    cluster.store.service(service).unwrap().rebalance.is_none()
}

/// Runs the cluster until the service's rebalance ends, asserting that all replicas keep running. Returns the largest
/// number of tasks that were being moved at the same time.
fn finish(cluster: &mut VirtualCluster, service: ServiceId, replicas: usize) -> usize {
    let (mut most, begun) = (0, cluster.now);
    while !is_over(cluster, service) {
        assert!(
            cluster.running(service) >= replicas,
            "all replicas should keep running"
        );
        most = most.max(cluster.live(service).len() - replicas);
        cluster.run_for(Duration::from_millis(1));
        assert!(
            cluster.now.since(begun) < secs(60),
            "{:#?}",
            cluster.store.service(service)
        );
    }
    most
}

#[test]
fn rebalance_never_starts_automatically() {
    let (mut cluster, service) = crowded(3, service_spec("web", 6));
    cluster.run_for(secs(600));
    assert_eq!(counts(&cluster, service), [6]);
}

/// Tasks move from the nodes with the most tasks to those with the fewest, until no move makes the distribution more
/// even. Each replacement starts before the old task stops.
#[test]
fn rebalance_spreads_tasks_evenly_and_respects_parallelism() {
    for parallelism in [1, 2, 9] {
        let (mut cluster, service) = crowded(3, service_spec("web", 6));
        let stayed = ids(&cluster.live(service));
        cluster.rebalance_service(service, parallelism).unwrap();
        let most = finish(&mut cluster, service, 6);
        cluster.run_for(SOON);
        assert_eq!(counts(&cluster, service), [2, 2, 2]);
        assert!(most <= parallelism as usize, "{most} tasks moved at once");
        let moved = cluster
            .live(service)
            .iter()
            .filter(|task| !stayed.contains(&task.id))
            .count();
        assert_eq!(moved, 4, "only the necessary tasks should move");
        assert_eq!(slots(&cluster, service), [1, 2, 3, 4, 5, 6]);
        assert_eq!(cluster.running(service), 6);
    }
}

#[test]
fn progress_of_rebalance_is_reported() {
    let (mut cluster, service) = crowded(2, service_spec("web", 4));
    cluster.rebalance_service(service, 1).unwrap();
    let mut moved = Vec::new();
    while let Some(mark) = cluster.store.service(service).unwrap().rebalance.clone() {
        assert!(mark.moving.len() <= 1);
        moved.push(mark.moved);
        cluster.run_for(Duration::from_millis(1));
    }
    moved.dedup();
    assert_eq!(
        moved,
        [0, 1, 2],
        "the final count should be visible before the rebalance ends"
    );
    assert_eq!(counts(&cluster, service), [2, 2]);
}

#[test]
fn rebalance_moves_nothing_if_tasks_are_evenly_spread() {
    for (nodes, replicas) in [(3, 7), (2, 1), (1, 4), (3, 0)] {
        let (mut cluster, service) = running(nodes, replicas);
        let tasks = ids(&cluster.live(service));
        cluster.rebalance_service(service, 1).unwrap();
        cluster.run_for(secs(1));
        assert!(is_over(&cluster, service));
        assert_eq!(ids(&cluster.live(service)), tasks);
    }
}

#[test]
fn rebalance_ends_when_target_node_is_full() {
    let mut spec = service_spec("web", 6);
    spec.task.resources.reservations.memory_bytes = 1 << 30;
    let (mut cluster, service) = crowded(2, spec);
    // Limit the memory of node 2 so that only one task fits. Node 2 is the target of the rebalance.
    cluster.describe(node(2), |description| {
        description.resources.memory_bytes = 1 << 30;
    });
    cluster.run_for(secs(2));
    cluster.rebalance_service(service, 1).unwrap();
    finish(&mut cluster, service, 6);
    cluster.run_for(SOON);
    assert_eq!(counts(&cluster, service), [5, 1]);
    assert_eq!(
        cluster.live(service).len(),
        6,
        "the cancelled replacement should be gone"
    );
}

#[test]
fn rebalance_ends_when_new_task_fails() {
    let (mut cluster, service) = crowded(2, service_spec("web", 4));
    let tasks = ids(&cluster.live(service));
    cluster.agent(node(2)).behaviour = Behaviour {
        step: secs(1),
        ..Behaviour::default()
    };
    cluster.rebalance_service(service, 1).unwrap();
    cluster.run_for(secs(2));
    let new = cluster
        .live(service)
        .into_iter()
        .find(|task| task.node == Some(node(2)))
        .unwrap();
    end(&mut cluster, &new, TaskState::Rejected);
    finish(&mut cluster, service, 4);
    cluster.run_for(SOON);
    assert_eq!(ids(&cluster.live(service)), tasks);
}

#[test]
fn rebalance_continues_under_new_leader() {
    let (mut cluster, service) = crowded(3, service_spec("web", 6));
    cluster.set_behaviour(Behaviour {
        step: Duration::from_millis(100),
        ..Behaviour::default()
    });
    cluster.rebalance_service(service, 1).unwrap();
    for _ in 0..12 {
        cluster.run_for(Duration::from_millis(350));
        assert!(cluster.running(service) >= 6);
        cluster.new_leader();
    }
    finish(&mut cluster, service, 6);
    cluster.run_for(SOON);
    assert_eq!(counts(&cluster, service), [2, 2, 2]);
}

#[test]
fn rebalance_respects_spread_preferences() {
    let mut spec = service_spec("web", 6);
    let zone = mesh_model::spec::ConstraintKey::NodeLabel("zone".to_owned());
    spec.task.placement.preferences = vec![mesh_model::spec::SpreadPreference {
        descriptor: zone,
        is_bare_label: false,
    }];
    let (mut cluster, service) = crowded(4, spec);
    for (number, value) in [(1, "a"), (2, "b"), (3, "b"), (4, "b")] {
        let labels = [("zone".to_owned(), value.to_owned())].into();
        cluster
            .update_node(node(number), |spec| spec.labels = labels)
            .unwrap();
    }
    cluster.rebalance_service(service, 1).unwrap();
    finish(&mut cluster, service, 6);
    cluster.run_for(SOON);
    assert_eq!(counts(&cluster, service), [3, 1, 1, 1], "half in each zone");
}

#[test]
fn rebalance_ignores_unavailable_nodes() {
    let (mut cluster, service) = crowded(4, service_spec("web", 6));
    cluster
        .update_node(node(3), |spec| spec.availability = Availability::Pause)
        .unwrap();
    cluster.silence(node(4));
    cluster.run_for(secs(10));
    cluster.rebalance_service(service, 1).unwrap();
    finish(&mut cluster, service, 6);
    cluster.run_for(SOON);
    assert_eq!(counts(&cluster, service), [3, 3]);
}

#[test]
fn rebalance_moves_tasks_back_to_recovered_node() {
    let (mut cluster, service) = running(3, 6);
    cluster.silence(node(3));
    cluster.run_for(secs(11));
    cluster.resume(node(3));
    cluster.run_for(secs(10));
    assert_eq!(
        counts(&cluster, service),
        [3, 3],
        "tasks should not move back automatically"
    );
    cluster.rebalance_service(service, 2).unwrap();
    finish(&mut cluster, service, 6);
    cluster.run_for(SOON);
    assert_eq!(counts(&cluster, service), [2, 2, 2]);
}

#[test]
fn rebalance_completes_if_task_fails_while_being_moved() {
    let (mut cluster, service) = crowded(2, service_spec("web", 4));
    cluster.agent(node(2)).behaviour = Behaviour {
        step: secs(1),
        ..Behaviour::default()
    };
    cluster.rebalance_service(service, 1).unwrap();
    cluster.run_for(secs(2));
    let mark = cluster.store.service(service).unwrap().rebalance.clone().unwrap();
    let old = cluster.store.task(*mark.moving.first().unwrap()).unwrap().clone();
    end(&mut cluster, &old, TaskState::Failed);
    cluster.run_for(secs(30));
    assert!(is_over(&cluster, service));
    assert_eq!(
        (counts(&cluster, service), cluster.running(service)),
        (vec![2, 2], 4)
    );
}

#[test]
fn rebalance_requires_replicated_mode_and_nonzero_parallelism() {
    let mut cluster = VirtualCluster::new(2, 5);
    let mode = ServiceMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 1,
    };
    for mode in [ServiceMode::Global, ServiceMode::GlobalJob, mode] {
        let spec = ServiceSpec {
            mode,
            ..service_spec(&format!("s{}", cluster.applied), 0)
        };
        let service = cluster.create_service(spec).unwrap();
        let refusal = cluster.rebalance_service(service, 1).unwrap_err().to_string();
        assert_eq!(
            refusal,
            "invalid mode: rebalance can only be used with replicated mode"
        );
    }
    let service = cluster.create_service(service_spec("web", 1)).unwrap();
    let refusal = cluster.rebalance_service(service, 0).unwrap_err().to_string();
    assert_eq!(refusal, "invalid parallelism: must be at least 1");
}

#[test]
fn rebalance_ends_even_if_service_update_is_paused() {
    let (mut cluster, service) = crowded(2, service_spec("web", 4));
    cluster.set_behaviour(Behaviour {
        ends: Some((secs(1), TaskState::Failed)),
        ..Behaviour::default()
    });
    cluster
        .update_service(service, |spec| {
            spec.task.container.image = "mesh/whoami:2".to_owned();
            spec.task.restart.delay = secs(1);
        })
        .unwrap();
    cluster.run_for(secs(30));
    let state = |cluster: &VirtualCluster| {
        cluster
            .store
            .service(service)
            .unwrap()
            .update
            .clone()
            .unwrap()
            .state
    };
    assert_eq!(state(&cluster), mesh_model::object::UpdateState::Paused);
    cluster.rebalance_service(service, 1).unwrap();
    cluster.run_for(secs(30));
    assert!(
        is_over(&cluster, service),
        "the rebalance should end and leave outdated tasks to the updater"
    );
}

#[test]
fn rebalance_of_small_services_fills_new_node() {
    let mut cluster = VirtualCluster::new(2, 7);
    let services = ["a", "b", "c", "d"].map(|name| cluster.create_service(service_spec(name, 2)).unwrap());
    cluster.run_for(SOON);
    cluster.join(join_request(3)).unwrap();
    cluster.run_for(secs(5));
    let totals = |cluster: &mut VirtualCluster| [1, 2, 3].map(|it| cluster.agent(node(it)).running().count());
    assert_eq!(totals(&mut cluster), [4, 4, 0]);
    for service in services {
        cluster.rebalance_service(service, 1).unwrap();
    }
    cluster.run_for(secs(60));
    assert_eq!(totals(&mut cluster), [3, 3, 2]);
    for service in services {
        assert!(is_over(&cluster, service));
        assert_eq!(counts(&cluster, service), [1, 1]);
    }
}
