//! How a node finds the cluster again that was away while every manager it knew was replaced: the manager that leads
//! dials each node that has no session, and tells it where managers answer. A manager listens for that all the time; any
//! other node while no manager serves it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::iter;
use mesh_core::id::NodeId;
use mesh_core::leader::Convergence;
use mesh_core::object::{Node, NodeState};
use mesh_core::spec::Role;
use mesh_core::store::Store;
use mesh_identity::ReloadableTls;
use mesh_raft::{Members, Raft};
use mesh_rpc::client::{Liveness, connect_as, tls_error};
use mesh_rpc::error::chain;
use mesh_rpc::known_managers::KnownManagers;
use mesh_rpc::proto::AnnounceManagersRequest;
use mesh_rpc::proto::rediscovery_client::RediscoveryClient;
use rustls::ClientConfig;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::leader::managers;
use crate::leadership::while_leading;

/// The leader looks this often who is missing. A node that was missing twice is gone to.
const ROUND: Duration = Duration::from_secs(2);

/// Nodes that are gone to at the same time.
const AT_ONCE: usize = 16;

/// How long a node may take to answer.
const ANSWER: Duration = Duration::from_secs(3);

/// What the leader goes about with.
pub struct LostNodeFinder {
    /// The store, and whether this manager leads.
    pub raft: Raft,
    /// This manager's own address; other nodes are taken to listen at the same port.
    pub own: SocketAddr,
    /// What it shows and trusts.
    pub tls: ReloadableTls,
    /// Which nodes have sessions.
    pub nodes: watch::Receiver<Convergence>,
}

impl LostNodeFinder {
    /// Looks for lost nodes whenever this manager leads, until raft ends or `stop` is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        while_leading(&self.raft, &stop, || self.look_for_lost()).await;
    }

    async fn look_for_lost(&self) {
        let mut missing = BTreeSet::new();
        loop {
            sleep(ROUND).await;
            let store = self.raft.store();
            let now = missed(&store, &self.nodes.borrow().nodes());
            self.visit(&store, missing.intersection(&now)).await;
            missing = now;
        }
    }

    async fn visit(&self, store: &Store, nodes: impl Iterator<Item = &NodeId>) {
        let request = &AnnounceManagersRequest { managers: managers(store) };
        let visits = nodes.filter_map(|id| store.node(*id)).map(|node| async move {
            let addr = self.place(node);
            match timeout(ANSWER, self.announce(addr, request.clone())).await {
                Ok(Ok(())) => {
                    tracing::info!(node = %node.id, %addr, "a node was told where managers answer");
                }
                Ok(Err(error)) => tracing::debug!(node = %node.id, %addr, error, "a node is missing"),
                Err(_) => tracing::debug!(node = %node.id, %addr, "a node is missing, and does not answer"),
            }
        });
        iter(visits).for_each_concurrent(AT_ONCE, |visit| visit).await;
    }

    /// Where a node may listen.
    fn place(&self, node: &Node) -> SocketAddr {
        let usual = SocketAddr::new(node.status.addr, self.own.port());
        node.manager.as_ref().map_or(usual, |manager| manager.addr)
    }

    async fn announce(&self, addr: SocketAddr, request: AnnounceManagersRequest) -> Result<(), String> {
        let tls = Arc::new(self.tls.client_config().map_err(|error| error.to_string())?);
        let channel = connect(addr, &tls).await.map_err(|error| chain(&error))?;
        let answered = RediscoveryClient::new(channel).announce_managers(request).await;
        answered.map(drop).map_err(|status| status.message().to_owned())
    }
}

/// Nodes that should have a session and have none.
fn missed(store: &Store, served: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let there = store.nodes().filter(|node| node.status.state != NodeState::Disconnected);
    there.map(|node| node.id).filter(|id| !served.contains(id)).collect()
}

/// Connects to a node that may be a manager still by its certificate, or be none.
async fn connect(addr: SocketAddr, tls: &Arc<ClientConfig>) -> Result<Channel, tonic::transport::Error> {
    let connect = |role| connect_as(addr.to_string(), Arc::clone(tls), Liveness::QUICK, role);
    match connect(Role::Manager).await {
        Err(error) if tls_error(&error).is_some() => connect(Role::Worker).await,
        connected => connected,
    }
}

/// Adds the addresses of raft's `members` to the managers that this node knows, but for its own (`own`), until raft ends.
/// A manager that was away finds the others by what its own state says, whatever it had been assigned.
pub async fn learn_members(known: KnownManagers, mut members: watch::Receiver<Members>, own: SocketAddr) {
    let mut met = BTreeSet::from([own]);
    loop {
        let addrs: Vec<SocketAddr> =
            members.borrow_and_update().iter().filter_map(|(_, member)| member.addr).collect();
        // Once each: the cluster may have said meanwhile that one is a manager no longer.
        known.hear(&addrs.into_iter().filter(|addr| met.insert(*addr)).collect::<Vec<_>>());
        if members.changed().await.is_err() {
            return;
        }
    }
}
