//! Commands that create, update, roll back and remove services.
//!
//! These commands only write the service. The leader's orchestrators then create or replace its tasks
//! (`orchestrate/slot_operations.rs`).

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::{ConfigKind, Entropy, SecretKind, ServiceId};
use mesh_model::label;
use mesh_model::object::{JobStatus, Meta, ObjectKind, Release, Service, ServiceEndpoint, UpdateFailure};
use mesh_model::port::{Port, Protocol};
use mesh_model::spec::ServiceSpec;
use mesh_model::time::Timestamp;

use super::{find, validate};
use crate::command::refusal::Refusal;
use crate::features::data::directory::remember_pins;
use crate::features::data::scope;
use crate::features::{access, policy};
use crate::leader::allocate;
use crate::leader::orchestrate::timetable::{self, adopt_schedule};
use crate::leader::orchestrate::{cron, spec_change};
use crate::status::obstacle::with_new_attempts;
use crate::store::{ContentKind, Expect, Key, Store, Transaction, Write};

/// Builds the transaction that creates a service and allocates its VIPs and published ports. An image without a tag
/// gets `:latest`.
///
/// Fails if the spec is invalid, the name is in use, a referenced object does not exist, an address or port is
/// unavailable, or the spec conflicts with the scope of a volume.
pub fn create_service(
    store: &Store,
    mut spec: ServiceSpec,
    now: Timestamp,
    entropy: &mut dyn Entropy,
) -> Result<(ServiceId, Transaction), Refusal> {
    find::cluster(store)?;
    take_confirmation(&mut spec);
    validate::service(&mut spec, None, store.cluster_version())?;
    check_labels(store, &spec)?;
    if store.service_by_name(spec.name.as_str()).is_some() {
        return Err(Refusal::NameTaken {
            kind: ObjectKind::Service,
            name: spec.name.to_string(),
        });
    }
    spec_change::check_references(store, &spec.task)?;
    let id = ServiceId::new(entropy);
    let endpoint = allocate::service_endpoint(store, id, &spec, &ServiceEndpoint::default())?;
    let waits = !spec.labels.parsed().depends_on.is_empty();
    let awaits_since = waits.then(|| store.index());
    let job = spec.mode.is_job().then_some(JobStatus {
        iteration: 0,
        last_execution: now,
    });
    let mut service = Service {
        endpoint,
        job,
        release: Release {
            awaits_since,
            ..Release::default()
        },
        ..new_service(id, spec)
    };
    adopt_schedule(&mut service, store, None, now);
    let mut writes = scope::declare(store, &service)?;
    writes.insert(0, Write::create(service.into()));
    Ok((id, Transaction { at: now, writes }))
}

/// Returns a service with `spec` that has no history, and for which nothing is allocated.
pub(super) fn new_service(id: ServiceId, spec: ServiceSpec) -> Service {
    Service {
        id,
        meta: Meta::default(),
        spec,
        previous_spec: None,
        spec_version: 1,
        endpoint: ServiceEndpoint::default(),
        update: None,
        job: None,
        rebalance: None,
        directory_pins: BTreeMap::new(),
        release: Release::default(),
        schedule: None,
        kept_volumes: None,
    }
}

/// Builds the transaction that replaces a service's spec.
///
/// The leader then replaces outdated tasks in a rolling update. If a rolling update is already running, the new spec
/// supersedes it only if the spec changes the tasks. If a rolling update is paused, the new spec supersedes it unless
/// only the replica count or the canary's share of traffic changes.
///
/// Replicas that have used up their restart attempts start again.
///
/// Fails if:
///
/// - `version` is stale or the spec is invalid.
/// - The spec changes the service's name or its mode, such as from replicated to global.
/// - A referenced object, an address or a port is unavailable.
/// - The spec conflicts with the scope of a volume.
/// - The spec removes a restriction, and lacks a current [`label::CONFIRM_OPENING`].
pub fn update_service(
    store: &Store,
    id: ServiceId,
    version: u64,
    mut spec: ServiceSpec,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let old = find::service(store, id)?;
    if !old.meta.is_current(version) {
        return Err(Refusal::OutOfSequence);
    }
    let is_confirmed = take_confirmation(&mut spec).is_some_and(|version| old.meta.is_current(version));
    let transaction = replace_spec(store, old, spec.clone(), now)?;
    if !is_confirmed {
        refuse_openings(store, &[&old.spec], &[&spec], Some(old.meta.version))?;
    }
    Ok(transaction)
}

/// Removes [`label::CONFIRM_OPENING`] from `spec`, and returns its value.
pub(super) fn take_confirmation(spec: &mut ServiceSpec) -> Option<u64> {
    let version = spec.labels.parsed().confirmed_version?;
    spec.labels
        .edit(|labels| drop(labels.remove(label::CONFIRM_OPENING)));
    Some(version)
}

pub(super) fn refuse_openings(
    store: &Store,
    old: &[&ServiceSpec],
    new: &[&ServiceSpec],
    version: Option<u64>,
) -> Result<(), Refusal> {
    let openings: Vec<_> = access::openings(old, new, policy::default_mode(store))
        .iter()
        .map(ToString::to_string)
        .collect();
    if openings.is_empty() {
        Ok(())
    } else {
        Err(Refusal::Opens { openings, version })
    }
}

/// Checks that `spec` is valid, and can replace the spec of `old`.
pub(super) fn check_replacement(store: &Store, old: &Service, spec: &mut ServiceSpec) -> Result<(), Refusal> {
    validate::service(spec, Some(&old.spec), store.cluster_version())?;
    check_labels(store, spec)?;
    if spec.name != old.spec.name {
        return Err(Refusal::invalid("name", "renaming services is not supported"));
    }
    if std::mem::discriminant(&spec.mode) != std::mem::discriminant(&old.spec.mode) {
        return Err(Refusal::invalid("mode", "service mode change is not allowed"));
    }
    Ok(())
}

pub(super) fn replace_spec(
    store: &Store,
    old: &Service,
    mut spec: ServiceSpec,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    check_replacement(store, old, &mut spec)?;
    let service = spec_change::updated(store, old, spec, now)?;
    let mut writes = scope::declare(store, &service)?;
    writes.extend(
        with_new_attempts(store, &service)
            .into_iter()
            .map(|task| Write::update(task.into())),
    );
    writes.insert(0, Write::update(service.into()));
    Ok(Transaction { at: now, writes })
}

/// Builds the transaction that restores a service's previous spec. The current spec becomes the previous spec.
/// The network policy stays unchanged.
///
/// Fails if `version` is stale or there is no previous spec. Also fails if the previous spec needs a resource that is
/// no longer available, such as a removed network.
pub fn rollback_service(
    store: &Store,
    id: ServiceId,
    version: u64,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let old = find::service(store, id)?;
    if !old.meta.is_current(version) {
        return Err(Refusal::OutOfSequence);
    }
    restore_previous(store, old, None, now)
}

/// Builds the rollback of `old`. A spec that has ended in a `failure` does not become the previous spec.
pub(super) fn restore_previous(
    store: &Store,
    old: &Service,
    failure: Option<UpdateFailure>,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let service = Service {
        previous_spec: failure.is_none().then(|| Box::new(old.spec.clone())),
        ..spec_change::rolled_back(store, old, failure, now)?
    };
    let mut writes = scope::declare(store, &service)?;
    writes.insert(0, Write::update(service.into()));
    Ok(Transaction { at: now, writes })
}

/// Builds the transaction that starts a run of a job, and returns that run. The job's schedule is not affected.
///
/// Fails if the service is not a job, is scaled to zero or is still running.
pub fn run_job(store: &Store, id: ServiceId, now: Timestamp) -> Result<(JobStatus, Transaction), Refusal> {
    let old = find::service(store, id)?;
    let mut service = Service::clone(old);
    cron::end_lost_run(store, &mut service, now);
    let is_busy = cron::is_busy(store, &service);
    service.begin_run(None, now);
    let reason = match service.job {
        None => "it is not a job; use `meshctl service update --force` to restart its tasks",
        _ if timetable::is_suspended(&old.spec) => "it is scaled to 0; use `meshctl service scale` first",
        _ if is_busy => "its previous run has not ended; see `meshctl service ps`",
        Some(job) => {
            return Ok((
                job,
                Transaction {
                    at: now,
                    writes: vec![Write::update(service.into())],
                },
            ));
        }
    };
    Err(Refusal::CannotRun {
        service: old.spec.name.to_string(),
        reason,
    })
}

/// Builds the transaction that removes a service. The leader then stops and deletes its tasks. Fails if the service
/// does not exist. A stack's revisions end with its last service, and a one-off command takes its temporary secrets and
/// configs with it.
pub fn remove_service(store: &Store, id: ServiceId, now: Timestamp) -> Result<Transaction, Refusal> {
    let service = find::service(store, id)?;
    let stack = service
        .spec
        .stack()
        .filter(|it| store.stack_services(it).nth(1).is_none());
    let revisions = stack
        .into_iter()
        .flat_map(|it| store.revisions(it))
        .map(|it| Key::Revision(it.key()));
    let writes = [Key::Service(id)]
        .into_iter()
        .chain(revisions)
        .chain(temporary_contents::<SecretKind>(store, service))
        .chain(temporary_contents::<ConfigKind>(store, service))
        .map(|key| Write::Delete {
            key,
            expect: Expect::Any,
        });
    Ok(Transaction {
        at: now,
        writes: writes.chain(remember_pins(store, service)).collect(),
    })
}

fn temporary_contents<K: ContentKind>(store: &Store, service: &Service) -> BTreeSet<Key> {
    K::references(&service.spec.task)
        .filter_map(|(id, _)| K::table(store).get(id))
        .filter(|content| content.spec.labels.contains_key(label::ONE_OFF))
        .map(|content| K::key(content.id))
        .collect()
}

/// Checks the labels for network policy, loopback ports and dependencies against the rest of the spec and the other
/// services.
fn check_labels(store: &Store, spec: &ServiceSpec) -> Result<(), Refusal> {
    let invalid = |name: &str, reason: String| Refusal::invalid(format!("label {name}"), reason);
    policy::validate(spec)?;
    for ports in &spec.labels.parsed().loopback_ports {
        let (number, protocol) = (ports.first, if ports.udp { Protocol::Udp } else { Protocol::Tcp });
        if !spec
            .endpoint
            .ports
            .iter()
            .any(|port| (port.published, port.protocol) == (Port::new(number), protocol))
        {
            let reason =
                format!("the service does not publish port {number}/{protocol}; remove it from the label");
            return Err(invalid(label::LOOPBACK_PORTS, reason));
        }
    }
    match find_cycle(store, spec) {
        Some(cycle) => Err(invalid(
            label::DEPENDS_ON,
            format!("dependency cycle: {}", cycle.join(" -> ")),
        )),
        None => Ok(()),
    }
}

/// Returns the names of the services in a dependency cycle that `spec` would create, or `None` if there is no cycle.
/// The list starts and ends with `spec.name`.
fn find_cycle(store: &Store, spec: &ServiceSpec) -> Option<Vec<String>> {
    // Maps each visited service to the service that depends on it.
    let mut parents: BTreeMap<&str, &str> = BTreeMap::new();
    let mut pending = vec![spec];
    while let Some(current) = pending.pop() {
        for label::Dependency { service, .. } in &current.labels.parsed().depends_on {
            if service == spec.name.as_str() {
                let ancestors =
                    std::iter::successors(Some(current.name.as_str()), |name| parents.get(*name).copied());
                let mut cycle: Vec<_> = [service.as_str()]
                    .into_iter()
                    .chain(ancestors)
                    .map(str::to_owned)
                    .collect();
                cycle.reverse();
                return Some(cycle);
            }
            parents.entry(service).or_insert_with_key(|name| {
                pending.extend(store.service_by_name(name).map(|found| &found.spec));
                current.name.as_str()
            });
        }
    }
    None
}
