//! Tests outgoing traffic from tasks to their own node and to a server outside the cluster. The server runs on the test
//! lab's client machine.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::thread;

use mesh_lab::layout::{CLIENT_ADDRESS, Machine};
use socket2::{Domain, Protocol, Socket, Type};

use crate::support::harness::{Lab, RunningTask, node_name};
use crate::support::metrics::drops;
use crate::support::traffic::{IO_TIMEOUT, STALL_LIMIT, whoami};

/// Payload size of one download, in bytes.
const BYTES: usize = 16 << 20;
const PORT: u16 = 9000;
/// The source port that all tasks use at the same time, to force NAT port collisions.
const SOURCE_PORT: u16 = 40_000;

/// Starts TCP and UDP servers on the lab's client machine.
///
/// The TCP server replies to each byte that it receives. The reply is the peer's address, padded to 32 bytes, followed
/// by [`BYTES`] copies of the received byte. The UDP server replies to each datagram with the peer's address.
fn serve(lab: &Lab) {
    let (tcp, udp) = lab.client(|| {
        let any = (Ipv4Addr::UNSPECIFIED, PORT);
        (TcpListener::bind(any).unwrap(), UdpSocket::bind(any).unwrap())
    });
    thread::spawn(move || {
        for stream in tcp.incoming() {
            thread::spawn(move || serve_downloads(stream.unwrap()));
        }
    });
    thread::spawn(move || {
        let mut question = [0; 64];
        while let Ok((_, from)) = udp.recv_from(&mut question) {
            udp.send_to(from.to_string().as_bytes(), from).unwrap();
        }
    });
}

fn serve_downloads(mut stream: TcpStream) {
    let from = stream.peer_addr().unwrap();
    let mut wanted = [0; 1];
    // Each byte from the client requests one download. Serve these requests until the client closes the connection.
    while stream.read_exact(&mut wanted).is_ok() {
        // Filling the whole reply first could outlast the client's timeout on a busy machine.
        let header = stream.write_all(format!("{from:<32}").as_bytes());
        let part = vec![wanted[0]; BYTES / 16];
        if header
            .and_then(|()| (0..16).try_for_each(|_| stream.write_all(&part)))
            .is_err()
        {
            return;
        }
    }
}

fn outside() -> SocketAddrV4 {
    SocketAddrV4::new(CLIENT_ADDRESS, PORT)
}

fn node_address(task: &RunningTask) -> IpAddr {
    node_name(task.node).address().into()
}

/// Downloads `BYTES` bytes from the test server over `stream`. Returns the connection's source address as the server
/// saw it.
fn download(stream: &mut TcpStream) -> SocketAddr {
    stream.write_all(b"x").unwrap();
    let mut reply = vec![0; 32 + BYTES];
    stream.read_exact(&mut reply).unwrap();
    assert!(reply[32..].iter().all(|byte| *byte == b'x'));
    std::str::from_utf8(&reply[..32]).unwrap().trim().parse().unwrap()
}

fn connect_from(port: u16) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP)).unwrap();
    socket
        .bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())
        .unwrap();
    socket
        .connect_timeout(&SocketAddr::V4(outside()).into(), STALL_LIMIT)
        .unwrap();
    socket.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    socket.into()
}

/// Sends a datagram from `port` and returns the source address that the server saw.
fn udp_source_seen(port: u16) -> SocketAddr {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
    socket.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    socket.connect(outside()).unwrap();
    socket.send(b"who").unwrap();
    let mut reply = [0; 64];
    let length = socket.recv(&mut reply).unwrap();
    std::str::from_utf8(&reply[..length]).unwrap().parse().unwrap()
}

/// Sends an ICMP echo request to the given address, and returns whether a reply arrives.
fn ping(to: Ipv4Addr) -> bool {
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4)).unwrap();
    socket.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    socket.connect(&SocketAddr::from((to, 0)).into()).unwrap();
    // Send an ICMP echo request. The bytes are the type, the code, the checksum, identifier 7 and sequence number 1.
    socket.send(&[8, 0, 0xf7, 0xf7, 0, 7, 0, 1]).unwrap();
    let mut socket = std::fs::File::from(std::os::fd::OwnedFd::from(socket));
    let mut reply = [0; 64];
    socket
        .read(&mut reply)
        .is_ok_and(|length| length >= 28 && reply[20] == 0 && reply[24..28] == [0, 7, 0, 1])
}

fn create(lab: &Lab, name: &str, options: &[&str]) -> RunningTask {
    let words = [
        "service",
        "create",
        "--name",
        name,
        "--constraint",
        "node.hostname==n1",
    ];
    lab.ctl(&[&words, options, &["mesh/whoami:1"]].concat()).ok();
    lab.running(name).remove(0)
}

#[test]
fn egress_is_masqueraded_even_with_overlapping_subnets() {
    let lab = Lab::up("egress", 2);
    serve(&lab);
    for color in ["red", "blue"] {
        lab.ctl(&[
            "network",
            "create",
            "-d",
            "overlay",
            "--subnet",
            "10.77.0.0/24",
            color,
        ])
        .ok();
    }
    let tasks = [
        create(&lab, "red-web", &["--network", "red"]),
        create(&lab, "blue-web", &["--network", "blue"]),
        create(&lab, "port", &["-p", "8080:80"]),
        create(&lab, "alone", &[]),
    ];
    let mut streams: Vec<TcpStream> = tasks
        .iter()
        .map(|task| lab.inside_task(task.node, &task.id, || connect_from(SOURCE_PORT)))
        .collect();
    let mut seen = Vec::new();
    for (task, stream) in tasks.iter().zip(&mut streams) {
        seen.push(download(stream));
        let (asked, pinged) = lab.inside_task(task.node, &task.id, || {
            (udp_source_seen(SOURCE_PORT), ping(CLIENT_ADDRESS))
        });
        assert_eq!(
            (seen[seen.len() - 1].ip(), asked.ip()),
            (node_address(task), node_address(task))
        );
        assert!(pinged, "{task:?}");
    }
    let mut ports: Vec<u16> = seen.iter().map(SocketAddr::port).collect();
    ports.sort_unstable();
    ports.dedup();
    assert_eq!(ports.len(), tasks.len(), "{seen:?}");
    let inbound = lab.api(1, "/mesh/v1/counters")["Paths"]["egress-in"].clone();
    let average = inbound["Bytes"].as_u64().unwrap() / inbound["Packets"].as_u64().unwrap();
    assert!(
        average > 5_000,
        "the average packet has only {average} bytes, so GSO packets are being segmented"
    );

    // Kill the daemon, and check that existing and new outgoing connections still work.
    lab.fault(&["kill", "n1"]);
    for ((task, stream), seen) in tasks.iter().zip(&mut streams).zip(seen) {
        assert_eq!(download(stream), seen);
        lab.inside_task(task.node, &task.id, || {
            assert_eq!(udp_source_seen(0).ip(), node_address(task));
        });
    }
    lab.fault(&["start", "n1"]);
}

#[test]
fn internal_network_blocks_egress() {
    let lab = Lab::up("closed", 1);
    serve(&lab);
    lab.ctl(&["network", "create", "-d", "overlay", "--internal", "closed"])
        .ok();
    let task = create(&lab, "web", &["--network", "closed"]);
    lab.inside_task(task.node, &task.id, || {
        let refused = TcpStream::connect(outside()).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::NetworkUnreachable);
        // A task on an internal network must not reach outside hosts even if it adds its own default route.
        let route = ["route", "add", "default", "dev", "eth0"];
        assert!(Command::new("ip").args(route).status().unwrap().success());
        let neighbour = [
            "neighbour",
            "replace",
            "192.0.2.200",
            "lladdr",
            "02:42:00:00:00:01",
            "dev",
            "eth0",
        ];
        assert!(Command::new("ip").args(neighbour).status().unwrap().success());
        let refused = TcpStream::connect_timeout(&outside().into(), STALL_LIMIT).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::NetworkUnreachable);
    });
    assert!(drops(&lab, task.node, "no-route") > 0);
}

/// As in Docker, a task can reach servers on the node's addresses, but not those bound to its loopback address.
#[test]
fn task_reaches_node_address_but_not_loopback() {
    let lab = Lab::up("host", 2);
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
    let task = create(&lab, "alone", &[]);
    let node = node_name(task.node).address();
    let (open, private) = lab.inside(Machine::Node(node_name(task.node)), || {
        (
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, 9100)).unwrap(),
            TcpListener::bind("127.0.0.1:9101").unwrap(),
        )
    });
    lab.inside_task(task.node, &task.id, || {
        let mut asked = TcpStream::connect_timeout(&(node, 9100).into(), STALL_LIMIT).unwrap();
        let (mut accepted, from) = open.accept().unwrap();
        assert_ne!(
            from.ip(),
            IpAddr::from(node),
            "the task's source address should differ from the node's"
        );
        accepted.write_all(b"hello").unwrap();
        drop(accepted);
        let mut reply = String::new();
        asked.read_to_string(&mut reply).unwrap();
        assert_eq!(reply, "hello");
        let refused = TcpStream::connect_timeout(&(node, 9101).into(), STALL_LIMIT).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        assert!(ping(node));
        for number in 1..=2 {
            let published = SocketAddrV4::new(node_name(number).address(), 8080);
            for _ in 0..4 {
                assert_eq!(whoami(published).unwrap()["service"], "web", "at n{number}");
            }
        }
    });
    drop(private);
}
