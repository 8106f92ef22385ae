//! Addresses, inspects and restarts a lab's nodes.

use std::fs;
use std::net::SocketAddrV4;
use std::path::Path;

use crate::support::harness::{Lab, TIMEOUT, node_name, number};

/// Returns the socket address of `port` on a node. `node` is the node's number.
pub fn on(node: u8, port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(node_name(node).address(), port)
}

/// Waits until the cluster reports a leader, and returns its node number.
pub fn leader(lab: &Lab) -> u8 {
    lab.wait("a leader", || {
        let nodes = lab.cluster("/nodes");
        nodes
            .as_array()
            .unwrap()
            .iter()
            .find(|node| node["ManagerStatus"]["Leader"] == true)
            .map(number)
    })
}

/// Returns whether every manager reports a healthy cluster. In a healthy cluster, there is exactly one leader, and all
/// managers are ready and reachable. The managers are the nodes `1..=managers`.
pub fn managers_ready(lab: &Lab, managers: u8) -> bool {
    (1..=managers).all(|observer| {
        let Some(nodes) = lab.read(observer, "/nodes") else {
            return false;
        };
        let nodes = nodes.as_array().unwrap();
        let reachable = |node: u8| {
            nodes.iter().any(|found| {
                number(found) == node
                    && found["Status"]["State"] == "ready"
                    && found["ManagerStatus"]["Reachability"] == "reachable"
            })
        };
        let leaders = nodes
            .iter()
            .filter(|node| node["ManagerStatus"]["Leader"] == true)
            .count();
        leaders == 1 && (1..=managers).all(reachable)
    })
}

/// Waits until no daemon, helper process or task is left in the node's cgroup.
pub fn wait_until_empty(lab: &Lab, node: u8) {
    let roots = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"];
    let files = roots.map(|root| {
        Path::new(root)
            .join(lab.cgroup())
            .join(format!("n{node}/cgroup.events"))
    });
    lab.wait_up_to(3 * TIMEOUT, "every process on the node to exit", || {
        files
            .iter()
            .find_map(|file| fs::read_to_string(file).ok())
            .unwrap()
            .contains("populated 0")
            .then_some(())
    });
}

pub fn reboot(lab: &Lab, node: &str) {
    lab.fault(&["crash", node]);
    lab.fault(&["start", node]);
}

/// Makes `node` a machine outside the cluster.
pub fn set_aside(lab: &Lab, node: u8) {
    lab.ctl_on(node, &["swarm", "leave"]).ok();
    lab.must(&format!("node rm --force n{node}"));
}
