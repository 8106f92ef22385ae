//! Tests a node with a default-deny firewall, and the cluster setting that blocks the cloud metadata address.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use mesh_lab::layout::Machine;

use crate::support::dns_client::{addresses, query};
use crate::support::harness::{Lab, node_name};
use crate::support::nodes::on;
use crate::support::traffic::{STALL_LIMIT, whoami};

/// The core of ufw's default rules, except that TCP connections are refused instead of timing out.
const DENY_INCOMING: &str = "table ip f {
    chain i { type filter hook input priority 0; policy drop;
        iif lo accept; ct state established,related accept; ct state invalid drop; meta l4proto tcp reject with tcp reset; }
    chain f { type filter hook forward priority 0; policy drop; }
}";

#[test]
fn default_deny_firewall_blocks_host_sockets_but_not_published_ports() {
    let lab = Lab::native("firewall");
    lab.lab(&["exec", "n1", "--", "nft", DENY_INCOMING]).ok();
    lab.must("network create -d overlay app");
    lab.must("service create --name web --network app -p 8080:80 mesh/whoami:1");
    lab.must("service create --name host --network host mesh/whoami:1 --port 8081");
    let task = lab.running("web").remove(0);
    lab.client(|| whoami(on(1, 8080))).unwrap();
    lab.inside(Machine::Node(node_name(1)), || {
        [8080, 8081].map(|port| whoami(on(1, port)).unwrap())
    });
    lab.inside_task(1, &task.id, || {
        // The eBPF programs answer the A query, and the DNS server answers the TXT query.
        assert_eq!((addresses("web").len(), query("web", 16).0), (1, 0));
        whoami(on(1, 8080)).unwrap();
        assert_eq!(
            whoami(on(1, 8081)).unwrap_err().kind(),
            ErrorKind::ConnectionRefused
        );
    });
    lab.lab(&[
        "exec",
        "n1",
        "--",
        "nft",
        "insert rule ip f i iifname mesh-host tcp dport 8081 accept",
    ])
    .ok();
    lab.inside_task(1, &task.id, || whoami(on(1, 8081))).unwrap();
}

#[test]
fn cluster_setting_blocks_cloud_metadata() {
    let lab = Lab::up("metadata", 1);
    let metadata = (Ipv4Addr::new(169, 254, 169, 254), 80);
    lab.lab(&[
        "exec",
        "client",
        "--",
        "ip",
        "address",
        "add",
        "169.254.169.254/32",
        "dev",
        "lo",
    ])
    .ok();
    lab.lab(&[
        "exec",
        "n1",
        "--",
        "ip",
        "route",
        "add",
        "169.254.169.254",
        "via",
        "192.0.2.200",
    ])
    .ok();
    let _server = lab.client(|| TcpListener::bind(metadata).unwrap());
    lab.must("service create --name web mesh/whoami:1");
    let task = lab.running("web").remove(0);
    let connect = || {
        TcpStream::connect_timeout(&metadata.into(), STALL_LIMIT)
            .map(drop)
            .map_err(|error| error.kind())
    };
    assert_eq!(
        lab.inside_task(1, &task.id, connect),
        Err(ErrorKind::ConnectionRefused)
    );
    lab.must("service create --name role --container-label mesh.cloud-metadata=on mesh/whoami:1");
    assert_eq!(lab.inside_task(1, &lab.running("role")[0].id, connect), Ok(()));
    for (flag, expected) in [("=false", Ok(())), ("", Err(ErrorKind::ConnectionRefused))] {
        lab.must(&format!("swarm update --block-metadata{flag}"));
        lab.wait("the setting to apply", || {
            (lab.inside_task(1, &task.id, connect) == expected).then_some(())
        });
        assert_eq!(lab.inside(Machine::Node(node_name(1)), connect), Ok(()));
    }
}
