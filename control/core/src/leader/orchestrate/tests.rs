//! Tests of scaling replicated services on virtual time, and helpers shared by the submodules.

mod attachments;
mod dependencies;
mod global;
mod jobs;
mod kept_volumes;
mod local_data;
mod moves;
mod nodes;
mod outages;
mod placer;
mod random;
mod rebalance;
mod restarts;
mod states;
mod surveys;
mod templates;
mod until_exit;
mod update;
mod volume_identity;
mod volume_moves;
mod volume_scopes;
mod volumes;

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::object::{Task, TaskState};
use mesh_model::spec::{Availability, RestartCondition, ServiceMode};

use crate::testing::{Behaviour, VirtualCluster, join_request, service_spec};

const SOON: Duration = Duration::from_secs(2);

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn node(number: u128) -> NodeId {
    NodeId::from_bits(number)
}

/// Creates a cluster with a service `web`, and runs the simulation until all `replicas` of the service are running.
/// `nodes` is the number of nodes.
fn running(nodes: u32, replicas: u32) -> (VirtualCluster, ServiceId) {
    let mut cluster = VirtualCluster::new(nodes, 7);
    let service = cluster.create_service(service_spec("web", replicas)).unwrap();
    converge(&mut cluster, service, replicas as usize);
    (cluster, service)
}

fn converge(cluster: &mut VirtualCluster, service: ServiceId, tasks: usize) -> Duration {
    let done =
        |cluster: &VirtualCluster| cluster.running(service) == tasks && cluster.live(service).len() == tasks;
    cluster
        .run_until(secs(60), done)
        .unwrap_or_else(|| panic!("{tasks} tasks: {:#?}", cluster.live(service)))
}

fn by_node(cluster: &VirtualCluster, service: ServiceId) -> BTreeMap<NodeId, usize> {
    let mut nodes = BTreeMap::new();
    for task in cluster.live(service) {
        *nodes.entry(task.node.unwrap()).or_default() += 1;
    }
    nodes
}

fn slots(cluster: &VirtualCluster, service: ServiceId) -> Vec<u32> {
    let mut slots: Vec<_> = cluster.live(service).iter().map(|task| task.slot).collect();
    slots.sort_unstable();
    slots
}

/// Makes the fake agent on the task's node end `task`. `state` is the task's final state.
fn end(cluster: &mut VirtualCluster, task: &Task, state: TaskState) {
    let now = cluster.now;
    cluster.agent(task.node.unwrap()).end(task.id, state, now);
}

fn ids(tasks: &[Task]) -> Vec<TaskId> {
    tasks.iter().map(|task| task.id).collect()
}

#[test]
fn replicas_are_spread_evenly_across_nodes() {
    let (cluster, service) = running(3, 7);
    assert_eq!(slots(&cluster, service), [1, 2, 3, 4, 5, 6, 7]);
    let mut counts: Vec<_> = by_node(&cluster, service).into_values().collect();
    counts.sort_unstable();
    assert_eq!(counts, [2, 2, 3]);
    assert_eq!(cluster.conflicts, 0);
    cluster.check_assignments();
}

#[test]
fn scale_up_uses_lowest_free_slot_numbers() {
    let (mut cluster, service) = running(3, 4);
    let before = ids(&cluster.live(service));
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 2 }
        })
        .unwrap();
    converge(&mut cluster, service, 2);
    let kept = slots(&cluster, service);
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 5 }
        })
        .unwrap();
    converge(&mut cluster, service, 5);
    assert_eq!(slots(&cluster, service), [1, 2, 3, 4, 5]);
    let stayed = cluster
        .live(service)
        .into_iter()
        .filter(|task| before.contains(&task.id))
        .map(|task| task.slot);
    assert_eq!(
        stayed.collect::<Vec<_>>(),
        kept,
        "the remaining tasks should be unchanged"
    );
}

#[test]
fn nodes_with_most_tasks_lose_tasks_first_when_scaling_down() {
    let (mut cluster, service) = running(2, 4);
    // Add a third node and pause the other two. When the service is scaled up below, all four new tasks are then placed
    // on the third node.
    cluster.join(join_request(3)).unwrap();
    cluster.run_for(secs(1));
    for number in [1, 2] {
        cluster
            .update_node(node(number), |spec| spec.availability = Availability::Pause)
            .unwrap();
    }
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 8 }
        })
        .unwrap();
    converge(&mut cluster, service, 8);
    assert_eq!(
        by_node(&cluster, service).into_values().collect::<Vec<_>>(),
        [2, 2, 4]
    );
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 6 }
        })
        .unwrap();
    converge(&mut cluster, service, 6);
    assert_eq!(
        by_node(&cluster, service).into_values().collect::<Vec<_>>(),
        [2, 2, 2]
    );
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 3 }
        })
        .unwrap();
    converge(&mut cluster, service, 3);
    assert_eq!(
        by_node(&cluster, service).into_values().collect::<Vec<_>>(),
        [1, 1, 1]
    );
}

#[test]
fn scale_down_removes_starting_tasks_first() {
    let (mut cluster, service) = running(1, 2);
    cluster.set_behaviour(Behaviour {
        step: secs(60),
        ..Behaviour::default()
    });
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 4 }
        })
        .unwrap();
    cluster.run_for(secs(1));
    assert_eq!(cluster.running(service), 2);
    let running: Vec<_> = cluster
        .live(service)
        .into_iter()
        .filter(|task| task.status.state == TaskState::Running)
        .collect();
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 2 }
        })
        .unwrap();
    cluster.run_for(secs(1));
    assert_eq!(ids(&cluster.live(service)), ids(&running));
}

#[test]
fn scale_down_removes_unassigned_tasks_first() {
    let mut cluster = VirtualCluster::new(1, 3);
    let mut spec = service_spec("web", 3);
    spec.task.placement.max_replicas_per_node = 1;
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    let placed: Vec<_> = cluster
        .live(service)
        .into_iter()
        .filter(|task| task.node.is_some())
        .collect();
    assert_eq!(placed.len(), 1);
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 1 }
        })
        .unwrap();
    converge(&mut cluster, service, 1);
    assert_eq!(ids(&cluster.live(service)), ids(&placed));
    assert_eq!(
        cluster.store.service_tasks(service).count(),
        1,
        "unassigned tasks should be deleted immediately"
    );
}

#[test]
fn scale_down_breaks_ties_by_removing_highest_slot_number() {
    let (mut cluster, service) = running(2, 4);
    let pairs = by_node(&cluster, service).into_values().collect::<Vec<_>>();
    assert_eq!(pairs, [2, 2]);
    let mut second: Vec<u32> = Vec::new();
    for number in [1, 2] {
        let slots = cluster
            .live(service)
            .into_iter()
            .filter(|task| task.node == Some(node(number)));
        second.extend(slots.map(|task| task.slot).max());
    }
    cluster.scale_service(service, 3).unwrap();
    converge(&mut cluster, service, 3);
    let gone = second.iter().max().unwrap();
    assert_eq!(
        slots(&cluster, service),
        (1..=4).filter(|slot| slot != gone).collect::<Vec<_>>()
    );
}

#[test]
fn scaling_to_zero_deletes_all_tasks() {
    let (mut cluster, service) = running(2, 3);
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 0 }
        })
        .unwrap();
    cluster.run_for(SOON);
    assert_eq!(cluster.store.service_tasks(service).count(), 0);
    cluster.check_assignments();
}

#[test]
fn removing_service_deletes_tasks_and_history() {
    let (mut cluster, service) = running(2, 3);
    let first = cluster.live(service)[0].clone();
    end(&mut cluster, &first, TaskState::Failed);
    cluster.run_for(SOON);
    assert_eq!(cluster.store.service_tasks(service).count(), 4);
    cluster.remove_service(service).unwrap();
    let desired: Vec<_> = cluster
        .store
        .service_tasks(service)
        .map(|task| task.status.state)
        .collect();
    assert_eq!(
        desired.len(),
        4,
        "tasks should not be deleted together with the service"
    );
    cluster
        .run_until(SOON, |cluster| cluster.store.task_count() == 0)
        .unwrap();
    cluster.check_assignments();
}

#[test]
fn no_transaction_conflict_occurs_when_service_is_scaled() {
    let mut cluster = VirtualCluster::new(5, 5);
    let net = cluster
        .create_network(crate::testing::network_spec("net"))
        .unwrap();
    let mut spec = service_spec("web", 60);
    spec.task.networks = vec![mesh_model::spec::NetworkAttachment {
        network: net,
        aliases: Vec::new(),
    }];
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 60);
    for replicas in [10, 90, 0, 200] {
        cluster
            .update_service(service, |spec| spec.mode = ServiceMode::Replicated { replicas })
            .unwrap();
        cluster.run_for(secs(3));
        assert_eq!(cluster.running(service), replicas as usize);
    }
    assert_eq!(
        cluster.conflicts, 0,
        "no batch should conflict without concurrent writes"
    );
}

#[test]
fn leader_starts_1000_tasks_quickly_and_with_few_raft_entries() {
    let mut cluster = VirtualCluster::new(100, 5);
    let entries = cluster.applied;
    let service = cluster.create_service(service_spec("web", 1000)).unwrap();
    let took = converge(&mut cluster, service, 1000);
    assert!(by_node(&cluster, service).into_values().all(|tasks| tasks == 10));
    assert!(took < secs(2), "{took:?} of virtual time");
    let (entries, per_task) = (cluster.applied - entries, cluster.leader_work / 1000);
    assert!(
        entries <= 150,
        "{entries} log entries for 1000 tasks of seven states each"
    );
    assert!(per_task <= 200, "{per_task} steps per task");
    cluster.check_assignments();
}
