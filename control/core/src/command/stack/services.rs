//! Writes the services of a deployment.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_model::label::{Declared, Routes, route_option};
use mesh_model::object::{Member, ObjectKind, Revision, Service, UpdateFailure, UpdateState};
use mesh_model::port::PublishMode;
use mesh_model::spec::{ServiceMode, ServiceSpec};

use super::{Deployment, Problem, of_service};
use crate::command::refusal::Refusal;
use crate::command::service::{check_replacement, create_service, replace_spec, restore_previous};
use crate::command::share_volume;
use crate::features::data::ReplicaVolume;
use crate::features::data::directory::remember_pins;
use crate::leader::orchestrate::spec_change::{is_unreleased, without_run};
use crate::status::failed_task;
use crate::store::{Expect, Key, Object, Store, Transaction, Write};

/// The effect of a deployment on a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Created,
    Unchanged,
    /// The service changes without a rolling update.
    KeepsTasks,
    ReplacesTasks,
    RunsJob,
    /// The job is unchanged, but runs again because it has failed.
    RetriesJob,
    /// Replicas that were stopped, or have used up their restart attempts, start again.
    RestartsTasks,
    /// The spec stays the same, and the deployment takes over an unfinished update.
    ContinuesUpdate,
}

/// The reason why a service gets the spec of a member.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Direction {
    Forward,
    /// The user has requested a rollback.
    Back,
    /// The revision has failed.
    Retreat(UpdateFailure),
}

impl Deployment<'_> {
    /// Fails if a service is listed twice or belongs to something else, or if the stack would have no service.
    pub(super) fn check_names(&self, revision: &Revision) -> Result<(), Problem> {
        if revision.members.is_empty() {
            return Err(Refusal::invalid(
                "stack",
                "it has no services; to remove a stack, use `meshctl stack rm`",
            )
            .into());
        }
        let mut seen = BTreeSet::new();
        for name in revision.members.iter().map(|it| &it.spec.name) {
            let owner = self
                .before
                .service_by_name(name.as_str())
                .map(|it| it.spec.stack());
            if !seen.insert(name) || owner.is_some_and(|it| it != Some(&self.options.stack)) {
                return Err(of_service(name)(Refusal::NameTaken {
                    kind: ObjectKind::Service,
                    name: name.to_string(),
                }));
            }
        }
        Ok(())
    }

    /// Removes or names the stack's services that `revision` does not have.
    pub(super) fn leave_or_prune(&mut self, revision: &Revision) -> Result<(), Problem> {
        let services = self.before.stack_services(&self.options.stack);
        for orphan in services.filter(|it| revision.member(it.spec.name.as_str()).is_none()) {
            let name = &orphan.spec.name;
            if self.options.prune {
                self.delete_service(orphan)?;
                continue;
            }
            for Member { spec, .. } in &revision.members {
                check_single_writer(self.before, orphan, spec).map_err(of_service(&spec.name))?;
                check_addresses(self.before, orphan, spec).map_err(of_service(&spec.name))?;
            }
            self.plan.warnings.push(format!(
                "warning: service {name} is not part of this revision, but stays; to remove it, add --prune"
            ));
        }
        Ok(())
    }

    /// Removes `service`, and remembers the nodes of its directories.
    pub(super) fn delete_service(&mut self, service: &Service) -> Result<(), Refusal> {
        self.write(Write::Delete {
            key: Key::Service(service.id),
            expect: Expect::Any,
        })?;
        if let Some(write) = remember_pins(self.store(), service) {
            self.write(write)?;
        }
        self.plan
            .removed
            .push((ObjectKind::Service, service.spec.name.to_string()));
        Ok(())
    }

    /// Removes the constraints that `members` change from the services that mount volumes. Each gets its new ones when it
    /// is written, so that only the final constraints must leave a node for all services of a volume.
    pub(super) fn lift_constraints(&mut self, members: &[Member]) -> Result<(), Refusal> {
        for Member { spec, .. } in members {
            if let Some(old) = self.before.service_by_name(spec.name.as_str())
                && old.spec.task.placement.constraints != spec.task.placement.constraints
                && old.spec.task.node_volumes().next().is_some()
            {
                let mut lifted = Service::clone(old);
                lifted.spec.task.placement.constraints.clear();
                self.write(Write::update(lifted.into()))?;
            }
        }
        Ok(())
    }

    /// Takes the routes and ports from those `later` services that hold one which `spec` needs. Each gets its own back
    /// when it is written, so that only the final state must be free of conflicts.
    pub(super) fn release_claims(&mut self, spec: &ServiceSpec, later: &[Member]) -> Result<(), Refusal> {
        loop {
            let store = self.store();
            let route_owner = store.route_conflict(spec).map(|(_, owner)| &owner.name);
            let holds = |old: &ServiceSpec, new: &ServiceSpec| {
                route_owner == Some(&old.name)
                    || spec
                        .endpoint
                        .ports
                        .iter()
                        .any(|port| old.publishes(*port) && !new.publishes(*port))
            };
            let holder = later.iter().find_map(|Member { spec: new, .. }| {
                store
                    .service_by_name(new.name.as_str())
                    .filter(|old| holds(&old.spec, new))
            });
            let Some(mut holder) = holder.map(|it| Service::clone(it)) else {
                return Ok(());
            };
            holder.spec.endpoint.ports.clear();
            holder.endpoint.ports.clear();
            let is_route = |key: &str| Routes::declaration(key).is_some() || route_option(key).is_some();
            holder
                .spec
                .labels
                .edit(|labels| labels.retain(|key, _| !is_route(key)));
            self.write(Write::update(holder.into()))?;
        }
    }

    /// Adds `transaction`, whose first write is a service. That service follows the pruned services whose data it takes.
    fn add_service(&mut self, mut transaction: Transaction) -> Result<(), Refusal> {
        if let Some(Service {
            spec,
            release,
            directory_pins,
            ..
        }) = first_service(&mut transaction)
        {
            release
                .predecessors
                .retain(|id| self.before.service_tasks(*id).next().is_some());
            let pruned = self
                .before
                .stack_services(&self.options.stack)
                .filter(|it| self.store().service(it.id).is_none());
            for old in pruned.filter(|it| {
                !it.spec
                    .task
                    .written_sources()
                    .is_disjoint(&spec.task.written_sources())
            }) {
                release.predecessors.push(old.id);
                if directory_pins.is_empty() {
                    directory_pins.clone_from(&old.directory_pins);
                }
            }
        }
        self.add(transaction)
    }

    /// Gives cluster scope to the new volumes that the replicas of `member` share.
    pub(super) fn share_with_replicas(&mut self, member: &Member) -> Result<(), Refusal> {
        let old = self.before.service_by_name(member.spec.name.as_str());
        let spec = old.map_or_else(|| member.spec.clone(), |old| member.applied_to(&old.spec));
        for volume in ReplicaVolume::of(self.before, &spec) {
            if spec.task.node_volumes().any(|name| name == volume.name) {
                self.add(share_volume(self.store(), &volume.name, self.now))?;
            }
            self.plan.replica_volumes.push(volume);
        }
        Ok(())
    }

    /// Creates the service of `member`. A service that returns after its stack's removal gets its anonymous volumes back.
    fn create(&mut self, member: &Member, direction: &Direction) -> Result<(), Refusal> {
        let store = &self.plan.store;
        let (_, mut transaction) = create_service(store, member.spec.clone(), self.now, self.entropy)?;
        if let Some(service) = first_service(&mut transaction).filter(|_| *direction != Direction::Forward) {
            *service = without_run(store, None, service.clone(), self.now);
            let removal = self
                .before
                .current_revision(&self.options.stack)
                .and_then(|it| it.removal.as_ref());
            service.kept_volumes = removal.and_then(|it| it.kept_volumes.get(&member.spec.name).cloned());
        }
        self.add_service(transaction)
    }

    /// Builds the transaction that returns `old` to the earlier `spec`, without running a job.
    fn restore(
        &self,
        old: &Service,
        mut spec: ServiceSpec,
        direction: &Direction,
    ) -> Result<Transaction, Refusal> {
        let store = self.store();
        check_replacement(store, old, &mut spec)?;
        let returning = Service {
            previous_spec: Some(Box::new(spec)),
            ..old.clone()
        };
        let failure = match direction {
            Direction::Retreat(failure) => Some(failure.clone()),
            Direction::Forward | Direction::Back => None,
        };
        let mut transaction = restore_previous(store, &returning, failure, self.now)?;
        if let Some(service) = first_service(&mut transaction) {
            *service = without_run(store, Some(old), service.clone(), self.now);
        }
        Ok(transaction)
    }

    pub(super) fn put_service(&mut self, member: &Member, direction: &Direction) -> Result<Effect, Refusal> {
        let is_rollback = *direction != Direction::Forward;
        let Some(old) = self.before.service_by_name(member.spec.name.as_str()) else {
            return self.create(member, direction).map(|()| Effect::Created);
        };
        let store = &self.plan.store;
        let mut spec = member.applied_to(&old.spec);
        if member.keeps_scale && spec.mode == (ServiceMode::Replicated { replicas: 0 }) {
            self.plan.warnings.push(format!(
                "warning: service {} stays scaled to 0; see `meshctl service scale`",
                spec.name
            ));
        }
        let retries_job = !is_rollback
            && spec.mode.is_job()
            && spec.task.is_equivalent(&old.spec.task)
            && failed_task(store, old).is_some();
        spec.task.force_update = spec.task.force_update.wrapping_add(retries_job.into());
        let transaction = if is_rollback && spec != old.spec {
            self.restore(old, spec, direction)?
        } else {
            replace_spec(store, old, spec, self.now)?
        };
        let effect = if retries_job {
            Effect::RetriesJob
        } else {
            effect(self.before, old, &transaction)
        };
        if effect != Effect::Unchanged || self.written.contains(&Key::Service(old.id)) {
            self.add_service(transaction)?;
        }
        Ok(effect)
    }
}

/// Returns the service that the first write of `transaction` stores.
pub(super) fn first_service(transaction: &mut Transaction) -> Option<&mut Service> {
    match transaction.writes.first_mut()? {
        Write::Put {
            object: Object::Service(service),
            ..
        } => Some(Arc::make_mut(service)),
        _ => None,
    }
}

/// Returns the effect of `transaction`, whose first write updates the service `old`.
fn effect(store: &Store, old: &Service, transaction: &Transaction) -> Effect {
    let [
        Write::Put {
            object: Object::Service(new),
            ..
        },
        others @ ..,
    ] = &transaction.writes[..]
    else {
        return Effect::Unchanged;
    };
    let is_same = old.spec == new.spec;
    let starts_update =
        new.spec_version != old.spec_version && new.update.as_ref().is_some_and(|it| it.slots > 0);
    if old.job.map(|job| job.iteration) != new.job.map(|job| job.iteration) {
        Effect::RunsJob
    } else if starts_update && !(is_same && old.canary().is_some()) {
        Effect::ReplacesTasks
    } else if old.spec.labels.parsed().stopped_scale.is_some()
        || others.iter().any(|it| matches!(it.key(), Some(Key::Task(_))))
    {
        Effect::RestartsTasks
    } else if !is_same || !others.is_empty() {
        Effect::KeepsTasks
    } else if is_unreleased(store, old)
        || old
            .update
            .as_ref()
            .is_some_and(|it| it.state == UpdateState::RollbackPaused)
    {
        Effect::ContinuesUpdate
    } else {
        Effect::Unchanged
    }
}

/// Fails if `spec` begins to write to a volume or directory of `orphan`, as when a database's service is renamed.
fn check_single_writer(store: &Store, orphan: &Service, spec: &ServiceSpec) -> Result<(), Refusal> {
    let is_scaled = matches!(
        orphan.spec.mode,
        ServiceMode::Replicated { replicas: 1.. } | ServiceMode::Global
    );
    let is_active = is_scaled
        || store
            .service_tasks(orphan.id)
            .any(|task| !task.status.state.is_final());
    let known = store
        .service_by_name(spec.name.as_str())
        .map_or_default(|it| it.spec.task.written_sources());
    let shared = &(&spec.task.written_sources() - &known) & &orphan.spec.task.written_sources();
    let Some(source) = shared.first().filter(|_| is_active) else {
        return Ok(());
    };
    let reason = format!(
        "service {} still writes to {source}, and a second writer could corrupt the data; add --prune to remove that \
         service first, or keep it in the files",
        orphan.spec.name
    );
    Err(Refusal::invalid("mounts", reason))
}

/// Fails if `spec` needs a route or a port in the routing mesh that `orphan` has.
fn check_addresses(store: &Store, orphan: &Service, spec: &ServiceSpec) -> Result<(), Refusal> {
    let name = &orphan.spec.name;
    let has_port = spec
        .endpoint
        .ports
        .iter()
        .any(|it| it.mode == PublishMode::Ingress && orphan.spec.publishes(*it));
    if has_port
        || store
            .route_conflict(spec)
            .is_some_and(|(_, owner)| owner.name == *name)
    {
        let reason = format!(
            "a port or route is already in use by service {name}; add --prune to remove that service"
        );
        return Err(Refusal::invalid("ports", reason));
    }
    Ok(())
}
