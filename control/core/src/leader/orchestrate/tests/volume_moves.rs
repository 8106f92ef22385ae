//! Tests of how the leader moves volumes between nodes. The tests decide when each step of a move ends.

use mesh_model::object::{MovePhase, VolumeSet};

use super::volumes::{on_crowded_node, only, set_env, with_volume};
use super::*;
use crate::command::{move_volume, record_volume};
use crate::leader::orchestrate::recovery::waits_for_node_recovery;

fn set(cluster: &VirtualCluster) -> VolumeSet {
    let [set] = <[_; 1]>::try_from(cluster.store.volume_sets().collect::<Vec<_>>()).unwrap();
    VolumeSet::clone(set)
}

fn phase(cluster: &VirtualCluster) -> Option<MovePhase> {
    set(cluster).transfer.map(|transfer| transfer.phase)
}

fn fail_step(cluster: &mut VirtualCluster, error: &str) {
    cluster.end_move_step(&set(cluster), Some(error.to_owned()));
}

/// Runs the cluster for `span`. Panics if a task that mounts the volume runs on a node without the current data, or
/// runs during the `Syncing` phase.
fn run_checked(cluster: &mut VirtualCluster, span: Duration) {
    let is_unsafe = |cluster: &VirtualCluster| {
        let set = set(cluster);
        let started = |task: &Task| (TaskState::Starting..=TaskState::Running).contains(&task.status.state);
        let mut running = cluster
            .store
            .tasks()
            .filter(|task| set.is_mounted_by(task) && started(task));
        running.any(|task| task.node != Some(set.node) || phase(cluster) == Some(MovePhase::Syncing))
    };
    assert_eq!(cluster.run_until(span, is_unsafe), None, "{:?}", set(cluster));
    cluster.run_for(Duration::from_millis(1));
}

/// Advances the volume move until it reaches the phase `wanted`, or until it has ended if `wanted` is `None`.
fn advance_to(cluster: &mut VirtualCluster, wanted: Option<MovePhase>) {
    for _ in 0..12 {
        run_checked(cluster, secs(3));
        match phase(cluster) {
            current if current == wanted => return,
            _ => cluster.end_move_step(&set(cluster), None),
        }
    }
    panic!("the move did not reach {wanted:?}: {:?}", set(cluster));
}

pub(super) fn complete_moves(cluster: &mut VirtualCluster) {
    advance_to(cluster, None);
}

fn drain(cluster: &mut VirtualCluster, node: NodeId) {
    cluster
        .update_node(node, |spec| spec.availability = Availability::Drain)
        .unwrap();
}

#[track_caller]
fn assert_runs_with_data(cluster: &VirtualCluster, service: ServiceId) -> NodeId {
    let task = only(cluster, service);
    assert_eq!(
        (task.node, task.status.state),
        (Some(set(cluster).node), TaskState::Running)
    );
    set(cluster).node
}

#[test]
fn task_on_drained_node_runs_until_its_volume_is_copied() {
    for loss in [0, 30] {
        let (mut cluster, service, home) = on_crowded_node(with_volume(1));
        let before = only(&cluster, service);
        cluster.loss = loss;
        drain(&mut cluster, home);
        run_checked(&mut cluster, secs(60));
        assert_eq!(
            (only(&cluster, service).id, phase(&cluster)),
            (before.id, Some(MovePhase::Copying))
        );
        for step in [Some(MovePhase::Syncing), Some(MovePhase::Finishing), None] {
            cluster.new_leader();
            advance_to(&mut cluster, step);
        }
        run_checked(&mut cluster, secs(10));
        assert_ne!(assert_runs_with_data(&cluster, service), home);
    }
}

#[test]
fn volume_move_stops_task_only_after_replacement_is_prepared() {
    let (mut cluster, service, home) = on_crowded_node(with_volume(1));
    let before = only(&cluster, service);
    cluster.set_behaviour(Behaviour {
        step: secs(30),
        ..Behaviour::default()
    });
    drain(&mut cluster, home);
    advance_to(&mut cluster, Some(MovePhase::Stopping));
    run_checked(&mut cluster, secs(20));
    assert!(cluster.store.task(before.id).unwrap().should_run());
}

#[test]
fn task_runs_on_drained_node_if_volume_move_fails() {
    for step in [MovePhase::Copying, MovePhase::Syncing] {
        for is_rejected in [false, true] {
            let (mut cluster, service, home) = on_crowded_node(with_volume(1));
            drain(&mut cluster, home);
            advance_to(&mut cluster, Some(step));
            if is_rejected {
                fail_step(&mut cluster, "no space");
            } else {
                cluster.silence(set(&cluster).transfer.unwrap().to);
                cluster
                    .run_until(secs(30), |cluster| phase(cluster) == Some(MovePhase::Finishing))
                    .unwrap();
            }
            advance_to(&mut cluster, None);
            assert_eq!(
                assert_runs_with_data(&cluster, service),
                home,
                "{step:?} {is_rejected}"
            );
            assert!(set(&cluster).error.is_some());
            advance_to(&mut cluster, Some(MovePhase::Syncing));
            complete_moves(&mut cluster);
            assert_ne!(
                assert_runs_with_data(&cluster, service),
                home,
                "the move should be retried"
            );
        }
    }
}

#[test]
fn task_waits_if_source_node_goes_down_during_volume_move() {
    for step in [None, Some(MovePhase::Copying), Some(MovePhase::Syncing)] {
        let (mut cluster, service, home) = on_crowded_node(with_volume(1));
        if step.is_some() {
            drain(&mut cluster, home);
            advance_to(&mut cluster, step);
        }
        cluster.silence(home);
        run_checked(&mut cluster, secs(30));
        drain(&mut cluster, home);
        run_checked(&mut cluster, secs(600));
        assert!(
            waits_for_node_recovery(&cluster.store, &only(&cluster, service)),
            "{step:?}"
        );
        cluster.resume(home);
        advance_to(&mut cluster, Some(MovePhase::Syncing));
        complete_moves(&mut cluster);
        assert_ne!(assert_runs_with_data(&cluster, service), home);
    }
}

#[test]
fn constraint_change_moves_volume_before_update_proceeds() {
    let (mut cluster, service, home) = on_crowded_node(with_volume(1));
    let constraints = vec![format!("node.id != {home}").parse().unwrap()];
    cluster
        .update_service(service, |spec| spec.task.placement.constraints = constraints)
        .unwrap();
    advance_to(&mut cluster, Some(MovePhase::Syncing));
    set_env(&mut cluster, service, "A=1");
    complete_moves(&mut cluster);
    run_checked(&mut cluster, secs(30));
    assert_ne!(assert_runs_with_data(&cluster, service), home);
    assert_eq!(only(&cluster, service).spec.container.env, ["A=1"]);
}

#[test]
fn volume_with_node_scope_does_not_move_while_two_tasks_share_it() {
    let mut spec = with_volume(1);
    super::volume_scopes::set_scope(&mut spec, "node");
    let (mut cluster, service, home) = on_crowded_node(spec);
    let mut sidecar = with_volume(1);
    sidecar.name = "sidecar".parse().unwrap();
    sidecar.task.placement.constraints = vec![format!("node.id == {home}").parse().unwrap()];
    let sidecar = cluster.create_service(sidecar).unwrap();
    converge(&mut cluster, sidecar, 1);
    drain(&mut cluster, home);
    run_checked(&mut cluster, secs(60));
    assert!(
        set(&cluster)
            .error
            .unwrap()
            .ends_with("share it; stop all but one of them")
    );
    assert_eq!(
        (assert_runs_with_data(&cluster, service), phase(&cluster)),
        (home, None)
    );
    cluster.remove_service(sidecar).unwrap();
    complete_moves(&mut cluster);
    assert_ne!(assert_runs_with_data(&cluster, service), home);
}

#[test]
fn volume_move_does_not_overwrite_volume_with_same_name() {
    let mut cluster = VirtualCluster::new(2, 7);
    let service = cluster.create_service(with_volume(2)).unwrap();
    converge(&mut cluster, service, 2);
    drain(&mut cluster, NodeId::from_bits(2));
    cluster.run_for(secs(60));
    let errors: Vec<_> = cluster
        .store
        .volume_sets()
        .filter_map(|set| set.error.clone())
        .collect();
    assert_eq!(
        errors,
        ["every suitable node has a different volume with the same name; remove one of those volumes"]
    );
    assert_eq!(cluster.running(service), 2);
}

#[test]
fn recreated_service_reuses_volume_after_old_task_stops() {
    let (mut cluster, service, home) = on_crowded_node(with_volume(1));
    cluster.agent(home).behaviour = Behaviour {
        stop: secs(20),
        ..Behaviour::default()
    };
    cluster.remove_service(service).unwrap();
    let service = cluster.create_service(with_volume(1)).unwrap();
    cluster.run_for(secs(10));
    assert_eq!(cluster.running(service), 0, "the old task still uses the volume");
    cluster.run_for(secs(20));
    assert_eq!(assert_runs_with_data(&cluster, service), home);
}

#[test]
fn service_created_during_volume_move_starts_on_target_node() {
    for to in [2, 3].map(NodeId::from_bits) {
        let (mut cluster, from) = (VirtualCluster::new(3, 7), NodeId::from_bits(1));
        let recorded = record_volume(
            &cluster.store,
            "data-1",
            from,
            |_| true,
            cluster.now,
            &mut cluster.entropy,
        );
        cluster.commit(&recorded).unwrap();
        let (_, moved) = move_volume(
            &cluster.store,
            "data-1",
            (from, to),
            cluster.now,
            &mut cluster.entropy,
        )
        .unwrap();
        cluster.commit(&moved).unwrap();
        let mut spec = with_volume(1);
        spec.task.container.options.mounts = vec![crate::testing::volume("data-{{.Task.Slot}}")];
        advance_to(&mut cluster, Some(MovePhase::Syncing));
        let service = cluster.create_service(spec).unwrap();
        complete_moves(&mut cluster);
        assert_eq!(assert_runs_with_data(&cluster, service), to);
    }
}

#[test]
fn failed_volume_move_restarts_task_on_old_node_despite_constraint() {
    let (mut cluster, service, home) = on_crowded_node(with_volume(1));
    let constraints = vec![format!("node.id != {home}").parse().unwrap()];
    cluster
        .update_service(service, |spec| spec.task.placement.constraints = constraints)
        .unwrap();
    advance_to(&mut cluster, Some(MovePhase::Syncing));
    fail_step(&mut cluster, "no space");
    complete_moves(&mut cluster);
    assert_eq!(assert_runs_with_data(&cluster, service), home);
}

#[test]
fn task_starts_on_node_where_its_deleted_volume_was_restored() {
    let (mut cluster, service, home) = on_crowded_node(with_volume(1));
    cluster.scale_service(service, 0).unwrap();
    cluster.run_for(secs(10));
    let other = cluster
        .store
        .nodes()
        .map(|node| node.id)
        .find(|node| *node != home)
        .unwrap();
    cluster.disk(home).copies.clear();
    cluster.disk(other).get_or_create("data");
    let restored = record_volume(
        &cluster.store,
        "data",
        other,
        |_| false,
        cluster.now,
        &mut cluster.entropy,
    );
    cluster.commit(&restored).unwrap();
    cluster.scale_service(service, 1).unwrap();
    cluster.run_for(secs(10));
    assert_eq!(assert_runs_with_data(&cluster, service), other);
}

#[test]
fn replica_uses_restored_volume_after_its_node_is_removed() {
    let mut cluster = VirtualCluster::new(4, 7);
    let service = cluster.create_service(with_volume(2)).unwrap();
    converge(&mut cluster, service, 2);
    let node_of = |cluster: &VirtualCluster, slot| {
        cluster
            .live(service)
            .iter()
            .find(|task| task.slot == slot)
            .unwrap()
            .node
            .unwrap()
    };
    let (first, lost) = (node_of(&cluster, 1), node_of(&cluster, 2));
    let other = cluster
        .store
        .nodes()
        .map(|node| node.id)
        .find(|node| ![first, lost].contains(node))
        .unwrap();
    // Put nine tasks on the node that gets the restored volume. If the scheduler ignored the volume, it would choose
    // the remaining empty node.
    let mut crowd = service_spec("crowd", 9);
    crowd.task.placement.constraints = vec![format!("node.id == {other}").parse().unwrap()];
    cluster.create_service(crowd).unwrap();
    cluster.silence(lost);
    cluster.run_for(secs(60));
    let restored = record_volume(
        &cluster.store,
        "data",
        other,
        |_| true,
        cluster.now,
        &mut cluster.entropy,
    );
    cluster.commit(&restored).unwrap();
    cluster.remove_node(lost, true).unwrap();
    cluster.run_for(secs(30));
    assert_eq!(node_of(&cluster, 2), other);
}

#[test]
fn failed_volume_move_is_retried_with_another_target_node() {
    let (mut cluster, _, home) = on_crowded_node(with_volume(1));
    drain(&mut cluster, home);
    let targets = [(); 2].map(|()| {
        cluster
            .run_until(secs(60), |cluster| phase(cluster) == Some(MovePhase::Copying))
            .unwrap();
        let target = set(&cluster).transfer.unwrap().to;
        fail_step(&mut cluster, "full");
        complete_moves(&mut cluster);
        target
    });
    assert_ne!(targets[0], targets[1]);
}

#[test]
fn recreated_service_prefers_restored_volume_over_original_volume() {
    let (mut cluster, service, home) = on_crowded_node(with_volume(1));
    cluster.remove_service(service).unwrap();
    cluster.run_for(secs(10));
    let other = cluster
        .store
        .nodes()
        .map(|node| node.id)
        .find(|node| *node != home)
        .unwrap();
    let restored = record_volume(
        &cluster.store,
        "data",
        other,
        |_| true,
        cluster.now,
        &mut cluster.entropy,
    );
    cluster.commit(&restored).unwrap();
    let service = cluster.create_service(with_volume(1)).unwrap();
    cluster.run_for(secs(10));
    assert_eq!(only(&cluster, service).node, Some(other));
}

#[test]
fn volume_move_waits_while_target_downloads_image() {
    let (mut cluster, service, home) = on_crowded_node(with_volume(1));
    cluster.set_behaviour(Behaviour {
        step: secs(5),
        ..Behaviour::default()
    });
    drain(&mut cluster, home);
    advance_to(&mut cluster, Some(MovePhase::Copying));
    cluster.end_move_step(&set(&cluster), None);
    let is_downloading = |task: &Task| task.status.cause == Some(mesh_model::object::TaskCause::Downloading);
    cluster
        .run_until(secs(30), |cluster| {
            cluster.live(service).iter().any(is_downloading)
        })
        .unwrap();
    run_checked(&mut cluster, secs(30));
    assert_eq!(
        (phase(&cluster), set(&cluster).error),
        (Some(MovePhase::Syncing), None)
    );
}

#[test]
fn volume_move_error_omits_task_error() {
    let (mut cluster, _, home) = on_crowded_node(with_volume(1));
    let breaks = Some((TaskState::Preparing, TaskState::Failed));
    cluster.set_behaviour(Behaviour {
        breaks,
        ..Behaviour::default()
    });
    drain(&mut cluster, home);
    advance_to(&mut cluster, Some(MovePhase::Copying));
    cluster.end_move_step(&set(&cluster), None);
    cluster
        .run_until(secs(30), |cluster| set(cluster).error.is_some())
        .unwrap();
    let error = set(&cluster).error.unwrap();
    let failed = cluster
        .store
        .tasks()
        .find(|task| task.status.state == TaskState::Failed)
        .unwrap();
    assert!(
        error.contains("cannot start on") && !error.contains(&failed.status.err),
        "{error}"
    );
}

#[test]
fn drain_tries_each_node_on_which_task_fails_only_once() {
    let mut cluster = super::volume_scopes::cluster();
    let service = cluster.create_service(with_volume(1)).unwrap();
    converge(&mut cluster, service, 1);
    let home = set(&cluster).node;
    let breaks = Some((TaskState::Starting, TaskState::Failed));
    cluster.set_behaviour(Behaviour {
        breaks,
        ..Behaviour::default()
    });
    cluster.agent(home).behaviour = Behaviour::default();
    drain(&mut cluster, home);
    cluster.run_for(secs(600));
    let task = only(&cluster, service).id;
    cluster.run_for(secs(3600));
    assert_eq!(
        (
            only(&cluster, service).id,
            assert_runs_with_data(&cluster, service)
        ),
        (task, home)
    );
    assert!(set(&cluster).error.unwrap().contains("on any other node"));

    cluster.set_behaviour(Behaviour::default());
    set_env(&mut cluster, service, "FIXED=1");
    cluster.run_for(secs(600));
    assert_ne!(assert_runs_with_data(&cluster, service), home);
}
