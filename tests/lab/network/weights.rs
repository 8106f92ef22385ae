//! Tests how node weights, zones and canary updates distribute new connections.

use crate::support::harness::Lab;
use crate::support::nodes::on;
use crate::support::traffic::whoami;

/// Sends 600 HTTP requests to the published port 8080. Returns the percentage of responses in which the field `key`
/// equals `value`.
///
/// The client is pinned to one CPU, because the load balancer has one round-robin counter per CPU.
fn share(lab: &Lab, key: &str, value: &str) -> usize {
    lab.wait_converged();
    lab.client(|| {
        let mut one = nix::sched::CpuSet::new();
        one.set(nix::sched::sched_getcpu().unwrap()).unwrap();
        nix::sched::sched_setaffinity(nix::unistd::Pid::from_raw(0), &one).unwrap();
        (0..600)
            .filter(|_| whoami(on(1, 8080)).unwrap()[key] == value)
            .count()
            / 6
    })
}

#[test]
fn connections_are_distributed_by_node_weight_and_canary_percentage() {
    let lab = Lab::up("shares", 2);
    lab.must("service create --name web --replicas 4 --label mesh.lb=rr -p 8080:80 mesh/whoami:1");
    lab.must("node update --label-add mesh.weight=300 n2");
    assert_eq!(share(&lab, "node", "n2"), 75);
    lab.must("node update --label-rm mesh.weight n2");
    let held = lab.ctl(&[
        "service",
        "update",
        "--update-canary",
        "10%",
        "--image",
        "mesh/whoami:2",
        "web",
    ]);
    assert!(
        held.code == 0 && held.stderr.contains("canary: the new version gets 10%"),
        "{held:?}"
    );
    assert_eq!(share(&lab, "version", "2"), 10);
    for (setting, percent) in [("50%", 50), ("off", 100)] {
        lab.must(&format!("service update --update-canary {setting} web"));
        assert_eq!(share(&lab, "version", "2"), percent);
    }
    assert!(
        lab.ctl(&["service", "update", "--update-canary", "0.1", "web"])
            .stderr
            .contains("1% to 99%")
    );
    assert!(
        lab.ctl(&["node", "update", "--label-add", "mesh.weight=0", "n2"])
            .stderr
            .contains("1 to 1000")
    );
}

#[test]
fn connections_leave_their_zone_only_if_it_has_no_task() {
    let lab = Lab::up("zones", 3);
    for (node, zone) in [(1, "cloud"), (2, "cloud"), (3, "home")] {
        lab.must(&format!("node update --label-add mesh.zone={zone} n{node}"));
    }
    let options = "--replicas 2 --constraint node.role==worker --label mesh.lb=rr -p 8080:80";
    lab.must(&format!("service create --name web {options} mesh/whoami:1"));
    for (change, percent) in [
        ("add mesh.prefer=none", 50),
        ("rm mesh.prefer --label-rm mesh.lb", 100),
    ] {
        lab.must(&format!("service update --label-{change} web"));
        assert_eq!(share(&lab, "node", "n2"), percent);
    }
    let explained = lab.must("explain 192.0.2.200 n1:8080");
    assert!(
        explained.contains("(zone cloud)") && !explained.contains("reaches n3"),
        "{explained}"
    );
    lab.fault(&["crash", "n2"]);
    lab.wait("the other zone to serve", || {
        lab.client(|| whoami(on(1, 8080)))
            .ok()
            .filter(|it| it["node"] == "n3")
    });
}
