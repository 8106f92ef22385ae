//! Combines the status of a revision's services.

use std::collections::BTreeSet;

use mesh_model::object::{Member, Revision, Service, Task, TaskState, UpdateState, UpdateStatus};
use mesh_model::spec::TaskSpec;
use mesh_model::time::Timestamp;

use super::{Completion, Failure, Observer, Replicas, Rollout, State};
use crate::leader::orchestrate::outdated::is_task_outdated;
use crate::leader::orchestrate::update_status::is_paused;
use crate::store::Store;

/// The status of a stack's revision.
#[derive(Debug)]
pub struct StackRollout<'a> {
    /// A failure is reported once the other services have settled, and `Complete` only if all are complete.
    pub state: State<'a>,
    pub members: Vec<MemberRollout<'a>>,
}

/// The status of one service of a revision.
#[derive(Debug)]
pub struct MemberRollout<'a> {
    pub member: &'a Member,
    /// `None` if the service has been removed.
    pub service: Option<&'a Service>,
    pub rollout: Rollout<'a>,
}

impl Observer {
    /// Returns the status of `revision`. The observer should start at [`Revision::since`].
    pub fn stack_rollout<'a>(
        &self,
        store: &'a Store,
        revision: &'a Revision,
        now: Timestamp,
    ) -> StackRollout<'a> {
        let mut members = Vec::new();
        let mut failed = BTreeSet::new();
        // A rollback leaves jobs as they are, even if they have failed.
        for member in revision
            .members
            .iter()
            .filter(|it| revision.restores.is_none() || !it.spec.mode.is_job())
        {
            let service = store
                .service_by_name(member.spec.name.as_str())
                .map(AsRef::as_ref);
            let service = service.filter(|it| it.spec.stack() == Some(&revision.stack));
            let mut rollout = service.map_or_else(
                || Rollout {
                    state: State::Failed(Failure::Superseded),
                    replicas: Replicas::default(),
                    awaited: None,
                    update: None,
                    has_unproven_task: false,
                },
                |service| self.of_member(store, member, service, now),
            );
            if let Some(awaited) = rollout
                .awaited
                .clone()
                .filter(|it| failed.contains(it.service.as_str()))
            {
                rollout.state = State::Failed(Failure::Dependency(awaited));
            }
            if matches!(rollout.state, State::Failed(_)) {
                failed.insert(member.spec.name.as_str());
            }
            members.push(MemberRollout {
                member,
                service,
                rollout,
            });
        }
        let decisive = members
            .iter()
            .map(|it| &it.rollout)
            .min_by_key(|it| match it.state {
                // This wait may never end, and must not hide a failure.
                State::InProgress if it.replicas.has_unschedulable_task() => 3,
                State::InProgress => 0,
                State::Monitoring => 1,
                State::Failed(_) => 2,
                State::Held => 4,
                State::Complete(_) => 5,
            });
        StackRollout {
            state: decisive.map_or(State::Complete(Completion::Running), |it| it.state.clone()),
            members,
        }
    }

    fn of_member<'a>(
        &self,
        store: &'a Store,
        member: &Member,
        service: &'a Service,
        now: Timestamp,
    ) -> Rollout<'a> {
        let is_undoing = |it: &UpdateStatus| it.failure.is_some() && it.state != UpdateState::Paused;
        let has_tasks = defines(member, &service.spec.task);
        // A paused update fails the revision whenever it began. A rollback to the revision's own spec does not.
        let is_restored = |it| has_tasks && member.spec.endpoint == service.spec.endpoint && is_undoing(it);
        let update = service
            .update
            .as_ref()
            .filter(|it| is_paused(service) || (it.index > self.since && !is_restored(*it)));
        let mut rollout = self.of_update(store, service, update, now);
        if !has_tasks && !update.is_some_and(is_undoing) {
            rollout.state = State::Failed(Failure::Superseded);
        }
        rollout
    }
}

fn defines(member: &Member, task: &TaskSpec) -> bool {
    TaskSpec {
        force_update: task.force_update,
        ..member.spec.task.clone()
    }
    .is_equivalent(task)
}

impl StackRollout<'_> {
    /// Returns whether `revision` has failed, and automatic rollbacks have undone all its changes.
    pub fn is_back_at_parent(&self, store: &Store, revision: &Revision) -> bool {
        let Some(parent) = store
            .revisions(&revision.stack)
            .find(|it| Some(it.number) == revision.parent)
        else {
            return false;
        };
        let is_restored = |it: &MemberRollout<'_>| {
            let earlier = parent.member(it.member.spec.name.as_str());
            matches!(
                it.rollout.state,
                State::Complete(_) | State::Failed(Failure::RolledBack(_))
            ) && it
                .service
                .zip(earlier)
                .is_some_and(|(it, earlier)| earlier.applied_to(&it.spec) == it.spec)
        };
        matches!(self.state, State::Failed(_))
            && self.members.len() == parent.members.len()
            && self.members.iter().all(is_restored)
    }
}

impl MemberRollout<'_> {
    /// Returns whether the service's spec differs from the revision.
    pub fn is_modified(&self) -> bool {
        self.service
            .is_none_or(|it| self.member.applied_to(&it.spec) != it.spec)
    }

    /// Returns the newest revision that defines each running task, or `None` for a task that no kept revision defines.
    pub fn running_revisions(&self, store: &Store) -> BTreeSet<Option<u32>> {
        let Some(service) = self.service else {
            return BTreeSet::new();
        };
        let revision = |task: &Task| {
            let spec = if is_task_outdated(store, task) {
                &task.spec
            } else {
                &service.spec.task
            };
            let has = |it: &Revision| {
                it.member(service.spec.name.as_str())
                    .is_some_and(|it| defines(it, spec))
            };
            Some(store.revisions(service.spec.stack()?).rfind(|it| has(it))?.number)
        };
        let running = store
            .service_tasks(service.id)
            .filter(|it| it.should_run() && it.status.state == TaskState::Running);
        let mut versions = BTreeSet::new();
        running
            .filter(|task| versions.insert(task.spec_version))
            .map(|task| revision(task))
            .collect()
    }
}
