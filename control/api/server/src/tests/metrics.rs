//! What Prometheus is answered at the API's socket.

use serde_json::Value;

use super::double::{Client, Standing};

#[tokio::test]
async fn a_manager_tells_of_services_that_lack_tasks_and_of_no_secrets() {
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
    let answer = client.send("GET", "/v1.41/metrics", "").await;
    assert_eq!(answer.headers()["content-type"], prometheus_client::encoding::prometheus_text::CONTENT_TYPE);
    let Value::String(text) = client.get("/metrics").await else { panic!("no text") };
    assert!(text.contains("\nmesh_service_missing_tasks{service=\"web\"} 3\n"), "{text}");
    assert!(text.contains("\nmesh_cluster_degraded_services 1\n"), "{text}");
    assert!(!text.contains("hunter2") && !text.contains("aHVudGVyMg"), "{text}");
}

#[tokio::test]
async fn a_worker_tells_of_itself_alone() {
    let Value::String(text) = Client::new(Standing::Worker).get("/metrics").await else { panic!("no text") };
    assert!(text.contains("\nswarm_node_manager 0\n") && !text.contains("mesh_cluster"), "{text}");
}
