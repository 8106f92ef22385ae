//! Tests that tasks which exhaust their DNS limits do not affect the example stack.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::thread;
use std::time::{Duration, Instant};

use mesh_lab::layout::Machine;

use crate::support::dns_client::{SERVER, addresses, encode, query};
use crate::support::dns_server::parse_question;
use crate::support::harness::{Lab, node_name};
use crate::support::processes::pid;
use crate::support::shop::{RECIPES, Shop};
use crate::support::tasks::inside;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::paced;

const A: u16 = 1;
const NXDOMAIN: u8 = 3;
const HOST_SERVER: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 53, 53, 53), 53);
/// Number of queries per second that the upstream resolver accepts for names that it does not ignore or resolve.
const UPSTREAM_RATE: u32 = 700;

/// The counters of the upstream resolver.
#[derive(Default)]
struct Upstream {
    resolved: AtomicU32,
    over_rate: AtomicU32,
}

/// Gives `node` an upstream resolver. It ignores the names `flood*`, returns a new address for each query for `found*`,
/// and answers NXDOMAIN for all others.
fn start_upstream(lab: &Lab, node: u8) -> Arc<Upstream> {
    let socket = lab.inside(Machine::Node(node_name(node)), || {
        UdpSocket::bind((Ipv4Addr::LOCALHOST, 53)).unwrap()
    });
    let upstream = Arc::<Upstream>::default();
    let counters = Arc::clone(&upstream);
    thread::spawn(move || {
        let (mut packet, mut second, mut accepted) = ([0; 1500], Instant::now(), 0);
        while let Ok((_, from)) = socket.recv_from(&mut packet) {
            let (name, end) = parse_question(&packet);
            let reply = |code: u8, record: &[u8]| {
                let flags = [0x81, 0x80 | code, 0, 1, 0, u8::from(code == 0), 0, 0, 0, 0];
                socket
                    .send_to(&[&packet[..2], &flags, &packet[12..end], record].concat(), from)
                    .unwrap();
            };
            if second.elapsed() >= Duration::from_secs(1) {
                (second, accepted) = (Instant::now(), 0);
            }
            if name.starts_with("found") {
                let [.., high, low] = counters.resolved.fetch_add(1, Relaxed).to_be_bytes();
                reply(0, &[0xc0, 12, 0, 1, 0, 1, 0, 0, 14, 16, 0, 4, 11, 0, high, low]);
            } else if !name.starts_with("flood") {
                accepted += 1;
                if accepted <= UPSTREAM_RATE {
                    reply(NXDOMAIN, &[]);
                } else {
                    counters.over_rate.fetch_add(1, Relaxed);
                }
            }
        }
    });
    std::fs::write(lab.disk(node).join("resolv.conf"), "nameserver 127.0.0.1\n").unwrap();
    upstream
}

/// Sends 1,500 queries per second to `server` until `stop` is set. Each name is new and starts with `prefix`.
fn send_names(server: (Ipv4Addr, u16), prefix: &str, stop: &AtomicBool) {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
    paced(30, stop, |turn| {
        for number in 0..50 {
            socket
                .send_to(
                    &encode(&format!("{prefix}{turn}-{number}.example.com"), A),
                    server,
                )
                .unwrap();
        }
        Ok(Duration::ZERO)
    });
}

/// Takes all TCP connections of the task. Then sends bursts of unanswered queries and large datagrams until `stop` is
/// set. Each burst has 3 MB, but needs little CPU time.
fn flood(stop: &AtomicBool) {
    let _held: Vec<_> = (0..270).map(|_| TcpStream::connect(SERVER)).collect();
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
    paced(4, stop, |turn| {
        for number in 0..100 {
            socket
                .send_to(&encode(&format!("flood{turn}-{number}.example.com"), A), SERVER)
                .unwrap();
        }
        for _ in 0..2_500 {
            socket.send_to(&[0; 1_200], SERVER).unwrap();
        }
        Ok(Duration::ZERO)
    });
}

/// Asserts that one query over UDP and one over TCP get the upstream resolver's answer, without a retry.
fn assert_answered(name: &str) {
    assert_eq!(query(name, A).0, NXDOMAIN, "{name} over UDP");
    let question = encode(name, A);
    let mut stream = TcpStream::connect(SERVER).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    stream
        .write_all(&u16::try_from(question.len()).unwrap().to_be_bytes())
        .unwrap();
    stream.write_all(&question).unwrap();
    let mut head = [0_u8; 6];
    stream.read_exact(&mut head).unwrap();
    assert_eq!(head[5] & 0x0f, NXDOMAIN, "{name} over TCP");
}

/// Runs `check` while `flood` runs in another thread.
fn during(flood: impl FnOnce(&AtomicBool) + Send, check: impl FnOnce()) {
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop_guard = StopOnDrop(&ended);
        scope.spawn(|| flood(&ended));
        check();
    });
}

#[test]
#[ignore = "deploys the example stack"]
fn example_stack_loses_no_dns_answer_during_flood() {
    let shop = Shop::deployed(Lab::up("dnsflood", 3), RECIPES);
    let lab = &shop.lab;
    let neighbour = lab.running("shop_app").remove(0);
    let upstream = start_upstream(lab, neighbour.node);
    let node = node_name(neighbour.node);
    let [noisy, hasty, crawler] = ["noisy", "hasty", "crawler"].map(|name| {
        let options = format!("--label mesh.egress=*.example.com --constraint node.hostname=={node}");
        lab.must(&format!("service create --name {name} {options} mesh/whoami:1"));
        lab.running(name).remove(0)
    });
    let wait_for_answer = |task: &str| {
        lab.wait("an answer from the upstream resolver", || {
            (lab.inside_task(neighbour.node, task, || query("www.example.com", A))
                .0
                == NXDOMAIN)
                .then_some(())
        });
    };
    wait_for_answer(&neighbour.id);
    let server = format!("/proc/{}", pid(lab, neighbour.node, "dns").unwrap());
    let set_nice = |nice: i8| {
        let script = format!("renice -n {nice} -p $(ls task); [ ! -e autogroup ] || echo {nice} >autogroup");
        lab.shell(&server, &script).ok();
    };

    let ask = |count: u32| {
        for number in 0..count {
            inside(lab, &neighbour, || {
                assert_answered(&format!("n{number}.example.com"));
            });
            thread::sleep(Duration::from_millis(20));
        }
    };
    let cached = || inside(lab, &neighbour, || addresses("found.example.com"));
    let loads = shop.under_load(|| {
        during(|stop| inside(lab, &noisy, || flood(stop)), || ask(300));
        // An unoptimised server needs more than its fair share of a busy machine to exceed `UPSTREAM_RATE`.
        set_nice(-15);
        during(
            |stop| inside(lab, &hasty, || send_names(SERVER, "missing", stop)),
            || {
                lab.wait("the upstream resolver to be overloaded and to recover", || {
                    let before = upstream.over_rate.load(Relaxed);
                    ask(100);
                    (before > 0 && upstream.over_rate.load(Relaxed) == before).then_some(())
                });
            },
        );
        set_nice(0);
        // Fill the cache, the addresses of `mesh.egress`, the external names of the service map and the query log.
        let before = cached();
        during(
            |stop| inside(lab, &crawler, || send_names(SERVER, "found", stop)),
            || {
                let watch = format!(
                    "timeout 5 meshctl -H unix://{} dns watch",
                    lab.socket(neighbour.node).display()
                );
                let watched = thread::scope(|scope| {
                    let watching = scope.spawn(|| lab.shell("/", &watch).stdout);
                    while !watching.is_finished() || upstream.resolved.load(Relaxed) < 6000 {
                        ask(10);
                    }
                    watching.join().unwrap()
                });
                assert!(
                    watched.contains("n1.example.com"),
                    "the query log should show the neighbour"
                );
            },
        );
        assert_eq!(
            (before.len(), cached()),
            (1, before),
            "the neighbour's answer should stay cached"
        );
        during(
            |stop| lab.inside(Machine::Node(node), || send_names(HOST_SERVER, "host", stop)),
            || ask(100),
        );
    });
    shop.assert_stored(&loads);

    let findings = lab.ctl(&["doctor"]).stdout;
    for (task, service) in [(&noisy, "noisy"), (&hasty, "hasty")] {
        let finding = format!("task {} of service {service} exceeded its DNS", task.id);
        assert!(findings.contains(&finding), "{findings}");
        wait_for_answer(&task.id);
    }
    assert!(!findings.contains("of service shop_"), "{findings}");
}
