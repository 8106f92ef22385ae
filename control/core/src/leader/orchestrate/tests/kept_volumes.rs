//! Tests of the anonymous volumes that a service keeps, of volumes that replicas share, and of the remnants of lost data.

use mesh_model::label::{MOVE_WITHOUT_DATA, REUSE_ANONYMOUS_VOLUMES, STACK_DIALECT, VolumeScope};
use mesh_model::object::{Backups, Member};
use mesh_model::spec::ServiceSpec;
use mesh_model::time::Timestamp;

use super::surveys::start;
use super::volume_scopes::{mounting, on, set_scope};
use super::volumes::only;
use super::*;
use crate::command::stack::Options;
use crate::command::{move_volume, use_volume};
use crate::features::backups::{self, captures};
use crate::features::data;
use crate::features::data::{SwarmSign, data_at_risk};

/// Returns a cluster whose manager runs no tasks, and whose images declare a volume.
fn cluster() -> VirtualCluster {
    let mut cluster = super::surveys::cluster();
    (1..=3).for_each(|number| cluster.disk(node(number)).image_volumes.push("/data".to_owned()));
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster
}

fn labelled(mut spec: ServiceSpec, key: &str, value: &str) -> ServiceSpec {
    spec.labels.insert(key.to_owned(), value.to_owned());
    spec
}

fn db() -> ServiceSpec {
    labelled(service_spec("db", 1), REUSE_ANONYMOUS_VOLUMES, "on")
}

fn write(cluster: &mut VirtualCluster, task: &Task) {
    *cluster.disk(task.node.unwrap()).mounted(task, "/data").unwrap() = 7;
}

#[test]
fn anonymous_volume_without_writes_does_not_prevent_failover() {
    let mut cluster = cluster();
    let first = start(&mut cluster, db());
    assert_eq!(
        (
            captures(&cluster.store),
            data_at_risk(&cluster.store, first.node.unwrap())
        ),
        (vec![], vec![])
    );
    cluster.silence(first.node.unwrap());
    cluster.run_for(secs(60));
    let next = only(&cluster, first.service);
    assert!(
        next.node != first.node && next.status.state == TaskState::Running,
        "{next:#?}"
    );
    assert_eq!(cluster.store.volumes().count(), 1);
}

#[test]
fn drain_moves_a_write_that_the_node_has_not_reported() {
    let mut cluster = cluster();
    let first = start(&mut cluster, db());
    write(&mut cluster, &first);
    cluster
        .update_node(first.node.unwrap(), |spec| {
            spec.availability = Availability::Drain;
        })
        .unwrap();
    cluster.run_for(secs(60));
    let next = only(&cluster, first.service);
    assert_ne!(next.node, first.node);
    assert_eq!(
        cluster.disk(next.node.unwrap()).mounted(&next, "/data"),
        Some(&mut 7)
    );
}

#[test]
fn written_anonymous_volume_is_saved_and_awaited_until_it_is_called_disposable() {
    for (key, value) in [(REUSE_ANONYMOUS_VOLUMES, "off"), (MOVE_WITHOUT_DATA, "on")] {
        let mut cluster = cluster();
        let first = start(&mut cluster, db());
        write(&mut cluster, &first);
        cluster.run_for(secs(5));
        assert_eq!(
            data::inventory(&cluster.store)[0].to_string(),
            "anonymous volume /data of service db"
        );
        assert_eq!(captures(&cluster.store)[0].node, Ok(first.node.unwrap()));
        cluster.silence(first.node.unwrap());
        cluster.run_for(secs(120));
        assert_eq!(only(&cluster, first.service).id, first.id);

        cluster
            .update_service(first.service, |spec| *spec = labelled(db(), key, value))
            .unwrap();
        cluster.run_for(secs(60));
        assert_ne!(only(&cluster, first.service).node, first.node);
        assert_eq!(data::inventory(&cluster.store), []);
    }
}

#[test]
fn replicas_in_compose_dialect_share_a_volume_unless_the_file_suggests_swarm() {
    let deploy = |spec: ServiceSpec| {
        let mut cluster = cluster();
        let options = Options {
            stack: "shop".to_owned(),
            ..Options::default()
        };
        let members = vec![Member {
            spec,
            keeps_scale: false,
        }];
        let plan = cluster
            .change_stack(&options, |it| it.deploy(members, String::new()))
            .unwrap();
        (cluster.store.volume("data").unwrap().scope, plan.replica_volumes)
    };
    let swarm = mounting("shop_app", 2, &["data"]);
    let compose = labelled(swarm.clone(), STACK_DIALECT, "compose");
    assert_eq!(deploy(swarm), (VolumeScope::Node, vec![]));

    let (scope, shared) = deploy(compose.clone());
    assert_eq!(scope, VolumeScope::Cluster);
    let [elsewhere, there] = ["/other", "/0/"].map(|path| [path.to_owned()]);
    assert_eq!(shared[0].check(Some(SwarmSign::ImageVolumes(&elsewhere))), Ok(()));
    for sign in [
        SwarmSign::Version3,
        SwarmSign::ImageVolumes(&there),
        SwarmSign::UnknownImage,
    ] {
        assert!(
            shared[0]
                .check(Some(sign))
                .unwrap_err()
                .to_string()
                .contains("mesh.scope: node")
        );
    }
    assert!(deploy(on(node(2), compose.clone())).1[0].check(None).is_err());

    let mut chosen = compose;
    set_scope(&mut chosen, "node");
    assert_eq!(deploy(chosen), (VolumeScope::Node, vec![]));
}

#[test]
fn newest_remnant_comes_first_and_future_backup_last() {
    let mut cluster = super::surveys::cluster();
    let first = start(&mut cluster, on(node(2), mounting("db", 1, &["data"])));
    cluster
        .update_service(first.service, |spec| spec.task.placement.constraints.clear())
        .unwrap();
    let before = cluster.now;
    let ends = (node(2), node(3));
    let (_, transaction) = move_volume(&cluster.store, "data", ends, before, &mut cluster.entropy).unwrap();
    cluster.commit(&transaction).unwrap();
    cluster
        .disk(node(2))
        .left_at
        .insert("data".to_owned(), before + secs(1));
    cluster.run_for(secs(60));
    cluster.silence(node(3));
    cluster.remove_node(node(3), true).unwrap();
    cluster.run_for(secs(10));

    let mut advice = |saved_at: Timestamp| {
        let meta = cluster.store.backups().map_or_default(|it| it.meta);
        let saved = Backups {
            meta,
            saved: [("data".to_owned(), saved_at)].into(),
            ..Backups::default()
        };
        cluster
            .commit(&backups::put(&cluster.store, saved, cluster.now))
            .unwrap();
        data::remnants(&cluster.store, "data", cluster.now)
            .remove(0)
            .command
    };
    assert_eq!(advice(before), "meshctl volume use data n2");
    assert_eq!(advice(before + secs(365 * 86_400)), "meshctl volume use data n2");
    assert_eq!(advice(before + secs(30)), "meshctl backup restore --force data");
    assert!(
        use_volume(
            &cluster.store,
            "data",
            Some(node(2)),
            cluster.now,
            &mut cluster.entropy
        )
        .is_ok()
    );
}
