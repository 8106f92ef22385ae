//! Tests of the API on a node with the Docker runtime. Such a node proxies to the Docker Engine any request that meshd
//! does not handle itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Json, Router};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use mesh_agent::samples;
use mesh_model::object::{Health, Task};
use mesh_runtime::docker::LABEL_OWNER;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::TEST_TIMEOUT;
use super::containers::{run, task_id};
use super::fake_daemon::{Client, Membership, Parts};
use super::fakes::FakeRuntime;

/// Handles the fake engine's attach endpoint. Upgrades the HTTP connection, reads until end of input, and echoes the
/// data.
async fn attach(mut request: Request) -> Response {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>().unwrap();
    tokio::spawn(async move {
        let mut connection = TokioIo::new(upgrade.await.unwrap());
        let mut text = Vec::new();
        connection.read_to_end(&mut text).await.unwrap();
        connection.write_all(&text).await.unwrap();
        connection.shutdown().await.unwrap();
    });
    (
        StatusCode::SWITCHING_PROTOCOLS,
        [("connection", "Upgrade"), ("upgrade", "tcp")],
    )
        .into_response()
}

/// Returns a client for a manager with a fake Docker Engine. The engine has two containers: `mine`, which a user
/// created, and `theirs`, which is a task of another meshd instance.
pub fn node() -> Client {
    let client = Client::manager();
    let container = |labels| Json(json!({"Id": "c", "Config": {"Labels": labels}}));
    let list = json!([{"Id": "c", "Labels": {}}, {"Id": "d", "Labels": {(LABEL_OWNER): "/other"}}]);
    // The fake engine is not in a Docker swarm, so the `is-task` filter matches none of its containers.
    let list = async move |request: Request| {
        let asks_for_tasks = request
            .uri()
            .query()
            .is_some_and(|query| query.contains("is-task"));
        Json(if asks_for_tasks { json!([]) } else { list.clone() })
    };
    let path = async |request: Request| format!("{} {}", request.method(), request.uri());
    let engine = Router::new()
        .route(
            "/_ping",
            get(async || [("api-version", "1.41"), ("builder-version", "2")]),
        )
        .route("/containers/json", get(list))
        .route("/containers/mine/json", get(async move || container(json!({}))))
        .route(
            "/containers/theirs/json",
            get(async move || container(json!({(LABEL_OWNER): "/other"}))),
        )
        .route("/v1.41/containers/mine/attach", any(attach))
        .route("/containers/create", post(async |wanted: String| wanted))
        .fallback(path);
    serve(&client, engine);
    client
}

/// Starts a fake Docker Engine on the node's Docker socket. The router `engine` handles its requests.
pub fn serve(client: &Client, engine: Router) {
    let listener = UnixListener::bind(client.dir.join("docker.sock")).unwrap();
    tokio::spawn(async move { axum::serve(listener, engine).await });
}

#[tokio::test]
async fn engine_ping_result_is_cached() {
    let (client, pings) = (Client::manager(), Arc::<AtomicUsize>::default());
    let counted = Arc::clone(&pings);
    let ping = async move || {
        counted.fetch_add(1, Ordering::SeqCst);
        [("api-version", "1.41")]
    };
    serve(
        &client,
        Router::new().route("/_ping", get(ping)).fallback(async || "[]"),
    );
    for path in [
        "/_ping",
        "/v1.41/images/json",
        "/v1.41/plugins",
        "/_ping",
        "/v1.41/containers/json",
    ] {
        assert_eq!(client.ask("GET", path, "").await.0, StatusCode::OK, "{path}");
    }
    assert_eq!(pings.load(Ordering::SeqCst), 1);
}

/// Simulates a hung Docker Engine, whose socket accepts connections but never responds. API requests must still
/// complete, and tasks must still be listed.
#[tokio::test(start_paused = true)]
async fn hung_engine_neither_blocks_requests_nor_hides_tasks() {
    let runtime = FakeRuntime::default();
    let client = Client::with_parts(
        Membership::Manager,
        Parts {
            runtime: runtime.clone(),
            ..Parts::default()
        },
    );
    run(&runtime, "abc").await;
    let _engine = UnixListener::bind(client.dir.join("docker.sock")).unwrap();
    let ask = async |path: &str| {
        let begun = Instant::now();
        let reply = timeout(TEST_TIMEOUT, client.ask("GET", path, ""))
            .await
            .expect("the request should not time out");
        (reply, begun.elapsed())
    };
    let (_, first) = ask("/_ping").await;
    assert!(first < Duration::from_secs(6), "{first:?}");
    for path in [
        "/_ping",
        "/containers/json",
        "/containers/abc/json",
        "/images/json",
    ] {
        let ((status, json_body), took) = ask(path).await;
        assert!(took < Duration::from_secs(1), "{path}: {took:?}");
        match path {
            "/containers/json" => assert_eq!(json_body.as_array().unwrap().len(), 1, "{json_body}"),
            "/images/json" => assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{json_body}"),
            _ => assert_eq!(status, StatusCode::OK, "{path}: {json_body}"),
        }
    }
}

#[tokio::test]
async fn id_prefix_is_rejected_if_it_matches_several_containers_or_tasks() {
    let client = Client::manager();
    let several = || {
        let message = json!({"message": "Multiple IDs found with provided prefix: ab"});
        (StatusCode::INTERNAL_SERVER_ERROR, Json(message))
    };
    let mine = json!({"Id": "cd", "Name": "/mine", "Config": {"Labels": {}}});
    let list = json!([{"Id": "ab1", "Names": ["/one"]}, {"Id": "ab2", "Names": ["/two"]}, {"Id": "cd"}]);
    let engine = Router::new()
        .route("/containers/ab/json", get(async move || several()))
        .route("/containers/c/json", get(async move || Json(mine)))
        .route("/containers/json", get(async move || Json(list)))
        .fallback(async || "the engine's");
    serve(&client, engine);
    let (status, message) = client.refusal("POST", "/containers/ab/stop", "").await;
    assert_eq!(
        (status, message.as_str()),
        (400, "container ab is ambiguous (2 matches found: one, two)")
    );
    assert_eq!(
        client.ask("POST", "/containers/c/stop", "").await.1,
        "the engine's"
    );
    // The Docker Engine has a container named `mine` whose ID starts with `c`. Make that prefix ambiguous by adding a
    // task with the ID `ca`. The task exists only in the cluster store, not in the engine.
    let web = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"mesh/whoami:1"}}}"#;
    client.post("/services/create", web).await;
    let id = client
        .add_task(Task {
            id: task_id("ca"),
            ..samples::task(1, 1)
        })
        .id;
    let (status, message) = client.refusal("POST", "/containers/c/stop", "").await;
    assert_eq!(
        (status, message.contains(&format!("mine, web.1.{id}"))),
        (400, true),
        "{message}"
    );
}

#[tokio::test]
async fn requests_not_handled_by_meshd_are_proxied_to_engine() {
    let client = node();
    for (method, path) in [
        ("POST", "/v1.41/build?t=app"),
        ("POST", "/v1.41/images/create?fromImage=nginx"),
        ("GET", "/v1.40/images/json"),
        ("POST", "/v1.41/containers/create?name=a"),
        ("POST", "/v1.41/containers/mine/start"),
        ("GET", "/v1.41/plugins"),
        ("GET", "/v1.41/system/df"),
        ("POST", "/v1.41/auth"),
    ] {
        assert_eq!(client.ask(method, path, "").await.1, format!("{method} {path}"));
    }
    assert_eq!(
        client.ask("GET", "/v1.50/images/json", "").await.1,
        "GET /images/json",
        "an API version that the engine does not support should be stripped"
    );
    let others = json!([{"Id": "c", "Labels": {}}]);
    assert_eq!(client.get("/v1.41/containers/json").await, others);
    let filtered = |is_task| format!("/containers/json?filters=%7B%22is-task%22%3A%5B%22{is_task}%22%5D%7D");
    assert_eq!(client.get(&filtered(false)).await, others);
    assert_eq!(client.get(&filtered(true)).await, json!([]));
    let (status, _) = client.refusal("GET", "/v1.41/containers/theirs/json", "").await;
    assert_eq!(
        status, 404,
        "another node's task must not be reachable through the engine"
    );
    assert_eq!(client.get("/v1.41/services").await, json!([]));
    let ping = client.send_body("GET", "/_ping", Body::empty()).await;
    let (version, builder) = (&ping.headers()["api-version"], &ping.headers()["builder-version"]);
    assert!(version == "1.41" && builder == "2", "{:?}", ping.headers());
}

/// The Docker Engine does not know the health or networks of tasks. In a container list, tasks must therefore be
/// filtered by meshd when the request has a `health` or `network` filter. meshd must also apply the `limit` parameter.
///
/// The fake engine responds to such queries with a single container, which belongs to a task. meshd must leave that
/// container out of its own response.
#[tokio::test]
async fn container_list_filters_are_applied_to_tasks_by_meshd_not_by_docker_engine() {
    let (runtime, health) = (FakeRuntime::default(), watch::Sender::default());
    let parts = Parts {
        runtime: runtime.clone(),
        health: health.clone(),
        ..Parts::default()
    };
    let client = Client::with_parts(Membership::Manager, parts);
    let task = run(&runtime, "abc").await;
    health.send_replace([(task, Health::Unhealthy)].into());
    let list = async |request: Request| {
        let query = request.uri().query().unwrap_or_default().to_owned();
        let own = json!({"Id": "x", "Names": ["/own"], "Labels": {(LABEL_OWNER): "/a"}, "Created": 9});
        let other = json!({"Id": "y", "Names": ["/other"], "Labels": {}, "Created": 8});
        let narrowed = ["health", "network", "limit"]
            .iter()
            .any(|word| query.contains(word));
        Json(if narrowed {
            json!([own])
        } else {
            json!([own, other])
        })
    };
    let engine = Router::new()
        .route("/_ping", get(async || ""))
        .route("/containers/json", get(list));
    serve(&client, engine);
    let names = async |query: &str| {
        let listed = client.get(&format!("/containers/json?{query}")).await;
        let names = listed
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["Names"][0].as_str().unwrap().to_owned());
        names.collect::<Vec<_>>()
    };
    let (own, other) = (format!("/web.1.{task}"), "/other".to_owned());
    for (query, found) in [
        ("all=1", vec![other.clone(), own.clone()]),
        ("limit=1", vec![other]),
        (
            "filters=%7B%22health%22%3A%5B%22unhealthy%22%5D%7D",
            vec![own.clone()],
        ),
        ("filters=%7B%22health%22%3A%5B%22healthy%22%5D%7D", vec![]),
        ("filters=%7B%22network%22%3A%5B%22Front%22%5D%7D", vec![own]),
        ("filters=%7B%22network%22%3A%5B%22none%22%5D%7D", vec![]),
    ] {
        assert_eq!(names(query).await, found, "{query}");
    }
}

#[tokio::test]
async fn bridge_networks_are_handled_by_docker_and_overlay_networks_by_meshd() {
    let client = Client::manager();
    let named = |name: &str| Json(json!({"Name": name, "Driver": "bridge"}));
    let engine = Router::new()
        .route("/_ping", get(async || ""))
        .route(
            "/networks",
            get(async || Json(json!([{"Name": "shop_default", "Driver": "bridge"}]))),
        )
        .route(
            "/networks/create",
            post(async || (StatusCode::CREATED, Json(json!({"Id": "engines"})))),
        )
        .route(
            "/networks/prune",
            post(async || Json(json!({"NetworksDeleted": ["old"]}))),
        )
        .route(
            "/networks/shop_default",
            get(async move || named("engine")).delete(async || StatusCode::NO_CONTENT),
        )
        .route("/networks/app", get(async move || named("app")));
    serve(&client, engine);
    client
        .post("/networks/create", r#"{"Name":"app","Driver":"overlay"}"#)
        .await;
    client
        .post("/networks/create", r#"{"Name":"idle","Driver":"overlay"}"#)
        .await;
    for driver in ["", "bridge"] {
        let wanted = json!({"Name": "shop_default", "Driver": driver}).to_string();
        assert_eq!(client.post("/networks/create", &wanted).await["Id"], "engines");
    }
    let listed = client.get("/networks").await;
    let shown: Vec<_> = listed
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["Name"].as_str().unwrap())
        .collect();
    assert!(
        shown.len() == 4 && shown.contains(&"shop_default") && shown.contains(&"ingress"),
        "{shown:?}"
    );
    assert_eq!(client.get("/networks/shop_default").await["Name"], "engine");
    assert_eq!(
        client.get("/networks/app").await["Driver"],
        "overlay",
        "the mesh's network should win a name conflict"
    );
    assert_eq!(
        client.ask("DELETE", "/networks/shop_default", "").await.0,
        StatusCode::NO_CONTENT
    );
    assert_eq!(client.refusal("GET", "/networks/nobodys", "").await.0, 404);
    let pruned = client.post("/networks/prune", "").await;
    assert!(
        pruned["NetworksDeleted"]
            .as_array()
            .unwrap()
            .contains(&json!("old")),
        "{pruned}"
    );
}

#[tokio::test]
async fn container_on_overlay_network_uses_namespace_of_helper_container() {
    let client = node();
    let wanted = |network: &str, host: Value| {
        let mut wanted =
            json!({"Image": "a", "Hostname": "h", "HostConfig": host, "ExposedPorts": {"80/tcp": {}}});
        wanted["HostConfig"]["NetworkMode"] = network.into();
        wanted["NetworkingConfig"] =
            json!({"EndpointsConfig": {(network): {"Aliases": ["b"], "IPAMConfig": {}}}});
        wanted
    };
    let of_engine = wanted("mine", json!({}));
    assert_eq!(
        client.post("/containers/create", &of_engine.to_string()).await,
        of_engine,
        "the request should be forwarded unchanged"
    );
    let joins = wanted("app", json!({"Memory": 17_179_869_184_u64}));
    let expected = json!({
        "Image": "a",
        "Hostname": null,
        "ExposedPorts": null,
        "NetworkingConfig": null,
        "HostConfig": {"NetworkMode": "container:other", "Memory": 17_179_869_184_u64},
    });
    assert_eq!(
        client.post("/containers/create", &joins.to_string()).await,
        expected
    );
    let publishes = wanted("app", json!({"PortBindings": {"80/tcp": [{"HostPort": "8080"}]}}));
    let (status, message) = client
        .refusal("POST", "/containers/create", &publishes.to_string())
        .await;
    assert_eq!(
        (status, message.contains("service create -p")),
        (400, true),
        "{message}"
    );
    let (status, message) = client
        .refusal("POST", "/networks/app/connect", r#"{"Container":"mine"}"#)
        .await;
    assert_eq!(
        (status, message.contains("docker run --network NAME")),
        (501, true),
        "{message}"
    );
}

#[tokio::test]
async fn upgraded_connection_supports_half_close() {
    let client = node();
    let path = client.dir.join("api.sock");
    client.listen(&path);
    let mut stream = UnixStream::connect(path).await.unwrap();
    let head = "POST /v1.41/containers/mine/attach HTTP/1.1\r\nhost: x\r\nconnection: Upgrade\r\nupgrade: tcp\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut reply = Vec::new();
    while !reply.ends_with(b"\r\n\r\n") {
        reply.push(stream.read_u8().await.unwrap());
    }
    assert!(
        reply.starts_with(b"HTTP/1.1 101"),
        "{}",
        String::from_utf8_lossy(&reply)
    );
    let text = vec![b'x'; 4 << 20];
    stream.write_all(&text).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut back = Vec::new();
    stream.read_to_end(&mut back).await.unwrap();
    assert_eq!(back.len(), text.len());
}

#[tokio::test]
async fn docker_only_endpoints_return_501_on_native_runtime() {
    let client = Client::manager();
    for (method, path, expected_text) in [
        ("POST", "/v1.41/build", "docker save IMAGE | meshctl image load"),
        ("POST", "/v1.41/containers/web.1/pause", "belongs to a service"),
        ("POST", "/v1.41/session", "building images needs a Docker Engine"),
        ("POST", "/v1.41/plugins/pull", "plugins need a Docker Engine"),
        ("POST", "/v1.41/commit", "meshctl image import"),
    ] {
        let (status, message) = client.refusal(method, path, "{}").await;
        assert_eq!(
            (status, message.contains(expected_text)),
            (501, true),
            "{path}: {message}"
        );
    }
    assert_eq!(client.get("/v1.41/plugins").await, json!([]));
    client.post("/volumes/create", r#"{"Name":"data"}"#).await;
    let used = client.get("/v1.41/system/df").await;
    assert_eq!(
        (&used["LayersSize"], &used["Volumes"][0]["UsageData"]["RefCount"]),
        (&json!(0), &json!(0))
    );
}
