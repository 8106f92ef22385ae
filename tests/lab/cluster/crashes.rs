//! Tests recovery from crashes. A killed task must be replaced. A node that crashes or is partitioned must lose its
//! tasks and later rejoin the cluster.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::harness::Lab;
use crate::support::nodes::on;
use crate::support::tasks::task_ids;
use crate::support::traffic::{responders, whoami};

#[test]
fn killed_task_is_replaced() {
    let lab = Lab::up("replace", 2);
    let create = [
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "2",
        "--restart-delay",
        "0s",
        "-p",
        "8080:80",
    ];
    lab.ctl(&[&create[..], &["mesh/whoami:1"]].concat()).ok();
    let before = task_ids(&lab, "web");
    let victim = lab.running("web").remove(0);
    kill(Pid::from_raw(i32::try_from(victim.pid).unwrap()), Signal::SIGKILL).unwrap();
    let after = lab.wait("a replacement task", || {
        let now = task_ids(&lab, "web");
        (now.len() == 2 && !now.contains(&victim.id)).then_some(now)
    });
    assert_eq!(
        after.intersection(&before).count(),
        1,
        "the other task should not be replaced"
    );
    let listed = lab.ctl(&["service", "ps", "--no-trunc", "web"]).ok();
    assert!(listed.contains("\\_ web."), "{listed}");
    assert!(listed.contains("task: non-zero exit (137)"), "{listed}");
    lab.wait_converged();
    for node in 1..=2 {
        let to = on(node, 8080);
        assert_eq!(lab.client(|| responders(40, || whoami(to))), after, "n{node}");
    }
}

#[test]
fn tasks_move_off_crashed_node_and_node_rejoins() {
    let lab = Lab::up("crash", 3);
    let create = [
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "3",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ];
    lab.ctl(&create).ok();
    let mac_address = || {
        lab.lab(&["exec", "n3", "--", "cat", "/sys/class/net/eth0/address"])
            .ok()
    };
    let before = mac_address();
    lab.fault(&["crash", "n3"]);
    let moved = lab.wait("the tasks to move off n3", || {
        let now = lab.running("web");
        (now.len() == 3 && now.iter().all(|task| task.node != 3)).then(|| task_ids(&lab, "web"))
    });
    assert_eq!(lab.api(1, "/nodes/n3")["Status"]["State"], "down");
    lab.wait_converged();
    for node in 1..=2 {
        let to = on(node, 8080);
        assert_eq!(lab.client(|| responders(60, || whoami(to))), moved, "n{node}");
    }
    lab.fault(&["start", "n3"]);
    assert_eq!(
        mac_address(),
        before,
        "a reboot should not change the MAC address"
    );
    // Until n3 has applied its new assignments, it serves the backends that it saved before the crash.
    lab.wait_node_status(3, "ready");
    assert_eq!(
        task_ids(&lab, "web"),
        moved,
        "tasks should not move back to a recovered node"
    );
    let to = on(3, 8080);
    lab.wait("n3 to serve the published port", || {
        lab.client(|| whoami(to)).ok()
    });
    assert_eq!(lab.client(|| responders(60, || whoami(to))), moved, "n3");
}

#[test]
#[ignore = "slow"]
fn replaced_task_is_stopped_after_network_partition_heals() {
    let lab = Lab::up("split", 3);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "3",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ])
    .ok();
    let old = lab
        .running("web")
        .into_iter()
        .find(|task| task.node == 3)
        .expect("each node should run one task");
    lab.fault(&["isolate", "n3"]);
    lab.wait("the tasks to move off n3", || {
        let now = lab.running("web");
        (now.len() == 3 && now.iter().all(|task| task.node != 3)).then_some(())
    });
    let alive = || kill(Pid::from_raw(i32::try_from(old.pid).unwrap()), None).is_ok();
    assert!(alive(), "an isolated node should keep its tasks running");
    lab.fault(&["heal"]);
    lab.wait("the replaced task to be stopped", || (!alive()).then_some(()));
    let moved = task_ids(&lab, "web");
    let to = on(3, 8080);
    lab.wait("n3 to route only to the current tasks", || {
        let seen = lab
            .client(|| (0..10).map(|_| whoami(to)).collect::<Result<Vec<_>, _>>())
            .ok()?;
        seen.iter()
            .all(|answer| moved.contains(&answer["task"]))
            .then_some(())
    });
}

#[test]
fn panic_in_leader_loop_ends_daemon() {
    let lab = Lab::up("panic", 1);
    lab.fault(&["kill", "n1"]);
    // Ignore the exit code of `fault start`, which fails if meshd panics before it opens its socket.
    lab.shell(
        "/",
        "MESH_PANIC_IN='leader loop' meshctl lab fault start n1 || true",
    )
    .ok();
    lab.wait("meshd to exit", || lab.running_nodes().is_empty().then_some(()));
    let log = String::from_utf8_lossy(&lab.log(1)).into_owned();
    assert!(
        log.contains("essential task panicked; exiting task=\"leader loop\""),
        "{log}"
    );
}
