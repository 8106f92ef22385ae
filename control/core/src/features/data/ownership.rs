//! Decides whether a service has data of its own, which a new version may migrate and an old version may then corrupt.

use std::collections::BTreeMap;

use mesh_model::object::{Service, Task};
use mesh_model::spec::{Mount, MountSource, ServiceSpec, TaskSpec};

use crate::features::database_ports::is_database_number;
use crate::store::Store;

fn can_hold_data(mount: &Mount) -> bool {
    !mount.read_only
        && match &mount.source {
            MountSource::Volume { driver_options, .. } => {
                driver_options.get("type").is_none_or(|kind| kind != "tmpfs")
            }
            MountSource::Bind { path, .. } => path.rsplit('.').next() != Some("sock"),
            MountSource::Tmpfs { .. } => false,
        }
}

/// Returns the mounts of `spec` in which a program can keep data.
pub(crate) fn data_mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    let mounts = spec.task.container.options.mounts.iter();
    mounts.filter(|mount| can_hold_data(mount))
}

/// Returns whether `spec` writes to a mount that [`SHARED_MOUNTS`](mesh_model::label::SHARED_MOUNTS) does not list.
pub(crate) fn has_own_mount(spec: &ServiceSpec) -> bool {
    let shared = &spec.labels.parsed().shared_mounts;
    data_mounts(spec).any(|mount| !shared.contains(&mount.target))
}

/// Returns whether a task of `service` has listened on the port of a database.
pub(crate) fn is_database(store: &Store, service: &Service) -> bool {
    store
        .service_tasks(service.id)
        .filter_map(|task| task.status.container.as_ref())
        .any(|container| container.listening.iter().copied().any(is_database_number))
}

/// Returns whether `service` has data of its own. A database owns even a mount that it shares with a sidecar.
pub(crate) fn owns_data(store: &Store, service: &Service) -> bool {
    let has_mount = data_mounts(&service.spec).next().is_some();
    has_own_mount(&service.spec)
        || service.has_anonymous_data()
        || store
            .service_tasks(service.id)
            .any(|task| task.bequest().is_some())
        || (has_mount && (service.release.has_data || is_database(store, service)))
}

/// Returns whether the program of `task` has started, or may have without its node having reported that yet.
pub(crate) fn may_have_run(task: &Task) -> bool {
    let container = task.status.container.as_ref();
    task.running_at.is_some()
        || task.may_be_running()
        || task.status.is_interrupted()
        || container.is_some_and(|it| it.pid != 0 || it.exit_code.is_some())
}

/// Returns whether the last of a replica's `tasks` to have run had another container than `earlier`.
fn has_moved_on<'t>(tasks: impl IntoIterator<Item = &'t Task>, earlier: &TaskSpec) -> bool {
    let ran = tasks.into_iter().filter(|task| may_have_run(task));
    // A task that stands in with the proven spec is newer than the successor that it precedes.
    ran.max_by_key(|task| (task.spec_version, task.age()))
        .is_some_and(|last| last.spec.canonical().container != earlier.canonical().container)
}

/// Returns whether `earlier` must not run in the replica that has `tasks`, because a later version has run on its data.
pub(crate) fn may_have_migrated_replica<'t>(
    store: &Store,
    service: &Service,
    tasks: impl IntoIterator<Item = &'t Task>,
    earlier: &TaskSpec,
) -> bool {
    owns_data(store, service) && has_moved_on(tasks, earlier)
}

/// Returns [`may_have_migrated_replica`] for any replica of `service`. Also returns `true` if no task shows what has
/// run, as after `meshctl stack stop`.
pub(crate) fn may_have_migrated(store: &Store, service: &Service, earlier: &TaskSpec) -> bool {
    if !owns_data(store, service) {
        return false;
    }
    let mut replicas = BTreeMap::<_, Vec<&Task>>::new();
    for task in store.service_tasks(service.id) {
        replicas.entry(task.slot_text()).or_default().push(task);
    }
    let has_evidence = store.service_tasks(service.id).any(|task| may_have_run(task));
    !has_evidence || replicas.into_values().any(|tasks| has_moved_on(tasks, earlier))
}
