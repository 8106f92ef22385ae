//! Communication with systemd. The functions do nothing if systemd did not start this process.

use std::ffi::OsString;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::OnceLock;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::process::Command;
use tokio::time::timeout;

/// Maximum time that `systemctl` may take to report the system's state.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The value of `NOTIFY_SOCKET`. It is a path, or an abstract address that starts with `@`.
static SOCKET: OnceLock<OsString> = OnceLock::new();
/// The value of `WATCHDOG_USEC`.
static WATCHDOG_TIMEOUT: OnceLock<Duration> = OnceLock::new();

/// Reads systemd's variables and removes them from the environment, so that no child process inherits them.
///
/// # Safety
///
/// The process must have only one thread.
#[expect(unsafe_code, reason = "changing the environment is not thread safe")]
pub unsafe fn take_environment() {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET") {
        SOCKET.get_or_init(|| socket);
    }
    if let Some(timeout) = sd_notify::watchdog_enabled() {
        WATCHDOG_TIMEOUT.get_or_init(|| timeout);
    }
    for name in ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"] {
        // SAFETY: the caller guarantees that no other thread reads the environment.
        unsafe { std::env::remove_var(name) };
    }
}

/// Returns the time after which systemd kills a daemon that has not sent [`NotifyState::Watchdog`].
pub(crate) fn watchdog_timeout() -> Option<Duration> {
    WATCHDOG_TIMEOUT.get().copied()
}

/// Notifies systemd of a state change (`sd_notify(3)`).
pub(crate) fn notify(state: &NotifyState<'_>) {
    let Some(socket) = SOCKET.get() else { return };
    let name = socket.as_bytes().strip_prefix(b"@");
    let address = name.map_or_else(
        || SocketAddr::from_pathname(socket),
        SocketAddr::from_abstract_name,
    );
    let send = |address| UnixDatagram::unbound()?.send_to_addr(format!("{state}\n").as_bytes(), &address);
    if let Err(error) = address.and_then(send) {
        tracing::debug!(%error, "failed to notify systemd");
    }
}

/// Returns whether systemd is shutting down or rebooting the host. The stop signal does not reveal this, because
/// systemd sends the same signal for `systemctl stop` and `systemctl restart`.
pub(crate) async fn is_host_shutting_down() -> bool {
    if SOCKET.get().is_none() {
        return false;
    }
    let query = Command::new("systemctl")
        .arg("is-system-running")
        .kill_on_drop(true)
        .output();
    match timeout(QUERY_TIMEOUT, query)
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
    {
        Ok(output) => output.stdout.trim_ascii() == b"stopping",
        Err(error) => {
            tracing::warn!(%error, "cannot run `systemctl is-system-running`; assuming that the host keeps running");
            false
        }
    }
}
