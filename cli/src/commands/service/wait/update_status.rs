//! What the status of a service's update means for a command that waits for its own change.

use mesh_api::engine::service::UpdateStatus;
use mesh_api::mesh::CANARY_MESSAGE;

use super::ServiceChange;
use crate::error::CliError;

/// The progress of the service's update.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UpdateProgress {
    /// Whether the service is rolled back, or was.
    pub rolling_back: bool,
    /// The daemon's reason for the rollback.
    pub message: Option<String>,
    /// The reason for a rollback that the command did not ask for: the change has failed.
    pub failure: Option<String>,
    /// Whether an earlier update is paused halfway, or any holds: the tasks that it has not replaced stay.
    pub stopped_earlier: bool,
    /// The daemon's words on an update that holds at its canaries.
    pub canary: Option<String>,
}

impl UpdateProgress {
    /// Reads the status of the service's update. When the update of `change` itself is paused, that is an
    /// error.
    pub fn read(status: Option<&UpdateStatus>, change: &ServiceChange<'_>) -> Result<Self, CliError> {
        let Some(status) = status else { return Ok(Self::default()) };
        // An update that began before the change is not its own, whatever its state is now, unless it was held until then.
        let is_own = change.previous_update.is_none_or(|previous| {
            previous.started_at != status.started_at || previous.message.starts_with(CANARY_MESSAGE)
        });
        let paused = |what: &str| Err(CliError::Failed(format!("service {what} paused: {}", status.message)));
        match status.state.as_str() {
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
            _ => Ok(Self::default()),
        }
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
        }
    }

    #[test]
    fn an_update_that_stops_is_a_failure_and_one_of_before_is_none() {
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
    fn an_update_that_began_before_and_ends_meanwhile_is_not_the_commands() {
        let started = status("rollback_started");
        let later =
            ServiceChange { previous_update: Some(&started), rebalance: true, ..ServiceChange::default() };
        assert_eq!(read(Some(&status("rollback_completed")), &later).unwrap(), UpdateProgress::default());
    }

    #[test]
    fn going_back_is_a_failure_only_when_nobody_asked_for_it() {
        let started = status("rollback_started");
        let asked =
            read(Some(&started), &ServiceChange { rollback: true, ..ServiceChange::default() }).unwrap();
        assert!(asked.rolling_back && asked.failure.is_none());
        let failed = read(Some(&started), &ServiceChange::default()).unwrap();
        assert_eq!(failed.failure.as_deref(), Some("due to failure"));
        assert_eq!(
            read(Some(&status("updating")), &ServiceChange::default()).unwrap(),
            UpdateProgress::default()
        );
    }
}
