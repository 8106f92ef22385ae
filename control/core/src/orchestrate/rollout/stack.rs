//! Combines the status of a revision's services.

use std::collections::BTreeSet;

use super::{Completion, Failure, Observer, Replicas, Rollout, State};
use crate::object::{Member, Revision, Service, Task, TaskState};
use crate::spec::TaskSpec;
use crate::store::Store;
use crate::time::Timestamp;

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
        let superseded = || State::Failed(Failure::Superseded);
        let mut members = Vec::new();
        let mut failed = BTreeSet::new();
        // A rollback leaves jobs as they are, even if they have failed.
        for member in
            revision.members.iter().filter(|it| revision.restores.is_none() || !it.spec.mode.is_job())
        {
            let service = store.service_by_name(member.spec.name.as_str()).map(AsRef::as_ref);
            let service = service.filter(|it| it.spec.stack() == Some(&revision.stack));
            let mut rollout = service.map_or_else(
                || Rollout {
                    state: superseded(),
                    replicas: Replicas::default(),
                    awaited: None,
                    update: None,
                },
                |service| self.rollout(store, service, now),
            );
            let has_failed = rollout.update.is_some_and(|it| it.failure.is_some());
            if !has_failed && service.is_some_and(|it| !defines(member, &it.spec.task)) {
                rollout.state = superseded();
            } else if let Some(awaited) =
                rollout.awaited.clone().filter(|it| failed.contains(it.service.as_str()))
            {
                rollout.state = State::Failed(Failure::Dependency(awaited));
            }
            if matches!(rollout.state, State::Failed(_)) {
                failed.insert(member.spec.name.as_str());
            }
            members.push(MemberRollout { member, service, rollout });
        }
        let states = members.iter().map(|it| &it.rollout.state);
        let state = states.min_by_key(|state| match state {
            State::InProgress => 0,
            State::Monitoring => 1,
            State::Failed(_) => 2,
            State::Held => 3,
            State::Complete(_) => 4,
        });
        StackRollout { state: state.cloned().unwrap_or(State::Complete(Completion::Running)), members }
    }
}

fn defines(member: &Member, task: &TaskSpec) -> bool {
    TaskSpec { force_update: task.force_update, ..member.spec.task.clone() }.is_equivalent(task)
}

impl MemberRollout<'_> {
    /// Returns whether the service's spec differs from the revision.
    pub fn is_modified(&self) -> bool {
        self.service.is_none_or(|it| self.member.applied_to(&it.spec) != it.spec)
    }

    /// Returns the newest revision that defines each running task, or `None` for a task that no kept revision defines.
    pub fn running_revisions(&self, store: &Store) -> BTreeSet<Option<u32>> {
        let Some(service) = self.service else { return BTreeSet::new() };
        let revision = |task: &Task| {
            let spec = if store.is_outdated(task) { &task.spec } else { &service.spec.task };
            let has =
                |it: &Revision| it.member(service.spec.name.as_str()).is_some_and(|it| defines(it, spec));
            Some(store.revisions(service.spec.stack()?).rfind(|it| has(it))?.number)
        };
        let running = store
            .service_tasks(service.id)
            .filter(|it| it.should_run() && it.status.state == TaskState::Running);
        let mut versions = BTreeSet::new();
        running.filter(|task| versions.insert(task.spec_version)).map(|task| revision(task)).collect()
    }
}
