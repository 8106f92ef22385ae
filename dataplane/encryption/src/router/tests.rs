//! Tests the routers of three nodes on a simulated network. Node 0 is the relay.

use super::*;
use crate::path::ROUND;
use crate::protocol::{Liveness, PeerSettings};

const SECRET: &[u8] = b"attack at dawn";

fn number(node: u8) -> Ipv4Addr {
    [240, 0, 0, node].into()
}

struct Network {
    routers: Vec<Router>,
    /// The source address of each node. Only the address of node 0 is configured.
    addresses: [SocketAddr; 3],
    /// The senders and receivers between which datagrams are lost.
    cut: Vec<(usize, usize)>,
    /// Every datagram that has arrived, after its receiver.
    captured: Vec<(usize, Vec<u8>)>,
    delivered: Vec<(usize, Vec<u8>)>,
    now: Instant,
}

impl Network {
    fn new(cut: &[(usize, usize)]) -> Self {
        let addresses = ["192.0.2.1:7946", "192.0.2.2:1024", "[2001:db8::3]:3"].map(|it| it.parse().unwrap());
        let (routers, captured, delivered) = Default::default();
        let mut network = Self {
            routers,
            addresses,
            cut: cut.to_vec(),
            captured,
            delivered,
            now: Instant::now(),
        };
        network.routers = (0..3).map(|node| network.router(node)).collect();
        network.run(12);
        network
    }

    fn router(&self, node: u8) -> Router {
        let key = |node: u8| PrivateKey::new([node + 1; 32]);
        let peer = |peer| {
            let candidates = Vec::from_iter((peer == 0).then_some(self.addresses[0].ip()));
            (
                number(peer),
                PeerSettings {
                    keys: vec![key(peer).public()],
                    mtu: 1500,
                    candidates,
                },
            )
        };
        let settings = Settings {
            keys: vec![key(node)],
            peers: (0..3).filter(|peer| *peer != node).map(peer).collect(),
            relays: Vec::from_iter((node != 0).then_some(number(0))),
            is_relay: node == 0,
            source: None,
            withdrawals: None,
        };
        let mut router = Router::new(u32::from(node) << 24, self.now);
        router.configure(&settings, self.now);
        router
    }

    fn inject(&mut self, to: usize, remote: SocketAddr, datagram: &[u8]) {
        let mut deliver = |frame: &[u8]| self.delivered.push((to, frame.to_vec()));
        self.routers[to].receive(remote.into(), datagram, &mut [0; 4000], self.now, &mut deliver);
    }

    fn settle(&mut self) {
        for from in (0..3).cycle().take(30) {
            let mut sent = Vec::new();
            self.routers[from].end_turn(&mut |_| ());
            self.routers[from]
                .transmit(|to, _, all, size| sent.extend(all.chunks(size).map(|it| (to, it.to_vec()))));
            for (address, datagram) in sent {
                assert!(datagram.len() + if address.is_ipv4() { 28 } else { 48 } <= 1500);
                let to = self.addresses.iter().position(|it| *it == address);
                if let Some(to) = to.filter(|to| !self.cut.contains(&(from, *to))) {
                    self.inject(to, self.addresses[from], &datagram);
                    self.captured.push((to, datagram));
                }
            }
        }
    }

    fn run(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.settle();
            self.now += ROUND;
            self.routers.iter_mut().for_each(|router| router.tick(self.now));
        }
        self.settle();
    }

    /// Returns the datagram with which node `from` sends a short frame, instead of delivering the datagram.
    fn intercept(&mut self, from: usize, to: u8) -> Vec<u8> {
        let (router, mut datagram) = (&mut self.routers[from], Vec::new());
        router.send(&frame(to)[..100], self.now);
        router.end_turn(&mut |_| ());
        router.transmit(|_, _, sent, _| datagram = sent.to_vec());
        datagram
    }

    fn route(&self, from: usize, to: u8) -> Option<Route> {
        self.routers[from].status()[&number(to)].route
    }
}

fn frame(node: u8) -> Vec<u8> {
    [&[0; 12][..], &number(node).octets(), &SECRET.repeat(200)].concat()
}

#[test]
fn relay_carries_ciphertext_until_direct_route_opens() {
    let mut network = Network::new(&[(1, 2)]);
    assert_eq!(
        [network.route(1, 2), network.route(2, 1)],
        [Some(Route::Relayed(number(0))); 2]
    );
    network.routers[1].send(&frame(2), network.now);
    network.settle();
    assert_eq!(network.delivered, [(2, frame(1))]);
    let (datagram, mut seen) = (network.intercept(1, 2), [0; 1000]);
    network.routers[0]
        .receive(
            network.addresses[1].into(),
            &datagram,
            &mut seen,
            network.now,
            &mut |_| (),
        )
        .unwrap();
    assert!(
        !seen.windows(SECRET.len()).any(|it| it == SECRET),
        "the relay should not decrypt the frame"
    );
    network.cut.clear();
    network.run(8);
    assert_eq!(network.route(1, 2), Some(Route::Direct(network.addresses[2])));
}

#[test]
fn withdrawals_reach_direct_and_relayed_peers() {
    let mut network = Network::new(&[(1, 2)]);
    for withdrawals in [Some(vec![7; mesh_abi::probe::REPORT_LEN]), None] {
        let settings = Settings {
            withdrawals,
            ..network.routers[2].settings.clone()
        };
        network.routers[2].configure(&settings, network.now);
        network.run(1);
        for router in &network.routers[..2] {
            assert_eq!(router.status()[&number(2)].withdrawals, settings.withdrawals);
        }
        assert_eq!(network.routers[1].status()[&number(0)].withdrawals, None);
    }
}

#[test]
fn peer_is_followed_to_new_address_without_relay() {
    let mut network = Network::new(&[]);
    (network.cut, network.addresses[2]) = (vec![(0, 1), (0, 2)], "192.0.2.99:99".parse().unwrap());
    network.run(4);
    assert_eq!(network.route(1, 2), Some(Route::Direct(network.addresses[2])));
}

#[test]
fn replayed_datagrams_neither_deliver_move_nor_revive() {
    let mut network = Network::new(&[]);
    network.routers[1].send(&frame(2), network.now);
    network.settle();
    network.cut = vec![(1, 0), (1, 2)];
    network.run(6);
    for (to, datagram) in network.captured.clone() {
        network.inject(to, "203.0.113.66:7946".parse().unwrap(), &datagram);
    }
    assert_eq!(network.delivered.len(), 1);
    assert_eq!(network.route(2, 0), Some(Route::Direct(network.addresses[0])));
    assert_eq!(network.routers[2].status()[&number(1)].liveness, Liveness::Lost);
    assert_eq!(
        network.routers[1].status()[&number(2)].liveness,
        Liveness::Lost,
        "one direction is not enough"
    );
}

#[test]
fn worker_cannot_send_as_another_node_or_act_as_relay() {
    let mut network = Network::new(&[]);
    let stolen = network.intercept(0, 2);
    let (Router { peers, outbox, .. }, lure) = (&mut network.routers[1], "203.0.113.66:1".parse().unwrap());
    peers
        .get_mut(&number(2))
        .unwrap()
        .send(&frame(0), outbox, network.now);
    send_directly(
        peers.get_mut(&number(2)),
        &Control::Located(number(0), lure),
        outbox,
    );
    send_directly(
        peers.get_mut(&number(2)),
        &Control::Forward(number(0), SECRET),
        outbox,
    );
    send_directly(peers.get_mut(&number(2)), &Control::Locate(number(0)), outbox);
    send_directly(
        peers.get_mut(&number(2)),
        &Control::Forwarded(number(0), &stolen),
        outbox,
    );
    network.captured.clear();
    network.settle();
    assert_eq!(network.delivered, [(2, frame(1))]);
    assert!(network.captured.iter().all(|(to, _)| *to == 2));
    assert!(
        network.routers[2].peers[&number(0)]
            .path
            .hops()
            .all(|hop| hop != lure.into())
    );
}

#[test]
fn node_with_old_handshake_timestamps_reconnects_from_new_address() {
    let mut network = Network::new(&[]);
    let is_initiation = |(to, datagram): &&(usize, Vec<u8>)| *to == 0 && datagram[0] == 1;
    let (_, old) = network.captured.iter().find(is_initiation).unwrap().clone();
    // The restarted node never ticks, so its only initiation is one with a timestamp that node 0 has seen.
    (network.routers[1], network.addresses[1]) = (network.router(1), "192.0.2.99:99".parse().unwrap());
    network.routers[1].transmit(|_, _, _, _| ());
    for _ in 0..8 {
        network.inject(0, network.addresses[1], &old);
        network.now += ROUND;
        network.routers[0].tick(network.now);
        network.settle();
    }
    assert_eq!(network.route(0, 1), Some(Route::Direct(network.addresses[1])));
}

#[test]
fn frames_with_unsafe_offloads_are_dropped() {
    let mut network = Network::new(&[]);
    // The numbers are the segment size, and the start and offset of the checksum.
    for (numbers, is_safe) in [
        ([1400, 34, 16], true),
        ([1, 34, 16], false),
        ([1400, 34, 2], false),
        ([1400, 14, 16], false),
    ] {
        let offloads = [&[1, 1, 0, 0][..], &numbers.map(u16::to_ne_bytes).concat()].concat();
        network.routers[1].send(&[&offloads, &frame(2)[10..]].concat(), network.now);
        network.settle();
        assert_eq!(network.delivered.pop().is_some(), is_safe, "{numbers:?}");
    }
}

#[test]
fn handshake_flood_is_limited_per_address() {
    let Network {
        mut routers,
        captured,
        addresses,
        ..
    } = Network::new(&[]);
    let (_, initiation) = captured
        .iter()
        .find(|(to, datagram)| *to == 0 && datagram[0] == 1)
        .unwrap();
    // The total stays below `HANDSHAKE_RATE_LIMIT`, which depends on the real time.
    let mut accepted = |from: SocketAddr, sent| {
        (0..sent)
            .filter_map(|_| routers[0].identify(from.into(), initiation))
            .count()
    };
    assert_eq!(
        [
            accepted("203.0.113.66:1".parse().unwrap(), 50),
            accepted(addresses[1], 1)
        ],
        [32, 1]
    );
}
