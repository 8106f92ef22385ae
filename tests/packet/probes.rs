//! Probes between nodes.

use mesh_abi::map;
use mesh_abi::probe::ProbedPeer;

use crate::packet::udp;
use crate::world::{PEER, UPLINK, World, ip};

const TOKEN: [u8; 8] = *b"a secret";

#[test]
fn a_peers_probe_is_sent_back_whatever_a_stranger_sent_in_its_name() {
    let mut world = World::new();
    let (there, here) = ("192.0.2.12:40000", "192.0.2.11:7946");
    world.uplink(&udp(there, here).payload(&[0; 40])).passed();
    world.uplink(&udp(there, here).payload(&TOKEN)).leaves_by(UPLINK, udp(here, there).payload(&TOKEN));
}

#[test]
fn probes_of_strangers_and_to_others_are_the_hosts() {
    let mut world = World::new();
    world.uplink(&udp("192.0.2.66:40000", "192.0.2.11:7946").payload(&TOKEN)).passed();
    world.uplink(&udp("192.0.2.12:40000", "192.0.2.255:7946").payload(&TOKEN)).passed();
}

#[test]
fn an_answer_counts_with_its_token_alone_and_is_never_answered() {
    let mut world = World::new();
    world.put(map::PROBED_PEERS, ip(PEER), ProbedPeer { token: u64::from_ne_bytes(TOKEN), answers: 0 });
    for (token, answers) in [(*b"a guess!", 0), (TOKEN, 1)] {
        let answer = udp("192.0.2.12:7946", "192.0.2.11:7946").payload(&token);
        assert_eq!(world.uplink(&answer).output.result, 2);
        assert_eq!(world.get::<_, ProbedPeer>(map::PROBED_PEERS, &ip(PEER)).unwrap().answers, answers);
    }
}
