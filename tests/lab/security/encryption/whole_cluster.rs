//! Tests `swarm update --encryption` by capturing and replaying the packets between nodes.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};

use crate::support::dns_client::vip;
use crate::support::encryption::{keys, tunnel_process};
use crate::support::harness::{Lab, RunningTask, TIMEOUT};
use crate::support::keep_alive::live;
use crate::support::nodes::on;
use crate::support::shop::{DEPLOY, PORT, RECIPES, Shop};
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{assert_no_failures, get, paced, post, timed, whoami_without_stall};
use crate::support::wire::{Packet, TUNNEL_PORT, VXLAN_PORT, capture};

const MARKER: &str = "/readable-marker";
/// A published UDP port of `web`, on which the test itself listens.
const INBOX: u16 = 9000;
/// Length of the load that shows that orders are readable without encryption.
const PLAINTEXT_LOAD: Duration = Duration::from_secs(1);
/// A time that exceeds the 180 seconds after which WireGuard rejects a session.
const LONGER_THAN_SESSION: Duration = Duration::from_secs(190);

/// A task `probe` on one node, and the tasks `web` and `vault` on another. Only `vault` is in an encrypted network.
struct Pair {
    lab: Lab,
    probe: RunningTask,
    web: RunningTask,
}

/// A way in which a request crosses from the first node of a [`Pair`] to the second.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Hop {
    Overlay,
    Published,
    PublishedVault,
}

const HOPS: [Hop; 3] = [Hop::Overlay, Hop::Published, Hop::PublishedVault];

impl Pair {
    fn deploy(lab: Lab, [near, far]: [u8; 2]) -> Self {
        lab.must("network create -d overlay app");
        lab.must("network create -d overlay -o encrypted safe");
        for (node, options) in [
            (near, "probe --network app"),
            (
                far,
                &format!("web --network app -p 8080:80 -p {INBOX}:{INBOX}/udp"),
            ),
            (far, "vault --network safe -p 8081:80"),
        ] {
            lab.must(&format!(
                "service create --constraint node.hostname==n{node} --name {options} mesh/whoami:1"
            ));
        }
        let [probe, web] = ["probe", "web"].map(|service| lab.running(service).remove(0));
        Self { lab, probe, web }
    }

    /// Runs `work` in the namespace of the hop's client, and passes it the address of the HTTP server.
    fn over<T: Send>(&self, hop: Hop, work: impl FnOnce(SocketAddrV4) -> T + Send) -> T {
        let Self { lab, probe, .. } = self;
        match hop {
            Hop::Overlay => {
                lab.inside_task(probe.node, &probe.id, || work(SocketAddrV4::new(vip("web"), 80)))
            }
            Hop::Published => lab.client(|| work(on(probe.node, 8080))),
            Hop::PublishedVault => lab.client(|| work(on(probe.node, 8081))),
        }
    }

    fn capture(&self, wanted: impl Fn(&Packet) -> bool + Sync, work: impl FnOnce()) -> Vec<Packet> {
        capture(&self.lab, &[self.web.node], wanted, work)
    }

    /// Returns the hops on which a request or its response, which repeats the path, is readable.
    fn readable_hops(&self) -> Vec<Hop> {
        let request = |hop| drop(self.over(hop, |to| get(to, MARKER)).unwrap());
        let is_readable = |hop: &Hop| {
            !self
                .capture(|it| it.contains(MARKER), || request(*hop))
                .is_empty()
        };
        HOPS.into_iter().filter(is_readable).collect()
    }

    /// Runs `work` while every hop carries new connections and a long connection. Asserts that none of them fails.
    fn under_load(&self, work: impl FnOnce()) {
        let stop = &AtomicBool::new(false);
        let request = |to| timed(whoami_without_stall, to);
        thread::scope(|scope| {
            let guard = StopOnDrop(stop);
            let loads =
                HOPS.map(|hop| scope.spawn(move || self.over(hop, |to| paced(30, stop, |_| request(to)))));
            let pause = Duration::from_millis(30);
            let long = HOPS.map(|hop| scope.spawn(move || self.over(hop, |to| live(to, pause, stop))));
            work();
            drop(guard);
            assert_no_failures(&loads.map(|load| load.join().unwrap()));
            for seen in long.map(|client| client.join().unwrap()) {
                assert!(
                    seen.answers > 0 && seen.failed.is_empty() && seen.ended.is_empty(),
                    "{seen:?}"
                );
            }
        });
    }

    /// Waits until `doctor` and `node ls` show a measured, direct path between n1 and n2.
    fn wait_shown(&self, encrypted: &str) {
        let format = r#"{{.Path}} {{.MTU}} {{.Encrypted}} {{ne .RoundTrip "-"}}"#;
        let line = format!("direct 1500 {encrypted} true\n");
        self.lab.wait(&format!("the path to be shown as {line:?}"), || {
            let doctor = self.lab.ctl(&["doctor", "--paths", "--format", format]);
            let listed = self
                .lab
                .ctl(&["node", "ls", "--filter", "role=worker", "--format", format])
                .ok();
            (doctor.code == 0 && doctor.stdout == line.repeat(2) && listed == line).then_some(())
        });
    }
}

#[test]
fn switch_loses_no_request_and_hides_all_traffic() {
    let pair = Pair::deploy(Lab::up("switch", 2), [1, 2]);
    let lab = &pair.lab;
    let bind = |port| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
    let inbox = lab.inside_task(2, &pair.web.id, || bind(INBOX));
    inbox.set_read_timeout(Some(TIMEOUT)).unwrap();
    let expect = |text: &str| {
        let mut buffer = [0; 64];
        let length = inbox.recv(&mut buffer).unwrap();
        assert_eq!(String::from_utf8_lossy(&buffer[..length]), text);
    };
    let senders = [Hop::Overlay, Hop::Published].map(|hop| pair.over(hop, |to| (bind(0), *to.ip())));
    let deliver = |text: &str| {
        for (socket, to) in &senders {
            socket.send_to(text.as_bytes(), (*to, INBOX)).unwrap();
            expect(text);
        }
    };

    pair.wait_shown("partly");
    pair.under_load(|| {
        assert_eq!(pair.readable_hops(), [Hop::Overlay, Hop::Published]);
        let forged = pair.capture(|it| it.contains("plaintext"), || deliver("plaintext"));
        assert_eq!(forged.len(), senders.len());
        for packet in &forged {
            packet.replay(lab);
            expect("plaintext");
        }

        lab.must("swarm update --encryption on");
        assert_eq!(pair.readable_hops(), []);
        let sealed = pair.capture(
            |it| it.is_udp_to(TUNNEL_PORT) && it.fits_mtu(),
            || deliver("ciphertext"),
        );
        assert!(sealed.len() >= senders.len());
        for packet in forged.iter().chain(&sealed) {
            packet.replay(lab);
        }
        deliver("no replayed datagram has arrived");
        pair.wait_shown("yes");
        assert!(
            lab.must("explain probe web:80")
                .contains("n1 reaches n2 (direct, encrypted)")
        );

        lab.must("swarm update --encryption off");
        assert_eq!(pair.readable_hops(), [Hop::Overlay, Hop::Published]);
    });
    for (target, hop) in [
        ("n1:8080", "(direct, not encrypted)"),
        ("n1:8081", "(direct, encrypted)"),
    ] {
        assert!(
            lab.must(&format!("explain 192.0.2.200 {target}")).contains(hop),
            "{target}"
        );
    }
}

/// Starts a lab whose nodes rotate their keys every ten seconds.
fn rotating(name: &str, nodes: &str) -> Lab {
    Lab::with_env(
        name,
        &["--nodes", nodes],
        &[("MESHD_OVERLAY_KEY_ROTATION", "10s")],
    )
}

fn wait_rotation(lab: &Lab, node: u8) {
    let before = keys(lab, node);
    lab.wait("the node to rotate its key", || {
        (keys(lab, node) != before).then_some(())
    });
}

/// Kills a node's encryption server, and waits for its successor.
fn restart_tunnel(lab: &Lab, node: u8) {
    let server = || tunnel_process(lab, node);
    let old = server().unwrap();
    kill(old, Signal::SIGKILL).unwrap();
    lab.wait("a new encryption server", || server().filter(|new| *new != old));
}

#[test]
#[ignore = "takes five minutes"]
fn example_stack_is_never_readable_between_nodes() {
    let lab = rotating("wiretap", "4");
    lab.ctl_on(4, &["swarm", "leave"]).ok();
    lab.must("node rm --force n4");
    let shop = Shop::deployed(lab, RECIPES);
    let (lab, nodes) = (&shop.lab, [1, 2, 3, 4]);
    // The name of an ordered item passes through HTTP, gRPC and the database's protocol.
    let is_readable = |packet: &Packet| ["HTTP/1.", "load 0-"].iter().any(|text| packet.contains(text));
    let order = || drop(shop.under_load(|| thread::sleep(PLAINTEXT_LOAD)));
    assert!(!capture(lab, &nodes, is_readable, order).is_empty());

    lab.must("swarm update --encryption on");
    let disturb = || {
        let token = lab.must("swarm join-token -q worker");
        lab.ctl_on(4, &["swarm", "join", "--token", token.trim(), "192.0.2.11:2377"])
            .ok();
        lab.wait("n4 to forward an order", || {
            lab.client(|| post(on(4, PORT), "/orders", "joined")).ok()
        });
        shop.run(&format!("RELEASE=2 {DEPLOY} {RECIPES} shop"));
        shop.wait_released("2");
        for node in nodes {
            restart_tunnel(lab, node);
            wait_rotation(lab, node);
        }
    };
    let (sealed, mut loads) = (AtomicUsize::new(0), Vec::new());
    let is_leak = |packet: &Packet| {
        sealed.fetch_add(packet.is_udp_to(TUNNEL_PORT).into(), Ordering::Relaxed);
        is_readable(packet) || packet.is_udp_to(VXLAN_PORT)
    };
    let leaks = capture(lab, &nodes, is_leak, || loads = shop.under_load(disturb));
    assert!(
        leaks.is_empty(),
        "{} plaintext packets, such as {:02x?}",
        leaks.len(),
        leaks[0]
    );
    println!("captured {sealed:?} tunnel datagrams");
    assert!(sealed.into_inner() > assert_no_failures(&loads));
}

#[test]
#[ignore = "takes four minutes"]
fn tunnels_outlast_key_rotation_without_managers() {
    let pair = Pair::deploy(rotating("orphans", "3"), [2, 3]);
    let lab = &pair.lab;
    lab.must("swarm update --encryption on");
    pair.under_load(|| {
        wait_rotation(lab, 2);
        lab.fault(&["crash", "n1"]);
        // The workers must complete a new handshake without the manager.
        thread::sleep(LONGER_THAN_SESSION);
        assert_eq!(pair.readable_hops(), []);
        lab.fault(&["start", "n1"]);
        for node in [2, 3, 2, 3] {
            wait_rotation(lab, node);
        }
    });
}
