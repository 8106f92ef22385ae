//! The commands that record and move local volumes. `leader/volumes.rs` describes the steps of a move.

use crate::id::{Entropy, NodeId, VolumeSetId};
use crate::object::VolumeSet;
use crate::refusal::Refusal;
use crate::schedule::{is_suitable, takes_tasks};
use crate::store::{Expect, Key, Store, Transaction, Write};
use crate::time::Timestamp;

/// Returns the set that has the volume `name` on `node`, or a new set that has only that volume.
fn set_of(store: &Store, name: &str, node: NodeId, entropy: &mut dyn Entropy) -> VolumeSet {
    let new =
        || VolumeSet { names: [name.to_owned()].into(), ..VolumeSet::new(VolumeSetId::new(entropy), node) };
    store.volume_sets_named(name).find(|set| set.node == node).map_or_else(new, |set| VolumeSet::clone(set))
}

fn put(store: &Store, set: VolumeSet, now: Timestamp) -> Transaction {
    let write = if store.volume_set(set.id).is_some() { Write::update } else { Write::create };
    Transaction { at: now, writes: vec![write(set.into())] }
}

/// Records that `node` has a restored volume called `name`, so that a new service that mounts the volume starts there.
/// The volume also gets the users of the sets on other nodes for which `may_have_copy` returns `false`. It also
/// replaces the unused volumes of removed services, unless they belong to a set with further volumes.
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

/// Starts to move the volume `name` between two nodes, together with its task and that task's other volumes. Returns
/// the ID of the set that moves.
///
/// Fails if the volume is already moving or is shared, or if the target cannot take the volume or its task.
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
