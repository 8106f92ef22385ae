//! Returns every service that a failed revision has changed. `status/rollout/culprit.rs` decides when that happens.

use std::collections::BTreeMap;

use mesh_model::id::Entropy;
use mesh_model::name::Name;
use mesh_model::object::{Member, Retreat, Revision, Service, Stay, UpdateFailure};
use mesh_model::time::Timestamp;

use super::rollback::{has_finished, has_run_job};
use super::services::Direction;
use super::{Deployment, Options};
use crate::command::refusal::Refusal;
use crate::features::data::ownership::{may_have_migrated, may_have_run, owns_data};
use crate::leader::orchestrate::update_status::is_paused;
use crate::status::rollout::Culprit;
use crate::store::{Store, Transaction, Write};

/// The part of one service in a retreat.
enum Step<'a> {
    Restore(Box<Member>),
    Remove(&'a Service),
    Stay(Stay),
}

/// Builds the transaction that returns the services of the failed `revision` to its parent, and records the result in
/// `revision`. A service that cannot return stays, and the record says why.
pub(crate) fn retreat(
    store: &Store,
    revision: &Revision,
    culprit: &Culprit<'_>,
    now: Timestamp,
    entropy: &mut dyn Entropy,
) -> Transaction {
    let options = Options {
        stack: revision.stack.clone(),
        ..Options::default()
    };
    let mut deployment = Deployment::new(store, &options, now, entropy);
    let culprit_name = &culprit.service.spec.name;
    let steps = steps(store, revision, culprit_name);
    let mut stays = BTreeMap::new();
    for (at, (name, step)) in steps.iter().enumerate() {
        let failure = culprit.failure.clone().filter(|_| name == culprit_name);
        let failure = failure.unwrap_or_else(|| UpdateFailure::Revision(culprit_name.clone()));
        let stay = match step {
            Step::Stay(stay) => Some(stay.clone()),
            Step::Remove(service) => deployment.delete_service(service).err().map(refused),
            Step::Restore(member) => deployment
                .retreat_service(member, &steps[at + 1..], failure)
                .err()
                .map(refused),
        };
        stays.extend(stay.map(|stay| (name.clone(), stay)));
    }
    let jobs = steps
        .iter()
        .filter_map(|(name, _)| store.service_by_name(name.as_str()));
    let record = Retreat {
        culprit: culprit_name.clone(),
        task: culprit.task,
        stays,
        ran: jobs
            .filter(|job| has_run_job(store, job))
            .map(|job| job.spec.name.clone())
            .collect(),
    };
    let mut transaction = deployment.plan.transaction;
    let retreat = Some(Box::new(record));
    transaction.writes.push(Write::update(
        Revision {
            retreat,
            ..revision.clone()
        }
        .into(),
    ));
    transaction
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "the function is an argument of `map`"
)]
fn refused(refusal: Refusal) -> Stay {
    Stay::Refused(refusal.to_string())
}

/// Returns the step for each service that differs from the parent of `revision`. New services are removed first, so that
/// their ports and routes are free.
fn steps<'a>(store: &'a Store, revision: &Revision, culprit: &Name) -> Vec<(Name, Step<'a>)> {
    let Some(parent) = revision
        .parent
        .and_then(|number| store.revision(&revision.stack, number))
    else {
        return Vec::new();
    };
    let service = |member: &Member| {
        let found = store.service_by_name(member.spec.name.as_str());
        found.filter(|it| it.spec.stack() == Some(&revision.stack))
    };
    let new = revision
        .members
        .iter()
        .filter(|it| parent.member(it.spec.name.as_str()).is_none());
    let new = new
        .filter_map(service)
        .map(|it| (it.spec.name.clone(), of_new(store, it, culprit)));
    let (mut steps, staying): (Vec<_>, Vec<_>) = new.partition(|(_, step)| matches!(step, Step::Remove(_)));
    let changed = |earlier: &Member| {
        revision.member(earlier.spec.name.as_str())?;
        of_changed(store, revision, service(earlier)?, earlier)
    };
    let changed: Vec<_> = parent.members.iter().map(changed).collect();
    let kept = parent
        .members
        .iter()
        .zip(&changed)
        .filter(|(_, step)| matches!(step, Some(Step::Stay(_))));
    let kept: Vec<_> = kept
        .map(|(it, _)| &it.spec.name)
        .chain(staying.iter().map(|(name, _)| name))
        .collect();
    for (earlier, step) in parent.members.iter().zip(changed) {
        let name = &earlier.spec.name;
        let step = match revision.member(name.as_str()) {
            Some(_) => step,
            None => of_pruned(store, earlier, &kept),
        };
        steps.extend(step.map(|step| (name.clone(), step)));
    }
    steps.extend(staying);
    steps
}

fn of_new<'a>(store: &Store, service: &'a Service, culprit: &Name) -> Step<'a> {
    let has_run = store.service_tasks(service.id).any(|task| may_have_run(task));
    if has_run && owns_data(store, service) && !service.spec.mode.is_job() {
        Step::Stay(Stay::Data)
    } else if service.spec.name == *culprit {
        Step::Stay(Stay::New)
    } else {
        Step::Remove(service)
    }
}

/// Returns the step for a service that the revision has removed. It cannot return to data on which a `staying` one has run.
fn of_pruned<'a>(store: &Store, earlier: &Member, staying: &[&Name]) -> Option<Step<'a>> {
    if store.service_by_name(earlier.spec.name.as_str()).is_some() {
        return None;
    }
    let sources = earlier.spec.task.written_sources();
    let mut heirs = staying
        .iter()
        .filter_map(|name| store.service_by_name(name.as_str()));
    let has_heir =
        heirs.any(|it| owns_data(store, it) && !it.spec.task.written_sources().is_disjoint(&sources));
    (!has_heir).then(|| Step::Restore(Box::new(earlier.clone())))
}

fn of_changed<'a>(
    store: &Store,
    revision: &Revision,
    service: &Service,
    earlier: &Member,
) -> Option<Step<'a>> {
    let name = service.spec.name.as_str();
    let is_recorded = |task| {
        store
            .revisions(&revision.stack)
            .filter_map(|it| it.member(name))
            .any(|it| it.defines(task))
    };
    let has_revision = revision
        .member(name)
        .is_some_and(|it| it.defines(&service.spec.task));
    if !has_revision {
        // The service has rolled back by itself, or the user has changed it since.
        return None;
    }
    // A change outside the revisions, such as the rotation of a secret, is part of what the service ran before.
    let unrecorded = service
        .previous_spec
        .as_deref()
        .filter(|it| !is_recorded(&it.task));
    let target = match unrecorded {
        Some(spec) if service.meta.spec_changed > revision.since => Member {
            spec: spec.clone(),
            ..*earlier
        },
        _ => earlier.clone(),
    };
    if target.applied_to(&service.spec) == service.spec && !is_paused(service) {
        None
    } else if has_finished(store, service, &target) {
        Some(Step::Stay(Stay::Finished))
    } else if !service.spec.mode.is_job() && may_have_migrated(store, service, &target.spec.task) {
        Some(Step::Stay(Stay::Data))
    } else {
        Some(Step::Restore(Box::new(target)))
    }
}

impl Deployment<'_> {
    /// Gives a service the spec of `member`, with the ports and routes that the services of the `later` steps have taken.
    /// Changes nothing if it fails.
    fn retreat_service(
        &mut self,
        member: &Member,
        later: &[(Name, Step<'_>)],
        failure: UpdateFailure,
    ) -> Result<(), Refusal> {
        let holders = later.iter().filter_map(|(name, step)| match step {
            Step::Restore(member) => Some(Member::clone(member)),
            Step::Stay(Stay::New) => {
                let mut spec = self.before.service_by_name(name.as_str())?.spec.clone();
                spec.endpoint.ports.clear();
                Some(Member {
                    spec,
                    keeps_scale: false,
                })
            }
            Step::Stay(_) | Step::Remove(_) => None,
        });
        let holders: Vec<_> = holders.collect();
        let store = self.plan.store.clone();
        let written = self.written.clone();
        let count = self.plan.transaction.writes.len();
        let result = self
            .release_claims(&member.spec, &holders)
            .and_then(|()| self.put_service(member, &Direction::Retreat(failure)));
        if result.is_err() {
            self.plan.store = store;
            self.written = written;
            self.plan.transaction.writes.truncate(count);
        }
        result.map(drop)
    }
}
