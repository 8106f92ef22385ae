//! The command that turns the store from a backup into the initial state of a restored cluster.
//!
//! Workers that survive the loss of all managers may hold state that is newer than the backup. The restored cluster
//! therefore skips the log indexes, endpoint IDs and VNIs that the lost managers may have used after the backup.

use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::NodeId;
use mesh_model::object::{Cluster, Node, NodeState, Silence, VNI_MAX, Volume, VolumeSet};
use mesh_model::spec::Role;
use mesh_model::time::Timestamp;

use super::node::{JoinNode, disambiguate_hostname, new_node};
use super::{find, tunnel};
use crate::command::refusal::Refusal;
use crate::leader::orchestrate::timetable::with_restored_schedule;
use crate::store::{Expect, Key, Store, Transaction, Write};

/// Number of Raft log indexes that a restored cluster skips. Object and assignment versions are log indexes, so the gap
/// keeps new versions above any that were used after the backup was taken.
pub const RESTORE_INDEX_GAP: u64 = 1_000_000_000;

/// Number of endpoint IDs that a restored cluster skips, to avoid reusing IDs that were allocated after the backup.
const ENDPOINT_GAP: u32 = 10_000_000;

/// Number of VNIs that a restored cluster skips, to avoid reusing VNIs that were allocated after the backup.
const VNI_GAP: u32 = 10_000;

/// Time within which a worker must connect to a restored cluster. After that, it is marked down.
pub(crate) const RESTORE_GRACE: Duration = Duration::from_mins(5);

/// Builds the transaction that makes `manager` the only manager of the cluster in `backup`. If the backup has a node
/// with the same ID, `manager` replaces that node, and inherits its name, labels and tasks.
///
/// The previous managers are demoted to workers and marked as down. A worker with the same data path address as
/// `manager` is also marked as down. The other nodes keep their tasks for a grace period, but get no new tasks until
/// they connect. The nodes in `removed` are deleted, so that they cannot reconnect.
///
/// Fails if `backup` has no cluster, or if `manager` is invalid or does not support the cluster's version.
pub fn restore_cluster(
    backup: &Store,
    manager: JoinNode,
    removed: &[NodeId],
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let mut cluster = Cluster::clone(find::cluster(backup)?);
    manager.description.versions.check(cluster.version)?;
    cluster.next_endpoint = cluster.next_endpoint.saturating_add(ENDPOINT_GAP);
    cluster.next_vni = cluster.next_vni.saturating_add(VNI_GAP).min(VNI_MAX.0);
    let mut manager = new_node(manager, cluster.version)?;
    manager.status.assigned_number = backup.node(manager.id).and_then(|it| it.status.assigned_number);
    tunnel::number_first_manager(backup, &mut manager, cluster.encryption)?;
    disambiguate_hostname(backup, &mut manager);
    distrust_report(&mut manager);

    let others = backup.nodes().filter(|node| node.id != manager.id);
    let write = |node: &Arc<Node>| {
        if removed.contains(&node.id) {
            return Write::Delete {
                key: Key::Node(node.id),
                expect: Expect::Version(node.meta.version),
            };
        }
        let mut node = restored_node(node, &manager, cluster.spec.replace_after, now);
        distrust_report(&mut node);
        node.status.awaits_adoption = true;
        Write::update(node.into())
    };
    let mut writes: Vec<_> = cancel_volume_work(backup).chain(others.map(write)).collect();
    let jobs = backup
        .services()
        .filter_map(|service| with_restored_schedule(service, backup, now));
    writes.extend(jobs.map(|job| Write::update(job.into())));
    writes.push(Write::update(cluster.into()));
    writes.push(match backup.node(manager.id) {
        Some(replaced) => {
            manager.meta = replaced.meta;
            manager.status.awaits_adoption = true;
            manager.spec.name.clone_from(&replaced.spec.name);
            manager.spec.labels.clone_from(&replaced.spec.labels);
            Write::update(manager.into())
        }
        None => Write::create(manager.into()),
    });
    Ok(Transaction { at: now, writes })
}

/// Makes the volumes with cluster scope wait until `node` has reported its disk again.
fn distrust_report(node: &mut Node) {
    node.description.volumes.get_or_insert_default().is_outdated = true;
}

/// Returns the writes that cancel the moves and stamps that were in progress for volumes with cluster
/// scope. The lost managers may have completed them long ago, so repeating them could make old data current.
fn cancel_volume_work(backup: &Store) -> impl Iterator<Item = Write> {
    let has_cluster_scope =
        |set: &VolumeSet| set.names.iter().any(|name| backup.cluster_volume(name).is_some());
    let moving = backup
        .volume_sets()
        .filter(move |set| set.transfer.is_some() && has_cluster_scope(set));
    let sets = moving.map(|set| {
        VolumeSet {
            transfer: None,
            ..VolumeSet::clone(set)
        }
        .into()
    });
    let pending = backup.volumes().filter(|volume| volume.pending.is_some());
    let volumes = pending.map(|it| {
        Volume {
            pending: None,
            error: None,
            ..Volume::clone(it)
        }
        .into()
    });
    sets.chain(volumes).map(Write::update)
}

/// Returns `node`, a node from the backup, with its initial role and status in the restored cluster. `manager` is the
/// restored cluster's only manager.
fn restored_node(node: &Node, manager: &Node, replace_after: Duration, now: Timestamp) -> Node {
    let was_manager = node.spec.role == Role::Manager || node.manager.is_some();
    let has_lost_address = node.status.number() == manager.status.number();
    let mut node = node.clone();
    (node.spec.role, node.manager) = (Role::Worker, None);
    node.status.silence = Silence::Unexplained;
    if node.status.state.is_down_or_left() {
        return node;
    }
    let (state, message, delay) = if was_manager || has_lost_address {
        (
            NodeState::Down,
            "the node was lost before the cluster was restored",
            replace_after,
        )
    } else {
        (
            NodeState::Unknown,
            "waiting for the node to connect to the restored cluster",
            RESTORE_GRACE,
        )
    };
    (node.status.state, node.status.replace_at) = (state, Some(now + delay));
    message.clone_into(&mut node.status.message);
    node
}
