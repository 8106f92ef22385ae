//! The metric values for one Prometheus scrape, before they are encoded as text.

use std::collections::BTreeMap;

use mesh_core::features::certificates::{State, Status, statuses};
use mesh_core::store::Store;
use mesh_dataplane::{Counters, MapUsage};
use mesh_dns::stats::Stats;
use mesh_manager::jobs::monitor::Check;
use mesh_model::engine_info::GatewayStatus;
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::object::{NodeState, ScheduleStatus, Service, TaskState};
use mesh_process::limits::ReachedLimit;
use mesh_raft::RaftStatus;
use prometheus_client::metrics::histogram::Histogram;

/// All metrics of a node. Sections that do not apply to the node are `None` or empty.
#[derive(Debug, Default)]
pub struct Metrics {
    pub node: NodeMetrics,
    /// The dataplane's counters and the usage of its eBPF maps, if the node is in a cluster.
    pub dataplane: Option<(Counters, MapUsage)>,
    /// The counters of the network policies that the dataplane enforces.
    pub policy: Vec<mesh_policy::PolicyCount>,
    /// The gateway's counters of network policy. They restart independently, so they have their own series.
    pub gateway_policy: Vec<mesh_policy::PolicyCount>,
    /// The totals of the service map's edges, tasks and methods, each in the order of [`mesh_traffic::History::totals`].
    pub edges: Vec<(mesh_traffic::Edge, mesh_traffic::Counts)>,
    /// The DNS server's counters.
    pub dns: Option<Stats>,
    /// The owners that have recently reached their limit of a shared resource.
    pub reached_limits: Vec<ReachedLimit>,
    /// The Raft metrics, if the node is a manager.
    pub raft: Option<RaftMetrics>,
    /// The cluster-wide metrics, if the node is a manager.
    pub cluster: Option<ClusterMetrics>,
    /// The last check for problems, if the node is the leader.
    pub check: Option<Check>,
}

/// The metrics that every node has.
#[derive(Debug, Default)]
pub struct NodeMetrics {
    /// Whether the node is in a cluster and working normally.
    pub is_active: bool,
    pub is_manager: bool,
    /// The IDs of the cluster and of this node.
    pub ids: Option<(ClusterId, NodeId)>,
    /// The expiry time of the node's certificate, in seconds since the Unix epoch.
    pub certificate_expires_at: Option<i64>,
    /// The state of the gateway, if the node should run one.
    pub gateway: Option<GatewayStatus>,
    /// Whether the request proxy serves and how often it has failed, if the node should run one.
    pub request_proxy: Option<(bool, u64)>,
    /// The free and the total size of the file system that holds the data directory, in bytes.
    pub disk: Option<(u64, u64)>,
    /// The time of the newest cluster backup in this manager's backup directory, in seconds since the Unix epoch.
    pub backed_up_at: Option<u64>,
    /// Number of local tasks in each state, including tasks that have ended.
    pub tasks: BTreeMap<TaskState, u64>,
    /// Number of tasks that have ended since the daemon started, by final state.
    pub ended_tasks: BTreeMap<TaskState, u64>,
}

/// The metrics of a manager's Raft instance.
#[derive(Debug)]
pub struct RaftMetrics {
    /// This manager's Raft status, which includes its role, the current term, the leader and any active alarm.
    pub status: RaftStatus,
    /// Time from proposing a transaction to its commit, in seconds.
    pub commit_latency: Histogram,
}

/// Object counts from a manager's store.
#[derive(Debug, Default)]
pub struct ClusterMetrics {
    /// The index of the last applied log entry.
    pub index: u64,
    /// Number of nodes in each state.
    pub nodes: Vec<(&'static str, u64)>,
    /// Number of services.
    pub services: u64,
    /// Number of tasks in each state, including tasks that have ended.
    pub tasks: BTreeMap<TaskState, u64>,
    /// Number of missing tasks by service name, relative to the service's desired task count. Services with no missing
    /// tasks are omitted.
    pub missing_tasks: BTreeMap<String, u64>,
    /// The state of each scheduled job, by service name.
    pub jobs: BTreeMap<String, ScheduleStatus>,
    /// The HTTPS certificates in use, by host. Those with a problem come first, and then the earliest to expire.
    pub certificates: Vec<(String, Status)>,
}

/// Swarm's names for the node states.
const NODE_STATES: [(NodeState, &str); 4] = [
    (NodeState::Unknown, "unknown"),
    (NodeState::Ready, "ready"),
    (NodeState::Down, "down"),
    (NodeState::Disconnected, "disconnected"),
];

impl ClusterMetrics {
    /// Counts the nodes, services and tasks in `store`. The callback `missing_tasks` returns how many more tasks a
    /// service needs to reach its desired count.
    pub fn new(store: &Store, missing_tasks: impl Fn(&Service) -> u64) -> Self {
        let in_state = |state| store.nodes().filter(|node| node.status.state == state).count() as u64;
        let mut tasks = BTreeMap::new();
        for task in store.tasks() {
            *tasks.entry(task.status.state).or_default() += 1;
        }
        let missing = store
            .services()
            .map(|service| (service.spec.name.to_string(), missing_tasks(service)));
        let used = statuses(store, mesh_rpc::clock::now()).filter(|(_, it)| it.state != State::Unused);
        let mut certificates: Vec<_> = used.map(|(host, status)| (host.to_string(), status)).collect();
        certificates.sort_by_key(|(_, it)| (it.problem.is_none(), it.not_after));
        Self {
            certificates,
            jobs: store
                .services()
                .filter_map(|it| Some((it.spec.name.to_string(), *it.schedule.clone()?)))
                .collect(),
            index: store.index(),
            nodes: NODE_STATES.map(|(state, word)| (word, in_state(state))).into(),
            services: store.services().count() as u64,
            tasks,
            missing_tasks: missing.filter(|(_, missing)| *missing > 0).collect(),
        }
    }
}
