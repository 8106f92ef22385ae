//! Attempts to escape from a task's sandbox. `escape.c` also runs without the sandbox, to show that the attempts can
//! succeed.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use futures_util::StreamExt;
use mesh_runtime::Runtime;
use mesh_runtime::health::Probe;
use mesh_runtime::images::{Images, Import};
use mesh_runtime::logs::LogQuery;
use mesh_runtime::native::NativeImages;
use nix::errno::Errno;
use tokio::time::timeout;

use crate::images::stream_archive;
use crate::support::{Node, TEST_TIMEOUT, cgroup_mounts, exec, launch, on_node, run_to_end};

/// Error numbers with which the kernel rejects a forbidden or unsupported operation.
const REFUSALS: [Errno; 8] = [
    Errno::EPERM,
    Errno::EACCES,
    Errno::EROFS,
    Errno::ENOSYS,
    Errno::ENOENT,
    Errno::ENXIO,
    Errno::ESRCH,
    Errno::EAFNOSUPPORT,
];

/// Minimum number of escape attempts that must succeed without the sandbox. An attempt that fails even without the
/// sandbox does not prove that the sandbox works.
const UNCONFINED_SUCCESSES_MIN: usize = 40;

/// Parses the output of `escape.c`, and returns for each attempt whether the kernel permitted it.
fn results(output: &str) -> BTreeMap<String, bool> {
    let result = |line: &str| {
        let (name, number) = line.split_once('\t').expect("a name and a number");
        let error = Errno::from_raw(number.parse().expect("a number"));
        (name.to_owned(), !REFUSALS.contains(&error))
    };
    output.lines().map(result).collect()
}

/// Compiles the test program `{name}.c` and imports an image `{name}:1` that runs it. Returns the host path of the
/// compiled program.
async fn build_image(node: &Node, name: &str) -> std::path::PathBuf {
    let program = node.dir.join(name);
    let source = format!("{}/tests/native/{name}.c", env!("CARGO_MANIFEST_DIR"));
    let built = Command::new("gcc")
        .arg("-static")
        .arg("-o")
        .arg(&program)
        .arg(source)
        .status();
    assert!(built.expect("gcc").success());
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_path_with_name(&program, name).expect("program");
    archive.append_dir("tmp", &node.dir).expect("directory");
    let changes = vec![format!("ENTRYPOINT [\"/{name}\"]")];
    let import = Import {
        reference: Some(format!("{name}:1")),
        changes,
        message: String::new(),
    };
    let images = NativeImages::new(node.config.clone());
    images
        .import(stream_archive(archive.into_inner().expect("archive")), import)
        .await
        .expect("import");
    program
}

#[test]
fn sandbox_blocks_all_escape_attempts() {
    on_node(async |node| {
        let program = build_image(node, "escape").await;
        let host_file = node.dir.join("host-file");
        fs::write(&host_file, "of the host").expect("file");
        let words = [std::process::id().to_string(), host_file.display().to_string()];
        let unconfined = Command::new("unshare")
            .args(["-m", "-n", "-u", "-i"])
            .arg(&program)
            .args(&words)
            .output();
        let unconfined = results(&String::from_utf8(unconfined.expect("unshare").stdout).expect("text"));

        let runtime = node.open().await;
        let mut launch = launch(60);
        (launch.image, launch.args) = ("escape:1".to_owned(), words.to_vec());
        let task = results(&run_to_end(&runtime, &launch).await);
        assert!(
            task.keys().eq(unconfined.keys()),
            "both runs make the same attempts: {task:?}"
        );
        let permitted: Vec<_> = task.iter().filter(|(_, permitted)| **permitted).collect();
        assert!(permitted.is_empty(), "{permitted:?}");
        let successes = unconfined.values().filter(|permitted| **permitted).count();
        assert!(
            successes >= UNCONFINED_SUCCESSES_MIN,
            "only {successes} attempts succeed without the sandbox: {unconfined:?}"
        );
    });
}

/// Runs the attack in `race.c`, and asserts that the task cannot read a canary file on the node.
///
/// The attack stops a health check process while that process is joining the task's namespaces. The attack then
/// replaces the task's working directory with a symlink that points through the stopped process's `/proc/PID/root`.
fn exec_race_reads_no_canary(capability_add: &[&str]) {
    on_node(async |node| {
        build_image(node, "race").await;
        fs::write(node.dir.join("canary.txt"), "CANARY").expect("canary");
        let runtime = node.open().await;
        let mut launch = launch(61);
        (launch.image, launch.dir) = ("race:1".to_owned(), Some("/app".to_owned()));
        launch.args = vec!["attack".to_owned(), node.dir.display().to_string()];
        launch.options.capability_add = capability_add.iter().map(|name| (*name).to_owned()).collect();
        launch.health.test = mesh_model::spec::HealthTest::Exec(vec!["/race".to_owned()]);
        runtime.prepare(&launch).await.expect("prepare");
        runtime.start(&launch.id).await.expect("start");
        let log = runtime
            .logs(
                &launch.id,
                LogQuery {
                    follow: true,
                    ..LogQuery::default()
                },
            )
            .await;
        let mut log = log.expect("log").map(|record| record.expect("record").text);
        let check = Probe::Exec(vec!["/race".to_owned(), "check".to_owned()]);
        for attempt in 0..50 {
            assert_eq!(
                timeout(TEST_TIMEOUT, log.next())
                    .await
                    .expect("in time")
                    .expect("a line"),
                "armed\n"
            );
            let attack = async {
                let line = timeout(TEST_TIMEOUT, log.next())
                    .await
                    .expect("in time")
                    .expect("a line");
                let (_, output) = exec(&runtime, launch.id, &["/race", "read"]).await;
                assert!(
                    !output.contains("CANARY"),
                    "attempt {attempt} escaped through an exec"
                );
                assert_eq!(line, "caught\n", "attempt {attempt}");
                runtime
                    .signal(&launch.id, nix::libc::SIGUSR1)
                    .await
                    .expect("signal");
            };
            let (_killed, ()) = tokio::join!(runtime.probe(&launch.id, &check, TEST_TIMEOUT), attack);
            runtime
                .signal(&launch.id, nix::libc::SIGUSR1)
                .await
                .expect("signal");
        }
    });
}

#[test]
fn task_cannot_read_host_files_through_race_with_exec() {
    exec_race_reads_no_canary(&[]);
}

#[test]
fn task_with_ptrace_capability_cannot_read_host_files_by_racing_exec() {
    exec_race_reads_no_canary(&["CAP_SYS_PTRACE"]);
}

#[test]
fn timed_out_health_check_shim_exits_despite_ptrace() {
    on_node(async |node| {
        build_image(node, "race").await;
        let (runtime, mut launch) = (node.open().await, launch(62));
        (launch.image, launch.args) = ("race:1".to_owned(), vec!["trace".to_owned()]);
        launch.health.test = mesh_model::spec::HealthTest::Exec(vec!["/race".to_owned()]);
        runtime.prepare(&launch).await.expect("prepare");
        runtime.start(&launch.id).await.expect("start");
        let log = runtime
            .logs(
                &launch.id,
                LogQuery {
                    follow: true,
                    ..LogQuery::default()
                },
            )
            .await;
        let (mut log, check) = (log.expect("log"), Probe::Exec(vec!["/race".to_owned()]));
        tokio::select! {
            outcome = runtime.probe(&launch.id, &check, TEST_TIMEOUT / 2) => panic!("{outcome:?}"),
            _traced = log.next() => {}
        }
        let shims = format!("{}/{}/shim/cgroup.procs", node.config.cgroup_prefix, launch.id);
        let count = || {
            cgroup_mounts()
                .iter()
                .filter_map(|mount| fs::read_to_string(mount.join(&shims)).ok())
                .map(|pids| pids.lines().count())
                .max()
        };
        let only_main_shim = async {
            while count() != Some(1) {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
        };
        timeout(2 * TEST_TIMEOUT, only_main_shim)
            .await
            .expect("the health check's shim exits");
    });
}
