//! Tests published ports. They are reachable on every node, balance over all replicas and preserve the client's
//! address.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};

use mesh_lab::layout::{CLIENT_ADDRESS, Machine};

use crate::support::harness::{Lab, node_name};
use crate::support::nodes::on;
use crate::support::tasks::task_ids;
use crate::support::traffic::{responders, whoami, whoami_udp};

#[test]
fn published_port_reaches_all_replicas_from_every_node() {
    let lab = Lab::up("ingress", 3);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "6",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ])
    .ok();
    let all = task_ids(&lab, "web");
    assert_eq!(all.len(), 6);
    for node in 1..=3 {
        let to = on(node, 8080);
        let seen = lab.client(|| {
            responders(200, || {
                let answer = whoami(to)?;
                let address = answer["client"].split(':').next().unwrap_or_default().to_owned();
                assert_eq!(address, CLIENT_ADDRESS.to_string(), "{answer:?}");
                assert_eq!(
                    (answer["version"].as_str(), answer["service"].as_str()),
                    ("1", "web")
                );
                Ok(answer)
            })
        });
        assert_eq!(seen, all, "through n{node}");
    }
}

/// Each node runs one of the service's tasks. A connection from a node can therefore reach a backend on that node or on
/// another node.
#[test]
fn published_port_works_from_the_node_itself() {
    let lab = Lab::up("own", 3);
    let ports = ["-p", "8080:80", "-p", "5353:80/udp"];
    let create = [
        &["service", "create", "--name", "web", "--replicas", "3"],
        &ports[..],
        &["mesh/whoami:1"],
    ];
    lab.ctl(&create.concat()).ok();
    for reply in ["through", "direct"] {
        lab.ctl(&["swarm", "update", "--ingress-reply", reply]).ok();
        let all = task_ids(&lab, "web");
        for node in 1..=3 {
            let own = on(node, 8080);
            let local = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8080);
            lab.inside(Machine::Node(node_name(node)), || {
                for to in [own, local] {
                    assert_eq!(
                        responders(60, || whoami(to)),
                        all,
                        "{to} on n{node}, replies {reply}"
                    );
                    let to = SocketAddrV4::new(*to.ip(), 5353);
                    assert_eq!(
                        responders(60, || whoami_udp(to)),
                        all,
                        "{to} on n{node}, replies {reply}"
                    );
                }
                let answer = whoami(own).unwrap();
                assert_eq!(answer["client"].split(':').next().unwrap(), own.ip().to_string());
            });
        }
    }
    // Check that a process on the node cannot bind the published port 8080. Then test the opposite order: bind port
    // 9090 first and publish it afterwards. The process that bound port 9090 must keep receiving its connections.
    lab.inside(Machine::Node(node_name(1)), || {
        for address in [Ipv4Addr::UNSPECIFIED, Ipv4Addr::LOCALHOST] {
            let taken = TcpListener::bind((address, 8080)).unwrap_err();
            assert_eq!(taken.kind(), ErrorKind::AddrInUse);
        }
        let private = TcpListener::bind((Ipv4Addr::LOCALHOST, 9090)).unwrap();
        lab.ctl(&["service", "update", "--publish-add", "9090:80", "web"])
            .ok();
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, 9090)).unwrap();
        assert_eq!(private.accept().unwrap().1, stream.local_addr().unwrap());
    });
    lab.ctl(&["service", "scale", "web=0"]).ok();
    lab.inside(Machine::Node(node_name(1)), || {
        for address in [*on(1, 0).ip(), Ipv4Addr::LOCALHOST] {
            let refused = whoami(SocketAddrV4::new(address, 8080)).unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
            let refused = whoami_udp(SocketAddrV4::new(address, 5353)).unwrap_err();
            assert_eq!(
                refused.kind(),
                ErrorKind::ConnectionRefused,
                "the socket should receive an ICMP port unreachable error"
            );
        }
    });
}

#[test]
fn host_mode_port_is_open_only_on_node_that_runs_its_task() {
    let lab = Lab::up("host", 2);
    let port = ["-p", "mode=host,published=9090,target=80"];
    let constraint = ["--constraint", "node.hostname==n2"];
    lab.ctl(
        &[
            &["service", "create", "--name", "host"],
            &port[..],
            &constraint,
            &["mesh/whoami:1"],
        ]
        .concat(),
    )
    .ok();
    let answer = lab.client(|| whoami(on(2, 9090))).unwrap();
    assert_eq!(
        answer["client"].split(':').next().unwrap(),
        CLIENT_ADDRESS.to_string()
    );
    lab.inside(Machine::Node(node_name(2)), || {
        whoami(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 9090)).unwrap()
    });
    let refused = lab.client(|| whoami(on(1, 9090))).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn node_without_tasks_forwards_requests_to_all_replicas_after_scaling() {
    let lab = Lab::up("scale", 3);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "2",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ])
    .ok();
    let two = task_ids(&lab, "web");
    let hosts: BTreeSet<u8> = lab.running("web").into_iter().map(|task| task.node).collect();
    let empty = (1..=3)
        .find(|node| !hosts.contains(node))
        .expect("one of three nodes should have no task");
    let to = on(empty, 8080);
    assert_eq!(lab.client(|| responders(50, || whoami(to))), two);

    lab.ctl(&["service", "scale", "web=4"]).ok();
    let four = task_ids(&lab, "web");
    assert_eq!(lab.client(|| responders(100, || whoami(to))), four);

    lab.ctl(&["service", "rm", "web"]).ok();
    lab.wait("the port to be closed", || lab.client(|| whoami(to)).err());
    let refused = lab.client(|| whoami(to)).expect_err("the port should be closed");
    assert_eq!(
        refused.kind(),
        ErrorKind::ConnectionRefused,
        "a closed port should reply with RST"
    );
}

#[test]
fn published_udp_port_works_on_every_node() {
    let lab = Lab::up("udp", 3);
    let ports = ["-p", "5353:80/udp"];
    lab.ctl(
        &[
            &["service", "create", "--name", "echo", "--replicas", "3"],
            &ports[..],
            &["mesh/whoami:1"],
        ]
        .concat(),
    )
    .ok();
    let all = task_ids(&lab, "echo");
    for node in 1..=3 {
        let to = on(node, 5353);
        assert_eq!(
            lab.client(|| responders(200, || whoami_udp(to))),
            all,
            "through n{node}"
        );
    }
}

#[test]
fn load_balancing_labels_apply_without_replacing_tasks() {
    let lab = Lab::up("dealt", 2);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "4",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ])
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
        let answered = lab.client(|| responders(100, || whoami(on(2, 8080))));
        assert!(
            answered.len() == reached && answered.is_subset(&tasks),
            "{label}: {answered:?}"
        );
    }
    let refused = lab
        .ctl(&["service", "update", "--label-add", "mesh.lb=best", "web"])
        .stderr;
    assert!(
        refused.contains("mesh.lb") && refused.contains("rr, maglev, least"),
        "{refused}"
    );
}
