//! Decides which volumes are deleted with a stack.

use std::collections::BTreeSet;

use mesh_model::id::ServiceId;
use mesh_model::label::STACK;
use mesh_model::object::{KeptVolumes, Service, Task, Volume};
use mesh_model::spec::{Mount, MountSource, ServiceSpec};
use mesh_model::template::{matches_rendered, render_on_nodes};

use crate::command::service::new_service;
use crate::store::Store;

/// Returns the volumes of `stack` that nothing else needs.
///
/// `labelled` are the volumes that have the stack's label on their nodes. They supply the results of templates that the
/// specs do not show, such as the names for removed replicas. The label alone claims nothing, because it stays on a
/// volume that has become external, and because an unrelated stack may have had the same name.
pub fn own_volumes(store: &Store, stack: &str, labelled: &BTreeSet<String>) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut patterns = BTreeSet::new();
    let mut spared = external_volumes(store, stack);
    // A rollback can bring back a removed stack that shares a volume.
    for spec in store.restorable_specs() {
        if belongs_to(spec, stack) {
            names.extend(declared_volumes(&sample_service(spec), stack));
            let mounts = spec.task.container.options.mounts.iter();
            let own = mounts.filter(|it| has_label(it, stack));
            patterns.extend(own.filter_map(|it| it.source.volume_name()));
        } else {
            spared.extend(possible_volumes(store, spec, |_| true));
        }
    }
    // Unlike a spec, a service has an ID, on which a name can depend.
    for service in store.stack_services(stack) {
        names.extend(declared_volumes(service, stack));
    }
    let fits = |name: &&String| patterns.iter().any(|pattern| matches_rendered(pattern, name));
    names.extend(labelled.iter().filter(fits).cloned());
    names.extend(anonymous_volumes(store, stack));
    names.retain(|name| {
        Volume::is_valid_name(name)
            && !spared.contains(name)
            && store
                .volume_owners(name)
                .values()
                .all(|it| belongs_to(&it.spec, stack))
    });
    names
}

/// Returns whether `spec` is that of a service or a one-off command of `stack`.
fn belongs_to(spec: &ServiceSpec, stack: &str) -> bool {
    spec.stack() == Some(stack) || spec.one_off_of().is_some_and(|(of, _)| of == stack)
}

fn has_label(mount: &Mount, stack: &str) -> bool {
    matches!(&mount.source, MountSource::Volume { labels, .. } if labels.get(STACK).is_some_and(|it| it == stack))
}

/// Returns the anonymous volumes that the services of `stack` keep, even if the stack has been removed.
fn anonymous_volumes(store: &Store, stack: &str) -> impl Iterator<Item = String> {
    let removal = store.current_revision(stack).and_then(|it| it.removal.as_ref());
    store
        .stack_services(stack)
        .filter_map(|it| it.kept_volumes.as_ref())
        .chain(removal.into_iter().flat_map(|it| it.kept_volumes.values()))
        .flat_map(KeptVolumes::volumes)
        .map(|(name, _)| name)
}

/// Returns the volumes that `stack` has mounted as external ones, unless its latest services declare them as their own.
fn external_volumes(store: &Store, stack: &str) -> BTreeSet<String> {
    let specs = store.restorable_specs().filter(|it| belongs_to(it, stack));
    let external: BTreeSet<_> = specs
        .flat_map(|spec| possible_volumes(store, spec, |it| !has_label(it, stack)))
        .collect();
    let mut latest: Vec<_> = store.stack_services(stack).map(|it| &it.spec).collect();
    if latest.is_empty()
        && let Some(removal) = store.current_revision(stack)
    {
        latest.extend(removal.members.iter().map(|it| &it.spec));
    }
    let own: BTreeSet<_> = latest
        .into_iter()
        .flat_map(|spec| possible_volumes(store, spec, |it| has_label(it, stack)))
        .collect();
    &external - &own
}

/// Returns the plain volumes that the replicas of `service` mount with the label of `stack`. A name that depends on the
/// node stays unexpanded, because it may be another owner's on a node where no task has run.
fn declared_volumes(service: &Service, stack: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for task in sample_tasks(service) {
        let mounts = task.volume_mounts().filter(|(_, mount)| has_label(mount, stack));
        names.extend(mounts.map(|(name, _)| name.clone()));
    }
    names
}

/// Returns every volume that the replicas of `spec` could have, on any node, in the mounts that `is_wanted`.
fn possible_volumes(
    store: &Store,
    spec: &ServiceSpec,
    is_wanted: impl Fn(&Mount) -> bool,
) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for task in sample_tasks(&sample_service(spec)) {
        let mounts = task.spec.container.options.mounts.iter();
        for name in mounts
            .filter(|it| is_wanted(it))
            .filter_map(|it| it.source.volume_name())
        {
            names.extend(render_on_nodes(name, &task, store.nodes().map(AsRef::as_ref)));
        }
    }
    names
}

fn sample_service(spec: &ServiceSpec) -> Service {
    new_service(ServiceId::from_bits(0), spec.clone())
}

/// Returns a task for each replica of `service`, or only the first if no volume's name is a template.
fn sample_tasks(service: &Service) -> impl Iterator<Item = Task> {
    let mounts = service.spec.task.container.options.mounts.iter();
    let has_template = mounts
        .filter_map(|it| it.source.volume_name())
        .any(|name| name.contains("{{"));
    let mut started = service.spec.started();
    let scale = started.mode.scale_mut().filter(|_| has_template);
    (1..=scale.map_or(1, |it| (*it).max(1))).map(|slot| Task::sample(service, slot))
}
