//! Tests of how the scheduler ranks the nodes that pass all filters.

use mesh_model::id::TaskId;
use mesh_model::time::Timestamp;

use super::super::failures::Failures;
use super::*;

fn label(cluster: &mut VirtualCluster, number: u32, labels: &[(&str, &str)]) {
    let labels = labels
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect();
    cluster
        .update_node(node(number), |spec| spec.labels = labels)
        .unwrap();
}

fn prefer(spec: &mut ServiceSpec, labels: &[&str]) {
    let preference = |label: &&str| format!("spread=node.labels.{label}").parse().unwrap();
    spec.task.placement.preferences = labels.iter().map(preference).collect();
}

#[test]
fn spread_preference_treats_unlabelled_nodes_as_one_group() {
    let mut cluster = VirtualCluster::new(6, 1);
    for (number, zone) in [(1, "a"), (2, "a"), (3, "a"), (4, "b")] {
        label(&mut cluster, number, &[("zone", zone)]);
    }
    let service = create(&mut cluster, "web", 9, |spec| prefer(spec, &["zone"]));
    assert_eq!(
        placed(&cluster, service),
        [(1, 1), (2, 1), (3, 1), (4, 3), (5, 2), (6, 1)].into()
    );
}

#[test]
fn spread_preference_skips_zone_whose_nodes_are_full() {
    let mut cluster = VirtualCluster::new(4, 1);
    for (number, zone) in [(1, "a"), (2, "b"), (3, "b"), (4, "b")] {
        label(&mut cluster, number, &[("zone", zone)]);
    }
    let service = create(&mut cluster, "web", 6, |spec| {
        prefer(spec, &["zone"]);
        spec.task.placement.max_replicas_per_node = 2;
    });
    assert_eq!(placed(&cluster, service), [(1, 2), (2, 2), (3, 1), (4, 1)].into());
}

#[test]
fn spread_preference_counts_existing_tasks_in_each_zone() {
    let mut cluster = VirtualCluster::new(4, 1);
    for (number, zone) in [(1, "a"), (2, "a"), (3, "b"), (4, "b")] {
        label(&mut cluster, number, &[("zone", zone)]);
    }
    let pause = |cluster: &mut VirtualCluster, availability| {
        for number in [3, 4] {
            cluster
                .update_node(node(number), |spec| spec.availability = availability)
                .unwrap();
        }
    };
    pause(&mut cluster, Availability::Pause);
    let service = create(&mut cluster, "web", 3, |spec| prefer(spec, &["zone"]));
    assert_eq!(placed(&cluster, service), [(1, 2), (2, 1)].into());
    pause(&mut cluster, Availability::Active);
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 7 }
        })
        .unwrap();
    cluster.run_for(SOON);
    assert_eq!(placed(&cluster, service), [(1, 2), (2, 2), (3, 2), (4, 1)].into());
}

/// For a task that reserves memory, the scheduler prefers the node with less reserved memory, even if that node runs
/// more tasks.
#[test]
fn task_that_reserves_memory_is_placed_on_node_with_least_reserved_memory() {
    let mut cluster = VirtualCluster::new(2, 1);
    let on = |spec: &mut ServiceSpec, node: &str| {
        spec.task.placement.constraints = vec![format!("node.hostname=={node}").parse().unwrap()];
    };
    create(&mut cluster, "large", 1, |spec| {
        on(spec, "n1");
        spec.task.resources.reservations.memory_bytes = 4 * GIB;
    });
    create(&mut cluster, "many", 3, |spec| on(spec, "n2"));
    let reserving = create(&mut cluster, "reserving", 1, |spec| {
        spec.task.resources.reservations.memory_bytes = GIB;
    });
    assert_eq!(
        placed(&cluster, reserving),
        [(2, 1)].into(),
        "half of n1's memory is reserved"
    );
    let frugal = create(&mut cluster, "frugal", 1, |_| {});
    assert_eq!(placed(&cluster, frugal), [(1, 1)].into(), "n1 has fewer tasks");
}

#[test]
fn node_with_failed_tasks_is_penalized_until_timeout_or_service_update() {
    let mut cluster = VirtualCluster::new(1, 1);
    let service = create(&mut cluster, "web", 1, |_| {});
    let task = cluster.live(service).remove(0);
    let mut failures = Failures::default();
    let at = |seconds: u64| Timestamp::ZERO + Duration::from_secs(seconds);
    for number in 1..=5 {
        assert_eq!(
            failures.recent_failures(&task, node(1), at(10)),
            0,
            "no penalty is expected before failure {number}"
        );
        let mut failed = task.clone();
        failed.id = TaskId::from_bits(number);
        failed.meta.updated_at = at(10);
        let old = failed.clone();
        failed.status.state = TaskState::Failed;
        // Record the same task failure twice, to check that it counts only once. In production, the leader records each
        // failure once before the Raft commit and again afterwards.
        failures.record(&old, &failed);
        failures.record(&old, &failed);
    }
    assert_eq!(failures.recent_failures(&task, node(1), at(309)), 5);
    assert_eq!(
        failures.failing_nodes(&task, at(309)).collect::<Vec<_>>(),
        [node(1)]
    );
    assert_eq!(
        failures.recent_failures(&task, node(1), at(310)),
        0,
        "failures should expire after five minutes"
    );
    let updated = Task {
        spec_version: task.spec_version + 1,
        ..task.clone()
    };
    assert_eq!(failures.recent_failures(&updated, node(1), at(20)), 0);
    failures.forget(node(1));
    assert_eq!(failures.recent_failures(&task, node(1), at(20)), 0);
}

proptest! {
    #![proptest_config(crate::testing::cases(32))]

    /// The test service has a spread preference on the node label `zone`, and the nodes get random zones. The tasks
    /// must be spread evenly across the zones, and across the nodes of each zone.
    #[test]
    fn tasks_are_spread_evenly_across_zones_and_nodes(zones in proptest::collection::vec(0_u8..4, 2..9), replicas in 1_u32..40) {
        let mut cluster = VirtualCluster::new(u32::try_from(zones.len()).unwrap(), 1);
        for (number, zone) in (1..).zip(&zones) {
            label(&mut cluster, number, &[("zone", &zone.to_string())]);
        }
        let service = create(&mut cluster, "web", replicas, |spec| prefer(spec, &["zone"]));
        let placed = placed(&cluster, service);
        let mut branches: BTreeMap<u8, Vec<usize>> = BTreeMap::new();
        for (number, zone) in (1_u128..).zip(&zones) {
            branches.entry(*zone).or_default().push(placed.get(&number).copied().unwrap_or(0));
        }
        let even = |counts: &[usize]| counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1;
        let sums: Vec<usize> = branches.values().map(|nodes| nodes.iter().sum()).collect();
        prop_assert!(even(&sums), "{:?}", branches);
        prop_assert!(branches.values().all(|nodes| even(nodes)), "{:?}", branches);
    }
}

/// Returns a cluster with three nodes in one zone, and node 4 in another.
fn with_zones() -> VirtualCluster {
    let mut cluster = VirtualCluster::new(4, 1);
    for (number, zone) in [(1, "a"), (2, "a"), (3, "a"), (4, "b")] {
        label(&mut cluster, number, &[(mesh_model::label::ZONE, zone)]);
    }
    cluster
}

#[test]
fn replicas_stay_spread_across_zones_when_scaled() {
    let mut cluster = with_zones();
    let service = create(&mut cluster, "web", 2, |_| {});
    for (replicas, in_small_zone) in [(2, 1), (6, 3), (4, 2), (2, 1)] {
        cluster.scale_service(service, replicas).unwrap();
        cluster.run_for(SOON);
        assert_eq!(placed(&cluster, service)[&4], in_small_zone);
    }
    let flat = create(&mut cluster, "flat", 4, |spec| prefer(spec, &["none"]));
    assert_eq!(placed(&cluster, flat).len(), 4);
}

#[test]
fn single_replicas_use_all_nodes_of_all_zones() {
    let mut cluster = with_zones();
    let services = ["a", "b", "c", "d"].map(|name| create(&mut cluster, name, 1, |_| {}));
    let nodes: Vec<_> = services
        .iter()
        .flat_map(|id| placed(&cluster, *id).into_keys())
        .collect();
    assert_eq!(nodes, [1, 2, 3, 4]);
}
