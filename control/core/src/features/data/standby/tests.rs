//! Tests standbys and failovers on virtual time. The disks of the virtual nodes apply a round in one step, as the journals
//! of real nodes do.

use mesh_model::label::{SERVICE_STANDBY, STACK, ZONE};
use mesh_model::object::NodeState;
use mesh_model::spec::{Availability, Mount, ServiceSpec};

use super::*;
use crate::command::{Refusal, use_volume};
use crate::features::data::failover::fail_over;
use crate::testing::{VirtualCluster, service_spec, volume};

const SETTLE: Duration = Duration::from_secs(30);
const VOLUMES: [&str; 2] = ["db", "uploads"];

/// Returns a cluster with one stack, whose two services have one volume each on the returned node.
fn cluster(nodes: u32, seed: u64) -> (VirtualCluster, NodeId) {
    let mut cluster = VirtualCluster::new(nodes, seed);
    let ids: Vec<_> = cluster.store.nodes().map(|it| it.id).collect();
    let home = *ids
        .iter()
        .find(|id| cluster.node(**id).manager.is_none())
        .unwrap();
    let set_others = |cluster: &mut VirtualCluster, availability| {
        for id in ids.iter().filter(|id| **id != home) {
            cluster
                .update_node(*id, |spec| spec.availability = availability)
                .unwrap();
        }
    };
    for id in &ids {
        cluster.disk(*id).models_all_mounts = true;
    }
    set_others(&mut cluster, Availability::Pause);
    for name in VOLUMES {
        let mut spec = service_spec(name, 1);
        spec.labels.insert(STACK.to_owned(), "shop".to_owned());
        spec.labels.insert(SERVICE_STANDBY.to_owned(), "1m".to_owned());
        spec.task.container.options.mounts.push(Mount {
            target: format!("/{name}"),
            ..volume(name)
        });
        cluster.create_service(spec).unwrap();
    }
    cluster.run_for(SETTLE);
    set_others(&mut cluster, Availability::Active);
    (cluster, home)
}

fn target(cluster: &VirtualCluster) -> Result<NodeId, Hold> {
    let [group] = &groups(&cluster.store)[..] else {
        return Err(Hold::Blocked);
    };
    group.target(&cluster.store, &BTreeSet::new(), cluster.now)
}

fn data(cluster: &mut VirtualCluster, node: NodeId) -> [Option<u64>; 2] {
    VOLUMES.map(|name| cluster.disk(node).get(name).map(|it| it.data))
}

fn write(cluster: &mut VirtualCluster, node: NodeId, value: u64) {
    for name in VOLUMES {
        cluster.disk(node).get(name).unwrap().data = value;
    }
}

/// Copies the volumes from `source` to the node that the leader chooses, and returns that node.
fn round(cluster: &mut VirtualCluster, source: NodeId) -> Result<NodeId, Hold> {
    let node = target(cluster)?;
    let now = cluster.now;
    for name in VOLUMES {
        let from = *cluster.disk(source).get(name).unwrap();
        let disk = cluster.disk(node);
        assert!(
            disk.get(name)
                .is_none_or(|it| it.copy.may_be_overwritten(from.copy.stamp))
        );
        let copy = disk.get_or_create(name);
        (copy.data, copy.copy.stamp, copy.copy.state) = (from.data, from.copy.stamp, CopyState::Stale);
        disk.standbys.insert(name.to_owned());
        disk.left_at.insert(name.to_owned(), now);
    }
    cluster.run_for(SETTLE);
    Ok(node)
}

fn try_failover(cluster: &mut VirtualCluster, node: NodeId) -> Result<(), Refusal> {
    let (_, transaction) = fail_over(&cluster.store, node, cluster.now, &mut cluster.entropy)?;
    cluster.commit(&transaction).unwrap();
    Ok(())
}

#[test]
fn stack_shares_one_standby_node_in_another_zone() {
    let (mut cluster, home) = cluster(4, 1);
    let far = cluster
        .store
        .nodes()
        .map(|it| it.id)
        .filter(|id| *id != home)
        .max()
        .unwrap();
    cluster
        .update_node(far, |spec| {
            drop(spec.labels.insert(ZONE.to_owned(), "b".to_owned()));
        })
        .unwrap();
    assert_eq!(round(&mut cluster, home), Ok(far));
    assert_eq!(
        VOLUMES.map(|name| usable(&cluster.store, name).map(|it| it.node)),
        [Some(far); 2]
    );

    let group = &groups(&cluster.store)[0];
    assert_ne!(group.target(&cluster.store, &[far].into(), cluster.now), Ok(far));
    let slow = group.record_round(&cluster.store, Duration::from_secs(2), None, cluster.now);
    cluster.commit(&slow.unwrap()).unwrap();
    assert_eq!(group.pace(&cluster.store), Duration::from_secs(201));
}

#[test]
fn drain_moves_volumes_to_their_standby() {
    for seed in 0..4 {
        let (mut cluster, home) = cluster(5, seed);
        let standby = round(&mut cluster, home).unwrap();
        cluster
            .update_node(home, |spec| spec.availability = Availability::Drain)
            .unwrap();
        let targets = |it: &VirtualCluster| {
            Vec::from_iter(
                it.store
                    .volume_sets()
                    .filter_map(|set| Some(set.transfer.as_ref()?.to)),
            )
        };
        cluster.run_until(SETTLE, |it| targets(it).len() == 2).unwrap();
        assert_eq!(targets(&cluster), [standby; 2]);
    }
}

#[test]
fn failover_is_refused_while_node_responds() {
    let (mut cluster, home) = cluster(4, 1);
    let standby = round(&mut cluster, home).unwrap();
    assert!(
        try_failover(&mut cluster, home)
            .unwrap_err()
            .to_string()
            .contains("not down")
    );
    cluster.silence(home);
    for _ in 0..SETTLE.as_secs() {
        cluster.report_reachable(standby, &[home]);
        cluster.run_for(Duration::from_secs(1));
    }
    assert!(
        try_failover(&mut cluster, home)
            .unwrap_err()
            .to_string()
            .contains("still responds")
    );
}

#[test]
fn failover_continues_from_former_standby() {
    let (mut cluster, home) = cluster(4, 1);
    let former = round(&mut cluster, home).unwrap();
    for name in VOLUMES {
        let id = cluster.store.service_by_name(name).unwrap().id;
        let turn_off = |spec: &mut ServiceSpec| {
            spec.labels.insert(SERVICE_STANDBY.to_owned(), "off".to_owned());
        };
        cluster.update_service(id, turn_off).unwrap();
    }
    cluster.disk(former).standbys.clear();
    cluster.silence(home);
    cluster.run_for(SETTLE);
    assert_eq!(groups(&cluster.store), []);
    try_failover(&mut cluster, home).unwrap();
    let nodes = VOLUMES.map(|name| cluster.store.volume_location(name).map(|it| it.node));
    assert_eq!(nodes, [Some(former); 2]);
}

#[test]
fn empty_volume_never_overwrites_its_standby() {
    let (mut cluster, home) = cluster(4, 1);
    let standby = round(&mut cluster, home).unwrap();
    cluster
        .update_node(standby, |spec| spec.availability = Availability::Pause)
        .unwrap();
    cluster.silence(home);
    cluster.run_for(SETTLE);
    let emptied = use_volume(&cluster.store, "db", None, cluster.now, &mut cluster.entropy).unwrap();
    cluster.commit(&emptied).unwrap();
    cluster.run_for(SETTLE);
    let group = groups(&cluster.store)
        .into_iter()
        .find(|it| it.names.contains("db"))
        .unwrap();
    let hold = group.target(&cluster.store, &BTreeSet::new(), cluster.now);
    assert!(matches!(hold, Err(Hold::Emptied { .. })), "{hold:?}");
    assert_eq!(surplus(&cluster.store, &BTreeMap::new()), []);
}

#[test]
fn replaced_standby_yields_to_tasks_without_holding_up_rounds() {
    let (mut cluster, home) = cluster(4, 1);
    let former = round(&mut cluster, home).unwrap();
    let set_availability = |cluster: &mut VirtualCluster, availability| {
        cluster
            .update_node(former, |spec| spec.availability = availability)
            .unwrap();
        cluster.run_for(SETTLE);
    };
    set_availability(&mut cluster, Availability::Pause);
    let successor = round(&mut cluster, home).unwrap();
    cluster.disk(former).standbys.clear();
    set_availability(&mut cluster, Availability::Active);
    cluster.create_service(service_spec("web", 4)).unwrap();
    cluster.disk(former).is_crowded = true;
    cluster.run_for(SETTLE);
    assert_eq!(target(&cluster), Ok(successor));
    let group = groups(&cluster.store).remove(0);
    assert_eq!(group.eviction(&cluster.store, cluster.now), Some(former));
}

#[test]
fn standby_yields_to_tasks_unless_it_is_the_last_copy() {
    let (mut cluster, home) = cluster(4, 1);
    let manager = cluster.store.nodes().find(|it| it.manager.is_some()).unwrap().id;
    cluster
        .update_node(manager, |spec| spec.availability = Availability::Pause)
        .unwrap();
    let standby = round(&mut cluster, home).unwrap();
    cluster.disk(standby).is_crowded = true;
    cluster.run_for(SETTLE);
    assert_eq!(target(&cluster), Ok(standby));

    cluster.create_service(service_spec("web", 3)).unwrap();
    cluster.run_for(SETTLE);
    assert_eq!(target(&cluster), Err(Hold::Evicted(standby)));

    cluster.silence(home);
    cluster.run_for(SETTLE);
    assert_eq!(target(&cluster), Err(Hold::Blocked));
}

/// Between any two steps, the leader may change, the standby's node may be cut off, and the lost node may return.
#[test]
fn failover_keeps_one_moment_and_the_lost_nodes_data_under_faults() {
    for seed in 0..40 {
        let (mut cluster, home) = cluster(4, seed);
        write(&mut cluster, home, 1);
        let standby = round(&mut cluster, home).unwrap();
        write(&mut cluster, home, 2);
        cluster.silence(home);
        cluster
            .run_until(SETTLE, |it| it.node(home).status.state == NodeState::Down)
            .unwrap();
        assert_eq!(target(&cluster), Err(Hold::Blocked));
        try_failover(&mut cluster, home).unwrap();
        for _ in 0..8 {
            match cluster.below(6) {
                0 => cluster.new_leader(),
                1 => cluster.silence(standby),
                2 => cluster.resume(standby),
                3 => cluster.resume(home),
                4 => {
                    cluster.silence(standby);
                    cluster.resume(standby);
                }
                _ => cluster.silence(home),
            }
            let span = Duration::from_millis(1 << cluster.below(15));
            cluster.run_for(span);
            assert_eq!(data(&mut cluster, home), [Some(2); 2], "seed {seed}");
        }
        cluster.resume(home);
        cluster.resume(standby);
        cluster.run_for(4 * SETTLE);
        assert_eq!(cluster.running_on(standby).len(), 2, "seed {seed}");
        assert_eq!(cluster.running_on(home).len(), 0, "seed {seed}");
        assert_eq!(data(&mut cluster, standby), [Some(1); 2], "seed {seed}");
        assert_eq!(data(&mut cluster, home), [Some(2); 2], "seed {seed}");
        assert!(target(&cluster).is_ok_and(|next| next != standby), "seed {seed}");
    }
}
