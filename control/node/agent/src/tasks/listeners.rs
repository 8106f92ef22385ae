//! Watches the TCP ports on which a task listens. The leader expects the same ports of the task's replacement.
//!
//! The kernel reports no event for a new listener, so the watcher polls, less often as the task gets older.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use mesh_model::object::{LISTENING_MAX, Startup, Succession};
use mesh_model::port::Protocol;
use mesh_runtime::{netns, sockets};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The inputs of a watcher. A change makes the watcher read the ports at once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interest {
    /// The ports that the task has yet to listen on.
    pub awaited: Option<Succession>,
    /// Whether the task is stopping. A port that it closes then stays listed.
    pub is_stopping: bool,
}

/// A task's ports, and its progress towards the awaited ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listening {
    pub ports: BTreeSet<u16>,
    pub startup: Startup,
}

impl Interest {
    pub fn startup(&self, ports: &BTreeSet<u16>, age: Duration) -> Startup {
        self.awaited
            .as_ref()
            .map_or(Startup::Done, |it| it.startup(ports, age))
    }
}

/// Calls `report` with each change of `known` until the sender of `interest` is dropped. `age` is the time for which
/// the task's process has run.
pub async fn watch(
    netns: PathBuf,
    age: Duration,
    mut known: Listening,
    mut interest: watch::Receiver<Interest>,
    report: impl Fn(Listening),
) {
    let begun = Instant::now();
    loop {
        let current = interest.borrow_and_update().clone();
        let mut ports = netns::run_in(&netns, || Ok(reachable_ports()))
            .await
            .unwrap_or_default();
        if ports.is_empty() || current.is_stopping {
            ports.extend(&known.ports);
        }
        let age = age + begun.elapsed();
        let startup = current.startup(&ports, age);
        let seen = Listening {
            ports: ports.into_iter().take(LISTENING_MAX).collect(),
            startup,
        };
        if seen != known {
            known = seen;
            report(known.clone());
        }
        if let Ok(Err(_)) = timeout(poll_interval(&known, age), interest.changed()).await {
            return;
        }
    }
}

fn reachable_ports() -> BTreeSet<u16> {
    let listeners = sockets::listeners_of(Protocol::Tcp).into_iter();
    listeners
        .filter(|it| !it.address.is_loopback())
        .map(|it| it.port)
        .collect()
}

fn poll_interval(known: &Listening, age: Duration) -> Duration {
    let interval = match known.startup {
        Startup::Done if known.ports.is_empty() => age / 30,
        Startup::Done => age / 2,
        _ => (age / 30).min(Duration::from_secs(1)),
    };
    interval.clamp(Duration::from_millis(100), Duration::from_mins(1))
}
