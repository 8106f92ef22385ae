//! Tests that a task or client which exhausts its share of each dataplane table does not disturb the example shop.

use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::thread;
use std::time::Duration;

use aya::Pod;
use aya::maps::{HashMap, Map, MapData};
use mesh_abi::balancing::{Affinity, AffinityKey};
use mesh_abi::edge::{EdgeCounters, EdgeKey};
use mesh_abi::net::ClientKey;
use mesh_abi::{Be32, map};
use mesh_api::map::ServiceMap;
use mesh_lab::layout::{CLIENT_ADDRESS, Machine};
use socket2::{Domain, Protocol, Socket, Type};

use crate::support::dns_client::addresses;
use crate::support::harness::{Lab, RunningTask, bin, node_name};
use crate::support::metrics;
use crate::support::nodes::on;
use crate::support::policy::refuse_task_at_second_address;
use crate::support::shop::{PORT, Shop};
use crate::support::tasks::inside;
use crate::support::traffic::{get, request, whoami};

/// The smallest value of `--max-connections`. The tables for handshakes then have 4,096 entries.
const CAPACITY: usize = 32_768;
/// Number of flows or packets in one round of a flood. One round is more than a table for handshakes can hold.
const ROUND: u16 = 5_000;
/// The port on which the service `sink` publishes its HTTP server, and its UDP port [`ECHO`].
const SINK: u16 = 8090;
/// A UDP port in the task `sink` on which the test answers.
const ECHO: u16 = 5000;
const SYN: u8 = 2;
const ACK: u8 = 16;

/// The sender of a flood: the task `greedy`, or the outside address with this last byte.
#[derive(Clone, Copy)]
enum Sender {
    Task,
    Client(u8),
}

/// One round of a flood. The arguments are the sender's address, the VIP of `sink` and unused source ports.
type Round = fn(Ipv4Addr, Ipv4Addr, Range<u16>);

/// The floods, each with the text that follows its sender's name in `meshctl doctor`.
const FLOODS: [(Sender, &str, Round); 7] = [
    (Sender::Client(61), "has so many handshakes", |from, _, ports| {
        segments(from, SINK, ports, SYN);
    }),
    (Sender::Client(62), "has so many handshakes", |from, _, ports| {
        datagrams(from, on(1, SINK + 1), ports);
    }),
    (
        Sender::Client(63),
        "sends segments of more unknown",
        |from, _, ports| {
            // One round must empty the client's bucket, which refills while `doctor` runs.
            for offset in [0, 30_000].repeat(6) {
                segments(from, PORT, ports.start + offset..ports.end + offset, ACK);
            }
        },
    ),
    (
        Sender::Client(64),
        "filled the connection table",
        fake_connections,
    ),
    (Sender::Task, "has so many handshakes", |from, vip, ports| {
        datagrams(from, SocketAddrV4::new(vip, 9), ports);
    }),
    (Sender::Task, "sends fragmented packets", |from, vip, ids| {
        fragments(from, vip, ids, 0x2000);
    }),
    (
        Sender::Task,
        "sends more fragments out of order",
        |from, vip, ids| fragments(from, vip, ids, 200),
    ),
];

fn raw(protocol: i32, from: Ipv4Addr) -> Socket {
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(protocol))).unwrap();
    socket.bind(&SocketAddrV4::new(from, 0).into()).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    socket
}

/// Sends a TCP segment to n1. Only a SYN has a correct checksum, so that the task's kernel discards all others.
fn segment(socket: &Socket, from: SocketAddrV4, port: u16, ack: u32, flags: u8) {
    let to = on(1, port);
    let [high, low] = [ack >> 16, ack & 0xffff].map(|half| u16::try_from(half).unwrap());
    let mut words = [
        from.port(),
        port,
        0,
        u16::from(flags != SYN),
        high,
        low,
        0x5000 | u16::from(flags),
        9999,
        0,
        0,
    ];
    let pseudo = u64::from(from.ip().to_bits()) + u64::from(to.ip().to_bits()) + 6 + 20;
    let sum = words.iter().fold(pseudo, |sum, word| sum + u64::from(*word)) % 0xffff;
    words[8] = !u16::try_from(sum).unwrap() ^ if flags == SYN { 0 } else { 0x55 };
    socket
        .send_to(words.map(u16::to_be_bytes).as_flattened(), &to.into())
        .unwrap();
}

fn segments(from: Ipv4Addr, to: u16, ports: Range<u16>, flags: u8) {
    let socket = raw(6, from);
    ports.for_each(|port| segment(&socket, SocketAddrV4::new(from, port), to, 1, flags));
}

/// Completes handshakes with ACKs that the dataplane accepts and the task's kernel does not.
fn fake_connections(from: Ipv4Addr, _: Ipv4Addr, ports: Range<u16>) {
    let (socket, mut reply) = (raw(6, from), [0; 80]);
    for port in ports {
        let from = SocketAddrV4::new(from, port);
        segment(&socket, from, SINK, 0, SYN);
        while (&socket).read(&mut reply).is_ok() {
            if reply[22..24] == port.to_be_bytes() {
                let seq = u32::from_be_bytes(reply[24..28].try_into().unwrap());
                segment(&socket, from, SINK, seq.wrapping_add(1), ACK);
                break;
            }
        }
    }
}

fn datagrams(from: Ipv4Addr, to: SocketAddrV4, ports: Range<u16>) {
    let socket = raw(17, from);
    for port in ports {
        socket
            .send_to(
                [port, to.port(), 8, 0].map(u16::to_be_bytes).as_flattened(),
                &to.into(),
            )
            .unwrap();
    }
}

/// Sends one fragment of each of many packets. `field` holds the flags and the offset.
fn fragments(from: Ipv4Addr, to: Ipv4Addr, ids: Range<u16>, field: u16) {
    let (socket, mut packet) = (raw(255, from), [0; 1004]);
    packet[12..28].copy_from_slice([from.octets(), to.octets(), [0, 9, 0, 9], [8, 0, 0, 0]].as_flattened());
    for id in ids {
        packet[..10].copy_from_slice(
            [0x4500, 1004, id, field, 0x4011]
                .map(u16::to_be_bytes)
                .as_flattened(),
        );
        socket.send_to(&packet, &SocketAddrV4::new(to, 0).into()).unwrap();
    }
}

fn bind(port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    socket
}

/// Sends a request from `client` to `server`, which is reachable at `to`. Runs `meanwhile` before the reply is sent.
fn exchange(
    client: &UdpSocket,
    server: &UdpSocket,
    to: SocketAddrV4,
    meanwhile: impl FnOnce(),
) -> io::Result<()> {
    client.send_to(b"1", to)?;
    let (_, from) = server.recv_from(&mut [0])?;
    meanwhile();
    server.send_to(b"2", from)?;
    match client.recv_from(&mut [0])?.1 {
        source if source == to.into() => Ok(()),
        source => Err(io::Error::other(format!(
            "the flow was evicted, so the reply came from {source}"
        ))),
    }
}

/// The shop, and three tasks on n1: `greedy` floods `sink`, and `neighbour` uses it.
struct Site<'a> {
    lab: &'a Lab,
    greedy: RunningTask,
    neighbour: RunningTask,
    sink: RunningTask,
    vip: Ipv4Addr,
}

impl<'a> Site<'a> {
    fn new(lab: &'a Lab) -> Self {
        lab.must("network create -d overlay flood");
        let ports = format!("sink -p {SINK}:80 -p {SINK}:{ECHO}/udp -p {}:9/udp", SINK + 1);
        let [greedy, neighbour, sink] = ["greedy", "neighbour", &ports].map(|service| {
            let options = "--network flood --constraint node.hostname==n1";
            lab.must(&format!(
                "service create -q --name {service} {options} mesh/whoami:1"
            ));
            lab.running(service.split(' ').next().unwrap()).remove(0)
        });
        lab.wait_converged();
        let vip = lab.wait("the sink's VIP", || {
            inside(lab, &greedy, || addresses("sink").pop())
        });
        Self {
            lab,
            greedy,
            neighbour,
            sink,
            vip,
        }
    }

    fn is_named(&self, owner: &str, finding: &str) -> bool {
        self.lab
            .ctl(&["doctor"])
            .stdout
            .lines()
            .any(|line| line.contains(owner) && line.contains(finding))
    }

    /// Repeats `round` until doctor names its sender. A client and a task await a UDP reply during each round.
    fn flood(&self, sender: Sender, finding: &str, round: Round) {
        let (lab, server) = (self.lab, inside(self.lab, &self.sink, || bind(ECHO)));
        let (owner, from) = match sender {
            Sender::Task => (
                "task greedy".to_owned(),
                inside(lab, &self.sink, || addresses("tasks.greedy"))[0],
            ),
            Sender::Client(byte) => (format!("client 192.0.2.{byte}"), Ipv4Addr::new(192, 0, 2, byte)),
        };
        let ip = |line: String| {
            assert!(
                lab.client(|| Command::new("ip").args(line.split(' ')).status())
                    .unwrap()
                    .success()
            );
        };
        if matches!(sender, Sender::Client(_)) {
            ip(format!("address add {from}/32 dev lo"));
            // Keep the client's kernel from answering the SYN-ACKs with resets.
            ip(format!("rule add from {from} ipproto tcp dport {SINK} blackhole"));
        }
        let mut starts = (0..6).map(|round| 1024 + round * ROUND).cycle();
        lab.wait_up_to(
            Duration::from_mins(2),
            &format!("the finding that {owner} {finding}"),
            || {
                let start = starts.next().unwrap();
                let run = || round(from, self.vip, start..start + ROUND);
                let run = || {
                    if let Sender::Task = sender {
                        inside(lab, &self.greedy, run);
                    } else {
                        lab.client(run);
                    }
                };
                let (client, task) = (lab.client(|| bind(0)), inside(lab, &self.neighbour, || bind(0)));
                let inner = || {
                    exchange(&task, &server, SocketAddrV4::new(self.vip, ECHO), run).expect("a task's reply");
                };
                exchange(&client, &server, on(1, SINK), inner).expect("a client's reply");
                thread::sleep(Duration::from_millis(500));
                self.is_named(&owner, finding).then_some(())
            },
        );
        let again = || UdpSocket::bind((from, 0)).unwrap();
        let (socket, to) = match sender {
            Sender::Task => (
                inside(lab, &self.greedy, again),
                SocketAddrV4::new(self.vip, ECHO),
            ),
            Sender::Client(_) => (lab.client(again), on(1, SINK)),
        };
        socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        lab.wait("the sender to be served again", || {
            exchange(&socket, &server, to, || ()).ok()
        });
        println!("{owner} {finding}");
    }

    /// Restarts meshd between the rounds of a client's flood, while another client awaits a UDP reply.
    fn flood_across_restart(&self) {
        let (lab, server) = (self.lab, inside(self.lab, &self.sink, || bind(ECHO)));
        let round = |ports| lab.client(|| datagrams(Ipv4Addr::new(192, 0, 2, 62), on(1, SINK + 1), ports));
        let flood = || {
            round(40_000..40_000 + ROUND);
            lab.fault(&["kill", "n1"]);
            lab.fault(&["start", "n1"]);
            lab.wait_state(1, "active");
            lab.wait_converged();
            round(50_000..50_000 + ROUND);
        };
        exchange(&lab.client(|| bind(0)), &server, on(1, SINK), flood).expect("a client's reply");
    }

    /// Waits until the connection table of n1 is less than half full.
    fn wait_table_recovers(&self) {
        self.lab
            .wait_up_to(Duration::from_mins(2), "the connection table to recover", || {
                let metrics = self.lab.client(|| get(on(1, metrics::PORT), "/metrics")).ok()?;
                let entries = metrics::value(&metrics, "mesh_dataplane_flow_entries{table=\"established\"}");
                (entries.unwrap() < f64::from(u32::try_from(CAPACITY).unwrap())).then_some(())
            });
    }

    /// Lets `greedy` scan the ports of `sink` and of the client, and checks that the service map still shows the others.
    fn fill_service_map(&self) {
        let lab = self.lab;
        inside(lab, &self.greedy, || {
            let socket = bind(0);
            for (port, to) in (10_000..13_000).flat_map(|port| [(port, self.vip), (port, CLIENT_ADDRESS)]) {
                socket.send_to(b"?", (to, port)).unwrap();
            }
        });
        inside(lab, &self.neighbour, || bind(0).send_to(b"new", (self.vip, 7))).unwrap();
        lab.wait(
            "the map to show the scan, the shop and the neighbour's new edge",
            || {
                let map: ServiceMap = serde_json::from_value(lab.api(1, "/mesh/v1/map?since=all")).unwrap();
                let has = |(caller, port)| {
                    map.edges
                        .iter()
                        .any(|it| it.caller.name == caller && it.port == port)
                };
                [("greedy", 0), ("shop_orders", 5432), ("neighbour", 7)]
                    .into_iter()
                    .all(has)
                    .then_some(())
            },
        );
    }

    /// Lets a task on n2, whose tables have the lab's usual size, take all its source ports to one destination.
    fn fill_source_ports(&self) {
        let lab = self.lab;
        let [hoarder, caller] = ["hoarder", "caller"].map(|name| {
            lab.must(&format!(
                "service create -q --name {name} --constraint node.hostname==n2 mesh/whoami:1"
            ));
            lab.running(name).remove(0)
        });
        let (server, to) = (lab.client(|| bind(ECHO)), SocketAddrV4::new(CLIENT_ADDRESS, ECHO));
        let establish = |port: &u16| {
            thread::sleep(Duration::from_millis(if port.is_multiple_of(150) {
                100
            } else {
                0
            }));
            let client = bind(*port);
            (0..2).all(|_| exchange(&client, &server, to, || ()).is_ok())
        };
        let taken = inside(lab, &hoarder, || (1024..u16::MAX).take_while(establish).count());
        assert!((15_000..40_000).contains(&taken), "{taken} ports");
        lab.wait("doctor to name the task", || {
            self.is_named("task hoarder", "source port").then_some(())
        });
        let opened = inside(lab, &caller, || (2001..2021).filter(establish).count());
        assert!(opened >= 18, "{opened} of 20 flows of another task");
        lab.must("service rm hoarder");
    }

    /// Establishes at most 1,800 UDP flows per second until `greedy` is refused or loses a flow, and then removes that task.
    fn fill_connection_table(&self) {
        let lab = self.lab;
        let [clients, servers] = [&self.greedy, &self.sink]
            .map(|task| inside(lab, task, || (20_000..20_182).map(bind).collect::<Vec<_>>()));
        let establish = |client: &UdpSocket, server: &UdpSocket| {
            let to = SocketAddrV4::new(self.vip, server.local_addr()?.port());
            exchange(client, server, to, || ()).and_then(|()| exchange(client, server, to, || ()))
        };
        let pairs = clients.iter().flat_map(|client| {
            thread::sleep(Duration::from_millis(100));
            servers.iter().map(move |server| (client, server))
        });
        let mut opened = 0;
        let mut pairs = pairs.cycle();
        while pairs
            .next()
            .is_some_and(|(client, server)| establish(client, server).is_ok())
        {
            opened += 1;
            assert!(opened < 4 * CAPACITY, "the task was never refused");
        }
        assert!(opened > CAPACITY / 2, "{opened} flows");
        lab.wait("doctor to name the task", || {
            self.is_named("task greedy", "connection table").then_some(())
        });
        establish(&clients[0], &servers[0]).expect("the oldest flow should survive");
        inside(lab, &self.greedy, || whoami(SocketAddrV4::new(self.vip, 80)))
            .expect("UDP should not block TCP");
        drop((clients, servers));
        lab.must("service rm greedy");
    }
}

impl Site<'_> {
    fn keys<K: Pod + Send, V: Pod>(&self, name: &str) -> Vec<K> {
        self.lab.inside(Machine::Node(node_name(1)), || {
            let map = Map::from_map_data(MapData::from_pin(format!("/run/mesh/bpf/maps/{name}")).unwrap());
            HashMap::<_, K, V>::try_from(map.unwrap())
                .unwrap()
                .keys()
                .flatten()
                .collect()
        })
    }

    /// Lets one client open more flows than the tables for session affinity and for routed clients have entries.
    fn flood_client_tables(&self) {
        let (lab, flooder) = (self.lab, Ipv4Addr::new(192, 0, 2, 62));
        let to = |port| SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 110), port);
        // A client counts as routed if it calls the address of another interface.
        lab.lab(&[
            "exec",
            "n1",
            "--",
            "ip",
            "address",
            "add",
            "192.0.2.110/32",
            "dev",
            "lo",
        ])
        .ok();
        lab.must("service update -q --label-add mesh.affinity=client-ip sink");
        lab.wait_converged();
        lab.wait("the client to be served", || lab.client(|| whoami(to(SINK))).ok());
        lab.client(|| datagrams(flooder, to(SINK + 1), 1024..20_000));
        let sticky = self
            .keys::<AffinityKey, Affinity>(map::AFFINITIES)
            .iter()
            .map(|it| Be32::new(it.client.id))
            .collect();
        let routed = self
            .keys::<ClientKey, u8>(map::ROUTED_CLIENTS)
            .iter()
            .map(|it| it.client)
            .collect();
        for clients in [sticky, routed] as [Vec<Be32>; 2] {
            let count = |client: Ipv4Addr| clients.iter().filter(|it| **it == client.into()).count();
            assert_eq!([flooder, CLIENT_ADDRESS].map(count), [1, 1]);
        }
        lab.must("service update -q --label-rm mesh.affinity sink");
    }

    /// Lets five versions of one service call 900 ports each, which is more than the history of edges can hold.
    fn fill_map_history(&self) {
        let lab = self.lab;
        lab.must(
            "service create -q --name crawler --network flood --constraint node.hostname==n1 mesh/whoami:1",
        );
        for ports in (0..5).map(|round| 3000 + round * 900..3900 + round * 900) {
            lab.wait_up_to(Duration::from_mins(3), "idle edges to leave the BPF map", || {
                thread::sleep(Duration::from_secs(1));
                (self.keys::<EdgeKey, EdgeCounters>(map::EDGES).len() < 2500).then_some(())
            });
            lab.must("service update -q --force crawler");
            let listen = |port| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
            let _servers: Vec<_> = inside(lab, &self.sink, || ports.clone().map(listen).collect());
            inside(lab, &lab.running("crawler")[0], || {
                ports.for_each(|port| drop(TcpStream::connect((self.vip, port)).unwrap()));
            });
        }
        let map = lab.wait("the history to overflow", || {
            let map: ServiceMap = serde_json::from_value(lab.api(1, "/mesh/v1/map?since=all")).unwrap();
            let crawled = map.edges.iter().filter(|it| it.caller.name == "crawler").count();
            (crawled > 3500 && map.warnings.concat().contains("edge limit")).then_some(map)
        });
        let is_oldest_kept = map
            .edges
            .iter()
            .any(|it| it.caller.name == "neighbour" && it.port == 7);
        assert!(is_oldest_kept, "the neighbour's idle edge should stay");
        lab.must("service rm crawler");
    }
}

#[test]
#[ignore = "takes six minutes"]
fn owners_at_their_limits_do_not_disturb_shop() {
    let folder = tempfile::tempdir().unwrap();
    let meshd = folder.path().join("meshd");
    let shrink = format!("[[ $* == */n2* ]] || set -- \"${{@/#131072/{CAPACITY}}}\"");
    let script = format!(
        "#!/bin/bash\n{shrink}\nexec {} \"$@\"\n",
        bin().join("meshd").display()
    );
    std::fs::write(&meshd, script).unwrap();
    std::fs::set_permissions(&meshd, PermissionsExt::from_mode(0o755)).unwrap();
    let lab = Lab::with_env(
        "budgets",
        &["--nodes", "3"],
        &[("MESH_MESHD", meshd.to_str().unwrap())],
    );
    let shop = Shop::deployed(lab, "");
    let (lab, site) = (&shop.lab, Site::new(&shop.lab));
    let (inner, outer) = (SocketAddrV4::new(site.vip, 80), on(1, SINK));
    let with_idle_connections = |work: &dyn Fn()| {
        let mut task = inside(lab, &site.neighbour, || TcpStream::connect(inner)).unwrap();
        let mut client = lab.client(|| TcpStream::connect(outer)).unwrap();
        work();
        site.wait_table_recovers();
        request(&mut task, inner, "/").expect("a task's idle connection");
        request(&mut client, outer, "/").expect("a client's idle connection");
    };
    let loads = shop.under_load(|| {
        for (sender, finding, round) in FLOODS {
            with_idle_connections(&|| site.flood(sender, finding, round));
        }
        with_idle_connections(&|| site.fill_service_map());
        with_idle_connections(&|| site.flood_client_tables());
        with_idle_connections(&|| site.fill_source_ports());
        with_idle_connections(&|| site.fill_connection_table());
        site.fill_map_history();
        lab.must("network create -d overlay net");
        with_idle_connections(&|| refuse_task_at_second_address(lab));
        let findings = lab.ctl(&["doctor"]).stdout;
        assert!(
            !findings.contains("task shop_") && !findings.contains("client 192.0.2.200"),
            "{findings}"
        );
        with_idle_connections(&|| site.flood_across_restart());
    });
    shop.assert_stored(&loads);
}
