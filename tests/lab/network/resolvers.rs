//! Tests DNS lookups from tasks with real resolvers: dig, kdig, glibc, musl and busybox.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread;

use mesh_lab::layout::Machine;

use crate::support::dns_client::addresses;
use crate::support::dns_server::parse_question;
use crate::support::harness::{Lab, RunningTask, node_name};
use crate::support::tasks::address;

/// An external name and its address at the upstream resolver.
const OUTSIDE: (&str, Ipv4Addr) = ("outside.corp.test", Ipv4Addr::new(198, 51, 100, 7));

/// The DNS lookup commands to test. The placeholder `NAME` stands for the name to resolve. `LOOKUP` stands for the test
/// program `lookup.c`, linked against musl.
const PROGRAMS: [&str; 9] = [
    "dig +short NAME A",
    "dig +short +tcp NAME A",
    "dig +short @127.0.0.11 NAME A",
    "dig +short +tcp @127.0.0.11 NAME A",
    "kdig +short NAME A",
    "kdig +short +tcp NAME A",
    "getent ahostsv4 NAME",
    "busybox nslookup -type=a NAME",
    "LOOKUP NAME",
];

type QueryLog = Arc<Mutex<BTreeSet<String>>>;

/// Starts an upstream DNS resolver on node n1. The resolver knows only the name [`OUTSIDE`]. Returns a shared set to
/// which the resolver adds every queried name.
fn start_upstream(lab: &Lab) -> QueryLog {
    let queried = QueryLog::default();
    let socket = lab.inside(Machine::Node(node_name(1)), || {
        UdpSocket::bind((Ipv4Addr::LOCALHOST, 53)).unwrap()
    });
    let log = Arc::clone(&queried);
    thread::spawn(move || {
        let mut packet = [0; 1500];
        while let Ok((_, from)) = socket.recv_from(&mut packet) {
            let (name, end) = parse_question(&packet);
            let code = if name == OUTSIDE.0 { 0 } else { 3 };
            let is_known = code == 0 && packet[end - 3] == 1;
            log.lock().unwrap().insert(name);
            let flags = [0x81, 0x80 | code, 0, 1, 0, u8::from(is_known), 0, 0, 0, 0];
            let mut answer = [&packet[..2], &flags, &packet[12..end]].concat();
            if is_known {
                answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
                answer.extend(OUTSIDE.1.octets());
            }
            socket.send_to(&answer, from).unwrap();
        }
    });
    queried
}

/// Runs the shell command `program` with the network namespace and `resolv.conf` of `task`, and returns the IP
/// addresses that the command prints. In `program`, the placeholder `NAME` stands for `name`, and `LOOKUP` stands for
/// the path `lookup`.
fn look_up(lab: &Lab, task: &RunningTask, lookup: &Path, program: &str, name: &str) -> BTreeSet<Ipv4Addr> {
    let program = program
        .replace("LOOKUP", lookup.to_str().unwrap())
        .replace("NAME", name);
    let resolv_conf = lab.disk(1).join("resolv.conf.task");
    std::fs::copy(format!("/proc/{}/root/etc/resolv.conf", task.pid), &resolv_conf).unwrap();
    let resolv_conf = resolv_conf.display();
    let script = format!("mount --bind {resolv_conf} $(readlink -f /etc/resolv.conf) && exec {program}");
    let output = lab.inside_task(task.node, &task.id, || {
        Command::new("unshare")
            .args(["-m", "sh", "-c", &script])
            .output()
            .unwrap()
    });
    let (text, errors) = (
        String::from_utf8(output.stdout).unwrap(),
        String::from_utf8(output.stderr).unwrap(),
    );
    assert!(
        !errors.contains("not found") && !errors.contains("mount"),
        "{program}: {errors}"
    );
    // Skip the DNS server's own address, which busybox prints before the answer.
    let answer = text
        .split_once("\n\n")
        .filter(|_| program.starts_with("busybox"))
        .map_or(&*text, |parts| parts.1);
    answer
        .split_whitespace()
        .filter_map(|word| word.parse().ok())
        .collect()
}

#[test]
fn common_dns_clients_are_supported_and_internal_names_are_not_forwarded() {
    let lab = Lab::up("resolve", 1);
    let queried = start_upstream(&lab);
    std::fs::write(
        lab.disk(1).join("resolv.conf"),
        "nameserver 127.0.0.1\nsearch corp.test\n",
    )
    .unwrap();
    let lookup = lab.disk(1).join("lookup");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/lab/network/resolvers/lookup.c");
    let built = Command::new("musl-gcc")
        .args(["-static", "-o"])
        .arg(&lookup)
        .arg(source)
        .status()
        .unwrap();
    assert!(built.success());
    for (network, replicas) in [("north", "2"), ("south", "3")] {
        lab.ctl(&[
            "network",
            "create",
            "-d",
            "overlay",
            "--subnet",
            "10.77.0.0/24",
            network,
        ])
        .ok();
        let (name, joined) = (
            format!("{network}-web"),
            format!("name={network},alias=shop,alias=login.example.com"),
        );
        let create = [
            "service",
            "create",
            "--name",
            &name,
            "--network",
            &joined,
            "--replicas",
            replicas,
        ];
        lab.ctl(&[&create[..], &["--hostname", "north-web", "mesh/whoami:1"]].concat())
            .ok();
    }
    for network in ["north", "south"] {
        let (own, tasks) = (format!("{network}-web"), lab.running(&format!("{network}-web")));
        let task = &tasks[0];
        let inside = |name: &str| lab.inside_task(1, &task.id, || addresses(name));
        // Poll until meshd has reloaded the node's `resolv.conf`, which the test wrote after meshd started.
        lab.wait("queries to be forwarded to the upstream resolver", || {
            (inside(OUTSIDE.0) == [OUTSIDE.1]).then_some(())
        });
        let vip: BTreeSet<_> = inside(&own).into_iter().collect();
        let all: BTreeSet<_> = tasks.iter().map(address).collect();
        assert_eq!((vip.len(), vip.intersection(&all).count()), (1, 0));
        for program in PROGRAMS {
            for (name, expected) in [
                (own.as_str(), &vip),
                ("shop", &vip),
                ("login.example.com", &vip),
                (&format!("{own}.{network}"), &vip),
                (&format!("tasks.{own}"), &all),
                ("tasks.shop", &all),
                ("tasks.nosuch", &BTreeSet::new()),
                (&format!("nosuch.{network}"), &BTreeSet::new()),
                (OUTSIDE.0, &[OUTSIDE.1].into()),
                ("outside", &[OUTSIDE.1].into()),
            ] {
                let found = look_up(&lab, task, &lookup, program, name);
                assert_eq!(found, *expected, "{program}: {name} in {network}");
            }
        }
        // Also test `getent hosts`, which queries IPv6 first and must fall back to IPv4 to find the VIP.
        assert_eq!(look_up(&lab, task, &lookup, "getent hosts NAME", &own), vip);
    }
    assert_eq!(
        *queried.lock().unwrap(),
        [OUTSIDE.0, "outside"].map(str::to_owned).into(),
        "only external names should reach the upstream resolver"
    );
    let foreign = format!(
        "south-web.1.{}",
        lab.running("south-web")
            .iter()
            .find(|task| task.value["Slot"] == 1)
            .unwrap()
            .id
    );
    let explanation = lab
        .ctl(&["dns", "query", "-t", "A", "--from", "north-web.1", &foreign])
        .ok();
    assert!(
        explanation.contains("in network south, which the task is not attached to"),
        "{explanation}"
    );
}
