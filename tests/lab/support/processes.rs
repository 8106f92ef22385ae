//! Finds a node's helper processes, and reads the state of a process.

use std::fs;
use std::os::unix::net::UnixStream;

use mesh_lab::layout::Machine;
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;

use crate::support::harness::{Lab, node_name};

/// The request proxy's name as a helper process.
pub const PROXY: &str = "request-proxy";

/// Returns the process ID of the helper `name` on `node`, if the helper is running.
pub fn pid(lab: &Lab, node: u8, name: &str) -> Option<Pid> {
    let connect = || UnixStream::connect(format!("/run/mesh/{name}.sock"));
    let socket = lab.inside(Machine::Node(node_name(node)), connect).ok()?;
    Some(Pid::from_raw(
        getsockopt(&socket, sockopt::PeerCredentials).unwrap().pid(),
    ))
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "iterators pass references")]
pub fn has_exited(pid: &Pid) -> bool {
    fs::read_link(format!("/proc/{pid}/exe")).is_err()
}

/// Returns a memory field of `/proc/PID/status`, in KiB.
pub fn memory(pid: i32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with(field)).unwrap();
    line.split_ascii_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Returns the path of a control file of the cgroup of process `pid`.
pub fn cgroup_file(pid: i64, file: &str) -> String {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let group = groups.lines().find_map(|line| line.strip_prefix("0::")).unwrap();
    let files = ["", "/unified"].map(|mount| format!("/sys/fs/cgroup{mount}{group}/{file}"));
    files.into_iter().find(|file| fs::exists(file).unwrap()).unwrap()
}
