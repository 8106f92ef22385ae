//! Supervises the request proxy (`mesh_proxy::request_proxy`) while a local task can reach a proxied port.

pub mod desired;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_dataplane::desired::{REQUEST_PROXY_PORT, Vni};
use mesh_dataplane::{Dataplane, DataplaneError, ProxyAliases};
use mesh_helper::client::Supervisor;
use mesh_proxy::forward::Upstream;
use mesh_proxy::request_proxy::client::{Launch, connections};
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use self::desired::AliasedTable;
use crate::host::node_description::Describer;
use crate::network::node_network::DesiredNetwork;

/// Maximum time for which a table delays the node's other changes. The supervisor has killed a hung proxy by then.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum time for which requests can finish after the node's last proxied port is gone.
const DRAIN_LIMIT: Duration = Duration::from_mins(5);
/// Interval at which a draining proxy is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between attempts to create the proxy's namespace.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which `meshctl doctor` mentions a past failure.
const RECENT: Duration = Duration::from_hours(1);
/// Maximum number of connections from which [`bypass_advice`] takes names.
const BYPASSES_MAX: usize = 10_000;

/// Returns the path of the proxy's control socket.
pub fn socket(run_dir: &Path) -> PathBuf {
    run_dir.join("request-proxy.sock")
}

/// Returns advice for each pair of caller and service with open connections that bypass the proxy.
pub async fn bypass_advice(dataplane: Arc<Dataplane>) -> BTreeSet<String> {
    let unknown = |error: &dyn Display| {
        [format!(
            "cannot check whether connections bypass the request proxy: {error}"
        )]
        .into()
    };
    let flows = match spawn_blocking(move || dataplane.unproxied_flows(BYPASSES_MAX)).await {
        Ok(Ok(flows)) => flows,
        Ok(Err(error)) => return unknown(&error),
        Err(error) => return unknown(&error),
    };
    let advice = flows.into_iter().filter_map(|flow| {
        let (caller, service) = (flow.path.caller.or(flow.path.caller_task)?, flow.path.service?);
        Some(format!(
            "{caller} has connections to {service} that are not balanced by request, because they were opened \
             without the request proxy: restart {caller} if it never reconnects"
        ))
    });
    advice.collect()
}

/// A handle to the node's request proxy.
pub struct RequestProxy {
    control: PathBuf,
    netns: PathBuf,
    aliases: watch::Receiver<ProxyAliases>,
    supervisor: Supervisor<Launch>,
    reporter: Reporter,
    state: Mutex<State>,
}

struct State {
    phase: Phase,
    /// The latest table, or `None` before the first one.
    table: Option<AliasedTable>,
    /// Whether the supervisor may lack `table`.
    is_pending: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Stopped,
    Serving,
    /// The proxy has no frontends, and may finish its requests until this time.
    Draining(Instant),
    /// The dataplane has failed to set up the proxy's namespace.
    NoNamespace,
    /// The node has left the cluster.
    Closed,
}

impl RequestProxy {
    /// Creates the handle without starting a process.
    pub fn new(run_dir: &Path, dataplane: &Dataplane, describer: &Describer) -> Self {
        let reporter = Reporter {
            describer: describer.clone(),
            health: watch::Sender::default(),
        };
        let (control, observer) = (socket(run_dir), reporter.clone());
        let phase = if control.exists() {
            Phase::Serving
        } else {
            Phase::Stopped
        };
        Self {
            control,
            netns: dataplane.request_proxy_netns(),
            aliases: dataplane.proxy_aliases(),
            supervisor: Supervisor::observed(move |outcome| observer.report(Some(outcome.copied()))),
            reporter,
            state: State {
                phase,
                table: None,
                is_pending: false,
            }
            .into(),
        }
    }

    /// Stops a proxy that has drained, and returns whether the dataplane must provide the proxy's namespace for `view`.
    pub(crate) async fn prepare(&self, view: &DesiredNetwork) -> bool {
        let mut state = self.state.lock().await;
        match state.phase {
            Phase::Closed => {}
            _ if !view.frontends.is_empty() => state.phase = Phase::Serving,
            Phase::Serving => state.phase = Phase::Draining(Instant::now() + DRAIN_LIMIT),
            Phase::Draining(deadline) if Instant::now() < deadline => {}
            Phase::Draining(_) | Phase::NoNamespace => self.stop(&mut state, Phase::Stopped, None).await,
            Phase::Stopped => return false,
        }
        matches!(state.phase, Phase::Serving | Phase::Draining(_))
    }

    /// Waits until the proxy serves `view`. A failed proxy gets no connections, so this call does not wait for its
    /// replacement. `is_applied` is whether the dataplane has accepted `view`.
    pub(crate) async fn publish(&self, view: &DesiredNetwork, is_applied: bool) {
        let mut state = self.state.lock().await;
        // A table without aliases would close all connections of an adopted proxy.
        let has_aliases = is_applied || state.table.is_some();
        if !has_aliases || !matches!(state.phase, Phase::Serving | Phase::Draining(_)) {
            return;
        }
        let (is_first, aliases) = (state.table.is_none(), self.aliases.borrow().clone());
        let has_changed = state.table.get_or_insert_default().update(view, aliases);
        state.is_pending |= is_first || has_changed;
        let limit = if self.has_failed() {
            Duration::ZERO
        } else {
            PUBLISH_TIMEOUT
        };
        let _stays_pending = timeout(limit, self.send(&mut state)).await;
    }

    async fn send(&self, state: &mut State) {
        if let Some(aliased) = state.table.as_ref().filter(|_| state.is_pending) {
            let launch = Launch::new(self.control.clone(), REQUEST_PROXY_PORT, self.netns.clone());
            let _reported = self
                .supervisor
                .publish(launch, Arc::new(aliased.table.clone()))
                .await;
            state.is_pending = false;
        }
    }

    /// Sends a pending table, and returns when the node's network must be applied again. The call is cancel safe.
    pub(crate) async fn outdated(&self) {
        let mut state = self.state.lock().await;
        self.send(&mut state).await;
        let (phase, used) = (state.phase, state.table.as_ref().map(|it| it.aliases.clone()));
        drop(state);
        let mut aliases = self.aliases.clone();
        let changed = async {
            aliases
                .wait_for(|it| used.as_ref().is_some_and(|used| used != it))
                .await
                .is_ok()
        };
        tokio::select! {
            true = changed => {}
            () = self.end_of(phase) => {}
        }
    }

    async fn end_of(&self, phase: Phase) {
        match phase {
            Phase::Draining(deadline) => {
                while Instant::now() < deadline && !self.has_failed() && self.connections().await != Some(0) {
                    sleep(POLL_INTERVAL).await;
                }
                if let Phase::Draining(deadline) = &mut self.state.lock().await.phase {
                    *deadline = Instant::now();
                }
            }
            Phase::NoNamespace => sleep(RETRY_INTERVAL).await,
            Phase::Stopped | Phase::Serving | Phase::Closed => std::future::pending().await,
        }
    }

    async fn connections(&self) -> Option<usize> {
        timeout(QUERY_TIMEOUT, connections(&self.control))
            .await
            .ok()?
            .ok()
    }

    /// Stops the proxy until the dataplane can set up its namespace, and reports `error` as the reason.
    pub(crate) async fn suspend(&self, error: &DataplaneError) {
        tracing::warn!(%error, "cannot set up the request proxy's network namespace; retrying");
        self.stop(&mut *self.state.lock().await, Phase::NoNamespace, Some(error))
            .await;
    }

    /// Stops the proxy permanently when the node leaves the cluster. An error is logged.
    pub async fn close(&self) {
        self.stop(&mut *self.state.lock().await, Phase::Closed, None)
            .await;
    }

    async fn stop(&self, state: &mut State, phase: Phase, cause: Option<&DataplaneError>) {
        if let Err(error) = self.supervisor.stop(self.control.clone()).await {
            tracing::warn!(%error, "failed to stop the request proxy");
        }
        *state = State {
            phase,
            table: None,
            is_pending: false,
        };
        self.reporter.report(cause.map(Err));
    }

    /// Returns the tasks behind `port` of a VIP, or `None` unless a running proxy serves that port.
    pub async fn upstream(&self, vni: Vni, vip: Ipv4Addr, port: u16) -> Option<Upstream> {
        let state = self.state.lock().await;
        let aliased = state
            .table
            .as_ref()
            .filter(|_| self.health().is_up == Some(true))?;
        let alias = aliased.aliases.frontends.get(&(vni, vip, port))?;
        Some(aliased.table.frontends.get(alias)?.upstream.clone())
    }

    fn has_failed(&self) -> bool {
        self.health().is_up == Some(false)
    }

    pub fn health(&self) -> Health {
        self.reporter.health.borrow().clone()
    }

    /// Returns a problem if the proxy is dead or hung, and otherwise advice if the proxy has failed recently.
    pub async fn diagnose(&self) -> Result<Option<String>, String> {
        let is_silent = self.health().is_up == Some(true) && self.connections().await.is_none();
        let Health {
            is_up, last_failure, ..
        } = self.health();
        match (is_up, last_failure) {
            (Some(false), Some((_, reason))) => Err(format!(
                "the request proxy is not running, so new connections are not balanced by request: {reason}"
            )),
            (Some(true), _) if is_silent => {
                Err("the request proxy does not respond; meshd replaces it after 5 seconds".to_owned())
            }
            (Some(true), Some((time, reason))) if time.elapsed() < RECENT => Ok(Some(format!(
                "the request proxy was replaced {} seconds ago after a failure ({reason})",
                time.elapsed().as_secs()
            ))),
            _ => Ok(None),
        }
    }
}

/// The state of the request proxy, as its supervisor has observed it since meshd started.
#[derive(Debug, Clone, Default)]
pub struct Health {
    /// Whether the proxy serves, or `None` if the node needs no proxy.
    pub is_up: Option<bool>,
    /// Number of outages.
    pub failures: u64,
    last_failure: Option<(Instant, String)>,
}

#[derive(Clone)]
struct Reporter {
    describer: Describer,
    health: watch::Sender<Health>,
}

impl Reporter {
    fn report(&self, outcome: Option<Result<(), impl Display>>) {
        let is_up = outcome.as_ref().map(Result::is_ok);
        self.health.send_modify(|health| {
            if let Some(Err(error)) = outcome {
                health.failures += u64::from(health.is_up != is_up);
                health.last_failure = Some((Instant::now(), error.to_string()));
            }
            health.is_up = is_up;
        });
        self.describer.update(|engine| engine.request_proxy = is_up);
    }
}
