//! Tests of the audit trail.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::{HeaderValue, Request};
use mesh_api::engine::event::Event;
use mesh_core::store::{AUDIT_RECORDS_MAX, AuditRecord, Transaction, Write};
use mesh_raft::StoreAccess;
use serde_json::json;
use tower::ServiceExt;

use super::engine::escape;
use super::fake_daemon::Client;
use super::lines::Lines;
use super::tls_client::{TestUser, listen, request};

const WEB: &str = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"mesh/whoami:1"}}}"#;

/// Returns each record as `USER ACTION KIND NAME FIELD…`.
fn trail(client: &Client) -> Vec<String> {
    let store = client.replicated.store();
    let lines = store.audit_after(0).map(|(_, it)| {
        format!(
            "{} {} {} {} {}",
            it.user,
            it.action,
            it.kind,
            it.name,
            it.fields.join(" ")
        )
        .trim()
        .to_owned()
    });
    lines.collect()
}

#[tokio::test]
async fn audit_trail_records_user_and_field_names_without_values() {
    let client = Client::manager();
    let (addr, ann) = (
        listen(&client).await,
        TestUser::add(&client, "ann", "admin").await,
    );
    let send = async |call: &str, body: &str| {
        let mut forged = request(call, body);
        forged
            .headers_mut()
            .insert("mesh-caller", HeaderValue::from_static("bob@n9"));
        ann.send(addr, forged).await.unwrap().status().as_u16()
    };
    let version = async |path: &str| client.get(path).await["Version"]["Index"].clone();
    send("POST /services/create", WEB).await;
    assert_eq!(send("POST /services/create", WEB).await, 409);
    let changed = json!({"Name": "web", "Labels": {"hunter2": "hunter2"},
        "TaskTemplate": {"ContainerSpec": {"Image": "mesh/whoami:1", "Env": ["A=hunter2"]}}});
    send(
        &format!(
            "POST /services/web/update?version={}",
            version("/services/web").await
        ),
        &changed.to_string(),
    )
    .await;
    // An update that changes nothing leaves no record.
    let call = format!(
        "POST /services/web/update?version={}",
        version("/services/web").await
    );
    assert_eq!(send(&call, &changed.to_string()).await, 200);
    send("DELETE /services/web", "").await;
    send("POST /networks/create", r#"{"Name":"back","Driver":"overlay"}"#).await;
    send("DELETE /networks/back", "").await;
    send("POST /secrets/create", r#"{"Name":"key","Data":"aHVudGVyMg=="}"#).await;
    let drain = r#"{"Role":"manager","Availability":"drain"}"#;
    send(
        &format!("POST /nodes/n1/update?version={}", version("/nodes/n1").await),
        drain,
    )
    .await;
    let spec = client.get("/swarm").await["Spec"].to_string();
    send(
        &format!(
            "POST /swarm/update?rotateWorkerToken=1&version={}",
            version("/swarm").await
        ),
        &spec,
    )
    .await;
    client.ask("DELETE", "/mesh/v1/users/ann", "").await;

    assert_eq!(
        trail(&client),
        [
            "unknown create user ann",
            "ann create service web",
            "ann update service web Labels TaskTemplate.ContainerSpec.Env",
            "ann remove service web",
            "ann create network back",
            "ann remove network back",
            "ann create secret key",
            "ann update node n1 Availability",
            "ann update cluster default JoinTokens.Worker",
            "unknown remove user ann",
        ]
    );
}

#[tokio::test]
async fn audit_trail_records_attempts_to_access_data() {
    let client = Client::manager();
    let (addr, ann) = (
        listen(&client).await,
        TestUser::add(&client, "ann", "admin").await,
    );
    for (call, expected) in [
        ("POST /containers/web.1/exec", "ann exec container web.1"),
        (
            "GET /containers/web.1/archive?path=/hunter2",
            "ann copy-from container web.1",
        ),
        (
            "PUT /containers/web.1/archive?path=/hunter2",
            "ann copy-to container web.1",
        ),
        ("GET /containers/web.1/capture", "ann capture container web.1"),
        (
            "POST /mesh/v1/containers/web.1/port-forward?port=80",
            "ann port-forward container web.1:80",
        ),
        (
            "POST /mesh/v1/containers/web.1/debug",
            "ann debug container web.1",
        ),
        // A second connection to the same port adds no record.
        (
            "POST /mesh/v1/containers/web.1/port-forward?port=80",
            "ann debug container web.1",
        ),
        (
            "POST /mesh/v1/containers/web.1/port-forward?port=81",
            "ann port-forward container web.1:81",
        ),
        ("POST /containers/web.1/attach", "ann attach container web.1"),
        ("GET /containers/a%0Ab/export", r"ann export container a\nb"),
        ("POST /commit?container=web.1", "ann commit container web.1"),
        ("POST /mesh/v1/backup", "ann backup cluster default"),
        ("GET /mesh/v1/backup/key", "ann read-key cluster default"),
        ("GET /mesh/v1/volumes/data/archive", "ann backup volume data"),
        ("PUT /mesh/v1/volumes/data/archive", "ann restore volume data"),
    ] {
        ann.send(addr, request(call, "")).await.unwrap();
        assert_eq!(trail(&client).last().unwrap(), expected);
    }
}

#[tokio::test]
async fn only_managers_can_submit_audit_records() {
    let client = Client::manager();
    let record = || {
        let builder = Request::post("/audit-record?action=exec&kind=container&name=web.1");
        builder
            .header("mesh-caller", "ann@n2")
            .body(Body::empty())
            .unwrap()
    };
    assert!(!client.send_request(record()).await.status().is_success());
    client.remote.cluster.clone().oneshot(record()).await.unwrap();
    assert_eq!(trail(&client), ["ann exec container web.1"]);
}

#[tokio::test]
async fn audit_events_are_sent_only_on_request() {
    let client = Client::manager();
    client.post("/services/create", WEB).await;
    let filters = escape(r#"{"type":["audit"],"service":["web"]}"#);
    let mut audit = Lines::open(&client, &format!("/events?since=1&filters={filters}")).await;
    let mut plain = Lines::open(&client, "/events").await;
    client
        .post("/secrets/create", r#"{"Name":"key","Data":"YQ=="}"#)
        .await;
    client.ask("DELETE", "/services/web", "").await;

    for (action, plain_kind) in [("create", "secret"), ("remove", "service")] {
        let event: Event = audit.next().await.unwrap();
        assert_eq!((event.kind.as_str(), event.action.as_str()), ("audit", action));
        assert_eq!(event.actor.attributes["object"], "service");
        assert_eq!(plain.next::<Event>().await.unwrap().kind, plain_kind);
    }
}

#[tokio::test]
async fn flood_of_audit_records_is_reported_and_keeps_changes() {
    let client = Client::manager();
    client.post("/services/create", WEB).await;
    let at = mesh_rpc::clock::now();
    let record = AuditRecord {
        at,
        user: "eve".into(),
        action: "exec".into(),
        ..AuditRecord::default()
    };
    let writes = vec![Write::Audit(record); AUDIT_RECORDS_MAX + 1];
    client.replicated.apply(&Transaction { at, writes }).unwrap();
    client.ask("DELETE", "/services/web", "").await;

    let filters = escape(r#"{"type":["audit"],"service":["web"]}"#);
    let mut audit = Lines::open(&client, &format!("/events?since=1&filters={filters}")).await;
    for (action, records) in [("create", None), ("lost", Some("3")), ("remove", None)] {
        let Event {
            action: found, actor, ..
        } = audit.next().await.unwrap();
        assert_eq!(
            (
                found.as_str(),
                actor.attributes.get("records").map(String::as_str)
            ),
            (action, records)
        );
    }
    assert!(
        mesh_process::limits::recent()
            .iter()
            .any(|limit| limit.owner == "user eve")
    );
}

#[tokio::test]
async fn warning_names_its_request_without_the_query() {
    let client = Client::manager();
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::WARN)
        .with_writer(log.reopen().unwrap());
    // While only one subscriber exists, tracing lets the thread of another test disable a span for all threads.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let _guard = tracing::subscriber::set_default(subscriber.finish());
    let request = || {
        let body = futures_util::stream::once(async {
            tracing::warn!("reading the body");
            Ok::<_, Infallible>(WEB)
        });
        Request::post("/services/create?token=hunter2")
            .body(Body::from_stream(body))
            .unwrap()
    };
    client.send_request(request()).await;
    client.remote.cluster.clone().oneshot(request()).await.unwrap();
    let log = std::fs::read_to_string(log).unwrap();
    assert_eq!(
        log.matches(r#"WARN request{method=POST path="/services/create"}:"#)
            .count(),
        2,
        "{log}"
    );
}
