//! Backs up the volumes of busy databases, and restores volumes that are in use.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::support::harness::{Lab, bin, count, in_docker, is_in_docker, wait_or_kill};
use crate::support::images::IMAGE_SCRIPT_DIR;
use crate::support::processes::cgroup_file;
use crate::support::sqlite::{SQLITE_LOAD, in_volume, start_sqlite};

/// Length of a freeze that outlasts the timeout of a health check.
const LONGER_THAN_HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

fn back_up_and_restore_sqlite(lab: &Lab) {
    let dir = TempDir::new().unwrap();
    start_sqlite(lab, &dir, SQLITE_LOAD);
    let check = "meshctl volume backup data data.tar; meshctl volume restore --node n1 copy data.tar
        mkdir x; meshctl volume backup copy - | tar -xC x; meshctl volume rm copy
        sqlite3 x/db 'pragma integrity_check; select sum(n) from t'; rm -r x";
    for round in 0..count(3, 8) {
        let output = lab.shell(&dir, check).ok();
        assert!(output.ends_with("\nok\n0\n"), "backup {round}: {output}");
    }

    fs::write(in_volume(lab, "newer").unwrap(), "kept").unwrap();
    let zeroed = "cp data.tar zeroed.tar; truncate -s 1M zeroed.tar; truncate -r data.tar zeroed.tar
        meshctl volume restore --force data zeroed.tar";
    let refused = lab.shell(&dir, zeroed);
    assert!(
        refused.code == 1 && refused.stderr.contains("digest is missing"),
        "{refused:?}"
    );
    assert!(Path::new(&in_volume(lab, "newer").unwrap()).exists());

    let old = lab.running("db").remove(0).id;
    let restore = "meshctl volume restore --force data data.tar
        meshctl volume backup --node n1 $(meshctl volume ls -q | grep data.before-restore-) - | tar -xO newer";
    assert!(lab.shell(&dir, restore).ok().ends_with("kept"));
    lab.wait("a new task", || {
        lab.running("db").into_iter().find(|task| task.id != old)
    });
    assert!(!Path::new(&in_volume(lab, "newer").unwrap()).exists());
    assert!(
        lab.must("volume ls --cluster --format {{.Status}}")
            .contains("stale")
    );
}

#[test]
fn busy_sqlite_is_backed_up_and_restored() {
    back_up_and_restore_sqlite(&Lab::up("sqlite", 1));
}

#[test]
#[ignore = "slow"]
fn busy_sqlite_in_docker_is_backed_up_and_restored() {
    in_docker(|| back_up_and_restore_sqlite(&Lab::up("sqlited", 1)));
}

fn read_cgroup(pid: i64, file: &str) -> String {
    fs::read_to_string(cgroup_file(pid, file)).unwrap()
}

fn is_frozen(pid: i64) -> bool {
    read_cgroup(pid, "cgroup.freeze") == "1\n"
}

/// Starts backups until the freeze of one can be prolonged, by stopping the `meshd freeze` process. Returns meshctl and
/// that process.
fn hold_freeze(lab: &Lab, task: i64) -> (Child, Pid) {
    let daemon = lab.daemon(1);
    let find_freezer = || {
        let processes = read_cgroup(daemon.into(), "cgroup.procs");
        let is_freezer = |pid: &&str| {
            fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.starts_with(b"meshd\0freeze"))
        };
        processes
            .split_whitespace()
            .find(is_freezer)
            .map(|pid| Pid::from_raw(pid.parse().unwrap()))
    };
    lab.wait_up_to(Duration::from_mins(2), "a freeze", || {
        let mut backup = Command::new(bin().join("meshctl"));
        backup.env("MESH_HOST", format!("unix://{}", lab.socket(1).display()));
        let mut backup = backup
            .args(["volume", "backup", "data", "-"])
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        while backup.try_wait().unwrap().is_none() {
            if let Some(freezer) = is_frozen(task).then(find_freezer).flatten()
                && kill(freezer, Signal::SIGSTOP).is_ok()
            {
                if is_frozen(task) {
                    return Some((backup, freezer));
                }
                let _exited = kill(freezer, Signal::SIGCONT);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        None
    })
}

#[test]
fn frozen_task_stays_healthy_and_thaws_when_client_or_daemon_fails() {
    let (lab, dir) = (Lab::native("thaw"), TempDir::new().unwrap());
    start_sqlite(&lab, &dir, "trap exit TERM; touch /data/ready; sleep 3600 & wait");
    lab.must(
        "service update --health-cmd true --health-interval 500ms --health-timeout 3s --health-retries 1 db",
    );
    // Every pass visits all directories, so many directories make the freeze long enough to observe.
    let prefix = in_volume(&lab, "dir").unwrap();
    (0..3000).for_each(|number| fs::create_dir(format!("{prefix}{number}")).unwrap());
    let (task, daemon) = (lab.running("db")[0].pid, Pid::from_raw(lab.daemon(1)));
    let wait_for_thaw = |freezer| {
        // The kernel has already continued the process if the daemon has died.
        let _exited = kill(freezer, Signal::SIGCONT);
        lab.wait_up_to(Duration::from_mins(1), "the task to thaw", || {
            (!is_frozen(task)).then_some(())
        });
    };

    let (mut backup, freezer) = hold_freeze(&lab, task);
    std::thread::sleep(LONGER_THAN_HEALTH_TIMEOUT);
    assert_eq!(wait_or_kill(&mut backup, Duration::ZERO), None);
    wait_for_thaw(freezer);
    assert_eq!(lab.running("db")[0].pid, task);

    // If the daemon hangs, the task thaws at the deadline. That takes 30 seconds.
    for signal in [Signal::SIGKILL, Signal::SIGSTOP]
        .into_iter()
        .take(count(1, 2))
        .rev()
    {
        let (mut backup, freezer) = hold_freeze(&lab, task);
        kill(daemon, signal).unwrap();
        wait_for_thaw(freezer);
        if signal == Signal::SIGSTOP {
            kill(daemon, Signal::SIGCONT).unwrap();
        }
        assert!(!backup.wait().unwrap().success(), "{signal}");
    }
    let has_snapshot = || {
        let mut entries = fs::read_dir(lab.disk(1).join("native/volumes/data")).unwrap();
        entries.any(|it| {
            it.unwrap()
                .file_name()
                .to_string_lossy()
                .starts_with("_snapshot-")
        })
    };
    assert!(has_snapshot());
    lab.fault(&["start", "n1"]);
    lab.wait("the snapshot to be deleted", || (!has_snapshot()).then_some(()));
}

#[test]
#[ignore = "slow"]
fn busy_postgres_is_backed_up_and_restored() {
    let (lab, dir) = (Lab::up("pgbackup", 1), TempDir::new().unwrap());
    lab.shell(IMAGE_SCRIPT_DIR, "./images postgres").ok();
    let start =
        "gosu postgres pg_ctl -w start -o '-k /tmp -c jit=off -c shared_buffers=1MB -c max_wal_size=32MB'";
    let client = "-e PGHOST=/tmp -e PGUSER=postgres";
    let load = format!(
        "chown postgres: /data; chmod 700 /data; gosu postgres initdb -N -k -A trust; {start}
         pgbench -i; touch /data/ready; exec pgbench -c 2 -T 3600"
    );
    let create =
        format!("service create --name db {client} --mount source=data,target=/data postgres:15 sh -ec");
    lab.ctl(&create.split(' ').chain([load.as_str()]).collect::<Vec<_>>())
        .ok();
    lab.wait_up_to(Duration::from_mins(3), "the database", || {
        fs::metadata(in_volume(&lab, "ready")?).ok()
    });
    // Each transaction of pgbench adds the same amount to an account and to the history.
    let check = format!(
        "rm /data/postmaster.pid; {start}; pg_amcheck --install-missing --heapallindexed postgres
         psql -Atc 'select (select sum(abalance) from pgbench_accounts) - coalesce(sum(delta), 0) from pgbench_history'"
    );
    // `run` goes directly to the lab's shared Docker Engine, where volume names start with the node's name.
    let copy = if is_in_docker() { "n1-copy" } else { "copy" };
    let run = format!("run --rm {client} -v {copy}:/data postgres:15 sh -ec");
    for round in 0..count(2, 8) {
        lab.shell(
            &dir,
            "meshctl volume backup data - | meshctl volume restore --node n1 copy -",
        )
        .ok();
        let output = lab
            .ctl(&run.split(' ').chain([check.as_str()]).collect::<Vec<_>>())
            .ok();
        assert!(output.ends_with("\n0\n"), "backup {round}: {output}");
        lab.wait("the copy to be removed", || {
            (lab.ctl(&["volume", "rm", "copy"]).code == 0).then_some(())
        });
    }
}
