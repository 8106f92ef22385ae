//! Tests `meshd reset` on a lab node. `tests/vm/package.sh` checks a whole machine for leftovers.

use std::fs;
use std::path::{Path, PathBuf};

use mesh_lab::layout::Layout;

use crate::support::harness::{CmdOutput, Lab, bin, in_docker, node_name};
use crate::support::nodes::on;
use crate::support::traffic::whoami;

/// The files that the lab itself puts in a node's data directory.
const LAB_FILES: &str = "resolv.conf\n";

fn on_node(lab: &Lab, script: &str) -> CmdOutput {
    lab.lab(&["exec", "n1", "--", "sh", "-ec", script])
}

/// Runs `meshd reset`, and responds to its prompt with `reply`.
fn reset(lab: &Lab, reply: &str) -> CmdOutput {
    meshd(lab, "reset", reply)
}

/// Runs meshd with `arguments` and the settings of the lab's daemon. `reply` is its standard input.
fn meshd(lab: &Lab, arguments: &str, reply: &str) -> CmdOutput {
    let layout = Layout {
        name: lab.name().parse().unwrap(),
    };
    let script = format!(
        "printf '{reply}' | {}/meshd {arguments} --config /dev/null --data-dir {} --host unix://{} \
         --docker-host unix://{} --docker-dir {} --cgroup-parent {}/n1 --max-connections 32768",
        bin().display(),
        lab.disk(1).display(),
        lab.socket(1).display(),
        lab.engine_socket().display(),
        layout.container_files(node_name(1)).display(),
        lab.cgroup().display(),
    );
    on_node(lab, &script)
}

#[track_caller]
fn assert_refused(output: &CmdOutput, reason: &str) {
    assert!(output.code == 1 && output.stderr.contains(reason), "{output:?}");
}

/// Starts a task that has a volume, a secret, an encrypted network, a published port and a route.
fn start_task(lab: &Lab) {
    lab.shell("/", "echo hunter2 | meshctl secret create key -").ok();
    lab.must("network create --driver overlay --opt encrypted secure");
    lab.must(
        "service create --name web --network secure -p 8080:80 --secret key --mount type=volume,src=data,dst=/data \
         --label mesh.https=web.test:80 mesh/whoami:1",
    );
}

/// Returns the directory of the node's cgroup in the cgroup v2 hierarchy.
fn node_cgroup(lab: &Lab) -> PathBuf {
    let groups = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"].map(|root| Path::new(root).join(lab.cgroup()));
    groups
        .into_iter()
        .find(|group| group.exists())
        .unwrap()
        .join("n1")
}

fn assert_nothing_is_left(lab: &Lab) {
    lab.wait("every process on the node to exit", || {
        fs::read_to_string(node_cgroup(lab).join("cgroup.events"))
            .unwrap()
            .contains("populated 0")
            .then_some(())
    });
    assert_eq!(
        on_node(lab, "ls /run/mesh; ip -o link | cut -d' ' -f2 | cut -d@ -f1").ok(),
        "lab\nlo:\neth0\n"
    );
    assert!(!lab.socket(1).exists());
}

#[test]
fn reset_removes_damaged_state_and_nothing_else() {
    let lab = Lab::native("reset");
    let (disk, outside) = (lab.disk(1), tempfile::tempdir().unwrap());
    start_task(&lab);
    let task = node_cgroup(&lab).join(lab.running("web").remove(0).id);
    assert_refused(&reset(&lab, "y"), "meshd is running");
    lab.fault(&["kill", "n1"]);

    let (precious, volume) = (
        outside.path().join("precious"),
        disk.join("native/volumes/data/_data"),
    );
    fs::write(&precious, "").unwrap();
    let (outside, mount_point) = (outside.path().display(), volume.join("mount point"));
    let damage = format!(
        "cd {}; touch notes.txt; rm -r cluster; ln -s {outside} cluster; ln -s {outside} {}/link
         for file in node.json native/volumes/data/volume.json /run/mesh/tasks/*/*.json; do echo damaged >$file; done
         mkdir '{point}'; mount --bind {outside} '{point}'
         mkdir /run/mesh/tasks/mounted; mount --bind {outside} /run/mesh/tasks/mounted",
        disk.display(),
        volume.display(),
        point = mount_point.display(),
    );
    on_node(&lab, &damage).ok();
    assert_refused(&reset(&lab, "y"), "mount point; unmount it");
    on_node(&lab, &format!("umount '{}'", mount_point.display())).ok();
    fs::rename(disk.join("meshd.lock"), disk.join("hidden")).unwrap();
    assert_refused(&reset(&lab, "y"), "does not seem to belong to meshd");
    fs::rename(disk.join("hidden"), disk.join("meshd.lock")).unwrap();
    for reply in ["n", ""] {
        assert_refused(&reset(&lab, reply), "nothing was removed");
    }
    assert!(volume.exists() && task.exists());

    assert!(reset(&lab, "y").ok().contains("notes.txt"));
    assert_nothing_is_left(&lab);
    assert!(precious.exists() && !task.exists());
    assert_eq!(
        on_node(&lab, &format!("ls -A {}", disk.display())).ok(),
        format!("notes.txt\n{LAB_FILES}")
    );
    lab.fault(&["start", "n1"]);
    lab.wait_state(1, "inactive");
}

#[test]
#[ignore = "slow"]
fn reset_removes_docker_containers_but_keeps_volumes() {
    in_docker(|| {
        let lab = Lab::up("resetd", 1);
        start_task(&lab);
        lab.fault(&["kill", "n1"]);
        assert_ne!(lab.docker(&["ps", "-q"]), "");
        reset(&lab, "y").ok();
        assert_eq!(lab.docker(&["ps", "-aq"]), "");
        assert_eq!(lab.docker(&["volume", "ls", "-q"]), "n1-data\n");
        assert_nothing_is_left(&lab);
        assert_eq!(
            on_node(&lab, &format!("ls -A {}", lab.disk(1).display())).ok(),
            LAB_FILES
        );
    });
}

#[test]
fn state_of_unsupported_release_is_untouched_until_reset() {
    let lab = Lab::native("oldstate");
    start_task(&lab);
    lab.fault(&["term", "n1"]);
    let script = r#"old='{"cluster_version":3}'; sum=$(printf %s "$old" | sha256sum | cut -c-64)
        printf '{"format":2,"membership":%s,"sha256":"%s"}' "$old" $sum | tee node.json cluster/node.json.copy"#;
    lab.shell(lab.disk(1), script).ok();
    // List the inode and the change time of each file and pin, except for the files that a running task writes.
    let files = format!(
        "cd {}; (echo .; find node.json cluster native/volumes /run/mesh/bpf /run/mesh/*.sock \
         /run/mesh/tasks/*/*.json) | sort | xargs stat -c '%n %i %z'",
        lab.disk(1).display()
    );
    let before = on_node(&lab, &files).ok();
    assert!(before.contains("/bpf/maps/FLOWS "), "{before}");
    for arguments in ["", "--stop-tasks"] {
        // systemd does not restart meshd after the status 78.
        let output = meshd(&lab, arguments, "");
        assert!(
            output.code == 78 && output.stderr.contains("meshctl volume backup"),
            "{output:?}"
        );
        assert_eq!(on_node(&lab, &files).ok(), before);
        lab.client(|| whoami(on(1, 8080))).unwrap();
    }
    reset(&lab, "y").ok();
    assert_nothing_is_left(&lab);
    lab.fault(&["start", "n1"]);
    lab.wait_state(1, "inactive");
}
