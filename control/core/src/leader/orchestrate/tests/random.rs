//! Property tests with random drains, rebalances and leader changes.

use mesh_model::spec::{ServiceSpec, UpdateOrder};
use proptest::prelude::*;

use super::*;
use crate::testing::cases;

const NODES: u32 = 4;
const REPLICAS: usize = 6;

/// Applies one random change to the cluster. At least one node always stays active.
fn apply_random_change(cluster: &mut VirtualCluster, service: ServiceId) {
    let number = 1 + u128::from(cluster.below(NODES.into()));
    let active = |cluster: &VirtualCluster, number: u128| {
        cluster.node(node(number)).spec.availability == Availability::Active
    };
    let others = (1..=u128::from(NODES))
        .filter(|other| *other != number && active(cluster, *other))
        .count();
    let availability = match cluster.below(10) {
        0..=2 if others > 0 => Availability::Drain,
        3 if others > 0 => Availability::Pause,
        4..=6 => Availability::Active,
        7 => return cluster.new_leader(),
        _ => {
            let parallelism = 1 + u32::try_from(cluster.below(3)).unwrap();
            return cluster.rebalance_service(service, parallelism).unwrap();
        }
    };
    cluster
        .update_node(node(number), |spec| spec.availability = availability)
        .unwrap();
}

/// Runs the cluster for a random time. Every millisecond, asserts that no replica slot of `service` has more than
/// `max_per_slot` live tasks. If `order` is start-first, also asserts that all replicas are running.
fn watch(cluster: &mut VirtualCluster, service: ServiceId, order: UpdateOrder, max_per_slot: usize) {
    for _ in 0..cluster.below(120) {
        cluster.run_for(Duration::from_millis(1));
        let mut places: BTreeMap<u32, usize> = BTreeMap::new();
        for task in cluster.live(service) {
            *places.entry(task.slot).or_default() += 1;
        }
        assert!(
            places.values().all(|tasks| *tasks <= max_per_slot),
            "{:#?}",
            cluster.live(service)
        );
        if order == UpdateOrder::StartFirst {
            assert!(
                cluster.running(service) >= REPLICAS,
                "{:#?}",
                cluster.live(service)
            );
        }
    }
}

fn run(seed: u64, order: UpdateOrder, loss: u64) {
    let mut cluster = VirtualCluster::new(NODES, seed);
    let mut spec: ServiceSpec = service_spec("web", u32::try_from(REPLICAS).unwrap());
    spec.update.order = order;
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, REPLICAS);
    cluster.loss = loss;
    // `max_per_slot` is the maximum number of live tasks per replica. Allow more tasks if Raft proposals can fail. A
    // proposal that is reported as failed may still be applied, so the leader may replace a task twice.
    let max_per_slot = if loss > 0 { 4 } else { 2 };
    for _ in 0..30 {
        apply_random_change(&mut cluster, service);
        watch(&mut cluster, service, order, max_per_slot);
    }
    cluster.loss = 0;
    for number in 1..=u128::from(NODES) {
        cluster
            .update_node(node(number), |spec| spec.availability = Availability::Active)
            .unwrap();
    }
    cluster.run_for(secs(2));
    converge(&mut cluster, service, REPLICAS);
    cluster.rebalance_service(service, 2).unwrap();
    let even = |cluster: &VirtualCluster| cluster.store.service(service).unwrap().rebalance.is_none();
    cluster
        .run_until(secs(30), even)
        .expect("the rebalance should finish");
    converge(&mut cluster, service, REPLICAS);
    assert_eq!(slots(&cluster, service), (1..=6).collect::<Vec<_>>());
    let mut spread: Vec<_> = by_node(&cluster, service).into_values().collect();
    spread.sort_unstable();
    assert_eq!(spread, [1, 1, 2, 2]);
    for slot in 1..=6 {
        assert!(
            cluster.store.slot_tasks(service, slot).count() <= 5,
            "task history should stay within its limit"
        );
    }
    cluster.run_for(secs(2));
    cluster.check_assignments();
}

proptest! {
    #![proptest_config(cases(24))]

    #[test]
    fn all_replicas_stay_running_while_tasks_move_in_start_first_order(seed: u64) {
        run(seed, UpdateOrder::StartFirst, 0);
    }

    #[test]
    fn service_with_stop_first_order_converges_after_random_changes(seed: u64) {
        run(seed, UpdateOrder::StopFirst, 0);
    }

    #[test]
    fn replicas_stay_running_if_raft_proposals_fail_while_tasks_move(seed: u64) {
        run(seed, UpdateOrder::StartFirst, 20);
    }
}
