//! Keeps the anonymous volumes of a service with one replica.
//!
//! Only a node knows which volumes an image declares. Once it has reported them, the service *keeps* them: they become
//! volumes with cluster scope, which move in a drain, survive scaling to zero and are saved. If their node is lost before
//! a task has written to them, the service gives them up. Other replicas merely prefer the node of their predecessor.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_model::data::anonymous_name;
use mesh_model::id::ServiceId;
use mesh_model::label::{REUSE_ANONYMOUS_VOLUMES, UpdateSetting, VolumeScope};
use mesh_model::object::{
    CopyState, KeptVolumes, LocalData, Node, ReportDetails, ScopeOrigin, Service, Task, TaskState, Volume,
};
use mesh_model::spec::{ServiceMode, ServiceSpec, UpdateOrder};

use super::directory::with_directory_pin;
use super::lookup::has_inventory;
use crate::leader::draft::Draft;
use crate::store::{Change, Delta, Store};

/// Maximum number of anonymous volumes that a service keeps. An image can declare as many.
const KEPT_MAX: usize = 256;

pub(crate) const ANONYMOUS_LOSS: &str = "the next task starts with empty anonymous volumes; `meshctl volume ls \
    --cluster` lists the old ones. Use a named volume for data that must survive";

/// Returns whether `name` is a kept anonymous volume to which no task has written.
pub(crate) fn is_blank(store: &Store, name: &str) -> bool {
    store.volume(name).is_some_and(|volume| volume.is_anonymous)
        && store
            .volume_services(name)
            .all(|it| it.kept_volumes.as_ref().is_some_and(|kept| !kept.is_written))
}

/// Returns a warning if an update to `spec` keeps tasks of `service` from passing on their anonymous volumes, or
/// if those volumes keep the update from starting first.
pub fn anonymous_volume_warning(store: &Store, service: &Service, spec: &ServiceSpec) -> Option<String> {
    let overlaps = spec.update.order == UpdateOrder::StartFirst
        && !spec.labels.parsed().if_stateless.contains(&UpdateSetting::Order)
        && !spec.task.is_equivalent(&service.spec.task);
    if overlaps && service.has_anonymous_data() && spec.values_anonymous_volumes() {
        return Some(format!(
            "service {} is updated stop-first, because two tasks would corrupt the data in its anonymous volumes; \
             if that data is disposable, set the service label {REUSE_ANONYMOUS_VOLUMES}=off",
            spec.name
        ));
    }
    let change = match spec.mode {
        ServiceMode::Replicated { replicas: 0 } => "is scaled to 0",
        _ if overlaps => "is updated start-first",
        _ => return None,
    };
    let mut live = store.service_tasks(service.id).filter(|task| task.should_run());
    live.any(|task| may_lose_anonymous_volumes(store, task))
        .then(|| format!("service {} {change}, so {ANONYMOUS_LOSS}", spec.name))
}

/// Returns whether `task` passes its anonymous volumes on, but only to a successor on the same node.
pub(crate) fn may_lose_anonymous_volumes(store: &Store, task: &Task) -> bool {
    task.bequest().is_some()
        && store.kept_volumes(task).is_none()
        && store
            .service(task.service)
            .is_some_and(|it| it.spec.labels.parsed().reuse_anonymous_volumes)
}

/// The part of the leader that maintains the services' [`KeptVolumes`] and directory pins.
#[derive(Debug, Default)]
pub(crate) struct DataKeeper {
    /// The services to check when the leader builds its next batch of writes.
    due: BTreeSet<ServiceId>,
}

impl DataKeeper {
    pub(crate) fn new(store: &Store) -> Self {
        let mut keeper = Self::default();
        keeper.queue_all(store);
        keeper
    }

    fn queue_all(&mut self, store: &Store) {
        let has_data = |task: &&Arc<Task>| task.local_data() != LocalData::default();
        self.due
            .extend(store.tasks().filter(has_data).map(|task| task.service));
        self.due.extend(
            store
                .services()
                .filter(|it| it.kept_volumes.is_some())
                .map(|it| it.id),
        );
    }

    /// Queues the services that `change` affects.
    pub(crate) fn observe(&mut self, store: &Store, change: &Change) {
        match change {
            Change::Cluster(Delta {
                old: Some(old),
                new: Some(new),
            }) if old.version != new.version => {
                self.queue_all(store);
            }
            Change::Service(Delta {
                old: Some(old),
                new: Some(new),
            }) if old.spec != new.spec => {
                self.requeue(store, new.id);
            }
            Change::Task(Delta {
                old: None,
                new: Some(task),
            }) if store.kept_volumes(task).is_some() => {
                self.due.insert(task.service);
            }
            Change::Node(Delta { old: Some(old), new }) => {
                let facts = |node: &Node| (node.status.state, node.status.is_stale());
                let is_same = |new: &Arc<Node>| {
                    facts(new) == facts(old) && new.description.volumes == old.description.volumes
                };
                if !new.as_ref().is_some_and(is_same) {
                    let names = store.node_volume_sets(old.id).flat_map(|set| &set.names);
                    let owners = names.flat_map(|name| store.volume_services(name)).map(|it| it.id);
                    let first_replicas = store.node_tasks(old.id).filter(|task| task.slot == 1);
                    for service in owners.chain(first_replicas.map(|task| task.service)) {
                        self.requeue(store, service);
                    }
                }
            }
            _ => {}
        }
    }

    /// Queues the service `id`, unless it cannot keep or give up anonymous volumes.
    pub(crate) fn requeue(&mut self, store: &Store, id: ServiceId) {
        let matters = |it: &&Arc<Service>| it.kept_volumes.is_some() || it.spec.values_anonymous_volumes();
        self.due.extend(store.service(id).filter(matters).map(|it| it.id));
    }

    /// Queues the service `id` after a write to it has failed to commit.
    pub(crate) fn retry(&mut self, id: ServiceId) {
        self.due.insert(id);
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.due.is_empty()
    }

    /// Updates the queued services. Call this before `VolumeTracker::plan`, which gives new records their node.
    pub(crate) fn plan(&mut self, draft: &mut Draft<'_>) {
        while !draft.is_full()
            && let Some(id) = self.due.pop_first()
        {
            let store = draft.store().clone();
            // An earlier leader may have stored a task's report without the pin that follows from it.
            for task in store.service_tasks(id).filter(|task| task.may_run()) {
                if let Some(service) = with_directory_pin(draft.store(), task) {
                    draft.put_service(service);
                }
            }
            if let Some(service) = draft.store().service(id).cloned() {
                let kept_volumes = volumes_to_keep(&store, &service);
                keep(
                    draft,
                    &Service {
                        kept_volumes,
                        ..Service::clone(&service)
                    },
                );
            }
        }
    }
}

/// Returns the anonymous volumes that `service` should keep, according to the nodes' reports.
fn volumes_to_keep(store: &Store, service: &Service) -> Option<KeptVolumes> {
    if !service.spec.values_anonymous_volumes() || !has_inventory(store) {
        return None;
    }
    let newest = store
        .slot_tasks(service.id, 1)
        .filter(|task| task.is_on_node())
        .max_by_key(|it| it.age());
    let mut kept = match &service.kept_volumes {
        Some(kept) => kept.clone(),
        None if service.spec.mode == (ServiceMode::Replicated { replicas: 1 }) => KeptVolumes {
            creator: newest?.anonymous_volume_creator(),
            targets: BTreeSet::new(),
            is_written: false,
        },
        None => return None,
    };
    let host = newest
        .and_then(|task| store.node(task.node?))
        .filter(|it| !it.status.state.is_down_or_left());
    for (name, copy) in host
        .and_then(|node| node.volume_details())
        .into_iter()
        .flat_map(|it| &it.anonymous)
    {
        if *name == anonymous_name(kept.creator, &copy.target) && kept.targets.len() < KEPT_MAX {
            kept.targets.insert(copy.target.clone());
            kept.is_written |= copy.is_written;
        }
    }
    let names: Vec<_> = kept.volumes().map(|(name, _)| name).collect();
    kept.is_written |= names.iter().any(|name| has_written_copy(store, name));
    let is_given_up = !kept.is_written && names.iter().any(|name| is_lost(store, name));
    (!names.is_empty() && !is_given_up).then_some(kept)
}

/// Returns whether a current copy of the volume `name` may have data. A restore creates a copy that its node does not
/// know as anonymous, and does not watch.
fn has_written_copy(store: &Store, name: &str) -> bool {
    store.volume_copies(name).into_iter().any(|(node, copy)| {
        let is_written = |details: &ReportDetails| details.anonymous.get(name).is_none_or(|it| it.is_written);
        copy.state == CopyState::Current && node.volume_details().is_some_and(is_written)
    })
}

/// Returns whether the node of the volume `name` is gone, or down without signs that its tasks still run.
fn is_lost(store: &Store, name: &str) -> bool {
    let node = store.volume_location(name).and_then(|set| store.node(set.node));
    store.volume(name).is_some_and(|volume| volume.stamp.is_some())
        && node.is_none_or(|node| node.status.state.is_down_or_left() && !node.status.is_stale())
}

/// Stores `service`, the records of its kept volumes, and their names in the tasks that mount them.
fn keep(draft: &mut Draft<'_>, service: &Service) {
    draft.put_service(service.clone());
    let store = draft.store().clone();
    for (name, _) in service.kept_volumes.iter().flat_map(KeptVolumes::volumes) {
        if store.volume(&name).is_none() {
            let volume = Volume::new(&name, VolumeScope::Cluster, ScopeOrigin::Default);
            draft.put_volume(Volume {
                is_anonymous: true,
                ..volume
            });
        }
    }
    let mounts_them = |task: &Task| {
        let creator = service.kept_volumes.as_ref().map(|kept| kept.creator);
        task.status.state < TaskState::Assigned
            || creator.is_none_or(|it| it == task.anonymous_volume_creator())
    };
    for task in store
        .slot_tasks(service.id, 1)
        .filter(|it| !it.status.state.is_final() && mounts_them(it))
    {
        draft.put_task(Task {
            volumes: service.volumes_for(task),
            ..Task::clone(task)
        });
    }
}
