//! Tests clusters whose nodes are at several sites: behind NAT, without IPv4, or on slow and lossy links.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use mesh_lab::layout::Machine;
use mesh_lab::site::SiteKind::{self, Home, Ipv6, OneToOne, RandomPorts};
use socket2::{Domain, Socket, Type};

use crate::support::dns_client::addresses;
use crate::support::harness::{Lab, RunningTask, TIMEOUT, count, node_name};
use crate::support::nodes::on;
use crate::support::policy::is_served;
use crate::support::tasks::inside;
use crate::support::traffic::{IO_TIMEOUT, STALL_LIMIT, get, request, whoami, whoami_udp};

/// The path of a response that needs many full-sized packets.
const LARGE: &str = "/bytes?n=100000";

/// A cluster in which each node N runs the only task of the service `webN`, which publishes [`port`].
struct Sites {
    lab: Lab,
    /// The sites of n2 and the following nodes.
    kinds: &'static [SiteKind],
    /// The tasks of the `web` services, ordered by node.
    tasks: Vec<RunningTask>,
}

/// Returns the published port of the `web` service on `node`.
fn port(node: u8) -> u16 {
    8080 + u16::from(node)
}

fn vip(service: &str) -> SocketAddrV4 {
    SocketAddrV4::new(addresses(service)[0], 80)
}

fn on_host<T: Send>(lab: &Lab, node: u8, work: impl FnOnce() -> T + Send) -> T {
    lab.inside(Machine::Node(node_name(node)), work)
}

/// Creates a service in the network `net`, and waits until its `replicas` tasks listen and all nodes know them.
fn create(lab: &Lab, name: &str, replicas: usize, options: &str) -> Vec<RunningTask> {
    lab.must(&format!(
        "service create -d --name {name} --network net {options} mesh/whoami:1"
    ));
    let tasks = lab.wait("the tasks to run", || {
        Some(lab.running(name)).filter(|it| it.len() == replicas)
    });
    for task in &tasks {
        let own = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 80);
        lab.wait("the task to listen", || inside(lab, task, || whoami(own)).ok());
    }
    lab.wait_converged();
    tasks
}

impl Sites {
    fn start(name: &str, kinds: &'static [SiteKind]) -> Self {
        let lab = Lab::with_sites(name, kinds);
        lab.must("network create -d overlay net");
        let start = |node| {
            let options = format!(
                "--constraint node.hostname==n{node} -p {}:80 --host gateway:host-gateway",
                port(node)
            );
            create(&lab, &format!("web{node}"), 1, &options)
        };
        let tasks = lab.running_nodes().into_iter().flat_map(start).collect();
        Self { lab, kinds, tasks }
    }

    fn kind(&self, node: u8) -> Option<SiteKind> {
        node.checked_sub(2).map(|index| self.kinds[usize::from(index)])
    }

    /// Returns the IPv4 address of a node's uplink, if the uplink has one.
    fn own_address(&self, node: u8) -> Option<Ipv4Addr> {
        let name = node_name(node);
        self.kind(node).map_or(Some(name.address()), |kind| {
            Some(kind.private_network(name)?.node)
        })
    }

    /// Returns the nodes that accept IPv4 connections from outside their site.
    fn public_nodes(&self) -> impl Iterator<Item = u8> {
        self.tasks
            .iter()
            .map(|task| task.node)
            .filter(|node| matches!(self.kind(*node), None | Some(OneToOne)))
    }

    /// Waits until n1, n2 and so on each have the given number of relayed paths, and all other paths are direct.
    fn wait_for_paths(&self, relayed: &[usize]) {
        for (node, &relayed) in (1..).zip(relayed) {
            self.lab.wait(
                &format!("n{node} to have {relayed} relayed paths and otherwise direct paths"),
                || {
                    let paths = self.lab.api(node, "/mesh/v1/paths");
                    let with = |route| {
                        paths
                            .as_array()
                            .unwrap()
                            .iter()
                            .filter(|it| it["Route"] == route)
                            .count()
                    };
                    (["Relayed", "Direct"].map(with) == [relayed, self.kinds.len() - relayed]).then_some(())
                },
            );
        }
    }

    fn check_names_and_vips(&self) {
        for (from, to) in self
            .tasks
            .iter()
            .flat_map(|from| self.tasks.iter().map(move |to| (from, to)))
        {
            for name in [format!("web{}", to.node), format!("tasks.web{}", to.node)] {
                let replies = inside(&self.lab, from, || {
                    let target = vip(&name);
                    get(target, LARGE)?;
                    io::Result::Ok([whoami(target)?, whoami_udp(target)?])
                });
                let replies = replies.unwrap_or_else(|error| panic!("n{} to {name}: {error}", from.node));
                assert!(replies.iter().all(|reply| reply["task"] == to.id), "{replies:?}");
            }
        }
    }

    fn check_published_ports(&self) {
        let mut failures = Vec::new();
        for to in &self.tasks {
            let mut call = |caller: &str, address| {
                let target = SocketAddrV4::new(address, port(to.node));
                match get(target, LARGE).and_then(|_| whoami(target)) {
                    Ok(reply) if reply["task"] == to.id => {}
                    other => failures.push(format!("{caller} to {target}: {other:?}")),
                }
            };
            for node in self.public_nodes() {
                self.lab.client(|| call("the client", node_name(node).address()));
            }
            for from in &self.tasks {
                let (host, task) = (format!("n{}", from.node), format!("web{}", from.node));
                on_host(&self.lab, from.node, || call(&host, Ipv4Addr::LOCALHOST));
                let hosts = fs::read_to_string(format!("/proc/{}/root/etc/hosts", from.pid)).unwrap();
                let gateway = hosts
                    .lines()
                    .find_map(|line| line.strip_suffix("gateway"))
                    .unwrap();
                inside(&self.lab, from, || call(&task, gateway.trim().parse().unwrap()));
                let Some(own) = self.own_address(from.node) else {
                    continue;
                };
                for address in self
                    .public_nodes()
                    .map(|node| node_name(node).address())
                    .chain([own])
                {
                    on_host(&self.lab, from.node, || call(&host, address));
                    inside(&self.lab, from, || call(&task, address));
                }
            }
        }
        assert!(failures.is_empty(), "{failures:#?}");
    }

    /// Opens connections with identical addresses and ports on two `nodes` at once, which lead to the same task.
    fn check_equal_flows(&self, nodes: [u8; 2]) {
        let private = self.own_address(nodes[0]).unwrap();
        for (address, backend) in [(private, 1), (private, nodes[1]), (Ipv4Addr::LOCALHOST, 1)] {
            let target = SocketAddrV4::new(address, port(backend));
            let connect = || {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
                socket.bind(&SocketAddrV4::new(address, 5000 + u16::from(backend)).into())?;
                socket.set_read_timeout(Some(IO_TIMEOUT))?;
                socket
                    .connect_timeout(&target.into(), STALL_LIMIT)
                    .map(|()| TcpStream::from(socket))
            };
            let streams = nodes.map(|node| on_host(&self.lab, node, connect));
            let replies = streams.map(|stream| request(&mut stream?, target, "/"));
            assert!(
                replies.iter().all(Result::is_ok),
                "equal flows to {target}: {replies:?}"
            );
        }
    }

    /// Checks that only `web3` reaches a guarded service, and that no task reaches its published ports.
    fn check_policy(&self) {
        let lab = &self.lab;
        let options = "--mode global --allow-from web3 -p 7070:80 -p mode=host,published=7071,target=80";
        let is_warned = || format!("{:?}", lab.ctl(&["doctor"])).contains("can bypass mesh.allow");
        assert!(!is_warned());
        create(lab, "db", self.tasks.len(), options);
        assert!(is_warned());
        let public: Vec<_> = self
            .public_nodes()
            .flat_map(|node| [on(node, 7070), on(node, 7071)])
            .collect();
        for target in &public {
            lab.wait("the client to be served", || lab.client(|| whoami(*target)).ok());
        }
        for from in &self.tasks {
            let own = self.own_address(from.node);
            inside(lab, from, || {
                let backends = addresses("tasks.db");
                assert_eq!(backends.len(), self.tasks.len());
                for target in backends
                    .into_iter()
                    .map(|it| SocketAddrV4::new(it, 80))
                    .chain([vip("db")])
                {
                    assert_eq!(
                        is_served(whoami(target)),
                        from.node == 3,
                        "web{} to {target}",
                        from.node
                    );
                }
                let Some(own) = own else { return };
                for target in public
                    .iter()
                    .chain(&[7070, 7071].map(|port| SocketAddrV4::new(own, port)))
                {
                    let error = whoami(*target).err().map(|error| error.kind());
                    assert_eq!(
                        error,
                        Some(ErrorKind::ConnectionRefused),
                        "web{} to {target}",
                        from.node
                    );
                }
            });
        }
    }

    fn check_logs(&self) {
        for task in &self.tasks {
            let logs = self.lab.ctl(&["service", "logs", &format!("web{}", task.node)]);
            let text = format!("{}{}", logs.stdout, logs.stderr);
            assert!(
                logs.code == 0 && text.contains(&format!("@n{}", task.node)),
                "{logs:?}"
            );
        }
    }

    /// Creates a volume on the first node of `route`, and moves the volume to each following node.
    fn check_volume_moves(&self, route: &[u8]) {
        let (lab, start) = (&self.lab, format!("node.hostname==n{}", route[0]));
        let options = "--restart-delay 10ms --update-monitor 10ms --mount source=data,target=/data";
        create(lab, "store", 1, &format!("{options} --constraint {start}"));
        lab.must(&format!("service update -q --constraint-rm {start} store"));
        let file = |node| {
            let task = lab.wait("the task to run", || {
                lab.running("store").pop().filter(|it| it.node == node)
            });
            format!("/proc/{}/root/data/file", task.pid)
        };
        for hop in route.windows(2) {
            fs::write(file(hop[0]), hop).unwrap();
            lab.must(&format!("volume move data n{}", hop[1]));
            assert_eq!(fs::read(file(hop[1])).unwrap(), hop);
        }
    }

    /// Sends a request from `web{from}` to `service` every 50 ms, and prints how long after `fault` the last request
    /// failed. Panics if the requests do not recover.
    fn print_recovery(&self, what: &str, from: usize, service: &str, fault: impl FnOnce()) {
        const INTERVAL: Duration = Duration::from_millis(50);
        fault();
        let start = Instant::now();
        let outage = inside(&self.lab, &self.tasks[from - 1], || {
            let (target, mut outage, mut pending) = (vip(service), Duration::ZERO, Vec::new());
            while start.elapsed() < outage + STALL_LIMIT * 3 {
                assert!(outage < TIMEOUT * 2, "{what}: the requests did not recover");
                pending.push(thread::spawn(move || {
                    let sent = Instant::now();
                    // A request that takes longer has needed a second SYN.
                    let is_good = get(target, LARGE).is_ok() && sent.elapsed() < Duration::from_millis(900);
                    if is_good {
                        Duration::ZERO
                    } else {
                        sent - start + INTERVAL
                    }
                }));
                thread::sleep(INTERVAL);
                let finished = pending.extract_if(.., |request| request.is_finished());
                outage = finished
                    .map(|request| request.join().unwrap())
                    .fold(outage, Duration::max);
            }
            outage
        });
        println!("{what}: {outage:.1?}");
    }
}

#[test]
fn cluster_spans_nat_and_ipv6_sites() {
    /// A route that uses each ordered pair of nodes once.
    const ROUTE: [u8; 21] = [2, 3, 4, 5, 1, 2, 4, 1, 3, 5, 2, 5, 3, 1, 4, 2, 1, 5, 4, 3, 2];
    let sites = Sites::start("sites", &[OneToOne, Home, Home, Ipv6]);
    sites.wait_for_paths(&[0, 1, 1, 1, 3]);
    sites.check_names_and_vips();
    sites.check_published_ports();
    sites.check_equal_flows([3, 4]);
    sites.check_policy();
    sites.check_logs();
    sites.check_volume_moves(&ROUTE[..count(5, ROUTE.len())]);
    let refused = sites.lab.ctl(&["swarm", "update", "--encryption", "off"]);
    assert!(
        refused.code == 1 && refused.stderr.contains("cannot turn encryption off"),
        "{refused:?}"
    );
}

#[test]
fn join_from_behind_nat_needs_encryption() {
    const FIX: &str = "swarm update --encryption on";
    let lab = Lab::with("natjoin", &["--nodes=1", "--encryption=off"]);
    let refused = lab.lab(&["add", "--site", "home"]);
    assert!(refused.code == 1 && refused.stderr.contains(FIX), "{refused:?}");
    assert_eq!(lab.must("node ls --format {{.Hostname}}"), "n1\n");
    lab.must(FIX);
    lab.lab(&["add", "--site", "home"]).ok();
}

#[test]
#[ignore = "slow"]
fn link_fault_survives_reboot_until_healed() {
    let lab = Lab::up("link", 1);
    lab.fault(&["link", "n1", "--delay", "50ms", "--mtu", "1300"]);
    lab.fault(&["crash", "n1"]);
    lab.fault(&["start", "n1"]);
    assert!(lab.lab(&["status"]).ok().contains("delay 50ms, mtu 1300"));
    let server = on_host(&lab, 1, || UdpSocket::bind(on(1, 5000))).unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    let client = lab.client(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    // The IP and UDP headers add 28 bytes.
    let first_to_arrive = || {
        for size in [1273, 1272] {
            client.send_to(&vec![0; size], on(1, 5000)).unwrap();
        }
        server.recv(&mut [0; 1500]).unwrap()
    };
    let start = Instant::now();
    assert_eq!(first_to_arrive(), 1272);
    assert!(start.elapsed() >= Duration::from_millis(50));
    lab.fault(&["heal"]);
    assert_eq!(first_to_arrive(), 1273);
}

#[test]
#[ignore = "slow"]
fn nat_with_random_ports_is_relayed() {
    let sites = Sites::start("random", &[OneToOne, Home, RandomPorts, RandomPorts]);
    sites.wait_for_paths(&[0, 0, 2, 2, 2]);
    sites.check_names_and_vips();
    sites.check_published_ports();
    sites.check_policy();
}

#[test]
#[ignore = "slow"]
fn sites_reconnect_after_reboot_with_new_addresses() {
    let sites = Sites::start("reboot", &[OneToOne, Home, Home, Ipv6]);
    let lab = &sites.lab;
    for verb in ["crash", "readdress", "start"] {
        for node in ["n2", "n3", "n5"] {
            lab.fault(&[verb, node]);
        }
    }
    lab.fault(&["freeze", "n4"]);
    lab.fault(&["start", "n4"]);
    for node in 1..=5 {
        lab.wait_state(node, "active");
        let call = || inside(lab, &sites.tasks[3], || whoami(vip(&format!("web{node}"))));
        lab.wait(&format!("web4 to reach web{node}"), || call().ok());
    }
    sites.wait_for_paths(&[0, 1, 1, 1, 3]);
}

#[test]
#[ignore = "prints measurements"]
fn traffic_recovers_from_path_changes() {
    let sites = Sites::start("recover", &[Home, Home]);
    let lab = &sites.lab;
    for (from, caller) in [(1, "the manager"), (2, "another home")] {
        sites.wait_for_paths(&[0; 3]);
        let what = format!("new public address, called from {caller} (aim: 3 s)");
        sites.print_recovery(&what, from, "web3", || lab.fault(&["readdress", "n3"]));
    }
    sites.wait_for_paths(&[0; 3]);
    sites.print_recovery("smaller MTU (aim: 5 s)", 1, "web3", || {
        lab.fault(&["link", "n3", "--mtu", "1300"]);
    });
    create(lab, "all", 3, "--mode global");
    let block = "table inet test { chain in { type filter hook input priority 0; udp dport 7946 drop; }; }";
    sites.print_recovery("dead tunnel avoided (aim: 1.5 s)", 1, "all", || {
        lab.lab(&["exec", "n2", "--", "nft", block]).ok();
    });
}

#[test]
#[ignore = "prints measurements"]
fn streams_complete_over_lossy_and_slow_links() {
    const STREAMS: usize = 8;
    const BYTES: usize = 4 << 20;
    let sites = Sites::start("lossy", &[Home]);
    let lab = &sites.lab;
    sites.wait_for_paths(&[0; 2]);
    lab.fault(&["link", "n2", "--delay", "25ms", "--loss", "1%"]);
    let listener = inside(lab, &sites.tasks[1], || TcpListener::bind("0.0.0.0:5000")).unwrap();
    let snmp = inside(lab, &sites.tasks[0], || {
        thread::scope(|scope| {
            for _ in 0..STREAMS {
                let mut sender = TcpStream::connect((addresses("web2")[0], 5000)).unwrap();
                sender.set_write_timeout(Some(TIMEOUT * 4)).unwrap();
                scope.spawn(move || sender.write_all(&vec![0; BYTES]).unwrap());
                let (mut receiver, _) = listener.accept().unwrap();
                receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
                scope.spawn(move || {
                    assert_eq!(io::copy(&mut receiver, &mut io::sink()).unwrap(), BYTES as u64);
                });
            }
        });
        fs::read_to_string("/proc/thread-self/net/snmp").unwrap()
    });
    let tcp: Vec<&str> = snmp.lines().filter(|line| line.starts_with("Tcp:")).collect();
    let counter = |wanted| -> f64 {
        tcp[0]
            .split(' ')
            .zip(tcp[1].split(' '))
            .find(|(name, _)| *name == wanted)
            .unwrap()
            .1
            .parse()
            .unwrap()
    };
    let share = 100.0 * counter("RetransSegs") / counter("OutSegs");
    println!("retransmitted at 1% loss and a round trip of 50 ms (aim: 1.5%): {share:.2}%");

    // A slow link delivers the segments of a frame one at a time, and n1 must forward each to the client.
    lab.fault(&["link", "n2", "--delay", "10ms", "--rate", "8mbit"]);
    let start = Instant::now();
    assert_eq!(
        lab.client(|| get(on(1, port(2)), "/bytes?n=4000000"))
            .unwrap()
            .chars()
            .count(),
        4_000_000
    );
    println!(
        "published port behind a link of 8 Mbit/s: {:.1} Mbit/s",
        32.0 / start.elapsed().as_secs_f64()
    );
    let links = lab
        .lab(&["exec", "n1", "--", "ip", "-j", "-s", "link", "show", "eth0"])
        .ok();
    assert_eq!(
        links.parse::<serde_json::Value>().unwrap()[0]["stats64"]["tx"]["dropped"],
        0
    );
}
