//! Implements the API server's backend traits for the daemon.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use mesh_agent::helpers::proxy_reports;
use mesh_agent::host::image_gc::FetchedImages;
use mesh_agent::network::recorder::TrafficRecorder;
use mesh_api::engine::system::MapUsage;
use mesh_api::mesh::{Counters, DnsQueryRecord, Flow, PeerPath, Vip};
use mesh_api_server::backend::{
    AdminBackend, ClusterBackend, DockerBackend, InitRequest, JoinRequest, JoinTokens, NodeInfo,
    ObserveBackend, RestoreRequest,
};
use mesh_api_server::engine::Engine;
use mesh_api_server::error::ApiError;
use mesh_api_server::observe::metrics::Metrics;
use mesh_api_server::observe::{paths, view};
use mesh_core::store::Store;
use mesh_dataplane::policy::PolicyCount;
use mesh_dns::question::{Explanation, Question};
use mesh_dns::stats::Stats;
use mesh_manager::convergence::ConvergenceStatus;
use mesh_manager::forward::LeaderClient;
use mesh_manager::jobs::monitor::Monitor;
use mesh_manager::node_clients::NodeClients;
use mesh_model::id::{NodeId, TaskId};
use mesh_model::object::{Health, NodeDescription};
use mesh_node_service::network::backends::Frontend;
use mesh_node_service::network::flows::query::FlowQuery;
use mesh_node_service::network::flows::{self, requests};
use mesh_node_service::{ContainerBackend, NetworkBackend, ServiceError};
use mesh_problems::Depth;
use mesh_problems::NodeReport;
use mesh_proxy::forward::Upstream;
use mesh_raft::ForcedCluster;
use mesh_rpc::proto::AttachRequest;
use mesh_runtime::Runtime;
use mesh_runtime::health::log::HealthHistory;
use mesh_runtime::images::Images;
use mesh_runtime::volume::Volumes;
use mesh_standalone::{SharedNetwork, StandaloneContainers};
use mesh_watch::{EventHistory, ReplicatedStore};
use tokio::sync::watch;

use super::Daemon;
use crate::dns_query_stream;
use crate::error::DaemonError;
use crate::manager_lifecycle::ManagerPhase;
use crate::runtime_choice::NodeRuntime;
use crate::state_backups::{BackupKind, LocalBackups};

/// Maximum time for which an API request waits for this node's promotion to complete.
const PROMOTION_WAIT: Duration = Duration::from_secs(3);

#[async_trait]
impl ClusterBackend for Daemon {
    async fn wait_for_promotion(&self) {
        let Ok(mut phase) = self.member().map(|member| member.manager().phase()) else {
            return;
        };
        let settled =
            phase.wait_for(|phase| !matches!(phase, ManagerPhase::Joining { error } if error.is_empty()));
        drop(tokio::time::timeout(PROMOTION_WAIT, settled).await);
    }

    fn manager(&self) -> Result<Arc<dyn ReplicatedStore>, ApiError> {
        Ok(Arc::new(Daemon::manager(self)?))
    }

    fn leader_client(&self) -> Option<LeaderClient> {
        Some(self.serving().ok()?.leader_client)
    }

    fn node_clients(&self) -> Option<NodeClients> {
        Some(self.serving().ok()?.node_clients)
    }

    fn info(&self) -> NodeInfo {
        self.info()
    }
}

#[async_trait]
impl AdminBackend for Daemon {
    async fn init(&self, request: InitRequest) -> Result<NodeId, ApiError> {
        Ok(self.init(request).await?)
    }

    async fn preview_new_cluster(&self) -> Result<ForcedCluster, ApiError> {
        Ok(Daemon::preview_new_cluster(self).await?)
    }

    async fn restore(&self, request: RestoreRequest) -> Result<NodeId, ApiError> {
        Ok(Daemon::restore(self, request).await?)
    }

    async fn save_upgrade_backup(&self, store: Store) -> Result<PathBuf, ApiError> {
        let node = self.member()?.membership().now().node;
        let backups = LocalBackups {
            policy: self.inner.config.backups.clone(),
            node,
        };
        Ok(backups.save(BackupKind::Upgrade, store).await?)
    }

    async fn unlock(&self, key: &str) -> Result<(), ApiError> {
        Ok(Daemon::unlock(self, key).await?)
    }

    async fn rotate_root(&self) -> Result<(), ApiError> {
        Ok(Daemon::rotate_root(self).await?)
    }

    async fn join(&self, request: JoinRequest) -> Result<Vec<String>, ApiError> {
        Ok(self.join(request).await?)
    }

    async fn leave(&self, force: bool) -> Result<(), ApiError> {
        Ok(self.leave(force).await?)
    }

    fn join_tokens(&self) -> Result<JoinTokens, ApiError> {
        Ok(self.join_tokens()?)
    }
}

#[async_trait]
impl DockerBackend for Daemon {
    fn event_history(&self) -> Option<EventHistory> {
        Some(self.serving().ok()?.events)
    }

    fn cgroup_parent(&self) -> String {
        self.inner.config.cgroup_parent.clone()
    }

    fn data_dir(&self) -> PathBuf {
        self.inner.config.data_dir.clone()
    }

    fn description(&self) -> NodeDescription {
        self.inner.config.describer.describe()
    }

    fn engine(&self) -> Option<Engine> {
        (self.node_runtime() == NodeRuntime::Docker).then(|| self.inner.engine.clone())
    }

    async fn attach(&self, wanted: AttachRequest) -> Result<Option<SharedNetwork>, ApiError> {
        match self.member().ok().and_then(|member| member.attachments()) {
            Some(attachments) => Ok(attachments.attach(wanted).await?),
            None => Ok(None),
        }
    }

    fn standalone(&self) -> Result<StandaloneContainers, ApiError> {
        let reason = "standalone containers on this node are managed by its Docker Engine";
        self.member()?.standalone().ok_or(ApiError::NoEngine { reason })
    }

    fn map_usage(&self) -> Option<MapUsage> {
        Some(view::map_usage(&self.dataplane().ok()?.map_usage()))
    }
}

impl ContainerBackend for Daemon {
    fn runtime(&self) -> Result<Arc<dyn Runtime>, ServiceError> {
        Ok(self.member()?.runtime())
    }

    fn health(&self) -> watch::Receiver<BTreeMap<TaskId, Health>> {
        // If this node is not in a cluster, it has no tasks, so return a watch receiver that holds an empty map.
        self.member().map_or_else(
            |_| watch::Sender::default().subscribe(),
            |member| member.agent().outbox.health(),
        )
    }

    fn health_history(&self, task: TaskId) -> HealthHistory {
        self.member()
            .map_or_default(|member| member.agent().outbox.health_history(task))
    }

    fn images(&self) -> Arc<dyn Images> {
        self.node_runtime().config(&self.inner.config).images()
    }

    fn fetched_images(&self) -> FetchedImages {
        FetchedImages::new(&self.inner.state.cluster())
    }

    fn volumes(&self) -> Arc<dyn Volumes> {
        self.node_runtime().config(&self.inner.config).volumes()
    }

    fn refresh_volumes(&self) {
        self.inner.config.describer.refresh_volumes();
    }
}

#[async_trait]
impl ObserveBackend for Daemon {
    async fn wait_converged(
        &self,
        known: u64,
        index: u64,
        timeout: Duration,
    ) -> Result<ConvergenceStatus, ApiError> {
        Ok(self.serving()?.convergence.wait(known, index, timeout).await)
    }

    async fn vips(&self) -> Result<Vec<Vip>, ApiError> {
        let (dataplane, mut ipv6) = (
            self.dataplane()?,
            self.inner.config.describer.engine().ipv6_addresses,
        );
        if dataplane
            .applied_state()
            .is_none_or(|state| state.node.ipv6.is_none())
        {
            ipv6.clear();
        }
        Ok(view::vips(dataplane.vips(), &ipv6, store(self).as_ref()))
    }

    fn monitor(&self) -> Monitor {
        self.member().map_or_default(|member| member.job_host.monitor())
    }

    async fn paths(&self) -> Result<Vec<PeerPath>, ApiError> {
        let (vxlan, sessions) = (self.dataplane()?.paths(), self.sessions().await?);
        let sessions = sessions.map_err(|error| DaemonError::part("encryption server", &error))?;
        Ok(paths::describe(
            self.encryption_stage(),
            &vxlan.borrow(),
            &sessions,
        ))
    }

    async fn counters(&self) -> Result<Counters, ApiError> {
        let seen = self
            .dataplane()?
            .counters()
            .await
            .map_err(|error| dataplane_error(&error))?;
        let names = async { self.dns_server().await.ok()?.stats().await.ok() }.await;
        let dns = names
            .iter()
            .flat_map(Stats::by_name)
            .map(|(name, count)| (name.to_owned(), count));
        Ok(Counters {
            dns: dns.collect(),
            ..view::counters(seen)
        })
    }

    async fn metrics(&self) -> Metrics {
        self.collect_metrics().await
    }

    async fn follow_dns_queries(&self) -> Result<BoxStream<'static, DnsQueryRecord>, ApiError> {
        dns_query_stream::follow(self).await
    }
}

#[async_trait]
impl NetworkBackend for Daemon {
    fn dataplane(&self) -> Result<Arc<mesh_dataplane::Dataplane>, ServiceError> {
        Ok(Daemon::dataplane(self)?)
    }

    fn traffic(&self) -> Result<Option<TrafficRecorder>, ServiceError> {
        Ok(self.member()?.traffic.clone())
    }

    async fn upstream(&self, frontend: &Frontend) -> Option<Upstream> {
        let member = self.member().ok()?;
        match *frontend {
            Frontend::Gateway { ref service } => member.gateway().upstream(service).await,
            Frontend::Address {
                vni,
                address,
                port,
                udp: false,
                ..
            } => member.request_proxy().upstream(vni, address, port).await,
            _ => None,
        }
    }

    async fn flows(&self, query: FlowQuery) -> Result<Vec<Flow>, ServiceError> {
        let (dataplane, has_restarted) = (self.dataplane()?, self.member()?.has_restarted);
        let list = move || flows::list(&dataplane, &query, has_restarted);
        let listed = tokio::task::spawn_blocking(list)
            .await
            .map_err(|error| dataplane_error(&error))?;
        Ok(listed.map_err(|error| dataplane_error(&error))?)
    }

    async fn follow_flows(&self, query: FlowQuery) -> Result<BoxStream<'static, Flow>, ServiceError> {
        if query.requests {
            return Ok(requests::follow(
                &self.dataplane()?,
                &self.inner.config.run_dir,
                query,
            ));
        }
        Ok(flows::follow(&self.dataplane()?, query).await)
    }

    async fn report(&self, depth: Depth) -> Result<NodeReport, ServiceError> {
        Ok(Daemon::report(self, depth).await?)
    }

    async fn policy_counts(&self) -> Result<Vec<PolicyCount>, ServiceError> {
        let mut counts = self
            .dataplane()?
            .policy_counts()
            .map_err(|error| dataplane_error(&error))?;
        let routed = proxy_reports::policy_counts(&self.inner.config.run_dir).await;
        counts.extend(routed.map_err(|error| DaemonError::part("gateway", &error))?);
        Ok(counts)
    }

    fn disk_space(&self) -> Option<(u64, u64)> {
        let disk = nix::sys::statvfs::statvfs(&self.inner.config.data_dir).ok()?;
        Some((
            disk.blocks_available() * disk.fragment_size(),
            disk.blocks() * disk.fragment_size(),
        ))
    }

    async fn explain_dns_query(&self, question: &Question) -> Result<Explanation, ServiceError> {
        let asked = self.dns_server().await?.explain(question).await;
        asked.map_err(|error| DaemonError::part("DNS server", &error).into())
    }

    fn faults(&self) -> Vec<String> {
        self.membership_errors()
    }
}

/// Returns the cluster store, or `None` if this node is not an active manager.
fn store(daemon: &Daemon) -> Option<Store> {
    Daemon::manager(daemon).ok().map(|raft| raft.store())
}

fn dataplane_error(error: &dyn std::error::Error) -> DaemonError {
    DaemonError::part("dataplane", error)
}
