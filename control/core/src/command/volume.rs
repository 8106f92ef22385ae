//! Commands that record which node stores a local volume, and that move volumes between nodes. `leader/volumes.rs`
//! describes the steps of a volume move.

use crate::id::{Entropy, NodeId, VolumeSetId};
use crate::object::VolumeSet;
use crate::refusal::Refusal;
use crate::schedule::{is_suitable, takes_tasks};
use crate::store::{Expect, Key, Store, Transaction, Write};
use crate::time::Timestamp;

/// Returns the volume set on `node` that contains the volume `name`. If there is none, returns a new set with only that
/// volume.
fn set_of(store: &Store, name: &str, node: NodeId, entropy: &mut dyn Entropy) -> VolumeSet {
    let new =
        || VolumeSet { names: [name.to_owned()].into(), ..VolumeSet::new(VolumeSetId::new(entropy), node) };
    store.volume_sets_named(name).find(|set| set.node == node).map_or_else(new, |set| VolumeSet::clone(set))
}

fn put(store: &Store, set: VolumeSet, now: Timestamp) -> Transaction {
    let write = if store.volume_set(set.id).is_some() { Write::update } else { Write::create };
    Transaction { at: now, writes: vec![write(set.into())] }
}

/// Records that the volume `name` was restored on `node`, so that a new service that mounts the volume starts there.
///
/// The restored volume replaces a volume of the same name on another node, and takes over its users, in two cases.
/// Either `may_have_copy` returns `false` for that node, or the old volume is unused, is not moving and is the only
/// volume in its set.
pub fn record_volume(
    store: &Store,
    name: &str,
    node: NodeId,
    may_have_copy: impl Fn(NodeId) -> bool,
    now: Timestamp,
    entropy: &mut dyn Entropy,
) -> Transaction {
    let (mut set, mut writes) = (set_of(store, name, node, entropy), Vec::new());
    let is_obsolete = |old: &VolumeSet| {
        !may_have_copy(old.node) || (old.names.len() == 1 && old.transfer.is_none() && store.is_unused(old))
    };
    for old in store.volume_sets_named(name).filter(|old| old.node != node && is_obsolete(old)) {
        set.users.extend(old.users.iter().cloned());
        let mut rest = VolumeSet::clone(old);
        rest.names.remove(name);
        writes.push(if rest.names.is_empty() {
            Write::Delete { key: Key::VolumeSet(old.id), expect: Expect::Version(old.meta.version) }
        } else {
            Write::update(rest.into())
        });
    }
    let mut transaction = put(store, set, now);
    transaction.writes.extend(writes);
    transaction
}

/// Starts moving the volume `name` between two nodes. The task that uses the volume moves too, along with its other
/// volumes. Returns the ID of their volume set and the transaction to commit.
///
/// Fails if the volume is already moving or is shared by several replicas, or if the volume or its task cannot be
/// placed on the target node.
pub fn move_volume(
    store: &Store,
    name: &str,
    (from, to): (NodeId, NodeId),
    now: Timestamp,
    entropy: &mut dyn Entropy,
) -> Result<(VolumeSetId, Transaction), Refusal> {
    let set = set_of(store, name, from, entropy);
    match obstacle(store, &set, to) {
        Some(reason) => Err(Refusal::VolumeCannotMove { name: name.to_owned(), reason }),
        None => Ok((set.id, put(store, set.moving_to(to, store.index(), true), now))),
    }
}

fn obstacle(store: &Store, set: &VolumeSet, to: NodeId) -> Option<String> {
    let hostname = store.hostname(to);
    if let Some(step) = store.describe_move(set) {
        return Some(format!("it is already {step}"));
    }
    if set.node == to {
        return Some(format!("it is already on {hostname}"));
    }
    let Some(target) = store.node(to).filter(|node| takes_tasks(node)) else {
        return Some(format!("node {hostname} is down, drained or paused"));
    };
    if store.has_name_conflict(set, to) {
        return Some(format!("node {hostname} has a different volume with the same name"));
    }
    if !set.is_portable() {
        return Some("its task also has a volume whose name depends on the node or the task ID".to_owned());
    }
    let mut services = store.volume_users(set).filter_map(|task| store.service(task.service));
    let unsuitable = services.find(|service| !is_suitable(target, &service.spec.task));
    let unsuitable = unsuitable.map(|service| {
        format!(
            "node {hostname} does not meet the constraints or requirements of service {}",
            service.spec.name
        )
    });
    unsuitable.or_else(|| store.sharing_conflict(set))
}
