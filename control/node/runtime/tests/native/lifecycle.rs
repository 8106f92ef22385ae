//! The lifecycle of a task, from preparation to removal.

use std::fs;
use std::io::Read;
use std::os::fd::AsFd;
use std::process::Command;
use std::time::Duration;

use futures_util::StreamExt;
use mesh_model::id::TaskId;
use mesh_model::spec::{ResourceAmount, Resources};
use mesh_runtime::Runtime;
use mesh_runtime::container_events::ContainerAction;
use mesh_runtime::error::{Origin, RuntimeError};
use mesh_runtime::exec::{ExecCommand, TerminalSize};
use mesh_runtime::logs::LogQuery;
use mesh_runtime::task::{RunState, RuntimeEvent};

use crate::support::{
    TEST_TIMEOUT, cgroup_mounts, exec, kill, launch, next, on_node, running, shell, start, state, status,
    wait_readable,
};

#[test]
fn task_lifecycle_leaves_nothing_behind() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut events = runtime.events();
        let launch = launch(1);
        let prepared = runtime.prepare(&launch).await.expect("prepare");
        assert_eq!(
            prepared.netns,
            node.config.run_dir.join("netns").join(launch.id.to_string())
        );
        assert_eq!(prepared.container_id.len(), 64);
        assert_eq!(
            runtime.prepare(&launch).await.expect("the call is idempotent"),
            prepared
        );
        assert_eq!(state(&runtime, launch.id).await, Some(RunState::Prepared));

        let pid = running(node, &runtime, &launch).await;
        assert_eq!(state(&runtime, launch.id).await, Some(RunState::Running { pid }));
        let (code, text) = exec(&runtime, launch.id, &["/bin/whoami", "get", "http://127.0.0.1/"]).await;
        assert_eq!(code, 0, "{text}");
        let hostname = &prepared.container_id[..12];
        for expected in [
            "version=1",
            &format!("task={}", launch.id),
            "service=web",
            &format!("hostname={hostname}"),
        ] {
            assert!(text.contains(expected), "{expected} in {text}");
        }

        assert_eq!(runtime.stop(&launch.id).await.expect("stop"), Some(0));
        assert_eq!(
            next(&mut events).await,
            RuntimeEvent::Exited {
                task: launch.id,
                code: 0
            }
        );
        assert_eq!(
            runtime.stop(&launch.id).await.expect("the call is idempotent"),
            Some(0)
        );

        assert_ne!(node.leftovers(launch.id), Vec::<String>::new());
        runtime.remove(&launch.id).await.expect("remove");
        assert_eq!(node.leftovers(launch.id), Vec::<String>::new());
        runtime.remove(&launch.id).await.expect("nothing to remove");

        let actions: Vec<_> = runtime
            .container_events()
            .follow()
            .0
            .iter()
            .map(|event| event.action)
            .collect();
        let ended = [ContainerAction::Die { code: 0 }, ContainerAction::Destroy];
        assert_eq!(
            actions,
            [&[ContainerAction::Create, ContainerAction::Start], &ended[..]].concat()
        );

        let log = runtime
            .logs(
                &launch.id,
                LogQuery {
                    follow: true,
                    ..LogQuery::default()
                },
            )
            .await
            .expect("log");
        let log: Vec<_> = log.map(|record| record.expect("record").text).collect().await;
        assert!(
            log.concat().starts_with(b"whoami: listening on tcp [::]:80"),
            "{log:?}"
        );
        let unknown = runtime.logs(&TaskId::from_bits(99), LogQuery::default()).await;
        assert!(matches!(unknown.err(), Some(RuntimeError::NoSuchTask { .. })));
    });
}

#[test]
fn task_is_isolated_with_docker_defaults() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = launch(2);
        launch.hostname = Some("web-host".to_owned());
        let pid = running(node, &runtime, &launch).await;

        let inside = |path: &str| fs::read_to_string(format!("/proc/{pid}/root{path}")).expect("file inside");
        assert_eq!(inside("/etc/hostname"), "web-host\n");
        assert_eq!(inside("/etc/resolv.conf"), "nameserver 169.254.53.53\n");
        assert!(inside("/etc/hosts").ends_with("10.0.0.7\tweb-host\n10.0.0.9\tdb\n"));

        // Check that the task has no capabilities beyond Docker's defaults (`allowed`). It may have fewer, because the
        // test machine may lack some of them.
        let allowed: u64 = 0xa804_25fb;
        for set in ["CapBnd", "CapPrm", "CapEff"] {
            let set = u64::from_str_radix(&status(pid, set), 16).expect("capabilities");
            assert_eq!(set & !allowed, 0);
            assert_ne!(set, 0, "root keeps the default set");
        }
        assert_eq!(status(pid, "CapInh"), "0000000000000000");
        assert_eq!(status(pid, "NoNewPrivs"), "0");
        assert_eq!(status(pid, "Seccomp"), "2");

        // As in Docker, a task has a cgroup namespace only on a host without cgroup v1.
        let cgroup = (cgroup_mounts().len() == 1).then_some("cgroup");
        for kind in ["mnt", "pid", "uts", "ipc", "net"].into_iter().chain(cgroup) {
            let namespace = |of: &str| fs::read_link(format!("/proc/{of}/ns/{kind}")).expect("namespace");
            assert_ne!(namespace(&pid.to_string()), namespace("thread-self"), "{kind}");
        }
        let mounts = fs::read_to_string(format!("/proc/{pid}/mountinfo")).expect("mountinfo");
        let mount_points: Vec<_> = mounts.lines().filter_map(|line| line.split(' ').nth(4)).collect();
        assert!(
            mount_points.contains(&"/sys/firmware") && mount_points.contains(&"/proc/sys"),
            "{mount_points:?}"
        );
        let own = ["/proc", "/sys", "/dev", "/etc"];
        let foreign = mount_points.iter().filter(|mount_point| {
            **mount_point != "/" && !own.iter().any(|own| mount_point.starts_with(own))
        });
        assert_eq!(
            foreign.count(),
            0,
            "nothing of the host is mounted inside: {mount_points:?}"
        );
        let mut devices: Vec<_> = fs::read_dir(format!("/proc/{pid}/root/dev"))
            .expect("dev")
            .map(|entry| entry.expect("entry").file_name().into_string().expect("name"))
            .collect();
        // Ignore `/dev/core`, which runc creates only if the kernel provides `/proc/kcore`.
        devices.retain(|name| name != "core");
        devices.sort();
        let expected = "fd full mqueue null ptmx pts random shm stderr stdin stdout tty urandom zero";
        assert_eq!(devices.join(" "), expected);
    });
}

#[test]
fn etc_hosts_is_private_to_the_task_and_limited_in_size() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launch = launch(9);
        let pid = running(node, &runtime, &launch).await;
        let hosts = format!("/proc/{pid}/root/etc/hosts");
        let full = fs::write(&hosts, vec![b'x'; 2 << 20]).expect_err("the write exceeds the tmpfs size");
        assert_eq!(full.raw_os_error(), Some(nix::libc::ENOSPC), "{full}");
        let stage = fs::read_dir(node.task_dir(launch.id).join("stage")).expect("the mount point");
        assert_eq!(stage.count(), 0, "the file is not in the node's run directory");
    });
}

#[test]
fn task_can_run_as_non_root_user_with_read_only_filesystem() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = launch(3);
        launch.user = Some("nobody".to_owned());
        launch.read_only = true;
        // The task's `whoami` server binds port 80. This works as a non-root user, because low ports need no privilege
        // in the task's network namespace.
        let pid = running(node, &runtime, &launch).await;
        assert!(status(pid, "Uid").starts_with("65534\t65534\t65534\t65534"));
        assert!(status(pid, "Gid").starts_with("65534\t65534\t65534\t65534"));
        assert_eq!(u64::from_str_radix(&status(pid, "CapEff"), 16), Ok(0));
        let mounts = fs::read_to_string(format!("/proc/{pid}/mountinfo")).expect("mountinfo");
        let root = mounts
            .lines()
            .find(|line| line.split(' ').nth(4) == Some("/"))
            .expect("root");
        assert!(
            root.split(' ')
                .nth(5)
                .is_some_and(|options| options.starts_with("ro")),
            "{root}"
        );
    });
}

#[test]
fn http_request_in_progress_completes_when_task_is_stopped() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launch = launch(8);
        running(node, &runtime, &launch).await;
        let mut stream = node.stream(launch.id, "/stream?seconds=1&interval=10ms");
        let rest = tokio::task::spawn_blocking(move || std::io::read_to_string(&mut stream));
        assert_eq!(runtime.stop(&launch.id).await.expect("stop"), Some(0));
        let rest = rest.await.expect("joined").expect("the response ends cleanly");
        assert!(rest.contains("n=50\n") && rest.ends_with("0\r\n\r\n"), "{rest}");
    });
}

#[test]
fn task_is_killed_after_grace_period() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = launch(9);
        launch.stop_grace_period = Duration::from_millis(100);
        running(node, &runtime, &launch).await;
        let _stream = node.stream(launch.id, "/stream?seconds=60");
        let argv = [
            "whoami",
            "get",
            "-q",
            "--timeout",
            "60s",
            "http://127.0.0.1/stream",
        ];
        let (command, stopped) = tokio::join!(exec(&runtime, launch.id, &argv), runtime.stop(&launch.id));
        assert_eq!(stopped.expect("stop"), Some(137));
        assert_ne!(command.0, 0, "exec commands end with the task");
    });
}

#[test]
fn exec_command_is_terminated_when_its_terminal_is_closed() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launch = launch(21);
        running(node, &runtime, &launch).await;
        let listener = node.inside(launch.id, || {
            std::net::TcpListener::bind("127.0.0.1:99").expect("bind")
        });
        let terminal = Some(TerminalSize {
            rows: 24,
            columns: 80,
        });
        let argv = ["whoami", "get", "--timeout", "60s", "http://127.0.0.1:99/"];
        let session = start(
            &runtime,
            launch.id,
            &argv,
            ExecCommand {
                terminal,
                ..ExecCommand::default()
            },
        )
        .await;
        let accepted = tokio::task::spawn_blocking(move || {
            wait_readable(listener.as_fd());
            listener.accept().expect("accept").0
        });
        let mut stream = accepted.await.expect("joined");
        session.resize.as_ref().expect("a terminal")(TerminalSize {
            rows: 50,
            columns: 132,
        })
        .expect("resize");
        drop(session);
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
        let mut request = Vec::new();
        let _reset_or_end = stream.read_to_end(&mut request);
        assert!(
            matches!(stream.read(&mut [0; 1]), Ok(0)),
            "the command's connection is closed"
        );
    });
}

#[test]
fn exit_events_carry_the_exit_status() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut events = runtime.events();
        for (bits, args, code) in [
            (10, vec!["--fail-start"], 1),
            (11, vec!["--exit-after", "1ms", "--exit-code", "42"], 42),
            (12, vec!["--no-such-flag"], 64),
        ] {
            let mut launch = launch(bits);
            launch.args = args.iter().map(|arg| (*arg).to_owned()).collect();
            runtime.prepare(&launch).await.expect("prepare");
            runtime.start(&launch.id).await.expect("start");
            assert_eq!(
                next(&mut events).await,
                RuntimeEvent::Exited {
                    task: launch.id,
                    code
                }
            );
        }
    });
}

#[test]
fn exec_does_not_inherit_umask_of_daemon() {
    on_node(async |node| {
        // Changing the umask does not affect other tests. `on_node` has unshared this thread's mount namespace, which
        // also gives the thread its own umask.
        nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
        let launch = crate::support::shell(node, 1, "sleep 1000").await;
        let runtime = node.open().await;
        runtime.prepare(&launch).await.expect("prepare");
        runtime.start(&launch.id).await.expect("start");
        assert_eq!(
            exec(&runtime, launch.id, &["sh", "-c", "umask"]).await,
            (0, "0022\n".to_owned())
        );
    });
}

#[test]
fn exec_returns_exit_status_and_output() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launch = launch(13);
        running(node, &runtime, &launch).await;
        let (code, text) = exec(
            &runtime,
            launch.id,
            &["whoami", "ping", "127.0.0.1", "--size", "1422", "--df"],
        )
        .await;
        assert_eq!(
            (code, text.lines().last()),
            (0, Some("sent=1 received=1")),
            "{text}"
        );
        let (code, text) = exec(
            &runtime,
            launch.id,
            &["whoami", "get", "-q", "--udp", "-n", "3", "localhost"],
        )
        .await;
        assert_eq!((code, text.trim()), (0, "requests=3 ok=3 failed=0 tasks=1"));
        let (code, text) = exec(&runtime, launch.id, &["whoami", "get", "http://127.0.0.1:81/"]).await;
        assert_eq!(code, 1, "{text}");
        assert!(
            text.contains("1 failed") && text.ends_with("requests=1 ok=0 failed=1 tasks=0\n"),
            "{text}"
        );
        let (code, text) = exec(&runtime, launch.id, &["sh", "-c", "true"]).await;
        assert_eq!(
            (code, text.trim()),
            (
                127,
                "exec failed: unable to start container process: exec: \"sh\": executable file not found in $PATH"
            )
        );
    });
}

#[test]
fn invalid_task_fails_with_descriptive_error_and_is_cleaned_up() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut unknown = launch(14);
        unknown.image = "mesh/whoami:latest".to_owned();
        let error = runtime.prepare(&unknown).await.expect_err("unknown image");
        assert!(
            error.origin() == Origin::Spec
                && error.to_string().starts_with("No such image: mesh/whoami:latest")
        );
        let mut hostname = launch(14);
        hostname.hostname = Some("a b".to_owned());
        assert_eq!(
            runtime.prepare(&hostname).await.expect_err("host name").origin(),
            Origin::Spec
        );
        assert_eq!(node.leftovers(unknown.id), Vec::<String>::new());
        assert!(matches!(
            runtime.start(&unknown.id).await,
            Err(RuntimeError::NoSuchTask { .. })
        ));

        let mut missing = launch(15);
        missing.command = vec!["/bin/missing".to_owned()];
        runtime.prepare(&missing).await.expect("prepare");
        for _ in 0..2 {
            let error = runtime.start(&missing.id).await.expect_err("no such program");
            let text = "starting container failed: exec: \"/bin/missing\": stat /bin/missing: no such file or directory";
            assert_eq!((error.origin(), error.to_string().as_str()), (Origin::Task, text));
        }
        assert_eq!(state(&runtime, missing.id).await, Some(RunState::Prepared));
        assert_eq!(runtime.stop(&missing.id).await.expect("nothing to stop"), None);
        let mut nobody = launch(16);
        nobody.user = Some("who".to_owned());
        runtime.prepare(&nobody).await.expect("prepare");
        let error = runtime.start(&nobody.id).await.expect_err("no such user");
        assert!(
            error
                .to_string()
                .ends_with("unable to find user who: no matching entries in passwd file")
        );
        for task in [missing.id, nobody.id] {
            runtime.remove(&task).await.expect("remove");
            assert_eq!(node.leftovers(task), Vec::<String>::new());
        }
    });
}

/// To trigger the OOM kill, the test runs a memory-hungry process in the task's cgroup.
#[test]
fn oom_kill_is_distinguished_from_sigkill() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut events = runtime.events();
        for (bits, exceeds_limit) in [(171, false), (172, true)] {
            let mut launch = launch(bits);
            launch.resources.limits.memory_bytes = 64 << 20;
            let pid = running(node, &runtime, &launch).await;
            if exceeds_limit {
                let group = format!(
                    "{}/{}/container/cgroup.procs",
                    node.config.cgroup_prefix, launch.id
                );
                let join = cgroup_mounts()
                    .into_iter()
                    .map(|mount| format!("echo $$ >{}", mount.join(&group).display()));
                let script = format!("{}; exec tail /dev/zero", join.collect::<Vec<_>>().join("; "));
                let ended = Command::new("sh").args(["-c", &script]).status().expect("sh");
                assert!(
                    !ended.success(),
                    "the process exceeded the memory limit without being killed"
                );
            }
            kill(pid);
            if exceeds_limit {
                assert_eq!(
                    next(&mut events).await,
                    RuntimeEvent::OutOfMemory { task: launch.id }
                );
            }
            assert_eq!(
                next(&mut events).await,
                RuntimeEvent::Exited {
                    task: launch.id,
                    code: 137
                }
            );
            runtime.remove(&launch.id).await.expect("remove");
        }
    });
}

#[test]
fn resource_limits_are_applied_and_cgroups_are_cleaned_up() {
    on_node(async |node| {
        let runtime = node.open().await;
        let mut launch = launch(17);
        let limits = ResourceAmount {
            nano_cpus: 500_000_000,
            memory_bytes: 256 << 20,
        };
        launch.resources = Resources {
            limits,
            pids_limit: 77,
            ..Resources::default()
        };
        let pid = running(node, &runtime, &launch).await;
        let all = |file: &str| {
            let files = cgroup_mounts()
                .into_iter()
                .map(|mount| mount.join(&node.config.cgroup_prefix).join(file));
            files.into_iter().find_map(|file| fs::read_to_string(file).ok())
        };
        let read = |file: &str| all(&format!("{}/container/{file}", launch.id));
        assert_eq!(read("pids.max").as_deref(), Some("77\n"));
        let together: u64 = all("pids.max")
            .expect("a limit")
            .trim()
            .parse()
            .expect("the limit for all tasks is a number");
        assert!(together > 77);
        let memory = read("memory.max").or_else(|| read("memory.limit_in_bytes"));
        assert_eq!(memory.as_deref(), Some("268435456\n"));
        let cpu = read("cpu.cfs_quota_us").or_else(|| read("cpu.max"));
        assert!(cpu.is_some_and(|quota| quota.starts_with("50000")));
        assert!(read("cgroup.procs").is_some_and(|pids| pids.lines().any(|line| line == pid.to_string())));
        runtime.remove(&launch.id).await.expect("remove while it runs");
        assert_eq!(node.leftovers(launch.id), Vec::<String>::new());
        let prefixes = cgroup_mounts()
            .into_iter()
            .map(|mount| mount.join(&node.config.cgroup_prefix));
        assert_eq!(
            prefixes.filter(|prefix| prefix.exists()).count(),
            0,
            "removing the last task removes the prefix cgroup"
        );
    });
}

#[test]
fn many_tasks_start_concurrently() {
    on_node(async |node| {
        let runtime = node.open().await;
        let launches: Vec<_> = (100..120).map(launch).collect();
        let all = launches.iter().map(|launch| {
            let (runtime, launch) = (runtime.clone(), launch.clone());
            tokio::spawn(async move {
                runtime.prepare(&launch).await?;
                runtime.start(&launch.id).await
            })
        });
        for started in all.collect::<Vec<_>>() {
            started.await.expect("joined").expect("started");
        }
        assert_eq!(runtime.list().await.len(), launches.len());
        for launch in &launches {
            runtime.remove(&launch.id).await.expect("remove");
            assert_eq!(node.leftovers(launch.id), Vec::<String>::new());
        }
    });
}

#[test]
fn container_is_killed_if_shim_fails_after_starting_it() {
    on_node(async |node| {
        // Use a command that prints nothing. Otherwise a broken pipe could end the container, and the test would pass
        // even if the shim did not kill it.
        let launch = crate::support::shell(node, 1, "sleep 1000").await;
        let runtime = node.open().await;
        runtime.prepare(&launch).await.expect("prepare");
        // Make the shim's last step fail. In that step, the shim writes the container's PID to the file `init.json`. A
        // directory with the same name prevents the write.
        let obstacle = node.task_dir(launch.id).join("init.json");
        fs::create_dir(&obstacle).expect("directory");
        runtime
            .start(&launch.id)
            .await
            .expect_err("the PID cannot be saved");
        node.wait_no_processes();
        fs::remove_dir(obstacle).expect("remove");
    });
}

/// runc exits shortly before its helper process executes the task's program. A SIGTERM in that window would make the
/// helper exit with status 2. The test uses a long argument list to widen the window.
#[test]
fn stop_signal_sent_right_after_start_reaches_the_program() {
    on_node(async |node| {
        let runtime = node.open().await;
        for bits in 1..=3 {
            let mut launch = shell(node, bits, "sleep 100").await;
            launch.args = vec!["x".to_owned(); 100_000];
            launch.stop_grace_period = Duration::from_millis(150);
            runtime.prepare(&launch).await.expect("prepare");
            runtime.start(&launch.id).await.expect("start");
            assert_eq!(
                runtime.stop(&launch.id).await.expect("stop"),
                Some(137),
                "PID 1 ignores SIGTERM"
            );
            runtime.remove(&launch.id).await.expect("remove");
        }
    });
}
