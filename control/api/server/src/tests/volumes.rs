//! Tests of the volume endpoints, which work whether or not the node is in a cluster.

use serde_json::json;

use super::fake_daemon::{Client, Membership};

#[tokio::test]
async fn volumes_can_be_created_listed_pruned_and_removed() {
    let client = Client::new(Membership::Outside);
    let body = r#"{"Name":"data","Driver":"local","Labels":{"tier":"back"}}"#;
    let made = client.post("/v1.50/volumes/create", body).await;
    assert_eq!(
        (&made["Name"], &made["Driver"], &made["Scope"]),
        (&json!("data"), &json!("local"), &json!("local"))
    );
    assert!(
        made["Mountpoint"]
            .as_str()
            .unwrap()
            .ends_with("/volumes/data/_data"),
        "{made}"
    );
    assert_eq!(
        client.post("/volumes/create", body).await,
        made,
        "creating an existing volume should succeed"
    );
    let unnamed = client.post("/volumes/create", "{}").await;
    let name = unnamed["Name"].as_str().unwrap().to_owned();
    assert_eq!(name.len(), 64);

    let listed = client
        .get("/volumes?filters=%7B%22label%22%3A%5B%22tier%3Dback%22%5D%7D")
        .await;
    assert_eq!(listed["Volumes"], json!([made]));
    assert_eq!(client.get("/volumes/data").await, made);
    let pruned = client.post("/volumes/prune", "").await;
    assert_eq!(
        pruned["VolumesDeleted"],
        json!([name]),
        "prune should keep named volumes"
    );
    let (status, _) = client.ask("DELETE", "/volumes/data", "").await;
    assert_eq!(status, 204);
    for method in ["GET", "DELETE"] {
        let refused = client.refusal(method, "/volumes/data", "").await;
        assert_eq!(refused, (404, "get data: no such volume".to_owned()));
    }
    assert_eq!(client.ask("DELETE", "/volumes/data?force=1", "").await.0, 204);
}

#[tokio::test]
async fn invalid_volume_spec_is_rejected() {
    let client = Client::new(Membership::Worker);
    for (body, reason) in [
        (
            r#"{"Name":"a/b"}"#,
            "includes invalid characters for a local volume name",
        ),
        (r#"{"Name":"..","Driver":"local"}"#, "includes invalid characters"),
        (
            r#"{"Name":"ab","DriverOpts":{"size":"1g"}}"#,
            "the supported options are type, device and o",
        ),
    ] {
        let (status, message) = client.refusal("POST", "/volumes/create", body).await;
        assert!(status == 400 && message.contains(reason), "{status} {message}");
    }
    let (status, message) = client
        .refusal("POST", "/volumes/create", r#"{"Name":"ab","Driver":"nfs"}"#)
        .await;
    assert!(
        status == 404 && message.contains("supports only the \"local\" driver"),
        "{status} {message}"
    );
}
