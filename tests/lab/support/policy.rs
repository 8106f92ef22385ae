//! Checks whether network policy refuses a connection.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddrV4};

use crate::support::harness::Lab;
use crate::support::tasks::{inside, start};
use crate::support::traffic::whoami;

/// The options of a service that no task may call, with a port in ingress mode and one in host mode.
pub const GUARDED: &str = "--allow-from none -p 7070:80 -p mode=host,published=7071,target=80";

/// Returns whether a request succeeded. Panics on any error other than `ConnectionRefused`.
#[track_caller]
pub fn is_served<T>(result: io::Result<T>) -> bool {
    result
        .inspect_err(|error| assert_eq!(error.kind(), ErrorKind::ConnectionRefused))
        .is_ok()
}

pub fn run_on(lab: &Lab, node: &str, script: &str) {
    lab.lab(&["exec", node, "--", "sh", "-ec", script]).ok();
}

/// Checks the ports of two services, of which one needs more guarded ports than a node can list.
pub fn refuse_task_at_second_address(lab: &Lab) {
    run_on(
        lab,
        "n1",
        "for n in $(seq 50); do ip addr add 172.31.0.$n/32 dev eth0; done",
    );
    // The task's packets come from n2's second address, so n1 takes them for an outside client's.
    run_on(lab, "n1", "ip addr add 192.0.2.111/24 dev eth0");
    run_on(
        lab,
        "n2",
        "ip addr add 192.0.2.112/24 dev eth0; ip route add 192.0.2.111 dev eth0 src 192.0.2.112",
    );
    start(lab, "db", 1, GUARDED);
    let ports: Vec<_> = (6000..6200)
        .map(|port| format!("-p mode=host,published={port},target=80"))
        .collect();
    start(lab, "wide", 1, &format!("--allow-from none {}", ports.join(" ")));
    let app = start(lab, "app", 2, "");
    for port in [7070, 7071, 6199].map(|port| SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 111), port)) {
        lab.wait("the client to be served", || lab.client(|| whoami(port)).ok());
        lab.wait("the task to be refused", || {
            (!inside(lab, &app, || is_served(whoami(port)))).then_some(())
        });
    }
    let is_named = || {
        lab.ctl_on(2, &["doctor", "--local"])
            .stdout
            .contains("service wide has `mesh.allow`")
    };
    lab.wait("doctor to name the service", || is_named().then_some(()));
    lab.must("service rm wide");
    lab.wait("the finding to end", || (!is_named()).then_some(()));
}
