//! Chooses the task for each request.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};

use mesh_abi::balancing::mix;
use minicbor::{Decode, Encode};

use super::Target;
use super::pool::Task;
use crate::lock;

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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Method {
    /// Smooth weighted round robin, as in nginx.
    #[default]
    RoundRobin,
    /// Round robin among the tasks with the fewest requests in flight.
    LeastRequests,
    /// Weighted rendezvous hashing of the client's address (Schindelhauer and Schomaker, 2005).
    Affinity,
}

/// The tasks of one service. A balancer outlives changes to the service, so that a retry sees the current tasks.
#[derive(Default)]
pub(crate) struct Balancer {
    state: Mutex<State>,
    /// The ports on which any task has responded to a gRPC call.
    pub(super) grpc_ports: Mutex<HashSet<u16>>,
}

#[derive(Default)]
struct State {
    method: Method,
    members: Vec<Member>,
    /// The members, and the removed tasks that still have connections and may return.
    known: HashMap<(String, IpAddr), Weak<Task>>,
}

struct Member {
    task: Arc<Task>,
    role: Role,
    weight: u64,
    /// The round robin's current weight.
    credit: i128,
}

impl Balancer {
    /// Replaces the tasks. A task that stays keeps its connections.
    pub fn update(&self, backends: &[Backend], method: Method) {
        let state = &mut *lock(&self.state);
        let mut removed: HashMap<_, _> =
            state.members.drain(..).map(|it| (Arc::as_ptr(&it.task), it)).collect();
        state.method = method;
        state.known.retain(|_, task| task.strong_count() > 0);
        for backend in backends {
            let known = state.known.entry((backend.task.clone(), backend.address)).or_default();
            let task = known.upgrade().unwrap_or_else(|| Arc::new(Task::new(backend)));
            *known = Arc::downgrade(&task);
            let weight = backend.weight.max(1);
            let kept = removed
                .remove(&Arc::as_ptr(&task))
                .filter(|old| (old.weight, old.role) == (weight, backend.role));
            task.set_role(Some(backend.role));
            state.members.push(Member {
                task,
                role: backend.role,
                weight,
                credit: kept.map_or(0, |old| old.credit),
            });
        }
        for member in removed.values() {
            member.task.set_role(None);
        }
    }

    pub fn close_idle_connections(&self) {
        lock(&self.state).members.iter().for_each(|member| member.task.close_idle_connections());
    }

    /// Returns a task that is not draining and whose ID is not in `tried`.
    pub fn choose(&self, target: Target<'_>, tried: &[u64]) -> Option<Arc<Task>> {
        let State { method, members, .. } = &mut *lock(&self.state);
        let rank = |member: &Member| {
            let load = if *method == Method::LeastRequests { member.task.in_flight() } else { 0 };
            (target.sticky != Some(member.task.id), member.role, load)
        };
        let usable =
            members.iter_mut().filter(|it| it.role != Role::Draining && !tried.contains(&it.task.id));
        let ranked: Vec<_> = usable.map(|member| (rank(member), member)).collect();
        let best = ranked.iter().map(|(rank, _)| *rank).min()?;
        let candidates = ranked.into_iter().filter_map(|(rank, member)| (rank == best).then_some(member));
        let chosen = if *method == Method::Affinity {
            candidates.max_by(|a, b| a.score(target.client).total_cmp(&b.score(target.client)))?
        } else {
            let mut total = 0;
            let credited = candidates.map(|member| {
                total += i128::from(member.weight);
                member.credit += i128::from(member.weight);
                (member.credit, member)
            });
            let (_, chosen) = credited.max_by_key(|(credit, _)| *credit)?;
            chosen.credit -= total;
            chosen
        };
        Some(Arc::clone(&chosen.task))
    }
}

impl Member {
    /// Returns the rendezvous score, which is the same on all nodes.
    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        reason = "hashes need no precision"
    )]
    fn score(&self, client: IpAddr) -> f64 {
        let hash = mix(mix(super::fold(client)) ^ self.task.id as u32);
        self.weight as f64 / -((f64::from(hash) + 0.5) / 2_f64.powi(32)).ln()
    }
}
