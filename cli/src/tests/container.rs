//! Tests for the output of the container commands, such as `stats`, `top`, `logs` and `inspect`.

use mesh_api::engine::frames::{FrameKind, encode};

use super::fake_daemon::FakeDaemon;

const STATS: &str = r#"{"name":"/web.2.t2","id":"0123456789abcdef","pids_stats":{"current":3},
    "cpu_stats":{"cpu_usage":{"total_usage":1500},"system_cpu_usage":9000,"online_cpus":2},
    "precpu_stats":{"cpu_usage":{"total_usage":500},"system_cpu_usage":1000},
    "memory_stats":{"usage":4194304,"limit":67108864,"stats":{"inactive_file":2097152}},
    "networks":{"eth0":{"rx_bytes":1500,"tx_bytes":9},"eth1":{"rx_bytes":500}},
    "blkio_stats":{"io_service_bytes_recursive":[{"op":"read","value":7},{"op":"write","value":1000000}]}}"#;

#[tokio::test]
async fn stats_table_matches_docker_columns() {
    let task = |id: &str, state: &str| format!(r#"{{"ID":"{id}","Status":{{"State":"{state}"}}}}"#);
    let tasks = format!(
        "[{},{},{}]",
        task("t2", "running"),
        task("t1", "running"),
        task("t0", "starting")
    );
    let daemon = FakeDaemon::new(&[
        ("GET /tasks", 200, &tasks),
        (
            "GET /containers/t1/stats",
            200,
            &STATS.replace("web.2.t2", "web.1.t1"),
        ),
        ("GET /containers/t2/stats", 200, STATS),
        (
            "GET /containers/gone/stats",
            404,
            r#"{"message":"No such container: gone"}"#,
        ),
    ]);
    let rest = "25.00%    2MiB / 64MiB        3.12%     2kB / 9B   7B / 1MB    3";
    assert_eq!(
        daemon.meshctl(&["stats", "--no-stream"]).await,
        format!(
            "CONTAINER ID   NAME       CPU %     MEM USAGE / LIMIT   MEM %     NET I/O    BLOCK I/O   PIDS\n\
             0123456789ab   web.1.t1   {rest}\n0123456789ab   web.2.t2   {rest}\n"
        )
    );
    let formatted = [
        "stats",
        "--no-stream",
        "--format",
        "{{.Container}} {{.Name}}",
        "t2",
    ];
    assert_eq!(daemon.meshctl(&formatted).await, "t2 web.2.t2\n");
    let unknown = daemon.meshctl(&["stats", "--no-stream", "gone"]).await;
    assert_eq!(unknown, "Error response from daemon: No such container: gone\n");
}

#[tokio::test]
async fn stats_command_warns_and_skips_tasks_on_down_node() {
    let tasks = r#"[{"ID":"t1","Status":{"State":"running"}},{"ID":"t2","Status":{"State":"running"}}]"#;
    let daemon = FakeDaemon::new(&[
        ("GET /tasks", 200, tasks),
        (
            "GET /containers/t1/stats",
            503,
            r#"{"message":"node n3 is down"}"#,
        ),
        ("GET /containers/t2/stats", 200, STATS),
    ]);
    let output = daemon
        .meshctl(&["stats", "--no-stream", "--format", "{{.Name}}"])
        .await;
    assert_eq!(
        output,
        "web.2.t2\nWARNING: some tasks are not shown: node n3 is down\n"
    );
}

#[tokio::test]
async fn container_inspect_continues_after_missing_container() {
    let daemon = FakeDaemon::new(&[
        (
            "GET /containers/web.1/json",
            200,
            r#"{"State":{"Status":"running"}}"#,
        ),
        (
            "GET /containers/nope/json",
            404,
            r#"{"message":"No such container: nope"}"#,
        ),
    ]);
    assert_eq!(
        daemon
            .meshctl(&["container", "inspect", "-f", "{{.State.Status}}", "nope", "web.1"])
            .await,
        "Error response from daemon: No such container: nope\nrunning\n"
    );
}

/// The API numbers a job's tasks from 0. Both `logs` and `ps` must number them from 1 in the task names that they
/// print.
#[tokio::test]
async fn logs_and_ps_show_the_same_names_for_job_tasks() {
    let frame = |task| {
        let details = "com.docker.swarm.node.id=n1id,com.docker.swarm.service.id=s1,com.docker.swarm.task.id";
        let line = format!("2026-01-01T00:00:00Z {details}={task} done\n");
        String::from_utf8(encode(FrameKind::Stdout, line.as_bytes())).unwrap()
    };
    // The daemon has no response for `GET /tasks/ID`, as if both tasks had left the task history during the request.
    let frame = frame("t0,slot=2") + &frame("t1,slot=1");
    let task = r#"{"ID":"t1","Name":"job.1.t1","ServiceID":"s1","NodeID":"n1id"}"#;
    let service = r#"{"ID":"s1","Spec":{"Name":"job"}}"#;
    let daemon = FakeDaemon::new(&[
        ("GET /services/job", 200, service),
        ("GET /services/s1", 200, service),
        ("GET /services", 200, &format!("[{service}]")),
        ("GET /services/job/logs", 200, &frame),
        ("GET /tasks", 200, &format!("[{task}]")),
        (
            "GET /nodes",
            200,
            r#"[{"ID":"n1id","Description":{"Hostname":"n1"}}]"#,
        ),
    ]);
    assert_eq!(
        daemon.meshctl(&["service", "logs", "job"]).await,
        "job.2.t0@n1    | done\njob.1.t1@n1    | done\n"
    );
    assert_eq!(
        daemon
            .meshctl(&["service", "ps", "--format", "{{.Name}}", "job"])
            .await,
        "job.1\n"
    );
}

#[tokio::test]
async fn container_wait_prints_exit_code() {
    let daemon = FakeDaemon::new(&[("POST /containers/web.1/wait", 200, r#"{"StatusCode":137}"#)]);
    assert_eq!(daemon.meshctl(&["container", "wait", "web.1"]).await, "137\n");
}

#[tokio::test]
async fn top_prints_process_table() {
    let top = r#"{"Titles":["PID","CMD"],"Processes":[["7","nginx: master"]]}"#;
    let daemon = FakeDaemon::new(&[("GET /containers/web.1/top", 200, top)]);
    assert_eq!(
        daemon.meshctl(&["top", "web.1", "-o", "pid,cmd"]).await,
        "PID       CMD\n7         nginx: master\n"
    );
}

#[tokio::test]
async fn meshctl_stop_kill_and_inspect_behave_like_docker() {
    let daemon = FakeDaemon::new(&[
        ("POST /containers/web.1/stop", 204, ""),
        ("POST /containers/web.1/kill", 204, ""),
        ("GET /containers/web.1/json", 200, r#"{"Name":"/web.1.t1"}"#),
        ("GET /services/web", 200, r#"{"ID":"abc"}"#),
        (
            "GET /tasks/own",
            503,
            r#"{"message":"This node is not a swarm manager."}"#,
        ),
    ]);
    assert_eq!(daemon.meshctl(&["stop", "web.1"]).await, "web.1\n");
    assert_eq!(daemon.meshctl(&["kill", "-s", "HUP", "web.1"]).await, "web.1\n");
    assert_eq!(
        daemon.changes(),
        [
            "POST /containers/web.1/stop null",
            "POST /containers/web.1/kill?signal=HUP null"
        ]
    );
    let inspected = daemon
        .meshctl(&["inspect", "--format", "{{json .}}", "web.1", "web", "own"])
        .await;
    let found = r#"{"Name":"/web.1.t1"}"#;
    assert_eq!(
        inspected,
        format!("no such object: own\n{found}\n{{\"ID\":\"abc\"}}\n")
    );
    let typed = daemon.meshctl(&["inspect", "--type", "task", "own"]).await;
    assert!(typed.contains("not a swarm manager"), "{typed}");
}

#[tokio::test]
async fn logs_command_fails_for_unknown_service_or_container() {
    let missing = r#"{"message":"service nosuch not found"}"#;
    let container = r#"{"message":"No such container: nosuch"}"#;
    let daemon = FakeDaemon::new(&[
        ("GET /services/nosuch", 404, missing),
        ("GET /containers/nosuch/logs", 404, container),
    ]);
    assert_eq!(
        daemon.meshctl(&["service", "logs", "nosuch"]).await,
        "no such task or service: nosuch\n"
    );
    let logs = daemon.meshctl(&["logs", "nosuch"]).await;
    assert_eq!(logs, "Error response from daemon: No such container: nosuch\n");
}
