//! Tests published ports on nodes with several interfaces and addresses.

use std::net::SocketAddrV4;
use std::path::Path;

use mesh_dataplane::netns::Netns;
use mesh_lab::layout::Machine;

use crate::support::harness::{Lab, node_name};
use crate::support::nodes::on;
use crate::support::tasks::task_ids;
use crate::support::traffic::{WhoamiReply, responders, whoami};

/// A script that sets up three things on a node: a bridge with an attached guest namespace, a TUN device that simulates
/// a VPN, and an anycast address on `lo`. Every node uses the same addresses.
const INTERFACES: &str = "
    ip link add bridge0 up type bridge; ip address add 198.51.100.1/24 dev bridge0
    ip netns add guest; ip link add port0 up master bridge0 type veth peer name eth0 netns guest
    ip -n guest address add 198.51.100.2/24 dev eth0; ip -n guest link set eth0 up
    ip -n guest route add default via 198.51.100.1
    ip tuntap add vpn0 mode tun; ip address add 203.0.113.77/32 dev vpn0; ip link set vpn0 up
    ip address add 203.0.113.1/32 dev lo";

fn run(lab: &Lab, machine: &str, script: &str) {
    lab.lab(&["exec", machine, "--", "sh", "-ec", script]).ok();
}

fn from_guest(lab: &Lab, to: SocketAddrV4) -> std::io::Result<WhoamiReply> {
    let send = || {
        Netns::open(Path::new("/run/netns/guest"))
            .unwrap()
            .run(|| whoami(to))
            .unwrap()
    };
    lab.inside(Machine::Node(node_name(1)), send)
}

#[test]
fn published_port_works_on_bridge_and_anycast_addresses() {
    let lab = Lab::up("ifaces", 2);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--mode",
        "global",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ])
    .ok();
    let tasks = task_ids(&lab, "web");
    run(&lab, "n1", INTERFACES);
    run(&lab, "n2", INTERFACES);
    run(
        &lab,
        "client",
        "ip route add 203.0.113.1 via 192.0.2.11; ip route add 198.51.100.1 via 192.0.2.11",
    );
    let [bridge, anycast] = ["198.51.100.1:8080", "203.0.113.1:8080"].map(|text| text.parse().unwrap());
    for node in [1, 2] {
        lab.wait("the port to be published on the anycast address", || {
            lab.inside(Machine::Node(node_name(node)), || whoami(anycast).ok())
        });
    }
    for reply in ["direct", "through"] {
        lab.ctl(&["swarm", "update", "--ingress-reply", reply]).ok();
        lab.wait_converged();
        for to in [on(1, 8080), bridge, anycast] {
            assert_eq!(responders(40, || from_guest(&lab, to)), tasks, "{reply}: {to}");
            assert_eq!(
                lab.client(|| responders(40, || whoami(to))),
                tasks,
                "{reply}: {to}"
            );
        }
    }
    let info = lab.ctl(&["info"]).ok();
    assert!(
        info.contains("published-on=192.0.2.11,198.51.100.1,203.0.113.1,203.0.113.77\n"),
        "{info}"
    );
    assert!(!info.contains("not-published-on=vpn0"), "{info}");
}

#[test]
#[ignore = "slow"]
fn ports_are_published_with_loopback_advertise_address() {
    let lab = Lab::up("local", 1);
    lab.ctl(&["swarm", "leave", "--force"]).ok();
    run(&lab, "n1", INTERFACES);
    lab.ctl(&["swarm", "init", "--advertise-addr", "127.0.0.1"]).ok();
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ])
    .ok();
    from_guest(&lab, "198.51.100.1:8080".parse().unwrap()).unwrap();
    lab.inside(Machine::Node(node_name(1)), || {
        whoami("127.0.0.1:8080".parse().unwrap())
    })
    .unwrap();
}

/// Compares `explain` with real connections from a cloud network's first subnets, and from each subnet of the backend.
#[test]
#[ignore = "slow"]
fn hidden_clients_are_rare_and_explained() {
    let lab = Lab::up("overlap", 1);
    run(&lab, "n1", "ip route replace default via 192.0.2.200");
    lab.must("swarm update --gateway-subnet 172.29.0.0/21");
    assert!(lab.must("info").contains("Gateway Subnet: 172.29.0.0/21"));
    lab.must("network create -d overlay app");
    lab.must("network create -d overlay unused");
    lab.must("service create --name web --network app -p 8080:80 -l mesh.http=web.test:80 mesh/whoami:1");
    for (client, is_served, overlap) in [
        ("10.0.0.2", true, None),
        ("10.0.1.77", true, None),
        ("10.248.2.77", true, None),
        ("10.248.0.77", true, Some("10.248.0.0/24 of network ingress")),
        ("10.248.0.255", false, Some("10.248.0.0/24 of network ingress")),
        ("10.248.1.77", false, Some("10.248.1.0/24 of network app")),
        ("172.29.5.77", false, Some("172.29.0.0/21 of the gateway")),
    ] {
        run(&lab, "client", &format!("ip address add {client}/32 dev lo"));
        let seconds = if is_served { 30 } else { 1 };
        let curl = format!("curl -fsm {seconds} --noproxy '*' --interface {client} 192.0.2.11:8080");
        assert_eq!(
            lab.lab(&["exec", "client", "--", "sh", "-c", &curl]).code == 0,
            is_served,
            "{client}"
        );
        let inbound = lab.ctl(&["explain", client, "web:8080"]);
        let outbound = lab.ctl(&["explain", "web", &format!("{client}:80")]);
        for (output, works) in [(inbound, is_served), (outbound, overlap.is_none())] {
            assert_eq!(output.code == 0, works, "{output:?}");
            assert_eq!(
                output.stdout.contains(overlap.unwrap_or("overlaps")),
                overlap.is_some(),
                "{output:?}"
            );
        }
    }
}
