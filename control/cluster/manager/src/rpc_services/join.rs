//! The `Join` service, which checks a join token, adds the node to the cluster and issues its certificate.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::middleware::Next;
use mesh_core::command::{JoinNode, Refusal, join_node, rejoin_node};
use mesh_core::store::{AuditRecord, Object, Store, Transaction, Write};
use mesh_identity::TokenSecret;
use mesh_model::encryption::is_public;
use mesh_model::id::NodeId;
use mesh_model::object::{Cluster, Node, NodeDescription};
use mesh_model::spec::{Availability, NodeSpec, Role};
use mesh_raft::Raft;
use mesh_rpc::clock::now;
use mesh_rpc::proto::join_server::Join;
use mesh_rpc::proto::{JoinRequest, JoinResponse};
use mesh_rpc::{JOIN_MESSAGE_MAX, envelope};
use prost::Message;
use sha2::{Digest, Sha256};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use super::dispatcher::address;
use super::managers::unreachable;
use super::{certificates, transact_status};
use crate::authorize::{Access, Caller};
use crate::leader::managers;

/// Timeout for the leader's test connection to a joining manager.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay before an unknown token is compared with the latest cluster state. The listener limits the number of concurrent
/// calls, so this delay limits the rate at which clients without a token can cause Raft reads.
const UNKNOWN_TOKEN_DELAY: Duration = Duration::from_millis(500);

/// Length of the prefix of a gRPC message, in bytes.
const GRPC_PREFIX: usize = 5;

/// Rejects a `Join` call without a valid token on the manager that receives it. A forwarded call would run on the
/// leader's high-priority threads, and share a connection with the nodes' sessions.
pub async fn require_token(
    State(raft): State<Raft>,
    request: axum::extract::Request,
    next: Next,
) -> axum::response::Response {
    if Access::of(request.uri().path()) != Some(Access::Anyone) {
        return next.run(request).await;
    }
    let (head, body) = request.into_parts();
    match check_token(&raft, body).await {
        Ok(body) => next.run(axum::extract::Request::from_parts(head, body)).await,
        Err(status) => status.into_http(),
    }
}

/// Reads the body of a `Join` call and returns it. Fails unless the body contains a valid token.
async fn check_token(raft: &Raft, body: Body) -> Result<Body, Status> {
    let invalid =
        |error: &dyn std::error::Error| Status::invalid_argument(format!("invalid join request: {error}"));
    let body = to_bytes(body, GRPC_PREFIX + JOIN_MESSAGE_MAX)
        .await
        .map_err(|error| invalid(&error))?;
    let request =
        JoinRequest::decode(body.get(GRPC_PREFIX..).unwrap_or_default()).map_err(|error| invalid(&error))?;
    let check = |store: Store| authenticate_join_token(cluster_of(&store)?, &request.secret);
    if check(raft.store()).is_err() {
        sleep(UNKNOWN_TOKEN_DELAY).await;
        check(read_store(raft).await?)?;
    }
    Ok(body.into())
}

async fn read_store(raft: &Raft) -> Result<Store, Status> {
    raft.read()
        .await
        .map_err(|error| Status::unavailable(error.to_string()))
}

fn cluster_of(store: &Store) -> Result<&Cluster, Status> {
    Ok(store
        .cluster()
        .ok_or_else(|| Status::unavailable("this manager has not received the cluster state yet"))?)
}

/// The server of the `Join` service.
pub struct JoinService {
    pub raft: Raft,
}

#[tonic::async_trait]
impl Join for JoinService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        // A caller that presents a node certificate is rejoining and keeps its node ID. The authorization layer has
        // already rejected the certificates of removed nodes.
        let rejoin = request.extensions().get::<Caller>().map(|caller| caller.node);
        let source = crate::forward::source(&request).map(|source| source.addr);
        let request = request.into_inner();
        let store = read_store(&self.raft).await?;
        let cluster = cluster_of(&store)?;
        let role = authenticate_join_token(cluster, &request.secret)?;
        if role == Role::Manager {
            check_reachable(&request.manager_addr).await?;
        }
        let id = rejoin.unwrap_or_else(|| derive_node_id(&request.certificate_request));
        // A rejoining node may still be a Raft member. Such a node needs a manager certificate until it leaves the Raft
        // group, so issue one even if the node presents the worker join token.
        let votes = store.node(id).is_some_and(|node| node.manager.is_some());
        let certificate_role = if votes { Role::Manager } else { role };
        let certificate = certificates::sign(
            cluster,
            &request.certificate_request,
            id,
            certificate_role,
            SystemTime::now(),
        )?;
        let node = build_join_node(id, role, cluster, &request, source)?;
        self.add(&node, rejoin.is_some()).await?;
        if let Some(other) = node_with_same_hostname(&store, &node) {
            tracing::warn!(node = %id, %other, "two nodes have the same hostname; hostname constraints will match both");
        }
        tracing::info!(node = %id, addr = request.advertise_addr, rejoin = rejoin.is_some(), "node joined the cluster");
        Ok(Response::new(JoinResponse {
            node_id: id.to_string(),
            cluster_id: cluster.id.to_string(),
            certificate,
            trust: cluster.trust.clone(),
            managers: managers(&store),
            cluster_version: cluster.version.into(),
            warnings: plaintext_warning(&store, &node).into_iter().collect(),
        }))
    }
}

impl JoinService {
    async fn add(&self, node: &JoinNode, rejoin: bool) -> Result<(), Status> {
        let reachable = self.raft.reachable_managers().await;
        let change = |store: &Store| {
            let (action, transaction) = if rejoin {
                ("rejoin", rejoin_node(store, node.clone(), &reachable, now()))
            } else {
                ("join", join_node(store, node.clone(), now()))
            };
            Ok(Some(audited(transaction.map_err(refused)?, store, node, action)))
        };
        self.raft.transact(change).await.map_err(transact_status)
    }
}

/// Adds the audit record of a join to `transaction`. The record's user is the token, so that the holder of a token can
/// displace only the records of joins.
fn audited(mut transaction: Transaction, store: &Store, node: &JoinNode, action: &str) -> Transaction {
    // Record the stored host name, because the request can claim the name of another node.
    let written = transaction.writes.iter().find_map(|write| match write {
        Write::Put {
            object: Object::Node(written),
            ..
        } => Some(written),
        _ => None,
    });
    let name = written
        .or_else(|| store.node(node.id))
        .map(|stored| stored.description.hostname.clone());
    transaction.writes.push(Write::Audit(AuditRecord {
        at: transaction.at,
        user: format!("token:{}", node.spec.role.as_str()),
        node: node.source.unwrap_or(node.addr).to_string(),
        action: action.to_owned(),
        kind: "node".to_owned(),
        id: node.id.to_string(),
        name: name.unwrap_or_default(),
        fields: Vec::new(),
    }));
    transaction
}

/// Returns a warning if `node` joins a plaintext cluster from a public address.
fn plaintext_warning(store: &Store, node: &JoinNode) -> Option<String> {
    let public = [node.data_path_addr, node.addr]
        .into_iter()
        .chain(node.source)
        .find(|it| is_public(*it))?;
    (!store.encryption().encrypts()).then(|| {
        format!(
            "this node has the public address {public}, but traffic between nodes is neither encrypted nor \
             authenticated; run `meshctl swarm update --encryption on` on a manager"
        )
    })
}

/// Derives a new node's ID from its certificate request, so that a retry after a lost response gets the same ID.
fn derive_node_id(certificate_request: &str) -> NodeId {
    let digest = Sha256::digest(certificate_request);
    NodeId::from_bits(
        digest
            .iter()
            .take(16)
            .fold(0, |bits, byte| bits << 8 | u128::from(*byte)),
    )
}

// Takes `refusal` by value, so that the function can be passed to `map_err`.
#[allow(clippy::needless_pass_by_value)]
fn refused(refusal: Refusal) -> Status {
    Status::failed_precondition(refusal.to_string())
}

fn build_join_node(
    id: NodeId,
    role: Role,
    cluster: &Cluster,
    request: &JoinRequest,
    source: Option<IpAddr>,
) -> Result<JoinNode, Status> {
    if let Some(versions) = request
        .description
        .as_ref()
        .and_then(|it| NodeDescription::decode_versions(&it.body))
    {
        versions
            .check(cluster.version)
            .map_err(|error| refused(error.into()))?;
    }
    let description: NodeDescription =
        envelope::open("the node's description", request.description.as_ref())?;
    let availability: Availability =
        envelope::open("the node's availability", request.availability.as_ref())?;
    Ok(JoinNode {
        id,
        spec: NodeSpec {
            availability,
            role,
            ..NodeSpec::default()
        },
        description,
        addr: address("advertise address", &request.advertise_addr)?,
        data_path_addr: address("data path address", &request.data_path_addr)?,
        source,
        manager: None,
        issuer: cluster.signer,
    })
}

/// Returns another node that has the same hostname as the joining node, ignoring case.
fn node_with_same_hostname(store: &Store, node: &JoinNode) -> Option<NodeId> {
    let has_same_hostname = |other: &&Arc<Node>| {
        other.id != node.id
            && other
                .description
                .hostname
                .eq_ignore_ascii_case(&node.description.hostname)
    };
    store.nodes().find(has_same_hostname).map(|other| other.id)
}

/// Checks that a joining manager accepts TCP connections at `addr`.
async fn check_reachable(addr: &str) -> Result<(), Status> {
    let refused = |reason: &str| Status::failed_precondition(unreachable(addr, reason));
    if addr.is_empty() {
        return Err(Status::failed_precondition(
            "manager could not be added: it has no listen address for other managers to connect to",
        ));
    }
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(refused(&error.to_string())),
        Err(_) => Err(refused(&format!(
            "timed out after {} s",
            CONNECT_TIMEOUT.as_secs()
        ))),
    }
}

/// Returns the role that a join token's secret grants. Fails if `secret` matches neither the worker token nor the
/// manager token. Both tokens are always compared, so the timing does not reveal which one matched.
fn authenticate_join_token(cluster: &Cluster, secret: &str) -> Result<Role, Status> {
    let given: TokenSecret = secret
        .parse()
        .map_err(|error: mesh_identity::IdentityError| Status::invalid_argument(error.to_string()))?;
    let is = |kept: &str| kept.parse::<TokenSecret>().is_ok_and(|kept| kept.matches(&given));
    match (
        is(cluster.worker_token.expose()),
        is(cluster.manager_token.expose()),
    ) {
        (true, _) => Ok(Role::Worker),
        (_, true) => Ok(Role::Manager),
        _ => Err(Status::permission_denied(
            "A valid join token is necessary to join this cluster",
        )),
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::testing::VirtualCluster;
    use mesh_rpc::proto::Envelope;

    use super::*;

    #[test]
    fn node_of_unsupported_release_is_asked_to_upgrade() {
        // A description of release 0.3.0, which has a map of engine labels and supports the versions 1 to 3.
        let body = b"\x8a\x62n2\x65linux\x66x86_64\x82\x00\x00\xa0\x650.3.0\xa0\x80\x80\x82\x01\x03".to_vec();
        let request = JoinRequest {
            description: Some(Envelope { body }),
            ..JoinRequest::default()
        };
        let store = VirtualCluster::new(1, 1).store;
        let refusal = build_join_node(
            NodeId::from_bits(2),
            Role::Worker,
            store.cluster().unwrap(),
            &request,
            None,
        )
        .unwrap_err();
        assert!(
            refusal
                .message()
                .contains("supports versions 1 to 3; install a newer meshd"),
            "{refusal}"
        );
    }
}
