//! Recovery after a restart of the daemon or the engine.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use mesh_runtime::Runtime;
use mesh_runtime::error::Origin;
use mesh_runtime::task::{RunState, RuntimeEvent};
use nix::sys::signal::{SIGTERM, kill};
use nix::unistd::Pid;
use tokio::time::{sleep, timeout};

use crate::engine::{Engine, shared};
use crate::support::{Node, TEST_TIMEOUT, launch, next, next_exit, running, state, wait_serving};

#[tokio::test]
async fn restarted_daemon_adopts_tasks_and_removes_orphans() {
    let node = Node::new(shared(), "adoption");
    let first = node.open().await;
    let [serving, held, ended, lost] = [10, 11, 12, 13].map(launch);
    let pid = running(&first, &serving).await;
    running(&first, &ended).await;
    for launch in [&held, &lost] {
        first.prepare(launch).await.expect("prepare");
    }
    let before = first.list().await.len();
    assert_eq!(before, 4);
    drop(first);
    node.engine.docker(&["stop", &ended.name]);
    fs::remove_file(node.config.shared_dir.join(lost.id.to_string()).join("task.json")).expect("record");

    let second = node.open().await;
    let mut events = second.events();
    assert_eq!(state(&second, serving.id).await, Some(RunState::Running { pid }));
    assert_eq!(state(&second, held.id).await, Some(RunState::Prepared));
    assert_eq!(state(&second, ended.id).await, Some(RunState::Exited { code: 0 }));
    assert_eq!(state(&second, lost.id).await, None);
    let names = || node.engine.docker(&["ps", "-a", "--format", "{{.Names}}"]);
    let removed = async {
        while names().contains(&lost.name) {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, removed)
        .await
        .expect("the orphaned container is removed in time");
    assert!(names().contains(&held.name), "{}", names());
    second.start(&held.id).await.expect("start");
    wait_serving(&second, held.id).await;
    assert_eq!(second.stop(&serving.id).await.expect("stop"), Some(0));
    assert_eq!(next_exit(&mut events).await, (serving.id, 0));
    for launch in [serving, held, ended] {
        second.remove(&launch.id).await.expect("remove");
    }
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

#[tokio::test]
async fn tasks_survive_engine_crash_and_restart() {
    let node = Node::new(Arc::new(Engine::start(true)), "crash");
    let runtime = node.open().await;
    let [first, second] = [20, 21].map(launch);
    let pid = running(&runtime, &first).await;
    node.engine.crash();
    wait_serving(&runtime, first.id).await;
    let error = runtime.prepare(&second).await.expect_err("no engine");
    assert_eq!(error.origin(), Origin::Node, "{error}");
    // Simulate a daemon restart while the Docker Engine is down. The new runtime must still take over the existing
    // task.
    drop(runtime);
    let runtime = node.open().await;
    assert_eq!(state(&runtime, first.id).await, Some(RunState::Running { pid }));

    node.engine.restart();
    wait_serving(&runtime, first.id).await;
    running(&runtime, &second).await;
    assert_eq!(runtime.stop(&first.id).await.expect("stop"), Some(0));
    for launch in [first, second] {
        runtime.remove(&launch.id).await.expect("remove");
    }
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

#[tokio::test]
async fn task_exit_is_reported_after_engine_restarts_without_live_restore() {
    let node = Node::new(Arc::new(Engine::start(false)), "killed");
    let runtime = node.open().await;
    let mut events = runtime.events();
    let [serving, held, next_one] = [30, 31, 32].map(launch);
    running(&runtime, &serving).await;
    runtime.prepare(&held).await.expect("prepare");
    node.engine.crash();
    node.engine.restart();
    assert_eq!(next_exit(&mut events).await.0, serving.id);
    let error = runtime
        .start(&held.id)
        .await
        .expect_err("the engine killed the waiting container");
    assert_eq!(error.origin(), Origin::Node, "{error}");
    running(&runtime, &next_one).await;
    for launch in [serving, held, next_one] {
        runtime.remove(&launch.id).await.expect("remove");
    }
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

#[tokio::test]
async fn engine_restart_is_distinguished_from_own_exit() {
    let node = Node::new(Arc::new(Engine::start(false)), "restarted");
    let runtime = node.open().await;
    let mut events = runtime.events();
    for (task, is_restarted) in [(launch(35), false), (launch(36), true)] {
        let pid = running(&runtime, &task).await;
        if is_restarted {
            node.engine.stop();
            node.engine.restart();
        } else {
            node.engine.docker(&["kill", "--signal=USR2", &task.name]);
            kill(Pid::from_raw(pid.cast_signed()), SIGTERM).expect("signal");
        }
        let mut seen = Vec::new();
        while !seen.contains(&RuntimeEvent::Exited {
            task: task.id,
            code: 0,
        }) {
            seen.push(next(&mut events).await);
        }
        assert_eq!(
            seen.contains(&RuntimeEvent::Interrupted { task: task.id }),
            is_restarted
        );
        runtime.remove(&task.id).await.expect("remove");
    }
}

/// The task exits while the Docker Engine is down, so the runtime cannot read the exit status yet. The runtime must
/// wait until the engine restarts and then report the engine's status. It must not report the task as killed.
#[tokio::test]
async fn exit_status_survives_engine_outage() {
    let node = Node::new(Arc::new(Engine::start(true)), "silent");
    let runtime = node.open().await;
    let mut events = runtime.events();
    let job = launch(40);
    let pid = running(&runtime, &job).await;
    node.engine.crash();
    // Make the task exit while the engine is down. Its program, `whoami`, exits with status 0 on SIGTERM.
    kill(Pid::from_raw(pid.cast_signed()), SIGTERM).expect("signal");
    assert_eq!(next(&mut events).await, RuntimeEvent::Gone { task: job.id });
    sleep(Duration::from_secs(5)).await;
    node.engine.restart();
    let (task, code) = next_exit(&mut events).await;
    // Docker 26 itself loses the status if containerd was down too, and records 255.
    let container = node.engine.docker(&["ps", "--all", "--quiet"]);
    let recorded = node
        .engine
        .docker(&["inspect", "--format", "{{.State.ExitCode}}", &container]);
    assert_eq!((task, code.to_string()), (job.id, recorded));
    assert!(matches!(code, 0 | 255), "{code}");
    runtime.remove(&job.id).await.expect("remove");
    assert_eq!(node.leftovers(), Vec::<String>::new());
}
