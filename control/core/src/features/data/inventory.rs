//! Lists each piece of local data with its node, the services that need it, and its backup.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use mesh_model::data::{Backing, is_system_directory};
use mesh_model::id::NodeId;
use mesh_model::label::{BACKUP, Parsed, VolumeScope, VolumeValues};
use mesh_model::object::{
    CopyState, DirectoryPin, Item, KeptVolumes, ScopeOrigin, Service, StampAction, Task, Volume,
};
use mesh_model::spec::{Mount, MountSource, ServiceMode};
use mesh_model::template;
use mesh_model::time::Timestamp;

use super::directory::{PinnedPlace, directory_pin, is_pin_lost, pinned_places};
use super::lookup::has_inventory;
use super::status::{current_copies, volume_labels, volume_obstacle};
use super::{VolumeObstacle, anonymous, directory};
use crate::features::backups;
use crate::store::{Store, Write};

/// Size in bytes above which a directory is saved only if a label selects it.
pub const LARGE_DIRECTORY: u64 = 50_000_000_000;

/// A volume with cluster scope, one node's copy of another volume, or a directory that pins a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    /// The piece's name in backups.
    pub item: Item,
    /// The node with the current data. It may be down, or no longer in the cluster.
    pub node: Option<NodeId>,
    /// The names of the services that need the data.
    pub services: BTreeSet<String>,
    /// The path at which the service mounts the piece, if it is an anonymous volume.
    pub anonymous_target: Option<String>,
    /// The time of the last backup of this data.
    pub saved_at: Option<Timestamp>,
    pub saving: Saving,
}

/// The treatment of a [`Piece`] in the next backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Saving {
    /// It reads the piece from this node. With `is_capped`, the piece must not be above [`LARGE_DIRECTORY`].
    From { node: NodeId, is_capped: bool },
    /// A label excludes the piece.
    Excluded,
    /// It leaves the piece out until a user decides, and is incomplete.
    Omitted(Omission),
    /// It fails for this reason.
    Fails(String),
}

/// The reason why a backup leaves a directory out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Omission {
    System,
    Large,
    /// The directory was in use when backups did not cover directories, and the setup has not been repeated.
    PredatesUpgrade,
    /// The volume is a file system that only its task mounts.
    Device,
}

impl fmt::Display for Omission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::System => "it is a system or home directory",
            Self::Large => "it is larger than 50 GB",
            Self::PredatesUpgrade => "it was in use before backups covered directories",
            Self::Device => "mesh cannot read a volume that mounts its own file system",
        })
    }
}

impl Piece {
    /// Returns the command that ends `omission`, which is the piece's.
    pub fn next_step(&self, store: &Store, omission: Omission) -> String {
        let service = self.services.first().map_or("SERVICE", String::as_str);
        let label = |value| format!("meshctl service update --label-add {BACKUP}={value} {service}");
        match omission {
            _ if !has_inventory(store) => "meshctl swarm upgrade finalize".to_owned(),
            Omission::PredatesUpgrade => "meshctl backup setup".to_owned(),
            Omission::Device => label("off"),
            Omission::System | Omission::Large => format!("{} (or {BACKUP}=off)", label("on")),
        }
    }
}

impl fmt::Display for Piece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.anonymous_target, self.services.first()) {
            (Some(target), Some(service)) => write!(f, "anonymous volume {target} of service {service}"),
            _ => self.item.fmt(f),
        }
    }
}

/// Returns the value of the label `mesh.backup` in `mount`.
fn mount_choice(mount: &Mount) -> Option<bool> {
    let MountSource::Volume { labels, .. } = &mount.source else {
        return None;
    };
    labels.parsed().backup
}

/// Returns all pieces of local data, sorted by item.
pub fn inventory(store: &Store) -> Vec<Piece> {
    let volumes = store.volumes().flat_map(|volume| volume_pieces(store, volume));
    let others = directory_pieces(store).into_iter().chain(per_node_pieces(store));
    let pieces: BTreeMap<_, _> = others
        .chain(volumes)
        .map(|piece| (piece.item.clone(), piece))
        .collect();
    pieces.into_values().collect()
}

/// Returns the volumes and directories that services need and whose only current copy is on `node`, sorted by name.
/// Omits volumes with node scope, which are meant to start empty elsewhere.
pub fn data_at_risk(store: &Store, node: NodeId) -> Vec<String> {
    let pieces = pieces_at_risk(store, node);
    let mut names: Vec<_> = pieces
        .iter()
        .filter_map(|it| it.item.place())
        .map(str::to_owned)
        .collect();
    names.sort_unstable();
    names
}

/// Returns the data that services need and that only `node` has.
pub(super) fn pieces_at_risk(store: &Store, node: NodeId) -> Vec<Piece> {
    let pinned: BTreeSet<_> = pinned_places(store).map(|it| it.item).collect();
    let is_at_risk = |piece: &Piece| match &piece.item {
        item @ Item::Volume { name, .. } if !pinned.contains(item) => {
            store.cluster_volume(name).is_some_and(|volume| {
                current_copies(store, volume)
                    .iter()
                    .all(|(other, _)| other.id == node)
            })
        }
        _ => true,
    };
    let mut pieces = inventory(store);
    pieces.retain(|it| it.node == Some(node) && !it.services.is_empty() && is_at_risk(it));
    pieces
}

/// Describes the local data of `task` that is not in the inventory.
pub fn unlisted_data(store: &Store, task: &Task) -> Vec<String> {
    let unpinned = task
        .local_directories()
        .filter(|_| directory_pin(store, task).is_none())
        .map(str::to_owned);
    let per_task = task
        .volumes
        .iter()
        .filter(|it| template::depends_on_task(it))
        .map(|it| format!("volume {it}"));
    let has_anonymous = task.local_data().has_anonymous_volumes && store.kept_volumes(task).is_none();
    unpinned
        .chain(per_task)
        .chain(has_anonymous.then(|| "anonymous volumes".to_owned()))
        .collect()
}

fn volume_pieces(store: &Store, volume: &Volume) -> Vec<Piece> {
    let name = &volume.name;
    if volume.origin == ScopeOrigin::External || anonymous::is_blank(store, name) {
        return Vec::new();
    }
    let selected = Parsed::<VolumeValues>::from(volume_labels(store, name))
        .parsed()
        .backup;
    let owners = store.volume_owners(name);
    let kept = owners
        .values()
        .flat_map(|it| &it.kept_volumes)
        .flat_map(KeptVolumes::volumes);
    let anonymous_target = kept
        .filter(|(other, _)| other == name)
        .map(|(_, it)| it.to_owned())
        .next();
    let piece = |host, node: Option<NodeId>, saving| {
        let copy = node.and_then(|node| store.node(node)?.volume_copy(name));
        let is_wanted = selected.unwrap_or(!copy.is_some_and(|it| it.skips_backup));
        Piece {
            item: Item::Volume {
                name: name.clone(),
                host,
            },
            node,
            services: owners.values().map(|it| it.spec.name.to_string()).collect(),
            anonymous_target: anonymous_target.clone(),
            saved_at: backups::saved_at(store, name, node),
            saving: if is_wanted { saving } else { Saving::Excluded },
        }
    };
    let from = |node| Saving::From {
        node,
        is_capped: false,
    };
    if volume.scope == VolumeScope::Node {
        let current = store
            .volume_copies(name)
            .into_iter()
            .filter(|(_, it)| it.state == CopyState::Current);
        return current
            .map(|(node, _)| piece(Some(node.origin()), Some(node.id), from(node.id)))
            .collect();
    }
    let node = store.volume_location(name).map(|set| set.node);
    let saving = match (volume_obstacle(store, volume), node) {
        _ if volume.stamp.is_none() || volume.pending == Some(StampAction::Create) => return Vec::new(),
        (None, Some(node)) => from(node),
        (Some(VolumeObstacle::Missing), _) if owners.is_empty() => return Vec::new(),
        (Some(VolumeObstacle::NodeDown(node)), _) => {
            Saving::Fails(format!("node {} is down", store.hostname(node)))
        }
        _ => Saving::Fails("it has no usable copy; see `meshctl volume ls --cluster`".to_owned()),
    };
    vec![piece(None, node, saving)]
}

/// Returns the volumes of running tasks whose names depend on the node. The managers have no record of them.
fn per_node_pieces(store: &Store) -> impl Iterator<Item = Piece> {
    let tasks = store
        .tasks()
        .filter(|task| !task.volumes.is_empty() && task.may_be_running());
    let mounts = tasks.flat_map(|task| task.volume_mounts().map(move |(name, mount)| (task, name, mount)));
    let templates = mounts.filter(|(_, name, _)| name.contains("{{") && !template::depends_on_task(name));
    templates.filter_map(|(task, template, mount)| {
        let node = store.node(task.node?)?;
        let name = directory::path_on(store, task, template, node.id, &node.description.hostname);
        let copy = node
            .volume_copy(&name)
            .filter(|it| it.state == CopyState::Current)?;
        let is_wanted = mount_choice(mount).unwrap_or(!copy.skips_backup);
        let saving = if is_wanted {
            Saving::From {
                node: node.id,
                is_capped: false,
            }
        } else {
            Saving::Excluded
        };
        let services = [task.service_name.to_string()].into();
        Some(unrecorded_piece(
            store,
            Item::of_place(name, node.origin()),
            node.id,
            services,
            saving,
        ))
    })
}

fn directory_pieces(store: &Store) -> Vec<Piece> {
    let mut by_item = BTreeMap::<_, Vec<_>>::new();
    for place in pinned_places(store) {
        let is_scaled_away =
            matches!(place.service.spec.mode, ServiceMode::Replicated { replicas } if replicas < place.slot);
        if !is_scaled_away || store.member(place.pin.node).is_some() {
            by_item.entry(place.item.clone()).or_default().push(place);
        }
    }
    let piece = |(item, users): (Item, Vec<PinnedPlace<'_>>)| {
        let services = users.iter().map(|it| it.service.spec.name.to_string()).collect();
        let saving = directory_saving(store, &item, &users);
        unrecorded_piece(store, item, users[0].pin.node, services, saving)
    };
    by_item.into_iter().map(piece).collect()
}

fn unrecorded_piece(
    store: &Store,
    item: Item,
    node: NodeId,
    services: BTreeSet<String>,
    saving: Saving,
) -> Piece {
    let saved_at = store.backups().and_then(|it| it.saved.get(&item.name())).copied();
    Piece {
        item,
        node: Some(node),
        services,
        anonymous_target: None,
        saved_at,
        saving,
    }
}

/// Decides whether the directory `item` is saved. It is excluded only if all its `users` exclude it.
fn directory_saving(store: &Store, item: &Item, users: &[PinnedPlace<'_>]) -> Saving {
    let mount = |user: &PinnedPlace<'_>| user.service.spec.task.mount_of(user.place).cloned();
    let choice = |user: &PinnedPlace<'_>| {
        mount(user).and_then(|it| mount_choice(&it)).or(user
            .service
            .spec
            .labels
            .parsed()
            .backs_up_directories)
    };
    if users.iter().all(|user| choice(user) == Some(false)) {
        return Saving::Excluded;
    }
    let is_chosen = users.iter().any(|user| choice(user) == Some(true));
    let is_covered = store.backups().is_none_or(|it| it.covers_directories);
    let pin = users[0].pin;
    match store.member(pin.node) {
        _ if users
            .iter()
            .filter_map(mount)
            .any(|it| it.source.backing() == Some(Backing::Device)) =>
        {
            Saving::Omitted(Omission::Device)
        }
        _ if !is_chosen && item.place().is_some_and(|it| is_system_directory(Path::new(it))) => {
            Saving::Omitted(Omission::System)
        }
        _ if !has_inventory(store)
            || !(is_chosen || is_covered || users.iter().all(|it| it.pin.was_surveyed)) =>
        {
            Saving::Omitted(Omission::PredatesUpgrade)
        }
        _ if !is_chosen && store.backups().is_some_and(|it| it.large.contains(&item.name())) => {
            Saving::Omitted(Omission::Large)
        }
        _ if users.iter().any(PinnedPlace::is_awaited) => {
            Saving::Fails("it has not been restored".to_owned())
        }
        None => Saving::Fails(format!("node {} is no longer in the cluster", pin.hostname)),
        Some(node) if node.status.state.is_down_or_left() => {
            Saving::Fails(format!("node {} is down", pin.hostname))
        }
        Some(node) => Saving::From {
            node: node.id,
            is_capped: !is_chosen,
        },
    }
}

/// Returns the writes that record that `item` has been restored on `node`. The pins on lost nodes move there.
pub fn repin(store: &Store, item: &Item, node: NodeId) -> Vec<Write> {
    let excluded: BTreeSet<_> = directory_pieces(store)
        .into_iter()
        .filter(|it| it.saving == Saving::Excluded)
        .map(|it| it.item)
        .collect();
    let mut changed: Vec<Service> = Vec::new();
    for restored in directory::pins_for(store, item) {
        let mut pin = restored.pin.clone();
        if pin.node != node && is_pin_lost(store, restored.pin) {
            let siblings = pinned_places(store).filter(|it| std::ptr::eq(it.pin, restored.pin));
            let awaited = siblings
                .filter(|it| !excluded.contains(&it.item))
                .map(|it| it.place.to_owned());
            let awaited_host = item.host().unwrap_or_default().to_owned();
            pin = DirectoryPin {
                node,
                hostname: store.hostname(node),
                awaited: awaited.collect(),
                awaited_host,
                ..pin
            };
        }
        pin.awaited
            .retain(|path| pin.node != node || path != restored.place);
        if pin.awaited.is_empty() {
            pin.awaited_host.clear();
        }
        if pin == *restored.pin {
            continue;
        }
        let known = changed.extract_if(.., |it| it.id == restored.service.id).next();
        let mut service = known.unwrap_or_else(|| Service::clone(restored.service));
        service.directory_pins.insert(restored.slot, pin);
        changed.push(service);
    }
    if changed.is_empty() {
        return Vec::from_iter(directory::repin_former(store, item, node));
    }
    changed
        .into_iter()
        .map(|service| Write::update(service.into()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn application_directory_in_a_home_is_not_a_system_directory() {
        for path in [
            "/",
            "/etc/ssl",
            "/var/log/app",
            "/home",
            "/home/ann/",
            "/home/ann/.ssh",
            "/root",
            "/srv/../etc",
        ] {
            assert!(is_system_directory(Path::new(path)), "{path}");
        }
        for path in [
            "/srv",
            "/opt/app",
            "/var/lib/postgresql",
            "/home/ann/shop/data",
            "/root/data",
            "/etcd",
        ] {
            assert!(!is_system_directory(Path::new(path)), "{path}");
        }
    }
}
