//! Tests of `GET /metrics` on the API socket.

use serde_json::Value;

use super::fake_daemon::{Client, Membership};

#[tokio::test]
async fn manager_metrics_contain_number_of_missing_tasks_but_no_secrets() {
    let client = Client::manager();
    let secret = r#"{"Name":"key","Data":"aHVudGVyMg=="}"#;
    client.post("/secrets/create", secret).await;
    let container = r#"{"Image":"mesh/whoami:1","Env":["PASSWORD=hunter2"]}"#;
    let web = format!(
        r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{container}}},"Mode":{{"Replicated":{{"Replicas":3}}}}}}"#
    );
    client.post("/services/create", &web).await;
    let job = format!(
        r#"{{"Name":"job","TaskTemplate":{{"ContainerSpec":{container}}},"Mode":{{"ReplicatedJob":{{}}}}}}"#
    );
    client.post("/services/create", &job).await;
    let response = client.send("GET", "/v1.41/metrics", "").await;
    assert_eq!(
        response.headers()["content-type"],
        prometheus_client::encoding::prometheus_text::CONTENT_TYPE
    );
    let Value::String(text) = client.get("/metrics").await else {
        panic!("expected a plain text body")
    };
    assert!(
        text.contains("\nmesh_service_missing_tasks{service=\"web\"} 3\n"),
        "{text}"
    );
    assert!(
        !text.contains("hunter2") && !text.contains("aHVudGVyMg"),
        "{text}"
    );
}

#[tokio::test]
async fn worker_exports_no_cluster_metrics() {
    let Value::String(text) = Client::new(Membership::Worker).get("/metrics").await else {
        panic!("expected a plain text body")
    };
    assert!(
        text.contains("\nswarm_node_manager 0\n") && !text.contains("mesh_cluster"),
        "{text}"
    );
}
