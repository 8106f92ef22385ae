//! Restores a cluster from a repository.
//!
//! [`prepare`] edits the state from the backup, which [`restore_cluster`](crate::command::restore_cluster) then starts
//! like any other backup. The state lists the images and volumes to fetch, and the restored cluster's leader fetches them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::{Entropy, NodeId, VolumeId};
use mesh_model::label::{self, Labels, REHEARSAL_EGRESS};
use mesh_model::object::{
    Backups, Cluster, Item, Node, NodeState, OriginalNode, PendingItem, Repository, Service, Stamp, Task,
    Volume,
};
use mesh_model::spec::Availability;
use mesh_model::text::{MESSAGE_MAX, sanitize_text};
use mesh_model::time::Timestamp;
use mesh_model::version::NeedsUpgrade;

use super::contents::places_of;
use super::destination::{has_reported, host_of, is_held_node};
pub use super::destination::{namesake, target};
use super::saved::saved_copies;
use super::snapshots::newest;
use super::{Snapshot, Step, captures, check_not_restoring, configured, image_references, put};
use crate::command::refusal::Refusal;
use crate::features::backups;
use crate::features::data::directory::is_pin_lost;
use crate::features::data::directory::pinned_places;
use crate::features::data::lookup::volume_hosts;
use crate::features::data::{
    self, Saving, VolumeObstacle, anonymous, directory, directory_pin, has_inventory, task_obstacle,
    volume_obstacle,
};
use crate::leader::orchestrate::recovery::{possible_twin_node, waits_for_node_recovery};
use crate::leader::orchestrate::timetable::with_restored_schedule;
use crate::status::condition::serves;
use crate::store::{Change, Delta, Store, Transaction, Write};

/// Time after which the restore of an image is repeated. That of a volume is not, because it may have filled the disk.
const IMAGE_RETRY_DELAY: Duration = Duration::from_mins(1);

/// The backup from which a cluster is restored.
#[derive(Debug, Clone, Copy)]
pub struct Source<'a> {
    pub repository: &'a Repository,
    /// The time of the state's snapshot.
    pub at: Timestamp,
    /// Whether to prefer volumes that are newer than the state. A run that was interrupted leaves such snapshots.
    pub takes_newer: bool,
    /// The time of the restore. A later date does not make a snapshot newer.
    pub now: Timestamp,
    /// All snapshots of the cluster.
    pub snapshots: &'a [Snapshot],
}

/// The first node of a rehearsal.
#[derive(Debug, Clone, Copy)]
pub struct Rehearsal {
    pub node: NodeId,
    /// The availability that the node gets once it has the data.
    pub availability: Availability,
    /// The port on which the original's workers are assumed to listen.
    pub worker_port: u16,
}

/// Raises the cluster version of the state in `store`, if it is too old to hold the settings of `repository`. Fails
/// instead if the old nodes stay, because they may not support the newer version.
pub fn raise_version(repository: &Repository, store: &mut Store, keeps_nodes: bool) -> Result<(), Refusal> {
    let Err(NeedsUpgrade { required, cluster }) =
        NeedsUpgrade::check(&mesh_encoding::encode(repository), store.cluster_version())
    else {
        return Ok(());
    };
    if keeps_nodes {
        let reason = format!(
            "the backup has cluster version {cluster}, but the repository's files and options need version {required}, \
             which the surviving nodes may not support; restore without them, or with the meshd that wrote the backup"
        );
        return Err(Refusal::BackupConflict { reason });
    }
    let old = store.cluster().cloned();
    let new = old.as_deref().map(|it| {
        Cluster {
            version: required,
            ..it.clone()
        }
        .into()
    });
    store.apply_change(Change::Cluster(Delta { old, new }));
    Ok(())
}

/// Returns the state of a backup with the items that the restored cluster must fetch. Also returns the volumes with data
/// that it will not fetch.
///
/// Without a `rehearsal`, the nodes stay and keep their volumes. With one, a single node replaces them all.
pub fn prepare(
    mut store: Store,
    source: Source<'_>,
    rehearsal: Option<Rehearsal>,
    entropy: &mut dyn Entropy,
) -> (Store, Vec<String>) {
    let old = store.backups().cloned();
    let mut backups = old.as_deref().cloned().unwrap_or_default();
    let latest = source.now.max(source.at);
    let pending = |item: Item, limit| {
        let found = newest(source.snapshots, &item, limit)?;
        Some(PendingItem {
            item,
            snapshot: found.id.clone(),
            saved_at: found.at,
            failure: None,
            needs_namesake: false,
        })
    };
    let images = image_references(&store)
        .into_iter()
        .map(|it| Item::Image(it.to_owned()));
    backups.pending = images
        .filter_map(|it| pending(it.clone(), source.at).or_else(|| pending(it, latest)))
        .collect();
    let mut omitted = Vec::new();
    if let Some(rehearsal) = rehearsal {
        let limit = if source.takes_newer { latest } else { source.at };
        for (name, items) in volumes_with_data(&store) {
            let found: Vec<_> = items
                .iter()
                .filter_map(|item| pending(item.clone(), limit))
                .collect();
            omitted.extend(
                items
                    .iter()
                    .filter(|item| found.iter().all(|it| it.item != **item))
                    .map(Item::name),
            );
            if !found.is_empty() {
                rename_identity(&mut store, &name, entropy);
            }
            backups.pending.extend(found);
        }
        // The managers have no record of these pieces.
        for piece in data::inventory(&store)
            .into_iter()
            .filter(|it| it.item.host().is_some())
        {
            let is_listed = piece
                .item
                .volume()
                .is_some_and(|name| store.volume(name).is_some());
            let is_directory = matches!(piece.item, Item::Directory { .. }) && has_inventory(&store);
            match pending(piece.item.clone(), limit) {
                _ if is_listed || piece.saving == Saving::Excluded => {}
                Some(found) if is_directory => backups.pending.push(found),
                _ => omitted.push(piece.item.name()),
            }
        }
        backups.held_nodes = [(rehearsal.node, rehearsal.availability)].into();
        backups.original_nodes = Some(replace_nodes(&mut store, rehearsal));
    }
    // The state was saved during its run, whose remaining steps are unknown.
    backups::end_run(&mut backups, source.at);
    let backups = Backups {
        repository: source.repository.clone(),
        retry_at: None,
        requested: None,
        ..backups
    };
    store.apply_change(Change::Backups(Delta {
        old,
        new: Some(backups.into()),
    }));
    (store, omitted)
}

/// Returns each volume that has data, with its copies. The copies of a volume with node scope are those that tasks used.
fn volumes_with_data(store: &Store) -> Vec<(String, Vec<Item>)> {
    let saved: Vec<_> = captures(store).into_iter().flat_map(|it| it.items).collect();
    let items = |volume: &Volume| {
        let name = &volume.name;
        let hosts = volume_hosts(store, name)
            .into_iter()
            .filter_map(|node| store.node(node));
        let mut items: Vec<_> = hosts
            .map(|node| Item::Volume {
                name: name.clone(),
                host: Some(node.origin()),
            })
            .collect();
        items.retain(|item| saved.contains(item));
        items.extend(
            volume
                .stamp
                .filter(|_| !anonymous::is_blank(store, name))
                .map(|_| Item::Volume {
                    name: name.clone(),
                    host: None,
                }),
        );
        items.sort_unstable();
        items
    };
    let mut all: Vec<_> = store.volumes().map(|it| (it.name.clone(), items(it))).collect();
    all.sort_unstable();
    all
}

/// Gives the volume `name` a new identity. If an old node joins later, its copy is then a different volume. It would
/// otherwise be marked as stale, although it is newer than the backup.
fn rename_identity(store: &mut Store, name: &str, entropy: &mut dyn Entropy) {
    let Some(old) = store.cluster_volume(name).cloned() else {
        return;
    };
    let stamp = Some(Stamp {
        id: VolumeId::new(entropy),
        generation: 1,
    });
    let new = Some(Arc::new(Volume {
        stamp,
        ..Volume::clone(&old)
    }));
    store.apply_change(Change::Volume(Delta { old: Some(old), new }));
}

/// Deletes all nodes, and returns them. Adds a node with all their labels, which the restoring machine takes over. The
/// labels of the nodes with volumes take precedence.
fn replace_nodes(store: &mut Store, rehearsal: Rehearsal) -> Vec<OriginalNode> {
    let mut nodes: Vec<_> = store.nodes().cloned().collect();
    nodes.sort_by_key(|node| store.node_volume_sets(node.id).count());
    let all_labels = nodes.iter().flat_map(|node| node.spec.labels.to_map());
    let labels: Labels = all_labels
        .filter(|(key, _)| !key.starts_with(label::PREFIX))
        .collect();
    for node in &nodes {
        store.apply_change(Change::Node(Delta {
            old: Some(node.clone()),
            new: None,
        }));
    }
    if let Some(template) = nodes.last() {
        let mut node = Node {
            id: rehearsal.node,
            manager: None,
            ..Node::clone(template)
        };
        (node.spec.name, node.spec.labels) = (None, labels.into());
        node.status.assigned_number = None;
        store.apply_change(Change::Node(Delta {
            old: None,
            new: Some(node.into()),
        }));
    }
    let original = |node: &Arc<Node>| OriginalNode {
        id: node.id,
        hostname: node.description.hostname.clone(),
        addr: node
            .manager
            .as_ref()
            .map_or(SocketAddr::new(node.status.addr, rehearsal.worker_port), |it| {
                it.addr
            }),
    };
    nodes
        .iter()
        .filter(|node| node.status.state != NodeState::Disconnected)
        .map(original)
        .collect()
}

/// Returns the next step of a restore, or `None` if no step is possible now.
pub(super) fn next_step(store: &Store, backups: &Backups, now: Timestamp) -> Option<Step> {
    let mut next = backups.clone();
    next.pending.retain(|it| is_needed(store, &it.item));
    if next.pending.len() < backups.pending.len() {
        return Some(Step::Commit(put(store, next, now)));
    }
    let is_due = |it: &&PendingItem| {
        let is_image = it.item.place().is_none();
        it.failure
            .as_ref()
            .is_none_or(|(at, _)| is_image && *at + IMAGE_RETRY_DELAY <= now)
    };
    let due = backups
        .pending
        .iter()
        .filter(is_due)
        .filter_map(|it| Some((it, destination(store, it)?)));
    // A node gets its own copy of a volume, and not that of another node.
    if let Some((item, node)) =
        due.min_by_key(|(it, node)| host_of(store, &it.item).is_none_or(|host| host.id != *node))
    {
        return Some(Step::Restore(item.clone(), node));
    }
    let paused = |id: NodeId| {
        store
            .node(id)
            .filter(|node| node.spec.availability == Availability::Pause)
    };
    // A task would start with an empty volume if that volume has node scope.
    let has_failed = backups.pending.iter().any(|it| it.failure.is_some());
    let is_done = |id: &NodeId| paused(*id).is_none_or(|node| has_reported(node) && !has_failed);
    let (id, availability) = next
        .held_nodes
        .remove_entry(&backups.held_nodes.keys().copied().find(is_done)?)?;
    let mut transaction = put(store, next, now);
    if let Some(mut node) = paused(id).map(|it| Node::clone(it)) {
        node.spec.availability = availability;
        transaction.writes.push(Write::update(node.into()));
    }
    Some(Step::Commit(transaction))
}

/// Pauses a joining `node` while volumes are pending, and returns the write that lets the restore release it.
pub(crate) fn hold(store: &Store, node: &mut Node) -> Option<Write> {
    let is_restoring = |it: &&Arc<Backups>| it.pending.iter().any(|it| it.item.place().is_some());
    let mut next = Backups::clone(store.backups().filter(is_restoring)?);
    next.held_nodes.insert(
        node.id,
        std::mem::replace(&mut node.spec.availability, Availability::Pause),
    );
    Some(Write::update(next.into()))
}

/// Returns the node onto which the leader restores `pending`, or `None` if the item must wait for a node.
pub fn destination(store: &Store, pending: &PendingItem) -> Option<NodeId> {
    if let Item::Directory { .. } = pending.item {
        return directory_target(store, &pending.item, pending.needs_namesake);
    }
    let other = || target(store, pending.item.volume()).filter(|_| !pending.needs_namesake);
    namesake(store, &pending.item).or_else(other)
}

/// Returns whether a pending item is still missing. A user may have restored it, or given it up.
fn is_needed(store: &Store, item: &Item) -> bool {
    match item {
        Item::State => false,
        Item::Image(reference) => image_references(store).contains(reference.as_str()),
        Item::Directory { .. } => directory::pins_for(store, item)
            .iter()
            .any(|it| it.is_awaited() || is_pin_lost(store, it.pin)),
        Item::Volume { name, host } => store.volume(name).is_some_and(|volume| {
            let obstacle = volume_obstacle(store, volume);
            host.is_some()
                || matches!(
                    obstacle,
                    Some(VolumeObstacle::Missing | VolumeObstacle::Unreported(_))
                )
        }),
    }
}

/// Returns the node onto which the directory `item` is restored unless the user selects one. Prefers the node of its
/// replicas, then its namesake, and then the node of its services' volumes. Without a service, it must be the original
/// node.
pub fn directory_target(store: &Store, item: &Item, needs_namesake: bool) -> Option<NodeId> {
    let users = directory::pins_for(store, item);
    if users.is_empty() {
        return host_of(store, item)
            .filter(|node| Some(&*node.origin()) == item.host())
            .map(|node| node.id);
    }
    if let Some(user) = users
        .iter()
        .find(|it| !is_pin_lost(store, it.pin) && (it.is_awaited() || !needs_namesake))
    {
        return Some(user.pin.node);
    }
    let is_suitable = |node: &&Arc<Node>| {
        has_reported(node)
            && (node.spec.availability == Availability::Active || is_held_node(store, node))
            && users.iter().all(|it| it.service.spec.task.placement.admits(node))
    };
    let has_volumes = |node: &&Arc<Node>| {
        let mut names = users.iter().flat_map(|it| it.service.volume_names());
        names.any(|name| {
            store
                .volume_location(&name)
                .is_some_and(|set| set.node == node.id)
        })
    };
    let other = || {
        store
            .nodes()
            .filter(is_suitable)
            .max_by_key(has_volumes)
            .filter(|_| !needs_namesake)
    };
    host_of(store, item)
        .filter(is_suitable)
        .or_else(other)
        .map(|node| node.id)
}

/// Returns the path to which the directory `item` is restored on `node`. It differs if the path is a template.
///
/// Without `force`, fails if the directory's own node is only down, and may have newer data.
pub fn directory_path(store: &Store, item: &Item, node: NodeId, force: bool) -> Result<String, Refusal> {
    if !has_inventory(store) {
        let reason = "run `meshctl swarm upgrade finalize` before you restore a directory".to_owned();
        return Err(Refusal::BackupConflict { reason });
    }
    let users = directory::pins_for(store, item);
    if let Some(user) = users
        .iter()
        .find(|it| !force && is_pin_lost(store, it.pin) && store.member(it.pin.node).is_some())
    {
        let reason = format!(
            "directory {} is on node {}, which is down and may have newer data; add --force to continue without it",
            user.place, user.pin.hostname
        );
        return Err(Refusal::BackupConflict { reason });
    }
    if let Some(user) = users.first().filter(|_| {
        users
            .iter()
            .all(|it| it.pin.node != node && !is_pin_lost(store, it.pin))
    }) {
        let reason = format!(
            "service {} uses the directory {} on node {}, and would not see a copy on another node; omit --node, or \
             restore the files as a volume with --as NAME",
            user.service.spec.name, user.place, user.pin.hostname
        );
        return Err(Refusal::BackupConflict { reason });
    }
    Ok(users.first().map_or_else(
        || item.place().unwrap_or_default().to_owned(),
        |it| {
            directory::path_on(
                store,
                &Task::sample(it.service, it.slot),
                it.place,
                node,
                &store.hostname(node),
            )
        },
    ))
}

/// Splits the pinned `reference` into its tag and its image ID, if the latest service with that tag uses this image.
pub fn current_tag<'a>(store: &Store, reference: &'a str) -> Option<(&'a str, &'a str)> {
    let (tag, id) = reference.split_once('@')?;
    let users = store
        .services()
        .filter(|it| it.spec.task.container.image.split('@').next() == Some(tag));
    (users
        .max_by_key(|it| it.meta.updated_at)?
        .spec
        .task
        .container
        .image
        == reference)
        .then_some((tag, id))
}

/// Fails if a replica runs with the volume or directory `name` and another one that is saved. It would restart with data
/// of two different times, which corrupts a database that keeps its log apart. A global service cannot be stopped, so it
/// is exempt.
pub fn check_single(store: &Store, name: &str) -> Result<(), Refusal> {
    let is_saved = |other: &String| other != name && saved_copies(store, other).next().is_some();
    let mut running = store
        .tasks()
        .filter(|it| it.slot > 0 && it.may_be_running() && store.down_node(it).is_none());
    let found = running.find_map(|task| {
        let places = Some(places_of(store, task, task.node?)).filter(|places| places.contains(name))?;
        Some((store.service(task.service)?, places.into_iter().find(is_saved)?))
    });
    let Some((service, other)) = found else {
        return Ok(());
    };
    let kind = if other.starts_with('/') {
        "directory"
    } else {
        "volume"
    };
    let service = &service.spec.name;
    let reason = format!(
        "service {service} also uses {kind} {other}, and would restart with data of two different times; run `meshctl \
         service scale {service}=0`, restore the volumes that belong together from one backup, and scale it up again"
    );
    Err(Refusal::BackupConflict { reason })
}

/// Returns whether a task still serves from another copy of the cluster volume `name` than the one on `node`.
pub fn serves_elsewhere(store: &Store, name: &str, node: NodeId) -> bool {
    let mut tasks = store
        .volume_tasks(name)
        .filter(|_| store.cluster_volume(name).is_some());
    tasks.any(|it| it.node != Some(node) && serves(store, it))
}

/// Returns the services that are meant to run with the volume or directory `name` after its restore on `node`. Omits jobs. A service
/// that cannot run until a user acts, as on another lost volume, is paired with one of its waiting tasks.
pub fn dependents<'a>(store: &'a Store, name: &str, node: NodeId) -> Vec<(&'a Service, Option<&'a Task>)> {
    let is_held = store
        .backups()
        .is_some_and(|it| it.held_nodes.contains_key(&node) && !it.pending.is_empty());
    let is_blocked = |task: &Task| {
        is_held
            || task_obstacle(store, task).is_some_and(|(_, obstacle)| obstacle.name().is_some())
            || waits_for_node_recovery(store, task)
            || directory_pin(store, task).is_some_and(|pin| pin.node != node || !pin.awaited.is_empty())
            || possible_twin_node(store, task).is_some()
    };
    let has_one_copy = store.cluster_volume(name).is_some();
    let tasks = store.volume_tasks(name).filter(|it| it.should_run());
    let tasks = tasks.filter(|it| has_one_copy || it.node.is_none_or(|own| own == node));
    let pinned = pinned_places(store)
        .filter(|it| it.item.place() == Some(name))
        .map(|it| it.service);
    let services = tasks.filter_map(|it| store.service(it.service)).chain(pinned);
    let services = services.filter(|it| !it.spec.mode.is_job());
    let services: BTreeMap<_, _> = services.map(|it| (it.id, &**it)).collect();
    let waiting = |id| {
        store
            .service_tasks(id)
            .map(|it| &**it)
            .find(|it| it.may_run() && is_blocked(it))
    };
    services
        .into_iter()
        .map(|(id, service)| (service, waiting(id)))
        .collect()
}

/// Builds the transaction that records the result of restoring `item`. A volume without a host stands for an archive of
/// any origin, which replaces the pending copies that can go to any node.
pub fn record(store: &Store, item: &Item, error: Option<String>, now: Timestamp) -> Transaction {
    let Some(mut next) = store.backups().map(|it| Backups::clone(it)) else {
        return Transaction::default();
    };
    if let Some(mut error) = error {
        sanitize_text(&mut error, MESSAGE_MAX);
        next.pending
            .iter_mut()
            .filter(|it| it.item == *item)
            .for_each(|it| it.failure = Some((now, error.clone())));
        return put(store, next, now);
    }
    next.pending.retain_mut(|it| {
        let is_copy = item.place().is_some() && it.item.place() == item.place();
        let is_done = it.item == *item || (is_copy && item.host().is_none() && !it.needs_namesake);
        it.needs_namesake |= is_copy;
        !is_done
    });
    put(store, next, now)
}

/// Builds the transaction that ends a rehearsal. The scheduled jobs skip the runs that were due until now.
///
/// Fails if the restore is incomplete, unless `force` gives up the remaining items.
pub fn confirm(store: &Store, force: bool, now: Timestamp) -> Result<Transaction, Refusal> {
    let backups = configured(store)?;
    if !store.is_rehearsal() && backups.pending.is_empty() {
        let reason = "this cluster is not a rehearsal, so there is nothing to confirm".to_owned();
        return Err(Refusal::BackupConflict { reason });
    } else if !force {
        check_not_restoring(backups)?;
    }
    let next = Backups {
        original_nodes: None,
        pending: Vec::new(),
        scheduled_since: now,
        next_run: backups::run_after(&backups.settings, now),
        ..backups.clone()
    };
    let mut transaction = put(store, next, now);
    if let Some(cluster) = store
        .cluster()
        .filter(|it| it.spec.labels.contains_key(REHEARSAL_EGRESS))
    {
        let mut cluster = Cluster::clone(cluster);
        cluster.spec.labels.edit(|labels| labels.remove(REHEARSAL_EGRESS));
        transaction.writes.push(Write::update(cluster.into()));
    }
    let idle = store.services().filter(|it| store.is_rehearsal() && it.is_idle());
    let jobs = idle.filter_map(|it| with_restored_schedule(it, store, now));
    transaction
        .writes
        .extend(jobs.map(|job| Write::update(job.into())));
    Ok(transaction)
}
