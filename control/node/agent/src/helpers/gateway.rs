//! Supervises the gateway (`mesh_proxy::gateway`) while this node serves routes, and reports its status.

pub mod desired;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_core::engine_info::GatewayStatus;
use mesh_helper::Error;
use mesh_helper::client::Supervisor;
use mesh_proxy::gateway::client::{Keys, Launch};
use mesh_proxy::gateway::protocol::Status;
use tokio::sync::Mutex;

use self::desired::DesiredGateway;
use crate::host::node_description::Describer;

/// Returns the path of the gateway's control socket.
pub fn socket(run_dir: &Path) -> PathBuf {
    run_dir.join("gateway.sock")
}

/// A handle to the node's gateway.
pub struct Gateway {
    control: PathBuf,
    netns: PathBuf,
    supervisor: Supervisor<Launch>,
    describer: Describer,
    state: Mutex<State>,
}

/// The last order to the supervisor.
enum State {
    /// A gateway from before the restart of meshd may be running.
    Unknown,
    Stopped,
    /// The keys are those that complete a [restored](DesiredGateway::is_restored) table.
    Published(Box<DesiredGateway>, Option<Keys>),
    /// The node has left the cluster.
    Closed,
}

impl Gateway {
    /// Creates the handle without starting a process. `netns` is the namespace from which the gateway reaches tasks.
    pub fn new(run_dir: &Path, netns: PathBuf, describer: &Describer) -> Self {
        let observer = describer.clone();
        Self {
            control: socket(run_dir),
            netns,
            supervisor: Supervisor::observed(move |outcome| report(&observer, outcome)),
            describer: describer.clone(),
            state: State::Unknown.into(),
        }
    }

    /// Waits until the gateway serves `desired`, or has failed to. A failure appears in the node's status instead of
    /// delaying the node's other changes, and the supervisor keeps trying.
    pub(crate) async fn publish(&self, desired: &DesiredGateway) {
        let mut state = self.state.lock().await;
        let keys = match &mut *state {
            State::Closed => return,
            State::Published(previous, _) if **previous == *desired => return,
            _ if !desired.is_restored => None,
            State::Published(_, keys) => keys.take(),
            State::Unknown | State::Stopped => match Keys::fetch(&self.control).await {
                Ok(keys) => Some(keys),
                Err(Error::Connect { .. }) => None,
                // The gateway and its standby have the only keys, so leave both running until a manager responds.
                Err(error) => return report(&self.describer, Err(&error)),
            },
        };
        let table = keys.as_ref().map_or_else(|| desired.table.clone(), |keys| keys.complete(&desired.table));
        let launch = Launch::new(self.control.clone(), desired.ports, self.netns.clone());
        let _reported = self.supervisor.publish(launch, Arc::new(table)).await;
        *state = State::Published(Box::new(desired.clone()), keys);
    }

    /// Stops the gateway until the next table is published. An error is logged.
    pub(crate) async fn stop(&self) {
        let mut state = self.state.lock().await;
        if !matches!(*state, State::Stopped | State::Closed) {
            *state = if self.stop_process().await { State::Stopped } else { State::Unknown };
        }
    }

    /// Stops the gateway permanently when the node leaves the cluster. An error is logged.
    pub async fn close(&self) {
        *self.state.lock().await = State::Closed;
        self.stop_process().await;
    }

    async fn stop_process(&self) -> bool {
        let stopped = self.supervisor.stop(self.control.clone()).await;
        self.describer.update(|engine| engine.gateway = None);
        stopped.inspect_err(|error| tracing::warn!(%error, "failed to stop the gateway")).is_ok()
    }
}

fn report(describer: &Describer, outcome: Result<&Status, &Error>) {
    let status = match outcome.cloned() {
        Ok(Status { routes: mut problems, certificates }) => {
            problems.extend(
                certificates.into_iter().map(|(host, reason)| (format!("certificate {host}"), reason)),
            );
            GatewayStatus::Serving { problems }
        }
        Err(error) => GatewayStatus::Failed(error.to_string()),
    };
    describer.update(|engine| engine.gateway = Some(status));
}
