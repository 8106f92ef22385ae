//! Fuzzes the eBPF programs with corrupted packets from tasks, uplinks and tunnels. The BPF verifier already ensures
//! memory safety, so the test only checks where the packets are delivered.

use std::time::{Duration, Instant};

use mesh_abi::addressing::{INGRESS_VNI, reply_mac, request_mac};
use mesh_abi::conntrack::{TCP, UDP};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::outcome::PASSED;
use crate::packet::{ACK, error, ping, syn, tcp, udp};
use crate::run::{Context, test_run};
use crate::world::{ANN_IF, At, BLUE, BOB, CID_IF, CLIENT, NODE, PEER, RIA, UPLINK, VIP, World, ip};

/// Returns the valid packets that the fuzzer mutates. Each is a tuple of the eBPF program to run, the index of the
/// receiving interface, and the frame.
fn seeds() -> Vec<(&'static str, u32, Vec<u8>)> {
    let of_task = [VIP, "10.0.1.11", "10.0.1.20", "9.9.9.9", "169.254.53.53"]
        .map(|to| (At::Task(ANN_IF), "10.0.1.10", to, [2; 6]));
    let of_others = [
        (At::Uplink, CLIENT, NODE, [2; 6]),
        (At::Tunnel(BLUE), "10.0.1.20", "10.0.1.11", [2; 6]),
        (At::Tunnel(INGRESS_VNI), CLIENT, PEER, request_mac(BOB)),
        (At::Tunnel(INGRESS_VNI), NODE, CLIENT, reply_mac(ip(NODE))),
    ];
    let packets = |(at, source, destination, dmac): (At, &str, &str, _)| {
        let (from, to) = (format!("{source}:53"), format!("{destination}:53"));
        let too_big = error(source, destination, 3, 4, 1300, &udp(&to, &from));
        [
            syn(&from, &to),
            tcp(&from, &to, ACK),
            udp(&from, &to),
            ping(source, destination),
            too_big,
        ]
        .map(|packet| at.frame(&packet.dmac(dmac)))
    };
    of_task.into_iter().chain(of_others).flat_map(packets).collect()
}

#[test]
fn fuzzed_packets_cannot_break_task_or_host_isolation() {
    let mut world = World::new();
    world.enable_egress();
    world.vip(&[BOB, RIA]);
    for protocol in [TCP, UDP] {
        world.publish(53, 53, protocol, &[BOB, RIA]);
    }
    let netns = world.loaded.netns.clone();
    let (loaded, mut random) = (&mut *world.loaded, StdRng::seed_from_u64(1));
    let until = Instant::now() + Duration::from_secs(mesh_tests::count(2, 120) as u64);
    let try_one = |(program, ifindex, mut frame): (&str, u32, Vec<u8>)| {
        loaded.clock.advance(Duration::from_millis(1));
        for _ in 0..random.random_range(1..4) {
            let place = random.random_range(14..frame.len());
            frame[place] ^= if random.random() {
                random.random()
            } else {
                1_u8 << random.random_range(0..8)
            };
        }
        frame.truncate(random.random_range(34..frame.len() * 8));
        let output = test_run(
            loaded.program(program),
            Context {
                ifindex,
                ..Context::default()
            },
            &frame,
        )
        .unwrap();
        assert!(
            output.result != PASSED || (ifindex == UPLINK && output.bytes == frame),
            "{frame:02x?}"
        );
        assert_ne!(output.cb[..2], [2, CID_IF], "{frame:02x?}");
        1
    };
    let all = seeds().into_iter().cycle().take_while(|_| Instant::now() < until);
    println!("{} packets", netns.run(|| all.map(try_one).sum::<u64>()).unwrap());
}
