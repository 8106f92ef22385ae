//! Stops and starts all services of a stack. The services, their data and the revisions stay.

use mesh_model::label::STOPPED;
use mesh_model::object::{Revision, Service};
use mesh_model::spec::ServiceSpec;
use mesh_model::time::Timestamp;

use super::require_whole_stacks;
use crate::command::refusal::Refusal;
use crate::leader::orchestrate::dependencies::has_begun;
use crate::leader::orchestrate::timetable::adopt_schedule;
use crate::store::{Store, Transaction, Write};

/// Builds the transaction that stops the services of `stack`, and suspends its scheduled jobs. Other jobs are left alone,
/// so that starting the stack does not run them again.
///
/// Fails if the stack has no service.
pub fn stop(store: &Store, stack: &str, now: Timestamp) -> Result<Transaction, Refusal> {
    change(store, stack, now, |service| {
        let mut spec = service.spec.started();
        if !service.runs_on_update() {
            let scale = spec.mode.scale_mut().map_or(0, std::mem::take);
            spec.labels.insert(STOPPED.to_owned(), scale.to_string());
        }
        spec
    })
}

/// Builds the transaction that undoes [`stop`]. Fails if the stack has no service.
pub fn start(store: &Store, stack: &str, now: Timestamp) -> Result<Transaction, Refusal> {
    change(store, stack, now, |service| service.spec.started())
}

/// Returns whether [`stop`] has stopped a service of `revision`. A service that the files no longer have does not count.
pub fn is_stopped(store: &Store, revision: &Revision) -> bool {
    let mut services = revision
        .members
        .iter()
        .filter_map(|it| store.service_by_name(it.spec.name.as_str()));
    services.any(|it| it.spec.labels.parsed().stopped_scale.is_some())
}

/// Gives each service its new spec. That is not an update, so a rollback still restores the previous release.
fn change(
    store: &Store,
    stack: &str,
    now: Timestamp,
    new_spec: impl Fn(&Service) -> ServiceSpec,
) -> Result<Transaction, Refusal> {
    require_whole_stacks(store)?;
    if store.stack_services(stack).next().is_none() {
        return Err(Refusal::NoStack {
            stack: stack.to_owned(),
        });
    }
    let changed = store.stack_services(stack).filter_map(|old| {
        let spec = Some(new_spec(old)).filter(|spec| *spec != old.spec)?;
        let mut service = Service {
            spec,
            ..Service::clone(old)
        };
        // Without its tasks, the service would count as new, and wait for a release that may have been withdrawn.
        if has_begun(store, old) {
            service.release.awaits_since = None;
        }
        adopt_schedule(&mut service, store, Some(&old.spec), now);
        Some(Write::update(service.into()))
    });
    Ok(Transaction {
        at: now,
        writes: changed.collect(),
    })
}
