//! Starts tasks in an encrypted network, and inspects the keys and the encryption server of a node.

use std::net::SocketAddrV4;
use std::os::unix::net::UnixStream;

use mesh_lab::layout::Machine;
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;

use crate::support::harness::{Lab, node_name};
use crate::support::tasks::address;

/// Starts a task on each of two nodes in an encrypted network. Returns the ID of the task on n1 and the address of the
/// task on n2.
pub fn deploy(lab: &Lab) -> (String, SocketAddrV4) {
    lab.must("network create -d overlay -o encrypted safe");
    lab.must("service create --name web --network safe --mode global mesh/whoami:1");
    let [near, far] = [1, 2].map(|node| {
        lab.running("web")
            .into_iter()
            .find(|task| task.node == node)
            .unwrap()
    });
    (near.id, SocketAddrV4::new(address(&far), 80))
}

/// Returns the public keys that a node has published.
pub fn keys(lab: &Lab, node: u8) -> String {
    lab.cluster(&format!("/nodes/n{node}"))["Description"]["Engine"]["Labels"]["overlay-keys"].to_string()
}

/// Returns the process of a node's encryption server, if one is running.
pub fn tunnel_process(lab: &Lab, node: u8) -> Option<Pid> {
    let connect = || UnixStream::connect("/run/mesh/encryption.sock");
    let socket = lab.inside(Machine::Node(node_name(node)), connect).ok()?;
    Some(Pid::from_raw(
        getsockopt(&socket, sockopt::PeerCredentials).unwrap().pid(),
    ))
}
