//! Tests of jobs, service update parameters, rebalancing and registry credentials.

use axum::body::Body;
use axum::http::Request;
use mesh_core::store::{Transaction, Write};
use mesh_manager::node_clients::NodeClients;
use mesh_model::object::Service;
use mesh_raft::StoreAccess;
use mesh_runtime::images::registries::Login;
use serde_json::{Value, json};

use super::fake_daemon::{Client, Membership, Parts};

fn job(name: &str, mode: &Value) -> String {
    json!({"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": "mesh/whoami:1"}}, "Mode": mode})
        .to_string()
}

#[tokio::test]
async fn inspect_shows_job_mode_and_status() {
    let client = Client::manager();
    let counted = json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 10}});
    client.post("/services/create", &job("counted", &counted)).await;
    client
        .post("/services/create", &job("everywhere", &json!({"GlobalJob": {}})))
        .await;

    let shown = client.get("/services/counted").await;
    assert_eq!(shown["Spec"]["Mode"], counted);
    assert_eq!(shown["JobStatus"]["JobIteration"]["Index"], 0);
    assert!(shown["JobStatus"]["LastExecution"].is_string(), "{shown}");
    assert!(shown["Spec"].get("UpdateConfig").is_none(), "{shown}");
    assert_eq!(
        client.get("/services/everywhere").await["Spec"]["Mode"],
        json!({"GlobalJob": {}})
    );

    let path = "/services?status=true&filters=%7B%22mode%22%3A%5B%22replicated-job%22%5D%7D";
    let listed = client.get(path).await;
    assert_eq!(listed.as_array().unwrap().len(), 1);
    assert_eq!(
        listed[0]["ServiceStatus"],
        json!({"RunningTasks": 0, "DesiredTasks": 2, "CompletedTasks": 0})
    );
}

#[tokio::test]
async fn unusable_stored_labels_are_reported_to_clients() {
    let parts = Parts {
        nodes: Some(NodeClients::default()),
        ..Parts::default()
    };
    let client = Client::with_parts(Membership::Manager, parts);
    client
        .post("/services/create", &job("web", &json!({"Global": {}})))
        .await;
    let mut service = Service::clone(client.replicated.store().service_by_name("web").unwrap());
    service.spec.labels = [("mesh.clients".into(), "on".into())].into();
    let at = service.meta.updated_at;
    client
        .replicated
        .apply(&Transaction {
            at,
            writes: vec![Write::update(service.into())],
        })
        .unwrap();

    let report = client.get("/mesh/v1/cluster/diagnostics").await;
    assert!(
        report["Problems"]
            .to_string()
            .contains("service web: label mesh.clients"),
        "{report}"
    );

    let mut shown = client.get("/services/web").await;
    shown["Spec"]["Labels"]["mesh.clients"] = json!("none");
    let path = format!("/services/web/update?version={}", shown["Version"]["Index"]);
    client.post(&path, &shown["Spec"].to_string()).await;
}

#[tokio::test]
async fn forced_update_reruns_job() {
    let client = Client::manager();
    client
        .post("/services/create", &job("job", &json!({"ReplicatedJob": {}})))
        .await;
    let shown = client.get("/services/job").await;
    let mut spec = shown["Spec"].clone();
    spec["TaskTemplate"]["ForceUpdate"] = json!(1);
    let path = format!(
        "/services/job/update?version={}&registryAuthFrom=spec",
        shown["Version"]["Index"]
    );
    client.post(&path, &spec.to_string()).await;
    let again = client.get("/services/job").await;
    assert_eq!(again["JobStatus"]["JobIteration"]["Index"], 1);
    assert!(
        again.get("UpdateStatus").is_none(),
        "jobs run again rather than being updated: {again}"
    );
}

#[tokio::test]
async fn service_update_rejects_invalid_query_parameter_values() {
    let client = Client::manager();
    let body = job("web", &json!({"Replicated": {"Replicas": 1}}));
    client.post("/services/create", &body).await;
    for (query, reason) in [
        (
            "rollback=back",
            "invalid value for rollback: \"back\": expected none or previous",
        ),
        (
            "registryAuthFrom=hub",
            "invalid value for registryAuthFrom: \"hub\": expected spec or previous-spec",
        ),
    ] {
        let path = format!("/services/web/update?version=3&{query}");
        assert_eq!(
            client.refusal("POST", &path, &body).await,
            (400, reason.to_owned())
        );
    }
}

#[tokio::test]
async fn rebalance_request_is_validated_and_shown_in_service_inspect() {
    let client = Client::manager();
    client
        .post(
            "/services/create",
            &job("web", &json!({"Replicated": {"Replicas": 3}})),
        )
        .await;
    client
        .post("/services/create", &job("agent", &json!({"Global": {}})))
        .await;
    assert_eq!(
        client
            .ask("POST", "/mesh/v1/services/web/rebalance?parallelism=2", "")
            .await
            .0,
        200
    );
    let shown = client.get("/services/web").await;
    assert_eq!(
        (&shown["Rebalance"]["Parallelism"], &shown["Rebalance"]["Moved"]),
        (&json!(2), &json!(0))
    );
    for (path, status, reason) in [
        (
            "/mesh/v1/services/agent/rebalance",
            400,
            "rebalance can only be used with replicated mode",
        ),
        (
            "/mesh/v1/services/web/rebalance?parallelism=0",
            400,
            "must be at least 1",
        ),
        (
            "/mesh/v1/services/web/rebalance?parallelism=many",
            400,
            "\"many\" is not a number",
        ),
        ("/mesh/v1/services/nope/rebalance", 404, "service nope not found"),
    ] {
        let (found, message) = client.refusal("POST", path, "").await;
        assert!(
            found == status && message.contains(reason),
            "{path}: {found} {message}"
        );
    }
}

#[tokio::test]
async fn rollback_restores_previous_spec() {
    let client = Client::manager();
    let body =
        |image: &str| job("web", &json!({"Replicated": {"Replicas": 3}})).replace("mesh/whoami:1", image);
    client.post("/services/create", &body("mesh/whoami:1")).await;
    let update = async |query: &str| {
        let version = client.get("/services/web").await["Version"]["Index"].clone();
        client
            .ask(
                "POST",
                &format!("/services/web/update?version={version}&{query}"),
                &body("mesh/whoami:2"),
            )
            .await
    };
    assert_eq!(
        update("rollback=previous").await.0,
        400,
        "rollback should fail without a previous spec"
    );
    assert_eq!(update("rollback=none").await.0, 200);
    assert_eq!(update("rollback=previous").await.0, 200);
    let shown = client.get("/services/web").await;
    let image = |spec: &Value| spec["TaskTemplate"]["ContainerSpec"]["Image"].clone();
    assert_eq!(
        image(&shown["Spec"]),
        "mesh/whoami:1",
        "a rollback should ignore the spec in the request"
    );
    assert_eq!(image(&shown["PreviousSpec"]), "mesh/whoami:2");
    assert_eq!(shown["UpdateStatus"]["State"], "rollback_started");
    assert_eq!(shown["UpdateStatus"]["Message"], "manually requested rollback");
}

#[tokio::test]
async fn registry_credentials_persist_until_replaced() {
    let client = Client::manager();
    let body = job("web", &json!({"Replicated": {"Replicas": 1}}));
    let send = async |path: &str, password: &str| {
        let login = Login {
            username: "ann".into(),
            password: password.into(),
            ..Login::default()
        };
        let header = if password == "?" {
            password.to_owned()
        } else {
            login.to_header()
        };
        let request = Request::post(path).header("X-Registry-Auth", header);
        client
            .send_request(request.body(Body::from(body.clone())).unwrap())
            .await
            .status()
            .as_u16()
    };
    let kept = || {
        let store = client.replicated.store();
        let found = store.find_service("web").unwrap();
        (
            found.meta.version,
            Login::from_json(found.spec.registry_login.expose())
                .unwrap()
                .unwrap(),
        )
    };
    assert_eq!(
        (
            send("/services/create", "?").await,
            send("/services/create", "old").await
        ),
        (400, 201)
    );
    assert_eq!(
        (kept().1.password.as_str(), kept().1.registry.as_str()),
        ("old", "docker.io")
    );
    let update = |query: &str| format!("/services/web/update?version={}{query}", kept().0);
    assert_eq!(
        (send(&update(""), "").await, kept().1.password),
        (200, "old".to_owned())
    );
    assert_eq!(
        (send(&update(""), "new").await, kept().1.password),
        (200, "new".to_owned())
    );
    let previous = update("&registryAuthFrom=previous-spec");
    assert_eq!(
        (send(&previous, "").await, kept().1.password),
        (200, "old".to_owned())
    );
    let shown = client.get("/services/web").await.to_string();
    assert!(
        !shown.contains("password") && !shown.contains("username"),
        "{shown}"
    );
}

#[tokio::test]
async fn network_named_host_exists_by_default() {
    let client = Client::manager();
    let id = client.get("/networks/host?scope=swarm").await["Id"].clone();
    let task = json!({"ContainerSpec": {"Image": "mesh/whoami:1"}, "Networks": [{"Target": id}]});
    client
        .post(
            "/services/create",
            &json!({"Name": "web", "TaskTemplate": task}).to_string(),
        )
        .await;
    assert_eq!(
        client.get("/services/web").await["Spec"]["TaskTemplate"]["Networks"],
        task["Networks"]
    );
    let (status, message) = client
        .refusal(
            "POST",
            "/networks/create",
            r#"{"Name":"host","Driver":"overlay"}"#,
        )
        .await;
    assert_eq!(
        (status, message.as_str()),
        (
            409,
            "name conflicts with an existing object: network host already exists"
        )
    );
}
