//! Starts and stops the background tokio tasks of a manager: the leader's loop, the jobs, the Raft transport and the
//! gRPC endpoint.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use mesh_core::leader::Convergence;
use mesh_identity::{IdentityError, ReloadableTls};
use mesh_model::id::ClusterId;
use mesh_process::essential;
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
use mesh_rpc::proto::volumes_server::VolumesServer;
use mesh_rpc::rediscovery::RediscoveryService;
use mesh_rpc::{JOIN_MESSAGE_MAX, MESSAGE_MAX, priority};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::Routes;

use crate::authorize::Authorizer;
use crate::authorize::layer::authorize;
use crate::convergence::ConvergenceWatch;
use crate::forward::{LeaderClient, forward_to_leader};
use crate::jobs::role_reconciler::JoiningManagers;
use crate::jobs::{self, HostWatch};
use crate::leader;
use crate::leader_finder;
use crate::node_clients::NodeClients;
use crate::rpc_services::attachments::AttachmentsService;
use crate::rpc_services::certificates::CertificatesService;
use crate::rpc_services::dispatcher::DispatcherService;
use crate::rpc_services::images::ImagesService;
use crate::rpc_services::join::{JoinService, require_token};
use crate::rpc_services::managers::ManagersService;
use crate::rpc_services::node_requests::NodeRequestsService;
use crate::rpc_services::raft::RaftService;
use crate::rpc_services::volumes::VolumesService;
use crate::transport::{LocalManager, PeerTransport, TransportTask};

/// Timeout for each shutdown step: the leadership transfer, and the exit of each background tokio task.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// A running manager.
///
/// # Examples
///
/// ```no_run
/// use mesh_manager::manager::{Manager, Parts};
///
/// # async fn run(parts: Parts) -> Result<(), Box<dyn std::error::Error>> {
/// let manager = Manager::start(parts)?;
/// println!("{} nodes", manager.raft().store().nodes().count());
/// manager.stop().await;
/// # Ok(())
/// # }
/// ```
pub struct Manager {
    raft: Raft,
    convergence: ConvergenceWatch,
    leader_client: LeaderClient,
    node_clients: NodeClients,
    /// Guard that cancels the manager's background tokio tasks when it is dropped.
    stop: DropGuard,
    /// Handles of the tokio tasks that run the leader loop, the node role reconciler and the gRPC endpoint. Shutdown
    /// waits for them in this order.
    parts: [JoinHandle<()>; 3],
    transport_task: TransportTask,
}

/// The components that [`Manager::start`] needs.
pub struct Parts {
    /// The replicated store.
    pub raft: Raft,
    /// The transport that `raft` was configured with.
    pub transport: PeerTransport,
    /// This manager's Raft ID and advertised address.
    pub own: LocalManager,
    /// This node's certificate and trusted roots.
    pub tls: ReloadableTls,
    /// The socket on which other nodes connect.
    pub listener: TcpListener,
    /// Whether this is the manager's first start since its machine booted. If it then finds no leader, the other nodes
    /// may be booting too.
    pub has_booted: bool,
    /// The program that publishes the TXT records of DNS-01 challenges.
    pub acme_dns_hook: Option<PathBuf>,
    /// The services of this node that some of the [`jobs`] need.
    pub job_host: HostWatch,
    /// The client that forwards requests to the leader.
    pub leader_client: LeaderClient,
    /// The user-facing HTTP API, served to other managers under [`API_PREFIX`](crate::forward::API_PREFIX).
    pub api: Router,
    pub cluster: ClusterId,
    /// This node's list of known manager addresses. Addresses that the leader announces are added to the list.
    pub managers: KnownManagers,
}

/// Returns a predicate that tests whether an IP address belongs to a node in the store.
fn is_node_address(raft: Raft) -> IsNodeAddress {
    Arc::new(move |addr| {
        let addr = addr.to_canonical();
        raft.store().nodes().any(|node| {
            node.status.addr == addr
                || node.status.data_path_addr == addr
                || node.status.nat_addr == Some(addr)
        })
    })
}

/// Runs an API handler on the daemon's main runtime. The response body is still streamed on the control runtime.
async fn at_normal_priority(request: Request, next: Next) -> Response {
    let response = priority::run_on(priority::normal(), next.run(request)).await;
    response.unwrap_or_else(|| StatusCode::INTERNAL_SERVER_ERROR.into_response())
}

impl Manager {
    /// Starts the gRPC endpoint, the Raft transport and the leader's tasks on the high-priority runtimes (see
    /// [`priority`]). Fails if a TLS configuration cannot be built.
    pub fn start(parts: Parts) -> Result<Self, IdentityError> {
        let Parts {
            has_booted,
            raft,
            transport,
            own,
            tls,
            listener,
            leader_client,
            cluster,
            ..
        } = parts;
        let control = priority::control();
        let _spawn_on_control = control.enter();
        let stopping = CancellationToken::new();
        let (inbox, leader) = watch::channel(None);
        let (nodes, nodes_seen) = watch::channel(Convergence::default());
        let convergence = ConvergenceWatch {
            leader: leader.clone(),
            nodes: nodes_seen,
        };
        // Raise the dispatcher's size limit only for outgoing messages. Incoming messages from agents are small, so
        // they keep tonic's default limit of 4 MiB. A higher limit would let a worker use a lot of memory by sending
        // many large messages at once.
        let dispatcher = DispatcherServer::new(DispatcherService {
            leader,
            raft: raft.clone(),
        })
        .max_encoding_message_size(MESSAGE_MAX);
        let join =
            JoinServer::new(JoinService { raft: raft.clone() }).max_decoding_message_size(JOIN_MESSAGE_MAX);
        let attachments = AttachmentsServer::new(AttachmentsService {
            raft: raft.clone(),
            admission: Arc::default(),
        })
        .max_decoding_message_size(JOIN_MESSAGE_MAX);
        let node_clients = NodeClients::default();
        let entering = JoiningManagers::default();
        let managers = ManagersServer::new(ManagersService::new(raft.clone(), tls.clone(), entering.clone()));
        let messages = RaftService::new(
            own.raft_id,
            cluster,
            raft.clone(),
            transport.clone(),
            stopping.clone(),
        );
        let messages = messages.into_server();
        let client_config = Arc::new(tls.client_config()?);
        let transport_task = transport.start(raft.clone(), own, Arc::clone(&client_config));
        let server_config = tls.server_config()?;
        // Register the gRPC services that only the leader handles. A follower forwards calls to these services to the
        // leader.
        let routes = Routes::new(dispatcher)
            .add_service(join)
            .add_service(CertificatesServer::new(CertificatesService {
                raft: raft.clone(),
            }))
            .add_service(managers)
            .add_service(NodeRequestsServer::new(NodeRequestsService {
                clients: node_clients.clone(),
            }))
            .add_service(ImagesServer::new(ImagesService::new(
                Arc::new(raft.clone()),
                node_clients.clone(),
            )))
            .add_service(attachments)
            .add_service(VolumesServer::new(VolumesService { raft: raft.clone() }))
            .into_axum_router()
            .layer(from_fn_with_state(leader_client.clone(), forward_to_leader))
            .layer(from_fn_with_state(raft.clone(), require_token))
            .merge(parts.api.layer(from_fn(at_normal_priority)));
        let routes = Routes::from(routes)
            .add_service(messages)
            .add_service(RediscoveryService::new(cluster, parts.managers).into_server())
            .into_axum_router()
            .layer(from_fn_with_state(
                Authorizer::new(cluster, raft.clone()),
                authorize,
            ));
        let is_node = is_node_address(raft.clone());
        let served = listener::serve(listener, server_config, is_node, routes.into(), stopping.clone());
        let stopped = jobs::has_stopped(&raft, &stopping);
        let endpoint = essential::spawn_until("gRPC endpoint", stopped.clone(), async move {
            if let Err(error) = served.await {
                tracing::error!(%error, "the manager's gRPC endpoint failed");
            }
        });
        let job_parts = jobs::Parts {
            raft: raft.clone(),
            own,
            tls,
            nodes: node_clients.clone(),
            convergence: convergence.clone(),
            entering,
            acme_dns_hook: parts.acme_dns_hook,
            host: parts.job_host,
        };
        let roles = jobs::start(job_parts, &stopping);
        essential::spawn_until(
            "leader finder",
            stopped.clone(),
            leader_finder::run(raft.clone(), own.raft_id, client_config, stopping.clone()),
        );
        let leader = {
            let runtime = priority::leader();
            let _spawn_on_leader_runtime = runtime.enter();
            essential::spawn_until(
                "leader loop",
                stopped,
                leader::run(raft.clone(), inbox, nodes, has_booted, stopping.clone()),
            )
        };
        let stop = stopping.drop_guard();
        Ok(Self {
            raft,
            convergence,
            leader_client,
            node_clients,
            stop,
            parts: [leader, roles, endpoint],
            transport_task,
        })
    }

    /// Returns the Raft handle, which gives access to the replicated store.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns a handle with which a caller can wait until the nodes have applied the latest changes to the cluster
    /// state.
    pub fn convergence(&self) -> &ConvergenceWatch {
        &self.convergence
    }

    /// Returns the client that forwards requests to the leader.
    pub fn leader_client(&self) -> &LeaderClient {
        &self.leader_client
    }

    /// Returns the RPC clients that this manager uses to send requests to nodes. Nodes keep a connection to this
    /// manager only while it is the leader.
    pub fn node_clients(&self) -> &NodeClients {
        &self.node_clients
    }

    /// Shuts the manager down. If this manager is the leader, it first transfers leadership, while the other managers
    /// can still reach it. It then closes the agent sessions, stops serving requests and stops Raft. The state on disk
    /// is complete when this function returns.
    pub async fn stop(self) {
        if self.raft.status().borrow().role == RaftRole::Leader {
            match tokio::time::timeout(SHUTDOWN_TIMEOUT, self.raft.transfer_leadership(None)).await {
                Ok(Ok(new_leader)) => tracing::info!(new_leader, "transferred leadership"),
                Ok(Err(error)) => tracing::info!(%error, "could not transfer leadership"),
                Err(_) => tracing::warn!("leadership transfer timed out"),
            }
        }
        drop(self.stop);
        self.leader_client.close();
        for mut part in self.parts {
            if tokio::time::timeout(SHUTDOWN_TIMEOUT, &mut part).await.is_err() {
                part.abort();
            }
        }
        self.raft.shutdown().await;
        drop(self.transport_task);
    }
}
