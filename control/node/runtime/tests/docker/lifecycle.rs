//! The lifecycle of a task, from preparation to removal.

use std::fs;
use std::io::Write;
use std::time::{Duration, Instant};

use mesh_model::content::Data;
use mesh_model::spec::{FileTarget, Mount, MountSource, Propagation};
use mesh_runtime::Runtime;
use mesh_runtime::container_events::ContainerAction;
use mesh_runtime::error::{Origin, RuntimeError};
use mesh_runtime::health::Probe;
use mesh_runtime::task::{RunState, TaskFile, TaskLaunch};
use tokio::time::timeout;

use crate::engine::shared;
use crate::support::{Node, TEST_TIMEOUT, inside, launch, next_exit, running, state, words};

#[tokio::test]
async fn task_lifecycle_leaves_nothing_behind() {
    let node = Node::new(shared(), "life");
    let runtime = node.open().await;
    let mut events = runtime.events();
    let launch = launch(1);
    let prepared = runtime.prepare(&launch).await.expect("prepare");
    assert_eq!(
        runtime.prepare(&launch).await.expect("prepare is idempotent"),
        prepared
    );
    assert_eq!(state(&runtime, launch.id).await, Some(RunState::Prepared));
    let format = "{{.Name}} {{.State.Running}} {{index .Config.Labels \"com.docker.swarm.task.id\"}}";
    let shown = node
        .engine
        .docker(&["inspect", "--format", format, &prepared.container_id]);
    assert_eq!(shown, format!("/{} true {}", launch.name, launch.id));

    let pid = running(&runtime, &launch).await;
    assert_eq!(state(&runtime, launch.id).await, Some(RunState::Running { pid }));
    let inside = |path: &str| fs::read_to_string(format!("/proc/{pid}/root{path}")).expect("file inside");
    assert_eq!(inside("/etc/resolv.conf"), "nameserver 169.254.53.53\n");
    assert!(inside("/etc/hosts").ends_with("10.0.0.9\tdb\n"));
    let netns = fs::metadata(&prepared.netns).expect("namespace");
    let own = fs::metadata(format!("/proc/{pid}/ns/net")).expect("namespace");
    assert_eq!(
        std::os::unix::fs::MetadataExt::ino(&netns),
        std::os::unix::fs::MetadataExt::ino(&own)
    );

    assert_eq!(runtime.stop(&launch.id).await.expect("stop"), Some(0));
    assert_eq!(next_exit(&mut events).await, (launch.id, 0));
    runtime.remove(&launch.id).await.expect("remove");
    assert_eq!(node.leftovers(), Vec::<String>::new());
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
}

#[tokio::test]
async fn hosts_file_and_resolv_conf_are_private_to_task_and_limited_in_size() {
    let node = Node::new(shared(), "hosts");
    let runtime = node.open().await;
    let mut launch = launch(9);
    let pid = running(&runtime, &launch).await;
    for name in ["hosts", "resolv.conf"] {
        let (path, own) = (
            inside(pid, &format!("/etc/{name}")),
            format!("{}/{name}", launch.id),
        );
        let kept = fs::read_to_string(node.config.shared_dir.join(&own)).expect("the node's copy");
        let mut file = fs::OpenOptions::new()
            .append(true)
            .open(&path)
            .expect("the file is writable");
        file.write_all(b"10.0.0.8 more\n").expect("a line");
        assert_eq!(
            fs::read_to_string(&path).expect("file"),
            format!("{kept}10.0.0.8 more\n")
        );
        let full = file
            .write_all(&vec![b'x'; 2 << 20])
            .expect_err("the write exceeds the tmpfs size");
        assert_eq!(full.raw_os_error(), Some(nix::libc::ENOSPC), "{full}");
        fs::write(&path, "").expect("truncate to free the tmpfs");
        assert_eq!(
            fs::read_to_string(node.config.shared_dir.join(&own)).expect("the node's copy"),
            kept
        );
    }
    runtime.remove(&launch.id).await.expect("remove");

    let own = node.engine.dir.join("hosts/own");
    fs::write(&own, "10.0.0.7 own\n").expect("file");
    let source = MountSource::Bind {
        path: own.display().to_string(),
        propagation: Propagation::RPrivate,
        create: false,
    };
    launch.options.mounts = vec![Mount {
        target: "/etc/hosts".to_owned(),
        read_only: true,
        source,
    }];
    let pid = running(&runtime, &launch).await;
    assert_eq!(
        fs::read_to_string(inside(pid, "/etc/hosts")).expect("file"),
        "10.0.0.7 own\n"
    );
    runtime.remove(&launch.id).await.expect("remove");
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

#[tokio::test]
async fn exit_code_and_start_errors_are_reported() {
    let node = Node::new(shared(), "codes");
    let runtime = node.open().await;
    let mut events = runtime.events();
    let mut failing = launch(2);
    failing.args = words("--fail-start");
    runtime.prepare(&failing).await.expect("prepare");
    runtime.start(&failing.id).await.expect("start");
    assert_eq!(next_exit(&mut events).await, (failing.id, 1));

    let mut missing = launch(3);
    missing.command = words("nginx -g");
    runtime.prepare(&missing).await.expect("prepare");
    for _ in 0..2 {
        let error = runtime.start(&missing.id).await.expect_err("no such program");
        assert_eq!(error.origin(), Origin::Task);
        let text = "starting container failed: exec: \"nginx\": executable file not found in $PATH";
        assert_eq!(error.to_string(), text);
        assert_eq!(state(&runtime, missing.id).await, Some(RunState::Prepared));
    }
    let mut unknown = launch(4);
    unknown.image = "localhost:1/no/such:1".to_owned();
    let error = runtime.prepare(&unknown).await.expect_err("no such image");
    assert!(matches!(error, RuntimeError::NoSuchImage { .. }), "{error}");

    for task in [failing.id, missing.id] {
        runtime.remove(&task).await.expect("remove");
    }
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

#[tokio::test]
async fn runtime_notices_externally_removed_container_and_keeps_unrelated_containers() {
    let node = Node::new(shared(), "removed");
    let runtime = node.open().await;
    let mut events = runtime.events();
    let launch = launch(5);
    running(&runtime, &launch).await;
    let foreign = node
        .engine
        .docker(&["create", "--label", "com.docker.swarm.task.id=x", "mesh/whoami:1"]);
    node.engine.docker(&["rm", "-f", &launch.name]);
    assert_eq!(next_exit(&mut events).await, (launch.id, 137));
    runtime.remove(&launch.id).await.expect("remove");
    drop(runtime);
    let _again = node.open().await;
    assert_eq!(
        node.engine.docker(&["inspect", "--format", "{{.Id}}", &foreign]),
        foreign
    );
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

#[tokio::test]
async fn task_is_killed_after_grace_period() {
    let node = Node::new(shared(), "grace");
    let runtime = node.open().await;
    let mut launch = launch(6);
    // Run a command that ignores the stop signal, so that the runtime has to kill the task. The signal has no effect
    // because the command runs as PID 1 and installs no signal handler.
    launch.command = words("/.mesh/gate pause");
    launch.stop_grace_period = Duration::from_millis(700);
    runtime.prepare(&launch).await.expect("prepare");
    runtime.start(&launch.id).await.expect("start");
    let begun = Instant::now();
    let stopped = tokio::time::timeout(TEST_TIMEOUT, runtime.stop(&launch.id)).await;
    assert_eq!(stopped.expect("the task is killed").expect("stop"), Some(137));
    assert!(
        begun.elapsed() >= launch.stop_grace_period,
        "killed before the deadline"
    );
    runtime.remove(&launch.id).await.expect("remove");
}

#[tokio::test]
async fn health_check_command_leaves_no_processes() {
    let node = Node::new(shared(), "probe");
    let runtime = node.open().await;
    let launch = launch(7);
    let pid = running(&runtime, &launch).await;
    let probe = |line: &str| Probe::Exec(words(line));
    let good = probe("/bin/whoami get -q http://127.0.0.1/healthz");
    assert!(
        runtime
            .probe(&launch.id, &good, TEST_TIMEOUT)
            .await
            .expect("probe")
            .is_healthy()
    );
    let bad = runtime
        .probe(
            &launch.id,
            &probe("/bin/whoami get -q http://127.0.0.1:1/"),
            TEST_TIMEOUT,
        )
        .await;
    assert!(!bad.expect("probe").is_healthy());
    let slow = runtime
        .probe(
            &launch.id,
            &probe("/.mesh/gate parent"),
            Duration::from_millis(300),
        )
        .await;
    assert_eq!(
        slow.expect("probe").output,
        "Health check exceeded timeout (300ms)"
    );
    runtime
        .probe(&launch.id, &probe("/.mesh/gate leave"), TEST_TIMEOUT)
        .await
        .expect("probe");
    let shell = runtime
        .probe(&launch.id, &Probe::Shell("true".to_owned()), TEST_TIMEOUT)
        .await
        .expect("probe");
    assert!(shell.output.starts_with("the image has no /bin/sh"), "{shell:?}");
    let processes = node.engine.docker(&["top", &launch.name, "-o", "pid"]);
    assert_eq!(processes.lines().skip(1).collect::<Vec<_>>(), [pid.to_string()]);
    node.engine.docker(&["update", "--pids-limit", "1", &launch.name]);
    let full = runtime
        .probe(&launch.id, &good, TEST_TIMEOUT)
        .await
        .expect("reaching the task's process limit is not a node error");
    assert!(!full.is_healthy(), "{full:?}");
    runtime.remove(&launch.id).await.expect("remove");
}

#[tokio::test]
async fn secrets_are_read_only_files_in_memory() {
    let node = Node::new(shared(), "secrets");
    let runtime = node.open().await;
    let mut launch = launch(8);
    launch.user = Some("nobody".to_owned());
    let target = FileTarget {
        path: "/run/secrets/key".to_owned(),
        uid: "65534".to_owned(),
        gid: "0".to_owned(),
        mode: 0o400,
    };
    launch.files = vec![TaskFile {
        target,
        data: Data::new(&b"hunter2"[..]),
    }];
    let pid = running(&runtime, &launch).await;
    let path = format!("/proc/{pid}/root/run/secrets/key");
    assert_eq!(fs::read(&path).expect("secret"), b"hunter2");
    assert_eq!(
        fs::write(&path, "x").unwrap_err().kind(),
        std::io::ErrorKind::ReadOnlyFilesystem
    );
    let found = nix::sys::statfs::statfs(path.as_str()).expect("file system");
    assert_eq!(found.filesystem_type(), nix::sys::statfs::TMPFS_MAGIC);
    assert!(runtime.list().await[0].launch.files.is_empty());
    runtime.remove(&launch.id).await.expect("remove");
    assert_eq!(node.leftovers(), Vec::<String>::new());
}

#[tokio::test]
async fn slow_engine_gets_limited_number_of_requests() {
    let mut node = Node::new(shared(), "slow");
    node.config.socket = node.engine.dir.join("silent.sock");
    let listener = tokio::net::UnixListener::bind(&node.config.socket).expect("listen");
    let runtime = node.open().await;
    let limit = 4 * std::thread::available_parallelism().expect("CPU count").get();
    for bits in 0..2 * (limit as u128 + 1) {
        let (runtime, launch) = (
            runtime.clone(),
            TaskLaunch {
                image: "app:1".to_owned(),
                ..launch(bits)
            },
        );
        tokio::spawn(async move {
            if bits % 2 == 0 {
                runtime.prepare(&launch).await.map(drop)
            } else {
                runtime.remove(&launch.id).await
            }
        });
    }
    // Starts and removals each have the limit. The additional request is the search for orphaned containers.
    let mut requests = Vec::new();
    for _ in 0..=2 * limit {
        requests.push(
            timeout(TEST_TIMEOUT, listener.accept())
                .await
                .expect("request")
                .expect("accept"),
        );
    }
    assert!(
        timeout(Duration::from_millis(500), listener.accept())
            .await
            .is_err()
    );
}
