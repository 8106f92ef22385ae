//! Tests `meshctl backup restore`.

use serde_json::{Value, json};

use super::fake_daemon::FakeDaemon;

/// Starts a daemon whose repository has a snapshot of each of the `volumes`.
fn daemon(volumes: &[&str], restored: &Value) -> FakeDaemon {
    let time = "2020-01-04T03:00:00Z";
    let snapshot = |name: &&str| json!({"ClusterID": "c", "Time": time, "Kind": "volume", "Name": name});
    FakeDaemon::new(&[
        ("GET /swarm", 200, r#"{"ID":"c"}"#),
        (
            "GET /mesh/v1/backups/snapshots",
            200,
            &volumes.iter().map(snapshot).collect::<Value>().to_string(),
        ),
        (
            "POST /mesh/v1/backups/volumes/data/restore",
            200,
            &restored.to_string(),
        ),
        ("GET /mesh/v1/volumes", 200, "{}"),
    ])
}

#[tokio::test]
async fn restore_refuses_a_hostname_that_two_nodes_have_had() {
    let daemon = daemon(
        &["data@n1@aaaa", "data@n1@bbbb", "data@n10@cccc"],
        &json!({"Node": "n1"}),
    );
    let refusal = daemon.meshctl(&["backup", "restore", "data@n1"]).await;
    let (_, copies) = refusal.split_once("specify one of ").expect(&refusal);
    let names: Vec<_> = copies
        .split(", ")
        .map(|copy| copy.split_once(" (saved ").expect(copy).0)
        .collect();
    assert_eq!(names, ["data@n1@aaaa", "data@n1@bbbb"]);
    for name in ["data@n1@aaaa", "data@n10"] {
        let output = daemon.meshctl(&["backup", "restore", name]).await;
        assert!(
            output.starts_with(&format!("Restoring volume {name}")),
            "{output}"
        );
        assert!(output.ends_with("Restored volume data on n1.\n"), "{output}");
    }
}

#[tokio::test]
async fn restore_reports_a_service_that_does_not_return() {
    let daemon = daemon(&["data"], &json!({"Node": "n1", "Services": ["db"]}));
    daemon.add("GET /services/db", 200, r#"{"ID":"s1","Spec":{"Name":"db"}}"#);
    let failed = json!({"State": "Failed", "Message": "task db.1 has failed", "Error": "non-zero exit (1)"});
    daemon.add("GET /mesh/v1/services/s1/rollout", 200, &format!("{failed}\n"));
    let output = daemon.meshctl(&["backup", "restore", "data"]).await;
    assert!(
        output.ends_with("task db.1 has failed: non-zero exit (1)\n"),
        "{output}"
    );
}
