//! Finds the service whose failure returns a whole revision. `command/stack/retreat.rs` builds that return.

use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_model::object::{Revision, Service, UpdateFailure};
use mesh_model::spec::FailureAction;
use mesh_model::time::Timestamp;

use super::{Failure, Rollout, State};

/// Time after a deployment for which a crash outside an update counts against the revision. A revision can stay
/// incomplete for weeks, for example with a held canary, and must not be undone by an unrelated outage.
const BLAME_PERIOD: Duration = Duration::from_hours(1);

/// A service that has failed because of a revision.
#[derive(Debug, Clone, PartialEq)]
pub struct Culprit<'a> {
    pub service: &'a Service,
    /// The task whose output explains the failure.
    pub task: Option<TaskId>,
    /// The reason to record in the service's own rollback.
    pub failure: Option<UpdateFailure>,
}

/// Returns the first of a revision's `services` that makes the revision return. Returns `None` if the files let a failed
/// service pause or continue, because the user then wants to decide.
pub(super) fn find<'a>(
    revision: &Revision,
    services: &[(&'a Service, &Rollout<'a>)],
    now: Timestamp,
) -> Option<Culprit<'a>> {
    if !revision.returns_on_failure || revision.has_succeeded || revision.retreat.is_some() {
        return None;
    }
    let is_recent = now.since(revision.meta.updated_at) < BLAME_PERIOD;
    let changed = services
        .iter()
        .filter(|(service, _)| service.meta.spec_changed > revision.since);
    let failed: Vec<_> = changed
        .filter_map(|(service, rollout)| blame(service, rollout, is_recent))
        .collect();
    let is_left_to_user = |it: &Culprit<'_>| {
        let spec = &it.service.spec;
        !spec.mode.is_job() && spec.update.failure_action != FailureAction::Rollback
    };
    if failed.iter().any(is_left_to_user) {
        return None;
    }
    failed.into_iter().next()
}

fn blame<'a>(service: &'a Service, rollout: &Rollout<'a>, is_recent: bool) -> Option<Culprit<'a>> {
    let failure = match (rollout.update.and_then(|it| it.failure.clone()), &rollout.state) {
        (_, State::Failed(Failure::Superseded)) => return None,
        (Some(failure), _) => Some(failure),
        (None, State::Failed(Failure::NotListening(task, port))) => {
            Some(UpdateFailure::NotListening(task.id, *port))
        }
        (None, State::Failed(Failure::Task(_) | Failure::KeepsFailing | Failure::NoEligibleNode))
            if is_recent || service.spec.mode.is_job() =>
        {
            rollout.failed_task().map(UpdateFailure::TaskEnded)
        }
        (None, _) => return None,
    };
    Some(Culprit {
        service,
        task: failure.as_ref().and_then(UpdateFailure::task),
        failure,
    })
}
