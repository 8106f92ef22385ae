//! Tests volumes and bind mounts of services, and the `volume` commands.

use std::fs;

use crate::support::disks::{path, run};
use crate::support::harness::{Lab, in_docker, is_in_docker};

#[test]
fn volume_data_survives_task_replacement() {
    let lab = Lab::up("volumes", 1);
    assert_eq!(
        lab.ctl(&["volume", "create", "--label", "tier=back", "data"])
            .ok(),
        "data\n"
    );
    let mount = "source=data-{{.Task.Slot}},target=/data";
    let create = [
        "service",
        "create",
        "--name",
        "web",
        "--mount",
        "source=data,target=/srv/data",
        "--mount",
        mount,
    ];
    let bind = [
        "--mount",
        "type=bind,source=/etc,target=/host,readonly",
        "mesh/whoami:1",
    ];
    lab.ctl(&[&create[..], &bind].concat()).ok();
    let path = |path: &str| format!("/proc/{}/root{path}", lab.running("web")[0].pid);
    fs::write(path("/srv/data/kept"), "1").unwrap();
    assert!(
        fs::write(path("/host/made-by-a-task"), "1").is_err(),
        "the bind mount should be read-only"
    );
    let listed = lab.ctl(&["volume", "ls"]).ok();
    let rows: Vec<Vec<&str>> = listed
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(
        rows,
        [
            vec!["DRIVER", "VOLUME", "NAME"],
            vec!["local", "data"],
            vec!["local", "data-1"]
        ]
    );
    let refused = lab.ctl(&["volume", "rm", "data"]);
    let words = "Error response from daemon: remove data: volume is in use - [";
    assert!(
        refused.code == 1 && refused.stderr.starts_with(words),
        "{refused:?}"
    );

    lab.ctl(&["service", "update", "--force", "web"]).ok();
    assert_eq!(fs::read_to_string(path("/srv/data/kept")).unwrap(), "1");
    lab.ctl(&["service", "rm", "web"]).ok();
    let removed = lab.wait("the volume `data` to become removable", || {
        let removed = lab.ctl(&["volume", "rm", "data"]);
        (removed.code == 0).then_some(removed.stdout)
    });
    assert_eq!(removed, "data\n");
    let pruned = lab.wait("the volume `data-1` to be pruned", || {
        Some(lab.ctl(&["volume", "prune", "--all", "--force"]).ok())
            .filter(|output| output.contains("data-1"))
    });
    assert!(
        pruned.starts_with("Deleted Volumes:\ndata-1\n\nTotal reclaimed space: "),
        "{pruned}"
    );

    let missing = ["--mount", "type=bind,source=/no/such,target=/a", "mesh/whoami:1"];
    lab.ctl(&[&["service", "create", "-d", "--name", "bad"], &missing[..]].concat())
        .ok();
    lab.wait("the task to report the missing bind source", || {
        let tasks = lab.ctl(&["service", "ps", "--no-trunc", "bad"]).ok();
        let text = "invalid mount config for type \"bind\": bind source path does not exist: /no/such";
        tasks.contains(text).then_some(())
    });
}

/// Returns the path of the file `/data/file` in the running task of the service `web`.
fn data_file(lab: &Lab) -> String {
    lab.wait("a running task", || {
        Some(format!(
            "/proc/{}/root/data/file",
            lab.running("web").first()?.pid
        ))
    })
}

#[track_caller]
fn assert_refused(lab: &Lab, line: &str, reason: &str) {
    let output = lab.ctl(&line.split(' ').collect::<Vec<_>>());
    assert!(output.code == 1 && output.stderr.contains(reason), "{output:?}");
}

/// Tests `volume move`, `volume backup` and `volume restore` through the manager n1, with a volume that starts on the
/// worker n2.
fn move_back_up_and_restore(lab: &Lab) {
    let create = "service create --name web --constraint node.role==worker --restart-delay 10ms --update-monitor 1s \
                  --mount source=data,target=/data mesh/whoami:1";
    let list = || lab.must("volume ls --cluster --format {{.Node}}/{{.Tasks}}/{{.Status}}");
    lab.must("node update --availability pause n3");
    lab.must(create);
    lab.must("node update --availability active n3");
    fs::write(data_file(lab), "one").unwrap();

    lab.ctl_on(3, &["volume", "create", "data"]).ok();
    assert_eq!(list(), "n2/web.1/current\nn3//unrelated\n");
    assert_refused(lab, "volume move data n1", "does not meet the constraints");
    let task = lab.running("web").remove(0).id;
    lab.must("node update --availability drain n2");
    let reason = "cannot move volume data: every suitable node has a different volume with the same name";
    lab.wait("the move error", || {
        lab.must("service ps --no-trunc web")
            .contains(reason)
            .then_some(())
    });
    lab.must("node update --availability active n2");
    lab.wait("the move attempt to end", || {
        (!list().contains("moving")).then_some(())
    });
    assert_eq!(lab.running("web")[0].id, task, "the task should not be replaced");
    lab.ctl_on(3, &["volume", "rm", "data"]).ok();

    assert_eq!(lab.must("volume move data n3"), "Moved data to n3.\n");
    assert_eq!(fs::read_to_string(data_file(lab)).unwrap(), "one");
    assert_eq!(list(), "n2//stale\nn3/web.1/current\n");
    let other = "service create --name other --constraint node.hostname==n2 --mount source=data,target=/data \
                 --label mesh.move-without-data=on mesh/whoami:1";
    assert_refused(lab, other, "is one set of files that service web also mounts");
    // A Docker Engine runs standalone containers by itself, and does not know the marks.
    if !is_in_docker() {
        let refused = lab.ctl_on(2, &["run", "--rm", "-v", "data:/data", "mesh/whoami:1"]);
        assert!(refused.stderr.contains("is a stale copy"), "{refused:?}");
    }
    lab.wait("the stale copy to be pruned", || {
        lab.ctl_on(2, &["volume", "prune", "--all", "--force"])
            .ok()
            .contains("data")
            .then_some(())
    });

    let dir = tempfile::tempdir().unwrap();
    let script =
        "meshctl volume backup data data.tar; tar -xOf data.tar file; head -c 1024 data.tar >cut.tar";
    assert!(lab.shell(&dir, script).ok().ends_with("one"));
    fs::write(data_file(lab), "two").unwrap();
    let [archive, cut] = ["data.tar", "cut.tar"].map(|name| dir.path().join(name).display().to_string());
    assert_refused(lab, &format!("volume restore data {archive}"), "add --force");
    assert_refused(lab, &format!("volume restore --force data {cut}"), "truncated");
    assert_eq!(fs::read_to_string(data_file(lab)).unwrap(), "two");
    lab.must(&format!("volume restore --force data {archive}"));
    assert_eq!(
        lab.running("web").len(),
        1,
        "the restore should wait for the service"
    );
    let states = lab.must("service ps --format {{.CurrentState}} web");
    assert!(
        !states.contains("Complete") && !states.contains("Failed"),
        "a restore is not a crash: {states}"
    );
    assert_eq!(fs::read_to_string(data_file(lab)).unwrap(), "one");

    // Check that a recreated service returns to its volume on n3. Put other tasks on n3, so that the scheduler would
    // otherwise prefer n2.
    lab.must("service create --name crowd --constraint node.hostname==n3 --replicas 2 mesh/whoami:1");
    lab.must("service rm web");
    lab.must(create);
    assert_eq!(fs::read_to_string(data_file(lab)).unwrap(), "one");
}

#[test]
fn volume_is_moved_backed_up_and_restored_from_manager() {
    let lab = Lab::native_with_managers("volmove", 3, 1);
    move_back_up_and_restore(&lab);
    fs::write(data_file(&lab), vec![1; 3 << 20]).unwrap();
    let volumes = lab.disk(2).join("native/volumes").display().to_string();
    lab.lab(&[
        "exec", "n2", "--", "mount", "-t", "tmpfs", "-o", "size=1m", "small", &volumes,
    ])
    .ok();
    assert_refused(
        &lab,
        "volume move data n2",
        "it needs 4 MB, but only 2 MB are free; it stays on n3",
    );
    // The second volume on n3 holds the contents from before the restore.
    assert_eq!(lab.must("volume ls --cluster --format {{.Node}}"), "n3\nn3\n");

    lab.must("service scale web=0");
    let lost = lab.disk(3).join("native/volumes/data").display().to_string();
    lab.wait("the task to stop", || {
        lab.must("service ps -q web").is_empty().then_some(())
    });
    lab.lab(&["exec", "n3", "--", "rm", "-r", &lost]).ok();
    lab.ctl_on(2, &["volume", "create", "data"]).ok();
    lab.wait("the volume to be reported missing", || {
        lab.must("volume ls --cluster --format {{.Status}}")
            .contains("missing")
            .then_some(())
    });
    assert_refused(
        &lab,
        "volume backup data /dev/null",
        "was last on n3 (n2: a different volume)",
    );
    lab.must("volume use data n2");
    lab.must("service scale web=1");
    assert_eq!(lab.running("web")[0].node, 2);
}

#[test]
#[ignore = "slow"]
fn docker_volume_is_moved_backed_up_and_restored_from_manager() {
    in_docker(|| move_back_up_and_restore(&Lab::up("volmoved", 3)));
}

/// A FUSE file system that the nodes of a later lab all see. It stands in for an NFS export.
struct SharedStorage {
    mount: tempfile::TempDir,
    _files: tempfile::TempDir,
}

impl SharedStorage {
    fn mount() -> Self {
        let mount = tempfile::tempdir().unwrap();
        let files = tempfile::tempdir().unwrap();
        run("bindfs", &[path(files.path()), path(mount.path())]);
        Self { mount, _files: files }
    }
}

impl Drop for SharedStorage {
    fn drop(&mut self) {
        run("umount", &["--lazy", path(self.mount.path())]);
    }
}

#[test]
#[ignore = "needs bindfs; run with `make test-full PARTS=storage`"]
fn task_moves_once_its_external_volume_exists_on_target_node() {
    let shared = SharedStorage::mount();
    let lab = Lab::with_managers("volnfs", 2, 1);
    let device = format!("device={}", shared.mount.path().display());
    let create = [
        "volume",
        "create",
        "-o",
        "type=none",
        "-o",
        "o=bind",
        "-o",
        &device,
        "data",
    ];
    lab.ctl_on(2, &create).ok();
    lab.must("node update --availability pause n1");
    lab.must("service create --name web --mount source=data,target=/data mesh/whoami:1");
    fs::write(data_file(&lab), "one").unwrap();
    lab.must("node update --availability active n1");
    lab.must("node update --availability drain n2");
    let reason = "on n1, volume data must first be created with the same driver and options";
    lab.wait("the move error", || {
        lab.must("service ps --no-trunc web")
            .contains(reason)
            .then_some(())
    });
    lab.ctl_on(1, &create).ok();
    lab.wait("the task to move", || {
        lab.running("web").iter().any(|task| task.node == 1).then_some(())
    });
    assert_eq!(fs::read_to_string(data_file(&lab)).unwrap(), "one");
}
