//! Tests that the eBPF programs forward traffic on their own. Forwarding must not need netfilter, proxies or a running
//! meshd.

use std::fs;
use std::net::SocketAddrV4;
use std::process::Command;

use mesh_lab::layout::Machine;

use crate::support::dns_client::addresses;
use crate::support::harness::{Lab, node_name};
use crate::support::nodes::on;
use crate::support::tasks::task_ids;
use crate::support::traffic::{responders, whoami};

/// Returns the listening TCP ports in the calling thread's network namespace. In `/proc/net/tcp`, listening sockets
/// have the state `0A`.
fn listening() -> Vec<u16> {
    ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"]
        .iter()
        .flat_map(|file| {
            fs::read_to_string(file)
                .unwrap()
                .lines()
                .skip(1)
                .map(str::to_owned)
                .collect::<Vec<_>>()
        })
        .filter(|line| line.split_whitespace().nth(3) == Some("0A"))
        .map(|line| {
            let local = line.split_whitespace().nth(1).unwrap();
            u16::from_str_radix(local.rsplit(':').next().unwrap(), 16).unwrap()
        })
        .collect()
}

#[test]
#[ignore = "slow"]
fn traffic_needs_no_netfilter_rules_or_proxy() {
    let lab = Lab::up("path", 3);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    let create = [
        "service",
        "create",
        "--name",
        "web",
        "--network",
        "app",
        "--replicas",
        "3",
        "-p",
        "8080:80",
    ];
    lab.ctl(&[&create[..], &["mesh/whoami:1"]].concat()).ok();
    let all = task_ids(&lab, "web");
    for node in 1..=3 {
        let machine = Machine::Node(node_name(node));
        let ports = lab.inside(machine, listening);
        assert!(
            ports.contains(&2377) == (node == 1),
            "only the manager should listen on 2377, but n{node} listens on {ports:?}"
        );
        assert!(!ports.contains(&8080), "a process listens on 8080 of n{node}");
        let rules = lab.inside(machine, || {
            Command::new("nft").args(["list", "ruleset"]).output().unwrap()
        });
        assert!(rules.status.success(), "{rules:?}");
        assert_eq!(
            String::from_utf8_lossy(&rules.stdout).trim(),
            "",
            "n{node} should have no nftables rules"
        );
        let tables = lab.inside(machine, || {
            fs::read_to_string("/proc/thread-self/net/ip_tables_names").unwrap_or_default()
        });
        assert_eq!(tables, "", "n{node} should have no iptables tables");

        let before = packets(&lab, node);
        let to = on(node, 8080);
        assert_eq!(lab.client(|| responders(50, || whoami(to))), all);
        assert!(
            packets(&lab, node) >= before + 50,
            "the eBPF counters of n{node} should include the requests"
        );
    }
}

/// Returns the number of published-port packets that a node has handled, as the sum of its `ingress-*` counters.
fn packets(lab: &Lab, node: u8) -> u64 {
    let counters = lab.api(node, "/mesh/v1/counters");
    let paths = counters["Paths"].as_object().unwrap().iter();
    paths
        .filter(|(name, _)| name.starts_with("ingress-"))
        .map(|(_, path)| path["Packets"].as_u64().unwrap())
        .sum()
}

#[test]
fn published_ports_and_dns_and_vips_are_available_while_daemons_are_stopped() {
    let lab = Lab::up("stopped", 3);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    let create = [
        "service",
        "create",
        "--name",
        "web",
        "--network",
        "app",
        "--replicas",
        "3",
        "-p",
        "8080:80",
    ];
    lab.ctl(&[&create[..], &["mesh/whoami:1"]].concat()).ok();
    let tasks = lab.running("web");
    let all = task_ids(&lab, "web");
    for node in 1..=3 {
        lab.fault(&["stop", &node_name(node).to_string()]);
    }
    for node in 1..=3 {
        let to = on(node, 8080);
        assert_eq!(lab.client(|| responders(200, || whoami(to))), all, "n{node}:8080");
    }
    for task in &tasks {
        lab.inside_task(task.node, &task.id, || {
            let to = SocketAddrV4::new(addresses("web")[0], 80);
            assert_eq!(responders(50, || whoami(to)), all, "VIP from n{}", task.node);
        });
    }
    for node in 1..=3 {
        lab.fault(&["start", &node_name(node).to_string()]);
    }
}
