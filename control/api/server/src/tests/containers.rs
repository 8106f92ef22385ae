//! Tests how the API looks up, inspects and filters the containers of local tasks, and how it reports their events.

use std::sync::Arc;

use mesh_agent::samples;
use mesh_agent::tasks::launch;
use mesh_api::decode::decode;
use mesh_api::engine::event::Event;
use mesh_model::content::Data;
use mesh_model::id::TaskId;
use mesh_model::object::{AllocatedPort, Health, Task};
use mesh_model::port::{Port, Protocol, PublishMode};
use mesh_model::spec::{FileTarget, ResourceAmount};
use mesh_model::time::Timestamp;
use mesh_runtime::Runtime;
use mesh_runtime::health::ProbeOutcome;
use mesh_runtime::health::log::HealthResult;
use mesh_runtime::task::{Image, ImageConfig, Standalone, TaskFile, TaskLaunch};
use serde_json::json;
use tokio::sync::watch;

use super::engine::escape;
use super::fake_daemon::{Client, Membership, Parts};
use super::fakes::FakeRuntime;
use super::lines::Lines;

/// Returns the task ID that consists of `prefix` padded with zeros.
pub fn task_id(prefix: &str) -> TaskId {
    format!("{prefix:0<25}").parse().unwrap()
}

/// Starts a task of the service `web`. The task's ID is `prefix` padded with zeros.
pub async fn run(runtime: &FakeRuntime, prefix: &str) -> TaskId {
    let task = Task {
        id: task_id(prefix),
        ..samples::task(1, 1)
    };
    start(
        runtime,
        launch::launch(&task, &samples::node(), &samples::set()).unwrap(),
    )
    .await
}

pub async fn start(runtime: &FakeRuntime, launch: TaskLaunch) -> TaskId {
    runtime.prepare(&launch).await.unwrap();
    runtime.start(&launch.id).await.unwrap();
    launch.id
}

fn worker() -> (
    Client,
    FakeRuntime,
    watch::Sender<std::collections::BTreeMap<TaskId, Health>>,
) {
    let parts = Parts::default();
    let (runtime, health) = (parts.runtime.clone(), parts.health.clone());
    (Client::with_parts(Membership::Worker, parts), runtime, health)
}

#[tokio::test]
async fn ambiguous_container_prefix_is_rejected() {
    let (client, runtime, _) = worker();
    let (first, second) = (run(&runtime, "abc").await, run(&runtime, "abd").await);
    let refusal = format!("container ab is ambiguous (2 matches found: web.1.{first}, web.1.{second})");
    for (method, path) in [
        ("POST", "/containers/ab/stop"),
        ("DELETE", "/containers/ab?force=1"),
        ("POST", "/containers/ab/kill"),
        ("POST", "/containers/ab/wait"),
        ("GET", "/containers/ab/logs?stdout=1"),
    ] {
        assert_eq!(
            client.refusal(method, path, "").await,
            (400, refusal.clone()),
            "{path}"
        );
    }
    assert_eq!(client.refusal("POST", "/containers/b/stop", "").await.0, 404);
    assert_eq!(client.ask("POST", "/containers/abd/stop", "").await.0, 204);
    assert_eq!(
        (runtime.log(first), runtime.log(second)),
        (vec!["prepare", "start"], vec!["prepare", "start", "stop"])
    );
}

#[tokio::test]
async fn prefix_of_standalone_containers_does_not_select_task() {
    let parts = Parts::default();
    let runtime = parts.runtime.clone();
    let client = Client::with_parts(Membership::Manager, parts);
    let spec = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"mesh/whoami:1"}}}"#;
    client.post("/services/create", spec).await;
    // The fake runtime's container IDs all start with 0.
    let id = run(&runtime, "0bc").await;
    client.add_task(Task {
        id,
        ..samples::task(1, 1)
    });
    for prefix in ["abd", "abe"] {
        let launch = TaskLaunch {
            id: task_id(prefix),
            name: format!("own-{prefix}"),
            standalone: Some(Standalone::default()),
            ..launch::launch(&samples::task(1, 1), &samples::node(), &samples::set()).unwrap()
        };
        start(&runtime, launch).await;
    }
    let (status, body) = client.ask("POST", "/containers/0/stop", "").await;
    assert_eq!((status.as_u16(), &body["code"]), (400, &json!("Ambiguous")));
    assert_eq!(runtime.log(id), ["prepare", "start"]);
}

#[tokio::test]
async fn port_forward_check_fails_for_stopped_container() {
    let (client, runtime, _) = worker();
    let task = run(&runtime, "abc").await;
    let path = "/mesh/v1/containers/abc/port-forward?port=80&dryRun=1";
    assert_eq!(client.send("POST", path, "").await.status(), 200);
    runtime.stop(&task).await.unwrap();
    assert_eq!(client.send("POST", path, "").await.status(), 409);
}

#[tokio::test]
async fn health_status_is_shown_when_containers_are_listed_or_inspected() {
    let (client, runtime, health) = worker();
    let task = run(&runtime, "abc").await;
    for (reported, text, word) in [
        (None, "", None),
        (Some(Health::Starting), " (health: starting)", Some("starting")),
        (Some(Health::Healthy), " (healthy)", Some("healthy")),
        (Some(Health::Failing), " (health: failing)", Some("healthy")),
        (Some(Health::Unhealthy), " (unhealthy)", Some("unhealthy")),
    ] {
        health.send_replace(reported.map(|health| (task, health)).into_iter().collect());
        let listed = client.get("/containers/json").await;
        let status = listed[0]["Status"].as_str().unwrap();
        assert_eq!(status.find(" (").map_or("", |at| &status[at..]), text);
        let shown = client.get(&format!("/containers/{task}/json")).await;
        assert_eq!(shown["State"]["Health"]["Status"].as_str(), word);
        let filter = escape(&format!(r#"{{"health":["{}"]}}"#, word.unwrap_or("none")));
        let listed = client.get(&format!("/containers/json?filters={filter}")).await;
        assert_eq!(listed.as_array().unwrap().len(), 1, "{word:?}");
    }
}

#[tokio::test]
async fn inspect_shows_last_five_health_results() {
    let parts = Parts::default();
    let task = run(&parts.runtime, "abc").await;
    parts.health.send_replace([(task, Health::Starting)].into());
    for code in 1..=7 {
        let (start, end) = (Timestamp(1_000_000_001), Timestamp(2_000_000_001));
        let outcome = ProbeOutcome::exited(code, "a\nb  c\n".to_owned());
        parts.health_log.push(HealthResult { start, end, outcome }, 7);
    }
    let shown = Client::with_parts(Membership::Worker, parts)
        .get(&format!("/containers/{task}/json"))
        .await;
    let log = [3, 4, 5, 6, 7].map(|code| {
        let (start, end) = ("1970-01-01T00:00:01.000000001Z", "1970-01-01T00:00:02.000000001Z");
        json!({"Start": start, "End": end, "ExitCode": code, "Output": "a\nb  c\n"})
    });
    assert_eq!(
        shown["State"]["Health"],
        json!({"Status": "starting", "FailingStreak": 7, "Log": log})
    );
}

/// Starts a task whose spec sets most container options. The task's image adds its own defaults.
async fn run_full(runtime: &FakeRuntime) -> TaskId {
    let config = ImageConfig {
        entrypoint: vec!["/entry".to_owned()],
        env: vec!["A=image".to_owned(), "B=image".to_owned()],
        exposed_ports: vec!["80/tcp".to_owned()],
        volumes: vec!["/cache".to_owned()],
        labels: [("of".to_owned(), "image".to_owned())].into(),
        ..ImageConfig::default()
    };
    *runtime.image.lock().unwrap() = Image {
        config,
        ..Image::default()
    };
    let wanted = json!({
        "Image": "app:1", "Args": ["serve"], "Env": ["A=spec"], "Labels": {"tier": "front"}, "Hostname": "h",
        "User": "www", "ReadOnly": true, "CapabilityAdd": ["NET_ADMIN"], "Hosts": ["192.0.2.1 db"],
        "Ulimits": [{"Name": "nofile", "Soft": 10, "Hard": 20}],
        "Mounts": [
            {"Type": "volume", "Source": "data", "Target": "/data"},
            {"Type": "bind", "Source": "/srv", "Target": "/srv", "ReadOnly": true},
        ],
    });
    let mut task = Task {
        id: task_id("abc"),
        ..samples::task(1, 1)
    };
    let spec = Arc::make_mut(&mut task.spec);
    spec.container =
        mesh_convert::container::container(&decode(wanted.to_string().as_bytes()).unwrap()).unwrap();
    spec.resources.limits = ResourceAmount {
        nano_cpus: 500_000_000,
        memory_bytes: 64 << 20,
    };
    spec.resources.pids_limit = 50;
    let port = |number| Port::new(number).unwrap();
    let (protocol, mode) = (Protocol::Tcp, PublishMode::Host);
    task.host_ports = vec![AllocatedPort {
        published: port(8080),
        target: port(80),
        protocol,
        mode,
    }];
    let mut launch = launch::launch(&task, &samples::node(), &samples::set()).unwrap();
    let target = FileTarget {
        path: "/run/secrets/key".into(),
        uid: "0".into(),
        gid: "0".into(),
        mode: 0o400,
    };
    launch.files = vec![TaskFile {
        target,
        data: Data::new(&b"canary"[..]),
    }];
    start(runtime, launch).await
}

#[tokio::test]
async fn inspect_shows_full_config_without_secrets() {
    let (client, runtime, _) = worker();
    client.post("/volumes/create", r#"{"Name":"data"}"#).await;
    run_full(&runtime).await;
    let shown = client.get("/containers/abc/json").await;
    let at = |pointer: &str| {
        shown
            .pointer(pointer)
            .unwrap_or_else(|| panic!("{pointer}: {shown}"))
    };
    let address = samples::address(1, 1).to_string();
    for (pointer, value) in [
        ("/Path", json!("/entry")),
        ("/Config/Entrypoint", json!(["/entry"])),
        ("/Config/Cmd", json!(["serve"])),
        ("/Config/Hostname", json!("h")),
        ("/Config/User", json!("www")),
        ("/Config/Labels/of", json!("image")),
        ("/Config/Labels/tier", json!("front")),
        ("/Config/ExposedPorts", json!({"80/tcp": {}})),
        ("/HostConfig/Memory", json!(64 << 20)),
        ("/HostConfig/NanoCpus", json!(500_000_000)),
        ("/HostConfig/PidsLimit", json!(50)),
        ("/HostConfig/ReadonlyRootfs", json!(true)),
        ("/HostConfig/CapAdd", json!(["CAP_NET_ADMIN"])),
        ("/HostConfig/ExtraHosts", json!(["db:192.0.2.1"])),
        (
            "/HostConfig/Ulimits",
            json!([{"Name": "nofile", "Soft": 10, "Hard": 20}]),
        ),
        ("/HostConfig/RestartPolicy/Name", json!("no")),
        (
            "/NetworkSettings/Ports/80~1tcp",
            json!([{"HostIp": "0.0.0.0", "HostPort": "8080"}]),
        ),
        ("/NetworkSettings/Networks/Front/IPAddress", json!(address)),
        ("/Mounts/0/Name", json!("data")),
        ("/Mounts/1/Source", json!("/srv")),
        ("/Mounts/1/RW", json!(false)),
        ("/Mounts/2/Destination", json!("/cache")),
    ] {
        assert_eq!(*at(pointer), value, "{pointer}");
    }
    assert!(
        at("/Mounts/0/Source")
            .as_str()
            .unwrap()
            .ends_with("/volumes/data/_data"),
        "{shown}"
    );
    let env = at("/Config/Env").as_array().unwrap();
    assert!(env[..2] == [json!("A=spec"), json!("B=image")], "{env:?}");
    assert!(!at("/State/StartedAt").as_str().unwrap().is_empty());
    let text = shown.to_string();
    assert!(
        !text.contains("canary") && !text.contains("/run/secrets"),
        "{text}"
    );
}

#[tokio::test]
async fn container_list_supports_docker_filters() {
    let (client, runtime, _) = worker();
    run_full(&runtime).await;
    let (old, network) = (run(&runtime, "b").await, samples::net(samples::FRONT).to_string());
    runtime.kill(old, 3).await;
    let names = async |filters: &str| {
        let path = format!("/containers/json?all=1&filters={}", escape(filters));
        let (_, found) = client.ask("GET", &path, "").await;
        found.as_array().unwrap_or_else(|| panic!("{found}")).len()
    };
    let by_id = format!(r#"{{"network":["{}"]}}"#, &network[..20]);
    for (filters, count) in [
        (r#"{"name":["^/web.1"]}"#, 2),
        (r#"{"name":["^web.*c0"]}"#, 1),
        (r#"{"label":["of=image","tier"]}"#, 1),
        (r#"{"ancestor":["app:1"]}"#, 1),
        (r#"{"network":["Front"]}"#, 2),
        (&by_id, 2),
        (r#"{"network":["none"]}"#, 0),
        (r#"{"volume":["data"]}"#, 1),
        (r#"{"volume":["/srv"]}"#, 1),
        (r#"{"publish":["80"]}"#, 1),
        (r#"{"publish":["81-90/tcp"]}"#, 0),
        (r#"{"expose":["80/tcp"]}"#, 2),
        (r#"{"exited":["3"]}"#, 1),
        (r#"{"status":["running"]}"#, 1),
        (r#"{"is-task":["false"]}"#, 0),
    ] {
        assert_eq!(names(filters).await, count, "{filters}");
    }
    for filter in [
        r#"{"status":["ran"]}"#,
        r#"{"exited":["x"]}"#,
        r#"{"publish":["http"]}"#,
        r#"{"x":["y"]}"#,
    ] {
        let path = format!("/containers/json?filters={}", escape(filter));
        let (status, message) = client.refusal("GET", &path, "").await;
        assert!(
            status == 400 && message.starts_with("Invalid filter '"),
            "{filter}: {message}"
        );
    }
    assert_eq!(
        client
            .refusal(
                "GET",
                "/containers/json?filters=%7B%22since%22%3A%5B%22x%22%5D%7D",
                ""
            )
            .await
            .0,
        404
    );
}

#[tokio::test]
async fn network_list_on_worker_contains_networks_of_its_tasks() {
    let (client, runtime, _) = worker();
    let predefined = client.get("/networks").await;
    assert_eq!(
        [0, 1, 2].map(|at| predefined[at]["Name"].clone()),
        ["bridge", "host", "none"]
    );
    let task = run(&runtime, "abc").await;
    let listed = client
        .get("/networks?filters=%7B%22name%22%3A%5B%22Front%22%5D%7D")
        .await;
    assert_eq!(
        (listed.as_array().unwrap().len(), &listed[0]["Driver"]),
        (1, &json!("overlay"))
    );
    let shown = client.get("/networks/Front").await;
    let container = &shown["Containers"][format!("{:064x}", task.bits())];
    assert_eq!(container["Name"], format!("web.1.{task}"), "{shown}");
    assert_eq!(client.refusal("GET", "/networks/back", "").await.0, 404);
    assert_eq!(
        client
            .refusal("POST", "/networks/create", r#"{"Name":"a","Driver":"overlay"}"#)
            .await
            .0,
        503
    );
}

#[tokio::test]
async fn container_events_are_streamed_by_worker_node() {
    let (client, runtime, health) = worker();
    let mut all = Lines::open(&client, "/v1.41/events").await;
    let filters = r#"{"type":["container"],"event":["die"],"label":["com.docker.swarm.service.name=web"],"container":["web.1.abc"]}"#;
    let mut deaths = Lines::open(&client, &format!("/events?filters={}", escape(filters))).await;
    run(&runtime, "b").await;
    runtime.kill(task_id("b"), 1).await;
    let task = run(&runtime, "abc").await;
    let actions = async |lines: &mut Lines, count: usize| {
        let mut actions = Vec::new();
        for _ in 0..count {
            let event: Event = lines.next().await.expect("an event");
            assert_eq!(
                (event.kind.as_str(), event.scope.as_str(), &event.status),
                ("container", "local", &event.action)
            );
            actions.push(event.action);
        }
        actions
    };
    assert_eq!(
        actions(&mut all, 5).await,
        ["create", "start", "die", "create", "start"]
    );
    health.send_replace([(task, Health::Starting)].into());
    health.send_replace([(task, Health::Healthy)].into());
    assert_eq!(actions(&mut all, 1).await, ["health_status: healthy"]);
    runtime.kill(task, 137).await;
    runtime.remove(&task).await.unwrap();
    assert_eq!(actions(&mut all, 2).await, ["die", "destroy"]);

    let death: Event = deaths.next().await.expect("an event");
    let attribute = |name: &str| death.actor.attributes.get(name).cloned().unwrap_or_default();
    assert_eq!(death.actor.id, format!("{:064x}", task.bits()));
    assert_eq!(
        [attribute("name"), attribute("exitCode")],
        [format!("web.1.{task}"), "137".to_owned()]
    );
    assert_eq!(
        [attribute("image"), attribute("com.docker.swarm.task.id")],
        ["mesh/whoami:1".to_owned(), task.to_string()]
    );

    let mut past = Lines::open(
        &client,
        "/events?since=1&until=9999999999&filters=%7B%22event%22%3A%5B%22destroy%22%5D%7D",
    )
    .await;
    assert_eq!(actions(&mut past, 1).await, ["destroy"]);
    assert_eq!(
        json!(client.refusal("GET", "/services", "").await.0),
        503,
        "a worker must not serve cluster state"
    );
}
