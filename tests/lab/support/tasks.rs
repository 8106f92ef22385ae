//! Starts, inspects and kills single tasks.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::harness::{Lab, RunningTask};

/// Starts a lab with two nodes and the overlay network `net`.
pub fn lab_with_network(name: &str) -> Lab {
    let lab = Lab::up(name, 2);
    lab.must("network create -d overlay --subnet 10.9.0.0/26 net");
    lab
}

/// Creates a service with one task on `node`, and returns the task.
pub fn start(lab: &Lab, name: &str, node: u8, options: &str) -> RunningTask {
    let place = format!("--network net --constraint node.hostname==n{node}");
    lab.must(&format!(
        "service create -q --name {name} {place} {options} mesh/whoami:1"
    ));
    lab.running(name).remove(0)
}

/// Runs `work` in the network namespace of `task`.
pub fn inside<T: Send>(lab: &Lab, task: &RunningTask, work: impl FnOnce() -> T + Send) -> T {
    lab.inside_task(task.node, &task.id, work)
}

/// Returns the IDs of a service's running tasks.
pub fn task_ids(lab: &Lab, service: &str) -> BTreeSet<String> {
    lab.running(service).into_iter().map(|task| task.id).collect()
}

/// Returns a task's IP address in its first network.
pub fn address(task: &RunningTask) -> Ipv4Addr {
    let attachments = task.value["NetworksAttachments"].as_array().unwrap();
    let address = attachments[0]["Addresses"][0].as_str().unwrap();
    address.split('/').next().unwrap().parse().unwrap()
}

/// Waits until `service` has a running task, and returns the number of its node.
pub fn home(lab: &Lab, service: &str) -> u8 {
    lab.wait(service, || Some(lab.running(service).first()?.node))
}

/// Sends `SIGKILL` to the first task of `service`.
pub fn kill_task(lab: &Lab, service: &str) {
    kill(
        Pid::from_raw(lab.running(service)[0].pid.try_into().unwrap()),
        Signal::SIGKILL,
    )
    .unwrap();
}
