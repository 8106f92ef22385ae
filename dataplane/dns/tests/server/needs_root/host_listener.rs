//! Tests of the DNS server's loopback listener, which answers queries from processes on the host.

use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::process::Command;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use mesh_dns::client::DnsControl;
use mesh_dns::table::{Client, NODE, NODE_ZONE, NameKind, NameTarget, Table, Zone};
use mesh_helper::client::spawn;

use super::namespace::Netns;
use crate::support::*;

/// Returns a DNS table with two services. The service `web` has a published port, and the service `db` has none.
fn published(upstream: SocketAddr) -> Table {
    let mut table = table(1, 3, &[upstream]);
    table.services.insert(mesh_dns::table::service_digest("db"));
    let target = NameTarget::new(NameKind::Service, vec![[192, 0, 2, 11].into()]);
    let names = vec![("web".to_owned(), target)].into();
    table.zones.insert(
        NODE_ZONE,
        Zone {
            network: "ingress".to_owned(),
            names,
            ..Zone::default()
        },
    );
    table.clients.insert(
        NODE,
        Client {
            zones: vec![NODE_ZONE],
            ..Client::default()
        },
    );
    table
}

/// Runs `ip` with these arguments in the calling thread's namespace.
fn ip(arguments: &str) {
    assert!(
        Command::new("ip")
            .args(arguments.split(' '))
            .status()
            .unwrap()
            .success(),
        "ip {arguments}"
    );
}

/// This test enables `route_localnet` on the node, as kube-proxy does, which lets other hosts send packets to the
/// node's loopback addresses. The listener must ignore queries that arrive this way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loopback_listener_serves_only_host_processes() {
    let (node, neighbour, upstream) = (Netns::new(), Netns::new(), Upstream::start(found).await);
    let (mut fixture, server) = (Fixture::new(), SocketAddr::from((NODE, 53)));
    fixture.launch.args.node = Some(server);
    let launch = fixture.launch.clone();
    node.run(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(spawn(&launch)).unwrap();
    });
    let control = DnsControl::connect(&fixture.launch.location.control)
        .await
        .unwrap();
    control.publish(&published(upstream.address)).await.unwrap();

    let outside = neighbour.path.display().to_string();
    node.run(move || {
        ip(&format!(
            "link add veth0 type veth peer name veth0 netns {outside}"
        ));
        ip("address add 192.0.2.11/24 dev veth0");
        ip("link set veth0 up");
        std::fs::write("/proc/sys/net/ipv4/conf/all/route_localnet", "1").unwrap();
    });
    neighbour.run(move || {
        ip("address add 192.0.2.12/24 dev veth0");
        ip("link set veth0 up");
        ip("route delete table local local 127.0.0.0/8 dev lo");
        ip(&format!("route add {NODE} via 192.0.2.11"));
        // Attempt a connection to the node, so that the kernel resolves the node's MAC address. The connection is
        // refused, but the query below then does not have to wait for ARP.
        assert!(TcpStream::connect("192.0.2.11:9").is_err());
        let packet = question("web.", RecordType::A).to_vec().unwrap();
        UdpSocket::bind("192.0.2.12:0")
            .unwrap()
            .send_to(&packet, server)
            .unwrap();
    });

    let ask = |name: &str| addresses(&node.ask(server, &question(name, RecordType::A)));
    for name in ["web.", "web.ingress."] {
        assert_eq!(
            ask(name),
            (ResponseCode::NoError, vec!["192.0.2.11".parse().unwrap()]),
            "{name}"
        );
    }
    assert_eq!(ask("db.").0, ResponseCode::NXDomain);
    assert_eq!(
        ask("example.com.").0,
        ResponseCode::Refused,
        "external names are refused, so the host's resolver tries its next server"
    );
    assert_eq!(upstream.count(), (0, 0));
    assert!(node.run(move || TcpStream::connect(server)).is_ok());
    assert_eq!(
        control.stats().await.unwrap().queries,
        4,
        "the other host's query must not reach the server"
    );
}
