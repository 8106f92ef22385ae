//! Interprets a service's update status for a command that has changed the service and waits for the result.

use mesh_api::engine::service::UpdateStatus;
use mesh_api::mesh::CANARY_MESSAGE;

use super::ServiceChange;
use crate::error::CliError;

/// Prefix of the update's status message when an automatic canary analysis has paused the update without a verdict.
const HELD_ANALYSIS_MESSAGE: &str = "canary: analysis held";

/// The state of a service's update, as seen by a command that waits for the service to converge.
#[derive(Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub struct UpdateProgress {
    /// Whether the service update that this CLI command waits for is being rolled back or has been rolled back.
    pub rolling_back: bool,
    /// The daemon's reason for the rollback.
    pub message: Option<String>,
    /// The reason why the service was rolled back. This field is set only if the command did not request the rollback.
    /// An unrequested rollback means that the update failed.
    pub failure: Option<String>,
    /// Whether the CLI command should succeed although the service's update is paused. This applies if the update
    /// started before the command did. It also applies if a canary update has reached its configured percentage of
    /// tasks. In both cases, tasks with the old spec keep running and count as converged.
    pub stopped_earlier: bool,
    /// The progress line for a canary update. It is the daemon's status message if the update is paused, and otherwise
    /// the state of the automatic canary analysis.
    pub canary: Option<String>,
    /// Whether the managers are still replacing or monitoring tasks.
    pub is_active: bool,
    /// Whether this CLI command started an update or rollback.
    pub is_own: bool,
}

impl UpdateProgress {
    /// Interprets the service's update status. Fails if `change` caused an update or rollback that is now paused. The
    /// planned pause of a manual canary update is not an error, but a pause after an inconclusive canary analysis is an
    /// error.
    pub fn read(status: Option<&UpdateStatus>, change: &ServiceChange<'_>) -> Result<Self, CliError> {
        let Some(status) = status else { return Ok(Self::default()) };
        // Check whether this CLI command caused the update that `status` describes. It did if the update's start time
        // has changed since the command began, or if the command resumed a paused canary update.
        let is_started =
            change.previous_update.is_none_or(|previous| previous.started_at != status.started_at);
        let is_own = is_started
            || change.previous_update.is_some_and(|previous| previous.message.starts_with(CANARY_MESSAGE));
        let paused = |what: &str| Err(CliError::Failed(format!("service {what} paused: {}", status.message)));
        let is_active = matches!(status.state.as_str(), "updating" | "rollback_started");
        let progress = match status.state.as_str() {
            // Fail if the canary analysis was inconclusive, so that scripts do not treat the update as successful.
            "paused" if is_started && status.message.starts_with(HELD_ANALYSIS_MESSAGE) => paused("update"),
            "paused" if status.message.starts_with(CANARY_MESSAGE) => {
                Ok(Self { stopped_earlier: true, canary: Some(status.message.clone()), ..Self::default() })
            }
            "paused" if is_own => paused("update"),
            "rollback_paused" if is_own => paused("rollback"),
            "paused" | "rollback_paused" => Ok(Self { stopped_earlier: true, ..Self::default() }),
            "rollback_started" | "rollback_completed" if is_own => Ok(Self {
                rolling_back: true,
                message: Some(status.message.clone()),
                failure: (!change.rollback).then(|| status.message.clone()),
                ..Self::default()
            }),
            _ if is_own && !status.canary_analysis.is_empty() => Ok(Self {
                canary: Some(format!("canary analysis {}", status.canary_analysis)),
                ..Self::default()
            }),
            _ => Ok(Self::default()),
        };
        Ok(Self { is_active, is_own, ..progress? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(status: Option<&UpdateStatus>, change: &ServiceChange<'_>) -> Result<UpdateProgress, CliError> {
        UpdateProgress::read(status, change)
    }

    fn status(state: &str) -> UpdateStatus {
        UpdateStatus {
            state: state.to_owned(),
            started_at: Some("2026-01-01T00:00:00Z".to_owned()),
            completed_at: None,
            message: "due to failure".to_owned(),
            ..UpdateStatus::default()
        }
    }

    #[test]
    fn paused_update_is_error_only_if_current_command_started_that_update() {
        let paused = status("paused");
        let own = ServiceChange::default();
        assert_eq!(
            read(Some(&paused), &own).unwrap_err().to_string(),
            "service update paused: due to failure"
        );
        assert_eq!(
            read(Some(&status("rollback_paused")), &own).unwrap_err().to_string(),
            "service rollback paused: due to failure"
        );
        let older = ServiceChange { previous_update: Some(&paused), ..own };
        assert!(read(Some(&paused), &older).unwrap().stopped_earlier);
        let again = UpdateStatus { started_at: Some("2026-01-01T00:00:09Z".to_owned()), ..status("paused") };
        assert!(read(Some(&again), &older).is_err());
    }

    #[test]
    fn waiting_for_service_change_ignores_rollback_that_started_earlier() {
        let started = status("rollback_started");
        let later =
            ServiceChange { previous_update: Some(&started), rebalance: true, ..ServiceChange::default() };
        assert_eq!(read(Some(&status("rollback_completed")), &later).unwrap(), UpdateProgress::default());
    }

    #[test]
    fn rollback_is_a_failure_unless_the_command_requested_it() {
        let started = status("rollback_started");
        let requested =
            read(Some(&started), &ServiceChange { rollback: true, ..ServiceChange::default() }).unwrap();
        assert!(requested.rolling_back && requested.failure.is_none());
        let failed = read(Some(&started), &ServiceChange::default()).unwrap();
        assert_eq!(failed.failure.as_deref(), Some("due to failure"));
        assert_eq!(
            read(Some(&status("updating")), &ServiceChange::default()).unwrap(),
            UpdateProgress { is_active: true, is_own: true, ..UpdateProgress::default() }
        );
    }
}
