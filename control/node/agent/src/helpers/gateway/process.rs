//! Supervises one process of the gateway's program.

use std::path::PathBuf;
use std::sync::Arc;

use mesh_helper::Error;
use mesh_helper::client::{self, Supervisor};
use mesh_proxy::gateway::client::Launch;
use mesh_proxy::gateway::protocol::{Status, Table, Unready};
use mesh_route::READINESS_NOTICE;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub(super) struct Process {
    pub control: PathBuf,
    /// The reason why the process does not serve its table.
    pub failure: watch::Sender<Option<String>>,
    /// The time by which load balancers have noticed the readiness of the last table.
    pub noticed_at: Instant,
    supervisor: Supervisor<Launch>,
    phase: Phase,
}

/// The last order to the supervisor.
enum Phase {
    /// A process from before the restart of meshd may be running.
    Unknown,
    Published(Launch, Arc<Table>),
    /// The process accepts no connections, and the task ends when the process has exited.
    Draining(JoinHandle<()>),
    Stopped,
    /// The node has left the cluster.
    Closed,
}

impl Process {
    /// Creates the handle without starting a process. `observer` receives each status and failure.
    pub fn new(control: PathBuf, observer: impl Fn(Result<&Status, &Error>) + Send + Sync + 'static) -> Self {
        let failure = watch::Sender::default();
        let latest = failure.clone();
        let supervisor = Supervisor::observed(move |outcome| {
            latest.send_replace(outcome.err().map(ToString::to_string));
            observer(outcome);
        });
        Self {
            control,
            failure,
            noticed_at: Instant::now(),
            supervisor,
            phase: Phase::Unknown,
        }
    }

    pub fn is_published(&self) -> bool {
        matches!(self.phase, Phase::Published(..))
    }

    /// Returns the table that was last sent to the process.
    pub fn table(&self) -> Option<&Table> {
        if let Phase::Published(_, table) = &self.phase {
            Some(table)
        } else {
            None
        }
    }

    /// Waits until the process serves `table`, or has failed to. The supervisor keeps trying after a failure.
    pub async fn publish(&mut self, launch: Launch, mut table: Table, unready: Option<Unready>) {
        table.settings.unready = unready;
        match &self.phase {
            Phase::Closed => return,
            Phase::Published(running, served) if *running == launch && **served == table => return,
            _ => {}
        }
        let table = Arc::new(table);
        let status = self.supervisor.publish(launch.clone(), Arc::clone(&table)).await;
        self.noticed_at = Instant::now() + status.map_or_default(|it| it.notice.min(READINESS_NOTICE));
        self.phase = Phase::Published(launch, table);
    }

    /// Makes the readiness URL of a running process fail until the next table.
    pub async fn withdraw(&mut self, reason: Unready) {
        if let Phase::Published(launch, table) = &self.phase {
            self.publish(launch.clone(), Table::clone(table), Some(reason))
                .await;
        }
    }

    /// Closes the listeners, and lets the process finish its requests in the background. Returns whether it has ended.
    pub async fn drain(&mut self) -> bool {
        if matches!(self.phase, Phase::Unknown | Phase::Published(..)) {
            let released = self.supervisor.release(self.control.clone()).await;
            let exit = released.and(client::drain::<Launch>(&self.control).await);
            self.phase = Phase::Draining(tokio::spawn(async {
                if let Err(error) = async { exit?.await }.await {
                    tracing::warn!(%error, "failed to drain the gateway");
                }
            }));
        }
        !matches!(&self.phase, Phase::Draining(task) if !task.is_finished())
    }

    /// Stops the process and its predecessors until the next table is published. An error is logged.
    pub async fn stop(&mut self) {
        if !matches!(self.phase, Phase::Stopped | Phase::Closed) {
            let stopped = self.supervisor.stop(self.control.clone()).await;
            let stopped = stopped.inspect_err(|error| tracing::warn!(%error, "failed to stop the gateway"));
            self.phase = if stopped.is_ok() {
                Phase::Stopped
            } else {
                Phase::Unknown
            };
            self.failure.send_replace(None);
        }
    }

    /// Stops the process permanently. An error is logged.
    pub async fn close(&mut self) {
        self.stop().await;
        self.phase = Phase::Closed;
    }
}
