//! Tests source port collisions, large transfers and the overlay MTU.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::process::Command;

use socket2::{Domain, Socket, Type};

use crate::support::dns_client::addresses;
use crate::support::harness::{Lab, RunningTask, bin};
use crate::support::nodes::on;
use crate::support::traffic::{IO_TIMEOUT, STALL_LIMIT, get, whoami, whoami_udp};

/// Opens a TCP connection to the address `to`, with `port` as the source port. Several connections can share a source
/// port if their destinations differ.
fn connect_from(port: u16, to: SocketAddrV4) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket
        .bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())
        .unwrap();
    socket
        .connect_timeout(&SocketAddr::V4(to).into(), STALL_LIMIT)
        .unwrap();
    let stream: TcpStream = socket.into();
    stream.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    stream
}

fn send_request(stream: &mut TcpStream) -> String {
    write!(stream, "GET / HTTP/1.1\r\nHost: mesh\r\n\r\n").unwrap();
    let mut answer = vec![0; 4096];
    let length = stream.read(&mut answer).unwrap();
    String::from_utf8_lossy(&answer[..length]).into_owned()
}

#[test]
#[ignore = "slow"]
fn service_publishes_the_maximum_number_of_ports() {
    let lab = Lab::up("maxports", 2);
    let ports = (0..2048)
        .map(|offset| format!("-p={}:80", 20_000 + offset))
        .collect::<Vec<_>>()
        .join(" ");
    lab.must(&format!("service create --name web {ports} mesh/whoami:1"));
    for address in [on(1, 20_000), on(1, 22_047), on(2, 20_000), on(2, 22_047)] {
        lab.wait("the port to be served", || lab.client(|| whoami(address)).ok());
    }
}

#[test]
fn connections_from_same_client_port_to_two_nodes_do_not_collide() {
    let lab = Lab::up("remap", 3);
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
    let backend = lab.running("web")[0].node;
    for first in 1..=3u8 {
        for second in (1..=3).filter(|second| *second != first) {
            let (a, b) = (on(first, 8080), on(second, 8080));
            let port = 20_000 + 100 * u16::from(first) + u16::from(second);
            lab.client(|| {
                let (mut one, mut two) = (connect_from(port, a), connect_from(port, b));
                for round in 0..5 {
                    for (name, stream) in [("first", &mut one), ("second", &mut two)] {
                        let answer = send_request(stream);
                        assert!(
                            answer.starts_with("HTTP/1.1 200"),
                            "{name} {round} (backend on n{backend}): {answer}"
                        );
                        assert!(answer.contains("client=192.0.2.200"), "{answer}");
                    }
                }
            });
        }
    }
}

#[test]
fn overlay_carries_icmp_udp_and_large_transfers() {
    let lab = Lab::up("sizes", 2);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--network",
        "app",
        "-p",
        "8080:80",
        "--mode",
        "global",
        "mesh/whoami:1",
    ])
    .ok();
    let tasks = lab.running("web");
    for (here, there) in [(&tasks[0], &tasks[1]), (&tasks[1], &tasks[0])] {
        lab.inside_task(here.node, &here.id, || {
            let peer = addresses(&task_dns_name(&lab, there));
            let to = SocketAddrV4::new(peer[0], 80);
            assert_eq!(whoami(to).unwrap()["task"], there.id);
            assert_eq!(whoami_udp(to).unwrap()["task"], there.id);
            assert_eq!(download(to), TEN_MEGABYTES);
            assert_eq!(upload(to), TEN_MEGABYTES);
            assert!(ping(peer[0], 1_422), "a 1,422-byte ping with DF should pass");
            assert!(
                !ping(peer[0], 1_423),
                "a 1,423-byte ping should exceed the overlay MTU of 1,450"
            );
        });
    }
    for node in 1..=2 {
        let to = on(node, 8080);
        assert_eq!(
            lab.client(|| download(to)),
            TEN_MEGABYTES,
            "from the client through n{node}"
        );
        assert_eq!(
            lab.client(|| upload(to)),
            TEN_MEGABYTES,
            "from the client through n{node}"
        );
    }
}

const TEN_MEGABYTES: usize = 10_000_000;

fn task_dns_name(lab: &Lab, task: &RunningTask) -> String {
    let node = task.value["NodeID"].as_str().unwrap();
    assert!(lab.name().starts_with("sizes"));
    format!("web.{node}.{}", task.id)
}

fn download(from: SocketAddrV4) -> usize {
    get(from, &format!("/bytes?n={TEN_MEGABYTES}")).unwrap().len()
}

/// Uploads ten megabytes and returns the number of bytes that the server received.
fn upload(to: SocketAddrV4) -> usize {
    let mut stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    write!(
        stream,
        "POST /upload HTTP/1.1\r\nHost: mesh\r\nConnection: close\r\nContent-Length: {TEN_MEGABYTES}\r\n\r\n"
    )
    .unwrap();
    stream.write_all(&vec![b'x'; TEN_MEGABYTES]).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let body = answer.split_once("\r\n\r\n").unwrap().1;
    body.lines()
        .find_map(|line| line.strip_prefix("bytes="))
        .unwrap()
        .parse()
        .unwrap()
}

/// Sends an ICMP echo request with `size` payload bytes and the DF bit, and returns whether it got a reply.
fn ping(to: Ipv4Addr, size: u16) -> bool {
    let (to, size) = (to.to_string(), size.to_string());
    let whoami = ["whoami", "ping", &to, "-s", &size, "--df", "-n", "1"];
    Command::new(bin().join("meshd"))
        .args(whoami)
        .output()
        .unwrap()
        .status
        .success()
}
