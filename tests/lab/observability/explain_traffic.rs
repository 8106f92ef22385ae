//! Compares the verdicts of `meshctl explain` with real connections.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::net::{SocketAddrV4, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use mesh_lab::layout::CLIENT_ADDRESS;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use socket2::{Domain, Socket, Type};

use crate::support::dns_client::addresses;
use crate::support::harness::{CmdOutput, Lab, RunningTask, count};
use crate::support::nodes::on;
use crate::support::tasks::{inside, lab_with_network, start};
use crate::support::traffic::{STALL_LIMIT, parse, request};

/// Number of services, each with its own options, that exist during one fault.
const SERVICES: u16 = 5;
/// Number of connections to each address, both before and after `explain` runs.
const ATTEMPTS: usize = 4;

/// A fault of the node n2. The caller and the only manager are on n1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    /// The node's firewall drops the packets that match this nftables expression.
    Firewall(&'static str),
    /// The arguments of `meshctl lab fault`. Each of these faults makes the managers mark the node as down.
    Lab(&'static [&'static str]),
}

const FAULTS: [Fault; 7] = [
    Fault::None,
    Fault::Lab(&["kill", "n2"]),
    Fault::Firewall("udp dport 4789"),
    Fault::Lab(&["partition", "n2", "n1"]),
    Fault::Firewall("tcp dport 80"),
    Fault::Lab(&["crash", "n2"]),
    Fault::Lab(&["stop", "n2"]),
];

/// The alternatives for each aspect of a service. The target port is 81. With a port per slot, only one task has it.
const OPTIONS: [&[&str]; 6] = [
    &[
        "--replicas 3 --replicas-max-per-node 1",
        "--replicas 2 --replicas-max-per-node 1 --constraint node.hostname!=n1",
        "--replicas 2 --replicas-max-per-node 1 --constraint node.hostname!=n3",
        "--replicas 2 --constraint node.hostname==n2",
        "--replicas 1 --constraint node.hostname==n2",
        "--replicas 0",
    ],
    &[
        "-e WHOAMI_PORT=81",
        "-e WHOAMI_PORT=81",
        "-e WHOAMI_PORT=81",
        "-e WHOAMI_PORT=8{{.Task.Slot}}",
        "-e WHOAMI_PORT=90",
    ],
    &[
        "",
        "--label mesh.lb=maglev",
        "--label mesh.lb=least",
        "--label mesh.affinity=client-ip",
        "--protocol 81/http",
    ],
    &["", "--label mesh.prefer=local", "--label mesh.prefer=none"],
    &[
        "",
        "",
        "--allow-from app",
        "--allow-from app:81",
        "--allow-from none",
        "--allow-from none --policy audit",
    ],
    &[
        "",
        "",
        "--allow-client 192.0.2.0/24",
        "--allow-client 198.51.100.0/24",
    ],
];

fn set_firewall(lab: &Lab, node: &str, rule: &str) {
    let script = format!(
        "add table inet test; add chain inet test in {{ type filter hook input priority 0; }}; \
         add rule inet test in iifname != lo {rule} drop"
    );
    lab.lab(&["exec", node, "--", "nft", &script]).ok();
}

impl Fault {
    /// Injects the fault, and waits until the nodes have reacted.
    fn inject(self, lab: &Lab) {
        match self {
            Self::None => {}
            Self::Firewall(rule) => set_firewall(lab, "n2", rule),
            Self::Lab(arguments) => {
                lab.fault(arguments);
                lab.wait_node_status(2, "down");
            }
        }
        // The paths are otherwise checked only once a minute.
        lab.ctl(&["doctor"]);
        lab.wait_converged();
    }

    fn heal(self, lab: &Lab) {
        match self {
            Self::None => {}
            Self::Firewall(_) => drop(
                lab.lab(&["exec", "n2", "--", "nft", "delete table inet test"])
                    .ok(),
            ),
            Self::Lab(["partition", ..]) => lab.fault(&["heal"]),
            Self::Lab(_) => lab.fault(&["start", "n2"]),
        }
        lab.wait_node_status(2, "ready");
    }
}

/// Sends one request, and returns the ID of the task that responded.
fn send(to: SocketAddrV4, host: &str, udp: bool) -> io::Result<String> {
    let body = if udp {
        let (socket, mut response) = (UdpSocket::bind("0.0.0.0:0")?, [0; 2048]);
        socket.set_read_timeout(Some(STALL_LIMIT))?;
        socket.connect(to)?;
        socket.send(b"hello")?;
        let length = socket.recv(&mut response)?;
        String::from_utf8_lossy(&response[..length]).into_owned()
    } else {
        let mut stream = TcpStream::connect_timeout(&to.into(), STALL_LIMIT)?;
        stream.set_read_timeout(Some(STALL_LIMIT))?;
        request(&mut stream, host, "/")?
    };
    Ok(parse(&body)["task"].clone())
}

/// Sends [`ATTEMPTS`] requests to each of `targets` at once, from the calling thread's network namespace.
fn send_all(targets: &[SocketAddrV4], host: &str, udp: bool) -> Vec<Option<String>> {
    thread::scope(|scope| {
        let attempts = targets.iter().flat_map(|to| [*to; ATTEMPTS]);
        let threads: Vec<_> = attempts
            .map(|to| scope.spawn(move || send(to, host, udp).ok()))
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

/// Runs `explain` between two calls of `connect`. Returns the verdict, or a description of its contradiction.
fn compare(
    lab: &Lab,
    fault: Fault,
    [source, target]: [&str; 2],
    connect: impl Fn() -> Vec<Option<String>>,
) -> Result<&'static str, String> {
    let mut results = connect();
    let CmdOutput { code, stdout, stderr } = lab.ctl(&["explain", source, target]);
    results.extend(connect());
    let served = results.iter().flatten().count();
    let has = |word: &str| stdout.lines().any(|line| line.starts_with(word));
    let (verdict, is_right) = match code {
        1 if has("FAILED") || has("HELD") => ("failed", served < results.len().max(1)),
        // Without a fault of the network, a connection can fail only for some of the backends.
        1 if has("DEGRADED") => (
            "degraded",
            fault != Fault::None || stdout.contains("does not listen"),
        ),
        _ if stdout.contains("cannot query n2") => ("not checked", matches!(fault, Fault::Lab(_))),
        0 => ("ok", served > 0),
        _ => ("error", false),
    };
    // A URL is checked only from one gateway, and a proxy's reserve is not listed.
    let lists_all = !target.contains("://") && !stdout.contains("for retries");
    let is_listed = !lists_all || results.iter().flatten().all(|task| stdout.contains(task));
    if is_right && is_listed {
        Ok(verdict)
    } else {
        Err(format!(
            "explain {source} {target} during {fault:?}, responses from {results:?}:\n{stdout}{stderr}"
        ))
    }
}

/// Compares every way to reach the service `name`, which publishes `port`.
fn compare_service(
    lab: &Lab,
    app: &RunningTask,
    fault: Fault,
    name: &str,
    port: u16,
) -> Vec<Result<&'static str, String>> {
    let (client, host) = (CLIENT_ADDRESS.to_string(), format!("{name}.test"));
    let from_task = |udp| {
        let connect = || {
            let targets: Vec<_> = addresses(name)
                .into_iter()
                .map(|at| SocketAddrV4::new(at, 81))
                .collect();
            send_all(&targets, name, udp)
        };
        let target = format!("{name}:81/{}", if udp { "udp" } else { "tcp" });
        compare(lab, fault, ["app", &target], || inside(lab, app, connect))
    };
    let from_client = |target: &str, addresses: &[SocketAddrV4]| {
        compare(lab, fault, [&client, target], || {
            lab.client(|| send_all(addresses, &host, false))
        })
    };
    vec![
        from_task(false),
        from_task(true),
        from_client(&format!("n1:{port}"), &[on(1, port)]),
        from_client(&format!("n3:{port}"), &[on(3, port)]),
        from_client(&format!("http://{host}/"), &[on(1, 80), on(2, 80), on(3, 80)]),
    ]
}

/// Returns random options for the service `name`, which publishes `port`.
fn random_options(random: &mut StdRng, name: &str, port: u16) -> String {
    let options = OPTIONS
        .map(|alternatives| *alternatives.choose(random).unwrap())
        .join(" ");
    let can_use_host_mode = !options.contains("--replicas 2 --constraint");
    let mode = match random.random_range(0..4) {
        0 if can_use_host_mode && !options.contains("--protocol") => "host --endpoint-mode dnsrr",
        1 if can_use_host_mode => "host",
        _ => "ingress",
    };
    format!(
        "--name {name} --network net {options} -p {name}.test:81/http -p published={port},target=81,mode={mode}"
    )
}

/// Checks 50 combinations of policy, balancing options and faults. `MESH_SEED` selects other combinations.
#[test]
#[ignore = "slow"]
fn explain_agrees_with_connections_under_random_options_and_faults() {
    let seed = std::env::var("MESH_SEED").map_or(72, |seed| seed.parse().unwrap());
    let (lab, mut random) = (Lab::up("verdicts", 3), StdRng::seed_from_u64(seed));
    lab.must("network create -d overlay net");
    for (node, zone) in [("n1", "a"), ("n2", "a"), ("n3", "b")] {
        lab.must(&format!("node update --label-add mesh.zone={zone} {node}"));
    }
    // The route keeps the gateways running between the rounds.
    let app = start(&lab, "app", 1, "-p app.test:80/http");
    let (mut verdicts, mut contradictions) = (BTreeMap::<_, usize>::new(), Vec::new());
    for (round, fault) in FAULTS
        .into_iter()
        .cycle()
        .take(count(FAULTS.len(), 10))
        .enumerate()
    {
        let create = |index| {
            let (name, port) = (format!("web{round}-{index}"), 8000 + index);
            let options = random_options(&mut random, &name, port);
            lab.must(&format!("service create -d {options} mesh/whoami:1"));
            (name, port, options)
        };
        let services: Vec<_> = (0..SERVICES).map(create).collect();
        lab.wait("all tasks to run", || {
            let replicas = lab.must("service ls --format {{.Replicas}}");
            replicas.lines().all(|line| line[..1] == line[2..3]).then_some(())
        });
        fault.inject(&lab);
        thread::scope(|scope| {
            let (lab, app) = (&lab, &app);
            let threads: Vec<_> = (services.iter())
                .map(|(name, port, _)| scope.spawn(move || compare_service(lab, app, fault, name, *port)))
                .collect();
            for (thread, (.., options)) in threads.into_iter().zip(&services) {
                let results = thread.join().unwrap();
                let shown: Vec<_> = results
                    .iter()
                    .map(|it| it.as_deref().unwrap_or("WRONG"))
                    .collect();
                println!("{fault:?} {options}: {shown:?}");
                for result in results {
                    match result {
                        Ok(verdict) => *verdicts.entry(verdict).or_default() += 1,
                        Err(contradiction) => contradictions.push(format!("{options}\n{contradiction}")),
                    }
                }
            }
        });
        fault.heal(&lab);
        for (name, ..) in services {
            lab.must(&format!("service rm {name}"));
        }
    }
    println!("{verdicts:?}");
    assert!(contradictions.is_empty(), "{}", contradictions.join("\n"));
    assert!(verdicts["ok"] >= 25 && verdicts["failed"] >= 25, "{verdicts:?}");
}

/// Asserts that `explain` exits with `code`, and prints each of `expected`, ignoring the amount of whitespace.
#[track_caller]
fn expect(lab: &Lab, arguments: &str, code: i32, expected: &[&str]) {
    let output = lab.ctl(
        &["explain"]
            .into_iter()
            .chain(arguments.split(' '))
            .collect::<Vec<_>>(),
    );
    let text = output.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        output.code == code && expected.iter().all(|part| text.contains(part)),
        "{expected:?}: {output:?}"
    );
}

#[test]
#[ignore = "slow"]
fn explain_covers_idle_jobs_listen_queues_and_firewalls() {
    let lab = lab_with_network("reported");
    let (app, db) = (
        start(&lab, "app", 1, ""),
        start(&lab, "db", 2, "--allow-from app -p db.test:80/http"),
    );
    lab.must("service create -d --name report --network net --schedule manual mesh/whoami:1");
    lab.must("service create -d --name alone --schedule manual mesh/whoami:1");
    expect(
        &lab,
        "report db:80",
        1,
        &["not checked path", "--allow-from-add /report:80 db"],
    );
    lab.must("service update --allow-from-add /report:80 db");
    expect(
        &lab,
        "report db:80",
        0,
        &["has the rule /report:80", "ok response", "ok listener"],
    );
    expect(&lab, "alone db:80", 1, &["alone shares no network with db"]);
    start(&lab, "plain", 1, "--no-healthcheck");
    expect(&lab, "app plain:80", 0, &["not checked response"]);

    lab.must("service update --allow-from-rm app db");
    assert!(inside(&lab, &app, || TcpStream::connect((addresses("db")[0], 80))).is_err());
    expect(
        &lab,
        "app db:80",
        1,
        &["1 dropped on n2 (policy-allow) in the last 10 minutes"],
    );
    expect(&lab, "report db:80", 0, &["history no drop or refusal"]);
    lab.must("service update --allow-from-add app db");

    let vip = inside(&lab, &app, || addresses("db")[0]);
    let connect = || TcpStream::connect_timeout(&(vip, 82).into(), Duration::from_millis(500));
    let listener = inside(&lab, &db, || {
        Socket::new(Domain::IPV4, Type::STREAM, None).unwrap()
    });
    listener
        .bind(&SocketAddrV4::new([0; 4].into(), 82).into())
        .unwrap();
    listener.listen(1).unwrap();
    let _queued: Vec<_> = inside(&lab, &app, || {
        std::iter::repeat_with(connect).map_while(Result::ok).collect()
    });
    expect(
        &lab,
        "app db:82",
        1,
        &["FAILED listener", "its listen queue is full"],
    );
    listener.listen(100).unwrap();
    expect(
        &lab,
        "app db:82",
        0,
        &["note listener", "its listen queues have overflowed"],
    );
    let mut hung = inside(&lab, &app, connect).unwrap();
    hung.write_all(b"hello").unwrap();
    lab.wait("the hang to be noted", || {
        lab.must("explain app db:82")
            .contains("db may hang")
            .then_some(())
    });

    expect(
        &lab,
        "http://db.test/",
        0,
        &["ok firewall another node connects to n1:80, n2:80"],
    );
    set_firewall(&lab, "n1", "tcp dport 80");
    expect(
        &lab,
        "http://db.test/",
        1,
        &["DEGRADED firewall port 80 of n1 is blocked", "gateway on n2"],
    );
    set_firewall(&lab, "n2", "tcp dport 80");
    expect(
        &lab,
        "http://db.test/",
        1,
        &[
            "FAILED firewall",
            "of n2 is blocked: a connection from n1 timed out",
        ],
    );

    lab.fault(&["kill", "n2"]);
    lab.wait_node_status(2, "down");
    expect(
        &lab,
        "app db:80",
        0,
        &[
            "ok backends n1 uses db.1.",
            "not checked listener cannot query n2",
        ],
    );
    expect(&lab, "db app:80", 1, &["not checked dns cannot query n2"]);
}
