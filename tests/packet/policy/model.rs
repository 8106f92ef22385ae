//! Compares the verdicts for random rules with a reference model.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

/// A policy rule in the test's reference model, which shares no code with the real implementation.
struct ModelRule {
    name: &'static str,
    is_prefix: bool,
    ports: Option<(u16, u16, bool)>,
}

impl ModelRule {
    fn random(random: &mut StdRng) -> Self {
        let (name, is_prefix) = (*SERVICES.choose(random).unwrap(), random.random_bool(0.3));
        let name = if is_prefix {
            &name[..random.random_range(0..=name.len())]
        } else {
            name
        };
        let [one, other] = [(); 2].map(|()| *PORTS.choose(random).unwrap());
        let range = if random.random_bool(0.5) {
            (one, one)
        } else {
            (one.min(other), one.max(other))
        };
        Self {
            name,
            is_prefix,
            ports: random
                .random_bool(0.85)
                .then_some((range.0, range.1, random.random_bool(0.4))),
        }
    }

    fn text(&self) -> String {
        let ports = self
            .ports
            .map(|(first, last, udp)| format!(":{first}-{last}/{}", if udp { "udp" } else { "tcp" }));
        format!(
            "/{}{}{}",
            self.name,
            if self.is_prefix { "*" } else { "" },
            ports.unwrap_or_default()
        )
    }

    fn allows(&self, caller: &str, port: u16, udp: bool) -> bool {
        (caller == self.name || (self.is_prefix && caller.starts_with(self.name)))
            && self
                .ports
                .is_none_or(|range| range.2 == udp && (range.0..=range.1).contains(&port))
    }
}

const LONGEST: &str = "a12345678901234567890123456789012345678901234567890123456789012";
const SERVICES: [&str; 9] = [
    "a", "app", "app2", "shop_db", "shop_db2", "shop_web", "Shop_web", "z", LONGEST,
];
const PORTS: [u16; 7] = [1, 79, 80, 81, 255, 256, 65_535];

/// Sends TCP and UDP packets to each of `PORTS` on the task `BOB`: directly, through the VIP and through the tunnel.
/// Asserts that each verdict equals `model(port, is_udp)`. Returns the numbers of denied and allowed packets.
/// `source_port` is incremented for each packet.
fn probe(world: &World, source_port: &mut u16, model: impl Fn(u16, bool) -> bool) -> [usize; 2] {
    let paths = [
        (At::Task(ANN_IF), ANN, "10.0.1.10", "10.0.1.11"),
        (At::Task(ANN_IF), ANN, "10.0.1.10", "10.0.1.100"),
        (At::Tunnel(BLUE), RIA, "10.0.1.20", "10.0.1.11"),
    ];
    let mut counts = [0; 2];
    for (at, caller, from, to) in paths {
        for (port, is_udp) in PORTS.into_iter().flat_map(|port| [(port, false), (port, true)]) {
            *source_port = source_port.checked_add(1).unwrap_or(1);
            let (from, to) = (format!("{from}:{source_port}"), format!("{to}:{port}"));
            let packet = if is_udp { udp(&from, &to) } else { syn(&from, &to) };
            let (name, ifindex, frame) = at.frame(&packet.smac(task_mac(caller)));
            let output = test_run(
                world.loaded.program(name),
                Context {
                    ifindex,
                    ..Context::default()
                },
                &frame,
            );
            let arrives = output.unwrap().cb[..2] == [2, BOB_IF];
            let connection = Connection {
                endpoint: BOB,
                counterpart: Counterpart::Caller(caller),
                port,
                udp: is_udp,
            };
            let expected = model(port, is_udp);
            assert_eq!(
                [arrives, explained(world, &connection)],
                [expected; 2],
                "{from} to {to}, UDP: {is_udp}"
            );
            counts[usize::from(expected)] += 1;
        }
    }
    counts
}

/// Opens both connections of each proxied port, with the same addresses and ports in two networks. Asserts that the
/// verdicts for `ANN` and `DAN` equal `model(port)`.
fn probe_proxied(world: &World, source_port: u16, model: impl Fn(u16) -> [bool; 2]) {
    let networks = [(ANN, BOB, [ANN_IF, BOB_IF]), (DAN, CID, [DAN_IF, CID_IF])];
    for port in PORTS {
        for ((caller, endpoint, interfaces), expected) in networks.into_iter().zip(model(port)) {
            let connection = Connection {
                endpoint,
                counterpart: Counterpart::Caller(caller),
                port,
                udp: false,
            };
            let found = (
                world.proxied_legs(interfaces, source_port, port),
                explained(world, &connection),
            );
            assert_eq!(found, ([expected; 2], expected), "{connection:?}");
        }
    }
}

#[test]
fn random_rules_give_expected_verdicts_for_packets_and_explain() {
    let (mut world, mut random) = (guarded(&[]), StdRng::seed_from_u64(29));
    let (mut counts, mut source_port) = ([0; 2], 0);
    let _listener = world.start_proxy();
    while counts[0] + counts[1] < 100_000 {
        for (id, target) in (1..).zip(SERVICES) {
            let rules: Vec<_> = (0..random.random_range(0..12))
                .map(|_| ModelRule::random(&mut random))
                .collect();
            let text = if rules.is_empty() {
                "none".to_owned()
            } else {
                rules.iter().map(ModelRule::text).collect::<Vec<_>>().join(",")
            };
            let has_label = random.random_bool(0.9);
            world.guard(
                BOB,
                &policy_of(
                    id,
                    target,
                    &[(if has_label {
                        (Label::Allow, &text)
                    } else {
                        (Label::Egress, "none")
                    })],
                ),
            );
            world.set_service(CID, target, id);
            world.steer(BOB, &PORTS);
            world.steer(CID, &PORTS);
            for (caller, twin) in SERVICES.into_iter().zip(SERVICES.into_iter().rev()) {
                world.set_service(DAN, twin, 0);
                world.set_service(ANN, caller, 0);
                world.set_service(RIA, caller, 0);
                let model = |caller, port, udp| {
                    !has_label || caller == target || rules.iter().any(|rule| rule.allows(caller, port, udp))
                };
                let run = || {
                    stay_on_one_cpu();
                    println!("{caller} to {target}: {text}");
                    probe_proxied(&world, source_port, |port| {
                        [caller, twin].map(|it| model(it, port, false))
                    });
                    let counterpart = Counterpart::service(caller);
                    let idle = Connection {
                        endpoint: BOB,
                        counterpart,
                        port: 80,
                        udp: false,
                    };
                    assert_eq!(
                        explained(&world, &idle),
                        model(caller, 80, false),
                        "without an endpoint"
                    );
                    probe(&world, &mut source_port, |port, udp| model(caller, port, udp))
                };
                let [denied, allowed] = world.loaded.netns.clone().run(run).unwrap();
                counts = [counts[0] + denied, counts[1] + allowed];
            }
        }
    }
    assert!(counts.iter().all(|count| *count > 20_000), "{counts:?}");
}
