//! The node's own processes find services by name, and nobody learns anything by it.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::process::Command;
use std::thread;

use mesh_lab::layout::Machine;

use crate::harness::{Lab, node_name};
use crate::ingress::on;
use crate::names::{addresses, ask};
use crate::traffic::whoami;

/// Where the node's own processes ask.
const OWN: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 53, 53, 53), 53);

/// A resolver of the node's that asks us, as systemd-resolved does when it is told to.
fn resolve_by_asking_us(lab: &Lab) {
    let (socket, us) = lab.inside(Machine::Node(node_name(1)), || {
        let open = || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let us = open();
        us.connect(OWN).unwrap();
        (UdpSocket::bind((Ipv4Addr::LOCALHOST, 53)).unwrap(), us)
    });
    thread::spawn(move || {
        let mut packet = [0; 1500];
        while let Ok((length, from)) = socket.recv_from(&mut packet) {
            us.send(&packet[..length]).unwrap();
            let length = us.recv(&mut packet).unwrap();
            socket.send_to(&packet[..length], from).unwrap();
        }
    });
}

#[test]
fn a_nodes_own_processes_find_published_services_and_no_task_learns_more_by_it() {
    let lab = Lab::up("nodename", 1);
    for network in ["app", "back"] {
        lab.ctl(&["network", "create", "-d", "overlay", network]).ok();
    }
    let create = ["service", "create", "--name"];
    lab.ctl(&[&create[..], &["web", "--network", "app", "-p", "8080:80", "mesh/whoami:1"]].concat()).ok();
    lab.ctl(&[&create[..], &["db", "--network", "back", "mesh/whoami:1"]].concat()).ok();
    resolve_by_asking_us(&lab);
    std::fs::write(lab.disk(1).join("resolv.conf"), "nameserver 127.0.0.1\nsearch ingress\n").unwrap();

    lab.inside(Machine::Node(node_name(1)), || {
        for name in ["web", "web.ingress"] {
            let found = Command::new("getent").args(["ahostsv4", name]).output().unwrap();
            let found = String::from_utf8(found.stdout).unwrap();
            assert_eq!(found.split(' ').next(), Some(&*on(1, 0).ip().to_string()), "{name}");
        }
        assert!(!Command::new("getent").args(["ahostsv4", "db"]).status().unwrap().success());
    });
    assert_eq!(whoami_at_node(&lab), "web");
    let db = lab.running("db").remove(0);
    lab.inside_task(1, &db.id, || {
        assert_eq!(addresses("db").len(), 1);
        // `app` is a name outside, too: upstream servers are asked, and so, in the end, are we.
        for name in ["web", "web.ingress", "web.app", "tasks.web"] {
            assert_eq!(ask(name, 1).1, Vec::<Vec<u8>>::new(), "{name}");
        }
        assert!(whoami(SocketAddrV4::new(OWN.0, OWN.1)).is_err(), "the node's loopback");
    });
}

fn whoami_at_node(lab: &Lab) -> String {
    lab.inside(Machine::Node(node_name(1)), || whoami(on(1, 8080)).unwrap()["service"].clone())
}
