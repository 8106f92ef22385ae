//! Tests of the scope of a volume, and of the services that share a volume with cluster scope.

use std::collections::BTreeSet;

use mesh_model::label::{DEPENDS_ON, SCHEDULE, VOLUME_SCOPE, VolumeScope};
use mesh_model::object::{Member, MovePhase, UpdateState};
use mesh_model::spec::{Mount, MountSource, ServiceSpec, UpdateOrder};

use super::volumes::{only, set_env, with_volume};
use super::*;
use crate::command::stack::Options;
use crate::command::{run_job, share_volume, volume_warnings};
use crate::features::data::split_volume_warning;
use crate::testing::volume;

pub(super) fn mounting(name: &str, replicas: u32, volumes: &[&str]) -> ServiceSpec {
    let mut spec = service_spec(name, replicas);
    let mount = |(index, name): (usize, &&str)| Mount {
        target: format!("/{index}"),
        ..volume(name)
    };
    spec.task.container.options.mounts = volumes.iter().enumerate().map(mount).collect();
    spec
}

pub(super) fn on(node: NodeId, mut spec: ServiceSpec) -> ServiceSpec {
    spec.task.placement.constraints = vec![format!("node.id == {node}").parse().unwrap()];
    spec
}

pub(super) fn set_scope(spec: &mut ServiceSpec, scope: &str) {
    let MountSource::Volume { labels, .. } = &mut spec.task.container.options.mounts[0].source else {
        panic!()
    };
    labels.insert(VOLUME_SCOPE.to_owned(), scope.to_owned());
}

pub(super) fn cluster() -> VirtualCluster {
    let mut cluster = VirtualCluster::new(3, 7);
    cluster.moves_volumes = true;
    cluster
}

/// Returns the node of all running tasks, after checking that `count` tasks run there and none elsewhere.
#[track_caller]
fn common_node(cluster: &VirtualCluster, count: usize) -> NodeId {
    let running = cluster
        .store
        .tasks()
        .filter(|task| task.status.state == TaskState::Running);
    let nodes: Vec<_> = running.filter_map(|task| task.node).collect();
    assert_eq!(nodes, vec![nodes[0]; count]);
    nodes[0]
}

fn scope(cluster: &VirtualCluster) -> VolumeScope {
    cluster.store.volume("data").unwrap().scope
}

#[test]
fn services_that_share_volumes_start_and_move_together() {
    let mut cluster = cluster();
    cluster
        .commit(&share_volume(&cluster.store, "files", cluster.now))
        .unwrap();
    cluster.create_service(mounting("app", 2, &["files"])).unwrap();
    cluster.create_service(mounting("db", 1, &["rows"])).unwrap();
    cluster.run_for(SOON);
    cluster
        .create_service(ServiceSpec {
            mode: ServiceMode::Global,
            ..mounting("watch", 1, &["files"])
        })
        .unwrap();
    cluster
        .create_service(mounting("both", 1, &["files", "rows"]))
        .unwrap();
    cluster.run_for(secs(30));
    let home = common_node(&cluster, 5);
    cluster.disk(home).get("rows").unwrap().data = 7;

    cluster
        .update_node(home, |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.run_for(secs(30));
    let target = common_node(&cluster, 5);
    assert_ne!(target, home);
    assert_eq!(cluster.disk(target).get("rows").unwrap().data, 7);
}

#[test]
fn job_runs_on_node_of_volume_and_delays_its_move() {
    let mut cluster = cluster();
    let db = cluster.create_service(with_volume(1)).unwrap();
    converge(&mut cluster, db, 1);
    let mode = ServiceMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 1,
    };
    let job = cluster
        .create_service(ServiceSpec {
            mode,
            ..mounting("backup", 1, &["data"])
        })
        .unwrap();
    cluster.run_for(SOON);
    let (home, task) = (common_node(&cluster, 2), only(&cluster, job));
    cluster
        .update_node(home, |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.run_for(secs(60));
    assert_eq!(
        (common_node(&cluster, 2), only(&cluster, job).id),
        (home, task.id)
    );
    end(&mut cluster, &task, TaskState::Complete);
    cluster.run_for(secs(30));
    assert_ne!(common_node(&cluster, 1), home);
}

#[test]
fn drain_moves_volume_of_scheduled_job_without_interrupting_its_start() {
    for is_starting in [false, true] {
        let mut cluster = cluster();
        let ends = Some((secs(1), TaskState::Complete));
        cluster.set_behaviour(Behaviour {
            step: secs(5),
            ends,
            ..Behaviour::default()
        });
        let mode = ServiceMode::ReplicatedJob {
            max_concurrent: 1,
            total_completions: 1,
        };
        let labels = [(SCHEDULE.into(), "manual".into())].into();
        let job = cluster
            .create_service(ServiceSpec {
                labels,
                mode,
                ..mounting("backup", 1, &["data"])
            })
            .unwrap();
        for time in [60, if is_starting { 1 } else { 60 }] {
            cluster
                .commit(&run_job(&cluster.store, job, cluster.now).unwrap().1)
                .unwrap();
            cluster.run_for(secs(time));
        }
        let home = cluster.store.volume_location("data").unwrap().node;
        cluster
            .update_node(home, |spec| spec.availability = Availability::Drain)
            .unwrap();
        cluster.run_for(secs(120));
        assert_ne!(cluster.store.volume_location("data").unwrap().node, home);
        let states: Vec<_> = cluster
            .store
            .service_tasks(job)
            .map(|task| task.status.state)
            .collect();
        assert_eq!(states, [TaskState::Complete; 2]);
    }
}

#[test]
fn deployment_moves_all_users_of_a_volume_at_once() {
    for has_dependency in [false, true] {
        let mut cluster = cluster();
        let [one, two] = [2, 3].map(NodeId::from_bits);
        let options = Options {
            stack: "shop".to_owned(),
            ..Options::default()
        };
        let deploy = |cluster: &mut VirtualCluster, db, web| {
            let mut web = on(web, mounting("web", 1, &["data"]));
            web.labels
                .extend(has_dependency.then(|| (DEPENDS_ON.to_owned(), "db:healthy".to_owned())));
            let members = [on(db, with_volume(1)), web].map(|spec| Member {
                spec,
                keeps_scale: false,
            });
            let plan = cluster.change_stack(&options, |it| it.deploy(members.into(), String::new()));
            cluster.run_for(secs(60));
            plan
        };
        deploy(&mut cluster, one, one).unwrap();
        deploy(&mut cluster, two, one).unwrap_err();
        deploy(&mut cluster, two, two).unwrap();
        assert_eq!(common_node(&cluster, 2), two);
        cluster.change_stack(&options, |it| it.roll_back(None)).unwrap();
        cluster.run_for(secs(60));
        assert_eq!(common_node(&cluster, 2), one);
    }
}

#[test]
fn conflicting_constraints_of_volume_users_are_refused() {
    let mut cluster = cluster();
    let [one, two] = [2, 3].map(NodeId::from_bits);
    let db = cluster.create_service(on(one, with_volume(1))).unwrap();
    let refusal = cluster
        .create_service(on(two, mounting("web", 1, &["data"])))
        .unwrap_err()
        .to_string();
    assert!(
        refusal.contains("services db, web on one node") && refusal.contains("mesh.scope=node"),
        "{refusal}"
    );
    converge(&mut cluster, db, 1);
    cluster
        .update_service(db, |spec| spec.task.placement.constraints.clear())
        .unwrap();
    cluster
        .create_service(on(two, mounting("web", 1, &["data"])))
        .unwrap();
    cluster.run_for(secs(30));
    assert_eq!(common_node(&cluster, 2), two);
}

#[test]
fn volume_of_several_replicas_keeps_node_scope_when_scaled() {
    let mut cluster = cluster();
    let id = cluster.create_service(with_volume(3)).unwrap();
    let notes = volume_warnings(&cluster.store, None, cluster.store.service(id).unwrap());
    assert!(
        matches!(&notes[..], [note] if note.contains("has node scope")),
        "{notes:?}"
    );
    converge(&mut cluster, id, 3);
    let refusal = cluster
        .create_service(mounting("web", 1, &["data"]))
        .unwrap_err()
        .to_string();
    assert!(refusal.contains("would not see the same files"), "{refusal}");
    cluster.scale_service(id, 1).unwrap();
    cluster.run_for(SOON);
    assert_eq!(scope(&cluster), VolumeScope::Node);
}

#[test]
fn second_writing_replica_needs_explicit_scope() {
    for (label, nodes) in [("cluster", 1), ("node", 2)] {
        let mut cluster = cluster();
        let id = cluster.create_service(with_volume(1)).unwrap();
        converge(&mut cluster, id, 1);
        let home = only(&cluster, id).node;
        let refusal = cluster.scale_service(id, 2).unwrap_err().to_string();
        assert!(
            refusal.contains("could corrupt it") && refusal.contains("{{.Task.Slot}}"),
            "{refusal}"
        );
        cluster.update_service(id, |spec| set_scope(spec, label)).unwrap();
        cluster.scale_service(id, 2).unwrap();
        cluster.run_for(secs(30));
        let live = cluster.live(id);
        assert_eq!((cluster.running(id), live[0].node), (2, home), "{label}");
        assert_eq!(
            live.iter().map(|task| task.node).collect::<BTreeSet<_>>().len(),
            nodes,
            "{label}"
        );
    }
}

#[test]
fn start_first_with_writable_volume_gets_warning() {
    let (mut cluster, mut spec) = (cluster(), with_volume(1));
    spec.update.order = UpdateOrder::StartFirst;
    let id = cluster.create_service(spec).unwrap();
    let notes = volume_warnings(&cluster.store, None, cluster.store.service(id).unwrap());
    assert!(
        matches!(&notes[..], [note] if note.contains("start-first")),
        "{notes:?}"
    );
}

#[test]
fn existing_volumes_are_neither_moved_nor_merged() {
    let mut cluster = VirtualCluster::new(3, 7);
    cluster.moves_volumes = true;
    let [two, three] = [2, 3].map(NodeId::from_bits);
    for (node, name, data) in [(two, "rows", 7), (two, "data", 8), (three, "data", 9)] {
        cluster.disk(node).get_or_create(name).data = data;
    }
    cluster.run_for(secs(30));
    cluster
        .create_service(on(two, mounting("db", 1, &["rows"])))
        .unwrap();
    cluster
        .create_service(on(two, mounting("app", 1, &["data"])))
        .unwrap();
    cluster
        .create_service(on(three, mounting("web", 1, &["data"])))
        .unwrap();
    cluster.run_for(secs(30));
    assert_eq!([two, three].map(|node| cluster.running_on(node).len()), [2, 1]);
    assert_eq!(
        [two, three].map(|node| cluster.disk(node).get("data").unwrap().data),
        [8, 9]
    );
    let rows = *cluster.disk(two).get("rows").unwrap();
    assert_eq!(
        (rows.data, rows.copy.stamp),
        (7, cluster.store.cluster_volume("rows").unwrap().stamp)
    );
    let warning = split_volume_warning(&cluster.store, cluster.store.volume("data").unwrap()).unwrap();
    assert!(
        warning.starts_with("the services app, web mount volume data"),
        "{warning}"
    );
}

#[test]
fn task_that_cannot_leave_drained_node_is_updated_in_place() {
    let mut cluster = cluster();
    let id = cluster.create_service(with_volume(3)).unwrap();
    converge(&mut cluster, id, 3);
    cluster
        .update_node(NodeId::from_bits(3), |spec| {
            spec.availability = Availability::Drain;
        })
        .unwrap();
    set_env(&mut cluster, id, "A=1");
    cluster.run_for(secs(60));
    assert!(
        cluster.running(id) == 3
            && cluster
                .live(id)
                .iter()
                .all(|task| task.spec.container.env == ["A=1"])
    );
    assert_eq!(
        cluster.store.service(id).unwrap().update.as_ref().unwrap().state,
        UpdateState::Completed
    );
}

#[test]
fn volume_moves_back_if_its_task_keeps_failing_on_target() {
    let mut cluster = cluster();
    let mut spec = with_volume(1);
    spec.task.restart.delay = secs(5);
    let id = cluster.create_service(spec).unwrap();
    converge(&mut cluster, id, 1);
    let home = only(&cluster, id).node.unwrap();
    cluster.set_behaviour(Behaviour {
        ends: Some((secs(1), TaskState::Failed)),
        ..Behaviour::default()
    });
    cluster.agent(home).behaviour = Behaviour::default();
    cluster
        .update_node(home, |spec| spec.availability = Availability::Drain)
        .unwrap();
    let set = |cluster: &VirtualCluster| cluster.store.volume_location("data").unwrap().clone();
    let is_verifying = |it: &VirtualCluster| {
        set(it)
            .transfer
            .as_ref()
            .is_some_and(|it| it.phase == MovePhase::Verifying)
    };
    cluster.run_until(secs(30), is_verifying).unwrap();
    cluster.disk(set(&cluster).node).get("data").unwrap().data = 7;
    cluster
        .run_until(secs(90), |cluster| set(cluster).transfer.is_none())
        .unwrap();
    cluster.run_for(secs(1));
    assert_eq!(
        (
            common_node(&cluster, 1),
            cluster.disk(home).get("data").unwrap().data
        ),
        (home, 7)
    );
    assert!(
        set(&cluster)
            .error
            .as_ref()
            .unwrap()
            .contains("did not become healthy")
    );
}
