//! What a scrape tells, before it is text.

use std::collections::BTreeMap;

use mesh_core::id::{ClusterId, NodeId};
use mesh_core::object::{NodeState, Service, TaskState};
use mesh_core::store::Store;
use mesh_dataplane::{Counters, Holdings};
use mesh_dns::stats::Stats;
use mesh_raft::RaftStatus;
use prometheus_client::metrics::histogram::Histogram;

/// Everything that a node measures. Parts that it does not have are `None`.
#[derive(Debug, Default)]
pub struct Figures {
    /// The node itself.
    pub node: NodeFigures,
    /// Its dataplane, while it is in a cluster.
    pub dataplane: Option<(Counters, Holdings)>,
    /// Its DNS server.
    pub dns: Option<Stats>,
    /// Its part in raft, when it is a manager.
    pub raft: Option<RaftFigures>,
    /// The cluster, as a manager's store has it.
    pub cluster: Option<ClusterFigures>,
}

/// A node.
#[derive(Debug, Default)]
pub struct NodeFigures {
    /// It is in a cluster, and nothing keeps it from working.
    pub is_active: bool,
    /// It is a manager.
    pub is_manager: bool,
    /// Its cluster and itself.
    pub ids: Option<(ClusterId, NodeId)>,
    /// End of its certificate's life, in seconds since the Unix epoch.
    pub certificate_ends: Option<i64>,
    /// Its tasks by state, ended ones included.
    pub tasks: BTreeMap<TaskState, u64>,
    /// Tasks that have ended since the daemon began.
    pub ended_tasks: BTreeMap<TaskState, u64>,
}

/// A manager's raft.
#[derive(Debug)]
pub struct RaftFigures {
    /// Role, term, leader and alarm.
    pub status: RaftStatus,
    /// How long transactions take until they are committed, in seconds.
    pub commit_latency: Histogram,
}

/// What a store holds, counted.
#[derive(Debug, Default)]
pub struct ClusterFigures {
    /// The last log entry that it has.
    pub index: u64,
    /// Nodes by state.
    pub nodes: Vec<(&'static str, u64)>,
    /// Services.
    pub services: u64,
    /// Tasks by state, ended ones included.
    pub tasks: BTreeMap<TaskState, u64>,
    /// Running tasks that services lack, by the service's name.
    pub missing_tasks: BTreeMap<String, u64>,
}

/// Swarm's words for the states of a node.
const NODE_STATES: [(NodeState, &str); 4] = [
    (NodeState::Unknown, "unknown"),
    (NodeState::Ready, "ready"),
    (NodeState::Down, "down"),
    (NodeState::Disconnected, "disconnected"),
];

impl ClusterFigures {
    /// Counts what a store holds; `missing_tasks` says how many running tasks a service lacks.
    pub fn new(store: &Store, missing_tasks: impl Fn(&Service) -> u64) -> Self {
        let in_state = |state| store.nodes().filter(|node| node.status.state == state).count() as u64;
        let mut tasks = BTreeMap::new();
        for task in store.tasks() {
            *tasks.entry(task.status.state).or_default() += 1;
        }
        let missing = store.services().map(|service| (service.spec.name.to_string(), missing_tasks(service)));
        Self {
            index: store.index(),
            nodes: NODE_STATES.map(|(state, word)| (word, in_state(state))).into(),
            services: store.services().count() as u64,
            tasks,
            missing_tasks: missing.filter(|(_, missing)| *missing > 0).collect(),
        }
    }
}
