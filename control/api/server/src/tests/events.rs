//! Tests of `GET /events`.

use std::time::Duration;

use mesh_api::engine::event::Event;
use mesh_convert::peers::Peers;
use mesh_core::command::create_network;
use mesh_model::spec::{Labels, NetworkSpec};
use mesh_model::time::Timestamp;
use mesh_raft::StoreAccess;
use serde_json::json;

use super::engine::escape;
use super::fake_daemon::{Client, Counter};
use super::lines::Lines;

const WEB: &str = r#"{"Name":"web","Labels":{"tier":"front"},"TaskTemplate":{"ContainerSpec":{"Image":"mesh/whoami:1"}},
    "Mode":{"Replicated":{"Replicas":1}}}"#;

fn filtered(filters: &str) -> String {
    format!("/events?filters={}", escape(filters))
}

async fn next(lines: &mut Lines) -> Event {
    lines.next().await.expect("an event")
}

/// Formats an event as `TYPE ACTION NAME`.
fn describe(event: &Event) -> String {
    format!(
        "{} {} {}",
        event.kind, event.action, event.actor.attributes["name"]
    )
}

async fn scale(client: &Client, replicas: u32) {
    let mut shown = client.get("/services/web").await;
    shown["Spec"]["Mode"]["Replicated"]["Replicas"] = json!(replicas);
    let path = format!("/services/web/update?version={}", shown["Version"]["Index"]);
    client.post(&path, &shown["Spec"].to_string()).await;
}

#[tokio::test]
async fn events_are_emitted_when_service_is_created_updated_or_removed() {
    let client = Client::manager();
    let mut lines = Lines::open(&client, "/v1.50/events").await;
    let id = client.post("/services/create", WEB).await["ID"].clone();
    let made = next(&mut lines).await;
    assert_eq!(describe(&made), "service create web");
    assert_eq!((json!(made.actor.id), made.scope.as_str()), (id, "swarm"));
    assert_eq!(made.time, made.time_nano / 1_000_000_000);
    assert!(made.time > 1_700_000_000);
    scale(&client, 4).await;
    let scaled = next(&mut lines).await;
    assert_eq!(
        json!(scaled.actor.attributes),
        json!({"name": "web", "replicas.old": "1", "replicas.new": "4"})
    );
    client.ask("DELETE", "/services/web", "").await;
    assert_eq!(describe(&next(&mut lines).await), "service remove web");
}

#[tokio::test]
async fn node_update_event_has_old_and_new_values() {
    let client = Client::manager();
    let mut lines = Lines::open(&client, &filtered(r#"{"type":["node"]}"#)).await;
    let node = client.get("/nodes/n1").await;
    client.post("/services/create", WEB).await;
    let path = format!("/nodes/n1/update?version={}", node["Version"]["Index"]);
    client
        .post(&path, r#"{"Role":"manager","Availability":"drain"}"#)
        .await;
    let received = next(&mut lines).await;
    assert_eq!(describe(&received), "node update n1");
    assert_eq!(received.actor.attributes["availability.old"], "active");
    assert_eq!(received.actor.attributes["availability.new"], "drain");
}

#[tokio::test]
async fn leader_change_is_not_reported_twice() {
    let client = Client::manager();
    let mut lines = Lines::open(&client, "/events").await;
    // Move leadership to another manager and back. Before each new leader is elected, the cluster briefly has no
    // leader.
    for leader in [2, 1] {
        client.replicated.peers.send_replace(Peers::default());
        tokio::task::yield_now().await;
        let is_local_leader = leader == 1;
        client.replicated.peers.send_replace(Peers {
            leader: Some(leader),
            is_local_leader,
            ..Peers::default()
        });
        assert_eq!(
            next(&mut lines).await.actor.attributes["leader.new"],
            is_local_leader.to_string()
        );
    }
    client.post("/services/create", WEB).await;
    assert_eq!(describe(&next(&mut lines).await), "service create web");
}

#[tokio::test]
async fn events_are_filtered_and_invalid_parameters_are_rejected() {
    let client = Client::manager();
    let mut lines = Lines::open(
        &client,
        &filtered(r#"{"label":["tier=back"],"event":["create"]}"#),
    )
    .await;
    client.post("/services/create", WEB).await;
    client
        .post(
            "/services/create",
            &WEB.replace("web", "db").replace("front", "back"),
        )
        .await;
    assert_eq!(describe(&next(&mut lines).await), "service create db");
    for (query, message) in [
        ("filters=%7B%22bad%22%3A%5B%22x%22%5D%7D", "Invalid filter 'bad'"),
        (
            "since=soon",
            "invalid value for since: \"soon\" is not a Unix timestamp in seconds",
        ),
        (
            "until=1.5s",
            "invalid value for until: \"1.5s\" is not a Unix timestamp in seconds",
        ),
        (
            "since=10&until=5",
            "invalid value for until: must not be earlier than the `since` time",
        ),
    ] {
        let refusal = client.refusal("GET", &format!("/events?{query}"), "").await;
        assert_eq!(refusal, (400, message.to_owned()));
    }
}

#[tokio::test]
async fn event_stream_is_bounded_by_since_and_until_parameters() {
    let client = Client::manager();
    client.post("/services/create", WEB).await;
    scale(&client, 2).await;
    // Request only the events up to just after the creation of the fake cluster (Unix time 1700000000). This excludes
    // the events of the service, which was created at the current time.
    let mut lines = Lines::open(&client, "/events?since=0&until=1700000001.5").await;
    let mut received = Vec::new();
    while let Some(event) = lines.next::<Event>().await {
        received.push(describe(&event));
    }
    received.sort_unstable();
    assert_eq!(
        received,
        ["network create ingress", "node create n1"],
        "the stream should end after the events before `until`"
    );
    let mut lines = Lines::open(&client, "/events?since=1700000001").await;
    assert_eq!(describe(&next(&mut lines).await), "service create web");
    assert_eq!(describe(&next(&mut lines).await), "service update web");
}

#[tokio::test]
async fn event_history_includes_removals_and_intermediate_changes() {
    let client = Client::manager();
    client.post("/services/create", WEB).await;
    scale(&client, 2).await;
    client
        .post(
            "/services/web/update?version=3",
            &WEB.replace("whoami:1", "whoami:2"),
        )
        .await;
    client.ask("DELETE", "/services/web", "").await;
    let mut lines = Lines::open(&client, "/events?since=1700000001").await;
    assert_eq!(describe(&next(&mut lines).await), "service create web");
    assert_eq!(next(&mut lines).await.actor.attributes["replicas.new"], "2");
    assert_eq!(
        next(&mut lines).await.actor.attributes["updatestate.new"],
        "updating"
    );
    assert_eq!(describe(&next(&mut lines).await), "service remove web");
}

#[tokio::test]
async fn removal_has_same_timestamp_live_and_in_history() {
    let client = Client::manager();
    client.post("/services/create", WEB).await;
    let mut live = Lines::open(&client, "/events").await;
    client.ask("DELETE", "/services/web", "").await;
    let removal = next(&mut live).await;
    let mut past = Lines::open(&client, "/events?since=1700000001").await;
    assert_eq!(describe(&next(&mut past).await), "service create web");
    assert_eq!(next(&mut past).await.time_nano, removal.time_nano);
}

#[tokio::test]
async fn slow_client_gets_each_create_event_once() {
    let client = Client::manager();
    let mut lines = Lines::open(&client, "/events").await;
    let before = client.replicated.store().services().count();
    // Simulate a slow client by creating many services without reading the event stream. The events overflow both the
    // store's notification channel and the HTTP response queue.
    for number in 0..200 {
        client
            .post("/services/create", &WEB.replace("web", &format!("s{number}")))
            .await;
    }
    let mut made = std::collections::BTreeSet::new();
    while made.len() < 200 - before {
        let event = next(&mut lines).await;
        assert!(made.insert(event.actor.id.clone()), "duplicate event: {event:?}");
    }
}

#[tokio::test]
async fn slow_client_gets_all_past_events_before_stream_ends() {
    let client = Client::manager();
    // Create enough networks that their events overflow the HTTP response queue. Backdate the networks to the creation
    // of the cluster, so that their events precede the request's `until` time.
    for number in 0..200 {
        let store = client.replicated.store();
        let spec = NetworkSpec {
            name: format!("net{number}").parse().unwrap(),
            labels: [].into(),
            subnet: None,
            gateway: None,
            internal: false,
            attachable: false,
            ingress: false,
            mtu: None,
            ip_range: None,
            other_options: Labels::new(),
        };
        let at = Timestamp(1_700_000_000_000_000_000);
        let (_, made) = create_network(&store, spec, at, &mut Counter(1_000 * (number + 1))).unwrap();
        client.replicated.apply(&made).unwrap();
    }
    let filters = escape(r#"{"type":["network"]}"#);
    let path = format!("/events?since=1&until=1700000001&filters={filters}");
    let mut lines = Lines::open(&client, &path).await;
    // Delay reading the event stream until the response queue is full and the `until` time has passed.
    tokio::time::sleep(Duration::from_millis(50)).await;
    let mut received = 0;
    while lines.next::<Event>().await.is_some() {
        received += 1;
    }
    assert_eq!(received, 201, "expected 200 networks plus the ingress network");
}
