//! `make bench`: what the design promises in numbers, measured on this machine beside what the references
//! reached on such a one. It says which rows fall short and never fails: numbers depend on the machine.
//!
//! `cargo bench -p mesh-tests --bench bench -- WORD …` measures the parts whose names hold one of the words.

mod changes;
mod control;
mod dns_servers;
mod http;
mod lab;
mod load;
mod names;
mod packets;
mod peers;
mod schedule;
mod services;
mod swarm;
mod table;
mod traffic;

/// The node that the packet tests run on.
#[path = "../packet"]
#[allow(dead_code, clippy::unwrap_used, clippy::needless_pass_by_value, reason = "made for tests")]
mod packet_tests {
    pub mod outcome;
    pub mod packet;
    pub mod run;
    pub mod timing;
    pub mod wire;
    pub mod world;
}
/// Nodes in namespaces.
#[path = "../dataplane"]
#[allow(dead_code, clippy::unwrap_used, reason = "made for tests")]
mod network_tests {
    pub mod world;
}
use packet_tests::{outcome, packet, run, wire, world};

use std::error::Error;

use table::{Row, Table};

/// What went wrong while something was measured; told in the table.
type Failed = Box<dyn Error + Send + Sync>;

/// One part: its name, whose figures stand beside ours, and what measures it.
type Part = (&'static str, &'static str, fn(&mut Vec<Row>) -> Result<(), Failed>);

const PARTS: [Part; 16] = [
    ("dataplane: traffic", "others, × routed", traffic::beside_routing),
    ("dataplane: joined sockets", "others", traffic::joined_sockets),
    ("dataplane: encrypted", "in clear", traffic::encrypted),
    ("dataplane: XDP, 10,000 ports", "", packets::xdp_in_a_crowd),
    ("dataplane: verifier", "", packets::verifier),
    ("dataplane: a packet of a known flow", "target", packets::known_flows),
    ("dataplane: many services", "others", services::many),
    ("control plane: scheduler", "Swarm", schedule::scheduler),
    ("control plane: simulation", "Swarm", schedule::simulation),
    ("control plane: one manager", "Swarm", control::one_manager),
    ("control plane: three managers", "Swarm", control::three_managers),
    ("control plane: tasks", "Swarm", control::tasks),
    ("changes beside Docker Swarm", "Swarm", changes::beside_swarm),
    ("tasks beside Docker Swarm", "Swarm", swarm::beside_swarm),
    ("names: DNS server, 1,000 names", "others", dns_servers::beside_others),
    ("names: asked by a task", "DNS server", names::from_a_task),
];

fn main() {
    // Cargo passes flags of its own.
    let words: Vec<String> = std::env::args().skip(1).filter(|word| !word.starts_with("--")).collect();
    let wanted = |name: &str| words.is_empty() || words.iter().any(|word| name.contains(word.as_str()));
    let (mut short, mut missing) = (0, 0);
    for (name, reference, measure) in PARTS.into_iter().filter(|(name, ..)| wanted(name)) {
        eprintln!("==> measuring {name}");
        let mut table = Table::new(name, reference);
        // In a thread of its own, which it may tie to a processor.
        let measured = std::thread::scope(|scope| scope.spawn(|| measure(&mut table.rows)).join());
        if let Err(error) = measured.unwrap_or_else(|_| Err("it has panicked".into())) {
            table.rows.push(Row::not_measured("the rest", &error.to_string()));
            missing += 1;
        }
        short += table.short();
        println!("{table}");
    }
    match (short, missing) {
        (0, 0) => println!("every row meets its target"),
        (short, 0) => println!("{short} rows fall short"),
        (short, missing) => println!("{short} rows fall short, and {missing} parts were not measured whole"),
    }
}
