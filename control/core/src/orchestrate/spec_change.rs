//! A service that is given another spec, by its user or by a rollback: its addresses and ports, the version that its
//! tasks are made from, and the update that begins.

use crate::allocate;
use crate::id::{ConfigKind, SecretKind};
use crate::object::{Service, UpdateState};
use crate::orchestrate::{canary, update_status};
use crate::refusal::{Refusal, excerpt};
use crate::spec::{ServiceSpec, TaskSpec};
use crate::store::{ContentKind, Store};
use crate::time::Timestamp;

/// The service with another spec. Its tasks are replaced where they are not what that wants; a change that was under
/// way is over, and one that was paused goes on.
pub(crate) fn updated(
    store: &Store,
    old: &Service,
    spec: ServiceSpec,
    now: Timestamp,
) -> Result<Service, Refusal> {
    let mut service = with_spec(store, old, spec, now)?;
    // What leaves a change under way alone leaves the way back from it alone, too.
    if goes_on(old, &service) {
        return Ok(if service.spec == old.spec { service } else { canary::released(service) });
    }
    service.previous_spec = previous(old, &service);
    let update = update_status::begin(store, &service, now);
    Ok(with_own_version(old, Service { update, ..service }))
}

/// The service on its way back to its previous spec, with none before that; `message` says why.
pub(crate) fn rolled_back(
    store: &Store,
    old: &Service,
    message: &str,
    now: Timestamp,
) -> Result<Service, Refusal> {
    let previous = old.previous_spec.as_deref().ok_or(Refusal::NoPreviousSpec { service: old.id })?;
    let service = Service { previous_spec: None, ..with_spec(store, old, previous.clone(), now)? };
    let update = update_status::begin_rollback(store, &service, message, now);
    Ok(with_own_version(old, Service { update, ..service }))
}

/// Whether a change of tasks that is under way goes on, or stays paused, through this change of the service.
fn goes_on(old: &Service, new: &Service) -> bool {
    let scaled = ServiceSpec { mode: old.spec.mode, ..new.spec.clone() } == old.spec && new.spec != old.spec;
    match update_status::state(old) {
        Some(UpdateState::Updating | UpdateState::RollbackStarted) => new.spec_version == old.spec_version,
        Some(UpdateState::Paused | UpdateState::RollbackPaused) => {
            scaled || canary::differ_in_share(old, new)
        }
        Some(UpdateState::Completed | UpdateState::RollbackCompleted) | None => false,
    }
}

/// The spec before `new`. What changes nothing, as what lets a paused update go on, keeps the one before.
/// So does what follows a canary: that is no version to go back to.
fn previous(old: &Service, new: &Service) -> Option<Box<ServiceSpec>> {
    let same = new.spec == old.spec || old.canary().is_some();
    if same { old.previous_spec.clone() } else { Some(Box::new(old.spec.clone())) }
}

/// Gives a change of tasks that begins a version of its own, also where it wants the same as one that did not
/// come to its end: what that one did to a slot is no turn of the new one.
fn with_own_version(old: &Service, mut service: Service) -> Service {
    let changes = service.update.as_ref().is_some_and(|update| update.slots > 0);
    if changes && service.spec_version == old.spec_version {
        service.spec_version += 1;
    }
    service
}

/// The service with another spec and what follows from that: addresses and ports, and a new version or run when
/// its tasks are no longer what they should be.
fn with_spec(store: &Store, old: &Service, spec: ServiceSpec, now: Timestamp) -> Result<Service, Refusal> {
    check_references(store, &spec.task)?;
    let endpoint = allocate::service_endpoint(store, old.id, &spec, &old.endpoint)?;
    let mut service = Service { spec, endpoint, ..old.clone() };
    if changes_tasks(old, &service) {
        service.spec_version += 1;
        if let Some(job) = &mut service.job {
            (job.iteration, job.last_execution) = (job.iteration + 1, now);
        }
    }
    Ok(service)
}

/// Whether tasks made from the one may not be what the other wants. Leaving the ingress network is no change
/// for them, joining it is.
fn changes_tasks(old: &Service, new: &Service) -> bool {
    old.spec.task != new.spec.task
        || old.endpoint.host_ports() != new.endpoint.host_ports()
        || (new.joins_ingress() && !old.joins_ingress())
}

/// Refuses a task whose secrets or configs are not there under the names that it has for them.
pub(crate) fn check_references(store: &Store, spec: &TaskSpec) -> Result<(), Refusal> {
    check_table::<SecretKind>(store, spec)?;
    check_table::<ConfigKind>(store, spec)
}

fn check_table<K: ContentKind>(store: &Store, spec: &TaskSpec) -> Result<(), Refusal> {
    let there = |id, name| K::table(store).get(id).is_some_and(|found| found.spec.name.as_str() == name);
    let missing = K::references(spec).filter(|(id, name)| !there(*id, *name));
    let names: Vec<_> = missing.map(|(_, name)| excerpt(name)).collect();
    if names.is_empty() { Ok(()) } else { Err(Refusal::ReferencesMissing { kind: K::KIND, names }) }
}
