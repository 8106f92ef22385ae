//! Tests the detection of a node's address, and nodes whose address changes.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use crate::harness::Lab;
use crate::ingress::task_ids;
use crate::traffic::whoami;

const MOVE_TIMEOUT: Duration = Duration::from_secs(90);

fn run(lab: &Lab, node: u8, script: &str) {
    lab.lab(&["exec", &format!("n{node}"), "--", "sh", "-ec", script]).ok();
}

/// Replaces the address of a node's interface with 192.0.2.`host`.
fn renumber(lab: &Lab, node: u8, host: u8) {
    run(lab, node, &format!("ip -4 address flush dev eth0; ip address add 192.0.2.{host}/24 dev eth0"));
}

/// Waits until `node` is ready at 192.0.2.`host`, and its published port reaches every task of the service `web`.
fn wait_at(lab: &Lab, node: u8, host: u8) {
    let address = Ipv4Addr::new(192, 0, 2, host);
    lab.wait_up_to(MOVE_TIMEOUT, &format!("n{node} to be ready at {address}"), || {
        let found = lab.read(1, &format!("/nodes/n{node}"))?;
        let manager = found["ManagerStatus"]["Addr"].as_str();
        let has_moved = found["Status"]["Addr"] == address.to_string()
            && manager.is_none_or(|addr| addr == format!("{address}:2377"));
        (has_moved && found["Status"]["State"] == "ready").then_some(())
    });
    let mut missing = task_ids(lab, "web");
    lab.wait_up_to(MOVE_TIMEOUT, "every task to respond", || {
        missing.remove(&lab.client(|| whoami(SocketAddrV4::new(address, 8080))).ok()?["task"]);
        missing.is_empty().then_some(())
    });
}

fn create_web(lab: &Lab) {
    lab.must("swarm update --replace-after 10m");
    lab.must("service create --name web --mode global -p 8080:80 mesh/whoami:1");
}

#[test]
fn worker_and_single_manager_recover_from_address_change() {
    let lab = Lab::up("address", 2);
    create_web(&lab);
    let tasks = task_ids(&lab, "web");
    renumber(&lab, 2, 112);
    wait_at(&lab, 2, 112);
    renumber(&lab, 1, 111);
    wait_at(&lab, 1, 111);
    run(&lab, 1, "ip address add 192.0.2.121/24 dev eth0");
    lab.must("swarm init --force-new-cluster --advertise-addr 192.0.2.121");
    wait_at(&lab, 1, 121);
    assert_eq!(task_ids(&lab, "web"), tasks);
}

#[test]
fn one_of_three_managers_recovers_from_address_change() {
    let lab = Lab::with_managers("address3", 3, 3);
    create_web(&lab);
    renumber(&lab, 1, 111);
    wait_at(&lab, 1, 111);
    lab.fault(&["term", "n2"]);
    renumber(&lab, 2, 112);
    lab.fault(&["start", "n2"]);
    wait_at(&lab, 2, 112);
}
