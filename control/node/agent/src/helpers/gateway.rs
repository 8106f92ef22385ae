//! Supervises the gateway (`mesh_proxy::gateway`) while this node serves routes, and reports its status. A second
//! process of the same program, which gets no routes, serves the readiness port.
//!
//! A gateway stops in three steps: its readiness URL fails until load balancers have noticed, it closes its listeners,
//! and it finishes its requests. The leader keeps the gateway's address for as long as the node reports a status
//! (`allocate/gateway_network.rs` in `mesh_core`).

pub mod confirmation;
pub mod desired;
mod process;

use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_helper::Error;
use mesh_model::engine_info::GatewayStatus;
use mesh_proxy::gateway::client::{Keys, Launch};
use mesh_proxy::gateway::protocol::{Status, Table, Unready, Upstream};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, sleep_until};

use self::desired::DesiredGateway;
use self::process::Process;
use crate::host::node_description::Describer;
use crate::network::node_network::DesiredNetwork;

/// Interval at which a stopping gateway is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the path of the gateway's control socket.
pub fn socket(run_dir: &Path) -> PathBuf {
    run_dir.join("gateway.sock")
}

/// Returns the path of the control socket of the process on the readiness port.
pub fn readiness_socket(run_dir: &Path) -> PathBuf {
    run_dir.join("readiness.sock")
}

/// Waits until a gateway that no agent supervises has finished its requests. Fails if it cannot be ended.
pub async fn drain(run_dir: &Path) -> Result<(), Error> {
    mesh_helper::client::stop(&readiness_socket(run_dir)).await?;
    mesh_helper::client::drain::<Launch>(&socket(run_dir))
        .await?
        .await
}

/// A handle to the node's gateway and readiness port.
pub struct Gateway {
    netns: PathBuf,
    describer: Describer,
    readiness_failure: watch::Receiver<Option<String>>,
    state: Mutex<State>,
}

struct State {
    routes: Process,
    readiness: Process,
    /// The keys that complete a [restored](DesiredGateway::is_restored) or [leaving](DesiredGateway::is_leaving) table.
    keys: Option<Keys>,
    /// Whether the process for the routes had failed when the readiness was last decided.
    had_failed: bool,
    /// Whether the process for the routes is in one of its three last steps.
    is_stopping: bool,
    is_host_shutdown: bool,
}

impl Gateway {
    /// Creates the handle without starting a process. `netns` is the namespace from which the gateway reaches tasks.
    pub fn new(run_dir: &Path, netns: PathBuf, describer: &Describer) -> Self {
        let observer = describer.clone();
        let state = State {
            routes: Process::new(socket(run_dir), move |outcome| report(&observer, outcome)),
            readiness: Process::new(readiness_socket(run_dir), |_| ()),
            keys: None,
            had_failed: false,
            is_stopping: false,
            is_host_shutdown: false,
        };
        let readiness_failure = state.readiness.failure.subscribe();
        Self {
            netns,
            describer: describer.clone(),
            readiness_failure,
            state: state.into(),
        }
    }

    /// Advances the stop of a gateway that `view` does not need. Call this before the dataplane applies `view`.
    pub(crate) async fn prepare(&self, view: &DesiredNetwork) {
        let state = &mut *self.state.lock().await;
        state.is_stopping = match &view.gateway {
            _ if !view.state.has_gateway() => false,
            Some(desired) if !desired.is_leaving => {
                state.is_stopping = false;
                return;
            }
            Some(desired) if state.routes.is_published() => {
                self.publish_routes(state, desired, Some(Unready::GatewayStopping))
                    .await;
                Instant::now() < state.routes.noticed_at || !state.routes.drain().await
            }
            _ => !state.routes.drain().await,
        };
        if !state.is_stopping {
            state.routes.stop().await;
            state.keys = None;
            self.describer.update(|engine| engine.gateway = None);
        }
    }

    /// Waits until both processes serve `view`, or have failed to. A failure is reported instead of delaying the node's
    /// other changes. `is_applied` is whether the dataplane has accepted `view`.
    pub(crate) async fn publish(&self, view: &DesiredNetwork, is_applied: bool) {
        let state = &mut *self.state.lock().await;
        let mut unready = state
            .is_host_shutdown
            .then_some(Unready::ShuttingDown)
            .or(view.readiness.unready)
            .or((!is_applied).then_some(Unready::Network));
        if let Some(desired) = view
            .gateway
            .as_ref()
            .filter(|it| !it.is_leaving && view.state.has_gateway())
        {
            unready = self.publish_routes(state, desired, unready).await;
        }
        state.had_failed = state.routes.failure.borrow().is_some();
        let Some(port) = view.readiness.port else {
            return state.readiness.stop().await;
        };
        let launch = Launch::for_readiness(state.readiness.control.clone(), port);
        let unready = unready.or(state.had_failed.then_some(Unready::GatewayFailed));
        state.readiness.publish(launch, Table::default(), unready).await;
    }

    /// Sends `desired` to the gateway. Returns `unready`, or else the reason why that table cannot serve.
    async fn publish_routes(
        &self,
        state: &mut State,
        desired: &DesiredGateway,
        unready: Option<Unready>,
    ) -> Option<Unready> {
        if !desired.is_restored && !desired.is_leaving {
            state.keys = None;
        } else if state.keys.is_none() {
            state.keys = match Keys::fetch(&state.routes.control).await {
                Ok(keys) => Some(keys),
                Err(Error::Connect { .. }) => Some(Keys::default()),
                // The gateway and its standby have the only keys, so leave both running until a manager responds.
                Err(error) => {
                    report(&self.describer, Err(&error));
                    return unready.or(Some(Unready::GatewayFailed));
                }
            };
        }
        let mut table = state
            .keys
            .as_ref()
            .map_or_else(|| desired.table.clone(), |keys| keys.complete(&desired.table));
        table.settings.awaits_keys = desired.is_restored && table.lacks_keys();
        let unready = unready.or(table.settings.awaits_keys.then_some(Unready::NoKeys));
        let launch = Launch::new(state.routes.control.clone(), desired.ports, self.netns.clone());
        state.routes.publish(launch, table, unready).await;
        unready
    }

    /// Returns when the node's network must be applied again. The call is cancel safe.
    pub(crate) async fn outdated(&self) {
        let state = self.state.lock().await;
        let State {
            had_failed,
            is_stopping,
            ..
        } = *state;
        let mut failure = state.routes.failure.subscribe();
        drop(state);
        if is_stopping {
            sleep(POLL_INTERVAL).await;
        } else {
            drop(failure.wait_for(|it| it.is_some() != had_failed).await);
        }
    }

    /// Makes the readiness URL fail from now on, and waits until the load balancers that check it have noticed.
    pub async fn announce_host_shutdown(&self) {
        let mut state = self.state.lock().await;
        state.is_host_shutdown = true;
        state.routes.withdraw(Unready::ShuttingDown).await;
        state.readiness.withdraw(Unready::ShuttingDown).await;
        let noticed_at = state.routes.noticed_at.max(state.readiness.noticed_at);
        drop(state);
        sleep_until(noticed_at).await;
    }

    /// Returns the tasks of `service` in the table that was last sent to the gateway.
    pub async fn upstream(&self, service: &str) -> Option<Upstream> {
        Some(
            self.state
                .lock()
                .await
                .routes
                .table()?
                .services
                .get(service)?
                .upstream
                .clone(),
        )
    }

    /// Returns a finding for `meshctl doctor` if the readiness port is not served.
    pub fn readiness_problem(&self) -> Option<String> {
        self.readiness_failure
            .borrow()
            .as_ref()
            .map(|reason| format!("cannot serve the readiness port: {reason}"))
    }

    /// Stops both processes permanently when the node leaves the cluster. An error is logged.
    pub async fn close(&self) {
        let mut state = self.state.lock().await;
        state.readiness.close().await;
        state.routes.close().await;
        self.describer.update(|engine| engine.gateway = None);
    }
}

fn report(describer: &Describer, outcome: Result<&Status, &Error>) {
    let status = match outcome.cloned() {
        Ok(Status {
            routes: mut problems,
            certificates,
            ..
        }) => {
            problems.extend(
                certificates
                    .into_iter()
                    .map(|(host, reason)| (format!("certificate {host}"), reason)),
            );
            GatewayStatus::Serving { problems }
        }
        Err(error) => GatewayStatus::Failed(error.to_string()),
    };
    describer.update(|engine| engine.gateway = Some(status));
}
