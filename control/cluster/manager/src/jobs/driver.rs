//! Runs each job in a Tokio task of its own, for as long as this manager has the role that the job needs.

use std::future::pending;
use std::time::Duration;

use mesh_process::essential;
use mesh_raft::{Raft, RaftRole};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::host::{Host, HostWatch};

/// Time that the nodes get to connect to a new leader, before a job takes a missing connection for a failure.
pub(super) const RECONNECT_DELAY: Duration = Duration::from_secs(5);

/// Background work of a manager.
pub(super) trait Job: Send + Sync + 'static {
    /// The name under which a panic is logged.
    const NAME: &'static str;

    /// Does the work. The driver cancels the job by dropping the future, so the state of one term of leadership belongs
    /// in the future.
    fn run(&self) -> impl Future<Output = ()> + Send;
}

/// Background work that also needs the [`Host`]. [`Hosted`] turns it into a [`Job`].
pub(super) trait HostedJob: Send + Sync + 'static {
    /// The name under which a panic is logged.
    const NAME: &'static str;

    /// Does the work like [`Job::run`]. Returns only when Raft stops.
    fn run(&self, host: &Host) -> impl Future<Output = ()> + Send;
}

/// A job that runs only while the daemon supplies a [`Host`].
pub(super) struct Hosted<J> {
    host: HostWatch,
    job: J,
}

impl<J> Hosted<J> {
    pub fn new(host: &HostWatch, job: J) -> Self {
        Self {
            host: host.clone(),
            job,
        }
    }
}

impl<J: HostedJob> Job for Hosted<J> {
    const NAME: &'static str = J::NAME;

    async fn run(&self) {
        let mut hosts = self.host.clone();
        loop {
            let host = hosts.borrow_and_update().clone();
            let work = async {
                if let Some(host) = &host {
                    self.job.run(host).await;
                }
                pending().await
            };
            let changed = tokio::select! {
                biased;
                changed = hosts.changed() => changed,
                never = work => never,
            };
            if changed.is_err() {
                break;
            }
        }
        // Returning would make the driver start the job again at once.
        pending::<()>().await;
    }
}

/// The starter of jobs on one Tokio runtime. A job that panics ends the process.
pub(super) struct Driver {
    pub raft: Raft,
    /// The token that ends all jobs.
    pub stop: CancellationToken,
    pub runtime: Handle,
}

impl Driver {
    /// Runs `job` whenever this manager is the leader.
    pub fn on_leader<J: Job>(&self, job: J) -> JoinHandle<()> {
        let raft = self.raft.clone();
        let stop = self.stop.clone();
        self.spawn(
            J::NAME,
            async move { while_leading(&raft, &stop, || job.run()).await },
        )
    }

    /// Runs `job` once this manager, whose Raft ID is `own`, is a voter. Until then its store may be incomplete.
    pub fn on_voter<J: Job>(&self, own: u64, job: J) -> JoinHandle<()> {
        let mut members = self.raft.members();
        let stop = self.stop.clone();
        self.spawn(J::NAME, async move {
            let work = async {
                let is_voter = members
                    .wait_for(|members| members.voters().contains(&own))
                    .await
                    .is_ok();
                if is_voter {
                    job.run().await;
                }
                pending::<()>().await;
            };
            stop.run_until_cancelled(work).await;
        })
    }

    fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        let _spawn_on_runtime = self.runtime.enter();
        essential::spawn_until(name, has_stopped(&self.raft, &self.stop), work)
    }
}

/// Returns a predicate that tests whether a task of the manager may end. The tasks also return when Raft stops, which
/// meshd's `ManagerSupervisor` handles.
pub(crate) fn has_stopped(raft: &Raft, stop: &CancellationToken) -> impl Fn() -> bool + Clone + Send + use<> {
    let status = raft.status();
    let stop = stop.clone();
    move || stop.is_cancelled() || status.borrow().role == RaftRole::Stopped
}

/// Runs background work while this manager is the leader. Returns when Raft stops or `stop` is cancelled.
///
/// The callback `term` creates the future that does the work. It is called each time this manager becomes the leader,
/// and again if the future completes during the same leadership. The future is dropped when the manager loses
/// leadership.
async fn while_leading<F: Future<Output = ()>>(
    raft: &Raft,
    stop: &CancellationToken,
    mut term: impl FnMut() -> F,
) {
    let mut role = raft.status();
    loop {
        let decided = role.wait_for(|state| matches!(state.role, RaftRole::Leader | RaftRole::Stopped));
        let leads = tokio::select! {
            () = stop.cancelled() => return,
            state = decided => state.is_ok_and(|state| state.role == RaftRole::Leader),
        };
        if !leads {
            return;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            _ = role.wait_for(|state| state.role != RaftRole::Leader) => {}
            () = term() => {}
        }
    }
}
