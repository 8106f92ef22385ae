//! The status of a rolling update.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use super::Service;
use crate::balancing::Canary;
use crate::canary_analysis::{Analysis, Verdict};
use crate::id::TaskId;
use crate::name::Name;
use crate::time::Timestamp;

/// The progress of a rolling update or rollback. It contains everything that a new leader needs to continue.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct UpdateStatus {
    #[n(0)]
    pub state: UpdateState,
    #[n(1)]
    pub started_at: Timestamp,
    /// The time at which the update finished, or `None` if it has not.
    #[n(2)]
    pub completed_at: Option<Timestamp>,
    /// A description of the update's state for users.
    #[n(3)]
    pub message: String,
    /// Number of replicas (slots) that needed a new task when the update started.
    #[n(4)]
    pub slots: u32,
    /// New tasks that failed within the update's monitor period.
    #[n(5)]
    pub failed: BTreeSet<TaskId>,
    /// The state of the automatic canary analysis, if any. If the analysis triggers a rollback, it is kept in the
    /// rollback's status.
    #[cbor(n(6), skip_if = "mesh_encoding::is_default")]
    pub analysis: Option<Box<crate::canary_analysis::Analysis>>,
    /// Whether this is a rollback that has kept the network policy, although the previous spec had another one.
    #[cbor(n(7), skip_if = "mesh_encoding::is_default")]
    pub kept_policy: bool,
    /// The failure that has paused the update, or has started this rollback.
    #[n(8)]
    pub failure: Option<UpdateFailure>,
    #[n(9)]
    pub canary: Option<CanaryStage>,
    /// The log index at which the update was started, promoted or paused. It tells a client whether it caused that.
    #[n(10)]
    pub index: u64,
}

/// The state of a rolling update, as defined by Swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode)]
pub enum UpdateState {
    /// The update is in progress.
    #[n(0)]
    Updating,
    /// The update was paused because too many tasks failed.
    #[n(1)]
    Paused,
    /// The update has finished.
    #[n(2)]
    Completed,
    /// A rollback is in progress, either on request or because the update failed.
    #[n(3)]
    RollbackStarted,
    /// The rollback was paused because too many tasks failed.
    #[n(4)]
    RollbackPaused,
    /// The rollback has finished.
    #[n(5)]
    RollbackCompleted,
}

/// The decision about an update's canary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum CanaryStage {
    /// The canary has its share, and waits for the user.
    #[n(0)]
    Held,
    /// The canary waits for the user, because its automatic analysis cannot decide.
    #[n(1)]
    Undecided,
    /// The user has let the update continue.
    #[n(2)]
    Promoted,
}

/// The reason why an update was paused or rolled back. It is displayed as a clause that follows "update paused".
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum UpdateFailure {
    #[n(0)]
    #[error("due to failure or early termination of task {0}")]
    TaskEnded(#[n(0)] TaskId),
    #[n(1)]
    #[error("because task {0} did not listen on port {1}")]
    NotListening(#[n(0)] TaskId, #[n(1)] u16),
    /// The canary has failed its analysis with this evidence.
    #[n(2)]
    #[error("because {0}")]
    Canary(#[n(0)] String),
    /// The stack's revision has failed in this service.
    #[cbor(n(3), tag(60005))]
    #[error("because the release of {0} has failed")]
    Revision(#[n(0)] Name),
}

impl UpdateFailure {
    pub fn task(&self) -> Option<TaskId> {
        match self {
            Self::TaskEnded(task) | Self::NotListening(task, _) => Some(*task),
            Self::Canary(_) | Self::Revision(_) => None,
        }
    }
}

impl UpdateStatus {
    /// Returns whether the update has reached its canary percentage and is waiting for the user to continue it.
    pub fn is_held(&self) -> bool {
        self.state == UpdateState::Updating
            && matches!(self.canary, Some(CanaryStage::Held | CanaryStage::Undecided))
    }
}

impl Service {
    /// Returns the spec version that is being tried as a canary, and the percentage of new connections that it should
    /// receive. Returns `None` unless an update is in progress or paused and the service has a canary label.
    /// Also returns `None` once the canary has passed its analysis, and if the update returns to the old version.
    pub fn canary(&self) -> Option<Canary> {
        let is_between = matches!(
            self.update_state(),
            Some(UpdateState::Updating | UpdateState::Paused)
        ) && self.previous_spec.is_some()
            && self
                .update
                .as_ref()
                .is_some_and(|it| it.canary != Some(CanaryStage::Promoted))
            && self
                .analysis()
                .is_none_or(|analysis| analysis.verdict != Verdict::Passed);
        let percent = self.spec.labels.parsed().canary_percent.filter(|_| is_between)?;
        Some(Canary {
            spec_version: self.spec_version,
            percent,
        })
    }

    /// Returns the stored canary analysis of the service's latest update, if any.
    pub fn analysis(&self) -> Option<&Analysis> {
        self.update.as_ref()?.analysis.as_deref()
    }

    /// Returns the canary analysis that is in progress, or an empty analysis if nothing has been stored yet. Returns
    /// `None` unless an automatic canary update is waiting for a verdict.
    pub fn running_analysis(&self) -> Option<Analysis> {
        let canary = self
            .canary()
            .filter(|_| self.update_state() == Some(UpdateState::Updating) && self.has_automatic_canary())?;
        Some(self.analysis().cloned().unwrap_or(Analysis {
            spec_version: canary.spec_version,
            ..Analysis::default()
        }))
    }

    fn update_state(&self) -> Option<UpdateState> {
        self.update.as_ref().map(|update| update.state)
    }

    pub fn has_automatic_canary(&self) -> bool {
        self.spec.labels.parsed().automatic_canary
    }

    /// Returns the spec version that its canary analysis has withdrawn, with a traffic share of 0%. Returns `None` once
    /// the rollback has completed, or the user has overruled the analysis.
    pub fn rejected_canary(&self) -> Option<Canary> {
        let analysis = self.analysis().filter(|analysis| analysis.is_withdrawn())?;
        let is_overruled = !analysis.verdict.is_final() && self.canary().is_none();
        (!is_overruled && self.update_state() != Some(UpdateState::RollbackCompleted)).then_some(Canary {
            spec_version: analysis.spec_version,
            percent: 0,
        })
    }
}
