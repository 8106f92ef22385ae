//! Tests that every RPC rejects unauthorized callers. The list of RPCs comes from the protobuf descriptors, so new RPCs
//! are covered automatically.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::http;
use http_body_util::{BodyExt, Full};
use mesh_identity::{
    CertificateAuthority, CertificateRequest, JoinToken, MAX_CLOCK_SKEW, ReloadableTls, TrustBundle,
    tls::NodeIdentity,
};
use mesh_manager::authorize::Access;
use mesh_manager::forward::API_PREFIX;
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::spec::Role;
use mesh_rpc::client;
use mesh_rpc::proto::{DESCRIPTORS, JoinRequest, RaftHello, RaftMessages};
use prost::Message;
use tokio::io::AsyncReadExt;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::common::{Cluster, TEST_TIMEOUT, Worker};

/// Path prefix of the RPCs that the leader calls on a node. These RPCs must not be reachable through any listening
/// port.
const NODE_SERVICE: &str = "/mesh.v1.Node/";

/// Returns the gRPC paths of the RPCs that managers serve.
fn calls() -> Vec<String> {
    all_calls()
        .into_iter()
        .filter(|path| !path.starts_with(NODE_SERVICE))
        .collect()
}

/// Returns the gRPC path of every RPC in the protobuf descriptors.
fn all_calls() -> Vec<String> {
    let set = prost_types::FileDescriptorSet::decode(DESCRIPTORS).unwrap();
    let mut calls = Vec::new();
    for file in &set.file {
        for service in &file.service {
            for method in &service.method {
                calls.push(format!(
                    "/{}.{}/{}",
                    file.package(),
                    service.name(),
                    method.name()
                ));
            }
        }
    }
    assert!(calls.len() >= 8, "{calls:?}");
    calls
}

/// Calls the RPC at `path` with one message and returns the gRPC status code. Panics if the call does not finish in
/// time.
async fn code(channel: &Channel, path: &str, message: &[u8]) -> Code {
    let ended = tokio::time::timeout(TEST_TIMEOUT, call(channel, path, message)).await;
    ended.unwrap_or_else(|_| panic!("{path} stayed open instead of being rejected"))
}

/// Sends `message` to the gRPC method at `path` and returns the status code. Returns `Code::Ok` if the call is still
/// open after 500 ms.
async fn code_of_served(channel: &Channel, path: &str, message: &[u8]) -> Code {
    tokio::time::timeout(Duration::from_millis(500), call(channel, path, message))
        .await
        .unwrap_or(Code::Ok)
}

async fn call(channel: &Channel, path: &str, message: &[u8]) -> Code {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let frame = [&[0], length.as_slice(), message].concat();
    let request = http::Request::post(path)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(tonic::body::Body::new(Full::new(frame.into())))
        .unwrap();
    let response = channel.clone().oneshot(request).await.unwrap();
    let (parts, body) = response.into_parts();
    if let Some(status) = Status::from_header_map(&parts.headers) {
        return status.code();
    }
    let trailers = body
        .collect()
        .await
        .unwrap()
        .trailers()
        .cloned()
        .unwrap_or_default();
    Status::from_header_map(&trailers).map_or(Code::Ok, |status| status.code())
}

fn is_refusal(code: Code) -> bool {
    matches!(
        code,
        Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented
    )
}

/// Returns the encoded request that an unauthorized caller sends to the RPC `path`. For the Raft service, this is a
/// hello message. For all other services, it is a join request with a wrong secret.
fn message(path: &str, cluster: &Cluster) -> Vec<u8> {
    if path.starts_with("/mesh.v1.Raft/") {
        let hello = RaftHello {
            from: 7,
            to: 1,
            addr: cluster.addr().to_string(),
        };
        return RaftMessages {
            messages: Vec::new(),
            hello: Some(hello),
        }
        .encode_to_vec();
    }
    let secret = "0".repeat(25);
    JoinRequest {
        secret,
        ..JoinRequest::default()
    }
    .encode_to_vec()
}

/// A caller whose certificate is signed by the cluster's certificate authority.
struct Caller {
    node: NodeId,
    role: Role,
    cluster: ClusterId,
    issued_at: SystemTime,
}

impl Caller {
    fn new(node: NodeId, role: Role, cluster: &Cluster) -> Self {
        Self {
            node,
            role,
            cluster: cluster.id(),
            issued_at: SystemTime::now(),
        }
    }

    async fn connect(&self, cluster: &Cluster) -> Channel {
        let request = CertificateRequest::create().unwrap();
        let subject = (self.node, self.role, self.cluster);
        let validity = Duration::from_hours(2);
        let certificate = cluster
            .authority()
            .issue(&request.request_pem, subject, self.issued_at, validity)
            .unwrap();
        let identity = NodeIdentity::new(&certificate, &request.key_pem).unwrap();
        let tls = ReloadableTls::new(&identity, cluster.trust().clone())
            .unwrap()
            .client_config()
            .unwrap();
        client::connect(cluster.addr().to_string(), Arc::new(tls))
            .await
            .unwrap()
    }
}

/// Calls every RPC over `channel`. `served` lists the access levels that the caller should have. Asserts that RPCs
/// which require one of these levels are accepted, and that all others are rejected.
async fn assert_access(who: &str, channel: &Channel, cluster: &Cluster, served: &[Access]) {
    let api = [format!("{API_PREFIX}/services"), format!("{API_PREFIX}/swarm")];
    for path in calls().into_iter().chain(api) {
        let access = Access::of(&path).unwrap_or_else(|| panic!("{path} has no access rule"));
        let (message, is_served) = (message(&path, cluster), served.contains(&access));
        let code = if is_served {
            code_of_served(channel, &path, &message).await
        } else {
            code(channel, &path, &message).await
        };
        assert_eq!(!is_refusal(code), is_served, "{who} calls {path}: {code:?}");
    }
    for path in [
        "/",
        "/mesh.v1.Join/Other",
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    ] {
        assert_eq!(
            code(channel, path, &[]).await,
            Code::Unimplemented,
            "{who} calls {path}"
        );
    }
    try_node_service(who, channel).await;
}

/// Asserts that the manager behind `channel` returns `Unimplemented` for every RPC of the `Node` gRPC service.
async fn try_node_service(who: &str, channel: &Channel) {
    let calls: Vec<_> = all_calls()
        .into_iter()
        .filter(|path| path.starts_with(NODE_SERVICE))
        .collect();
    assert!(calls.iter().any(|path| path.ends_with("/StartExec")), "{calls:?}");
    for path in calls {
        assert_eq!(Access::of(&path), None, "{path}");
        assert_eq!(
            code(channel, &path, &[]).await,
            Code::Unimplemented,
            "{who} calls {path}"
        );
    }
}

#[test]
fn every_rpc_is_unique_and_has_access_rule() {
    let calls = calls();
    for path in &calls {
        assert!(
            Access::of(path).is_some(),
            "{path} has no access rule in Access::of"
        );
    }
    assert_eq!(calls.iter().collect::<BTreeSet<_>>().len(), calls.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rpcs_require_matching_certificate_and_role() {
    let cluster = Cluster::start().await;
    let anonymous = mesh_identity::tls::joiner_config(cluster.trust().join_token_root(), None).unwrap();
    let anonymous = client::connect(cluster.addr().to_string(), Arc::new(anonymous))
        .await
        .unwrap();
    // The manager must reject every RPC from this client, which has no certificate. The join RPC needs no certificate,
    // but it is rejected too because the test sends an invalid join token.
    assert_access("an unauthenticated client", &anonymous, &cluster, &[]).await;

    let worker = Worker::join(&cluster).await;
    let channel = Caller::new(worker.node(), Role::Worker, &cluster)
        .connect(&cluster)
        .await;
    assert_access("a worker", &channel, &cluster, &[Access::Node]).await;
    // Present a manager certificate for a node that the store lists as a worker, as happens after a demotion. The
    // caller must get only a worker's access.
    let channel = Caller::new(worker.node(), Role::Manager, &cluster)
        .connect(&cluster)
        .await;
    assert_access("a demoted manager", &channel, &cluster, &[Access::Node]).await;
    for role in [Role::Worker, Role::Manager] {
        let channel = Caller::new(NodeId::from_bits(99), role, &cluster)
            .connect(&cluster)
            .await;
        assert_access("a removed node", &channel, &cluster, &[]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rpcs_reject_foreign_and_expired_certificates() {
    let cluster = Cluster::start().await;
    let own = cluster.node();
    let foreign = Caller {
        cluster: ClusterId::from_bits(9),
        ..Caller::new(own, Role::Manager, &cluster)
    };
    assert_access(
        "another cluster's manager",
        &foreign.connect(&cluster).await,
        &cluster,
        &[],
    )
    .await;
    let issued_at = SystemTime::now() - Duration::from_hours(2) - MAX_CLOCK_SKEW - Duration::from_secs(5);
    let expired = Caller {
        issued_at,
        ..Caller::new(own, Role::Manager, &cluster)
    };
    assert_access(
        "a manager with an expired certificate",
        &expired.connect(&cluster).await,
        &cluster,
        &[],
    )
    .await;
    // A valid manager certificate is accepted.
    let manager = Caller::new(own, Role::Manager, &cluster).connect(&cluster).await;
    for path in ["/mesh.v1.Managers/Members", "/mesh.v1.Dispatcher/Session"] {
        let code = code_of_served(&manager, path, &[]).await;
        assert!(!is_refusal(code), "{path}: {code:?}");
    }
    try_node_service("a manager", &manager).await;
    // The TLS handshake fails for a node that uses a different certificate authority.
    let other = CertificateAuthority::create(ClusterId::from_bits(9), SystemTime::now()).unwrap();
    let request = CertificateRequest::create().unwrap();
    let subject = (NodeId::from_bits(3), Role::Manager, ClusterId::from_bits(9));
    let validity = Duration::from_hours(2);
    let certificate = other
        .issue(&request.request_pem, subject, SystemTime::now(), validity)
        .unwrap();
    let untrusted = NodeIdentity::new(&certificate, &request.key_pem).unwrap();
    let tls = ReloadableTls::new(&untrusted, TrustBundle::single(other.root().clone())).unwrap();
    let tls = Arc::new(tls.client_config().unwrap());
    assert!(client::connect(cluster.addr().to_string(), tls).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_loses_session_and_cannot_reconnect() {
    let cluster = Cluster::start().await;
    let worker = Worker::join(&cluster).await;
    let stays = Worker::join(&cluster).await;
    worker.served().await;
    stays.served().await;
    cluster.remove_node(worker.node()).await;
    let error = worker.lost().await;
    assert!(error.contains("was removed"), "{error}");
    let channel = Caller::new(worker.node(), Role::Worker, &cluster)
        .connect(&cluster)
        .await;
    assert_eq!(
        code(&channel, "/mesh.v1.Dispatcher/Session", &[]).await,
        Code::PermissionDenied
    );
    stays.served().await;
}

/// The node tries to join a fake manager whose root certificate does not match the join token. The fake manager records
/// any data that it receives after the TLS handshake.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_sends_nothing_if_root_certificate_does_not_match_token() {
    let (cluster, right) = (ClusterId::from_bits(4), ClusterId::from_bits(5));
    let authority = CertificateAuthority::create(cluster, SystemTime::now()).unwrap();
    let request = CertificateRequest::create().unwrap();
    let subject = (NodeId::from_bits(1), Role::Manager, cluster);
    let certificate = authority
        .issue(
            &request.request_pem,
            subject,
            SystemTime::now(),
            Duration::from_hours(2),
        )
        .unwrap();
    let identity = NodeIdentity::new(&certificate, &request.key_pem).unwrap();
    let tls = ReloadableTls::new(&identity, TrustBundle::single(authority.root().clone())).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls.server_config().unwrap()));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let received = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let mut received = Vec::new();
        if let Ok(mut stream) = acceptor.accept(stream).await {
            // Ignore a read error, which only means that the client disconnected abruptly.
            let _ = stream.read_to_end(&mut received).await;
        }
        received
    });
    let wanted = CertificateAuthority::create(right, SystemTime::now()).unwrap();
    let secret = mesh_identity::TokenSecret::from_random(3);
    let token = JoinToken {
        root: wanted.root().digest(),
        secret,
    };
    let refused = crate::common::join_client(token, addr.to_string(), 11)
        .run(drop)
        .await
        .unwrap_err();
    assert!(
        refused.to_string().contains("does not match fingerprint"),
        "{refused}"
    );
    let received = tokio::time::timeout(TEST_TIMEOUT, received)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(received, Vec::<u8>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_is_audited_with_token_and_stored_name() {
    let cluster = Cluster::start().await;
    let worker = Worker::join(&cluster).await;
    let store = cluster.raft().store();
    let (_, record) = store.audit_after(0).next_back().unwrap();
    assert_eq!(
        [&record.action, &record.kind, &record.user],
        ["join", "node", "token:worker"]
    );
    assert_eq!(record.id, worker.node().to_string());
    assert_eq!(
        record.name,
        store.node(worker.node()).unwrap().description.hostname
    );
    assert!(record.node.starts_with("127."), "{record:?}");
}
