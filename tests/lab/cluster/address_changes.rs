//! Tests the detection of a node's address, and nodes whose address changes.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use crate::support::harness::{Lab, bin};
use crate::support::tasks::task_ids;
use crate::support::traffic::whoami;

const MOVE_TIMEOUT: Duration = Duration::from_secs(90);

fn run(lab: &Lab, node: u8, script: &str) {
    lab.lab(&["exec", &format!("n{node}"), "--", "sh", "-ec", script])
        .ok();
}

/// Replaces the address of a node's interface with 192.0.2.`host`.
fn renumber(lab: &Lab, node: u8, host: u8) {
    run(
        lab,
        node,
        &format!("ip -4 address flush dev eth0; ip address add 192.0.2.{host}/24 dev eth0"),
    );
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
#[ignore = "slow"]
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
#[ignore = "slow"]
fn nodes_follow_their_address_to_another_interface() {
    // n2 joins again without the lab's `--advertise-addr`, so that it detects its address.
    let dir = tempfile::tempdir().unwrap();
    let boot = dir.path().join("boot");
    let script = r#"#!/bin/bash
        for flag; do shift; [[ $flag == --advertise-addr=* ]] || set -- "$@" "$flag"; done
        exec "${0%/*}/meshd" "$@""#;
    fs::copy(bin().join("meshd"), dir.path().join("meshd")).unwrap();
    fs::write(&boot, script).unwrap();
    fs::set_permissions(&boot, fs::Permissions::from_mode(0o755)).unwrap();
    let lab = Lab::with_env(
        "bridged",
        &["--nodes=2"],
        &[("MESH_MESHD", boot.to_str().unwrap())],
    );
    lab.ctl_on(2, &["swarm", "leave"]).ok();
    lab.must("node rm --force n2");
    let token = lab.must("swarm join-token -q worker");
    lab.ctl_on(2, &["swarm", "join", "--token", token.trim(), "192.0.2.11"])
        .ok();
    create_web(&lab);
    let tasks = task_ids(&lab, "web");
    // The first two moves keep the address, the next two keep the subnet, and only the route remains in the last one.
    for (bridge, (node, host, prefix)) in [(2, 12, 24), (1, 11, 24), (2, 112, 24), (1, 111, 24), (2, 122, 32)]
        .into_iter()
        .enumerate()
    {
        let script = format!(
            "ip -4 address flush to 192.0.2.0/24
            ip link add br{bridge} up type bridge; ip link set eth0 master br{bridge}
            ip address add 192.0.2.{host}/{prefix} dev br{bridge}; ip route replace 192.0.2.0/24 dev br{bridge}"
        );
        run(&lab, node, &script);
        wait_at(&lab, node, host);
    }
    assert_eq!(task_ids(&lab, "web"), tasks);
}

#[test]
#[ignore = "slow"]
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

#[test]
#[ignore = "slow"]
fn worker_follows_manager_name_when_advertised_address_is_unreachable() {
    let lab = Lab::up("byname", 2);
    lab.ctl_on(2, &["swarm", "leave"]).ok();
    lab.must("node rm --force n2");
    let point_name_at = |host: u8| {
        run(&lab, 1, &format!("ip address add 192.0.2.{host}/24 dev eth0"));
        run(&lab, 2, &format!("echo 192.0.2.{host} manager.test > /run/hosts"));
    };
    point_name_at(121);
    run(&lab, 2, "mount --bind /run/hosts /etc/hosts");
    let rule = "ip daddr 192.0.2.11 tcp dport 2377 drop";
    run(
        &lab,
        2,
        &format!("nft 'table ip f {{ chain o {{ type filter hook output priority 0; {rule}; }}; }}'"),
    );
    let token = lab.must("swarm join-token -q worker");
    lab.ctl_on(2, &["swarm", "join", "--token", token.trim(), "manager.test"])
        .ok();
    lab.fault(&["kill", "n2"]);
    lab.fault(&["start", "n2"]);
    create_web(&lab);
    point_name_at(122);
    run(&lab, 1, "ip address del 192.0.2.121/24 dev eth0");
    // The rotation ends only after n2 has opened a session and renewed its certificate.
    lab.must("swarm ca --rotate");
    lab.wait_node_status(2, "ready");
}
