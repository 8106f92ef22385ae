//! Tests for the output and requests of `meshctl service`.

use super::fake_daemon::FakeDaemon;

/// Returns the JSON of a service whose `UpdateStatus` is `update`. An empty string omits the field.
fn service(update: &str) -> String {
    let update = if update.is_empty() { String::new() } else { format!(r#","UpdateStatus":{update}"#) };
    format!(
        r#"{{"ID":"s1","Version":{{"Index":7}},"Spec":{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"a:1"}},"ForceUpdate":0}},"Mode":{{"Replicated":{{"Replicas":1}}}}}}{update}}}"#
    )
}

fn update(state: &str, message: &str) -> String {
    format!(r#"{{"State":"{state}","StartedAt":"2026-01-01T00:00:00Z","Message":"{message}"}}"#)
}

fn put(kind: &str, value: &str) -> String {
    format!("{{\"Type\":\"Put\",\"Index\":5,\"Object\":{{\"Kind\":\"{kind}\",\"Value\":{value}}}}}\n")
}

fn task(state: &str, error: &str) -> String {
    put(
        "task",
        &format!(
            r#"{{"ID":"t1","Slot":1,"NodeID":"n1","CreatedAt":"2026-01-01T00:00:00Z","DesiredState":"running","Status":{{"State":"{state}","Err":"{error}"}}}}"#
        ),
    )
}

const SYNCED: &str = "{\"Type\":\"Synced\",\"Index\":5,\"Present\":[\"s1\",\"t1\"]}\n";

const CONVERGED: (&str, u16, &str) = ("GET /mesh/v1/convergence", 200, r#"{"Converged":true,"Index":5}"#);

#[tokio::test]
async fn service_create_prints_task_errors_until_a_task_is_running() {
    let watch = put("service", &service(""))
        + SYNCED
        + &task("new", "")
        + &task("pending", "no suitable node (1 node not available for new tasks)")
        + &task("pending", "no suitable node (1 node not available for new tasks)")
        + &task("preparing", "")
        + &task("running", "");
    let daemon = FakeDaemon::new(&[
        ("POST /services/create", 201, r#"{"ID":"s1"}"#),
        ("GET /mesh/v1/watch", 200, &watch),
        CONVERGED,
    ]);
    assert_eq!(
        daemon.meshctl(&["service", "create", "mesh/whoami:1"]).await,
        "s1\noverall progress: 0 out of 1 tasks\n1/1: no suitable node (1 node not available for new tasks)\n\
         overall progress: 1 out of 1 tasks\nverify: Service converged\n"
    );
    let sent = daemon.changes();
    assert!(
        sent[0].starts_with(r#"POST /services/create {"Name":"","#),
        "the name must be empty so that the daemon generates one: {sent:?}"
    );
    assert_eq!(daemon.meshctl(&["service", "create", "-q", "mesh/whoami:1"]).await, "s1\n");
    assert_eq!(daemon.meshctl(&["service", "create", "-d", "mesh/whoami:1"]).await, "s1\n");
}

#[tokio::test]
async fn service_create_fails_if_service_is_removed_before_it_converges() {
    let watch = put("service", &service(""))
        + SYNCED
        + "{\"Type\":\"Delete\",\"Index\":6,\"Kind\":\"service\",\"ID\":\"s1\"}\n";
    let daemon = FakeDaemon::new(&[
        ("POST /services/create", 201, r#"{"ID":"s1"}"#),
        ("GET /mesh/v1/watch", 200, &watch),
    ]);
    assert_eq!(
        daemon.meshctl(&["service", "create", "--name", "web", "mesh/whoami:1"]).await,
        "s1\noverall progress: 0 out of 1 tasks\nno such service: web\n"
    );
}

#[tokio::test]
async fn update_command_fails_if_update_pauses_or_rolls_back() {
    let paused = "update paused due to failure or early termination of task t2";
    let rolled = "update rolled back due to failure or early termination of task t2";
    for (state, message, last) in [
        ("paused", paused, format!("service update paused: {paused}\n")),
        (
            "rollback_started",
            rolled,
            format!(
                "rollback: {rolled}\noverall progress: rolling back update: 0 out of 1 tasks\noverall progress: \
                 rolling back update: 1 out of 1 tasks\nservice rolled back: {rolled}; run `meshctl service ps \
                 --no-trunc web` for details\n"
            ),
        ),
    ] {
        let in_progress = put("service", &service(&update("updating", "update in progress")));
        let stopped = put("service", &service(&update(state, message)));
        let watch =
            in_progress + SYNCED + &task("rejected", "No such image: a:2") + &stopped + &task("running", "");
        let daemon = FakeDaemon::new(&[
            ("GET /services/web", 200, &service("")),
            ("POST /services/s1/update", 200, "{}"),
            ("GET /mesh/v1/watch", 200, &watch),
            CONVERGED,
        ]);
        let output = daemon.meshctl(&["service", "update", "--image", "a:2", "web"]).await;
        let begin = "web\noverall progress: 0 out of 1 tasks\n1/1: No such image: a:2\n";
        let rest = output.strip_prefix(begin).unwrap_or_else(|| panic!("{output}"));
        assert!(rest.ends_with(&last), "{state}: {output}");
        let sent = daemon.changes();
        assert!(
            sent[0].starts_with("POST /services/s1/update?version=7 ") && sent[0].contains("a:2"),
            "{sent:?}"
        );
    }
}

#[tokio::test]
async fn service_rollback_is_equivalent_to_update_with_rollback_flag() {
    let begun = update("rollback_started", "manually requested rollback").replace("00:00:00Z", "00:00:09Z");
    let back = put("service", &service(&begun));
    let daemon = FakeDaemon::new(&[
        ("GET /services/web", 200, &service(&update("paused", "update paused"))),
        ("POST /services/s1/update", 200, "{}"),
        ("GET /mesh/v1/watch", 200, &(back + SYNCED + &task("running", ""))),
        CONVERGED,
    ]);
    for words in [&["service", "rollback", "web"][..], &["service", "update", "--rollback", "web"]] {
        assert_eq!(
            daemon.meshctl(words).await,
            "web\nrollback: manually requested rollback\noverall progress: rolling back update: 0 out of 1 tasks\n\
             overall progress: rolling back update: 1 out of 1 tasks\nverify: All tasks are updated\n"
        );
        assert!(daemon.changes()[0].starts_with("POST /services/s1/update?version=7&rollback=previous "));
    }
    assert_eq!(
        daemon.meshctl(&["service", "update", "--rollback", "--image", "a:2", "web"]).await,
        "other flags may not be combined with --rollback\n"
    );
    assert_eq!(daemon.changes(), Vec::<String>::new());
}

#[tokio::test]
async fn service_scale_succeeds_while_an_earlier_update_is_paused() {
    let paused = service(&update("paused", "update paused"));
    let daemon = FakeDaemon::new(&[
        ("GET /services/web", 200, &paused),
        ("GET /services/nope", 404, r#"{"message":"service nope not found"}"#),
        ("POST /services/s1/update", 200, "{}"),
        ("GET /mesh/v1/watch", 200, &(put("service", &paused) + SYNCED + &task("running", ""))),
        CONVERGED,
    ]);
    assert_eq!(
        daemon.meshctl(&["service", "scale", "nope=2", "web=1"]).await,
        "nope: no such service: nope\nweb scaled to 1\noverall progress: 0 out of 1 tasks\noverall progress: 1 out \
         of 1 tasks\nverify: Service converged\n"
    );
}

#[tokio::test]
async fn creating_a_job_waits_until_it_completes() {
    let job = service("").replace(
        r#"{"Replicated":{"Replicas":1}}}"#,
        r#"{"ReplicatedJob":{"MaxConcurrent":1,"TotalCompletions":1}}},"JobStatus":{"JobIteration":{"Index":0}}"#,
    );
    let of_run =
        |state: &str| task(state, "").replace(r#""Slot":1"#, r#""Slot":1,"JobIteration":{"Index":0}"#);
    let watch = put("service", &job) + SYNCED + &of_run("running") + &of_run("complete");
    let daemon = FakeDaemon::new(&[
        ("POST /services/create", 201, r#"{"ID":"s1"}"#),
        ("GET /mesh/v1/watch", 200, &watch),
        CONVERGED,
    ]);
    assert_eq!(
        daemon.meshctl(&["service", "create", "--mode", "replicated-job", "mesh/whoami:1"]).await,
        "s1\njob progress: 0 out of 1 complete\nactive tasks: 0 out of 1 tasks\nactive tasks: 1 out of 1 tasks\n\
         job progress: 1 out of 1 complete\nactive tasks: 0 out of 0 tasks\njob complete\n"
    );
    assert!(daemon.changes()[0].contains(r#""Mode":{"ReplicatedJob":{}}"#));
}

/// The daemon's event stream reports the shutdown of an old task and the creation of its replacement as separate
/// events. `service update` must not treat the service as converged between these two events.
#[tokio::test]
async fn updating_global_service_waits_for_new_task_on_every_node() {
    let global = service("").replace(r#"{"Replicated":{"Replicas":1}}"#, r#"{"Global":{}}"#);
    let on = |node: u8, id: &str, desired: &str, state: &str| {
        let text =
            task(state, "").replace(r#""Slot":1,"#, "").replace("t1", id).replace("n1", &format!("n{node}"));
        text.replace(r#""DesiredState":"running""#, &format!(r#""DesiredState":"{desired}""#))
    };
    let old = |desired: &str, more: bool| {
        let flags = format!("}},\"Outdated\":true,\"More\":{more}}}\n");
        on(2, "t2", desired, "running").replace("}}\n", &flags)
    };
    let watch = put("service", &global)
        + &on(1, "t1", "running", "running")
        + &old("running", false)
        + &SYNCED.replace(r#""t1""#, r#""t1","t2""#)
        + &old("shutdown", true)
        + &on(2, "t3", "ready", "ready")
        + &on(2, "t3", "running", "running");
    let daemon = FakeDaemon::new(&[
        ("GET /services/web", 200, &global),
        ("POST /services/s1/update", 200, "{}"),
        ("GET /mesh/v1/watch", 200, &watch),
        CONVERGED,
    ]);
    assert_eq!(
        daemon.meshctl(&["service", "update", "--force", "web"]).await,
        "web\noverall progress: 1 out of 2 tasks\noverall progress: 2 out of 2 tasks\nverify: Service converged\n"
    );
}

#[tokio::test]
async fn create_with_monitor_flag_fails_after_ten_task_failures() {
    let monitored = r#""UpdateConfig":{"Monitor":60000000000},"Mode""#;
    let service = put("service", &service("").replace(r#""Mode""#, monitored));
    let [runs, fails] = [("running", ""), ("failed", "task: non-zero exit (1)")]
        .map(|(state, error)| service.clone() + &task(state, error) + SYNCED);
    let mut responses = vec![("POST /services/create", 201, r#"{"ID":"s1"}"#), CONVERGED];
    for _ in 0..10 {
        responses.extend([("GET /mesh/v1/watch", 200, runs.as_str()), ("GET /mesh/v1/watch", 200, &fails)]);
    }
    let output =
        FakeDaemon::new(&responses).meshctl(&["service", "create", "--monitor", "mesh/whoami:1"]).await;
    let round = "overall progress: 1 out of 1 tasks\nverify: Waiting 60 seconds to verify that tasks are stable...\n\
                 verify: Detected task failure\n";
    assert_eq!(
        output,
        format!(
            "s1\n{}tasks failed 10 times shortly after starting; run `meshctl service ps --no-trunc s1` \
             for details\n",
            round.repeat(10)
        )
    );
}

#[tokio::test]
async fn missing_daemon_socket_is_reported_in_one_line() {
    let daemon = FakeDaemon::new(&[]);
    daemon.remove_socket();
    let output = daemon.meshctl(&["service", "create", "mesh/whoami:1"]).await;
    assert!(output.starts_with("Cannot connect to the mesh daemon at unix://"), "{output}");
    assert_eq!(output.lines().count(), 1, "{output}");
}

#[tokio::test]
async fn mount_flag_parses_quoted_fields_like_docker() {
    let daemon =
        FakeDaemon::new(&[("HEAD /_ping", 200, ""), ("POST /services/create", 201, r#"{"ID":"s1"}"#)]);
    let mount = r#"src=nfs,"dst=/a ""b""",volume-opt=type=nfs,"volume-opt=o=addr=192.0.2.1,rw,nfsvers=4""#;
    let arguments = ["service", "create", "--detach", "--no-resolve-image", "--mount", mount, "a:1"];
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
