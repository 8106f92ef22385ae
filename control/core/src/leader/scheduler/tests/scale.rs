//! Tests of task placement and message counts. They are scaled-down versions of the `make bench` scenarios.

use super::*;
use crate::testing::SchedulerHarness;

/// Schedules 2,000 tasks on 100 nodes. `make bench` runs the same scenario with 200,000 tasks on 5,000 nodes.
#[test]
fn scheduler_spreads_many_services_evenly() {
    let mut cluster = SchedulerHarness::new(100);
    for number in 0..40 {
        let mut spec = service_spec(&format!("s{number}"), 50);
        spec.task.resources.reservations.memory_bytes = 16 << 20;
        cluster.add(spec);
    }
    loop {
        let decided = cluster.decide();
        if decided.is_empty() {
            break;
        }
        cluster.commit(&decided);
    }
    let on = |number: u32| cluster.store.node_tasks(node(number)).count();
    assert!((1..=100).all(|number| on(number) == 20));
}

/// The leader must send the nodes at most one incremental assignment update per started task, on average. The tasks in
/// this test are not attached to any network.
#[test]
fn leader_sends_at_most_one_assignment_update_per_started_task() {
    let mut cluster = VirtualCluster::new(100, 1);
    let before = cluster.sent;
    let service = cluster.create_service(service_spec("web", 1000)).unwrap();
    cluster
        .run_until(SOON, |cluster| cluster.running(service) == 1000)
        .unwrap();
    let increments = cluster.sent.increments - before.increments;
    assert!(increments <= 1000, "{increments} messages for a thousand tasks");
    assert_eq!(cluster.sent.full, before.full);
}
