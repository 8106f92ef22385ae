//! Tests of user management and of the TLS listener.

use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use hyper_util::rt::TokioIo;
use mesh_core::store::{Transaction, Write};
use mesh_identity::tls::NodeIdentity;
use mesh_identity::{CertificateAuthority, CertificateRequest, RootCertificate};
use mesh_model::id::NodeId;
use mesh_model::object::Cluster;
use mesh_model::spec::Role;
use mesh_model::time::Timestamp;
use mesh_raft::StoreAccess;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::TEST_TIMEOUT;
use super::docker_node::node;
use super::fake_daemon::Client;
use super::tls_client::{TestUser, listen, request, text};

#[tokio::test]
async fn invalid_or_duplicate_user_is_rejected() {
    let client = Client::manager();
    TestUser::add(&client, "ann", "viewer").await;
    let valid = json!({"Name": "bob", "Role": "admin",
        "CertificateRequest": CertificateRequest::create().unwrap().request_pem});
    for (field, value, status) in [
        ("Name", json!("ann"), 409),
        ("Name", json!("uid:0"), 400),
        ("Role", json!(""), 400),
        ("CertificateRequest", json!("x"), 400),
        ("Expiry", json!(1), 400),
        ("Expiry", json!(u64::MAX), 400),
    ] {
        let mut body = valid.clone();
        body[field] = value;
        assert_eq!(
            client
                .refusal("POST", "/mesh/v1/users", &body.to_string())
                .await
                .0,
            status,
            "{field}"
        );
    }
    assert_eq!(
        client.refusal("DELETE", "/mesh/v1/users/an", "").await,
        (404, "user an not found".to_owned())
    );
    let users = client.get("/mesh/v1/users").await;
    assert_eq!(
        (users.as_array().unwrap().len(), &users[0]["Role"]),
        (1, &json!("viewer"))
    );
}

#[tokio::test]
async fn node_and_user_certificates_are_not_interchangeable() {
    let client = Client::manager();
    let (addr, user) = (
        listen(&client).await,
        TestUser::add(&client, "ann", "admin").await,
    );
    assert!(NodeIdentity::new(&user.certificate, &user.key).is_err());
    let cluster = Cluster::clone(client.replicated.store().cluster().unwrap());
    assert!(!cluster.trust.contains(user.root.trim()));

    let root = RootCertificate::from_pem(&cluster.trust).unwrap();
    let (authority, own) = (
        CertificateAuthority::load(root, cluster.signing_key.expose()),
        CertificateRequest::create(),
    );
    let (own, subject) = (own.unwrap(), (NodeId::from_bits(1), Role::Manager, cluster.id));
    let issued = authority.unwrap().issue(
        &own.request_pem,
        subject,
        SystemTime::now(),
        Duration::from_hours(1),
    );
    for certificate in [issued.unwrap(), String::new()] {
        let other = TestUser {
            certificate,
            key: own.key_pem.clone(),
            root: user.root.clone(),
        };
        assert!(other.send(addr, request("GET /_ping", "")).await.is_err());
    }
}

#[tokio::test]
async fn server_certificate_covers_node_and_configured_names() {
    let client = Client::manager();
    let (addr, user) = (
        listen(&client).await,
        TestUser::add(&client, "ann", "viewer").await,
    );
    for name in ["n1", "192.0.2.11", "127.0.0.1", "mesh.example"] {
        user.handshake(addr, name).await.unwrap();
    }
    assert!(user.handshake(addr, "other.example").await.is_err());
}

#[tokio::test]
async fn removing_last_user_discards_user_ca() {
    let client = Client::manager();
    let (addr, old) = (
        listen(&client).await,
        TestUser::add(&client, "ann", "admin").await,
    );
    old.handshake(addr, "n1").await.unwrap();
    client.ask("DELETE", "/mesh/v1/users/ann", "").await;
    assert!(old.handshake(addr, "n1").await.is_err());
    let new = TestUser::add(&client, "ann", "admin").await;
    assert_ne!(new.root, old.root);
    assert_eq!(
        new.send(addr, request("GET /_ping", "")).await.unwrap().status(),
        200
    );
}

#[tokio::test]
async fn expired_certificate_is_rejected() {
    let client = Client::manager();
    let (addr, user) = (
        listen(&client).await,
        TestUser::add(&client, "ann", "admin").await,
    );
    let mut cluster = Cluster::clone(client.replicated.store().cluster().unwrap());
    cluster
        .users
        .as_mut()
        .unwrap()
        .by_name
        .values_mut()
        .for_each(|user| user.expires_at = Timestamp(1));
    client
        .replicated
        .apply(&Transaction {
            at: Timestamp(1),
            writes: vec![Write::update(cluster.into())],
        })
        .unwrap();
    assert!(
        text(user.send(addr, request("GET /_ping", "")).await.unwrap())
            .await
            .contains("has expired")
    );
}

#[tokio::test]
async fn lagging_manager_rejects_revoked_certificate() {
    let client = Client::manager();
    let (addr, user) = (
        listen(&client).await,
        TestUser::add(&client, "ann", "admin").await,
    );
    let before = client.replicated.store();
    client.ask("DELETE", "/mesh/v1/users/ann", "").await;
    *client.replicated.behind.lock().unwrap() = Some(before);
    assert!(
        text(user.send(addr, request("GET /_ping", "")).await.unwrap())
            .await
            .contains("has been revoked")
    );
}

#[tokio::test]
async fn revocation_closes_only_that_users_streams() {
    let client = node();
    let addr = listen(&client).await;
    let (ann, bob) = (
        TestUser::add(&client, "ann", "admin").await,
        TestUser::add(&client, "bob", "admin").await,
    );
    let attach = async |user: &TestUser| {
        let mut request = request("POST /v1.41/containers/mine/attach", "");
        request
            .headers_mut()
            .insert("connection", "Upgrade".parse().unwrap());
        request.headers_mut().insert("upgrade", "tcp".parse().unwrap());
        TokioIo::new(
            hyper::upgrade::on(user.send(addr, request).await.unwrap())
                .await
                .unwrap(),
        )
    };
    let (mut revoked, mut kept) = (attach(&ann).await, attach(&bob).await);
    let events = ann.send(addr, request("GET /mesh/v1/watch", "")).await.unwrap();
    client.ask("DELETE", "/mesh/v1/users/ann", "").await;

    let ended = async { tokio::join!(revoked.read_u8(), events.into_body().into_data_stream().count()).0 };
    assert!(timeout(TEST_TIMEOUT, ended).await.unwrap().is_err());
    // The fake engine echoes the input only after EOF, so this also checks that the connection can be half-closed.
    kept.write_all(b"hello").await.unwrap();
    kept.shutdown().await.unwrap();
    let mut echoed = String::new();
    kept.read_to_string(&mut echoed).await.unwrap();
    assert_eq!(echoed, "hello");
}

#[tokio::test]
async fn user_at_stream_and_connection_limit_does_not_block_others() {
    let client = Client::manager();
    let addr = listen(&client).await;
    let (ann, bob) = (
        TestUser::add(&client, "ann", "viewer").await,
        TestUser::add(&client, "bob", "viewer").await,
    );
    let mut held = Vec::new();
    for (call, refusal) in [
        ("GET /events", "share of 256"),
        ("GET /_ping", "share of the 512 connections"),
    ] {
        let refused = loop {
            let mut connection = ann.connect(addr).await;
            match connection.send_request(request(call, "")).await.unwrap() {
                response if response.status() == 200 => held.push((connection, response)),
                response => break text(response.map(axum::body::Body::new)).await,
            }
        };
        assert!(
            refused.contains("user ann") && refused.contains(refusal),
            "{refused}"
        );
        assert_eq!(bob.send(addr, request(call, "")).await.unwrap().status(), 200);
    }
}

#[tokio::test]
async fn unauthenticated_connections_time_out_and_do_not_block_users() {
    let client = Client::manager();
    let (addr, user) = (
        listen(&client).await,
        TestUser::add(&client, "ann", "viewer").await,
    );
    let mut idle: Vec<TcpStream> = Vec::new();
    for _ in 0..300 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 66], 0).into()).unwrap();
        idle.push(socket.connect(addr).await.unwrap());
    }
    assert_eq!(
        user.send(addr, request("GET /_ping", "")).await.unwrap().status(),
        200
    );
    assert_eq!(
        idle[0].try_read(&mut [0]).ok(),
        Some(0),
        "the oldest connection should be evicted"
    );
    let limits = mesh_process::limits::recent();
    assert!(
        limits
            .iter()
            .any(|it| it.owner == "client 127.0.0.66" && it.resource.name != "api")
    );
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(11)).await;
    tokio::time::resume();
    assert!(timeout(TEST_TIMEOUT, idle[299].read_u8()).await.unwrap().is_err());
}
