//! A published port answers on every node, from every replica, with the client's own address.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};

use mesh_lab::layout::{CLIENT_ADDRESS, Machine};

use crate::harness::{Lab, node_name};
use crate::traffic::{met, whoami, whoami_udp};

pub fn on(node: u8, port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(node_name(node).address(), port)
}

pub fn task_ids(lab: &Lab, service: &str) -> BTreeSet<String> {
    lab.running(service).into_iter().map(|task| task.id).collect()
}

#[test]
fn a_published_port_answers_on_every_node_from_every_replica() {
    let lab = Lab::up("ingress", 3);
    lab.ctl(&["service", "create", "--name", "web", "--replicas", "6", "-p", "8080:80", "mesh/whoami:1"])
        .ok();
    let all = task_ids(&lab, "web");
    assert_eq!(all.len(), 6);
    for node in 1..=3 {
        let to = on(node, 8080);
        let seen = lab.client(|| {
            met(200, || {
                let answer = whoami(to)?;
                let address = answer["client"].split(':').next().unwrap_or_default().to_owned();
                assert_eq!(address, CLIENT_ADDRESS.to_string(), "{answer:?}");
                assert_eq!((answer["version"].as_str(), answer["service"].as_str()), ("1", "web"));
                Ok(answer)
            })
        });
        assert_eq!(seen, all, "through n{node}");
    }
}

/// The first thing that people type. The three nodes have a task each, so that every node meets its own and others'.
#[test]
fn a_node_reaches_its_published_ports_at_localhost_and_at_its_own_address() {
    let lab = Lab::up("own", 3);
    let ports = ["-p", "8080:80", "-p", "5353:80/udp"];
    let create = [&["service", "create", "--name", "web", "--replicas", "3"], &ports[..], &["mesh/whoami:1"]];
    lab.ctl(&create.concat()).ok();
    for reply in ["through", "direct"] {
        lab.ctl(&["swarm", "update", "--ingress-reply", reply]).ok();
        let all = task_ids(&lab, "web");
        for node in 1..=3 {
            let own = on(node, 8080);
            let local = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8080);
            lab.inside(Machine::Node(node_name(node)), || {
                for to in [own, local] {
                    assert_eq!(met(60, || whoami(to)), all, "{to} on n{node}, replies {reply}");
                    let to = SocketAddrV4::new(*to.ip(), 5353);
                    assert_eq!(met(60, || whoami_udp(to)), all, "{to} on n{node}, replies {reply}");
                }
                let answer = whoami(own).unwrap();
                assert_eq!(answer["client"].split(':').next().unwrap(), own.ip().to_string());
            });
        }
    }
    // Nobody on the node can put himself in the service's place; who listened before goes on.
    lab.inside(Machine::Node(node_name(1)), || {
        for address in [Ipv4Addr::UNSPECIFIED, Ipv4Addr::LOCALHOST] {
            let taken = TcpListener::bind((address, 8080)).unwrap_err();
            assert_eq!(taken.kind(), ErrorKind::AddrInUse);
        }
        let private = TcpListener::bind((Ipv4Addr::LOCALHOST, 9090)).unwrap();
        lab.ctl(&["service", "update", "--publish-add", "9090:80", "web"]).ok();
        let asked = TcpStream::connect((Ipv4Addr::LOCALHOST, 9090)).unwrap();
        assert_eq!(private.accept().unwrap().1, asked.local_addr().unwrap());
    });
    lab.ctl(&["service", "scale", "web=0"]).ok();
    lab.inside(Machine::Node(node_name(1)), || {
        for address in [*on(1, 0).ip(), Ipv4Addr::LOCALHOST] {
            let refused = whoami(SocketAddrV4::new(address, 8080)).unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
            let refused = whoami_udp(SocketAddrV4::new(address, 5353)).unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "an ICMP error that the socket knows");
        }
    });
}

#[test]
fn a_port_in_host_mode_answers_on_the_nodes_of_the_tasks_alone() {
    let lab = Lab::up("host", 2);
    let port = ["-p", "mode=host,published=9090,target=80"];
    let place = ["--constraint", "node.hostname==n2"];
    lab.ctl(&[&["service", "create", "--name", "host"], &port[..], &place, &["mesh/whoami:1"]].concat()).ok();
    let answer = lab.client(|| whoami(on(2, 9090))).unwrap();
    assert_eq!(answer["client"].split(':').next().unwrap(), CLIENT_ADDRESS.to_string());
    lab.inside(Machine::Node(node_name(2)), || whoami(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 9090)).unwrap());
    let refused = lab.client(|| whoami(on(1, 9090))).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn a_node_without_a_task_answers_too_and_scaling_moves_the_answers() {
    let lab = Lab::up("scale", 3);
    lab.ctl(&["service", "create", "--name", "web", "--replicas", "2", "-p", "8080:80", "mesh/whoami:1"])
        .ok();
    let two = task_ids(&lab, "web");
    let hosts: BTreeSet<u8> = lab.running("web").into_iter().map(|task| task.node).collect();
    let empty = (1..=3).find(|node| !hosts.contains(node)).expect("three nodes, two tasks");
    let to = on(empty, 8080);
    assert_eq!(lab.client(|| met(50, || whoami(to))), two);

    lab.ctl(&["service", "scale", "web=4"]).ok();
    let four = task_ids(&lab, "web");
    assert_eq!(lab.client(|| met(100, || whoami(to))), four);

    lab.ctl(&["service", "rm", "web"]).ok();
    lab.wait("the port to be closed", || lab.client(|| whoami(to)).err());
    let refused = lab.client(|| whoami(to)).expect_err("nothing is published");
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "answered with RST, not with silence");
}

#[test]
fn published_udp_answers_on_every_node() {
    let lab = Lab::up("udp", 3);
    let ports = ["-p", "5353:80/udp"];
    lab.ctl(
        &[&["service", "create", "--name", "echo", "--replicas", "3"], &ports[..], &["mesh/whoami:1"]]
            .concat(),
    )
    .ok();
    let all = task_ids(&lab, "echo");
    for node in 1..=3 {
        let to = on(node, 5353);
        assert_eq!(lab.client(|| met(200, || whoami_udp(to))), all, "through n{node}");
    }
}

#[test]
fn labels_choose_how_connections_are_dealt_and_replace_no_task() {
    let lab = Lab::up("dealt", 2);
    lab.ctl(&["service", "create", "--name", "web", "--replicas", "4", "-p", "8080:80", "mesh/whoami:1"])
        .ok();
    let tasks = task_ids(&lab, "web");
    for (label, reached) in [
        ("mesh.lb=maglev", 4),
        ("mesh.lb=least", 4),
        ("mesh.prefer=local", 2),
        ("mesh.affinity=client-ip", 1),
    ] {
        lab.ctl(&["service", "update", "--label-add", label, "web"]).ok();
        lab.wait_converged();
        let answered = lab.client(|| met(100, || whoami(on(2, 8080))));
        assert!(answered.len() == reached && answered.is_subset(&tasks), "{label}: {answered:?}");
    }
    let refused = lab.ctl(&["service", "update", "--label-add", "mesh.lb=best", "web"]).stderr;
    assert!(refused.contains("mesh.lb") && refused.contains("rr, maglev, least"), "{refused}");
}
