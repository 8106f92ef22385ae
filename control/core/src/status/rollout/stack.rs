//! Combines the status of a revision's services.

use std::collections::BTreeSet;

use mesh_model::object::{Member, Retreat, Revision, Service, Task, TaskState, UpdateState, UpdateStatus};
use mesh_model::time::Timestamp;

use super::culprit::{self, Culprit};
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
    /// The service because of which the leader is about to return the whole revision.
    pub culprit: Option<Culprit<'a>>,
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
        // A rollback runs no job, so it does not depend on their results.
        for member in revision
            .members
            .iter()
            .filter(|it| revision.restores.is_none() || !it.spec.mode.is_job())
        {
            let service = store
                .service_by_name(member.spec.name.as_str())
                .map(AsRef::as_ref);
            let service = service.filter(|it| it.spec.stack() == Some(&revision.stack));
            if service.is_none() && revision.retreat.is_some() {
                continue;
            }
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
            if let Some(retreat) = &revision.retreat {
                rollout.state = after_retreat(retreat, member, &rollout);
            } else if let Some(awaited) = rollout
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
        let present: Vec<_> = members
            .iter()
            .filter_map(|it| Some((it.service?, &it.rollout)))
            .collect();
        let culprit = culprit::find(revision, &present, now);
        let state = decisive.map_or(State::Complete(Completion::Running), |it| it.state.clone());
        let state = match (&revision.retreat, state) {
            _ if culprit.is_some() => State::InProgress,
            (Some(retreat), State::Complete(_) | State::Held) => State::Failed(Failure::Retreated(retreat)),
            (_, state) => state,
        };
        StackRollout {
            state,
            members,
            culprit,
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
        let has_tasks = member.defines(&service.spec.task);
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

/// Returns the state of `member` in a revision that has returned. Only the culprit counts as failed, unless the return
/// itself fails.
fn after_retreat<'a>(retreat: &'a Retreat, member: &Member, rollout: &Rollout<'a>) -> State<'a> {
    let name = &member.spec.name;
    let is_culprit = *name == retreat.culprit;
    let stays = retreat.stays.contains_key(name);
    match &rollout.state {
        State::Failed(Failure::RolledBack(_) | Failure::Superseded) if !is_culprit => {
            State::Complete(Completion::Running)
        }
        State::Failed(Failure::Superseded) | State::Complete(_) if is_culprit => {
            State::Failed(Failure::Retreated(retreat))
        }
        State::InProgress | State::Monitoring if is_culprit && stays => {
            State::Failed(Failure::Retreated(retreat))
        }
        state => state.clone(),
    }
}

impl StackRollout<'_> {
    /// Returns whether `revision` has failed, and automatic rollbacks have undone all its changes.
    pub fn is_back_at_parent(&self, store: &Store, revision: &Revision) -> bool {
        if let Some(retreat) = &revision.retreat {
            let has_returned = |it: &MemberRollout<'_>| {
                matches!(
                    it.rollout.state,
                    State::Complete(_) | State::Failed(Failure::RolledBack(_) | Failure::Retreated(_))
                )
            };
            return retreat.stays.is_empty() && self.members.iter().all(has_returned);
        }
        let Some(parent) = revision
            .parent
            .and_then(|number| store.revision(&revision.stack, number))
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
                    .is_some_and(|it| it.defines(spec))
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
