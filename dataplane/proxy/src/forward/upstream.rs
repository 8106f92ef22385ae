//! The description of a service's tasks that meshd sends to both proxies.

use std::collections::BTreeMap;
use std::net::IpAddr;

use mesh_route::RequestOptions;
use minicbor::{Decode, Encode};

/// The tasks of a service, and the rules for sending requests to them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Upstream {
    /// The tasks. Removing a task aborts the requests that are waiting for it.
    #[n(0)]
    pub backends: Vec<Backend>,
    #[n(1)]
    pub method: Method,
    #[n(2)]
    pub canary: Option<Canary>,
    #[n(3)]
    pub requests: RequestOptions,
    /// The time until which a request waits for a task that listens, in `CLOCK_MONOTONIC` nanoseconds.
    #[n(4)]
    pub hold_until: Option<u64>,
}

/// The new version during a canary update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Canary {
    /// The [`Backend::version`] of the new tasks.
    #[n(0)]
    pub version: u64,
    /// The share of the requests that the new tasks receive together.
    #[n(1)]
    pub percent: u8,
}

/// A task that receives requests.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Backend {
    /// The task's name, which is unique in the cluster.
    #[n(0)]
    pub task: String,
    #[n(1)]
    pub address: IpAddr,
    /// The version of the task's spec.
    #[n(2)]
    pub version: u64,
    /// The relative share of requests, which includes the canary's share.
    #[n(3)]
    pub weight: u64,
    #[n(4)]
    pub role: Role,
    /// The ports that an outdated task has instead of those of the current routes, by the route's port.
    #[cbor(n(5), skip_if = "mesh_encoding::is_default")]
    pub former_ports: BTreeMap<u16, u16>,
}

/// The requests that a task receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum Role {
    #[n(0)]
    Preferred,
    /// The task is healthy, but in another zone or on another node. It receives sticky requests and retries.
    #[n(1)]
    Reserve,
    /// The task receives no new requests, and each connection to it closes once it is idle.
    #[n(2)]
    Draining,
}

/// A balancing algorithm.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Method {
    /// The better of two tasks by latency and requests in flight (Mitzenmacher, 2001). Round robin names the first task,
    /// which wins unless the second is clearly better, so equal tasks get equal shares.
    #[default]
    #[n(0)]
    Adaptive,
    /// Smooth weighted round robin, as in nginx.
    #[n(1)]
    RoundRobin,
    /// Round robin among the tasks with the fewest requests in flight.
    #[n(2)]
    LeastRequests,
    /// Weighted rendezvous hashing of the client's address (Schindelhauer and Schomaker, 2005). No task is ejected.
    #[n(3)]
    Affinity,
}
