//! Differential tests that run the same scenarios through the dataplane's egress NAT and through nftables masquerade.
//!
//! ```text
//! two tasks -- node -+- wan0 198.51.100.10 (default route) -+- outside, with servers on 203.0.113.1
//!                    +- wan1 198.51.100.140 ----------------+
//! ```

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::num::NonZeroU16;
use std::time::{Duration, Instant};

use mesh_dataplane::desired::{Balancing, Protocol, PublishedPort};
use mesh_dataplane::netlink::{Netlink, Veth, VethEnd};
use mesh_dataplane::netns::Netns;
use mesh_dataplane::sysctl;
use socket2::{Domain, Socket, Type};

use crate::traffic::{
    EchoConnection, NO_REPLY_TIMEOUT, TIMEOUT, checksum, tcp, tcp_server, udp_echo, udp_server,
};
use crate::world::{VNI, World, plug, shell};

const SERVER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const ECHO: (Ipv4Addr, u16) = (SERVER, 7);
const TASKS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 0, 1, 3), Ipv4Addr::new(10, 0, 1, 4)];
/// UDP ports that the first task publishes. The second port is in Linux's ephemeral range.
const PUBLISHED: [u16; 2] = [5060, 51_820];
/// A payload that makes a packet long enough to be handled by the flow cache.
const TEXT: &str = "the quick brown fox jumps over the lazy dog";
/// Maximum time for a change of an address or route to take effect.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);

/// The namespaces in which a scenario runs.
struct Site {
    tasks: [Netns; 2],
    node: Netns,
    outside: Netns,
}

impl Site {
    /// Connects `node` to a new outside namespace, and starts the echo servers there.
    async fn new(node: Netns, tasks: [Netns; 2]) -> Self {
        let outside = Netns::anonymous().unwrap();
        let netlink = Netlink::open(&node).unwrap();
        for name in ["wan0", "wan1"] {
            let end = |netns| VethEnd {
                name,
                mac: None,
                netns,
            };
            netlink
                .add_veth(&Veth {
                    here: end(None),
                    there: end(Some(&outside)),
                    mtu: 1500,
                })
                .await
                .unwrap();
        }
        let site = Self { tasks, node, outside };
        let script = "for link in lo wan0 wan1; do ip link set $link up; done
            ip address add 203.0.113.1/32 dev lo
            ip address add 198.51.100.1/25 dev wan0
            ip address add 198.51.100.129/25 dev wan1";
        shell(&site.outside, script).unwrap();
        site.on_node(
            "for link in lo wan0 wan1; do ip link set $link up; done
            ip address add 198.51.100.10/25 dev wan0
            ip address add 198.51.100.140/25 dev wan1
            ip route add default via 198.51.100.1",
        );
        tcp_server(&site.outside, ECHO.1, "outside");
        udp_server(&site.outside, SERVER, ECHO.1, "outside");
        site
    }

    /// Creates a node that connects its tasks to a bridge and masquerades their traffic, as Docker does.
    async fn with_nftables() -> Self {
        let node = Netns::anonymous().unwrap();
        let script = "ip link add br0 up type bridge
            ip address add 10.0.1.1/24 dev br0
            nft 'add table ip nat
                add chain ip nat out { type nat hook postrouting priority srcnat; }
                add rule ip nat out ip saddr 10.0.1.0/24 masquerade'";
        shell(&node, script).unwrap();
        sysctl::write(&node, "net/ipv4/ip_forward", "1").unwrap();
        let tasks = TASKS.map(|_| Netns::anonymous().unwrap());
        for (index, task) in tasks.iter().enumerate() {
            plug(
                &Netlink::open(&node).unwrap(),
                task,
                &format!("task{index}"),
                TASKS[index],
            )
            .await;
            shell(task, "ip route add default via 10.0.1.1").unwrap();
        }
        Self::new(node, tasks).await
    }

    /// Adds the tasks to the only node of `world`, and makes both outside interfaces uplinks.
    async fn with_dataplane(world: &mut World) -> Self {
        for (id, address) in (1..).zip(TASKS) {
            world.add_task(id, 0, VNI, address);
        }
        world.published.extend(PUBLISHED.map(|port| PublishedPort {
            published: NonZeroU16::new(port).unwrap(),
            target: NonZeroU16::new(port).unwrap(),
            protocol: Protocol::Udp,
            service: "sip".to_owned(),
            backends: [1].into(),
            balancing: Balancing::default(),
            inactive: BTreeSet::new(),
            loopback_only: false,
            hold_until: None,
            policy: None,
        }));
        let site = Self::new(
            world.nodes[0].netns.clone(),
            [1, 2].map(|id| world.task(id).netns.clone()),
        )
        .await;
        let mut state = world.state(0);
        state.node.uplinks.extend(["wan0".to_owned(), "wan1".to_owned()]);
        world.nodes[0].dataplane().apply(state).await.unwrap();
        site
    }

    fn on_node(&self, script: &str) {
        shell(&self.node, script).unwrap();
    }
}

/// Runs `scenario` with nftables masquerade and with the dataplane, and asserts that both runs return `expected`.
async fn compare<T: PartialEq + Debug>(scenario: impl Fn(&Site) -> T, expected: T) {
    assert_eq!(
        scenario(&Site::with_nftables().await),
        expected,
        "nftables masquerade"
    );
    let mut world = World::new(1).await;
    assert_eq!(
        scenario(&Site::with_dataplane(&mut world).await),
        expected,
        "egress NAT"
    );
}

/// Returns a UDP socket in `netns` that is bound to `port` and connected to `to`.
fn udp_from(netns: &Netns, port: u16, to: (Ipv4Addr, u16)) -> UdpSocket {
    let socket = netns
        .run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))
        .unwrap()
        .unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.connect(to).unwrap();
    socket
}

/// Sends `text` to the UDP echo server, and returns the source address that the server saw.
fn udp_source(socket: &UdpSocket, text: &str) -> io::Result<SocketAddr> {
    udp_echo(socket, text).map(|(_, seen)| seen)
}

/// Sends one byte to the TCP echo server, and waits for the echo.
fn tcp_exchange(connection: &EchoConnection) -> io::Result<()> {
    connection.stream().write_all(b"x")?;
    connection.stream().read_exact(&mut [0])
}

/// Pings the server with `payload` bytes, which the kernel fragments if necessary. Returns whether the reply has the
/// same identifier and payload. All pings use the same identifier, so they belong to one flow.
fn ping(netns: &Netns, payload: usize) -> io::Result<bool> {
    let mut message = vec![8, 0, 0, 0, 0, 7, 0, 1];
    message.extend((0..=255_u8).cycle().take(payload));
    let check = checksum(&message).to_be_bytes();
    message[2..4].copy_from_slice(&check);
    let open = || Socket::new(Domain::IPV4, Type::RAW, Some(socket2::Protocol::ICMPV4));
    let mut socket = netns.run(open).unwrap()?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send_to(&message, &SocketAddr::from((SERVER, 0)).into())?;
    let mut reply = vec![0; 65_536];
    let length = socket.read(&mut reply)?;
    Ok(checksum(&reply[20..length]) == 0 && reply[24..length] == message[4..])
}

/// Formats a result so that the results of different operations can be compared in one list.
fn outcome<T: Debug>(result: io::Result<T>) -> String {
    result.map_or_else(
        |error| format!("{:?}", error.kind()),
        |value| format!("{value:?}"),
    )
}

/// Repeats `attempt` until its outcome is `expected` or [`CHANGE_TIMEOUT`] has passed. Returns the last outcome.
pub fn eventually<T: Debug>(expected: &str, attempt: impl Fn() -> io::Result<T>) -> String {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    loop {
        let last = outcome(attempt());
        if last == expected || Instant::now() > deadline {
            return last;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Sends datagrams on `socket` until the server sees the source address `expected`, or until `CHANGE_TIMEOUT` has
/// passed. Returns the source address or the error kind of the last attempt.
fn udp_moves_to(socket: &UdpSocket, expected: &str) -> String {
    socket.set_read_timeout(Some(NO_REPLY_TIMEOUT)).unwrap();
    eventually(expected, || udp_source(socket, TEXT).map(|seen| seen.ip()))
}

#[tokio::test(flavor = "multi_thread")]
async fn egress_nat_handles_protocols_fragments_and_errors_like_nftables() {
    let scenario = |site: &Site| {
        let task = &site.tasks[0];
        [
            outcome(tcp(task, ECHO).map(|connection| connection.seen.ip())),
            outcome(tcp(task, ECHO).and_then(|mut connection| connection.echo(1 << 20))),
            outcome(tcp(task, (SERVER, 9)).map(drop)),
            outcome(udp_source(&udp_from(task, 0, ECHO), TEXT).map(|seen| seen.ip())),
            outcome(udp_source(&udp_from(task, 0, ECHO), &TEXT.repeat(100)).map(|seen| seen.ip())),
            outcome(udp_source(&udp_from(task, 0, (SERVER, 9)), TEXT)),
            outcome(ping(task, 56)),
            outcome(ping(task, 4_000)),
        ]
    };
    let (node, refused) = ("198.51.100.10", "ConnectionRefused");
    compare(
        scenario,
        [node, "true", refused, node, node, refused, "true", "true"].map(String::from),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn egress_nat_preserves_published_source_port_like_nftables() {
    let scenario = |site: &Site| {
        let [first, second] = &site.tasks;
        // The last two sockets use ports that the first task and the node already use, so NAT must change their ports.
        let sockets = [
            (first, PUBLISHED[0]),
            (first, PUBLISHED[1]),
            (&site.node, 7_000),
            (second, PUBLISHED[0]),
            (first, 7_000),
        ]
        .map(|(netns, port)| (udp_from(netns, port, ECHO), port));
        let preserved = |(socket, port): &(UdpSocket, u16)| udp_source(socket, TEXT).unwrap().port() == *port;
        // Use every socket twice. The second round checks that each socket still receives its replies after the other
        // sockets have created their NAT mappings.
        [(); 2].map(|()| sockets.each_ref().map(preserved))
    };
    compare(scenario, [[true, true, true, false, false]; 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn egress_nat_allows_many_connections_to_one_destination() {
    const CONNECTIONS: u16 = 20_000;
    let scenario = |site: &Site| {
        let (address, socket) = (SocketAddr::from((SERVER, 80)), || {
            Socket::new(Domain::IPV4, Type::STREAM, None)
        });
        sysctl::write(&site.outside, "net/core/somaxconn", "65535").unwrap();
        let listener = site.outside.run(socket).unwrap().unwrap();
        listener.bind(&address.into()).unwrap();
        listener.listen(65_535).unwrap();
        // The server never accepts or closes a connection. Each connection therefore keeps its NAT port after the
        // client has closed its socket, and the test needs no file descriptor per connection.
        let connect = |number: &u16| {
            let client = socket().unwrap();
            client
                .bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 32_768 + number)).into())
                .unwrap();
            client.connect_timeout(&address.into(), TIMEOUT).is_ok()
        };
        site.tasks[0]
            .run(|| (0..CONNECTIONS).take_while(connect).count())
            .unwrap()
    };
    compare(scenario, CONNECTIONS.into()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn egress_nat_follows_address_changes_like_nftables() {
    let scenario = |site: &Site| {
        let task = &site.tasks[0];
        let (socket, connection) = (udp_from(task, 0, ECHO), tcp(task, ECHO).unwrap());
        let mut seen = vec![udp_moves_to(&socket, "198.51.100.10"), outcome(ping(task, 56))];
        site.on_node(
            "ip address del 198.51.100.10/25 dev wan0
            ip address add 198.51.100.20/25 dev wan0
            ip route replace default via 198.51.100.1",
        );
        seen.push(udp_moves_to(&socket, "198.51.100.20"));
        seen.push(eventually("true", || ping(task, 56)));
        seen.push(eventually("ConnectionReset", || tcp_exchange(&connection)));
        // Add two addresses to `wan0`. The numerically lower address is unreachable from the server, so NAT must not
        // choose it. The other address is in the subnet of the new default route, and only new flows should use it.
        let connection = tcp(task, ECHO).unwrap();
        shell(&site.outside, "ip address add 198.51.101.1/24 dev wan0").unwrap();
        site.on_node(
            "ip address add 172.16.0.2/24 dev wan0
            ip address add 198.51.101.2/24 dev wan0
            ip route replace default via 198.51.101.1",
        );
        seen.push(eventually("198.51.101.2", || {
            tcp(task, ECHO).map(|connection| connection.seen.ip())
        }));
        seen.push(outcome(tcp_exchange(&connection)));
        seen
    };
    let expected = [
        "198.51.100.10",
        "true",
        "198.51.100.20",
        "true",
        "ConnectionReset",
        "198.51.101.2",
        "()",
    ];
    compare(scenario, expected.map(String::from).to_vec()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn egress_nat_follows_route_changes_like_nftables() {
    let scenario = |site: &Site| {
        let task = &site.tasks[0];
        let (socket, connection) = (udp_from(task, 0, ECHO), tcp(task, ECHO).unwrap());
        // Open a UDP flow while the node has no route. The TCP connection must survive the outage.
        site.on_node("ip route del default");
        let mut seen = vec![outcome(tcp(task, ECHO).map(drop))];
        socket.send(TEXT.as_bytes()).unwrap();
        connection.stream().write_all(b"x").unwrap();
        site.on_node("ip route add default via 198.51.100.1");
        seen.push(udp_moves_to(&socket, "198.51.100.10"));
        seen.push(outcome(connection.stream().read_exact(&mut [0])));
        site.on_node("ip route replace default via 198.51.100.129");
        seen.push(udp_moves_to(&socket, "198.51.100.140"));
        seen.push(eventually("ConnectionReset", || tcp_exchange(&connection)));
        seen
    };
    let expected = [
        "NetworkUnreachable",
        "198.51.100.10",
        "()",
        "198.51.100.140",
        "ConnectionReset",
    ];
    compare(scenario, expected.map(String::from).to_vec()).await;
}
