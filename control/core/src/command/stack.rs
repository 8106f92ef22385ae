//! Commands that record the deployments of a stack, and undo the last one.

use std::sync::Arc;

use super::volume_scope;
use crate::id::ServiceId;
use crate::object::{Release, Service, TaskState, UpdateState};
use crate::orchestrate::spec_change::{is_unreleased, rolled_back};
use crate::policy::rollback_warnings;
use crate::refusal::Refusal;
use crate::spec::{ServiceMode, ServiceSpec, TaskSpec};
use crate::store::{Change, Delta, Object, Store, Transaction, Write};
use crate::time::Timestamp;

impl Store {
    /// Returns the task specs whose images, secrets and other resources must be kept: those of the services and the
    /// unfinished tasks, and those that the rollback of a service or stack can restore.
    pub fn needed_task_specs(&self) -> impl Iterator<Item = &TaskSpec> {
        let tasks = self.tasks().filter(|task| !task.status.state.is_final()).map(|task| &*task.spec);
        self.services().flat_map(|service| service.task_specs()).chain(tasks)
    }
}

impl Service {
    /// Returns the current task spec, and the task specs that the rollback of the service or its stack can restore.
    pub fn task_specs(&self) -> impl Iterator<Item = &TaskSpec> {
        self.specs().map(|spec| &spec.task)
    }

    /// Returns the current spec, and the specs that the rollback of the service or its stack can restore.
    pub fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        [Some(&self.spec), self.previous_spec.as_deref(), self.release.before.as_deref()]
            .into_iter()
            .flatten()
    }
}

/// Returns whether the update or rollback of `service` is paused, is a canary or has no healthy task. A deployment
/// takes such an update over even if the spec stays the same.
pub fn has_unfinished_update(store: &Store, service: &Service) -> bool {
    is_unreleased(store, service)
        || service.update.as_ref().is_some_and(|it| it.state == UpdateState::RollbackPaused)
}

/// Makes the creation or update of a service in `transaction` part of the stack deployment that began at the log index
/// `deployment`. A service that the deployment leaves as it is keeps its earlier record.
pub fn record_deployment(store: &Store, transaction: &mut Transaction, deployment: u64) {
    let Some(Write::Put { object: Object::Service(service), .. }) = transaction.writes.first_mut() else {
        return;
    };
    let before = match store.service(service.id) {
        Some(old) if is_unreleased(store, old) && old.release.edited_at == 0 => old.release.before.clone(),
        Some(old) if is_unreleased(store, old) => old.previous_spec.clone(),
        Some(old) if old.spec == service.spec => return,
        old => old.map(|old| Box::new(old.spec.clone())),
    };
    let began = deployment.min(store.index());
    let retries = store.service(service.id).and_then(|old| failed_deployment(store, old));
    let release = &mut Arc::make_mut(service).release;
    let awaits_since = release.awaits_since.map(|_| began);
    *release = Release {
        deployment: began,
        before,
        edited_at: 0,
        amended_at: None,
        awaits_since,
        retries,
        ..std::mem::take(release)
    };
}

/// Returns the deployment that has failed to release `service`, skipping deployments that were only further attempts.
fn failed_deployment(store: &Store, service: &Service) -> Option<u64> {
    let Release { deployment, retries, rolled_back_at, ref before, .. } = service.release;
    let has_failed = is_unreleased(store, service) || (rolled_back_at > deployment && before.is_some());
    let mut members = store.services().filter(|it| it.release.deployment == deployment);
    has_failed
        .then(|| retries.filter(|_| members.all(|it| it.release.retries.is_some())).unwrap_or(deployment))
}

/// Returns whether the last task of `service` that had `spec` exited successfully by itself.
fn has_finished(store: &Store, service: ServiceId, spec: &TaskSpec) -> bool {
    let tasks = store.service_tasks(service).filter(|task| task.spec.is_equivalent(spec));
    tasks.max_by_key(|task| task.age()).is_some_and(|task| task.status.state == TaskState::Complete)
}

/// The outcome of [`rollback_stack`].
#[derive(Debug, Default)]
pub struct StackRollback {
    pub restored: Vec<ServiceId>,
    /// The reasons why other services of the deployment stay as they are, and the network policy that is kept.
    pub notes: Vec<String>,
}

/// Builds the transaction that gives `services`, the services of one stack, the specs that they had before the stack's
/// last deployment. Skips finished services and jobs without a schedule, because restoring their specs would run them.
///
/// Fails if that deployment is unknown or already undone, if a service has been edited since, or if an earlier spec
/// needs an object that no longer exists.
pub fn rollback_stack(
    store: &Store,
    services: &[&Arc<Service>],
    now: Timestamp,
) -> Result<(StackRollback, Transaction), Refusal> {
    let refuse = |reason: &str| Refusal::invalid("stack", reason);
    let latest = |before| services.iter().map(|it| it.release.deployment).filter(|it| *it < before).max();
    let last = latest(u64::MAX).unwrap_or(0);
    // A deployment that only tried the failed services again is undone together with the first attempt.
    let attempts = services.iter().filter(|it| it.release.deployment == last).map(|it| it.release.retries);
    let retried = attempts.map(|it| it.unwrap_or(last)).max();
    let first = retried.filter(|_| retried == latest(last)).unwrap_or(last);
    let deployed = || services.iter().filter(|it| it.release.deployment >= first);
    if deployed().all(|it| it.release.before.is_none()) {
        return Err(refuse(
            "no previous deployment is recorded; the last deployment may already be undone. To return to an \
             earlier version, deploy its files",
        ));
    }
    if let Some(edited) = services.iter().find(|it| it.release.edited_at > first && !it.runs_on_update()) {
        let name = &edited.spec.name;
        return Err(refuse(&format!(
            "service {name} was changed after the last `meshctl stack deploy`; deploy the previous files, or use \
             `meshctl service rollback`"
        )));
    }
    let (mut outcome, mut writes, mut next) = (StackRollback::default(), Vec::new(), store.clone());
    for old in deployed() {
        let (name, mut service) = (&old.spec.name, Service::clone(old));
        match service.release.before.take() {
            None => outcome.notes.push(format!("{name} stays, although the deployment added it")),
            Some(_) if old.runs_on_update() => {
                outcome.notes.push(format!("{name} is a job, which is neither undone nor run again"));
            }
            Some(before) if store.finished_replicas(old) > 0 && has_finished(store, old.id, &before.task) => {
                outcome.notes.push(format!("{name} has finished, and is neither undone nor run again"));
            }
            Some(before) if *before == old.spec => outcome.restored.push(old.id),
            previous_spec => {
                service.previous_spec = previous_spec;
                outcome
                    .notes
                    .extend(rollback_warnings(&service).iter().map(|warning| format!("{name}: {warning}")));
                service = rolled_back(&next, &service, "stack rollback requested", now)?;
                service.previous_spec = Some(Box::new(old.spec.clone()));
                if let ServiceMode::Replicated { replicas } = service.spec.mode
                    && service.spec.mode != old.spec.mode
                {
                    outcome.notes.push(format!("{name} is scaled back to {replicas}"));
                }
                if old.release.amended_at.is_some() {
                    outcome
                        .notes
                        .push(format!("{name} also loses the changes that were made after the deployment"));
                }
                for write in volume_scope::declare(&next, &service)? {
                    writes.extend((!writes.contains(&write)).then_some(write));
                }
                outcome.restored.push(old.id);
            }
        }
        next.apply_change(Change::Service(Delta {
            old: Some(Arc::clone(old)),
            new: Some(Arc::new(service.clone())),
        }));
        writes.push(Write::update(service.into()));
    }
    Ok((outcome, Transaction { at: now, writes }))
}
