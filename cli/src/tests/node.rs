//! Tests for the output and requests of `meshctl node`, and for the hints about volume locations.

use super::fake_daemon::FakeDaemon;

const INFO: &str = r#"{"Swarm":{"NodeID":"n1id","LocalNodeState":"active","ControlAvailable":true}}"#;

const STATUS: &str = r#","ManagerStatus":{"Reachability":"reachable","Addr":"192.0.2.12:2377"}"#;

fn node(role: &str, manager: bool, state: &str) -> String {
    let status = if manager { STATUS } else { "" };
    format!(
        r#"{{"ID":"n2id","Version":{{"Index":4}},"Spec":{{"Role":"{role}","Availability":"active"}},"Status":{{"State":
        "{state}"}}{status}}}"#
    )
    .replace('\n', "")
}

fn put(node: &str) -> String {
    format!("{{\"Type\":\"Put\",\"Index\":5,\"Object\":{{\"Kind\":\"node\",\"Value\":{node}}}}}\n")
}

#[tokio::test]
async fn promote_command_keeps_waiting_when_the_leader_changes() {
    let (worker, wanted) = (node("worker", false, "ready"), node("manager", false, "ready"));
    let voting = put(&wanted) + &put(&node("manager", true, "ready"));
    let daemon = FakeDaemon::new(&[
        ("GET /info", 200, INFO),
        ("GET /nodes/n2", 200, &worker),
        ("GET /nodes/n2id", 200, &worker),
        (
            "POST /nodes/n2id/update",
            500,
            r#"{"code":"OutOfSequence","message":"update out of sequence"}"#,
        ),
        ("POST /nodes/n2id/update", 200, ""),
        // Script three responses to the CLI's watch requests. The first stream ends before the promotion has completed.
        // The second request fails because there is no leader. The third stream reports the completed promotion.
        ("GET /mesh/v1/watch", 200, &put(&wanted)),
        (
            "GET /mesh/v1/watch",
            503,
            r#"{"message":"The swarm does not have a leader."}"#,
        ),
        ("GET /mesh/v1/watch", 200, &voting),
    ]);
    assert_eq!(
        daemon.meshctl(&["node", "promote", "n2"]).await,
        "waiting until n2 is a manager (Ctrl-C does not cancel the change)\nNode n2 promoted to a manager in the swarm.\n"
    );
    let sent = daemon.changes();
    assert_eq!(
        sent.len(),
        2,
        "the update must be retried after a version conflict: {sent:?}"
    );
    assert!(sent[1].contains(r#""Role":"manager""#), "{sent:?}");
}

#[tokio::test]
async fn promote_command_does_not_wait_if_node_is_down_or_already_manager() {
    let (voting, down) = (node("manager", true, "ready"), node("worker", false, "down"));
    let daemon = FakeDaemon::new(&[
        ("GET /info", 200, INFO),
        ("GET /nodes/n2", 200, &voting),
        ("GET /nodes/n3", 200, &down),
        ("GET /nodes/n2id", 200, &down),
        ("POST /nodes/n2id/update", 200, ""),
    ]);
    assert_eq!(
        daemon.meshctl(&["node", "promote", "n2"]).await,
        "Node n2 is already a manager.\n"
    );
    assert_eq!(daemon.changes(), Vec::<String>::new());
    assert_eq!(
        daemon.meshctl(&["node", "promote", "n3"]).await,
        "node n3 is down; it will become a manager when it is ready again\nNode n3 promoted to a manager in the swarm.\n"
    );
    assert_eq!(
        daemon.meshctl(&["node", "promote", "-d", "n3"]).await,
        "Node n3 promoted to a manager in the swarm.\n"
    );
}

#[tokio::test]
async fn demote_works_on_manager_that_cli_is_connected_to() {
    let own = node("manager", true, "ready").replace("n2id", "n1id");
    let worker =
        r#"{"code":"NotManager","message":"This node is not a swarm manager. Worker nodes can't be used to view or modify cluster
        state."}"#
            .replace('\n', "");
    let daemon = FakeDaemon::new(&[
        ("GET /info", 200, INFO),
        ("GET /nodes/n1id", 200, &own),
        ("POST /nodes/n1id/update", 200, ""),
        ("GET /mesh/v1/watch", 200, &put(&own)),
        ("GET /mesh/v1/watch", 503, &worker),
    ]);
    assert_eq!(
        daemon.meshctl(&["node", "demote", "self"]).await,
        "waiting until self is a worker (Ctrl-C does not cancel the change)\nManager self demoted in the swarm.\n"
    );
}

#[tokio::test]
async fn self_demotion_succeeds_if_its_response_is_lost() {
    let worker = r#"{"code":"NotManager","message":"This node is not a swarm manager. Worker nodes can't be used to view state."}"#;
    // meshctl is connected to `n1id`. That node's role proves nothing about the demotion of `n2id`.
    for (id, is_demoted) in [("n1id", true), ("n2id", false)] {
        let (manager, inspect) = (
            node("manager", true, "ready").replace("n2id", id),
            format!("GET /nodes/{id}"),
        );
        let daemon = FakeDaemon::new(&[
            ("GET /info", 200, INFO),
            (&inspect, 200, &manager),
            (&inspect, 200, &manager),
            (
                &format!("POST /nodes/{id}/update"),
                503,
                r#"{"message":"the connection was lost"}"#,
            ),
            (&inspect, 503, worker),
            ("GET /mesh/v1/watch", 503, worker),
        ]);
        let output = daemon.meshctl(&["node", "demote", id]).await;
        assert_eq!(output.contains("demoted in the swarm"), is_demoted, "{output}");
    }
}

#[tokio::test]
async fn demote_and_rm_errors_include_hints() {
    let manager = node("manager", true, "ready");
    let error_body = |code: &str, message: &str| format!(r#"{{"code":"{code}","message":"{message}"}}"#);
    let last = error_body(
        "LastManager",
        "attempting to demote the last manager of the swarm",
    );
    let quorum = error_body(
        "QuorumLoss",
        "can't remove member from the raft: this would result in a loss of quorum",
    );
    let daemon = FakeDaemon::new(&[
        ("GET /info", 200, INFO),
        ("GET /nodes/n2", 200, &manager),
        ("GET /nodes/n2id", 200, &manager),
        (
            "GET /nodes/nope",
            404,
            &error_body("NotFound", "node nope not found"),
        ),
        ("POST /nodes/n2id/update", 400, &last),
        ("DELETE /nodes/n2", 400, &quorum),
    ]);
    assert_eq!(
        daemon.meshctl(&["node", "demote", "nope", "n2"]).await,
        "no such node: nope\nError response from daemon: attempting to demote the last manager of the swarm \
         (promote another node first: `meshctl node promote`)\n"
    );
    assert_eq!(
        daemon.meshctl(&["node", "rm", "--force", "n2"]).await,
        "Error response from daemon: can't remove member from the raft: this would result in a loss of quorum \
         (start the unreachable managers, or promote another node first)\n"
    );
}

#[tokio::test]
async fn promote_is_not_retried_if_failed_request_took_effect() {
    let (before, after) = (node("worker", false, "ready"), node("manager", false, "ready"));
    let unknown = r#"{"message":"the leader was lost before it responded; it is unknown whether the change
        was applied"}"#
        .replace('\n', "");
    let daemon = FakeDaemon::new(&[
        ("GET /info", 200, INFO),
        ("GET /nodes/n2", 200, &before),
        ("GET /nodes/n2id", 200, &before),
        ("GET /nodes/n2id", 200, &after),
        ("POST /nodes/n2id/update", 503, &unknown),
    ]);
    let output = daemon.meshctl(&["node", "promote", "-d", "n2"]).await;
    assert_eq!(output, "Node n2 promoted to a manager in the swarm.\n");
    assert_eq!(daemon.changes().len(), 1);
}

/// Returns the JSON of a task on node n2 that mounts the local volume `volume`.
fn with_volume(name: &str, service: &str, volume: &str) -> String {
    format!(
        r#"{{"ID":"t1","Name":"{name}.t1","ServiceID":"{service}","NodeID":"n2id","Slot":1,"LocalVolumes":["{volume}"]}}"#
    )
}

#[tokio::test]
async fn drain_lists_volumes_that_will_move() {
    let before = node("worker", false, "ready").replace(
        r#""ID":"n2id","#,
        r#""ID":"n2id","Description":{"Hostname":"n2"},"#,
    );
    let tasks = [
        with_volume("shop_redis.1", "s1", "shop_data"),
        with_volume("shop_cache.1", "s2", "shop_cache"),
        with_volume("shop_agent.n2id", "s1", "shop_logs"),
        with_volume("shop_web.1", "s1", "cache-{{.Node.ID}}"),
    ];
    let services = r#"[{"ID":"s1","Spec":{"Name":"shop_redis"}},
        {"ID":"s2","Spec":{"Name":"shop_cache","Labels":{"mesh.move-without-data":"on"}}}]"#;
    let daemon = FakeDaemon::new(&[
        ("GET /nodes/n2", 200, &before),
        ("GET /nodes/n2id", 200, &before),
        ("GET /tasks", 200, &format!("[{}]", tasks.join(","))),
        ("GET /services", 200, services),
        ("POST /nodes/n2id/update", 200, ""),
        ("DELETE /nodes/n2", 200, ""),
        ("GET /mesh/v1/nodes/n2id/immovable-data", 200, r#"["pinned"]"#),
    ]);
    assert!(
        daemon
            .meshctl(&["node", "rm", "n2"])
            .await
            .contains("volume shop_data stays on n2; task shop_redis.1")
    );
    assert_eq!(
        daemon
            .meshctl(&["node", "update", "--availability", "drain", "n2"])
            .await,
        "task shop_redis.1 stays on n2 until volume shop_data has been copied; see `meshctl service ps`\n\
         task shop_web.1 leaves a volume on n2, because its name depends on the node or the task\npinned\nn2\n"
    );
    assert_eq!(
        daemon
            .meshctl(&["node", "update", "--availability", "pause", "n2"])
            .await,
        "n2\n"
    );
}

#[tokio::test]
async fn error_for_missing_volume_says_which_node_has_it() {
    let missing = r#"{"message":"get data: no such volume"}"#;
    let daemon = FakeDaemon::new(&[
        ("GET /info", 200, INFO),
        (
            "GET /mesh/v1/volumes",
            200,
            r#"{"Volumes":[{"Name":"data","Node":"n2"}],"Warnings":[]}"#,
        ),
        ("GET /volumes/data", 404, missing),
        ("GET /volumes/nope", 404, &missing.replace("data", "nope")),
        ("DELETE /volumes/data", 404, missing),
    ]);
    let error = "Error response from daemon: get data: no such volume\n";
    let elsewhere = "volume data is stored on n2; run the command there\n";
    assert_eq!(
        daemon.meshctl(&["volume", "inspect", "data"]).await,
        format!("{error}[]\n{elsewhere}")
    );
    let refusal = daemon.meshctl(&["volume", "rm", "--force", "data"]).await;
    assert!(
        refusal.contains("but on n2; to remove it there, add `--node n2`"),
        "{refusal}"
    );
    let unknown = format!("{}[]\n", error.replace("data", "nope"));
    assert_eq!(daemon.meshctl(&["volume", "inspect", "nope"]).await, unknown);
}

#[tokio::test]
async fn empty_name_is_refused() {
    for command in [["node", "failover", "-f", ""], ["node", "rm", "-f", ""]] {
        let shown = FakeDaemon::new(&[]).meshctl(&command).await;
        assert!(shown.contains("a name must not be empty"), "{shown}");
    }
}
