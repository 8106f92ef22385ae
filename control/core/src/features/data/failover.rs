//! Chooses the data from which the tasks of a lost node continue.
//!
//! Only a user starts a failover, because a node that seems lost may still be writing. Its copies become stale when it
//! returns, and no later round or move overwrites them.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::{Entropy, NodeId, VolumeSetId};
use mesh_model::object::{NodeState, Silence, VolumeSet};
use mesh_model::time::Timestamp;

use super::commands::{next_generation, put};
use super::inventory::{Piece, inventory, pieces_at_risk};
use super::remnants::{Remnant, remnants};
use super::standby::{self, Standby};
use crate::command::Refusal;
use crate::store::{Object, Store, Transaction};

/// The data from which one volume or directory continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Standby(Standby),
    /// The backup of this time.
    Backup(Timestamp),
    /// Nothing remains, so the tasks keep waiting for their node.
    Nothing,
}

impl Source {
    pub fn moment(self) -> Option<Timestamp> {
        match self {
            Self::Standby(Standby { at, .. }) | Self::Backup(at) => Some(at),
            Self::Nothing => None,
        }
    }
}

/// A volume or a directory of the lost node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    pub piece: Piece,
    pub source: Source,
}

/// Returns the data that services need from `node`, each with its newest source.
pub fn recoveries(store: &Store, node: NodeId) -> Vec<Recovery> {
    let pieces = pieces_at_risk(store, node);
    let groups = standby::groups(store).into_iter().filter(|it| it.source == node);
    let mut groups: Vec<_> = groups.map(|it| it.names).collect();
    // A volume without rounds can still have a copy from a former standby or a move.
    for name in pieces.iter().filter_map(|it| it.item.volume()) {
        if !groups.iter().any(|it| it.contains(name)) {
            groups.push([name.to_owned()].into());
        }
    }
    let standbys: BTreeMap<_, _> = groups
        .iter()
        .flat_map(|group| newest_standbys(store, group, &pieces))
        .collect();
    let recovery = |piece: Piece| {
        let standby = piece.item.volume().and_then(|name| standbys.get(name));
        let backup = piece.saved_at.map_or(Source::Nothing, Source::Backup);
        Recovery {
            source: standby.copied().map_or(backup, Source::Standby),
            piece,
        }
    };
    pieces.into_iter().map(recovery).collect()
}

/// Returns the standbys of `group`, unless all its volumes have newer backups. Mixing the two would give up the common
/// moment.
fn newest_standbys(store: &Store, group: &BTreeSet<String>, pieces: &[Piece]) -> BTreeMap<String, Standby> {
    let standbys = group
        .iter()
        .filter_map(|name| Some((name.clone(), newest_copy(store, name)?)));
    let mut standbys: BTreeMap<_, _> = standbys.collect();
    let has_newer_backup = |(name, standby): (&String, &Standby)| {
        let piece = pieces.iter().find(|it| it.item.volume() == Some(name));
        piece.and_then(|it| it.saved_at) > Some(standby.at)
    };
    if standbys.iter().all(has_newer_backup) {
        standbys.clear();
    }
    standbys
}

/// Returns the newest reachable standby of the volume `name`. The copy that a move has left behind counts as one.
fn newest_copy(store: &Store, name: &str) -> Option<Standby> {
    let dated = |it: Remnant| {
        Some(Standby {
            node: it.node?,
            at: it.at?,
        })
    };
    remnants(store, name, Timestamp(u64::MAX))
        .into_iter()
        .find_map(dated)
}

/// Something that the user must know before a failover.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Caveat {
    #[error("stack {0} continues with data of different moments, so its parts may not match")]
    MixedMoments(String),
    #[error("node {hostname} has a newer standby of {name}, but is down; that data is kept if it returns")]
    NewerStandby { name: String, hostname: String },
}

/// Returns the caveats of the `recoveries` of `node`.
pub fn caveats(store: &Store, node: NodeId, recoveries: &[Recovery]) -> Vec<Caveat> {
    // Data on other nodes is current, which no standby or backup is.
    let elsewhere = inventory(store)
        .into_iter()
        .filter(|it| it.node != Some(node))
        .map(|it| (it, None));
    let recovered = recoveries
        .iter()
        .filter_map(|it| Some((it.piece.clone(), Some(it.source.moment()?))));
    let mut moments = BTreeMap::<String, BTreeSet<_>>::new();
    for (piece, moment) in elsewhere.chain(recovered) {
        let services = piece
            .services
            .iter()
            .filter_map(|name| store.service_by_name(name));
        for stack in services.filter_map(|it| it.spec.stack()) {
            moments.entry(stack.to_owned()).or_default().insert(moment);
        }
    }
    let mixed = moments.into_iter().filter(|(_, moments)| moments.len() > 1);
    let newer = recoveries.iter().filter_map(|Recovery { piece, source }| {
        let name = piece.item.volume()?;
        let newest = *standby::standbys(store, name).first()?;
        let is_down = store.node(newest.node)?.status.state.is_down_or_left();
        (is_down && Some(newest.at) > source.moment()).then(|| Caveat::NewerStandby {
            name: name.to_owned(),
            hostname: store.hostname(newest.node),
        })
    });
    mixed
        .map(|(stack, _)| Caveat::MixedMoments(stack))
        .chain(newer)
        .collect()
}

/// Fails unless `node` is down and no other node reaches it.
pub fn check_lost(store: &Store, node: NodeId) -> Result<(), Refusal> {
    let hostname = store.hostname(node);
    let reason = match store.node(node).map(|it| (it.status.state, it.status.silence)) {
        Some((NodeState::Down, Silence::DaemonOnly)) => format!(
            "it still responds to other nodes, so its tasks may be writing; restart meshd on {hostname}, or turn the \
             machine off"
        ),
        Some((state, _)) if !state.is_down_or_left() => format!(
            "it is not down; if it has just failed, try again in a few seconds; to move the data of a running node, run \
             `meshctl node update --availability drain {hostname}`"
        ),
        _ => return Ok(()),
    };
    Err(Refusal::NodeNotLost { hostname, reason })
}

/// Builds the transaction that makes the standbys of the lost `node` the current copies, all at once. Also returns the
/// recoveries, of which the caller must restore the backups.
pub fn fail_over(
    store: &Store,
    node: NodeId,
    now: Timestamp,
    entropy: &mut dyn Entropy,
) -> Result<(Vec<Recovery>, Transaction), Refusal> {
    check_lost(store, node)?;
    let recoveries = recoveries(store, node);
    let mut objects = Vec::<Object>::new();
    let mut left = BTreeMap::new();
    let mut arrived = BTreeMap::new();
    for Recovery { piece, source } in &recoveries {
        let volume = piece.item.volume().and_then(|name| store.cluster_volume(name));
        let (Some(volume), Source::Standby(standby)) = (volume, source) else {
            continue;
        };
        objects.push(next_generation(store, volume, Some(standby.node), entropy).into());
        for set in store.volume_sets_named(&volume.name) {
            left.entry(set.id)
                .or_insert_with(|| VolumeSet::clone(set))
                .names
                .remove(&volume.name);
        }
        let new = || VolumeSet::new(VolumeSetId::new(entropy), standby.node);
        arrived
            .entry(standby.node)
            .or_insert_with(new)
            .names
            .insert(volume.name.clone());
    }
    objects.extend(left.into_values().chain(arrived.into_values()).map(Object::from));
    Ok((recoveries, put(store, objects, now)))
}
