//! The `Certificates` gRPC service, through which the leader renews node certificates.

use std::time::SystemTime;

use mesh_core::command::record_certificate;
use mesh_core::store::Store;
use mesh_identity::{
    CertificateAuthority, IdentityError, PeerIdentity, RootDigest, TrustBundle, certificate_from_pem,
};
use mesh_model::id::NodeId;
use mesh_model::object::{Cluster, Node};
use mesh_model::spec::Role;
use mesh_raft::Raft;
use mesh_rpc::clock::now;
use mesh_rpc::proto::certificates_server::Certificates;
use mesh_rpc::proto::{RenewRequest, RenewResponse, UsedRequest, UsedResponse};
use tonic::{Request, Response, Status};

use super::transact_status;
use crate::authorize::caller;

/// Issues a PEM certificate for `node` from the signing request `request_pem`. Uses the cluster's current root CA and
/// configured certificate lifetime. Fails if the CA cannot be loaded or the request is invalid.
pub fn sign(
    cluster: &Cluster,
    request_pem: &str,
    node: NodeId,
    role: Role,
    now: SystemTime,
) -> Result<String, Status> {
    let authority = authority(cluster).map_err(|error| Status::internal(error.to_string()))?;
    authority
        .issue(
            request_pem,
            (node, role, cluster.id),
            now,
            cluster.spec.certificate_life,
        )
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Issues a new certificate for `node`, with the role that `store` records for it. Fails if the node is not in the
/// store, the CA cannot be loaded or the request is invalid.
pub fn renew(
    store: &Store,
    node: NodeId,
    request: &RenewRequest,
    now: SystemTime,
) -> Result<RenewResponse, Status> {
    let (cluster, node) = cluster_and_node(store, node)?;
    let certificate = sign(
        cluster,
        &request.certificate_request,
        node.id,
        certificate_role(node),
        now,
    )?;
    tracing::info!(node = %node.id, role = certificate_role(node).as_str(), "renewed node certificate");
    Ok(RenewResponse {
        certificate,
        trust: cluster.trust.clone(),
    })
}

/// Loads the root CA certificate and private key with which the cluster currently signs certificates. Fails if either
/// is invalid or they do not match.
pub fn authority(cluster: &Cluster) -> Result<CertificateAuthority, IdentityError> {
    let trust = TrustBundle::from_pem(&cluster.trust)?;
    let root = trust
        .root(RootDigest(cluster.signer))
        .ok_or(IdentityError::KeyMismatch)?;
    CertificateAuthority::load(root.clone(), cluster.signing_key.expose())
}

/// The server side of the `Certificates` gRPC service.
pub struct CertificatesService {
    pub raft: Raft,
}

#[tonic::async_trait]
impl Certificates for CertificatesService {
    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewResponse>, Status> {
        let caller = caller(&request)?;
        let store = self.read().await?;
        renew(&store, caller.node, request.get_ref(), SystemTime::now()).map(Response::new)
    }

    async fn used(&self, request: Request<UsedRequest>) -> Result<Response<UsedResponse>, Status> {
        let caller = caller(&request)?;
        // Perform a linearizable read first, so that the local store is up to date and contains the calling node.
        self.read().await?;
        let change = |store: &Store| {
            let (cluster, node) = cluster_and_node(store, caller.node)?;
            let issuer = issuer(cluster, node.id, &request.get_ref().certificate)?;
            let transaction = record_certificate(store, node.id, issuer.0, now())
                .map_err(|refusal| Status::failed_precondition(refusal.to_string()))?;
            Ok((!transaction.writes.is_empty()).then_some(transaction))
        };
        self.raft.transact(change).await.map_err(transact_status)?;
        Ok(Response::new(UsedResponse {}))
    }
}

impl CertificatesService {
    /// Performs a linearizable read of the store. Fails if this manager is not the leader or the read cannot be
    /// confirmed.
    async fn read(&self) -> Result<Store, Status> {
        if !self.raft.status().borrow().is_leader() {
            return Err(Status::unavailable("this manager is not the leader"));
        }
        self.raft
            .read()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))
    }
}

fn cluster_and_node(store: &Store, id: NodeId) -> Result<(&Cluster, &Node), Status> {
    let cluster = store
        .cluster()
        .ok_or_else(|| Status::unavailable("this manager has not received the cluster state yet"))?;
    let node = store
        .node(id)
        .ok_or_else(|| Status::permission_denied("the node was removed from the cluster"))?;
    Ok((cluster, node))
}

/// Returns the role for a node's certificate. A demoted node keeps the manager role until it has left Raft, so that its
/// peers still accept its Raft messages.
fn certificate_role(node: &Node) -> Role {
    if node.manager.is_some() {
        Role::Manager
    } else {
        node.spec.role
    }
}

/// Returns the digest of the trusted root that signed the certificate `pem`. Fails if the certificate is untrusted or
/// does not belong to `node`.
fn issuer(cluster: &Cluster, node: NodeId, pem: &str) -> Result<RootDigest, Status> {
    let invalid = |error: IdentityError| Status::invalid_argument(error.to_string());
    let certificate = certificate_from_pem(pem).map_err(invalid)?;
    let peer = PeerIdentity::from_der(&certificate).map_err(invalid)?;
    let trust = TrustBundle::from_pem(&cluster.trust).map_err(|error| Status::internal(error.to_string()))?;
    let issuer = trust.issuer_of(&certificate).map_err(invalid)?;
    issuer
        .filter(|_| peer.node == node && peer.cluster == cluster.id)
        .ok_or_else(|| {
            Status::permission_denied(
                "the certificate does not belong to the calling node or is not trusted by the cluster",
            )
        })
}
