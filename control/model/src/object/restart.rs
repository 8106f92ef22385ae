//! The rules of a restart policy. The leader applies them when it replaces a task (`orchestrate/restart_policy.rs`), and
//! a node applies them when it restarts a task without a manager (`agent/local_restart.rs` in `mesh_agent`).

use std::time::Duration;

use minicbor::{Decode, Encode};

use super::{Health, Service, Task, TaskState, TaskStatus};
use crate::spec::{RestartCondition, TaskSpec};
use crate::time::Timestamp;

/// Maximum number of restart times stored in a task. A policy with a higher `max_attempts` is effectively unlimited.
const RESTART_HISTORY_MAX: usize = 1000;

/// The labels of a service that affect the restarts of its tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct RestartLabels {
    /// See [`KEEP_RUNNING`](crate::label::KEEP_RUNNING).
    #[n(0)]
    pub keep_running: bool,
    /// See [`AT_MOST_ONCE`](crate::label::AT_MOST_ONCE).
    #[n(1)]
    pub at_most_once: bool,
}

impl RestartLabels {
    pub fn of(service: &Service) -> Self {
        let labels = service.spec.labels.parsed();
        Self {
            keep_running: labels.keep_running,
            at_most_once: labels.at_most_once,
        }
    }

    /// Returns the condition under which a task with `spec` is restarted.
    pub fn condition(self, spec: &TaskSpec) -> RestartCondition {
        if self.keep_running {
            RestartCondition::Any
        } else {
            spec.restart.condition
        }
    }
}

impl Task {
    /// Returns whether `condition` calls for a restart of this task, whose last status is `ended`.
    pub fn meets_restart_condition(&self, condition: RestartCondition, ended: &TaskStatus) -> bool {
        let was_unhealthy = ended
            .container
            .as_ref()
            .is_some_and(|it| it.health == Health::Unhealthy);
        match condition {
            RestartCondition::None => {
                (was_unhealthy || !ended.has_ended_by_itself())
                    && self.spec.container.label_values().until_exit
            }
            RestartCondition::Any if self.job_iteration.is_none() => true,
            RestartCondition::OnFailure | RestartCondition::Any => ended.state != TaskState::Complete,
        }
    }

    /// Returns whether the restart policy has an attempt left for a failure at the time `at`.
    pub fn has_restart_attempts(&self, at: Timestamp) -> bool {
        let limit = self.spec.restart.max_attempts;
        limit == 0 || u64::try_from(self.counted_restarts(at).count()).is_ok_and(|used| used < limit)
    }

    /// Returns [`Self::restarts`] after `count` further restarts at `now`. The list is empty if the restart policy has no
    /// attempt limit.
    pub fn restarts_after(&self, count: u32, now: Timestamp) -> Vec<Timestamp> {
        if self.spec.restart.max_attempts == 0 {
            return Vec::new();
        }
        let added = std::iter::repeat_n(now, RESTART_HISTORY_MAX.min(count as usize));
        let mut restarts: Vec<_> = self.counted_restarts(now).chain(added).collect();
        restarts.split_off(restarts.len().saturating_sub(RESTART_HISTORY_MAX))
    }

    fn counted_restarts(&self, now: Timestamp) -> impl Iterator<Item = Timestamp> {
        let window = self.spec.restart.window;
        self.restarts
            .iter()
            .copied()
            .filter(move |at| window == Duration::ZERO || now.since(*at) < window)
    }

    /// Returns whether a node without a manager may restart this task, whose last status is `ended`. Jobs and the
    /// sandboxes of standalone containers never restart in that way.
    pub fn may_restart_locally(&self, ended: &TaskStatus) -> bool {
        self.job_iteration.is_none()
            && !self.spec.container.labels.contains_key(crate::label::ATTACHMENT)
            && self.meets_restart_condition(self.restart_labels.condition(&self.spec), ended)
            && (!ended.has_ended_by_itself() || self.has_restart_attempts(ended.timestamp))
    }
}
