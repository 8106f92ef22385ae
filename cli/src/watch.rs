//! Follows a stream such as `GET /mesh/v1/watch`. Reopens the watch if the connection is lost, the daemon restarts or
//! the cluster temporarily has no leader.

use std::time::Duration;

use mesh_api::engine::ErrorCode;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::error::CliError;

/// Delay before reopening a watch that ended.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Maximum time to retry after a lost connection or an HTTP 503 response. The time is measured from the last watch
/// event. The daemon responds with 503 while there is no leader. A cluster with a quorum elects a leader within
/// seconds.
const NO_LEADER_LIMIT: Duration = Duration::from_secs(30);

/// Maximum time to retry while the daemon's socket is unreachable, measured from the last event. The time is long
/// enough for meshd to restart.
const NO_DAEMON_LIMIT: Duration = Duration::from_secs(3);

/// Opens the watch at `path` and calls `on_event` for each event until it returns `Some` or an error.
///
/// The watch is reopened after temporary errors (see [`retry_limit`]). A reopened watch starts with a full snapshot, so
/// `on_event` can see an object again.
pub async fn watch_until<E: DeserializeOwned, T>(
    client: &Client,
    path: &str,
    mut on_event: impl FnMut(E) -> Result<Option<T>, CliError>,
) -> Result<T, CliError> {
    let mut last_event = Instant::now();
    loop {
        let error = match watch_once(client, path, &mut last_event, &mut on_event).await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => CliError::ConnectionLost {
                host: client.http().host().to_owned(),
                reason: "the watch ended".to_owned(),
            },
            Err(error) => error,
        };
        match retry_limit(&error) {
            Some(limit) if last_event.elapsed() < limit => sleep(RETRY_DELAY).await,
            _ => return Err(error),
        }
    }
}

/// Opens an event stream without retrying, and passes each event to `on_event`. Stops when `on_event` returns `Some`.
/// Returns `None` if the stream ends first.
async fn watch_once<E: DeserializeOwned, T>(
    client: &Client,
    path: &str,
    last_event: &mut Instant,
    on_event: &mut impl FnMut(E) -> Result<Option<T>, CliError>,
) -> Result<Option<T>, CliError> {
    let mut lines = client.http().json_lines(path).await?;
    while let Some(event) = lines.next::<E>().await? {
        *last_event = Instant::now();
        if let Some(found) = on_event(event)? {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Returns how long to keep retrying after `error`, or `None` if the error is permanent.
fn retry_limit(error: &CliError) -> Option<Duration> {
    match error {
        CliError::Daemon {
            code: Some(ErrorCode::NoCluster | ErrorCode::NotManager),
            ..
        } => None,
        CliError::Daemon { status: 503, .. } | CliError::ConnectionLost { .. } => Some(NO_LEADER_LIMIT),
        CliError::Unreachable { .. } => Some(NO_DAEMON_LIMIT),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_request_is_retried_only_after_temporary_error() {
        let daemon = |status, code| CliError::Daemon {
            status,
            code: Some(code),
            message: String::new(),
        };
        assert_eq!(
            retry_limit(&daemon(503, ErrorCode::NoLeader)),
            Some(NO_LEADER_LIMIT)
        );
        assert_eq!(retry_limit(&daemon(404, ErrorCode::NotFound)), None);
        assert_eq!(retry_limit(&daemon(503, ErrorCode::NotManager)), None);
        assert_eq!(retry_limit(&CliError::AlreadyReported), None);
    }
}
