//! Tests for the output and requests of `meshctl service`.

use serde_json::{Value, json};

use super::fake_daemon::FakeDaemon;

const SERVICE: &str = r#"{"ID":"s1","Version":{"Index":7},"Spec":{"Name":"web",
    "TaskTemplate":{"ContainerSpec":{"Image":"a:1"}},"Mode":{"Replicated":{"Replicas":1}}}}"#;

/// Starts a daemon that reports `steps` as the rollout of the service `web`.
fn rolling_out(steps: &[Value]) -> FakeDaemon {
    let lines: String = steps.iter().map(|step| step.to_string() + "\n").collect();
    FakeDaemon::new(&[
        ("GET /services/web", 200, SERVICE),
        ("POST /services/create", 201, r#"{"ID":"s1"}"#),
        ("POST /services/s1/update", 200, "{}"),
        ("GET /mesh/v1/services/s1/rollout", 200, &lines),
        ("GET /mesh/v1/convergence", 200, r#"{"Converged":true,"Index":5}"#),
    ])
}

#[tokio::test]
async fn service_create_prints_task_errors_until_a_task_is_running() {
    let pending =
        json!({"Progress": ["progress: 0"], "Replicas": [{"Label": "1/1", "Error": "no suitable node"}]});
    let running = json!({"State": "Monitoring", "Progress": ["progress: 1"], "Message": "converged"});
    let daemon = rolling_out(&[pending.clone(), pending, running]);
    assert_eq!(
        daemon.meshctl(&["service", "create", "mesh/whoami:1"]).await,
        "s1\nprogress: 0\n1/1: no suitable node\nprogress: 1\nconverged\n"
    );
    let sent = daemon.changes();
    assert!(
        sent[0].starts_with(r#"POST /services/create {"Name":"","#),
        "the name must be empty so that the daemon generates one: {sent:?}"
    );
    assert_eq!(
        daemon
            .meshctl(&["service", "create", "-q", "mesh/whoami:1"])
            .await,
        "s1\n"
    );
    assert_eq!(
        daemon
            .meshctl(&["service", "create", "-d", "mesh/whoami:1"])
            .await,
        "s1\n"
    );
}

#[tokio::test]
async fn monitor_flag_waits_for_late_failure() {
    let failed =
        json!({"State": "Failed", "Reason": "FromTheFuture", "Message": "paused", "Error": "exit 1"});
    let daemon = rolling_out(&[json!({"State": "Monitoring"}), failed]);
    assert_eq!(
        daemon
            .meshctl(&["service", "update", "-q", "--monitor", "--image", "a:2", "web"])
            .await,
        "web\npaused: exit 1\n"
    );
    assert!(daemon.changes()[0].starts_with("POST /services/s1/update?version=7&refreshImage=1 "));
}

#[tokio::test]
async fn service_rollback_is_equivalent_to_update_with_rollback_flag() {
    let daemon = rolling_out(&[json!({"State": "Complete", "Message": "done"})]);
    for words in [
        &["service", "rollback", "web"][..],
        &["service", "update", "--rollback", "web"],
    ] {
        assert_eq!(daemon.meshctl(words).await, "web\ndone\n");
        assert!(daemon.changes()[0].starts_with("POST /services/s1/update?version=7&rollback=previous "));
    }
    assert_eq!(
        daemon
            .meshctl(&["service", "update", "--rollback", "--image", "a:2", "web"])
            .await,
        "other flags may not be combined with --rollback\n"
    );
    assert_eq!(daemon.changes(), Vec::<String>::new());
}

#[tokio::test]
async fn service_scale_continues_after_unknown_service() {
    let daemon = rolling_out(&[json!({"State": "Held", "Message": "held"})]);
    assert_eq!(
        daemon.meshctl(&["service", "scale", "nope=2", "web=1"]).await,
        "nope: no such service: nope\nweb scaled to 1\nheld\n"
    );
}

#[tokio::test]
async fn missing_daemon_socket_is_reported_in_one_line() {
    let daemon = FakeDaemon::new(&[]);
    daemon.remove_socket();
    let output = daemon.meshctl(&["service", "create", "mesh/whoami:1"]).await;
    assert!(
        output.starts_with("Cannot connect to the mesh daemon at unix://"),
        "{output}"
    );
    assert_eq!(output.lines().count(), 1, "{output}");
}

#[tokio::test]
async fn mount_flag_parses_quoted_fields_like_docker() {
    let daemon = FakeDaemon::new(&[
        ("HEAD /_ping", 200, ""),
        ("POST /services/create", 201, r#"{"ID":"s1"}"#),
    ]);
    let mount = r#"src=nfs,"dst=/a ""b""",volume-opt=type=nfs,"volume-opt=o=addr=192.0.2.1,rw,nfsvers=4""#;
    let arguments = [
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--mount",
        mount,
        "a:1",
    ];
    let sent_mounts = || {
        let request = daemon.changes().pop().unwrap();
        let body: serde_json::Value = serde_json::from_str(&request[request.find('{').unwrap()..]).unwrap();
        body["TaskTemplate"]["ContainerSpec"]["Mounts"].clone()
    };
    let driver = serde_json::json!({"Options": {"o": "addr=192.0.2.1,rw,nfsvers=4", "type": "nfs"}});
    let expected = serde_json::json!([
        {"Type": "volume", "Source": "nfs", "Target": "/a \"b\"", "VolumeOptions": {"DriverConfig": driver}}
    ]);
    assert_eq!(daemon.meshctl(&arguments).await, "s1\n");
    assert_eq!(sent_mounts(), expected);
    let ran = daemon.docker(&arguments).await;
    assert!(ran.status.success(), "{ran:?}");
    assert_eq!(sent_mounts(), expected);
}
