//! Tests that a task waits unless exactly one node has the current copy of its volume.

use mesh_model::object::CopyState;

use super::volume_scopes::{cluster, mounting, on};
use super::volumes::{only, with_volume};
use super::*;
use crate::command::use_volume;
use crate::features::data::{VolumeObstacle, blocked_volumes};
use crate::testing::join_request;

const HOME: NodeId = NodeId::from_bits(2);

/// Starts the service `db` on the worker `HOME`, without constraints, and writes 7 to its volume.
fn database() -> (VirtualCluster, ServiceId) {
    let mut cluster = cluster();
    let db = cluster.create_service(on(HOME, with_volume(1))).unwrap();
    converge(&mut cluster, db, 1);
    cluster.disk(HOME).get("data").unwrap().data = 7;
    cluster
        .update_service(db, |spec| spec.task.placement.constraints.clear())
        .unwrap();
    (cluster, db)
}

/// Lets the cluster settle, and returns the node of the running task and the data in its volume.
#[track_caller]
fn settled(cluster: &mut VirtualCluster, db: ServiceId) -> (NodeId, u64) {
    cluster.run_for(secs(60));
    let task = only(cluster, db);
    assert_eq!(task.status.state, TaskState::Running, "{}", task.status.err);
    (
        task.node.unwrap(),
        cluster.disk(task.node.unwrap()).get("data").unwrap().data,
    )
}

#[track_caller]
fn assert_waits(cluster: &mut VirtualCluster, db: ServiceId, obstacle: VolumeObstacle, text: &str) {
    cluster.run_for(secs(60));
    let task = only(cluster, db);
    assert!(
        task.status.state == TaskState::Pending && task.status.err.contains(text),
        "{:?}",
        task.status
    );
    assert_eq!(blocked_volumes(&cluster.store), [("data", obstacle)]);
}

fn choose(cluster: &mut VirtualCluster, node: Option<NodeId>) {
    let chosen = use_volume(&cluster.store, "data", node, cluster.now, &mut cluster.entropy).unwrap();
    cluster.commit(&chosen).unwrap();
}

fn drain_home(cluster: &mut VirtualCluster, db: ServiceId) -> NodeId {
    cluster
        .update_node(HOME, |spec| spec.availability = Availability::Drain)
        .unwrap();
    let (target, _) = settled(cluster, db);
    cluster
        .update_node(HOME, |spec| spec.availability = Availability::Active)
        .unwrap();
    cluster.disk(target).get("data").unwrap().data = 8;
    target
}

#[test]
fn task_waits_until_removed_node_joins_again() {
    let (mut cluster, db) = database();
    cluster.silence(HOME);
    cluster.run_for(secs(30));
    let refusal = cluster.remove_node(HOME, false).unwrap_err().to_string();
    assert!(
        refusal.starts_with("node n2 has the only current copy of these volumes: data;"),
        "{refusal}"
    );
    cluster.remove_node(HOME, true).unwrap();
    assert_waits(
        &mut cluster,
        db,
        VolumeObstacle::Missing,
        "has no current copy, and was last on n2",
    );
    let rejoined = cluster.rejoin(HOME, join_request(4));
    assert_eq!(settled(&mut cluster, db), (rejoined, 7));
}

#[test]
fn restored_cluster_follows_volume_that_moved_after_backup() {
    let (mut cluster, db) = database();
    let backup = cluster.store.clone();
    let target = drain_home(&mut cluster, db);
    cluster.restore(&backup);
    assert_eq!(settled(&mut cluster, db), (target, 8));
}

#[test]
fn volume_starts_empty_only_after_explicit_command() {
    let (mut cluster, db) = database();
    assert!(use_volume(&cluster.store, "data", None, cluster.now, &mut cluster.entropy).is_err());
    cluster.scale_service(db, 0).unwrap();
    cluster.run_for(SOON);
    cluster.disk(HOME).copies.clear();
    cluster.run_for(secs(10));
    cluster.scale_service(db, 1).unwrap();
    assert_waits(
        &mut cluster,
        db,
        VolumeObstacle::Missing,
        "meshctl volume use --empty data",
    );
    choose(&mut cluster, None);
    let (node, data) = settled(&mut cluster, db);
    assert_eq!(data, 0);

    cluster.disk(node).get("data").unwrap().data = 9;
    cluster.scale_service(db, 0).unwrap();
    cluster.run_for(SOON);
    cluster.disk(node).remove("data");
    cluster.run_for(secs(10));
    cluster.scale_service(db, 1).unwrap();
    assert_eq!(settled(&mut cluster, db).1, 0);
}

#[test]
fn chosen_stale_copy_supersedes_copy_on_returning_node() {
    let (mut cluster, db) = database();
    cluster
        .update_node(NodeId::from_bits(1), |spec| {
            spec.availability = Availability::Pause;
        })
        .unwrap();
    let target = drain_home(&mut cluster, db);
    cluster.silence(target);
    cluster.run_for(secs(30));
    choose(&mut cluster, Some(HOME));
    assert_eq!(settled(&mut cluster, db), (HOME, 7));
    cluster.resume(target);
    assert_eq!(settled(&mut cluster, db), (HOME, 7));
    let old = cluster.disk(target).get("data").unwrap();
    assert_eq!((old.copy.state, old.data), (CopyState::Stale, 8));
}

#[test]
fn cloned_disk_blocks_next_task_but_not_running_task() {
    let (mut cluster, db) = database();
    let (running, clone) = (only(&cluster, db), NodeId::from_bits(3));
    *cluster.disk(clone) = cluster.disk(HOME).clone();
    cluster.run_for(secs(60));
    assert_eq!(only(&cluster, db).id, running.id);
    end(&mut cluster, &running, TaskState::Failed);
    assert_waits(
        &mut cluster,
        db,
        VolumeObstacle::Diverged,
        "several current copies (n2: in use; n3: in use)",
    );
    choose(&mut cluster, Some(HOME));
    assert_eq!(settled(&mut cluster, db), (HOME, 7));
}

#[test]
fn worker_cannot_plant_data_for_service_that_excludes_it() {
    let mut cluster = cluster();
    cluster
        .agent(NodeId::from_bits(3))
        .disk
        .get_or_create("data")
        .data = 666;
    cluster.run_for(secs(10));
    let db = cluster
        .create_service(on(HOME, mounting("db", 1, &["data"])))
        .unwrap();
    assert_waits(&mut cluster, db, VolumeObstacle::Missing, "(n3: in use)");
}
