//! Tests that a task which fills the disk, the logs, its memory or the process table does not affect the example stack.
//! The task runs on the node that has the only manager and the database.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use mesh_lab::layout::Machine;
use nix::fcntl::posix_fallocate;
use nix::sys::statvfs::{Statvfs, statvfs};

use crate::support::disks::{Disks, run};
use crate::support::dns_client::addresses;
use crate::support::harness::{Lab, RunningTask, in_docker, node_name};
use crate::support::shop::{RECIPES, Shop};
use crate::support::tasks::inside;

const ON_N1: &str = "--constraint node.hostname==n1 --restart-condition none";
/// Size of the files that fill the disk, in bytes.
const CHUNK: i64 = 1 << 20;

fn on_n1<T: Send>(lab: &Lab, work: impl FnOnce() -> T + Send) -> T {
    lab.inside(Machine::Node(node_name(1)), work)
}

/// Starts a service on n1, and returns its task and the path of the task's root directory.
fn start(lab: &Lab, name: &str, options: &str) -> (RunningTask, PathBuf) {
    lab.must(&format!(
        "service create -q --name {name} {ON_N1} {options} mesh/whoami:1"
    ));
    let task = lab.running(name).remove(0);
    let root = format!("/proc/{}/root", task.pid).into();
    (task, root)
}

fn free_percent(disk: &Statvfs) -> u64 {
    (disk.blocks_available() * 100 / disk.blocks()).min(disk.files_available() * 100 / disk.files())
}

/// Creates files of `bytes` in `dir` until only `percent` of the disk is free. Slows down when the disk is nearly full.
fn fill(dir: &Path, bytes: i64, percent: u64) -> io::Result<()> {
    for number in 0.. {
        match free_percent(&statvfs(dir)?) {
            free if free <= percent => break,
            ..12 => thread::sleep(Duration::from_millis(if bytes == 0 { 1 } else { 50 })),
            _ => {}
        }
        let file = File::create(dir.join(format!("filler{number}")))?;
        if bytes > 0 {
            posix_fallocate(&file, 0, bytes)?;
        }
    }
    Ok(())
}

fn wait_for_finding(lab: &Lab, finding: &str, is_present: bool) {
    lab.wait_up_to(
        Duration::from_mins(3),
        &format!("doctor to report {finding:?}: {is_present}"),
        || (lab.ctl(&["doctor"]).stdout.contains(finding) == is_present).then_some(()),
    );
}

fn wait_for_error(lab: &Lab, service: &str, error: &str) {
    lab.wait(error, || {
        lab.must(&format!("service ps --no-trunc {service}"))
            .contains(error)
            .then_some(())
    });
}

fn fill_writable_layer(lab: &Lab, name: &str, bytes: i64) {
    let (task, root) = start(lab, name, "");
    fill(&root, bytes, 1).expect_err("the task should be killed before the disk is full");
    wait_for_error(lab, name, "evicted: the node's disk is nearly full");
    wait_for_finding(lab, &format!("task {name}.1.{} was killed", task.id), true);
    let free = || on_n1(lab, || free_percent(&statvfs(&lab.disk(1)).unwrap()));
    lab.wait("the layer to be deleted", || (free() > 30).then_some(()));
}

fn fill_volume(lab: &Lab) {
    let (task, root) = start(lab, "keeper", "--mount source=hoard,target=/data");
    fs::write(root.join("small"), vec![1; 40 << 20]).unwrap();
    fill(&root.join("data"), CHUNK, 3).unwrap();
    wait_for_finding(lab, "volume hoard is the largest", true);
    assert_eq!(lab.running("keeper")[0].id, task.id);
    for file in fs::read_dir(root.join("data")).unwrap() {
        fs::remove_file(file.unwrap().path()).unwrap();
    }
    wait_for_finding(lab, "is the largest", false);
}

fn size_of_files(dir: &Path) -> u64 {
    let size = |file: io::Result<fs::DirEntry>| file.and_then(|it| it.metadata()).map_or(0, |it| it.len());
    fs::read_dir(dir).unwrap().map(size).sum()
}

fn fill_logs(lab: &Lab) {
    let logs = lab.disk(1).join("native/logs");
    let (task, root) = start(lab, "verbose", "");
    fs::write(root.join("etc/hosts"), vec![b'#'; 2 << 20]).expect_err("/etc/hosts should be limited");
    let line = "x".repeat(1023) + "\n";
    fs::write(format!("/proc/{}/fd/1", task.pid), line.repeat(20 << 10)).unwrap();
    let bytes = on_n1(lab, || size_of_files(&logs.join(&task.id)));
    assert!((3 << 20..9 << 20).contains(&bytes), "{bytes} bytes of logs");

    lab.must("service rm verbose");
    let job =
        "--mode replicated-job --replicas 210 --max-concurrent 8 mesh/whoami:1 --exit-after 0s --exit-code 0";
    lab.must(&format!("service create -d --name looping {ON_N1} {job}"));
    lab.wait_up_to(Duration::from_mins(5), "the job to complete", || {
        thread::sleep(Duration::from_secs(1));
        lab.must("service ls").contains("210/210").then_some(())
    });
    assert!(
        on_n1(lab, || logs.join(&task.id).exists()),
        "the log of another service should be kept"
    );
}

fn fill_memory_and_processes(lab: &Lab) {
    let python = |name: &str, options: &str, program: &str| {
        let line = format!("service create -d --name {name} {ON_N1} {options} shop/app:1 python3 -c");
        lab.ctl(&line.split_whitespace().chain([program]).collect::<Vec<_>>())
            .ok();
    };
    python("leak", "--limit-memory 64m", "'x' * (1 << 30)");
    wait_for_error(lab, "leak", "out of memory");

    // Show the node a low limit, because the real process table belongs to the whole machine.
    let limit = lab.disk(1).join("threads-max");
    on_n1(lab, || {
        fs::write(&limit, "2000").unwrap();
        run(
            "mount",
            &["--bind", limit.to_str().unwrap(), "/proc/sys/kernel/threads-max"],
        );
    });
    let bomb = "import _thread, time\n_thread.stack_size(1 << 16)\nfor _ in range(3000):\n \
                try: _thread.start_new_thread(time.sleep, (600,))\n except RuntimeError: break\ntime.sleep(600)";
    python("bomb", "--stop-signal KILL", bomb);
    wait_for_finding(lab, "is at the default limit of processes", true);
    start(lab, "newcomer", "");
    lab.must("service rm bomb");
}

/// Gives the node a template, and meshctl an environment file, that would expand without bounds.
fn expand_text(lab: &Lab) {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
    write(
        "template",
        r#"{{if eq .Node.Hostname "n1"}}{{range 99999}}{{range 99999}}x{{end}}{{end}}{{end}}"#,
    );
    lab.shell(
        &dir,
        "meshctl config create --template-driver golang endless template",
    )
    .ok();
    lab.must(&format!(
        "service create -d --name endless {ON_N1} --config endless mesh/whoami:1"
    ));
    wait_for_error(lab, "endless", "needs too much time or memory");
    write(".env", &format!("A=x\n{}", "A=$A$A\n".repeat(40)));
    write("compose.yaml", "services: {web: {image: 'mesh/whoami:1'}}");
    let refused = lab.shell(&dir, "meshctl stack deploy -c compose.yaml doubling");
    assert!(refused.stderr.contains("more than 2 MiB"), "{refused:?}");
}

#[test]
#[ignore = "deploys the example stack"]
fn example_stack_survives_verbose_task_on_docker() {
    in_docker(|| {
        let shop = Shop::deployed(Lab::up("logfill", 3), RECIPES);
        let loads = shop.under_load(|| {
            let (task, _) = start(&shop.lab, "verbose", "");
            let megabyte = ("x".repeat(9999) + "\n").repeat(100);
            for _ in 0..150 {
                fs::write(format!("/proc/{}/fd/1", task.pid), &megabyte).unwrap();
                thread::sleep(Duration::from_millis(50));
            }
            let id = task.value["Status"]["ContainerStatus"]["ContainerID"]
                .as_str()
                .unwrap();
            let bytes = size_of_files(&shop.lab.engine_data().join("containers").join(id));
            assert!(
                (60_000_000..101_000_000).contains(&bytes),
                "{bytes} bytes of logs"
            );
        });
        shop.assert_stored(&loads);
    });
}

#[test]
#[ignore = "deploys the example stack"]
fn example_stack_survives_task_that_fills_its_node() {
    let lab = Lab::native_with_managers("diskfill", 3, 1);
    drop(Disks::mount(&lab, 1, 2 << 30));
    let shop = Shop::deployed(lab, RECIPES);
    let lab = &shop.lab;
    let database = lab.running("shop_db").remove(0);
    let steps: [fn(&Lab); 6] = [
        expand_text,
        |lab| fill_writable_layer(lab, "bytes", CHUNK),
        |lab| fill_writable_layer(lab, "inodes", 0),
        fill_volume,
        fill_logs,
        fill_memory_and_processes,
    ];
    let loads = shop.under_load(|| {
        for step in steps {
            step(lab);
            assert_eq!(inside(lab, &database, || addresses("cache")).len(), 1);
        }
    });
    shop.assert_stored(&loads);
    let findings = lab.ctl(&["doctor"]).stdout;
    let findings: String = findings
        .lines()
        .take_while(|it| !it.starts_with("ADVICE"))
        .collect();
    assert!(
        findings.contains("task bomb.1.") && !findings.contains("shop_"),
        "{findings}"
    );
    // `doctor` reports an eviction for only five minutes.
    let tasks = lab.must("node ps --no-trunc n1");
    assert_eq!(tasks.matches("evicted").count(), 2, "{tasks}");
}
