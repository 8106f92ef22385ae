//! Tests that a connection keeps its conntrack entry as long as the task has a socket for the connection. Neither idle
//! time nor spoofed packets may remove the entry.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddrV4, TcpListener};
use std::sync::mpsc;

use aya::maps::{HashMap, MapData};
use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::conntrack::{CLOSED_LIMIT, Direction, Flow, FlowKey, Kind, SECOND, State, TCP, Tuple};
use mesh_abi::{Be16, Be32};
use mesh_dataplane::netns::Netns;

use crate::traffic::{RawSocket, tcp, tcp_server};
use crate::world::{CLIENT, Node, PUBLISHED, TARGET, World, wait_for_uptime};

const SYN: u8 = 2;
const RST: u8 = 4;

/// Size in bytes of the response that `delayed_server` sends on each connection.
const RESPONSE_SIZE: usize = 2 << 20;

type Flows = HashMap<MapData, FlowKey, Flow>;

fn flows(node: &Node) -> Flows {
    HashMap::try_from(node.map("FLOWS")).unwrap()
}

/// Ages every established flow on `node` by an hour and waits for a garbage collection pass.
async fn pass_an_hour(node: &Node) {
    wait_for_uptime(CLOSED_LIMIT).await;
    let mut flows = flows(node);
    let all: Vec<(FlowKey, Flow)> = flows.iter().map(Result::unwrap).collect();
    for (key, flow) in all {
        flows
            .insert(
                &key,
                &Flow {
                    seen: flow.seen.saturating_sub(3600 * SECOND),
                    ..flow
                },
                0,
            )
            .unwrap();
    }
    // To detect a garbage collection pass, insert an expired conntrack entry and wait for `flows_expired` to increase.
    // Read that counter before inserting the entry, because the collector may run at any time.
    let before = node.dataplane().counters().await.unwrap().flows_expired;
    let over = Flow {
        state: State::Closing as u8,
        ..Flow::default()
    };
    flows
        .insert(&FlowKey::new(1, Tuple::default(), TCP), &over, 0)
        .unwrap();
    node.wait_expired(before + 1).await;
}

/// Starts a server that reads each connection to EOF and withholds the response.
///
/// To release the responses, send on the returned channel, and then open and close one more connection. The server then
/// responds on all connections.
fn delayed_server(netns: &Netns) -> mpsc::Sender<()> {
    let (ready, is_ready) = mpsc::channel();
    let (go, may_answer) = mpsc::channel::<()>();
    let serve = move || {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, TARGET)).unwrap();
        ready.send(()).unwrap();
        let mut finished = Vec::new();
        while let Ok((mut stream, _)) = listener.accept() {
            stream.write_all(b"patient 0.0.0.0:0\n").unwrap();
            stream.read_to_end(&mut Vec::new()).unwrap();
            finished.push(stream);
            if may_answer.try_recv().is_ok() {
                break;
            }
        }
        for mut stream in finished {
            let _ = stream.write_all(&vec![7; RESPONSE_SIZE]);
        }
    };
    drop(netns.spawn(serve).unwrap());
    is_ready.recv().unwrap();
    go
}

#[tokio::test(flavor = "multi_thread")]
async fn half_closed_connection_receives_late_response() {
    let world = World::with_service(2, 2).await;
    let servers = [1, 2].map(|id| delayed_server(&world.task(id).netns));
    let mut waiting = Vec::new();
    for node in world.nodes.iter().cycle().take(8) {
        let connection = tcp(&world.client, (node.address, PUBLISHED)).unwrap();
        connection.stream().shutdown(Shutdown::Write).unwrap();
        waiting.push(connection);
    }
    for node in &world.nodes {
        pass_an_hour(node).await;
    }
    // Tell each server to send its delayed responses. Then open one more connection to the server, because it checks
    // its channel only after handling a connection.
    for (server, id) in servers.iter().zip([1, 2]) {
        server.send(()).unwrap();
        let last = tcp(&world.task(3 - id).netns, (world.task(id).address, TARGET)).unwrap();
        last.stream().shutdown(Shutdown::Write).unwrap();
        waiting.push(last);
    }
    for (number, connection) in waiting.iter_mut().enumerate() {
        let mut answer = Vec::new();
        connection.read_to_end(&mut answer).unwrap();
        assert_eq!(answer.len(), RESPONSE_SIZE, "connection {number}");
    }
}

/// Spoofed TCP RST and SYN segments must not break an idle connection. The segments have the client's source address,
/// and sequence numbers that are close to the expected one but not equal to it.
#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_survive_forged_resets() {
    let world = World::with_service(2, 2).await;
    for id in [1, 2] {
        tcp_server(&world.task(id).netns, TARGET, &id.to_string());
    }
    let nodes: Vec<Ipv4Addr> = world.nodes.iter().map(|node| node.address).collect();
    let mut idle = Vec::new();
    for node in nodes.repeat(10) {
        idle.push(tcp(&world.client, (node, PUBLISHED)).unwrap());
    }
    let mut known = BTreeMap::new();
    for node in &world.nodes {
        for (key, flow) in flows(node).iter().map(Result::unwrap) {
            if key.vni == INGRESS_VNI && flow.direction == Direction::Forward as u8 {
                let [from, to] = [(key.tuple.src, key.tuple.sport), (key.tuple.dst, key.tuple.dport)]
                    .map(|(address, port)| SocketAddrV4::new(address.into(), port.get()));
                known.insert((from, to), flow.number);
            }
        }
    }
    assert_eq!(known.len(), idle.len());
    let forge = || {
        let socket = RawSocket::new().unwrap();
        for ((from, to), number) in &known {
            assert_eq!(*from.ip(), CLIENT);
            socket
                .send_segment(*from, *to, [number.wrapping_add(1000), 0], RST)
                .unwrap();
            socket
                .send_segment(*from, *to, [number.wrapping_add(2000), 0], SYN)
                .unwrap();
        }
    };
    world.client.run(forge).unwrap();
    for node in &world.nodes {
        pass_an_hour(node).await;
    }
    world.client.run(forge).unwrap();
    for (number, connection) in idle.iter_mut().enumerate() {
        assert!(connection.echo(1000).unwrap(), "connection {number}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_table_loses_only_fake_connections() {
    /// Number of connections that takes a client to its limit.
    const FORWARDED: u16 = 44_000;
    let world = World::with_service(1, 1).await;
    let node = &world.nodes[0];
    tcp_server(&world.task(1).netns, TARGET, "1");
    wait_for_uptime(CLOSED_LIMIT).await;
    let _real = tcp(&world.client, (node.address, PUBLISHED)).unwrap();
    let mut flows = flows(node);
    let (real, flow) = flows
        .iter()
        .map(Result::unwrap)
        .find(|(key, _)| key.vni == INGRESS_VNI)
        .unwrap();
    let before = node.dataplane().counters().await.unwrap().flows_expired;
    let seen = flow.seen - 90 * SECOND;
    // The task listens on `TARGET`. It could forward a connection to another port without having a socket.
    let [fake, relayed] = [TARGET, TARGET + 1].map(|port| {
        let port = Be16::new(port);
        let key = FlowKey {
            tuple: Tuple {
                sport: port,
                ..real.tuple
            },
            ..real
        };
        let rewrite = Tuple {
            sport: port,
            dport: port,
            ..flow.rewrite
        };
        flows
            .insert(
                &key,
                &Flow {
                    rewrite,
                    seen,
                    ..flow
                },
                0,
            )
            .unwrap();
        key
    });
    for port in 0..FORWARDED {
        let key = FlowKey {
            tuple: Tuple {
                src: Be32::new(9),
                sport: Be16::new(port),
                ..real.tuple
            },
            ..real
        };
        let forwarded = Flow {
            state: flow.state,
            ..Flow::remote(&key, flow.backend, flow.service, seen)
        };
        flows.insert(&key, &forwarded, 0).unwrap();
    }
    node.wait_expired(before + u64::from(FORWARDED) + 1).await;
    assert_eq!(
        [real, fake, relayed].map(|key| flows.get(&key, 0).is_ok()),
        [true, false, true]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_connections_expire_after_time_wait() {
    /// Number of connections in each case, which fills several batches.
    const COUNT: u16 = 100;
    let world = World::with_service(1, 1).await;
    let node = &world.nodes[0];
    let now = wait_for_uptime(CLOSED_LIMIT).await;
    let cases = [
        (Kind::Vip, [30, 70], true),
        (Kind::Egress, [70, 70], true),
        (Kind::Vip, [70, 70], false),
    ];
    let mut maps = mesh_abi::map::FLOW_MAPS.map(|name| Flows::try_from(node.map(name)).unwrap());
    for (vni, (kind, idle, _)) in (1..).zip(cases) {
        for port in 1..=COUNT {
            let sent = Tuple {
                sport: Be16::new(port),
                ..Tuple::default()
            };
            for (tuple, idle) in [sent, sent.reversed()].into_iter().zip(idle) {
                let closed = Flow {
                    state: State::Closing as u8,
                    kind: kind as u8,
                    ..Flow::default()
                };
                let flow = Flow {
                    rewrite: tuple,
                    partner_vni: vni,
                    seen: now - idle * SECOND,
                    ..closed
                };
                for map in &mut maps {
                    map.insert(&FlowKey::new(vni, tuple, TCP), &flow, 0).unwrap();
                }
            }
        }
    }
    node.wait_expired(6 * u64::from(COUNT)).await;
    for (vni, (kind, idle, stays)) in (1..).zip(cases) {
        let left = maps
            .each_ref()
            .map(|map| map.keys().flatten().filter(|key| key.vni == vni).count());
        assert_eq!(
            left,
            [if stays { 2 * usize::from(COUNT) } else { 0 }; 3],
            "{kind:?} {idle:?}"
        );
    }
}
