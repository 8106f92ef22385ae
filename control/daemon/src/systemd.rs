//! Communication with systemd. The functions do nothing if systemd did not start this process.

use std::time::Duration;

use sd_notify::NotifyState;
use tokio::process::Command;
use tokio::time::timeout;

/// Maximum time that `systemctl` may take to report the system's state.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Notifies systemd of a state change (`sd_notify(3)`).
pub fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::debug!(%error, "failed to notify systemd");
    }
}

/// Returns whether systemd is shutting down or rebooting the host. The stop signal does not reveal this, because
/// systemd sends the same signal for `systemctl stop` and `systemctl restart`.
pub async fn is_host_shutting_down() -> bool {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return false;
    }
    // Remove `NOTIFY_SOCKET`, because systemctl would send its own exit status there.
    let query = Command::new("systemctl")
        .arg("is-system-running")
        .env_remove("NOTIFY_SOCKET")
        .kill_on_drop(true)
        .output();
    match timeout(QUERY_TIMEOUT, query).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(output) => output.stdout.trim_ascii() == b"stopping",
        Err(error) => {
            tracing::warn!(%error, "cannot run `systemctl is-system-running`; assuming that the host keeps running");
            false
        }
    }
}
