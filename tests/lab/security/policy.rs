//! Tests network policy in a cluster: the commands, real traffic, task starts, revocation and DNS names.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use mesh_lab::layout::CLIENT_ADDRESS;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use socket2::SockRef;

use crate::support::cli::Background;
use crate::support::dns_client::addresses;
use crate::support::dns_server::start_changing_resolver;
use crate::support::harness::{Lab, RunningTask, count};
use crate::support::metrics::{self, drops};
use crate::support::nodes::on;
use crate::support::policy::is_served;
use crate::support::tasks::{address, inside, lab_with_network, start};
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{IO_TIMEOUT, assert_no_failures, get, load, whoami, whoami_udp};

fn calls(lab: &Lab, task: &RunningTask, name: &str) -> bool {
    inside(lab, task, || {
        is_served(whoami(SocketAddrV4::new(addresses(name)[0], 80)))
    })
}

/// Runs `meshctl explain`, and returns the last check that it prints and any suggested fix, with whitespace collapsed.
fn explain(lab: &Lab, source: &str, target: &str) -> String {
    let output = lab.ctl(&["explain", source, target]);
    let last = output
        .stdout
        .find("FAILED")
        .or_else(|| output.stdout.rfind("ok  "))
        .unwrap_or_else(|| panic!("{output:?}"));
    assert_eq!(
        output.code,
        i32::from(output.stdout.contains("FAILED")),
        "{output:?}"
    );
    output.stdout[last..]
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
}

const STACK: &str = "
services:
  db:
    image: mesh/whoami:1
    networks: [net]
    ports: ['8080:80']
    deploy:
      labels: {mesh.allow: 'app:80', mesh.clients: '198.51.100.0/24'}
      placement: {constraints: [node.hostname==n2]}
  app: {image: mesh/whoami:1, networks: [net], deploy: {placement: {constraints: [node.hostname==n1]}}}
networks: {net: {external: true}}
";

#[test]
fn operator_can_find_and_fix_denials() {
    let (lab, dir) = (lab_with_network("policy"), tempfile::tempdir().unwrap());
    std::fs::write(dir.path().join("compose.yaml"), STACK).unwrap();
    let deployed = lab.shell(
        &dir,
        "meshctl stack deploy -q --detach=false -c compose.yaml shop",
    );
    assert!(
        deployed.code == 0 && !deployed.stderr.contains("does not exist"),
        "{deployed:?}"
    );
    let (app, other) = (lab.running("shop_app").remove(0), start(&lab, "other", 1, ""));
    lab.wait_converged();
    assert!(calls(&lab, &app, "shop_db"));
    assert_eq!(
        explain(&lab, "shop_app", "db:80"),
        "ok listener every backend listens on port 80"
    );

    let watch = Background::start(&lab, &["flow", "watch", "--local", "-f", "service=other"]);
    lab.wait("the denial to be reported", || {
        assert!(!calls(&lab, &other, "shop_db"));
        watch
            .output_containing("(shop_db): not allowed by mesh.allow")
            .filter(|text| text.contains("(other.1) ->"))
    });
    lab.wait("the warning about a flood", || {
        assert!((0..30).all(|_| !calls(&lab, &other, "shop_db")));
        watch.output_containing("dropped in a flood")
    });
    let rules = lab.must("policy ls --filter label=mesh.allow --format {{.Rule}}={{.Action}}={{.Count}}");
    assert!(
        rules.starts_with("/shop_app:80=allow=1\n(other)=deny=") && !rules.ends_with("=0\n"),
        "{rules}"
    );
    let scraped = lab.client(|| get(on(2, metrics::PORT), "/metrics")).unwrap();
    let series = r#"mesh_policy_violations_total{service="shop_db",label="mesh.allow",action="deny",enforcer="dataplane"}"#;
    assert!(metrics::value(&scraped, series) >= Some(1.0), "{scraped}");

    // An external client that `mesh.clients` does not list must not reach the published port.
    let published = SocketAddr::from(on(1, 8080));
    assert!(
        lab.client(|| TcpStream::connect_timeout(&published, Duration::from_millis(200)))
            .is_err()
    );
    assert!(drops(&lab, 1, "policy-clients") > 0);
    for (source, target) in [("other", "shop_db:80"), ("192.0.2.200", "shop_db:8080")] {
        let found = explain(&lab, source, target);
        lab.must(
            found
                .split_once("fix: meshctl ")
                .unwrap_or_else(|| panic!("{found}"))
                .1,
        );
        lab.wait_converged();
    }
    assert!(calls(&lab, &other, "shop_db") && is_served(lab.client(|| whoami(on(1, 8080)))));
    lab.must("service update --allow-client-add 192.0.2.0/24 --allow-from-rm /other shop_db");
    lab.wait_converged();
    for (name, task) in [("other", &other), ("near", &start(&lab, "near", 2, ""))] {
        for port in [on(1, 8080), on(2, 8080)] {
            assert!(
                !inside(&lab, task, || is_served(whoami(port))),
                "{name} to {port}"
            );
            assert!(explain(&lab, name, &port.to_string()).starts_with("FAILED policy mesh.allow"));
        }
    }
    let rollback = lab.ctl(&["service", "rollback", "-d", "shop_db"]);
    assert!(
        rollback
            .stderr
            .contains("the rollback keeps mesh.clients=\"198.51.100.0/24, 192.0.2.200:80, 192"),
        "{rollback:?}"
    );
}

#[test]
#[ignore = "slow"]
fn explain_reports_first_failed_check() {
    let lab = lab_with_network("obstacle");
    start(&lab, "app", 1, "");
    start(&lab, "web", 2, "");
    lab.must("service create -q --name idle --network net --replicas 0 mesh/whoami:1");
    lab.must("service create -q --name alone --allow-egress 192.0.2.200:80 mesh/whoami:1");
    lab.must("swarm update --block-metadata");
    lab.wait_converged();
    let vip = inside(&lab, &lab.running("app")[0], || addresses("web")[0]);
    for (source, target, expected) in [
        (
            "alone",
            "web:80",
            "FAILED dns alone shares no network with web fix: meshctl service update --network-add net alone",
        ),
        (
            "alone",
            &format!("{vip}:80"),
            "FAILED network alone shares no network with web",
        ),
        (
            "alone",
            "192.0.2.200:80",
            "ok policy mesh.egress of alone has the rule 192.0.2.200:80",
        ),
        (
            "alone",
            "192.0.2.200:81",
            "FAILED policy mesh.egress of alone does not allow 192.0.2.200:81",
        ),
        (
            "app",
            "169.254.169.254:80",
            "FAILED policy the cluster blocks the metadata address",
        ),
        (
            "alone",
            "wbe:80",
            "FAILED dns no service in the networks of alone has the name wbe",
        ),
        (
            &address(&lab.running("app")[0]).to_string(),
            "web:80",
            "ok listener",
        ),
        (
            "app",
            "idle:80",
            "FAILED backends idle has no running, healthy task",
        ),
        ("app.1", "web:81/udp", "FAILED listener web.1."),
        (
            "192.0.2.200",
            "web:80",
            "FAILED network web does not publish port 80",
        ),
    ] {
        let found = explain(&lab, source, target);
        assert!(found.starts_with(expected), "{source} to {target}: {found}");
    }
    let filter = "nft 'add table ip test; add chain ip test in { type filter hook input priority 0; }; \
                  add rule ip test in udp dport 4789 drop'";
    lab.lab(&["exec", "n2", "--", "sh", "-c", filter]).ok();
    let degraded = lab.ctl(&["explain", "app", "web:80"]);
    assert!(
        degraded.code == 1 && degraded.stdout.contains("n1 to n2: no response on 4789/udp"),
        "{degraded:?}"
    );
    lab.fault(&["partition", "n1", "n2"]);
    lab.wait_node_status(2, "down");
    assert!(explain(&lab, "app", "web:80").starts_with("FAILED backends web has no running"));
}

#[test]
fn default_policy_is_enforced_without_meshd_and_on_stopping_tasks() {
    let lab = lab_with_network("default");
    let (app, web) = (
        start(&lab, "app", 1, ""),
        start(
            &lab,
            "web",
            2,
            "-e WHOAMI_SHUTDOWN_DELAY=5m --stop-grace-period 5m",
        ),
    );
    for (mode, served) in [("audit", true), ("allow", true), ("deny", false)] {
        lab.must(&format!("swarm update --policy {mode}"));
        lab.wait_converged();
        assert_eq!(calls(&lab, &app, "web"), served, "{mode}");
        let rules = lab.must("policy ls --filter service=web --format {{.Action}}={{.Count}}");
        assert!(
            rules.starts_with(mode) && !rules.contains("=0") || (mode, &*rules) == ("allow", ""),
            "{rules}"
        );
    }
    assert!(
        calls(&lab, &web, "web"),
        "the tasks of one service may always connect to each other"
    );
    for node in ["n1", "n2"] {
        lab.fault(&["kill", node]);
    }
    assert!(!calls(&lab, &app, "web"));
    for node in ["n2", "n1"] {
        lab.fault(&["start", node]);
    }
    lab.wait_state(2, "active");
    lab.must("service rm web");
    lab.wait_converged();
    let before = drops(&lab, 2, "policy-allow");
    let target = SocketAddrV4::new(address(&web), 80);
    let deadline = Instant::now() + Duration::from_secs(1);
    while Instant::now() < deadline {
        assert!(inside(&lab, &app, || whoami_udp(target)).is_err());
    }
    assert!(
        drops(&lab, 2, "policy-allow") > before,
        "the stopping task should have rejected the requests"
    );
}

#[test]
#[ignore = "slow"]
fn random_rules_give_expected_verdicts_in_traffic_and_explain() {
    const NAMES: [&str; 9] = ["a", "a1", "a2", "b", "b1", "b2", "c", "c1", "c2"];
    /// The port suffixes for the random rules, each with whether it matches 80/tcp and whether it matches 80/udp.
    const PORTS: [(&str, [bool; 2]); 5] = [
        ("", [true; 2]),
        (":80", [true, false]),
        (":70-80/udp", [false, true]),
        (":81-90", [false; 2]),
        (":79/udp", [false; 2]),
    ];
    let (lab, mut random) = (lab_with_network("model"), StdRng::seed_from_u64(29));
    let options = |name: &str| {
        if name.ends_with('1') {
            "--protocol 80/http"
        } else {
            ""
        }
    };
    let tasks: Vec<_> = [1, 2]
        .into_iter()
        .cycle()
        .zip(NAMES)
        .map(|(node, name)| start(&lab, name, node, options(name)))
        .collect();
    for task in &tasks[..2] {
        lab.wait("a connection to the request proxy", || {
            assert!(calls(&lab, task, "a1"));
            let flows = lab.ctl_on(task.node, &["flow", "ls", "--local"]).ok();
            flows.contains("proxy").then_some(())
        });
    }
    let mut counts = [0; 2];
    while counts[0] + counts[1] < count(100, 2_000) {
        let mut rule = || {
            (
                *NAMES.choose(&mut random).unwrap(),
                random.random_bool(0.3),
                *PORTS.choose(&mut random).unwrap(),
            )
        };
        let rules = NAMES.map(|_| [(); 4].map(|()| rule()));
        for (name, rules) in NAMES.iter().zip(&rules) {
            let texts = rules.map(|(name, is_prefix, (ports, _))| {
                format!("{name}{}{ports}", if is_prefix { "*" } else { "" })
            });
            lab.must(&format!(
                "service update -d --label-add mesh.allow={} {name}",
                texts.join(",")
            ));
        }
        lab.wait_converged();
        let pairs = (0..9).flat_map(|from| (0..9).map(move |to| (from, to)));
        for (from, to) in pairs.step_by(count(3, 1)) {
            let (caller, vip) = (
                NAMES[from],
                inside(&lab, &tasks[from], || addresses(NAMES[to])[0]),
            );
            for (host, udp) in [vip, address(&tasks[to])]
                .into_iter()
                .flat_map(|host| [(host, false), (host, true)])
            {
                let matches = |(name, is_prefix, (_, covers)): &(&str, bool, (&str, [bool; 2]))| {
                    (caller == *name || *is_prefix && caller.starts_with(name)) && covers[usize::from(udp)]
                };
                let expected = from == to || rules[to].iter().any(matches);
                let send = if udp { whoami_udp } else { whoami };
                let served = inside(&lab, &tasks[from], || {
                    is_served(send(SocketAddrV4::new(host, 80)))
                });
                let found = explain(
                    &lab,
                    caller,
                    &format!("{host}:80/{}", if udp { "udp" } else { "tcp" }),
                );
                assert_eq!(
                    served, expected,
                    "{caller} to {host}, UDP: {udp}, rules: {:?}",
                    rules[to]
                );
                assert!(
                    found.starts_with(if expected { "ok listener" } else { "FAILED policy" }),
                    "{found}"
                );
                counts[usize::from(expected)] += 1;
            }
        }
    }
    println!("denied and allowed: {counts:?}");
    assert!(counts.iter().all(|count| *count >= 20), "{counts:?}");
}

#[test]
fn policy_applies_from_first_packet_of_new_task() {
    const REPLICAS: usize = 5;
    let lab = lab_with_network("starts");
    let (db, intruder) = (
        start(&lab, "db", 1, "--allow-from good*"),
        start(&lab, "intruder", 2, ""),
    );
    let bind = || {
        UdpSocket::bind("0.0.0.0:9")
            .and_then(|socket| socket.set_nonblocking(true).map(|()| socket))
            .unwrap()
    };
    let [in_db, outside, spray] = [
        inside(&lab, &db, bind),
        lab.client(bind),
        inside(&lab, &intruder, bind),
    ];
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _guard = StopOnDrop(&stop);
        // Keep sending datagrams from `intruder` to every address in the subnet. If a new `server` task were
        // unprotected even briefly, it would reply, and the check at the end would fail.
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                for host in (2..63).map(|last| Ipv4Addr::new(10, 9, 0, last)) {
                    spray.send_to(b"hello", (host, 8)).unwrap();
                }
                thread::sleep(Duration::from_millis(5));
            }
        });
        for round in 0..count(2, 500 / 4 / REPLICAS) {
            let services = [
                (
                    "good",
                    "mesh/whoami:1 get --timeout 1m http://db/".to_owned(),
                    "complete",
                ),
                (
                    "bad",
                    "mesh/whoami:1 get --udp --timeout 200ms db:9".to_owned(),
                    "failed",
                ),
                (
                    "leak",
                    format!("--allow-egress none mesh/whoami:1 get --udp --timeout 200ms {CLIENT_ADDRESS}:9"),
                    "failed",
                ),
                (
                    "server",
                    "--allow-from none mesh/whoami:1 --udp-port 8".to_owned(),
                    "running",
                ),
            ];
            let common = format!("--network net --replicas {REPLICAS} --restart-condition none");
            for (name, rest, _) in &services {
                lab.must(&format!("service create -d --name {name}{round} {common} {rest}"));
            }
            for (name, _, state) in &services {
                let states = lab.wait("the tasks to run", || {
                    let states = lab
                        .must(&format!(
                            "service ps {name}{round} --format {{{{.CurrentState}}}}"
                        ))
                        .to_lowercase();
                    let has_ended = |line: &&str| {
                        ["complete", "failed", state]
                            .iter()
                            .any(|end| line.starts_with(end))
                    };
                    (states.lines().filter(has_ended).count() == REPLICAS).then_some(states)
                });
                assert!(
                    states.lines().all(|line| line.starts_with(state)),
                    "{}",
                    lab.must(&format!("service logs {name}{round}"))
                );
            }
            lab.must(&format!(
                "service rm good{round} bad{round} leak{round} server{round}"
            ));
        }
    });
    for socket in [in_db, outside, spray] {
        assert_eq!(
            socket.recv_from(&mut [0; 512]).map_err(|error| error.kind()),
            Err(ErrorKind::WouldBlock)
        );
    }
    assert!(drops(&lab, 1, "policy-egress") + drops(&lab, 2, "policy-egress") >= 2 * REPLICAS as u64);
}

#[test]
fn revoking_access_resets_only_affected_connections() {
    mesh_tests::raise_descriptor_limit().unwrap();
    let lab = lab_with_network("revoke");
    let db = start(
        &lab,
        "db",
        2,
        "--allow-from near,far,friend --update-order start-first",
    );
    let (callers, friend) = (
        [start(&lab, "near", 2, ""), start(&lab, "far", 1, "")],
        start(&lab, "friend", 1, ""),
    );
    let (listener, server) = inside(&lab, &db, || {
        (
            TcpListener::bind("0.0.0.0:9").unwrap(),
            UdpSocket::bind("0.0.0.0:9").unwrap(),
        )
    });
    lab.wait_converged();
    let vip = inside(&lab, &friend, || addresses("db")[0]);
    let connect = || {
        [
            TcpStream::connect((vip, 9)).unwrap(),
            listener.accept().unwrap().0,
        ]
    };
    let open = |_| (connect(), UdpSocket::bind("0.0.0.0:0").unwrap());
    let open_all = |task| {
        inside(&lab, task, || {
            (0..count(50, 5_000 / 4)).map(open).collect::<Vec<_>>()
        })
    };
    let (idle, busy): (Vec<_>, Vec<_>) = callers.iter().flat_map(open_all).unzip();
    let [mut kept, mut kept_server] = inside(&lab, &friend, connect);
    kept_server.set_read_timeout(Some(IO_TIMEOUT)).unwrap();

    let (stop, last_datagram) = (AtomicBool::new(false), Mutex::new(None));
    let requests = thread::scope(|scope| {
        let guard = StopOnDrop(&stop);
        let requests =
            scope.spawn(|| inside(&lab, &friend, || load(&[SocketAddrV4::new(vip, 80)], 200, &stop)));
        server.set_nonblocking(true).unwrap();
        scope.spawn(|| {
            for socket in busy.iter().cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
                socket.send_to(b"data", (vip, 9)).unwrap();
                while let Ok((_, from)) = server.recv_from(&mut [0; 8]) {
                    *last_datagram.lock().unwrap() = Some(Instant::now());
                    server.send_to(b"reply", from).unwrap();
                }
                thread::sleep(Duration::from_micros(100));
            }
        });
        lab.wait("datagrams to arrive", || *last_datagram.lock().unwrap());
        for rules in [
            "near,far,friend:1-100",
            "n*,f*:9,f*:80,f*:9/udp",
            "near,far,friend",
        ] {
            lab.must(&format!("service update --label-add mesh.allow={rules} db"));
        }
        lab.must("service update -d --allow-from-rm near --allow-from-rm far db");
        let replied = Instant::now();
        lab.wait_converged();
        println!("the TCP writes start {:?} after the reply", replied.elapsed());
        for (index, ends) in idle.iter().enumerate() {
            let [mut from, mut to] = [&ends[index % 2], &ends[1 - index % 2]];
            from.write_all(b"x").unwrap();
            from.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
            assert_eq!(
                from.read(&mut [0]).unwrap_err().kind(),
                ErrorKind::ConnectionReset
            );
            to.set_nonblocking(true).unwrap();
            assert_eq!(to.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
        }
        let wait_for_denials = || {
            let wanted = drops(&lab, 2, "policy-allow") + busy.len() as u64;
            lab.wait("every socket to be denied", || {
                (drops(&lab, 2, "policy-allow") > wanted).then_some(())
            });
            last_datagram.lock().unwrap().unwrap()
        };
        let last = wait_for_denials();
        assert_eq!(wait_for_denials(), last);
        println!(
            "the last datagram arrived {:?} after the reply",
            last.saturating_duration_since(replied)
        );
        kept.write_all(b"x")
            .and_then(|()| kept_server.read_exact(&mut [0]))
            .unwrap();
        drop((kept, kept_server, idle));
        lab.must("service update --force --label-add mesh.allow=fr*:80 --label-add mesh.drain=2s db");
        drop(guard);
        requests.join().unwrap()
    });
    assert!(assert_no_failures(&[requests]) > 0);
}

#[test]
#[ignore = "slow"]
fn egress_to_allowed_name_works_immediately_after_dns_answer() {
    let lab = lab_with_network("names");
    start_changing_resolver(&lab);
    lab.lab(&[
        "exec",
        "n1",
        "--",
        "ip",
        "route",
        "add",
        "100.64.0.0/10",
        "via",
        &CLIENT_ADDRESS.to_string(),
    ])
    .ok();
    let route = || {
        Command::new("ip")
            .args("route add local 100.64.0.0/10 dev lo".split(' '))
            .status()
            .unwrap()
    };
    assert!(lab.client(route).success());
    let listener = lab.client(|| TcpListener::bind("0.0.0.0:443").unwrap());
    let app = start(
        &lab,
        "app",
        1,
        "--dns 127.0.0.1 --allow-egress *.example.org:443,*.example.org:2377",
    );
    let connect = |name: &str, port| TcpStream::connect((addresses(name)[0], port));
    let (mut first, mut accepted) = inside(&lab, &app, || {
        (
            connect("a.example.org", 443).unwrap(),
            listener.accept().unwrap().0,
        )
    });
    for stream in [&first, &accepted] {
        stream.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    }
    // Resolve more addresses than the egress policy can store, so that the address that `first` connected to is
    // evicted.
    let pairs = count(4_200, 100_000);
    let connect_many = |pairs: usize| {
        inside(&lab, &app, || {
            for _ in 0..pairs {
                // Stay within the task's limit of 2,000 queries per second.
                thread::sleep(Duration::from_micros(500));
                let stream = connect("api.example.org", 443).unwrap();
                drop(listener.accept().unwrap());
                SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
            }
        });
    };
    thread::scope(|scope| {
        scope.spawn(|| connect_many(pairs));
        lab.fault(&["kill", "n1"]);
        connect_many(100);
        lab.fault(&["start", "n1"]);
    });
    lab.wait_state(1, "active");
    inside(&lab, &app, || {
        assert!(
            !is_served(TcpStream::connect(first.peer_addr().unwrap())),
            "the address should have been evicted"
        );
        assert_eq!(addresses("example.com"), [] as [Ipv4Addr; 0]);
        assert!(
            !is_served(connect("192-0-2-11.example.org", 2377)),
            "DNS rules must not allow node IPs"
        );
    });
    assert!(explain(&lab, "app", "a.example.org:443").starts_with("ok policy"));
    assert!(explain(&lab, "app", "example.com:443").ends_with("--allow-egress-add example.com:443 app"));
    lab.must("service update --allow-egress-add example.com app");
    lab.wait_converged();
    first
        .write_all(b"x")
        .and_then(|()| accepted.read_exact(&mut [0]))
        .unwrap();
    lab.must("service update --allow-egress-rm *.example.org app");
    lab.wait_converged();
    // A delayed ACK can trigger the reset before the write does.
    let revoked = first.write_all(b"x").and_then(|()| first.read(&mut [0]));
    assert_eq!(revoked.unwrap_err().kind(), ErrorKind::ConnectionReset);
}
