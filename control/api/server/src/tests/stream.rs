//! Tests of the streaming endpoints: watch, flows and DNS queries.

use mesh_agent::samples;
use mesh_api::mesh::{Object, ObjectKind, Rollout, WatchEvent};
use mesh_convert::peers::Peers;
use mesh_core::store::{Transaction, Write};
use mesh_model::object::{Node, NodeState, Task, TaskState};
use mesh_model::time::Timestamp;
use mesh_raft::StoreAccess;

use super::fake_daemon::Client;
use super::lines::Lines;

impl Lines {
    /// Reads the initial snapshot from the response of the watch endpoint. Returns
    /// `(events, Raft log index, object IDs)`. The index and the IDs come from the `Synced` event that ends the
    /// snapshot.
    async fn read_snapshot(&mut self) -> (Vec<WatchEvent>, u64, Vec<String>) {
        let mut events = Vec::new();
        loop {
            match self
                .next::<WatchEvent>()
                .await
                .expect("the watch should send a snapshot")
            {
                WatchEvent::Synced { index, present } => return (events, index, present),
                event => events.push(event),
            }
        }
    }
}

const WEB: &str = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"mesh/whoami:1"}}}"#;

#[tokio::test]
async fn watch_endpoint_sends_snapshot_followed_by_changes() {
    let client = Client::manager();
    let mut lines = Lines::open(&client, "/mesh/v1/watch").await;
    let (events, index, present) = lines.read_snapshot().await;
    let kinds: Vec<_> = events
        .iter()
        .map(|event| match event {
            WatchEvent::Put { object, .. } => object.kind(),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(
        kinds,
        [ObjectKind::Node, ObjectKind::Network],
        "the first node and the ingress network"
    );
    assert_eq!(present.len(), 2);

    let made = client.post("/services/create", WEB).await;
    match lines.next().await {
        Some(WatchEvent::Put {
            index: at,
            object: Object::Service(service),
            ..
        }) => {
            assert_eq!(service.id, made["ID"].as_str().unwrap());
            assert_eq!(at, index + 1);
        }
        other => panic!("{other:?}"),
    }
    client.ask("DELETE", "/services/web", "").await;
    match lines.next().await {
        Some(WatchEvent::Delete {
            kind: ObjectKind::Service,
            id,
            ..
        }) => {
            assert_eq!(id, made["ID"].as_str().unwrap());
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn watch_reports_leader_change() {
    let client = Client::manager();
    let mut lines = Lines::open(&client, "/mesh/v1/watch?kinds=node").await;
    lines.read_snapshot().await;
    client.replicated.peers.send_replace(Peers {
        leader: Some(2),
        ..Peers::default()
    });
    match lines.next().await {
        Some(WatchEvent::Put {
            object: Object::Node(node),
            ..
        }) => {
            assert!(!node.manager_status.expect("a manager").leader);
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn watch_stream_can_be_resumed_from_given_log_index() {
    let client = Client::manager();
    let (_, index, before) = Lines::open(&client, "/mesh/v1/watch").await.read_snapshot().await;
    client.post("/services/create", WEB).await;
    let path = format!("/mesh/v1/watch?since={index}");
    let (events, later, present) = Lines::open(&client, &path).await.read_snapshot().await;
    assert!(
        matches!(
            &events[..],
            [WatchEvent::Put {
                object: Object::Service(_),
                ..
            }]
        ),
        "{events:?}"
    );
    assert_eq!(present.len(), before.len() + 1);

    client.ask("DELETE", "/services/web", "").await;
    let path = format!("/mesh/v1/watch?since={later}");
    let (events, _, present) = Lines::open(&client, &path).await.read_snapshot().await;
    assert_eq!(
        (events, present),
        (Vec::new(), before),
        "a deleted service should have no event and be absent from `present`"
    );
}

#[tokio::test]
async fn watch_events_can_be_filtered_by_kind_and_service() {
    let client = Client::manager();
    client.post("/services/create", WEB).await;
    client.post("/services/create", &WEB.replace("web", "db")).await;
    let path = "/mesh/v1/watch?kinds=service,task&service=web";
    let (events, _, present) = Lines::open(&client, path).await.read_snapshot().await;
    assert!(
        matches!(&events[..], [WatchEvent::Put { object: Object::Service(found), .. }] if found.spec.name == "web")
    );
    assert_eq!(present.len(), 1);
    assert_eq!(client.refusal("GET", "/mesh/v1/watch?kinds=pod", "").await.0, 400);
    assert_eq!(
        client.refusal("GET", "/mesh/v1/watch?service=nope", "").await.0,
        404
    );
}

#[tokio::test]
async fn slow_watch_client_receives_all_objects() {
    let client = Client::manager();
    let mut lines = Lines::open(&client, "/mesh/v1/watch?kinds=service").await;
    lines.read_snapshot().await;
    // Simulate a slow client: while the watch response is not being read, make more changes than the server's queues
    // can hold.
    for number in 0..200 {
        client
            .post("/services/create", &WEB.replace("web", &format!("s{number}")))
            .await;
    }
    let mut known = std::collections::BTreeSet::new();
    while known.len() < 200 {
        match lines.next().await.expect("the watch should stay open") {
            WatchEvent::Put { object, .. } => match object {
                Object::Service(found) => {
                    known.insert(found.id);
                }
                other => panic!("{other:?}"),
            },
            WatchEvent::Synced { present, .. } => assert!(present.len() <= 200),
            other @ WatchEvent::Delete { .. } => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn streams_end_on_server_shutdown() {
    let client = Client::manager();
    let mut watch = Lines::open(&client, "/mesh/v1/watch").await;
    watch.read_snapshot().await;
    let mut flows = Lines::open(&client, "/mesh/v1/flows?follow=1").await;
    assert!(flows.next_line().await.is_some());
    let mut questions = Lines::open(&client, "/mesh/v1/dns/questions").await;
    assert!(questions.next_line().await.is_some());
    client.close.send(true).unwrap();
    assert!(watch.next_line().await.is_none());
    assert!(flows.next_line().await.is_none());
    assert!(questions.next_line().await.is_none());
}

#[tokio::test]
async fn stream_of_flow_records_ends_unless_follow_option_is_set() {
    let client = Client::manager();
    let mut flows = Lines::open(&client, "/mesh/v1/flows").await;
    assert!(flows.next_line().await.is_some());
    assert!(flows.next_line().await.is_none());
}

#[tokio::test]
async fn rollout_omits_outdated_tasks_after_service_update() {
    let client = Client::manager();
    client.post("/services/create", WEB).await;
    let service = client.replicated.store().service_by_name("web").unwrap().clone();
    let made = Task {
        service: service.id,
        spec: service.spec.task.clone().into(),
        spec_version: service.spec_version,
        endpoints: Vec::new(),
        host_ports: Vec::new(),
        ..samples::task(1, 1)
    };
    let create = Transaction {
        at: Timestamp::ZERO,
        writes: vec![Write::create(made.into())],
    };
    client.replicated.apply(&create).unwrap();

    let mut lines = Lines::open(&client, "/mesh/v1/services/web/rollout?follow=1").await;
    assert_eq!(lines.next::<Rollout>().await.unwrap().replicas.len(), 1);

    let shown = client.get("/services/web").await;
    let mut spec = shown["Spec"].clone();
    spec["TaskTemplate"]["ForceUpdate"] = 1.into();
    let path = format!("/services/web/update?version={}", shown["Version"]["Index"]);
    client.post(&path, &spec.to_string()).await;
    while !lines.next::<Rollout>().await.unwrap().replicas.is_empty() {}
    let current = client
        .get("/tasks?filters=%7B%22_up-to-date%22%3A%5B%22true%22%5D%7D")
        .await;
    assert_eq!(current.as_array().map(Vec::len), Some(0), "{current}");
}

#[tokio::test]
async fn rollout_does_not_count_task_that_waits_for_its_node() {
    let client = Client::manager();
    let mounts = r#"{"Image":"mesh/whoami:1","Mounts":[{"Type":"volume","Source":"data","Target":"/data"}]}"#;
    client
        .post(
            "/services/create",
            &WEB.replace(r#"{"Image":"mesh/whoami:1"}"#, mounts),
        )
        .await;
    let store = client.replicated.store();
    let service = store.service_by_name("web").unwrap();
    let mut made = Task {
        service: service.id,
        spec: service.spec.task.clone().into(),
        endpoints: Vec::new(),
        running_at: Some(Timestamp(1)),
        volumes: vec!["data".to_owned()],
        ..samples::task(1, 1)
    };
    made.status.state = TaskState::Running;
    let node = made.node.unwrap();
    let entropy = &mut mesh_core::testing::Seeded(1);
    let recorded =
        mesh_core::command::record_volume(&store, "data", node, |_| true, Timestamp::ZERO, entropy);
    client.replicated.apply(&recorded).unwrap();
    let create = Transaction {
        at: Timestamp::ZERO,
        writes: vec![Write::create(made.into())],
    };
    client.replicated.apply(&create).unwrap();
    for (state, waits) in [(NodeState::Down, true), (NodeState::Ready, false)] {
        let mut changed = Node::clone(client.replicated.store().node(node).unwrap());
        changed.status.state = state;
        let update = Transaction {
            at: Timestamp::ZERO,
            writes: vec![Write::update(changed.into())],
        };
        client.replicated.apply(&update).unwrap();
        let (is_counted, error) = first_replica(&client).await;
        let reported = (!is_counted, !error.is_empty());
        assert_eq!(reported, (waits, waits), "{state:?}");
    }
}

#[tokio::test]
async fn running_task_waits_for_the_address_of_its_first_port_or_route() {
    for (setting, network) in [
        (r#""Labels":{}"#, None),
        (r#""EndpointSpec":{"Ports":[{"TargetPort":80}]}"#, Some("ingress")),
        (r#""Labels":{"mesh.http":"example.com:80"}"#, Some("gateway")),
    ] {
        let client = Client::manager();
        client
            .post("/services/create", &format!("{{{setting},{}", &WEB[1..]))
            .await;
        let mut task = samples::task(1, 1);
        task.status.state = TaskState::Running;
        client.add_task(task);
        let (is_counted, error) = first_replica(&client).await;
        assert_eq!(is_counted, network.is_none(), "{setting}");
        assert!(error.contains(network.unwrap_or_default()), "{error}");
    }
}

/// Returns whether the only task of `web` counts as running, and its error.
async fn first_replica(client: &Client) -> (bool, String) {
    let mut rollout: Rollout = Lines::open(client, "/mesh/v1/services/web/rollout")
        .await
        .next()
        .await
        .unwrap();
    (
        rollout.progress[0].contains(": 1 out of"),
        rollout.replicas.remove(0).error,
    )
}
