//! Checks the components of this node for `meshctl status` and `meshctl doctor`. The node service adds the clock, the
//! disk and the traffic (`control/node/service/src/diagnostics.rs`).

mod ipv6;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mesh_agent::helpers::encryption::Sessions;
use mesh_agent::helpers::request_proxy::bypass_advice;
use mesh_api::status::Severity::{Advice, Critical, Warning};
use mesh_api::status::{Problem, ProblemKind as Kind, SubjectKind};
use mesh_api_server::backend::DockerBackend;
use mesh_api_server::observe::paths;
use mesh_manager::jobs::host::Shortfall;
use mesh_model::encryption::Stage;
use mesh_model::engine_info::GatewayStatus;
use mesh_problems::Depth;
use mesh_problems::NodeReport;
use mesh_process::limits::{self, OwnerKind, ReachedLimit};
use mesh_runtime::starvation::{Resource, Shortage};
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::Daemon;
use crate::error::DaemonError;

/// Maximum time for which a hung encryption server delays a report or `node ls`.
const SESSIONS_TIMEOUT: Duration = Duration::from_secs(2);

const READ_LOG: &str = "journalctl -u meshd (on the node)";

impl Daemon {
    /// Returns the stage of cluster-wide encryption that this node has applied.
    pub(super) fn encryption_stage(&self) -> Stage {
        self.inner
            .config
            .describer
            .engine()
            .encryption_stage
            .unwrap_or_default()
    }

    /// Returns the state of the encrypted tunnels, unless the encryption server hangs.
    pub(super) async fn sessions(&self) -> Result<Result<Sessions, Elapsed>, DaemonError> {
        Ok(timeout(SESSIONS_TIMEOUT, self.member()?.encryption().sessions()).await)
    }

    pub(super) async fn report(&self, depth: Depth) -> Result<NodeReport, DaemonError> {
        let (dataplane, member, stage) = (self.dataplane()?, self.member()?, self.encryption_stage());
        let mut problems = if depth == Depth::Active {
            self.test().await?
        } else {
            Vec::new()
        };
        let (dns_limited, proxy, sessions) = tokio::join!(
            self.dns_limited_tasks(),
            member.request_proxy().diagnose(),
            self.sessions()
        );
        let (sessions, failure) = match sessions? {
            Ok(sessions) => {
                let failure = sessions.as_ref().err().map(ToString::to_string);
                (sessions, failure)
            }
            Err(_) => (
                Ok(BTreeMap::new()),
                Some("the encryption server does not respond".to_owned()),
            ),
        };
        if let Some(reason) = failure {
            let affected = if stage.encrypts() {
                "tasks"
            } else {
                "tasks on encrypted networks"
            };
            let cause = format!("{affected} cannot reach other nodes: {reason}");
            problems.push(Problem::new(Kind::Encryption, Critical, cause, READ_LOG));
        }
        let gateway = self.inner.config.describer.engine().gateway;
        let unready = member.gateway().readiness_problem().map(|cause| (None, cause));
        for (entry, cause) in gateway.iter().flat_map(GatewayStatus::findings).chain(unready) {
            let subject = entry.map_or_default(|it| SubjectKind::Route.named(it));
            problems.push(Problem::new(Kind::Gateway, Critical, cause, "meshctl route ls").of(subject));
        }
        problems.extend(match proxy {
            Ok(advice) => advice.map(|cause| Problem::new(Kind::RequestProxy, Advice, cause, READ_LOG)),
            Err(cause) => Some(Problem::new(Kind::RequestProxy, Warning, cause, READ_LOG)),
        });
        let backup = member.backup_state.borrow().problem(Instant::now());
        problems.extend(backup.map(|cause| Problem::new(Kind::Backup, Warning, cause, READ_LOG)));
        for Shortfall {
            is_critical,
            message,
            next,
        } in member.job_host.image_shortfalls()
        {
            let severity = if is_critical { Warning } else { Advice };
            problems.push(Problem::new(Kind::Image, severity, message, next));
        }
        if dns_limited.is_none() {
            let cause = "the DNS server does not respond, so tasks may be unable to resolve external names";
            problems.push(Problem::new(Kind::NodeFault, Warning, cause, READ_LOG));
        }
        problems.extend(
            limits::recent()
                .iter()
                .chain(dns_limited.iter().flatten())
                .map(limit_problem),
        );
        problems.extend(member.agent().starvation.shortage().map(starvation_problem));
        let paths = paths::describe(stage, &dataplane.paths().borrow(), &sessions);
        let mut report = NodeReport {
            problems,
            paths,
            has_probed: depth == Depth::Active,
            ..NodeReport::default()
        };
        if let Some(state) = dataplane.applied_state().filter(|_| depth == Depth::Active) {
            ipv6::check(&state, &mut report).await;
        }
        Ok(report)
    }

    /// Runs the active tests. The dataplane keeps the results of the path checks.
    async fn test(&self) -> Result<Vec<Problem>, DaemonError> {
        let (dataplane, mut problems) = (self.dataplane()?, Vec::new());
        for error in dataplane.restore_host_settings().await {
            let cause = format!("cannot restore a host setting: {error}");
            problems.push(Problem::new(Kind::NodeFault, Warning, cause, READ_LOG));
        }
        if !self.encryption_stage().encrypts() && dataplane.check_paths().await.is_none() {
            let cause = "cannot check network paths: this node uses IPsec, or its network is not set up";
            problems.push(Problem::new(Kind::NetworkPath, Advice, cause, READ_LOG));
        }
        let bypasses = bypass_advice(dataplane).await.into_iter();
        problems
            .extend(bypasses.map(|cause| Problem::new(Kind::RequestProxy, Advice, cause, "meshctl flow ls")));
        let engine = async { self.engine()?.inspect("/info").await }.await;
        if engine.is_some_and(|info| info["LiveRestoreEnabled"] == false) {
            let next = "set \"live-restore\": true in daemon.json";
            problems.push(Problem::new(
                Kind::NodeFault,
                Advice,
                "its tasks stop when Docker restarts",
                next,
            ));
        }
        Ok(problems)
    }
}

/// Describes a starved node. Busy CPUs alone break nothing, so they are advice until a service suffers
/// (`blame_starved_nodes` in `mesh_problems`).
fn starvation_problem(Shortage { resource, main_user }: Shortage) -> Problem {
    let (severity, flag) = match resource {
        Resource::Cpu => (Advice, "--limit-cpu"),
        Resource::Memory => (Warning, "--limit-memory"),
    };
    let (user, next) = match main_user {
        Some(name) => (
            format!("; of its tasks, {name} uses the most"),
            format!("meshctl stats (on the node), then set {flag} or move a service"),
        ),
        None => (String::new(), "top (on the node)".to_owned()),
    };
    Problem::new(
        Kind::NodeStarved,
        severity,
        format!("is starved of {resource}{user}"),
        next,
    )
}

/// Describes a reached limit. A client from outside the cluster harms only itself, and anyone on the internet can be one.
fn limit_problem(limit: &ReachedLimit) -> Problem {
    let severity = match limit.owner_kind {
        OwnerKind::Client => Advice,
        OwnerKind::Member => Warning,
    };
    Problem::new(
        Kind::LimitReached,
        severity,
        limit.to_string(),
        "see docs/concepts/shared-resources.md",
    )
}
