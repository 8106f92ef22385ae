//! Tests the variables and the removal of a stack, and the rotation of its secrets.

use axum::http::StatusCode;
use mesh_api::engine::service::NAMESPACE_LABEL;
use mesh_raft::StoreAccess;
use serde_json::{Value, json};

use super::fake_daemon::Client;
use super::tls_client::{TestUser, listen, request, text};

const STACK: &str = "/mesh/v1/stacks/shop";
const VARIABLES: &str = "/mesh/v1/stacks/shop/env";

/// Returns a client of a cluster with a stack whose two services share a network and a secret.
async fn deployed() -> Client {
    let labels = json!({NAMESPACE_LABEL: "shop", "tier": "back"});
    let file = json!({"Name": "key", "UID": "0", "GID": "0", "Mode": 256});
    let container = json!({"Image": "127.0.0.1:1/app:1", "Secrets": [{"SecretName": "key", "File": file}]});
    let task = json!({"ContainerSpec": container, "Networks": [{"Target": "shop_default"}]});
    let stack = json!({
        "Networks": [{"Name": "shop_default", "Driver": "overlay", "Labels": labels}],
        "Secrets": [{"Name": "key", "Labels": labels, "Data": "MQ=="}],
        "Services": [{"Name": "web", "TaskTemplate": task}, {"Name": "worker", "TaskTemplate": task}],
    });
    let client = Client::manager();
    client.post(&format!("{STACK}/deploy"), &stack.to_string()).await;
    client
}

async fn secret_of(client: &Client, service: &str) -> Value {
    let mut service = client.get(&format!("/services/{service}")).await;
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"][0]["SecretName"].take()
}

#[tokio::test]
async fn removal_is_one_transaction_that_a_rollback_undoes() {
    let client = deployed().await;
    let index = client.replicated.store().index();
    let (_, removal) = client.ask("DELETE", STACK, "").await;
    assert_eq!(removal["Removed"].as_array().unwrap().len(), 4, "{removal}");
    assert_eq!(client.replicated.store().index(), index + 1);
    assert_eq!(client.get("/services").await, json!([]));
    assert_eq!(client.get("/secrets").await, json!([]));
    client.post(&format!("{STACK}/rollback"), "{}").await;
    assert_eq!(secret_of(&client, "web").await, "key");
    client.get("/networks/shop_default").await;
}

#[tokio::test]
async fn rotation_gives_all_users_the_new_version_in_one_transaction() {
    let client = deployed().await;
    let index = client.replicated.store().index();
    let rotated = client
        .post("/mesh/v1/secrets/key/rotate", r#"{"Data":"Mg=="}"#)
        .await;
    assert_eq!(rotated["Name"], "key.v2");
    assert_eq!(client.replicated.store().index(), index + 1);
    for service in ["web", "worker"] {
        assert_eq!(secret_of(&client, service).await, "key.v2");
    }
    assert_eq!(
        client.get("/secrets/key.v2").await["Spec"]["Labels"]["tier"],
        "back"
    );
}

#[tokio::test]
async fn rotation_needs_a_secret_with_a_next_version() {
    let client = Client::manager();
    let last = r#"{"Name":"old.v4294967295","Data":"MA=="}"#;
    client.post("/secrets/create", last).await;
    for (name, expected) in [("nope", "not found"), ("old", "highest possible version")] {
        let path = format!("/mesh/v1/secrets/{name}/rotate");
        let (_, message) = client.refusal("POST", &path, r#"{"Data":"Mg=="}"#).await;
        assert!(message.contains(expected), "{message}");
    }
}

#[tokio::test]
async fn only_admins_and_the_stacks_deployers_read_its_variables() {
    let client = deployed().await;
    for path in [VARIABLES, "/mesh/v1/stacks/other/env"] {
        client.post(path, r#"{"Set":{"TOKEN":"hunter2"}}"#).await;
    }
    let addr = listen(&client).await;
    let deployer = TestUser::add(&client, "ci", "deployer").await;
    let viewer = TestUser::add(&client, "guest", "viewer").await;
    for (user, call, is_allowed) in [
        (&deployer, "GET /mesh/v1/stacks/shop/env", true),
        (&deployer, "POST /mesh/v1/stacks/shop/env", false),
        (&deployer, "GET /mesh/v1/stacks/other/env", false),
        (&viewer, "GET /mesh/v1/stacks/shop/env", false),
    ] {
        let response = user.send(addr, request(call, "")).await.unwrap();
        assert_eq!(response.status() == StatusCode::FORBIDDEN, !is_allowed, "{call}");
        assert_eq!(text(response).await.contains("hunter2"), is_allowed, "{call}");
    }
}

#[tokio::test]
async fn invalid_change_of_variables_changes_none() {
    let client = Client::manager();
    client.post(VARIABLES, r#"{"Set":{"A":"1"}}"#).await;
    for change in [
        r#"{"Set":{"A":"2","B=":"3"}}"#,
        r#"{"Set":{"A":"2"},"Unset":["B"]}"#,
    ] {
        assert_eq!(client.refusal("POST", VARIABLES, change).await.0, 400, "{change}");
    }
    assert_eq!(client.get(VARIABLES).await, json!({"A": "1"}));
}
