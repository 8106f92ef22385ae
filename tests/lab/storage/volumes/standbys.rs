//! Tests standby copies, and `meshctl node failover`.

use std::fs;
use std::time::Duration;

use mesh_lab::layout::Machine;
use tempfile::TempDir;

use crate::support::disks::{Disks, Fault};
use crate::support::harness::{Lab, count, node_name, use_native_runtime};
use crate::support::sqlite::{SQLITE_LOAD, in_volume, start_sqlite};

/// The nodes of the database and of its first standby.
const HOME: u8 = 2;
const STANDBY: u8 = 3;

const ROUND_TIMEOUT: Duration = Duration::from_mins(2);

/// The time for a round that follows another. The leader waits for 100 times the last pause, which takes seconds on a busy
/// machine.
const NEXT_ROUND_TIMEOUT: Duration = Duration::from_mins(10);

/// Starts a busy database on [`HOME`], and waits for its standby on [`STANDBY`]. The manager n1 stays paused.
fn start(lab: &Lab, dir: &TempDir) {
    for node in ["n1", "n3"] {
        lab.must(&format!("node update --availability pause {node}"));
    }
    start_sqlite(lab, dir, SQLITE_LOAD);
    lab.must("service update --restart-condition any --label-add mesh.standby=1s db");
    lab.wait("the problem", || {
        lab.ctl(&["status"])
            .stdout
            .contains("no other node can run its tasks")
            .then_some(())
    });
    lab.ctl_on(STANDBY, &["volume", "create", "data"]).ok();
    lab.must("node update --availability active n3");
    lab.wait("the other cause", || {
        lab.ctl(&["status"])
            .stdout
            .contains("node n3 has a different volume")
            .then_some(())
    });
    lab.ctl_on(STANDBY, &["volume", "rm", "data"]).ok();
    wait_for_note(lab, dir, STANDBY, "first");
}

/// Writes `text` to a file in the volume, and waits until the standby on `node` has it.
fn wait_for_note(lab: &Lab, dir: &TempDir, node: u8, text: &str) {
    fs::write(lab.wait("the task", || in_volume(lab, "note")), text).unwrap();
    let read = format!(
        "meshctl volume ls --cluster --format '{{{{.Node}}}} {{{{.Status}}}} {{{{.StaleSince}}}}' | grep -q '^n{node} standby .'
         meshctl volume backup --node n{node} data - | tar -xO note"
    );
    lab.wait_up_to(NEXT_ROUND_TIMEOUT, "a round", || {
        (lab.shell(dir, &read).stdout == text).then_some(())
    });
}

#[track_caller]
fn assert_intact(lab: &Lab, dir: &TempDir, node: u8) {
    let check = format!(
        "rm -rf x; mkdir x; meshctl volume backup --node n{node} data - | tar -xC x
         sqlite3 x/db 'pragma integrity_check; select sum(n) from t'"
    );
    assert_eq!(lab.shell(dir, &check).ok(), "ok\n0\n");
}

#[test]
fn failover_continues_from_standby_and_keeps_data_of_returning_node() {
    use_native_runtime();
    let lab = Lab::up("failover", 3);
    let dir = TempDir::new().unwrap();
    start(&lab, &dir);
    lab.ctl_on(STANDBY, &["volume", "prune", "--all", "--force"]).ok();
    assert!(
        lab.ctl(&["node", "failover", "--force", "n2"])
            .stderr
            .contains("it is not down")
    );
    assert!(lab.ctl(&["doctor"]).stdout.contains("since its standby on n3"));

    lab.fault(&["isolate", "n2"]);
    fs::write(lab.disk(HOME).join("native/volumes/data/_data/note"), "unsaved").unwrap();
    lab.wait("the advice", || {
        lab.ctl(&["status"])
            .stdout
            .contains("meshctl node failover n2")
            .then_some(())
    });
    let shown = lab.must("node failover --force n2");
    assert!(shown.contains("data: the standby on n3"), "{shown}");
    assert_eq!(
        fs::read_to_string(lab.disk(STANDBY).join("native/volumes/data/_data/note")).unwrap(),
        "first"
    );
    assert_intact(&lab, &dir, STANDBY);

    // A removal that overlooked this copy would block the next volume of its name.
    let listed = lab.ctl(&["volume", "ls", "--cluster", "--format", "{{.Node}} {{.Status}}"]);
    assert!(listed.stdout.contains("n2 unreachable"), "{listed:?}");

    // The returning node is the only place for the new standby.
    lab.fault(&["heal"]);
    lab.wait_up_to(ROUND_TIMEOUT, "the old task to stop", || {
        (lab.running("db").len() == 1).then_some(())
    });
    wait_for_note(&lab, &dir, HOME, "second");
    let aside = "meshctl volume backup --node n2 $(meshctl volume ls --cluster -q | grep data.before) - | tar -xO note";
    assert_eq!(lab.shell(&dir, aside).ok(), "unsaved");

    fs::write(in_volume(&lab, "note").unwrap(), "last").unwrap();
    lab.must("volume move data n2");
    assert_eq!(
        fs::read_to_string(lab.disk(HOME).join("native/volumes/data/_data/note")).unwrap(),
        "last"
    );
    assert_intact(&lab, &dir, HOME);
    wait_for_note(&lab, &dir, STANDBY, "third");
    lab.must("service update --label-add mesh.standby=off db");
    let statuses = || lab.must("volume ls --cluster --format {{.Status}}");
    lab.wait("the standby to be released", || {
        (!statuses().contains("standby")).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn standby_is_intact_after_power_cuts_during_rounds() {
    use_native_runtime();
    let lab = Lab::up("powercut", 3);
    let disks = Disks::mount_on_worker(&lab, STANDBY, 300 << 20);
    let dir = TempDir::new().unwrap();
    start(&lab, &dir);
    let [begun, live, frozen] =
        ["round.json", "live", "frozen"].map(|file| format!("has('native/volumes/data/_round/{file}')"));
    // At the last stage, the first pass has been applied and the second has not.
    let stages = [
        begun,
        live.clone(),
        frozen.clone(),
        format!("{frozen} and not {live}"),
    ];
    for stage in stages.iter().cycle().take(count(20, 40)) {
        disks.fail_when(STANDBY, stage);
        // A further round could repair a torn standby.
        lab.fault(&["stop", "n2"]);
        disks.remount(STANDBY);
        lab.fault(&["start", "n3"]);
        let statuses = || {
            lab.ctl(&["volume", "ls", "--cluster", "--format", "{{.Node}} {{.Status}}"])
                .stdout
        };
        lab.wait("the standby's node", || {
            statuses().contains("n3 standby").then_some(())
        });
        assert_intact(&lab, &dir, STANDBY);
        lab.fault(&["start", "n2"]);
    }
}

#[test]
#[ignore = "slow"]
fn full_or_hung_standby_node_does_not_disturb_the_task() {
    use_native_runtime();
    let lab = Lab::up("fullsby", 3);
    let disks = Disks::mount_on_worker(&lab, STANDBY, 300 << 20);
    let dir = TempDir::new().unwrap();
    start(&lab, &dir);
    let task = lab.running("db").remove(0).pid;
    let database = in_volume(&lab, "db").unwrap();
    for fault in [Fault::Full, Fault::Frozen] {
        disks.inject(STANDBY, fault);
        // The database must keep writing throughout several intervals.
        for _ in 0..10 {
            let modified = || fs::metadata(&database).unwrap().modified().unwrap();
            let before = modified();
            std::thread::sleep(Duration::from_secs(2));
            lab.wait("a write", || (modified() != before).then_some(()));
        }
        lab.wait_up_to(3 * ROUND_TIMEOUT, "the problem", || {
            lab.ctl(&["status"])
                .stdout
                .contains("has a standby on n3")
                .then_some(())
        });
        disks.repair(STANDBY, fault);
        wait_for_note(&lab, &dir, STANDBY, &format!("{fault:?}"));
        assert_eq!(lab.running("db")[0].pid, task);
    }
}

#[test]
#[ignore = "slow"]
fn delayed_eviction_spares_the_standby_of_a_failover() {
    use_native_runtime();
    let lab = Lab::up("lateevic", 3);
    let disks = Disks::mount_on_worker(&lab, STANDBY, 300 << 20);
    let dir = TempDir::new().unwrap();
    start(&lab, &dir);
    // Free blocks let the node finish its round before the disk hangs, and let it promote the standby afterwards.
    let spare = lab.disk(STANDBY).join("spare");
    lab.inside(Machine::Node(node_name(STANDBY)), || {
        fs::write(&spare, vec![1; 3 << 20]).unwrap();
    });
    disks.inject(STANDBY, Fault::Full);
    lab.inside(Machine::Node(node_name(STANDBY)), || {
        fs::remove_file(&spare).unwrap();
    });
    lab.wait("the full disk", || {
        lab.ctl(&["status"])
            .stdout
            .contains("on meshd's disk are free")
            .then_some(())
    });
    disks.inject(STANDBY, Fault::Frozen);
    lab.must("service create -d --name other --constraint node.hostname==n3 sqlite:3 sleep 1000");
    lab.wait("the eviction", || {
        lab.ctl(&["status"])
            .stdout
            .contains("needs the space")
            .then_some(())
    });
    std::thread::sleep(Duration::from_secs(3));

    lab.fault(&["crash", "n2"]);
    lab.wait("the failover", || {
        (lab.ctl(&["node", "failover", "--force", "--detach", "n2"]).code == 0).then_some(())
    });
    disks.repair(STANDBY, Fault::Frozen);
    std::thread::sleep(Duration::from_secs(3));
    disks.repair(STANDBY, Fault::Full);
    lab.wait_up_to(ROUND_TIMEOUT, "the data on n3", || {
        let note = lab.shell(&dir, "meshctl volume backup --node n3 data - | tar -xO note");
        (note.stdout == "first").then_some(())
    });
}

/// Fills the disk while the leader is stopped. The filler would otherwise also take the space that an eviction frees.
fn fill_standby_disk(lab: &Lab, disks: &Disks) {
    lab.fault(&["stop", "n1"]);
    disks.inject(STANDBY, Fault::Full);
    lab.fault(&["start", "n1"]);
}

fn free_bytes(lab: &Lab) -> u64 {
    lab.inside(Machine::Node(node_name(STANDBY)), || {
        let disk = nix::sys::statvfs::statvfs(&lab.disk(STANDBY)).unwrap();
        disk.blocks_available() * disk.fragment_size()
    })
}

#[test]
#[ignore = "slow"]
fn replaced_standby_gives_its_space_to_a_task() {
    use_native_runtime();
    let lab = Lab::up("replaced", 3);
    let disks = Disks::mount_on_worker(&lab, STANDBY, 300 << 20);
    let dir = TempDir::new().unwrap();
    start(&lab, &dir);
    fs::write(in_volume(&lab, "large").unwrap(), vec![1; 50 << 20]).unwrap();
    wait_for_note(&lab, &dir, STANDBY, "large");
    lab.must("service create -q --name other --constraint node.hostname==n3 sqlite:3 sleep 1000");
    lab.must("node update --availability active n1");
    lab.must("node update --availability pause n3");
    let copies = || {
        lab.ctl(&["volume", "ls", "--cluster", "--format", "{{.Node}} {{.Status}}"])
            .stdout
    };
    lab.wait_up_to(ROUND_TIMEOUT, "the release", || {
        copies().contains("n3 stale").then_some(())
    });

    fill_standby_disk(&lab, &disks);
    lab.wait("the space", || (free_bytes(&lab) > 40 << 20).then_some(()));
    wait_for_note(&lab, &dir, 1, "again");
}

#[test]
#[ignore = "slow"]
fn standby_gives_its_space_to_a_task_and_returns() {
    use_native_runtime();
    let lab = Lab::up("evict", 3);
    let disks = Disks::mount_on_worker(&lab, STANDBY, 300 << 20);
    let dir = TempDir::new().unwrap();
    start(&lab, &dir);
    fs::write(in_volume(&lab, "large").unwrap(), vec![1; 50 << 20]).unwrap();
    wait_for_note(&lab, &dir, STANDBY, "large");
    lab.must("service create -q --name other --constraint node.hostname==n3 sqlite:3 sleep 1000");

    fill_standby_disk(&lab, &disks);
    lab.wait("the problem", || {
        let status = lab.ctl(&["status"]).stdout;
        status
            .contains("has no standby: the last round has failed")
            .then_some(())
    });
    let free = free_bytes(&lab);
    assert!(free > 40 << 20, "{free} bytes are free");

    disks.repair(STANDBY, Fault::Full);
    wait_for_note(&lab, &dir, STANDBY, "again");
}

#[test]
fn data_bypasses_the_leader_unless_the_target_is_unreachable() {
    const SIZE: u64 = 16 << 20;
    use_native_runtime();
    let lab = Lab::up("shortcut", 3);
    let dir = TempDir::new().unwrap();
    let create = format!(
        "mkdir x; head -c {SIZE} /dev/urandom >x/file; tar -cf x.tar -C x .
         meshctl volume restore --node n2 data x.tar"
    );
    lab.shell(&dir, &create).ok();
    let received_by_leader = || {
        let read = || fs::read_to_string("/proc/thread-self/net/dev").unwrap();
        let interfaces = lab.inside(Machine::Node(node_name(1)), read);
        let bytes = |line: &str| {
            line.split_once(':')?
                .1
                .split_whitespace()
                .next()?
                .parse::<u64>()
                .ok()
        };
        interfaces.lines().filter_map(bytes).sum::<u64>()
    };
    let before = received_by_leader();
    lab.must("volume move data n3");
    assert!(received_by_leader() - before < SIZE / 4);

    lab.must("volume rm --node n2 data");
    lab.fault(&["partition", "n2", "n3"]);
    lab.must("volume move data n2");
    assert!(received_by_leader() - before > SIZE);
    lab.shell(&dir, "meshctl volume backup data - | tar -xO file | cmp - x/file")
        .ok();
}
