//! Tests the deployment of stacks through the API, and the limits of the deployer role.

use axum::http::StatusCode;
use mesh_api::engine::service::NAMESPACE_LABEL;
use mesh_raft::StoreAccess;
use serde_json::{Value, json};

use super::fake_daemon::Client;
use super::tls_client::{TestUser, listen, request, text};

const DEPLOY: &str = "/mesh/v1/stacks/shop/deploy";
const CONTAINER: &str = "/Services/0/TaskTemplate/ContainerSpec";

/// Returns a stack whose secret and config have the Base64 text `data`.
fn stack(data: &str) -> Value {
    let content = |name| json!([{"Name": name, "Labels": {NAMESPACE_LABEL: "shop"}, "Data": data}]);
    let file = json!({"Name": "file", "UID": "0", "GID": "0", "Mode": 256});
    let container = json!({"Image": "127.0.0.1:1/app:1", "Secrets": [{"SecretName": "key", "File": file}],
        "Configs": [{"ConfigName": "site", "File": file}]});
    let mount = json!({"Type": "bind", "Source": "/etc", "Target": "/host", "ReadOnly": true});
    let agent =
        json!({"Name": "agent", "TaskTemplate": {"ContainerSpec": {"Image": "agent:1", "Mounts": [mount]}}});
    let web = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": container}});
    json!({"Secrets": content("key"), "Configs": content("site"), "Services": [web, agent]})
}

async fn contents(client: &Client) -> Value {
    let container = &client.get("/services/web").await["Spec"]["TaskTemplate"]["ContainerSpec"];
    json!([
        container["Secrets"][0]["SecretName"],
        container["Configs"][0]["ConfigName"]
    ])
}

#[tokio::test]
async fn invalid_service_leaves_nothing_behind() {
    let client = Client::manager();
    let index = client.replicated.store().index();
    let mut wanted = stack("MQ==");
    client
        .post("/mesh/v1/stacks/shop/plan", &wanted.to_string())
        .await;
    wanted["Services"][1]["Labels"] = json!({"mesh.loopback-ports": "80"});
    assert_eq!(
        client
            .post("/mesh/v1/stacks/shop/plan", &wanted.to_string())
            .await["Problem"]["Name"],
        "agent"
    );
    assert_eq!(client.ask("POST", DEPLOY, &wanted.to_string()).await.0, 400);
    assert_eq!(client.replicated.store().index(), index);
}

#[tokio::test]
async fn rollback_restores_config_but_not_rotated_secret() {
    let client = Client::manager();
    for data in ["MQ==", "Mg==", "Mw=="] {
        client.post(DEPLOY, &stack(data).to_string()).await;
    }
    assert_eq!(client.ask("DELETE", "/secrets/key", "").await.0, 204);
    let index = client.replicated.store().index();
    let plan = client
        .post("/mesh/v1/stacks/shop/rollback?to=1&dryRun=1", "{}")
        .await;
    assert_eq!(
        (&plan["Restores"], client.replicated.store().index()),
        (&json!(1), index)
    );
    client.post("/mesh/v1/stacks/shop/rollback?to=1", "{}").await;
    assert_eq!(contents(&client).await, json!(["key.v3", "site"]));
    client.ask("DELETE", "/configs/site.v2", "").await;
    let (_, refusal) = client
        .ask("POST", "/mesh/v1/stacks/shop/rollback?to=2", "{}")
        .await;
    assert!(
        refusal
            .to_string()
            .contains("was deleted (config not found: site.v2)"),
        "{refusal}"
    );
}

#[tokio::test]
async fn old_versions_are_removed_with_their_last_revision() {
    let client = Client::manager();
    client
        .post("/secrets/create", r#"{"Name":"key","Data":"MA=="}"#)
        .await;
    let mut removed = Vec::new();
    for number in 1..=11 {
        let plan = client
            .post(DEPLOY, &stack(&format!("AA{number:02}")).to_string())
            .await;
        removed.extend(plan["Removed"].as_array().unwrap().clone());
    }
    assert_eq!(removed, ["secret key.v2", "config site"]);
    client.get("/secrets/key").await;
}

#[tokio::test]
async fn deployer_cannot_tell_whether_a_volume_exists() {
    let client = Client::manager();
    let sharing = |name: &str| {
        let mut wanted = stack("MQ==");
        wanted["SharedVolumes"] = json!([name]);
        wanted.to_string()
    };
    client.post(DEPLOY, &sharing("taken")).await;
    let (addr, deployer) = (
        listen(&client).await,
        TestUser::add(&client, "ci", "deployer").await,
    );
    for name in ["taken", "free"] {
        let response = deployer
            .send(addr, request(&format!("POST {DEPLOY}"), &sharing(name)))
            .await
            .unwrap();
        assert_eq!(response.status(), StatusCode::OK, "{name}");
        assert_eq!(client.replicated.store().volume(name).is_some(), name == "taken");
    }
}

#[tokio::test]
async fn deployer_changes_only_what_runs_inside_its_stack() {
    let client = Client::manager();
    client
        .post("/secrets/create", r#"{"Name":"shop_foreign","Data":"MA=="}"#)
        .await;
    client
        .post("/networks/create", r#"{"Name":"foreign","Driver":"overlay"}"#)
        .await;
    client
        .post(
            "/services/create",
            r#"{"Name":"shop_foreign","TaskTemplate":{"ContainerSpec":{"Image":"agent:1"}},
                "Labels":{"mesh.http":"taken.example:80"},"EndpointSpec":{"Ports":[{"TargetPort":80,"PublishedPort":81}]}}"#,
        )
        .await;
    client.post(DEPLOY, &stack("MQ==").to_string()).await;
    let (addr, deployer) = (
        listen(&client).await,
        TestUser::add(&client, "ci", "deployer").await,
    );
    let deploy = async |pointer: &str, fields: &Value| {
        let mut wanted = stack("Mg==");
        wanted
            .pointer_mut(pointer)
            .unwrap()
            .as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        let response = deployer
            .send(addr, request(&format!("POST {DEPLOY}"), &wanted.to_string()))
            .await
            .unwrap();
        (response.status(), text(response).await)
    };
    let index = client.replicated.store().index();
    let digest = format!("127.0.0.1:1/app@sha256:{}", "1".repeat(64));
    for (pointer, fields, named) in [
        (CONTAINER, json!({"Image": "postgres:17"}), "repository"),
        (CONTAINER, json!({"Image": digest}), "neither uploaded"),
        (
            CONTAINER,
            json!({"Mounts": [{"Type": "volume", "Source": "foreign", "Target": "/a"}]}),
            "mounts",
        ),
        (CONTAINER, json!({"User": "0"}), "user"),
        (CONTAINER, json!({"CapabilityAdd": ["SYS_ADMIN"]}), "capabilities"),
        (
            CONTAINER,
            json!({"Labels": {"mesh.privileged": "on"}}),
            "label mesh.privileged",
        ),
        (CONTAINER, json!({"OomScoreAdj": -1000}), "container options"),
        (
            &format!("{CONTAINER}/Secrets/0"),
            json!({"SecretName": "shop_foreign"}),
            "secrets",
        ),
        (
            "/Services/0/TaskTemplate",
            json!({"Networks": [{"Target": "foreign"}]}),
            "networks",
        ),
        (
            "/Services/0/TaskTemplate",
            json!({"Placement": {"Constraints": ["node.role==manager"]}}),
            "placement",
        ),
        (
            "/Services/0",
            json!({"Labels": {"mesh.http": "bank.example:80"}}),
            "label mesh.http",
        ),
        (
            "/Services/0",
            json!({"EndpointSpec": {"Ports": [{"TargetPort": 80}]}}),
            "ports",
        ),
        (
            "/Services/0",
            json!({"Mode": {"Replicated": {"Replicas": 21}}}),
            "20 replicas",
        ),
        ("/Services/1", json!({"Name": "shop_foreign"}), "create service"),
        (
            "/Services/1/TaskTemplate/ContainerSpec",
            json!({"Image": "agent:2"}),
            "access to its node",
        ),
        (
            "/Secrets/0",
            json!({"Name": "shop_foreign", "Data": "MA==", "Labels": {}}),
            "define secret",
        ),
        (
            "/Secrets/0",
            json!({"Labels": {NAMESPACE_LABEL: "other"}}),
            "labels of secret",
        ),
        ("", json!({"Attachable": {"foreign": true}}), "network foreign"),
        (
            "",
            json!({"Services": [stack("")["Services"][0]], "Options": {"Prune": true}}),
            "remove a service",
        ),
    ] {
        let (status, body) = deploy(pointer, &fields).await;
        assert!(
            status == StatusCode::FORBIDDEN && body.contains(named),
            "{fields}: {status} {body}"
        );
    }
    // The refusal is the same whether or not another stack has the route, port or secret.
    let secret = format!("{CONTAINER}/Secrets/0");
    let route = |host: &str| json!({"Labels": {"mesh.http": format!("{host}.example:80")}});
    let port =
        |number: u16| json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": number}]}});
    for (pointer, taken, free) in [
        ("/Services/0", route("taken"), route("free")),
        ("/Services/0", port(81), port(82)),
        (
            secret.as_str(),
            json!({"SecretName": "shop_foreign"}),
            json!({"SecretName": "missing"}),
        ),
    ] {
        assert_eq!(deploy(pointer, &taken).await, deploy(pointer, &free).await);
    }
    assert_eq!(client.replicated.store().index(), index);
    let (status, body) = deploy(
        CONTAINER,
        &json!({"Image": "127.0.0.1:1/app:2", "Env": ["A=1"], "Args": ["b"]}),
    )
    .await;
    assert_eq!(status, StatusCode::OK, "{body}");
    assert_eq!(contents(&client).await, json!(["key.v2", "site.v2"]));
    assert_eq!(
        client
            .replicated
            .store()
            .revisions("shop")
            .next_back()
            .unwrap()
            .user,
        "ci"
    );
    let (_, body) = deploy("", &json!({"Secrets": []})).await;
    assert!(
        body.contains("change the secrets"),
        "the first version has been rotated: {body}"
    );

    let mounts = json!([{"Type": "volume", "Source": "external", "Target": "/a"}]);
    let mut mounting = stack("Mg==");
    mounting.pointer_mut(CONTAINER).unwrap()["Mounts"] = mounts.clone();
    client.post(DEPLOY, &mounting.to_string()).await;
    let (_, body) = deploy(CONTAINER, &json!({"Mounts": mounts, "Args": ["c"]})).await;
    assert!(body.contains("external volume"), "{body}");
}
