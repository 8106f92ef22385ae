//! Tests when the gateway's process starts and stops, and what the node reports about it.

use std::net::{TcpListener, TcpStream};

use mesh_lab::layout::Machine;
use nix::sys::signal::{Signal, kill};

use crate::support::gateway::{HOST, URL, create_web, curl, wait_served};
use crate::support::harness::{Lab, bin, meshctl_stdin, node_name};
use crate::support::nodes::on;
use crate::support::processes::{has_exited, pid};

#[test]
#[ignore = "slow"]
fn occupied_port_is_reported_and_stalls_no_update() {
    let lab = Lab::up("gwport", 2);
    assert_eq!(pid(&lab, 2, "gateway"), None);
    create_web(&lab, "--replicas 2");
    let holder = lab
        .inside(Machine::Node(node_name(2)), || {
            TcpListener::bind("127.0.0.1:8443")
        })
        .unwrap();
    // The move would be refused while n2 is a gateway node.
    lab.must("swarm update --gateway-https-port 8443 --gateway-constraint node.role==manager");
    lab.must("swarm update --gateway-constraint none");
    let url = format!("https://{HOST}:8443/");
    wait_served(&lab, [1], &url);
    for command in [&["doctor"][..], &["route", "ls"]] {
        lab.wait("the error to be shown", || {
            format!("{:?}", lab.ctl(command))
                .contains("port 8443/tcp")
                .then_some(())
        });
    }
    let metrics = format!(
        "curl -s --unix-socket {} http://n2/metrics",
        lab.socket(2).display()
    );
    assert!(lab.shell("/", &metrics).ok().contains("mesh_gateway_up 0"));
    lab.must("service update -q --force web");
    lab.wait_converged();
    drop(holder);
    wait_served(&lab, [2], &url);
    lab.wait("the status to clear", || {
        lab.shell("/", &metrics)
            .ok()
            .contains("mesh_gateway_up 1")
            .then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn keys_survive_upgrade_without_managers_and_leave_ends_all_gateways() {
    let installed = tempfile::tempdir().unwrap();
    let meshd = installed.path().join("meshd");
    std::os::unix::fs::symlink(bin().join("meshd"), &meshd).unwrap();
    let lab = Lab::with_env(
        "gwkeys",
        &["--nodes=2"],
        &[("MESH_MESHD", meshd.to_str().unwrap())],
    );
    let authority = create_web(&lab, "--replicas 2");
    // The password is `U*U`.
    let users = "ann:$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW";
    meshctl_stdin(&lab.socket(1), &["secret", "create", "users", "-"], users).ok();
    lab.must("service update -q --label-add mesh.route.basic-auth=users web");
    lab.wait_converged();
    let replaced = |old| {
        let new = lab.wait("a new gateway", || {
            pid(&lab, 2, "gateway").filter(|new| *new != old)
        });
        assert!(curl(&lab, 2, URL, &["-f"]).stderr.contains("401"));
        curl(&lab, 2, URL, &["-f", "-u", "ann:U*U"]).ok();
        new
    };
    let (mut stream, first) = (
        authority.client(on(2, 443), HOST),
        pid(&lab, 2, "gateway").unwrap(),
    );
    lab.shell(installed.path(), "cp meshd copy && ln -sf copy meshd")
        .ok();
    lab.client(|| stream.exchange("GET /stream", "Authorization: Basic YW5uOlUqVQ==\r\n\r\n"))
        .unwrap();
    lab.fault(&["kill", "n1"]);
    lab.fault(&["kill", "n2"]);
    lab.fault(&["start", "n2"]);
    let second = replaced(first);
    lab.fault(&["kill", "n2"]);
    kill(second, Signal::SIGKILL).unwrap();
    let third = replaced(second);
    lab.fault(&["start", "n2"]);
    assert!(!has_exited(&first), "the first gateway still drains");
    lab.ctl_on(2, &["swarm", "leave", "--force"]).ok();
    assert!(has_exited(&first) && has_exited(&third) && pid(&lab, 2, "gateway").is_none());
    lab.client(|| TcpStream::connect(on(2, 443))).unwrap_err();
}
