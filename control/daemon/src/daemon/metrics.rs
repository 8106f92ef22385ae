//! Collects the node's Prometheus metrics. `mesh-api-server` adds the cluster metrics and renders them.

use std::time::Duration;

use mesh_agent::helpers::proxy_reports;
use mesh_api_server::backend::LocalState;
use mesh_api_server::observe::metrics::{Metrics, NodeMetrics, RaftMetrics};
use mesh_dataplane::{Counters, MapUsage};
use mesh_model::spec::Role;
use mesh_node_service::NetworkBackend;
use mesh_process::limits::{self, ReachedLimit};
use tokio::time::timeout;

use super::Daemon;
use crate::state_backups::LocalBackups;

/// Timeout for reading the DNS server's statistics. It keeps a stalled server from making the whole scrape time out.
const DNS_STATS_TIMEOUT: Duration = Duration::from_secs(1);

impl Daemon {
    /// Collects the node, dataplane, DNS and Raft metrics, omitting components that are absent or cannot be read. The
    /// API server adds the cluster metrics from the store.
    pub async fn collect_metrics(&self) -> Metrics {
        let dns = async { self.dns_server().await.ok()?.stats().await.ok() };
        let (dataplane, dns, dns_limited, gateway_policy) = tokio::join!(
            self.dataplane_metrics(),
            timeout(DNS_STATS_TIMEOUT, dns),
            self.dns_limited_tasks(),
            proxy_reports::policy_counts(&self.inner.config.run_dir)
        );
        let raft = self.manager().ok().map(|raft| RaftMetrics {
            status: raft.status().borrow().clone(),
            commit_latency: raft.commit_latency(),
        });
        let policy = self
            .dataplane()
            .ok()
            .and_then(|dataplane| dataplane.policy_counts().ok())
            .unwrap_or_default();
        let edges = match self.member().ok().and_then(|member| member.traffic.clone()) {
            Some(recorder) => recorder.read(|recording| recording.totals()).await,
            None => Vec::new(),
        };
        Metrics {
            node: self.node_metrics(),
            dataplane,
            policy,
            gateway_policy: gateway_policy.unwrap_or_default(),
            edges,
            dns: dns.ok().flatten(),
            reached_limits: [limits::recent(), dns_limited.unwrap_or_default()].concat(),
            raft,
            cluster: None,
            check: None,
        }
    }

    /// Returns the tasks that have recently exceeded a DNS limit, or `None` if the DNS server does not respond.
    pub(super) async fn dns_limited_tasks(&self) -> Option<Vec<ReachedLimit>> {
        let tasks = async { self.dns_server().await.ok()?.limited_tasks().await.ok() };
        Some(
            timeout(DNS_STATS_TIMEOUT, tasks)
                .await
                .ok()??
                .into_iter()
                .map(ReachedLimit::from)
                .collect(),
        )
    }

    async fn dataplane_metrics(&self) -> Option<(Counters, MapUsage)> {
        let dataplane = self.dataplane().ok()?;
        Some((dataplane.counters().await.ok()?, dataplane.map_usage()))
    }

    fn node_metrics(&self) -> NodeMetrics {
        let (node, member) = (self.info(), self.member().ok());
        let tasks = member
            .as_ref()
            .map_or_default(|member| member.agent().outbox.task_counts());
        let config = &self.inner.config;
        let backups = node.node.filter(|_| node.role == Some(Role::Manager));
        let backups = backups.map(|node| LocalBackups {
            policy: config.backups.clone(),
            node,
        });
        let proxy = member.as_ref().map(|member| member.request_proxy().health());
        NodeMetrics {
            request_proxy: proxy.and_then(|health| Some((health.is_up?, health.failures))),
            gateway: config.describer.engine().gateway,
            disk: self.disk_space(),
            backed_up_at: backups.map(|backups| backups.newest()),
            is_active: node.state == LocalState::Active,
            is_manager: node.role == Some(Role::Manager),
            ids: node.cluster.zip(node.node),
            certificate_expires_at: member.map(|member| member.tls().own().not_after),
            tasks: tasks.known,
            ended_tasks: tasks.ended,
        }
    }
}
