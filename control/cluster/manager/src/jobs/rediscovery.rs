//! Reconnects nodes that know no current manager. This happens if all managers are replaced while a node is offline.
//!
//! The leader calls `AnnounceManagers` on each node that has no session, to send it the current manager addresses. The
//! receiving side is `mesh_rpc::rediscovery`. Managers always accept this call. Workers accept it only while they have
//! no session.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::iter;
use mesh_core::leader::Convergence;
use mesh_core::store::Store;
use mesh_identity::ReloadableTls;
use mesh_model::id::NodeId;
use mesh_model::object::{Node, NodeState};
use mesh_model::spec::Role;
use mesh_raft::{Members, Raft};
use mesh_rpc::MANAGEMENT_PORT;
use mesh_rpc::client::{Liveness, connect_as, tls_error};
use mesh_rpc::error::chain;
use mesh_rpc::known_managers::KnownManagers;
use mesh_rpc::proto::AnnounceManagersRequest;
use mesh_rpc::proto::rediscovery_client::RediscoveryClient;
use rustls::ClientConfig;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::driver::Job;
use crate::leader::managers;

/// Interval between checks for nodes without a session. A node is sent the manager addresses if it has no session in
/// two consecutive checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of nodes that are contacted concurrently.
const MAX_CONCURRENT_ANNOUNCEMENTS: usize = 16;

/// Timeout for contacting one node.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);

/// A background job on the leader that sends the manager addresses to nodes whose agent is not connected.
pub(super) struct LostNodeFinder {
    pub raft: Raft,
    /// This manager's address. Workers are assumed to listen on the same port or on the default port.
    pub own: SocketAddr,
    /// This node's certificate and trusted roots.
    pub tls: ReloadableTls,
    /// The leader's view of the nodes, which shows which of them have a session.
    pub nodes: watch::Receiver<Convergence>,
}

impl Job for LostNodeFinder {
    const NAME: &'static str = "lost node finder";

    async fn run(&self) {
        let mut missing = BTreeSet::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            let store = self.raft.store();
            let now = nodes_without_session(&store, &self.nodes.borrow().nodes());
            self.announce_to(&store, missing.intersection(&now)).await;
            missing = now;
        }
    }
}

impl LostNodeFinder {
    async fn announce_to(&self, store: &Store, nodes: impl Iterator<Item = &NodeId>) {
        let request = &AnnounceManagersRequest {
            managers: managers(store),
        };
        let mut targets = Vec::new();
        for node in nodes.filter_map(|id| store.node(*id)) {
            targets.extend(self.listen_addrs(node).into_iter().map(|addr| (node.id, addr)));
        }
        let announcements = targets.into_iter().map(|(node, addr)| async move {
            match timeout(ANNOUNCE_TIMEOUT, self.announce(addr, request.clone())).await {
                Ok(Ok(())) => {
                    tracing::info!(%node, %addr, "sent manager addresses to a disconnected node");
                }
                Ok(Err(error)) => tracing::debug!(%node, %addr, error, "failed to send manager addresses to a disconnected node"),
                Err(_) => tracing::debug!(%node, %addr, "timed out sending manager addresses to a disconnected node"),
            }
        });
        iter(announcements)
            .for_each_concurrent(MAX_CONCURRENT_ANNOUNCEMENTS, |announce_to| announce_to)
            .await;
    }

    /// Returns the addresses at which `node` may be listening.
    fn listen_addrs(&self, node: &Node) -> BTreeSet<SocketAddr> {
        match &node.manager {
            Some(manager) => [manager.addr].into(),
            None => [self.own.port(), MANAGEMENT_PORT]
                .map(|port| SocketAddr::new(node.status.addr, port))
                .into(),
        }
    }

    async fn announce(&self, addr: SocketAddr, request: AnnounceManagersRequest) -> Result<(), String> {
        let tls = Arc::new(self.tls.client_config().map_err(|error| error.to_string())?);
        let channel = connect(addr, &tls).await.map_err(|error| chain(&error))?;
        let response = RediscoveryClient::new(channel).announce_managers(request).await;
        response.map(drop).map_err(|status| status.message().to_owned())
    }
}

/// Returns the nodes that are still in the cluster but have no agent session with the leader.
fn nodes_without_session(store: &Store, served: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let remaining = store
        .nodes()
        .filter(|node| node.status.state != NodeState::Disconnected);
    remaining
        .map(|node| node.id)
        .filter(|id| !served.contains(id))
        .collect()
}

/// Connects to a node that may be a manager or a worker. The first attempt requires a manager certificate. If that
/// attempt fails with a TLS error, a second attempt requires a worker certificate.
async fn connect(addr: SocketAddr, tls: &Arc<ClientConfig>) -> Result<Channel, tonic::transport::Error> {
    let connect = |role| connect_as(addr.to_string(), Arc::clone(tls), Liveness::QUICK, role);
    match connect(Role::Manager).await {
        Err(error) if tls_error(&error).is_some() => connect(Role::Worker).await,
        connected => connected,
    }
}

/// Keeps adding the addresses of the other Raft members to `known`, this node's list of managers. Returns when Raft
/// stops.
///
/// The list that the leader last sent may be stale after this manager has been offline. The Raft membership is a second
/// source of addresses.
pub async fn learn_members(known: KnownManagers, mut members: watch::Receiver<Members>, own: SocketAddr) {
    let mut added = BTreeSet::from([own]);
    loop {
        let addrs: Vec<SocketAddr> = members
            .borrow_and_update()
            .iter()
            .filter_map(|(_, member)| member.addr)
            .collect();
        // Add each Raft member's address to `known` only once. The leader may later remove an address from `known` by
        // sending a new manager list. Adding the address again would undo that removal.
        known.add(
            &addrs
                .into_iter()
                .filter(|addr| added.insert(*addr))
                .collect::<Vec<_>>(),
        );
        if members.changed().await.is_err() {
            return;
        }
    }
}
