//! Tests which problems a starved node explains.

use mesh_model::object::{ContainerStatus, Health, TaskState};

use super::*;

/// Returns the problems of `cluster` while node 2 reports that it is starved.
fn listed_while_starved(cluster: &VirtualCluster) -> Vec<String> {
    let mut facts = facts(cluster);
    let starved = Problem::new(ProblemKind::NodeStarved, Severity::Advice, "is starved", "");
    report(&mut facts, 2).problems.push(starved);
    outline(&list(&facts))
}

fn fail_health_check(cluster: &mut VirtualCluster, service: ServiceId) {
    let mut task = cluster.live(service).remove(0);
    task.status.container = Some(ContainerStatus {
        pid: 1,
        health: Health::Failing,
        ..ContainerStatus::default()
    });
    let transaction = mesh_core::store::Transaction {
        at: cluster.now,
        writes: vec![mesh_core::store::Write::update(task.into())],
    };
    cluster.commit(&transaction).unwrap();
}

#[test]
fn starved_node_explains_only_its_own_failing_checks() {
    let mut cluster = VirtualCluster::new(2, 1);
    let here = start(&mut cluster, on_node("here", 1, "n2"));
    let there = start(&mut cluster, on_node("there", 1, "n1"));
    assert_eq!(listed_while_starved(&cluster), ["advice node n2 node-starved"]);
    fail_health_check(&mut cluster, here);
    fail_health_check(&mut cluster, there);
    assert_eq!(
        listed_while_starved(&cluster),
        [
            "critical node n2 node-starved > service here",
            "critical service there service-unhealthy"
        ]
    );
}

#[test]
fn starved_node_does_not_explain_exit_with_error() {
    let mut cluster = VirtualCluster::new(2, 1);
    let mut spec = on_node("web", 1, "n2");
    spec.task.restart.condition = RestartCondition::None;
    let service = start(&mut cluster, spec);
    let task = cluster.live(service).remove(0);
    let now = cluster.now;
    cluster.agent(node(2)).end(task.id, TaskState::Failed, now);
    cluster.run_for(seconds(1));
    assert_eq!(
        listed_while_starved(&cluster),
        [
            "critical service web service-unhealthy",
            "advice node n2 node-starved"
        ]
    );
}
