//! Tests of how stored deadlines behave when the leader's clock jumps backwards or forwards.

use mesh_model::id::ServiceId;
use mesh_model::spec::ServiceSpec;

use super::*;

const EIGHTY_DAYS: Duration = Duration::from_hours(80 * 24);

/// Returns a two-node cluster that runs a service with two replicas. Advances the clock first, so that tests can set it
/// back by `EIGHTY_DAYS`.
fn cluster_with_service(change: impl FnOnce(&mut ServiceSpec)) -> (VirtualCluster, ServiceId) {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.new_leader_at(cluster.now + EIGHTY_DAYS * 2);
    let mut spec = service_spec("web", 2);
    change(&mut spec);
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    assert_eq!(cluster.running(service), 2);
    (cluster, service)
}

#[test]
fn restart_delay_is_unaffected_by_backward_clock_step() {
    let (mut cluster, service) = cluster_with_service(|spec| spec.task.restart.delay = secs(5));
    let (task, now) = (cluster.live(service)[0].clone(), cluster.now);
    cluster
        .agent(task.node.unwrap())
        .end(task.id, TaskState::Failed, now);
    cluster.run_for(Duration::from_millis(500));
    cluster.new_leader_at(cluster.now - EIGHTY_DAYS);
    let took = cluster.run_until(secs(6), |cluster| cluster.running(service) == 2);
    assert!(took.is_some_and(|took| took > secs(4)), "{took:?}");
}

#[test]
fn rolling_update_continues_after_clock_steps_back() {
    let (mut cluster, service) = cluster_with_service(|spec| spec.update.delay = secs(10));
    cluster
        .update_service(service, |spec| spec.task.force_update += 1)
        .unwrap();
    let updated = |cluster: &VirtualCluster| {
        let is_updated = |task: &&Task| task.spec.force_update == 1 && task.running_at.is_some();
        cluster.live(service).iter().filter(is_updated).count()
    };
    cluster
        .run_until(secs(60), |cluster| updated(cluster) == 1)
        .unwrap();
    cluster.run_for(secs(1));
    cluster.new_leader_at(cluster.now - EIGHTY_DAYS);
    let took = cluster.run_until(secs(60), |cluster| updated(cluster) == 2);
    assert!(took.is_some_and(|took| took >= secs(10)), "{took:?}");
    let is_complete = |cluster: &VirtualCluster| {
        cluster
            .store
            .service(service)
            .unwrap()
            .update
            .as_ref()
            .unwrap()
            .completed_at
            .is_some()
    };
    assert!(cluster.run_until(secs(60), is_complete).is_some());
}

#[test]
fn tasks_of_silent_node_are_replaced_after_clock_steps_back() {
    for announces_restart in [false, true] {
        let (mut cluster, service) = cluster_with_service(|_| {});
        if announces_restart {
            cluster.restart(node(2));
        } else {
            cluster.silence(node(2));
        }
        cluster
            .run_until(secs(5), |cluster| {
                cluster.node(node(2)).status.replace_at.is_some()
            })
            .unwrap();
        cluster.new_leader_at(cluster.now - EIGHTY_DAYS);
        let has_moved = |cluster: &VirtualCluster| {
            cluster
                .live(service)
                .iter()
                .all(|task| task.node == Some(node(1)))
        };
        let limit = if announces_restart {
            RESTART_GRACE
        } else {
            secs(10)
        };
        assert!(
            cluster.run_until(limit + SOON, has_moved).is_some(),
            "{announces_restart}"
        );
    }
}

#[test]
fn clock_step_forward_does_not_orphan_tasks() {
    let (mut cluster, _) = cluster_with_service(|_| {});
    cluster.silence(node(2));
    until(&mut cluster, 2, NodeState::Down).unwrap();
    cluster.new_leader_at(cluster.now + EIGHTY_DAYS);
    cluster.run_for(secs(60));
    let states: Vec<_> = cluster
        .store
        .node_tasks(node(2))
        .map(|task| task.status.state)
        .collect();
    assert_eq!(states, [TaskState::Running]);
}

#[test]
fn short_leader_stall_does_not_mark_nodes_down() {
    let (mut leader, _, mut entropy, now) = single_node_leader();
    assert_eq!(leader.next_stall_check(now), now + HEARTBEAT / 2);
    let actions = leader.step(Event::Wake, now + HEARTBEAT * 7 / 2, &mut entropy);
    assert_eq!(actions.propose, []);
}
