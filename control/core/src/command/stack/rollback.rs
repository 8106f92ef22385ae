//! Derives a new revision from an earlier one.

use mesh_model::content::{content_path, split_version};
use mesh_model::label::names_route_secret;
use mesh_model::object::{Member, ObjectKind, Revision, Service, TaskState};
use mesh_model::spec::{SecretReference, ServiceSpec};

use super::{Deployment, Effect, Plan, Problem, of_service};
use crate::command::refusal::Refusal;
use crate::features::data::ownership::may_have_run;
use crate::features::{access, policy};
use crate::leader::orchestrate::dependencies::current_tasks;
use crate::leader::orchestrate::spec_change::check_references;
use crate::status::finished_replicas;
use crate::store::Store;

impl Deployment<'_> {
    /// Deploys the revision `to` again, or else the [parent](Revision::parent) of the current revision. The current
    /// restrictions of access and the current secrets stay, and no job or finished service runs again. A stack that
    /// was removed returns as it was then.
    ///
    /// Fails as [`Self::deploy`] does, and if the revision is not kept or needs a deleted secret or config. Also
    /// fails if the kept restrictions are all that the rollback would have changed.
    pub fn roll_back(mut self, to: Option<u32>) -> Result<Plan, Problem> {
        let stack = &self.options.stack;
        let refuse = |reason: &str| Refusal::CannotRollBack {
            stack: stack.clone(),
            reason: reason.to_owned(),
        };
        let current = self.before.revisions(stack).next_back();
        let current =
            current.ok_or_else(|| refuse("it has no revisions; only `meshctl stack deploy` records them"))?;
        let choose = format!("choose one from `meshctl stack history {stack}` with --to");
        let default = if current.removal.is_some() {
            Some(current.number)
        } else {
            current.parent
        };
        let number = to
            .or(default)
            .ok_or_else(|| refuse(&format!("no earlier revision has worked; {choose}")))?;
        let target = self.before.revisions(stack).find(|it| it.number == number);
        let target = target.ok_or_else(|| refuse(&format!("revision {number} is not kept; {choose}")))?;
        if let Some(removal) = &current.removal {
            self.restore_objects(removal)?;
        }
        let mut members = Vec::new();
        let mut keeps_access = false;
        for member in &target.members {
            let name = &member.spec.name;
            let member = self
                .restored(member, current, &mut keeps_access)
                .map_err(of_service(name))?;
            check_references(self.store(), &member.spec.task).map_err(|refusal| {
                refuse(&format!(
                    "service {name} of revision {number} needs something that was deleted ({refusal})"
                ))
            })?;
            members.push(member);
        }
        let commit = target.commit.clone();
        // A rollback from a failed revision ends that failure, even if the services have already been rolled back.
        let may_be_futile = keeps_access
            && self.before.stack_services(stack).count() == members.len()
            && (current.has_succeeded || self.is_proven(current));
        let plan = self.finish(Revision {
            members,
            commit,
            parent: target.parent,
            restores: Some(number),
            notices: target.notices.clone(),
            ..Revision::default()
        })?;
        if may_be_futile
            && plan
                .services
                .iter()
                .all(|(_, effect)| *effect == Effect::Unchanged)
        {
            return Err(refuse(&format!(
                "restoring revision {number} would change nothing, because a rollback keeps the current restrictions \
                 of access; to change them, deploy your files. For another revision, {choose}"
            ))
            .into());
        }
        Ok(plan)
    }

    /// Returns `member` with the parts that a rollback leaves as they are.
    /// Sets `keeps_access` if the result has other restrictions than `member`.
    fn restored(
        &mut self,
        member: &Member,
        revision: &Revision,
        keeps_access: &mut bool,
    ) -> Result<Member, Refusal> {
        let store = &self.store().clone();
        let name = &member.spec.name;
        let warnings = &mut self.plan.warnings;
        let service = store
            .service_by_name(name.as_str())
            .filter(|it| it.spec.stack() == member.spec.stack());
        let is_changed = service.is_none_or(|it| member.applied_to(&it.spec) != it.spec);
        if let Some(service) = service.filter(|_| is_changed) {
            if has_finished(store, service, member) {
                warnings.push(format!(
                    "{name} has finished, and is neither undone nor run again"
                ));
                return Ok(Member {
                    spec: service.spec.clone(),
                    ..*member
                });
            }
            if has_run_job(store, service) {
                warnings.push(format!(
                    "{name} is a job that has already run, and is neither undone nor run again"
                ));
            }
        }
        let mut spec = member.spec.clone();
        let recorded = || {
            store
                .revisions(&self.options.stack)
                .filter_map(|it| it.member(name.as_str()))
        };
        // A removed service returns with its last restrictions and secrets.
        if let Some(current) = service
            .map(|it| &it.spec)
            .or_else(|| Some(&recorded().next_back()?.spec))
        {
            keep_secrets(store, current, &mut spec, warnings);
            let restricted = access::keep_restrictions(current, &spec, policy::default_mode(store))?;
            *keeps_access |= restricted != spec;
            spec = restricted;
            spec.registry_login.clone_from(&current.registry_login);
            if is_changed && !recorded().any(|it| it.applied_to(current) == *current) {
                warnings.push(format!(
                    "warning: {name} also loses the changes that were made after revision {}",
                    revision.number
                ));
            }
        }
        warnings.extend(access::rollback_warnings(&member.spec, &spec));
        Ok(Member { spec, ..*member })
    }
}

/// Returns whether `service` is a job without a schedule that has started with its current spec.
pub(super) fn has_run_job(store: &Store, service: &Service) -> bool {
    service.runs_on_update() && current_tasks(store, service).any(may_have_run)
}

/// Returns whether `service` is not a job and has exited successfully, unless `member` is known to have been a server.
pub(super) fn has_finished(store: &Store, service: &Service, member: &Member) -> bool {
    if service.spec.mode.is_job() {
        return false;
    }
    let spec = member.applied_to(&service.spec).task;
    let last = store
        .service_tasks(service.id)
        .filter(|it| it.spec.is_equivalent(&spec))
        .max_by_key(|it| it.age());
    finished_replicas(store, service) > 0 && last.is_none_or(|task| task.status.state == TaskState::Complete)
}

/// Replaces each secret of `spec` with the one that `current` has at the same path, or else with its newest version.
/// The old value may have leaked, or may no longer be accepted.
fn keep_secrets(store: &Store, current: &ServiceSpec, spec: &mut ServiceSpec, warnings: &mut Vec<String>) {
    let path = |it: &SecretReference| content_path(ObjectKind::Secret, &it.file);
    let newest = |name: &str| {
        store
            .secrets()
            .versions(split_version(name).0)
            .into_values()
            .next_back()
    };
    for old in &mut spec.task.container.secrets {
        let present = current
            .task
            .container
            .secrets
            .iter()
            .find(|it| path(it) == path(old));
        let kept = present.map_or_else(|| newest(&old.name), |it| store.secrets().get(it.secret));
        if let Some(kept) = kept.filter(|it| it.id != old.secret) {
            warnings.push(format!(
                "{} keeps the secret {}, which has replaced {}; to return to the old value, deploy it",
                spec.name, kept.spec.name, old.name
            ));
            old.secret = kept.id;
            old.name = kept.spec.name.to_string();
        } else if present.is_none() {
            warnings.push(format!(
                "warning: {} gets the secret {} again",
                spec.name, old.name
            ));
        }
    }
    let of_routes = spec
        .labels
        .iter()
        .filter(|(key, name)| names_route_secret(key, name));
    let of_routes: Vec<_> = of_routes
        .filter_map(|(key, name)| Some((key.clone(), newest(name)?.spec.name.to_string())))
        .collect();
    spec.labels.extend(of_routes);
}
