//! Recovery after a crash of the daemon, a shim or the machine.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mesh_runtime::Runtime;
use mesh_runtime::error::RuntimeError;
use mesh_runtime::native::NativeRuntime;
use mesh_runtime::task::{RunState, RuntimeEvent};
use nix::mount::MsFlags;
use nix::sys::signal::Signal;
use nix::sys::statvfs::{FsFlags, statvfs};

use crate::support::{TEST_TIMEOUT, exec, kill, launch, next, on_node, pidfd, running, state, wait_end};

/// The init process of a task with `--init` is meshd's own binary, so the task must not be able to write to that file
/// (compare CVE-2019-5736).
#[test]
fn task_cannot_write_to_daemon_binary() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = launch(94);
        launch.options.init = true;
        let program = format!("/proc/{}/exe", running(node, &runtime, &launch).await);
        let flags = statvfs(program.as_str()).expect("statvfs").flags();
        assert!(flags.contains(FsFlags::ST_RDONLY), "{flags:?}");
        runtime.remove(&launch.id).await.expect("remove");
    });
}

#[test]
fn restarted_daemon_adopts_running_task() {
    on_node(async |node| {
        let launch = launch(4);
        let first = node.open().await;
        let pid = running(node, &first, &launch).await;
        drop(first);

        let second = node.open().await;
        let mut events = second.events();
        let found = second.list().await;
        assert_eq!(found.len(), 1);
        assert_eq!(
            (&found[0].launch, &found[0].state),
            (&launch, &RunState::Running { pid })
        );
        assert!(found[0].prepared.netns.exists());
        assert_eq!(
            exec(&second, launch.id, &["whoami", "get", "-q", "http://127.0.0.1/"])
                .await
                .0,
            0
        );
        assert!(matches!(
            second.start(&launch.id).await,
            Err(RuntimeError::WrongState { .. })
        ));
        assert_eq!(second.stop(&launch.id).await.expect("stop"), Some(0));
        assert_eq!(
            next(&mut events).await,
            RuntimeEvent::Exited {
                task: launch.id,
                code: 0
            }
        );
        second.remove(&launch.id).await.expect("remove");
        assert_eq!(node.leftovers(launch.id), Vec::<String>::new());
    });
}

#[test]
fn stop_grace_period_continues_across_daemon_restart() {
    on_node(async |node| {
        let mut launch = launch(46);
        launch.stop_grace_period = Duration::from_hours(1);
        let first = node.open().await;
        running(node, &first, &launch).await;
        let _stream = node.stream(launch.id, "/stream?seconds=60");
        let begun = Instant::now();
        let cut_short = tokio::time::timeout(Duration::from_millis(100), first.stop(&launch.id)).await;
        assert!(cut_short.is_err(), "the task keeps serving its stream");
        drop(first);
        // Set the stored SIGKILL deadline to an earlier time, as if only one second of the stop grace period were left.
        let file = node.task_dir(launch.id).join("stop.json");
        let mut stop: serde_json::Value =
            serde_json::from_slice(&fs::read(&file).expect("read")).expect("JSON");
        let seconds = &mut stop["kill_at"]["secs"];
        *seconds = (seconds.as_u64().expect("seconds") - (launch.stop_grace_period.as_secs() - 1)).into();
        fs::write(&file, stop.to_string()).expect("written");
        let second = node.open().await;
        let stopped = tokio::time::timeout(TEST_TIMEOUT, second.stop(&launch.id)).await;
        assert_eq!(
            stopped.expect("the grace period does not restart").expect("stop"),
            Some(137)
        );
        assert!(
            begun.elapsed() >= Duration::from_secs(1),
            "killed before the deadline"
        );
    });
}

#[test]
fn task_exit_status_is_recorded_when_run_directory_is_full() {
    on_node(async |node| {
        let launch = launch(49);
        let first = node.open().await;
        running(node, &first, &launch).await;
        let (run, none) = (&node.config.run_dir, None::<&str>);
        nix::mount::mount(none, run, none, MsFlags::MS_REMOUNT, Some("size=1m")).expect("shrink the tmpfs");
        let full = fs::write(run.join("ballast"), vec![0; 2 << 20]).expect_err("the tmpfs is full");
        assert_eq!(full.kind(), ErrorKind::StorageFull);
        assert_eq!(first.stop(&launch.id).await.expect("stop"), Some(0));
        drop(first);
        let second = node.open().await;
        assert_eq!(
            state(&second, launch.id).await,
            Some(RunState::Exited { code: 0 })
        );
    });
}

#[test]
fn exit_status_is_recovered_if_task_exits_while_daemon_is_down() {
    on_node(async |node| {
        let launch = launch(5);
        let first = node.open().await;
        let pid = running(node, &first, &launch).await;
        let shim = pidfd(node.shim_pid(launch.id).unsigned_abs());
        drop(first);
        // Stop the task with SIGTERM while no daemon is running. SIGTERM makes the task exit with status 0, which
        // cannot be confused with the status that the runtime reports for a killed task.
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid.cast_signed()), Signal::SIGTERM).expect("kill");
        wait_end(&shim);
        let second = node.open().await;
        assert_eq!(
            state(&second, launch.id).await,
            Some(RunState::Exited { code: 0 })
        );
    });
}

#[test]
fn task_is_killed_and_reported_as_exited_when_its_shim_dies() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut events = runtime.events();
        let launch = launch(6);
        let task = pidfd(running(node, &runtime, &launch).await);
        kill(node.shim_pid(launch.id).unsigned_abs());
        assert_eq!(
            next(&mut events).await,
            RuntimeEvent::Exited {
                task: launch.id,
                code: 137
            }
        );
        wait_end(&task);
        runtime.remove(&launch.id).await.expect("remove");
        assert_eq!(node.leftovers(launch.id), Vec::<String>::new());
    });
}

#[test]
fn task_is_killed_if_its_shim_died_while_daemon_was_down() {
    on_node(async |node| {
        let launch = launch(7);
        let first = node.open().await;
        let task = pidfd(running(node, &first, &launch).await);
        drop(first);
        let shim = node.shim_pid(launch.id).unsigned_abs();
        let ended = pidfd(shim);
        kill(shim);
        wait_end(&ended);
        let second = node.open().await;
        wait_end(&task);
        assert_eq!(
            state(&second, launch.id).await,
            Some(RunState::Exited { code: 137 })
        );
    });
}

#[test]
fn partly_removed_task_is_cleaned_up_after_daemon_restart() {
    on_node(async |node| {
        let launch = launch(18);
        let first = node.open().await;
        let task = pidfd(running(node, &first, &launch).await);
        drop(first);
        // Simulate a daemon that was killed while it removed the task.
        fs::remove_file(node.task_dir(launch.id).join("launch.json")).expect("remove");
        let second = node.open().await;
        wait_end(&task);
        assert_eq!(second.list().await, []);
        assert_eq!(node.leftovers(launch.id), Vec::<String>::new());
    });
}

#[test]
fn runtime_has_no_tasks_after_reboot_and_can_start_same_task_again() {
    on_node(async |node| {
        let launch = launch(19);
        let first = node.open().await;
        let pid = running(node, &first, &launch).await;
        let (task, shim) = (pidfd(pid), node.shim_pid(launch.id).unsigned_abs());
        drop(first);
        kill(shim);
        kill(pid);
        wait_end(&task);
        for entry in ["tasks", "netns"] {
            // Simulate a reboot, which empties `/run` and removes the mounts below it.
            let path = node.config.run_dir.join(entry);
            for mounted in fs::read_dir(&path).expect("list").flatten() {
                let _no_mount = nix::mount::umount2(&mounted.path(), nix::mount::MntFlags::MNT_DETACH);
            }
            fs::remove_dir_all(path).expect("remove");
        }
        let second = node.open().await;
        assert_eq!(second.list().await, []);
        assert_eq!(node.leftovers(launch.id), Vec::<String>::new());
        running(node, &second, &launch).await;
    });
}

#[test]
fn task_with_corrupt_record_is_removed_and_other_tasks_are_adopted() {
    on_node(async |node| {
        let (damaged, intact) = (launch(20), launch(21));
        let first = node.open().await;
        let task = pidfd(running(node, &first, &damaged).await);
        let pid = running(node, &first, &intact).await;
        drop(first);
        let path = node.task_dir(damaged.id).join("launch.json");
        fs::write(&path, "{\"format\":2}").expect("write");
        let error = NativeRuntime::open(node.config.clone())
            .await
            .expect_err("the format is unknown");
        assert!(matches!(error, RuntimeError::Format { found: 2, .. }), "{error}");
        fs::write(&path, "{\"format\":1").expect("damage");
        let second = node.open().await;
        wait_end(&task);
        assert_eq!(node.leftovers(damaged.id), Vec::<String>::new());
        assert_eq!(state(&second, intact.id).await, Some(RunState::Running { pid }));
    });
}

#[test]
fn second_shim_refuses_to_start_a_task_that_already_runs() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launch = launch(22);
        running(node, &runtime, &launch).await;
        let mut shim = Command::new(&node.config.exe);
        let output = shim
            .args(["shim", "run"])
            .arg(node.task_dir(launch.id))
            .output()
            .expect("run");
        assert_eq!(output.status.code(), Some(1));
        assert_eq!(
            String::from_utf8_lossy(&output.stdout),
            r#"{"Failed":{"origin":"Task","reason":"the task was already started"}}"#
        );
        assert_eq!(
            exec(&runtime, launch.id, &["whoami", "get", "-q", "127.0.0.1"])
                .await
                .0,
            0,
            "the task keeps running"
        );
    });
}

#[test]
fn unmounted_network_namespace_is_remounted_after_daemon_restart() {
    on_node(async |node| {
        let launch = launch(23);
        let first = node.open().await;
        running(node, &first, &launch).await;
        let prepared = first.prepare(&launch).await.expect("prepared");
        drop(first);
        let before = fs::metadata(&prepared.netns).expect("namespace").ino();
        nix::mount::umount2(&prepared.netns, nix::mount::MntFlags::MNT_DETACH).expect("unmount");
        let second = node.open().await;
        assert_eq!(second.list().await[0].prepared, prepared);
        assert_eq!(
            fs::metadata(&prepared.netns).expect("namespace").ino(),
            before,
            "the same namespace"
        );
        second.remove(&launch.id).await.expect("remove");
        assert_eq!(node.leftovers(launch.id), Vec::<String>::new());
    });
}

#[test]
fn daemon_killed_at_any_point_leaves_recoverable_state() {
    on_node(async |node| {
        let mut launches: Vec<_> = (30..34).map(launch).collect();
        for launch in &mut launches {
            launch.stop_grace_period = Duration::from_millis(3);
        }
        let argument = serde_json::to_string(&launches).expect("JSON");
        for round in 0..40u64 {
            let mut daemon = Command::new(&node.config.exe);
            let daemon = daemon
                .arg("churn")
                .args([&node.dir])
                .args([&node.config.cgroup_prefix, &argument]);
            let mut daemon = daemon.stderr(Stdio::piped()).spawn().expect("spawn");
            // Sleep for a different time in each round, so that the daemon is killed at a different point in its work.
            std::thread::sleep(Duration::from_micros(10_000 + round * 5_370));
            daemon.kill().expect("kill");
            let output = daemon.wait_with_output().expect("wait");
            assert_eq!(
                output.status.code(),
                None,
                "{}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
        let last = node.open().await;
        for found in last.list().await {
            let ended = last.stop(&found.launch.id).await.expect("stop");
            assert_eq!(
                ended.is_none(),
                found.state == RunState::Prepared,
                "{found:?} ended with {ended:?}"
            );
            last.remove(&found.launch.id).await.expect("remove");
        }
        for launch in &launches {
            assert_eq!(node.leftovers(launch.id), Vec::<String>::new());
        }
        // Wait for all leftover processes to exit. The daemon may have been killed just after it spawned a task's shim
        // process, and that shim must exit by itself.
        node.wait_no_processes();
    });
}
