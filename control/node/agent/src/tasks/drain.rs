//! Connection draining for tasks that are shutting down.
//!
//! Before a task's process is stopped, [`drain`] waits for its inbound connections to close. After the process has
//! exited, [`flush`] waits for the peers to acknowledge the last data that it sent.

use std::convert::Infallible;
use std::net::IpAddr;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use mesh_dataplane::desired::REQUEST_PROXY_SOURCE_PORTS;
use mesh_model::id::TaskId;
use mesh_runtime::Runtime;
use mesh_runtime::error::{Origin, RuntimeError};
use mesh_runtime::netns::run_in;
use mesh_runtime::sockets::{Connection, Connections};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::tasks::state_machine::KILLED;

/// Maximum time that a stopping task keeps serving while it waits for all nodes to remove it from their load balancers.
pub const DEREGISTRATION_TIMEOUT: Duration = Duration::from_secs(15);

/// Interval between polls of a draining task's connections. Other nodes may send packets just before they remove the
/// task from their load balancers. The interval gives those packets time to arrive.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// Maximum interval between checks of a connection that stays open.
const OPEN_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time before the end of the grace period at which the connections that the kill will cut are counted.
const KILL_LEAD: Duration = Duration::from_millis(100);
/// The delays before each reset of a withdrawn canary's connections. Other nodes may be late to stop sending new ones.
const RESET_DELAYS: [Duration; 3] = [
    Duration::from_millis(100),
    Duration::from_secs(1),
    Duration::from_secs(4),
];
/// Number of consecutive polls that must find no inbound connections before a task counts as drained.
const IDLE_POLLS: u32 = 2;
/// Interval at which `flush` checks whether the peers have acknowledged all data that an exited task sent.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time to wait for peers to acknowledge a task's last data. It leaves time for a lost segment to be
/// retransmitted.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until the task has no inbound connections. `time` is the maximum duration of the wait. Dropping the sender of
/// `cancel_drain` ends the wait early.
pub async fn drain(
    runtime: &dyn Runtime,
    task: &TaskId,
    netns: &Path,
    time: Duration,
    cancel_drain: oneshot::Receiver<Infallible>,
) {
    let deadline = Instant::now() + time;
    tokio::select! {
        () = idle(runtime, task, netns) => {}
        () = tokio::time::sleep_until(deadline) => {}
        _ = cancel_drain => {}
    }
}

/// Waits until the task has no inbound connections, without a time limit.
pub async fn idle(runtime: &dyn Runtime, task: &TaskId, netns: &Path) {
    until_idle(netns, || read_connections(runtime, task)).await;
}

/// Waits until `count` has found no inbound connections `IDLE_POLLS` times in a row.
async fn until_idle<F: Future<Output = Option<Connections>>>(netns: &Path, mut count: impl FnMut() -> F) {
    let (mut quiet, mut interval) = (0, POLL_INTERVAL);
    loop {
        let seen = count().await;
        quiet = if seen.as_ref().is_some_and(|seen| seen.inbound == 0) {
            quiet + 1
        } else {
            0
        };
        if quiet == IDLE_POLLS {
            return;
        }
        // Counting is expensive, and needless as long as one of the connections stays open.
        let mut open = seen.unwrap_or_default().established;
        loop {
            sleep(if quiet == 0 { interval } else { POLL_INTERVAL }).await;
            interval = OPEN_POLL_INTERVAL.min(interval + interval / 4);
            open = without_closed_tail(netns, open).await;
            if open.is_empty() {
                break;
            }
        }
    }
}

/// Removes connections from the end of `open` until the last one is still established.
async fn without_closed_tail(netns: &Path, mut open: Vec<Connection>) -> Vec<Connection> {
    let check = move || {
        while open
            .pop_if(|last| !last.is_established().unwrap_or(false))
            .is_some()
        {}
        Ok(open)
    };
    run_in(netns, check).await.unwrap_or_default()
}

/// Stops the task. Returns its exit status, and an error message if the task had to be killed. `netns` is `None` if the
/// task has no network namespace of its own.
pub async fn stop(
    runtime: &dyn Runtime,
    task: &TaskId,
    netns: Option<&Path>,
    grace_period: Duration,
) -> Result<(Option<i32>, Option<String>), RuntimeError> {
    // Record the listening ports before the stop signal, which usually closes them.
    let before = match netns {
        Some(netns) => read_connections(runtime, task).await.map(|seen| (netns, seen)),
        None => None,
    };
    let mut stopping = pin!(runtime.stop(task));
    let (code, how) =
        if let Some(code) = poll_for(grace_period.saturating_sub(KILL_LEAD), &mut stopping).await {
            (code?, "before it had shut down".to_owned())
        } else {
            let count = async {
                let (netns, seen) = before?;
                run_in(netns, move || Ok(seen.recount()?.established.len()))
                    .await
                    .ok()
            };
            let open = count.await.map(|count| {
                format!(
                    " with {count} open connection{}",
                    if count == 1 { "" } else { "s" }
                )
            });
            (
                stopping.await?,
                format!("after the grace period{}", open.unwrap_or_default()),
            )
        };
    Ok((code, (code == Some(KILLED)).then(|| format!("killed {how}"))))
}

/// Polls `future` for up to `limit`. Unlike [`timeout`], it does not poll `future` again if this thread wakes up late.
/// That poll would kill a stopping task before its connections are counted.
async fn poll_for<F: Future>(limit: Duration, future: F) -> Option<F::Output> {
    tokio::select! {
        biased;
        () = sleep(limit) => None,
        output = future => Some(output),
    }
}

/// Resets the inbound connections of a withdrawn canary, so that connection pools move to the old version. Spares the
/// connections to the task's address in the `gateway` network and those from request proxies to the `proxied` ports,
/// because proxies close them between two requests.
pub async fn reset_connections(netns: &Path, gateway: Option<IpAddr>, proxied: &[(IpAddr, u16)]) {
    // The task may close its listener soon, after which its connections cannot be recognised as inbound.
    let before = run_in(netns, Connections::count).await.unwrap_or_default();
    for delay in RESET_DELAYS {
        sleep(delay).await;
        let (before, proxied) = (before.clone(), proxied.to_vec());
        let is_direct = move |it: &&Connection| {
            let (address, (port, source)) = (it.local_address(), it.ports());
            let is_proxied =
                proxied.contains(&(address, port)) && REQUEST_PROXY_SOURCE_PORTS.contains(&source);
            Some(address) != gateway && !is_proxied
        };
        let reset = move || {
            before
                .recount()?
                .established
                .iter()
                .filter(is_direct)
                .try_for_each(Connection::reset)
        };
        if let Err(error) = run_in(netns, reset).await
            && netns.exists()
        {
            tracing::warn!(%error, "cannot reset the connections of a withdrawn canary");
        }
    }
}

/// Waits up to `FLUSH_TIMEOUT` until the peers have acknowledged all data on the task's closed connections.
pub async fn flush(runtime: &dyn Runtime, task: &TaskId) {
    let flushed = async {
        while read_connections(runtime, task)
            .await
            .is_none_or(|seen| seen.unsent > 0)
        {
            sleep(FLUSH_POLL_INTERVAL).await;
        }
    };
    if timeout(FLUSH_TIMEOUT, flushed).await.is_err() {
        tracing::debug!(%task, "timed out waiting for TCP peers to acknowledge all data that the task sent");
    }
}

/// Returns the task's connection counts, or `None` if a fault of the node itself prevents reading them. For any other
/// error, such as a missing task, returns counts of zero.
async fn read_connections(runtime: &dyn Runtime, task: &TaskId) -> Option<Connections> {
    match runtime.connections(task).await {
        Ok(seen) => Some(seen),
        Err(error) if error.origin() == Origin::Node => {
            tracing::debug!(%task, %error, "cannot read the task's connections");
            None
        }
        Err(_) => Some(Connections::default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn late_wakeup_does_not_reach_the_kill() {
        let (polled, ()) = tokio::join!(
            poll_for(KILL_LEAD, sleep(KILL_LEAD * 2)),
            tokio::time::advance(KILL_LEAD * 3)
        );
        assert_eq!(polled, None);
    }
}

#[cfg(test)]
mod needs_root {
    use std::cell::Cell;
    use std::net::{TcpListener, TcpStream};

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[tokio::test]
    async fn drain_scans_tcp_table_once_while_connection_stays_open() {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        for line in ["link set lo up", "address add 192.0.2.1/24 dev lo"] {
            assert!(
                std::process::Command::new("ip")
                    .args(line.split(' '))
                    .status()
                    .unwrap()
                    .success()
            );
        }
        // The client gets the address 192.0.2.1, so the connection counts as inbound.
        let listener = TcpListener::bind("192.0.2.2:80").unwrap();
        let ends = (
            TcpStream::connect("192.0.2.2:80").unwrap(),
            listener.accept().unwrap(),
        );
        let scans = Cell::new(0);
        let mut idle = pin!(until_idle(Path::new("/proc/thread-self/ns/net"), || {
            scans.set(scans.get() + 1);
            std::future::ready(Connections::count().ok())
        }));
        timeout(POLL_INTERVAL * 8, &mut idle).await.unwrap_err();
        assert_eq!(scans.get(), 1);
        drop(ends);
        timeout(Duration::from_secs(30), idle).await.unwrap();
    }
}
