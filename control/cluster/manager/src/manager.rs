//! What a manager runs beside its agent: raft, the leader, and the endpoint for other nodes.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::middleware::from_fn_with_state;
use mesh_core::id::ClusterId;
use mesh_core::leader::Convergence;
use mesh_identity::{IdentityError, ReloadableTls};
use mesh_raft::{Raft, RaftRole};
use mesh_rpc::known_managers::KnownManagers;
use mesh_rpc::listener::{self, IsNodeAddress};
use mesh_rpc::proto::attachments_server::AttachmentsServer;
use mesh_rpc::proto::certificates_server::CertificatesServer;
use mesh_rpc::proto::dispatcher_server::DispatcherServer;
use mesh_rpc::proto::images_server::ImagesServer;
use mesh_rpc::proto::join_server::JoinServer;
use mesh_rpc::proto::managers_server::ManagersServer;
use mesh_rpc::proto::node_requests_server::NodeRequestsServer;
use mesh_rpc::rediscovery::RediscoveryService;
use mesh_rpc::{JOIN_MESSAGE_MAX, MESSAGE_MAX};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::Routes;

use crate::authorize::Gate;
use crate::authorize::layer::authorize;
use crate::convergence::ConvergenceWatch;
use crate::forward::{LeaderClient, pass_on};
use crate::leader;
use crate::leader_finder;
use crate::node_clients::NodeClients;
use crate::rediscovery::LostNodeFinder;
use crate::role_reconciler::{self, JoiningManagers};
use crate::root_rotation;
use crate::rpc_services::attachments::AttachmentsService;
use crate::rpc_services::certificates::CertificatesService;
use crate::rpc_services::dispatcher::DispatcherService;
use crate::rpc_services::images::ImagesService;
use crate::rpc_services::join::JoinService;
use crate::rpc_services::managers::ManagersService;
use crate::rpc_services::node_requests::NodeRequestsService;
use crate::rpc_services::raft::RaftService;
use crate::transport::{LocalManager, PeerTransport, TransportTask};

/// How long sessions may take to end when the manager stops.
const PATIENCE: Duration = Duration::from_secs(2);

/// A running manager.
pub struct Manager {
    raft: Raft,
    convergence: ConvergenceWatch,
    leader_client: LeaderClient,
    node_clients: NodeClients,
    /// Stops the parts, also when the manager is dropped.
    stop: DropGuard,
    /// The leader, the roles, the endpoint: they end in this order.
    parts: [JoinHandle<()>; 3],
    carrying: TransportTask,
}

/// What a manager is made of.
pub struct Parts {
    /// The store.
    pub raft: Raft,
    /// What carries raft's messages.
    pub transport: PeerTransport,
    /// This manager, as its peers are told.
    pub own: LocalManager,
    /// What the node shows and trusts.
    pub tls: ReloadableTls,
    /// Where other nodes connect.
    pub listener: TcpListener,
    /// The way to the manager that leads.
    pub leader_client: LeaderClient,
    /// The API for users, as other managers reach it under [`API_PREFIX`](crate::forward::API_PREFIX).
    pub api: Router,
    /// The cluster.
    pub cluster: ClusterId,
    /// Managers that the node knows.
    pub managers: KnownManagers,
}

/// Says by the store whether a node is at an address.
fn is_node_address(raft: Raft) -> IsNodeAddress {
    Arc::new(move |addr| {
        let addr = addr.to_canonical();
        raft.store().nodes().any(|node| node.status.addr == addr || node.status.data_path_addr == addr)
    })
}

impl Manager {
    /// Starts to lead (when raft says so) and to serve.
    pub fn start(parts: Parts) -> Result<Self, IdentityError> {
        let Parts { raft, transport, own, tls, listener, leader_client, api, cluster, managers: known } =
            parts;
        let stopping = CancellationToken::new();
        let (inbox, leader) = watch::channel(None);
        let (nodes, nodes_seen) = watch::channel(Convergence::default());
        let finder =
            LostNodeFinder { raft: raft.clone(), own: own.addr, tls: tls.clone(), nodes: nodes_seen.clone() };
        let convergence = ConvergenceWatch { leader: leader.clone(), nodes: nodes_seen };
        // What agents say is small, and a worker may say it over many calls at once: tonic's limit of 4 MiB is enough.
        let dispatcher = DispatcherServer::new(DispatcherService { leader, raft: raft.clone() })
            .max_encoding_message_size(MESSAGE_MAX);
        let join =
            JoinServer::new(JoinService { raft: raft.clone() }).max_decoding_message_size(JOIN_MESSAGE_MAX);
        let node_clients = NodeClients::default();
        let entering = JoiningManagers::default();
        let managers = ManagersServer::new(ManagersService::new(raft.clone(), tls.clone(), entering.clone()));
        let messages =
            RaftService::new(own.raft_id, cluster, raft.clone(), transport.clone(), stopping.clone());
        let messages = messages.into_server();
        let client_config = Arc::new(tls.client_config()?);
        let carrying = transport.start(raft.clone(), own, Arc::clone(&client_config));
        let server_config = tls.server_config()?;
        // What only the leader answers.
        let routes = Routes::new(dispatcher)
            .add_service(join)
            .add_service(CertificatesServer::new(CertificatesService { raft: raft.clone() }))
            .add_service(managers)
            .add_service(NodeRequestsServer::new(NodeRequestsService { clients: node_clients.clone() }))
            .add_service(ImagesServer::new(ImagesService::new(Arc::new(raft.clone()), node_clients.clone())))
            .add_service(AttachmentsServer::new(AttachmentsService { raft: raft.clone() }))
            .into_axum_router()
            .layer(from_fn_with_state(leader_client.clone(), pass_on))
            .merge(api);
        let routes = Routes::from(routes)
            .add_service(messages)
            .add_service(RediscoveryService::new(cluster, known).into_server())
            .into_axum_router()
            .layer(from_fn_with_state(Gate::new(cluster, raft.clone()), authorize));
        let is_node = is_node_address(raft.clone());
        let served = listener::serve(listener, server_config, is_node, routes.into(), stopping.clone());
        let endpoint = tokio::spawn(async move {
            if let Err(error) = served.await {
                tracing::error!(%error, "the endpoint for other nodes has ended");
            }
        });
        let roles = tokio::spawn(role_reconciler::run(raft.clone(), own.raft_id, entering, stopping.clone()));
        tokio::spawn(root_rotation::finish_when_due(raft.clone(), stopping.clone()));
        tokio::spawn(finder.run(stopping.clone()));
        tokio::spawn(leader_finder::run(raft.clone(), own.raft_id, client_config, stopping.clone()));
        let leader = tokio::spawn(leader::run(raft.clone(), inbox, nodes, stopping.clone()));
        let stop = stopping.drop_guard();
        Ok(Self {
            raft,
            convergence,
            leader_client,
            node_clients,
            stop,
            parts: [leader, roles, endpoint],
            carrying,
        })
    }

    /// The replicated store.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// What tells whether the nodes have what the store says.
    pub fn convergence(&self) -> &ConvergenceWatch {
        &self.convergence
    }

    /// The way to the manager that leads.
    pub fn leader_client(&self) -> &LeaderClient {
        &self.leader_client
    }

    /// The way to the nodes, while this manager leads.
    pub fn node_clients(&self) -> &NodeClients {
        &self.node_clients
    }

    /// Hands leadership over while this manager can still be reached, then ends the sessions, the endpoint and
    /// raft; what is on disk is complete on return.
    pub async fn stop(self) {
        if self.raft.status().borrow().role == RaftRole::Leader {
            match tokio::time::timeout(PATIENCE, self.raft.transfer_leadership(None)).await {
                Ok(Ok(heir)) => tracing::info!(heir, "leadership was handed over"),
                Ok(Err(error)) => tracing::info!(%error, "leadership was not handed over"),
                Err(_) => tracing::warn!("nobody took leadership over in time"),
            }
        }
        drop(self.stop);
        self.leader_client.close();
        for mut part in self.parts {
            if tokio::time::timeout(PATIENCE, &mut part).await.is_err() {
                part.abort();
            }
        }
        self.raft.shutdown().await;
        drop(self.carrying);
    }
}
