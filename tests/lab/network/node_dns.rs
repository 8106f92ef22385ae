//! Tests DNS for processes on the node itself. These processes can resolve services that publish a port. Tasks must not
//! be able to use the node's resolver to look up services outside their own networks.

use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::process::Command;
use std::thread;

use mesh_lab::layout::Machine;

use crate::support::dns_client::{addresses, query};
use crate::support::harness::{Lab, node_name};
use crate::support::nodes::on;
use crate::support::traffic::whoami;

/// The address of the mesh's resolver for processes on the node.
const NODE_RESOLVER: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 53, 53, 53), 53);

/// Starts a DNS forwarder on node n1 that listens on 127.0.0.1:53. It forwards every query to the mesh's DNS server, as
/// a host's systemd-resolved might.
fn start_forwarding_resolver(lab: &Lab) {
    let (socket, upstream) = lab.inside(Machine::Node(node_name(1)), || {
        let open = || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let upstream = open();
        upstream.connect(NODE_RESOLVER).unwrap();
        (UdpSocket::bind((Ipv4Addr::LOCALHOST, 53)).unwrap(), upstream)
    });
    thread::spawn(move || {
        let mut packet = [0; 1500];
        while let Ok((length, from)) = socket.recv_from(&mut packet) {
            upstream.send(&packet[..length]).unwrap();
            let length = upstream.recv(&mut packet).unwrap();
            socket.send_to(&packet[..length], from).unwrap();
        }
    });
}

#[test]
fn published_service_can_be_resolved_by_host_but_not_by_unrelated_tasks() {
    let lab = Lab::up("nodename", 1);
    for network in ["app", "back"] {
        lab.ctl(&["network", "create", "-d", "overlay", network]).ok();
    }
    let create = ["service", "create", "--name"];
    lab.ctl(
        &[
            &create[..],
            &["web", "--network", "app", "-p", "8080:80", "mesh/whoami:1"],
        ]
        .concat(),
    )
    .ok();
    lab.ctl(&[&create[..], &["db", "--network", "back", "mesh/whoami:1"]].concat())
        .ok();
    start_forwarding_resolver(&lab);
    std::fs::write(
        lab.disk(1).join("resolv.conf"),
        "nameserver 127.0.0.1\nsearch ingress\n",
    )
    .unwrap();

    lab.inside(Machine::Node(node_name(1)), || {
        for name in ["web", "web.ingress"] {
            let found = Command::new("getent").args(["ahostsv4", name]).output().unwrap();
            let found = String::from_utf8(found.stdout).unwrap();
            assert_eq!(
                found.split(' ').next(),
                Some(&*on(1, 0).ip().to_string()),
                "{name}"
            );
        }
        assert!(
            !Command::new("getent")
                .args(["ahostsv4", "db"])
                .status()
                .unwrap()
                .success()
        );
    });
    assert_eq!(whoami_at_node(&lab), "web");
    let db = lab.running("db").remove(0);
    lab.inside_task(1, &db.id, || {
        assert_eq!(addresses("db").len(), 1);
        // The task `db` shares no network with the service `web`, so none of these names may resolve.
        //
        // `web.app` is a special case, because `app` is also a public top-level domain. The cluster's DNS server
        // forwards this query to the upstream resolver, which in this test forwards it back. The name must not resolve
        // that way either.
        for name in ["web", "web.ingress", "web.app", "tasks.web"] {
            assert_eq!(query(name, 1).1, Vec::<Vec<u8>>::new(), "{name}");
        }
        assert!(
            TcpStream::connect(NODE_RESOLVER).is_err(),
            "a task should not reach the node's loopback address"
        );
    });
}

fn whoami_at_node(lab: &Lab) -> String {
    lab.inside(Machine::Node(node_name(1)), || {
        whoami(on(1, 8080)).unwrap()["service"].clone()
    })
}
