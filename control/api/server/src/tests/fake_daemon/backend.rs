//! The fake daemon's implementation of the backend traits.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use axum::http::StatusCode;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use mesh_agent::host::image_gc::FetchedImages;
use mesh_api::engine::system::MapUsage;
use mesh_api::mesh::{Counters, DnsQueryRecord, Flow, Vip};
use mesh_core::store::Store;
use mesh_dns::question::{AnswerSource, Explanation, Question};
use mesh_identity::{LockError, UnlockKey};
use mesh_manager::convergence::ConvergenceStatus;
use mesh_manager::forward::LeaderClient;
use mesh_manager::jobs::monitor::Monitor;
use mesh_manager::node_clients::NodeClients;
use mesh_model::id::{ClusterId, NodeId, TaskId};
use mesh_model::object::{Health, NodeDescription};
use mesh_model::spec::Role;
use mesh_node_service::network::backends::Frontend;
use mesh_node_service::network::flows::query::FlowQuery;
use mesh_node_service::{ContainerBackend, NetworkBackend, ServiceError};
use mesh_problems::Depth;
use mesh_problems::NodeReport;
use mesh_raft::{ForcedCluster, LogPosition};
use mesh_rpc::proto::AttachRequest;
use mesh_runtime::Runtime;
use mesh_runtime::health::log::HealthHistory;
use mesh_runtime::images::Images;
use mesh_runtime::native::{NativeConfig, NativeImages, VolumeStore};
use mesh_runtime::volume::Volumes;
use mesh_standalone::{SharedNetwork, StandaloneContainers};
use mesh_watch::EventHistory;
use mesh_watch::ReplicatedStore;
use tokio::sync::{oneshot, watch};

use super::{FakeDaemon, Membership, UNLOCK_KEY, description};
use crate::admin::AdminBackend;
use crate::admin::requests::{InitRequest, JoinRequest, JoinTokens, RestoreRequest};
use crate::cluster::{ClusterBackend, LocalState, NodeInfo};
use crate::docker::DockerBackend;
use crate::docker::engine::Engine;
use crate::error::ApiError;
use crate::observe::ObserveBackend;
use crate::observe::metrics::{Metrics, NodeMetrics};

#[async_trait]
impl ClusterBackend for FakeDaemon {
    async fn wait_for_promotion(&self) {}

    fn manager(&self) -> Result<Arc<dyn ReplicatedStore>, ApiError> {
        match self.membership {
            Membership::Outside => Err(ApiError::NoCluster),
            Membership::Worker => Err(ApiError::NotManager),
            Membership::Manager => Ok(self.replicated.clone()),
            Membership::Locked => Err(LockError::Locked.into()),
        }
    }

    fn leader_client(&self) -> Option<LeaderClient> {
        None
    }

    fn node_clients(&self) -> Option<NodeClients> {
        self.parts.nodes.clone()
    }

    fn info(&self) -> NodeInfo {
        let member = self.membership != Membership::Outside;
        NodeInfo {
            state: match self.membership {
                Membership::Outside => LocalState::Inactive,
                Membership::Locked => LocalState::Locked,
                Membership::Worker | Membership::Manager => LocalState::Active,
            },
            node: member.then(|| NodeId::from_bits(1)),
            cluster: member.then(|| ClusterId::from_bits(9)),
            role: match self.membership {
                Membership::Outside => None,
                Membership::Worker => Some(Role::Worker),
                Membership::Manager | Membership::Locked => Some(Role::Manager),
            },
            addr: member.then(|| [192, 0, 2, 11].into()),
            managers: vec![([192, 0, 2, 11], 2377).into()],
            hostname: description().hostname,
            running_tasks: 0,
        }
    }
}

#[async_trait]
impl AdminBackend for FakeDaemon {
    async fn init(&self, request: InitRequest) -> Result<NodeId, ApiError> {
        match self.membership {
            Membership::Manager if request.force_new_cluster => Ok(NodeId::from_bits(1)),
            Membership::Outside => Ok(NodeId::from_bits(1)),
            Membership::Worker | Membership::Manager | Membership::Locked => {
                Err(unavailable("This node is already part of a swarm."))
            }
        }
    }

    async fn preview_new_cluster(&self) -> Result<ForcedCluster, ApiError> {
        let store = self.manager()?.store();
        let last = LogPosition {
            index: store.index(),
            term: 3,
        };
        let dropped = [(2, Some(([192, 0, 2, 12], 2377).into())), (3, None)].into();
        Ok(ForcedCluster {
            raft_id: 1,
            dropped,
            uncertain: 2,
            last,
            store,
        })
    }

    async fn restore(&self, _request: RestoreRequest) -> Result<NodeId, ApiError> {
        self.init(InitRequest::default()).await
    }

    /// Simulates a full disk by failing while the store has an alarm.
    async fn save_upgrade_backup(&self, store: Store) -> Result<PathBuf, ApiError> {
        match self.replicated.alarm() {
            Some(alarm) => Err(unavailable(&alarm)),
            None => Ok(format!("version-{}.backup", store.cluster_version()).into()),
        }
    }

    async fn unlock(&self, key: &str) -> Result<(), ApiError> {
        match self.membership {
            Membership::Outside => Err(ApiError::NoCluster),
            Membership::Worker => Err(ApiError::NotManager),
            Membership::Manager => Err(LockError::NotLocked.into()),
            Membership::Locked => {
                let key: UnlockKey = key.parse()?;
                let right = UNLOCK_KEY.parse().is_ok_and(|right| key.matches(&right));
                if right {
                    Ok(())
                } else {
                    Err(LockError::WrongKey.into())
                }
            }
        }
    }

    async fn rotate_root(&self) -> Result<(), ApiError> {
        self.rotations.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    async fn join(&self, _request: JoinRequest) -> Result<Vec<String>, ApiError> {
        Err(unavailable("Timeout was reached before node joined."))
    }

    async fn leave(&self, force: bool) -> Result<(), ApiError> {
        if force {
            Ok(())
        } else {
            Err(unavailable("This node is the last manager."))
        }
    }

    fn join_tokens(&self) -> Result<JoinTokens, ApiError> {
        Ok(JoinTokens {
            worker: "SWMTKN-1-root-worker".to_owned(),
            manager: "SWMTKN-1-root-manager".to_owned(),
        })
    }
}

#[async_trait]
impl DockerBackend for FakeDaemon {
    fn event_history(&self) -> Option<EventHistory> {
        Some(self.events.clone())
    }

    fn cgroup_parent(&self) -> String {
        "mesh".to_owned()
    }

    fn data_dir(&self) -> std::path::PathBuf {
        self.data_dir.path().to_owned()
    }

    fn description(&self) -> NodeDescription {
        description()
    }

    fn engine(&self) -> Option<Engine> {
        self.data_dir
            .path()
            .join("docker.sock")
            .exists()
            .then(|| self.engine.clone())
    }

    /// Simulates attaching a container to overlay networks. Returns `None` if any network other than `app` is
    /// requested.
    async fn attach(&self, wanted: AttachRequest) -> Result<Option<SharedNetwork>, ApiError> {
        let is_open = wanted.networks.iter().all(|joined| joined.network == "app");
        Ok(is_open.then(|| SharedNetwork {
            container: "other".to_owned(),
            user: oneshot::channel().0,
        }))
    }

    fn standalone(&self) -> Result<StandaloneContainers, ApiError> {
        Err(ApiError::NoCluster)
    }

    fn map_usage(&self) -> Option<MapUsage> {
        None
    }
}

impl ContainerBackend for FakeDaemon {
    fn runtime(&self) -> Result<Arc<dyn Runtime>, ServiceError> {
        match self.membership {
            Membership::Outside | Membership::Locked => Err(ApiError::NoCluster.into()),
            Membership::Worker | Membership::Manager => Ok(Arc::clone(&self.runtime)),
        }
    }

    fn health(&self) -> watch::Receiver<BTreeMap<TaskId, Health>> {
        self.parts.health.subscribe()
    }

    fn health_history(&self, _: TaskId) -> HealthHistory {
        self.parts.health_log.history()
    }

    fn images(&self) -> Arc<dyn Images> {
        Arc::new(NativeImages::new(self.runtime_config()))
    }

    fn fetched_images(&self) -> FetchedImages {
        FetchedImages::new(self.data_dir.path())
    }

    fn volumes(&self) -> Arc<dyn Volumes> {
        Arc::new(VolumeStore::new(&self.runtime_config()))
    }

    fn refresh_volumes(&self) {}
}

#[async_trait]
impl ObserveBackend for FakeDaemon {
    async fn wait_converged(
        &self,
        known: u64,
        index: u64,
        _: Duration,
    ) -> Result<ConvergenceStatus, ApiError> {
        let waiting = if index > known {
            vec![NodeId::from_bits(1)]
        } else {
            Vec::new()
        };
        Ok(ConvergenceStatus {
            converged: waiting.is_empty(),
            waiting,
        })
    }

    async fn vips(&self) -> Result<Vec<Vip>, ApiError> {
        Ok(Vec::new())
    }

    fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }

    async fn paths(&self) -> Result<Vec<mesh_api::mesh::PeerPath>, ApiError> {
        Ok(Vec::new())
    }

    async fn counters(&self) -> Result<Counters, ApiError> {
        Ok(Counters {
            healed: 1,
            ..Counters::default()
        })
    }

    async fn metrics(&self) -> Metrics {
        let is_manager = self.membership == Membership::Manager;
        Metrics {
            node: NodeMetrics {
                is_manager,
                ..NodeMetrics::default()
            },
            ..Metrics::default()
        }
    }

    async fn follow_dns_queries(&self) -> Result<BoxStream<'static, DnsQueryRecord>, ApiError> {
        let items = futures_util::stream::iter([DnsQueryRecord {
            name: "web.".to_owned(),
            ..DnsQueryRecord::default()
        }]);
        Ok(items.chain(futures_util::stream::pending()).boxed())
    }
}

#[async_trait]
impl NetworkBackend for FakeDaemon {
    fn dataplane(&self) -> Result<Arc<mesh_dataplane::Dataplane>, ServiceError> {
        Err(ApiError::NotManager.into())
    }

    fn traffic(&self) -> Result<Option<mesh_agent::network::recorder::TrafficRecorder>, ServiceError> {
        Ok(None)
    }

    async fn upstream(&self, _: &Frontend) -> Option<mesh_proxy::forward::Upstream> {
        None
    }

    async fn flows(&self, _: FlowQuery) -> Result<Vec<Flow>, ServiceError> {
        Ok(vec![Flow {
            state: "established".to_owned(),
            ..Flow::default()
        }])
    }

    async fn follow_flows(&self, _: FlowQuery) -> Result<BoxStream<'static, Flow>, ServiceError> {
        let items = futures_util::stream::iter([Flow {
            event: "new".to_owned(),
            ..Flow::default()
        }]);
        Ok(items.chain(futures_util::stream::pending()).boxed())
    }

    async fn report(&self, _: Depth) -> Result<NodeReport, ServiceError> {
        Ok(NodeReport::default())
    }

    async fn policy_counts(&self) -> Result<Vec<mesh_policy::PolicyCount>, ServiceError> {
        self.dataplane().map(|_| Vec::new())
    }

    fn disk_space(&self) -> Option<(u64, u64)> {
        None
    }

    async fn explain_dns_query(&self, question: &Question) -> Result<Explanation, ServiceError> {
        Ok(Explanation {
            code: "NXDOMAIN".to_owned(),
            records: Vec::new(),
            source: AnswerSource::Table,
            reason: format!("{} {}", question.name, question.kind),
        })
    }

    fn faults(&self) -> Vec<String> {
        self.membership_errors()
    }
}

impl FakeDaemon {
    fn runtime_config(&self) -> NativeConfig {
        let dir = self.data_dir.path();
        NativeConfig {
            run_dir: dir.join("run"),
            data_dir: dir.join("data"),
            cgroup_prefix: "mesh-api-test".to_owned(),
            oci_runtime: "runc".into(),
            exe: "/proc/self/exe".into(),
            api_socket: dir.join("api.sock"),
        }
    }
}

/// Returns a 503 error with `message`, like the errors that the real daemon returns for init, join and leave requests.
/// The real errors are tested in `meshd::error`.
fn unavailable(message: &str) -> ApiError {
    ApiError::Refused {
        status: StatusCode::SERVICE_UNAVAILABLE,
        message: message.to_owned(),
    }
}
