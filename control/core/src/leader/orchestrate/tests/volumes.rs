//! Tests of tasks with local volumes. A replacement task starts on the node that holds the volume data, unless the user
//! allows it to move without the data.

use mesh_model::label::MOVE_WITHOUT_DATA;
use mesh_model::object::UpdateState;
use mesh_model::spec::{Role, ServiceSpec, UpdateOrder};

use super::*;
use crate::command::use_volume;
use crate::leader::orchestrate::outdated::is_held_back;
use crate::leader::orchestrate::recovery::waits_for_node_recovery;
use crate::testing::volume;

pub(super) fn with_volume(replicas: u32) -> ServiceSpec {
    let mut spec = service_spec("db", replicas);
    spec.task.container.options.mounts = vec![volume("data")];
    spec
}

/// Starts a single-replica service, and then runs nine other tasks on the replica's node. The extra load makes the
/// scheduler prefer other nodes. Returns the cluster, the service and the loaded node.
pub(super) fn on_crowded_node(spec: ServiceSpec) -> (VirtualCluster, ServiceId, NodeId) {
    let mut cluster = VirtualCluster::new(3, 7);
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 1);
    let home = cluster.live(service)[0].node.unwrap();
    let mut crowd = service_spec("crowd", 9);
    crowd.task.placement.constraints = vec![format!("node.id == {home}").parse().unwrap()];
    let crowd = cluster.create_service(crowd).unwrap();
    converge(&mut cluster, crowd, 9);
    (cluster, service, home)
}

pub(super) fn only(cluster: &VirtualCluster, service: ServiceId) -> Task {
    let [task] = <[Task; 1]>::try_from(cluster.live(service)).unwrap();
    task
}

pub(super) fn set_env(cluster: &mut VirtualCluster, service: ServiceId, entry: &str) {
    cluster
        .update_service(service, |spec| spec.task.container.env = vec![entry.to_owned()])
        .unwrap();
}

/// The name of an action that causes a service's task to be replaced, and a function that performs the action.
type Trigger = (&'static str, fn(&mut VirtualCluster, ServiceId));

const REPLACEMENT_TRIGGERS: [Trigger; 6] = [
    ("update", |cluster, service| set_env(cluster, service, "A=1")),
    ("rollback", |cluster, service| {
        cluster.rollback_service(service).unwrap();
    }),
    ("force", |cluster, service| {
        cluster
            .update_service(service, |spec| spec.task.force_update += 1)
            .unwrap();
    }),
    ("a failure", |cluster, service| {
        let task = only(cluster, service);
        end(cluster, &task, TaskState::Failed);
    }),
    ("down and up", |cluster, service| {
        cluster.scale_service(service, 0).unwrap();
        cluster.run_for(secs(1));
        assert!(cluster.live(service).is_empty());
        cluster.new_leader();
        cluster.scale_service(service, 1).unwrap();
    }),
    ("down and up at once", |cluster, service| {
        cluster.scale_service(service, 0).unwrap();
        cluster.scale_service(service, 1).unwrap();
    }),
];

#[test]
fn replacement_task_starts_on_node_that_holds_the_volume() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut spec = with_volume(1);
        (spec.update.order, spec.rollback.order) = (order, order);
        let (mut cluster, service, home) = on_crowded_node(spec);
        for (trigger, act) in REPLACEMENT_TRIGGERS {
            let before = only(&cluster, service);
            act(&mut cluster, service);
            cluster.run_for(secs(10));
            let task = only(&cluster, service);
            assert_ne!(task.id, before.id, "{trigger}");
            assert_eq!(
                (task.node, task.status.state),
                (Some(home), TaskState::Running),
                "{trigger} {order:?}"
            );
        }
        assert!(
            cluster.store.service_tasks(service).count() <= 5,
            "task history should stay within its limit"
        );
        cluster.remove_service(service).unwrap();
        cluster.run_for(SOON);
        assert_eq!(
            cluster.store.service_tasks(service).count(),
            0,
            "no task should remain"
        );
    }
}

#[test]
fn old_task_is_stopped_despite_start_first_order_if_node_is_full() {
    let mut spec = with_volume(1);
    spec.update.order = UpdateOrder::StartFirst;
    spec.task.resources.reservations.memory_bytes = 5 << 30;
    let (mut cluster, service, home) = on_crowded_node(spec);
    set_env(&mut cluster, service, "A=1");
    cluster.run_for(secs(10));
    let task = only(&cluster, service);
    assert_eq!((task.node, task.status.state), (Some(home), TaskState::Running));
    assert_eq!(task.spec.container.env, ["A=1"]);
}

/// Updates a service while the node that holds one replica's volume is down. The other replicas are replaced
/// immediately. The affected replica is replaced when its node returns, and only then does the update complete.
#[test]
fn replica_is_not_updated_while_node_that_holds_its_volume_is_down() {
    let mut cluster = VirtualCluster::new(3, 7);
    let service = cluster.create_service(with_volume(3)).unwrap();
    converge(&mut cluster, service, 3);
    let homes: BTreeMap<_, _> = cluster
        .live(service)
        .into_iter()
        .map(|task| (task.slot, task.node.unwrap()))
        .collect();
    let home = homes[&1];
    cluster.silence(home);
    cluster.run_for(secs(20));
    set_env(&mut cluster, service, "A=1");
    cluster.run_for(secs(60));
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
    assert_eq!(state(&cluster), UpdateState::Updating);
    let is_new = |task: &Task| task.spec.container.env == ["A=1"];
    for task in cluster.live(service) {
        assert_eq!(
            (is_new(&task), task.node),
            (task.slot != 1, Some(homes[&task.slot]))
        );
        assert_eq!(waits_for_node_recovery(&cluster.store, &task), task.slot == 1);
    }
    cluster.resume(home);
    cluster.run_for(secs(10));
    let now: BTreeMap<_, _> = cluster
        .live(service)
        .into_iter()
        .map(|task| (task.slot, task.node.unwrap()))
        .collect();
    assert_eq!((cluster.running(service), now), (3, homes));
    assert!(cluster.live(service).iter().all(is_new));
    assert_eq!(state(&cluster), UpdateState::Completed);
}

#[test]
fn task_is_not_updated_while_node_that_holds_its_volume_is_paused() {
    let (mut cluster, service, home) = on_crowded_node(with_volume(1));
    let before = only(&cluster, service);
    cluster
        .update_node(home, |spec| spec.availability = Availability::Pause)
        .unwrap();
    assert!(!is_held_back(&cluster.store, &before));
    set_env(&mut cluster, service, "A=1");
    cluster.run_for(secs(60));
    assert_eq!(ids(&cluster.live(service)), [before.id]);
    assert!(cluster.running(service) == 1 && is_held_back(&cluster.store, &before));
    cluster
        .update_node(home, |spec| spec.availability = Availability::Active)
        .unwrap();
    cluster.run_for(secs(10));
    let task = only(&cluster, service);
    assert_eq!(
        (task.node, task.spec.container.env.as_slice()),
        (Some(home), &["A=1".to_owned()][..])
    );
    assert!(!is_held_back(&cluster.store, &task));
}

/// A node goes down during a service update, while the old task on that node is stopping. The old task is still running
/// when the node returns, so its replacement must wait for it to stop.
#[test]
fn replica_with_volume_is_not_duplicated_if_node_goes_down_during_update() {
    let mut cluster = VirtualCluster::new(3, 7);
    let service = cluster.create_service(with_volume(3)).unwrap();
    converge(&mut cluster, service, 3);
    let home = cluster
        .live(service)
        .into_iter()
        .find(|task| task.slot == 1)
        .unwrap()
        .node
        .unwrap();
    cluster.agent(home).behaviour = Behaviour {
        stop: secs(60),
        ..Behaviour::default()
    };
    set_env(&mut cluster, service, "A=1");
    cluster.run_for(secs(1));
    cluster.silence(home);
    let is_new = |task: &Task| task.spec.container.env == ["A=1"] && task.status.state == TaskState::Running;
    let updated = |cluster: &VirtualCluster| cluster.live(service).iter().filter(|task| is_new(task)).count();
    cluster
        .run_until(secs(30), |cluster| updated(cluster) == 2)
        .expect("the other slots should be updated");
    cluster.resume(home);
    let run_there = |cluster: &VirtualCluster| {
        let tasks = cluster
            .store
            .node_tasks(home)
            .filter(|task| task.service == service);
        tasks
            .filter(|task| task.status.state == TaskState::Running)
            .count()
    };
    assert_eq!(run_there(&cluster), 1, "the old task should still be running");
    assert_eq!(
        cluster.run_until(secs(90), |cluster| run_there(cluster) > 1),
        None
    );
    assert_eq!(updated(&cluster), 3);
}

/// The user actions that allow a task to leave a node that is down. The task then moves without its volume data.
const RELEASES: [Trigger; 2] = [
    ("volume use --empty", |cluster, _| {
        let emptied = use_volume(&cluster.store, "data", None, cluster.now, &mut cluster.entropy).unwrap();
        cluster.commit(&emptied).unwrap();
    }),
    ("label", |cluster, service| {
        let label = (MOVE_WITHOUT_DATA.to_owned(), "on".to_owned());
        cluster
            .update_service(service, |spec| spec.labels.extend([label]))
            .unwrap();
    }),
];

#[test]
fn user_can_move_task_off_down_node_that_holds_its_volume() {
    for (trigger, release) in RELEASES {
        for ended in [false, true] {
            let mut spec = with_volume(1);
            spec.task.placement.constraints = vec!["node.role == worker".parse().unwrap()];
            let (mut cluster, service, home) = on_crowded_node(spec);
            assert_eq!(cluster.node(home).spec.role, Role::Worker);
            if ended {
                // Pause the node that holds the volume, and make its task fail. The replacement task must run on the
                // same node, so it stays pending.
                cluster
                    .update_node(home, |spec| spec.availability = Availability::Pause)
                    .unwrap();
                let task = only(&cluster, service);
                end(&mut cluster, &task, TaskState::Failed);
                cluster.run_for(SOON);
                assert_eq!(only(&cluster, service).status.state, TaskState::Pending);
            }
            cluster.silence(home);
            cluster.run_for(secs(60));
            let task = only(&cluster, service);
            assert!(
                task.node == Some(home) && waits_for_node_recovery(&cluster.store, &task),
                "{trigger}"
            );
            release(&mut cluster, service);
            cluster.run_for(SOON);
            let task = only(&cluster, service);
            assert_eq!(task.status.state, TaskState::Running, "{trigger}, {ended}");
            assert_ne!(task.node, Some(home), "{trigger}, {ended}");
        }
    }
}

#[test]
fn new_volume_is_placed_again_if_its_node_never_creates_it() {
    let mut cluster = VirtualCluster::new(3, 7);
    let service = cluster.create_service(with_volume(1)).unwrap();
    cluster
        .run_until(SOON, |cluster| cluster.store.volume_location("data").is_some())
        .unwrap();
    let first = only(&cluster, service).node.unwrap();
    cluster.silence(first);
    cluster.run_for(secs(20));
    assert_ne!(only(&cluster, service).node, Some(first));
    assert_eq!(cluster.running(service), 1);
}

#[test]
fn scale_down_keeps_lowest_slot_on_down_node() {
    let mut cluster = VirtualCluster::new(3, 7);
    let service = cluster.create_service(with_volume(3)).unwrap();
    converge(&mut cluster, service, 3);
    let first = cluster
        .live(service)
        .into_iter()
        .find(|task| task.slot == 1)
        .unwrap();
    cluster.silence(first.node.unwrap());
    cluster.run_for(secs(20));
    cluster.scale_service(service, 2).unwrap();
    cluster.run_for(SOON);
    assert_eq!(slots(&cluster, service), [1, 2]);
}

#[test]
fn rebalance_rejects_service_with_local_volumes() {
    let mut cluster = VirtualCluster::new(2, 7);
    let service = cluster.create_service(with_volume(2)).unwrap();
    let refusal = cluster.rebalance_service(service, 1).unwrap_err().to_string();
    assert!(
        refusal.contains("service db are pinned to the nodes that have their volumes"),
        "{refusal}"
    );
    let label = (MOVE_WITHOUT_DATA.to_owned(), "on".to_owned());
    cluster
        .update_service(service, |spec| spec.labels.extend([label]))
        .unwrap();
    cluster.rebalance_service(service, 1).unwrap();
}

#[test]
fn replica_with_volume_does_not_return_to_previously_drained_node() {
    let (mut cluster, service, home) = on_crowded_node(with_volume(1));
    cluster
        .update_node(home, |spec| spec.availability = Availability::Drain)
        .unwrap();
    super::volume_moves::complete_moves(&mut cluster);
    let second = only(&cluster, service).node.unwrap();
    assert_ne!(second, home);
    cluster
        .update_node(home, |spec| spec.availability = Availability::Active)
        .unwrap();
    // The volume is now on the node `second`. Replace the task in several ways, and check that each replacement starts
    // there, even though the node `home` is active again.
    cluster.run_for(secs(10));
    for (trigger, act) in REPLACEMENT_TRIGGERS {
        act(&mut cluster, service);
        cluster.run_for(secs(10));
        assert_eq!(only(&cluster, service).node, Some(second), "{trigger}");
    }
}

#[test]
fn recreated_replica_waits_for_the_node_that_holds_its_volume() {
    for pause in [1, 60] {
        let (mut cluster, service, home) = on_crowded_node(with_volume(1));
        cluster.silence(home);
        cluster.run_for(secs(20));
        cluster.scale_service(service, 0).unwrap();
        cluster.run_for(secs(pause));
        cluster.scale_service(service, 1).unwrap();
        cluster.run_for(secs(60));
        assert_ne!(
            only(&cluster, service).status.state,
            TaskState::Running,
            "{pause}"
        );
        cluster.resume(home);
        cluster.run_for(secs(10));
        let task = only(&cluster, service);
        assert_eq!(
            (task.node, task.status.state),
            (Some(home), TaskState::Running),
            "{pause}"
        );
    }
}
