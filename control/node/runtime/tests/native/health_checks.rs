//! HTTP and command health checks, and the cleanup of their processes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use mesh_model::port::Port;
use mesh_model::spec::{HealthConfig, HealthTest};
use mesh_runtime::Runtime;
use mesh_runtime::error::{Origin, RuntimeError};
use mesh_runtime::health::{Probe, ProbeOutcome};
use mesh_runtime::native::{NativeConfig, NativeRuntime, find_runtime};
use mesh_runtime::task::{RunState, TaskLaunch};

use crate::support::{Node, TEST_TIMEOUT, cgroup_mounts, launch, on_node, running, state};

fn command(words: &[&str]) -> Probe {
    Probe::Exec(words.iter().map(|word| (*word).to_owned()).collect())
}

fn http(port: u16, path: &str) -> Probe {
    Probe::Http {
        port: Port::new(port).expect("port"),
        path: path.to_owned(),
    }
}

/// Returns the definition of a task whose health check runs `/bin/whoami`. `bits` is the numeric task ID.
fn launch_with_check(bits: u128) -> TaskLaunch {
    let test = HealthTest::Exec(vec!["/bin/whoami".to_owned()]);
    TaskLaunch {
        health: HealthConfig {
            test,
            ..HealthConfig::default()
        },
        ..launch(bits)
    }
}

async fn probe(runtime: &NativeRuntime, launch: &TaskLaunch, probe: &Probe) -> ProbeOutcome {
    runtime
        .probe(&launch.id, probe, TEST_TIMEOUT)
        .await
        .expect("probe")
}

/// Waits until the task has `count` processes, including its main process.
async fn wait_for_processes(runtime: &NativeRuntime, launch: &TaskLaunch, count: usize) {
    let reached = async {
        while runtime
            .processes(&launch.id, "-o pid")
            .await
            .expect("processes")
            .rows
            .len()
            != count
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, reached)
        .await
        .unwrap_or_else(|_| panic!("{count} processes"));
}

/// Returns whether the task's main process `pid` has inherited a process. It reaps nothing, so that process stays in its
/// `/proc` as a zombie.
fn has_inherited(pid: u32) -> bool {
    fs::read_dir(format!("/proc/{pid}/root/proc"))
        .expect("proc")
        .flatten()
        .any(|process| {
            fs::read_to_string(process.path().join("status")).is_ok_and(|it| it.contains("\nPPid:\t1\n"))
        })
}

/// Opens a runtime that runs the shell script `on_exec` in place of `runc exec`. The script finds runc in `$runc`.
async fn open_with_wrapper(node: &Node, on_exec: &str) -> NativeRuntime {
    let oci_runtime = node.dir.join("slow-runc");
    let runc = find_runtime(Path::new("runc")).expect("runc");
    let script = format!(
        "#!/bin/sh\nrunc={}\ncase \"$*\" in *' exec '*) ;; *) exec $runc \"$@\"; esac\n{on_exec}\n",
        runc.display()
    );
    fs::write(&oci_runtime, script).expect("script");
    fs::set_permissions(&oci_runtime, fs::Permissions::from_mode(0o755)).expect("mode");
    let config = NativeConfig {
        oci_runtime,
        ..node.config.clone()
    };
    NativeRuntime::open(config).await.expect("open")
}

#[test]
fn http_check_passes_for_2xx_and_3xx() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launch = launch(40);
        running(node, &runtime, &launch).await;
        for (status, healthy) in [(200, true), (302, true), (399, true), (400, false), (503, false)] {
            let request =
                format!("POST /healthz?status={status} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n");
            node.send_request(launch.id, &request);
            let outcome = probe(&runtime, &launch, &http(80, "/healthz")).await;
            assert_eq!(outcome.is_healthy(), healthy, "{outcome:?}");
            assert!(
                outcome
                    .output
                    .starts_with(&format!("GET /healthz on port 80: {status}")),
                "{outcome:?}"
            );
        }
        let refused = probe(&runtime, &launch, &http(81, "/")).await;
        assert!(
            !refused.is_healthy() && refused.output.contains("refused"),
            "{refused:?}"
        );
        let _silent = node.listen(launch.id, 82);
        let limit = Duration::from_millis(20);
        let slow = runtime
            .probe(&launch.id, &http(82, "/"), limit)
            .await
            .expect("probe");
        assert!(
            !slow.is_healthy() && slow.output.starts_with("Health check exceeded timeout"),
            "{slow:?}"
        );
    });
}

#[test]
fn health_check_passes_only_if_its_command_succeeds() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launch = launch_with_check(41);
        running(node, &runtime, &launch).await;
        let get = |path: &'static str| command(&["/bin/whoami", "get", path]);
        let healthy = probe(&runtime, &launch, &get("http://127.0.0.1/healthz")).await;
        assert!(
            healthy.is_healthy() && healthy.output.contains("requests=1 ok=1"),
            "{healthy:?}"
        );
        let failing = probe(&runtime, &launch, &get("http://127.0.0.1:81/")).await;
        assert!(
            !failing.is_healthy() && failing.output.contains("refused"),
            "{failing:?}"
        );
        let missing = probe(&runtime, &launch, &command(&["/bin/none"])).await;
        assert!(
            !missing.is_healthy() && missing.output.contains("no such file"),
            "{missing:?}"
        );
        let shell = probe(&runtime, &launch, &Probe::Shell("true".to_owned())).await;
        assert!(
            !shell.is_healthy() && shell.output.starts_with("the image has no /bin/sh"),
            "{shell:?}"
        );
    });
}

#[test]
fn long_output_of_health_check_command_is_truncated() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launch = launch_with_check(42);
        running(node, &runtime, &launch).await;
        let verbose = command(&["/bin/whoami", "get", "-n", "300", "http://127.0.0.1/"]);
        let outcome = probe(&runtime, &launch, &verbose).await;
        assert!(outcome.is_healthy(), "{outcome:?}");
        assert!(
            (2000..=4096).contains(&outcome.output.len()),
            "{}",
            outcome.output.len()
        );
    });
}

/// One health check command exits and leaves a child process behind. Another command times out. In both cases, the
/// runtime must kill the remaining processes.
#[test]
fn health_check_command_leaves_no_processes_behind() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launch = launch_with_check(43);
        let pid = running(node, &runtime, &launch).await;
        let left = probe(&runtime, &launch, &command(&["/proc/1/exe", "leave"])).await;
        assert!(left.is_healthy(), "{left:?}");
        wait_for_processes(&runtime, &launch, 1).await;
        let endless = command(&["/proc/1/exe", "parent"]);
        let late = runtime
            .probe(&launch.id, &endless, Duration::from_millis(500))
            .await
            .expect("probe");
        assert_eq!(late.output, "Health check exceeded timeout (500ms)");
        assert!(!late.is_healthy());
        wait_for_processes(&runtime, &launch, 1).await;
        assert!(!has_inherited(pid), "PostgreSQL would end all sessions");
        assert_eq!(
            state(&runtime, launch.id).await,
            Some(RunState::Running { pid }),
            "the task keeps running"
        );
        runtime.remove(&launch.id).await.expect("remove");
        assert_eq!(node.leftovers(launch.id), Vec::<String>::new());
    });
}

/// The OCI runtime in this test starts the command and then hangs, so the shim never learns the command's PID.
#[test]
fn abandoned_health_check_runs_until_its_timeout_and_leaves_no_processes() {
    on_node(async |node| {
        let runtime = open_with_wrapper(node, "$runc \"$@\" || exit\nexec /bin/sleep 1000").await;
        let launch = launch_with_check(46);
        running(node, &runtime, &launch).await;
        let endless = command(&["/proc/1/exe", "parent"]);
        let begun = std::time::Instant::now();
        tokio::select! {
            outcome = runtime.probe(&launch.id, &endless, TEST_TIMEOUT / 2) => panic!("{outcome:?}"),
            () = wait_for_processes(&runtime, &launch, 4) => {}
        }
        wait_for_processes(&runtime, &launch, 1).await;
        assert!(
            begun.elapsed() >= TEST_TIMEOUT / 2,
            "the check was killed before its timeout"
        );
    });
}

/// The check starts 11 seconds late, as on an overloaded node. It still runs at the shim's timeout of 20 seconds.
#[test]
fn main_process_does_not_inherit_late_health_check() {
    on_node(async |node| {
        let runtime = open_with_wrapper(node, "/bin/sleep 11\nexec $runc \"$@\"").await;
        let launch = launch_with_check(48);
        let pid = running(node, &runtime, &launch).await;
        let endless = command(&["/proc/1/exe", "parent"]);
        let late = runtime.probe(&launch.id, &endless, Duration::from_secs(10)).await;
        assert!(!late.expect("probe").is_healthy());
        wait_for_processes(&runtime, &launch, 4).await;
        wait_for_processes(&runtime, &launch, 1).await;
        assert!(!has_inherited(pid), "PostgreSQL would end all sessions");
    });
}

#[test]
fn health_check_distinguishes_task_and_node_process_limits() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = launch_with_check(45);
        launch.resources.pids_limit = 100;
        running(node, &runtime, &launch).await;
        let groups = cgroup_mounts()
            .into_iter()
            .map(|mount| mount.join(&node.config.cgroup_prefix));
        let all = groups
            .into_iter()
            .find(|group| group.join("pids.max").exists())
            .expect("a limit");
        let own = all.join(launch.id.to_string()).join("container");
        let limit = |group: &Path, limit: &str| fs::write(group.join("pids.max"), limit).expect("limit");
        let get = command(&["/bin/whoami", "get", "-q", "http://127.0.0.1/"]);

        limit(&all, "1");
        let error = runtime
            .probe(&launch.id, &get, TEST_TIMEOUT)
            .await
            .expect_err("the node's process limit is reached");
        assert_eq!(error.origin(), Origin::Node, "{error}");
        limit(&all, "max");
        limit(&own, "1");
        let full = probe(&runtime, &launch, &get).await;
        assert!(
            !full.is_healthy() && full.output.ends_with("the task has reached its process limit"),
            "{full:?}"
        );
        limit(&own, "100");
        assert!(probe(&runtime, &launch, &get).await.is_healthy());
    });
}

#[test]
fn health_check_runs_only_while_task_is_running() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launch = launch(44);
        let prepared = runtime.prepare(&launch).await.expect("prepare");
        let check = prepared.health.expect("the image defines a health check");
        assert_eq!(check.probe, http(80, "/healthz"));
        let early = runtime.probe(&launch.id, &check.probe, TEST_TIMEOUT).await;
        assert!(
            matches!(
                early,
                Err(RuntimeError::WrongState {
                    state: "prepared",
                    ..
                })
            ),
            "{early:?}"
        );
        running(node, &runtime, &launch).await;
        drop(runtime);
        let runtime = node.open().await;
        let found = runtime.list().await;
        assert_eq!(found[0].prepared.health.as_ref(), Some(&check));
        assert!(probe(&runtime, &launch, &check.probe).await.is_healthy());
        runtime.stop(&launch.id).await.expect("stop");
        let late = runtime.probe(&launch.id, &check.probe, TEST_TIMEOUT).await;
        assert!(
            matches!(late, Err(RuntimeError::WrongState { state: "exited", .. })),
            "{late:?}"
        );
    });
}
