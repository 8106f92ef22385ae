//! Tests of the plan for a stack.

use mesh_api::engine::service::NAMESPACE_LABEL;
use serde_json::{Value, json};

use super::fake_daemon::Client;

fn secret(name: &str, data: &str) -> Value {
    json!({"Name": name, "Labels": {NAMESPACE_LABEL: "shop"}, "Data": data})
}

/// Deploys a service that uses `secret`, without removing anything. Returns the plan.
async fn deploy(client: &Client, mut secret: Value) -> Value {
    let file = json!({"Name": "key", "UID": "0", "GID": "0", "Mode": 256});
    let container = json!({"Image": "app:1", "Secrets": [{"SecretName": secret["Name"], "File": file}]});
    let mut spec =
        json!({"Name": "web", "Labels": secret["Labels"], "TaskTemplate": {"ContainerSpec": container}});
    let plan = client
        .post("/mesh/v1/stacks/plan", &json!({"Secrets": [secret], "Services": [spec]}).to_string())
        .await;
    if plan["Secrets"][0]["IsNew"] == true {
        secret["Name"] = plan["Secrets"][0]["Version"].clone();
        let id = client.post("/secrets/create", &secret.to_string()).await["ID"].take();
        spec["TaskTemplate"]["ContainerSpec"]["Secrets"][0] =
            json!({"SecretID": id, "SecretName": secret["Name"], "File": file});
        let version = client.ask("GET", "/services/web", "").await.1["Version"]["Index"].as_u64();
        let path =
            version.map_or_else(|| "create?".to_owned(), |version| format!("web/update?version={version}&"));
        client.post(&format!("/services/{path}deployment={}", plan["Deployment"]), &spec.to_string()).await;
    }
    plan
}

#[tokio::test]
async fn old_secrets_are_obsolete_once_no_rollback_needs_them() {
    for names in [["key"; 3], ["key-1", "key-2", "key-3"]] {
        let client = Client::manager();
        deploy(&client, secret(names[0], "MQ==")).await;
        assert_eq!(deploy(&client, secret(names[1], "Mg==")).await["ObsoleteSecrets"], json!([]));
        // After two other changes, only the rollback of the stack needs the first version.
        let spec = client.get("/services/web").await["Spec"].take();
        let mut edited = spec.clone();
        edited["Labels"]["edited"] = "yes".into();
        for spec in [edited, spec] {
            let version = client.get("/services/web").await["Version"]["Index"].take();
            client.post(&format!("/services/web/update?version={version}"), &spec.to_string()).await;
        }
        let same = deploy(&client, secret(names[1], "Mg==")).await;
        assert_eq!(
            (&same["Services"][0]["Effect"], &same["ObsoleteSecrets"]),
            (&json!("Unchanged"), &json!([]))
        );
        assert_eq!(deploy(&client, secret(names[2], "Mw==")).await["ObsoleteSecrets"], json!([names[0]]));
    }
}

#[tokio::test]
async fn rotated_and_foreign_secrets_are_never_obsolete() {
    let client = Client::manager();
    client.post("/secrets/create", r#"{"Name":"key","Data":"MA=="}"#).await;
    deploy(&client, secret("key", "MQ==")).await;
    for name in ["key.v3", "spare"] {
        client.post("/secrets/create", &secret(name, "Mg==").to_string()).await;
    }
    assert_eq!(deploy(&client, secret("key", "MQ==")).await["ObsoleteSecrets"], json!([]));
    // The file drops the secret `key`, whose version 2 the service has used.
    deploy(&client, secret("other", "MQ==")).await;
    assert_eq!(deploy(&client, secret("other", "Mg==")).await["ObsoleteSecrets"], json!([]));
}
