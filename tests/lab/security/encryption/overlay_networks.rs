//! Tests encrypted overlay networks, including key rotation and the encryption server process.

use std::net::SocketAddrV4;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use mesh_lab::layout::Machine;

use crate::support::dns_client::{addresses, vip};
use crate::support::encryption::{deploy, keys};
use crate::support::harness::{Lab, count, node_name};
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{assert_no_failures, get, paced, whoami, whoami_udp};

/// Kills a node's meshd, restarts it with the key rotation period `period`, and waits until it has applied all changes.
fn restart(lab: &Lab, node: u8, period: &str) {
    lab.fault(&["kill", &format!("n{node}")]);
    lab.shell(
        "/",
        &format!("MESHD_OVERLAY_KEY_ROTATION={period} meshctl lab fault start n{node}"),
    )
    .ok();
    lab.wait_state(node, "active");
    lab.wait_converged();
}

#[test]
fn no_packets_are_lost_when_daemons_are_restarted_or_keys_are_rotated() {
    let lab = Lab::up("rotate", 2);
    let ((task, to), stop) = (deploy(&lab), AtomicBool::new(false));
    let send_datagram = |_| {
        whoami_udp(to)
            .map(|_| Duration::ZERO)
            .map_err(|error| error.to_string())
    };
    let fetch = |_| {
        get(to, "/bytes?n=200000")
            .map(|_| Duration::ZERO)
            .map_err(|error| error.to_string())
    };
    let loads = std::thread::scope(|scope| {
        let stopped = StopOnDrop(&stop);
        let datagrams = scope.spawn(|| lab.inside_task(1, &task, || paced(500, &stop, send_datagram)));
        let streams = scope.spawn(|| lab.inside_task(1, &task, || paced(20, &stop, fetch)));
        // Only one node at a time has a short rotation period. Otherwise, a node could rotate twice during its peer's
        // restart, which discards the only key that the peer knows.
        for node in [2, 1] {
            restart(&lab, node, &format!("{}s", count(5, 10)));
            for _ in 0..count(2, 12) {
                let before = keys(&lab, node);
                lab.wait("the node to rotate its key", || {
                    (keys(&lab, node) != before).then_some(())
                });
            }
            restart(&lab, node, "12h");
        }
        drop(stopped);
        [datagrams, streams].map(|load| load.join().unwrap())
    });
    println!("{} requests", assert_no_failures(&loads));
    assert_eq!(lab.must("doctor --paths --format {{.Encryption}}"), "up\nup\n");
    assert_eq!(
        lab.api(1, "/mesh/v1/counters")["Paths"]["overlay-out"]["Packets"]
            .as_u64()
            .unwrap_or(0),
        0
    );
}

#[test]
#[ignore = "slow"]
fn node_keeps_its_key_across_reboot() {
    let lab = Lab::up("keyboot", 2);
    let (task, _) = deploy(&lab);
    let wait_for_tasks = |count| {
        let listed = || lab.inside_task(1, &task, || addresses("tasks.web")).len();
        lab.wait(&format!("{count} usable tasks"), || {
            (listed() == count).then_some(())
        });
    };
    wait_for_tasks(2);
    let before = keys(&lab, 2);
    lab.fault(&["crash", "n2"]);
    wait_for_tasks(1);
    lab.fault(&["start", "n2"]);
    wait_for_tasks(2);
    assert_eq!(keys(&lab, 2), before);
}

#[test]
fn encryption_server_runs_only_while_needed() {
    let lab = Lab::up("sealed", 2);
    lab.wait_converged();
    assert!(
        lab.inside(Machine::Node(node_name(2)), || std::net::UdpSocket::bind(
            "192.0.2.12:7946"
        ))
        .is_err(),
        "port 7946 should already be bound"
    );
    let (task, to) = deploy(&lab);
    assert_eq!(lab.cluster("/networks/safe")["Options"]["encrypted"], "");
    lab.inside_task(1, &task, || whoami(to)).unwrap();
    lab.ctl_on(2, &["swarm", "leave"]).ok();
    lab.must("service rm web");
    for node in [1, 2] {
        let is_left = || {
            lab.lab(&[
                "exec",
                &format!("n{node}"),
                "--",
                "sh",
                "-c",
                "ss -uln | grep -F '*:7946' || ip link show mesh-enc",
            ])
            .code
                == 0
        };
        lab.wait("the encryption server and its device to be removed", || {
            (!is_left()).then_some(())
        });
    }
}

#[test]
fn task_behind_dead_tunnel_gets_no_connections() {
    let lab = Lab::up("deadtun", 2);
    let (task, _) = deploy(&lab);
    let wait_for_tasks = |count| {
        let listed = || lab.inside_task(1, &task, || addresses("tasks.web")).len();
        lab.wait(&format!("{count} usable tasks"), || {
            (listed() == count).then_some(())
        });
    };
    let nft = |command| lab.lab(&["exec", "n2", "--", "nft", command]).ok();
    wait_for_tasks(2);
    // The eBPF programs still echo the plaintext probes, and n2 can still send.
    nft("table inet f { chain i { type filter hook input priority 0; udp dport 7946 drop; }; }");
    let start = Instant::now();
    wait_for_tasks(1);
    println!("avoided the dead tunnel after {:?}", start.elapsed());
    for _ in 0..10 {
        assert_eq!(
            lab.inside_task(1, &task, || whoami(SocketAddrV4::new(vip("web"), 80)))
                .unwrap()["node"],
            "n1"
        );
    }
    assert!(
        lab.must(&format!("explain {task} web:80"))
            .contains("n1 avoids n2")
    );
    nft("delete table inet f");
    wait_for_tasks(2);
}
