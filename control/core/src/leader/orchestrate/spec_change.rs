//! Applies a new spec to a service, for an update or a rollback. This reallocates its VIPs and ports, raises its spec
//! version and sets its update status.

use mesh_model::canary_analysis::{Analysis, Verdict};
use mesh_model::id::{ConfigKind, SecretKind};
use mesh_model::object::{FormerTargets, ScheduleStatus, Service, UpdateFailure, UpdateState};
use mesh_model::spec::{ServiceSpec, TaskSpec};
use mesh_model::text::excerpt;
use mesh_model::time::Timestamp;

use super::timetable::adopt_schedule;
use crate::command::refusal::Refusal;
use crate::features::data::ownership::is_database;
use crate::features::{access, policy};
use crate::leader::allocate;
use crate::leader::orchestrate::outdated::is_outdated;
use crate::leader::orchestrate::{canary, dependencies, update_status};
use crate::store::{ContentKind, Store};

/// Returns the service with `spec` applied, starting an update if any task is now outdated.
///
/// A change that affects the tasks (see `changes_tasks`) supersedes an update in progress. A paused update is
/// restarted, with two exceptions. It stays paused if the change merely scales the service. It also stays paused if the
/// change adjusts the canary percentage without affecting the tasks.
///
/// Fails if a referenced secret or config is missing, or if a VIP or port cannot be allocated.
pub(crate) fn updated(
    store: &Store,
    old: &Service,
    spec: ServiceSpec,
    now: Timestamp,
) -> Result<Service, Refusal> {
    let mut service = with_spec(store, old, spec, now)?;
    record_release(store, old, &mut service);
    // Return early if the service keeps its current rolling update despite this spec change. Do not replace
    // `previous_spec`, so that a rollback still undoes the whole rolling update.
    if keeps_current_update(old, &service) {
        canary::exempt_from_rollback(old, &mut service);
        return Ok(if service.spec == old.spec {
            service
        } else {
            canary::without_held_message(service)
        });
    }
    service.previous_spec = previous(store, old, &service);
    let update = update_status::begin(store, old, &service, now);
    Ok(with_own_version(old, Service { update, ..service }))
}

/// Records in `new` whether the change from `old` releases a new version of the tasks.
fn record_release(store: &Store, old: &Service, new: &mut Service) {
    if new.spec_version == old.spec_version {
        new.release
            .awaits_since
            .take_if(|_| dependencies::has_begun(store, old));
        return;
    }
    // A forced restart is not the version that the dependents wait for, and does not end the service's own wait.
    let restarted = TaskSpec {
        force_update: new.spec.task.force_update,
        ..old.spec.task.clone()
    };
    if !restarted.is_equivalent(&new.spec.task) {
        new.release.rolled_back_at = 0;
    } else if !dependencies::are_ready(store, old) {
        return;
    }
    new.release.awaits_since = Some(store.index());
}

/// Returns whether the current spec of `service` has not proved itself: it waits for a dependency, is being tried as a
/// canary, has paused its update, or is being rolled out and has not had a healthy task.
pub(crate) fn is_unreleased(store: &Store, service: &Service) -> bool {
    let replaces_tasks = service
        .update
        .as_ref()
        .is_some_and(|it| it.state == UpdateState::Updating && it.slots > 0);
    let mut tasks = store
        .service_tasks(service.id)
        .filter(|task| task.spec_version == service.spec_version);
    service.canary().is_some()
        || (replaces_tasks && tasks.all(|task| task.running_at.is_none()))
        || update_status::state(service) == Some(UpdateState::Paused)
        || !dependencies::are_ready(store, service)
}

/// Returns a copy of the service `old` that is rolling back to its previous spec. In the copy, `previous_spec` is
/// `None`. `failure` is `None` if the user has requested the rollback. The restrictions of access stay.
///
/// Fails if there is no previous spec, or if that spec's secrets, configs, VIPs or ports are no longer available.
/// Also fails if the network policy cannot apply to that spec.
pub(crate) fn rolled_back(
    store: &Store,
    old: &Service,
    failure: Option<UpdateFailure>,
    now: Timestamp,
) -> Result<Service, Refusal> {
    let previous = old
        .previous_spec
        .as_deref()
        .ok_or(Refusal::NoPreviousSpec { service: old.id })?;
    let spec = access::keep_restrictions(&old.spec, previous, policy::default_mode(store))?;
    let kept_policy = spec.labels != previous.labels;
    let mut service = Service {
        previous_spec: None,
        ..with_spec(store, old, spec, now)?
    };
    if service.spec_version != old.spec_version {
        (service.release.awaits_since, service.release.rolled_back_at) = (None, store.index() + 1);
    }
    let mut update = update_status::begin_rollback(store, &service, failure, kept_policy, now);
    // A withdrawn canary must not return to the traffic while it is being replaced.
    if let Some((update, analysis)) = update
        .as_mut()
        .zip(old.rejected_canary().and(old.canary()).and(old.analysis()))
    {
        update.analysis = Some(Box::new(Analysis {
            verdict: Verdict::Failed,
            ..analysis.clone()
        }));
    }
    Ok(with_own_version(old, Service { update, ..service }))
}

/// Returns the job `restored` without the run that its new spec would start. A run of `old` that is in progress ends by
/// itself. The job counts as complete for its dependents until the next change of its tasks runs it.
pub(crate) fn without_run(
    store: &Store,
    old: Option<&Service>,
    restored: Service,
    now: Timestamp,
) -> Service {
    let job = old.map_or(restored.job, |old| old.job);
    if !restored.runs_on_update() || (old.is_some() && job == restored.job) {
        return restored;
    }
    let status = ScheduleStatus {
        is_running: store.service_tasks(restored.id).any(|task| task.may_be_running()),
        succeeded_at: Some(now),
        ..ScheduleStatus::default()
    };
    Service {
        job,
        schedule: Some(Box::new(status)),
        ..restored
    }
}

/// Returns whether the service's current rolling update stays in effect when the service changes from `old` to `new`.
/// Returns `false` if the change supersedes that update. Also returns `false` if there is no running or paused update.
fn keeps_current_update(old: &Service, new: &Service) -> bool {
    let scaled = ServiceSpec {
        mode: old.spec.mode,
        ..new.spec.clone()
    } == old.spec
        && new.spec != old.spec;
    match update_status::state(old) {
        Some(UpdateState::Updating | UpdateState::RollbackStarted) => new.spec_version == old.spec_version,
        Some(UpdateState::Paused | UpdateState::RollbackPaused) => {
            scaled || canary::canary_percent_changed(old, new)
        }
        Some(UpdateState::Completed | UpdateState::RollbackCompleted) | None => false,
    }
}

/// Returns the spec that a rollback should restore after the service changes from `old` to `new`.
///
/// The result is normally `old.spec`. It is `old.previous_spec` if the spec has not changed, if `old.spec` was still
/// being tried as a canary, or if the update to `old.spec` had not had a healthy task yet.
///
/// It is `None`, as after a rollback, if the change abandons a canary by returning to the old version's tasks.
fn previous(store: &Store, old: &Service, new: &Service) -> Option<Box<ServiceSpec>> {
    let has_new_tasks = |spec: &ServiceSpec| spec.task.is_equivalent(&new.spec.task);
    if old.canary().is_some()
        && !has_new_tasks(&old.spec)
        && old.previous_spec.as_deref().is_some_and(has_new_tasks)
    {
        return None;
    }
    let never_ran = update_status::is_updating(old) && is_unreleased(store, old);
    let same = new.spec == old.spec || old.canary().is_some() || never_ran;
    if same {
        old.previous_spec.clone()
    } else {
        Some(Box::new(old.spec.clone()))
    }
}

/// Ensures that a rolling update has a new spec version if the update has tasks to replace. The spec version of
/// `service` is incremented if it still equals that of `old`. Without a new version, the tasks of an earlier,
/// unfinished update would count as already updated.
fn with_own_version(old: &Service, mut service: Service) -> Service {
    let changes = service.update.as_ref().is_some_and(|update| update.slots > 0);
    if changes && service.spec_version == old.spec_version {
        service.spec_version += 1;
    }
    service
}

/// Returns a copy of `old` that has the new `spec`, with its VIPs and ports allocated. If the change affects existing
/// tasks, raises the spec version and, for a job without a schedule, starts a new run. Fails if a referenced secret or
/// config is missing, or if a VIP or port cannot be allocated.
fn with_spec(store: &Store, old: &Service, spec: ServiceSpec, now: Timestamp) -> Result<Service, Refusal> {
    check_references(store, &spec.task)?;
    let endpoint = allocate::service_endpoint(store, old.id, &spec, &old.endpoint)?;
    let mut service = Service {
        spec,
        endpoint,
        ..old.clone()
    };
    let has_anonymous_volumes = store
        .service_tasks(old.id)
        .any(|task| task.should_run() && task.bequest().is_some());
    service.release.has_data = !service.spec.labels.parsed().if_stateless.is_empty()
        && (has_anonymous_volumes || is_database(store, old));
    if changes_tasks(old, &service) {
        service.spec_version += 1;
        if old.runs_on_update() && service.runs_on_update() {
            service.schedule = None;
            service.begin_run(None, now);
        }
    }
    let tasks = store
        .service_tasks(old.id)
        .filter(|task| !task.status.state.is_final());
    let tasks: Vec<_> = tasks
        .map(|task| (&**task, is_outdated(store, &service, task)))
        .collect();
    service.release.former_targets = FormerTargets::after_change(old, &service, &tasks);
    adopt_schedule(&mut service, store, Some(&old.spec), now);
    Ok(service)
}

/// Returns whether changing the service from `old` to `new` may require its tasks to be replaced.
fn changes_tasks(old: &Service, new: &Service) -> bool {
    !old.spec.task.is_equivalent(&new.spec.task) || old.endpoint.host_ports() != new.endpoint.host_ports()
}

/// Fails with `ReferencesMissing` unless every secret and config that `spec` references exists with the given ID and
/// name.
pub(crate) fn check_references(store: &Store, spec: &TaskSpec) -> Result<(), Refusal> {
    check_table::<SecretKind>(store, spec)?;
    check_table::<ConfigKind>(store, spec)
}

fn check_table<K: ContentKind>(store: &Store, spec: &TaskSpec) -> Result<(), Refusal> {
    let exists = |id, name| {
        K::table(store)
            .get(id)
            .is_some_and(|found| found.spec.name.as_str() == name)
    };
    let missing = K::references(spec).filter(|(id, name)| !exists(*id, *name));
    let names: Vec<_> = missing.map(|(_, name)| excerpt(name)).collect();
    if names.is_empty() {
        Ok(())
    } else {
        Err(Refusal::ReferencesMissing { kind: K::KIND, names })
    }
}
