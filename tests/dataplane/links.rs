//! Tests the netlink and network namespace wrappers that the dataplane, the lab and these tests use.

use std::ffi::OsStr;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;

use ipnet::IpNet;
use mesh_dataplane::netlink::{LinkKind, Mac, NetEvent, NetEvents, Netlink, Route, Veth, VethEnd, Vxlan};
use mesh_dataplane::netns::Netns;
use mesh_dataplane::sysctl;

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn end<'a>(name: &'a str, netns: Option<&'a Netns>) -> VethEnd<'a> {
    VethEnd {
        name,
        mac: None,
        netns,
    }
}

#[tokio::test]
async fn veth_pair_connects_two_namespaces() {
    let (left, right) = (Netns::anonymous().unwrap(), Netns::anonymous().unwrap());
    let (left_link, right_link) = (Netlink::open(&left).unwrap(), Netlink::open(&right).unwrap());
    let mac = Mac::of_ipv4(Ipv4Addr::new(10, 9, 0, 2));
    let there = VethEnd {
        name: "eth0",
        mac: Some(mac),
        netns: Some(&right),
    };
    left_link
        .add_veth(&Veth {
            here: end("host0", None),
            there,
            mtu: 1400,
        })
        .await
        .unwrap();
    for (link, name, address) in [
        (&left_link, "host0", "10.9.0.1/24"),
        (&right_link, "eth0", "10.9.0.2/24"),
    ] {
        link.add_address(name, net(address)).await.unwrap();
        link.add_address(name, net(address)).await.unwrap();
        link.set_up(name, true).await.unwrap();
    }

    let inside = right_link.link("eth0").await.unwrap();
    assert_eq!(
        (inside.mac, inside.mtu, inside.up, inside.kind),
        (Some(mac), 1400, true, LinkKind::Veth)
    );
    assert!(inside.peer_netns.is_some());
    assert_eq!(inside.peer, Some(left_link.link("host0").await.unwrap().index));
    assert!(left_link.find_link("eth0").await.unwrap().is_none());
    assert!(
        right_link
            .addresses("eth0")
            .await
            .unwrap()
            .contains(&net("10.9.0.2/24"))
    );

    let echoed = right
        .run(|| {
            let server = UdpSocket::bind("10.9.0.2:7").unwrap();
            left.run(|| {
                UdpSocket::bind("0.0.0.0:0")
                    .unwrap()
                    .send_to(b"hello", "10.9.0.2:7")
                    .unwrap()
            })
            .unwrap();
            let mut buffer = [0; 16];
            let (length, from) = server.recv_from(&mut buffer).unwrap();
            (buffer[..length].to_vec(), from.ip())
        })
        .unwrap();
    assert_eq!(echoed, (b"hello".to_vec(), IpAddr::from([10, 9, 0, 1])));

    assert!(left_link.delete_link("host0").await.unwrap());
    assert!(!left_link.delete_link("host0").await.unwrap());
    assert!(right_link.find_link("eth0").await.unwrap().is_none());
}

#[tokio::test]
async fn link_that_cannot_be_decoded_does_not_hide_others() {
    let netns = Netns::anonymous().unwrap();
    let netlink = Netlink::open(&netns).unwrap();
    for name in ["foreign", "br0"] {
        netlink.add_bridge(name).await.unwrap();
    }
    let mut ip = Command::new("ip");
    ip.args(["link", "set", "foreign", "alias"])
        .arg(OsStr::from_bytes(b"\xff"));
    assert!(netns.run(|| ip.status()).unwrap().unwrap().success());
    assert!(
        netlink
            .links()
            .await
            .unwrap()
            .iter()
            .any(|link| link.name == "br0")
    );
}

#[tokio::test]
async fn concurrent_dumps_succeed_while_links_change() {
    let netns = Netns::anonymous().unwrap();
    let netlink = Netlink::open(&netns).unwrap();
    let change = async {
        for number in 0..60 {
            netlink.add_bridge(&format!("br{number}")).await.unwrap();
        }
    };
    let list = || async {
        for _ in 0..20 {
            assert_eq!(netlink.links().await.unwrap()[0].name, "lo");
        }
    };
    tokio::join!(change, list(), list());
}

#[tokio::test]
async fn bridges_routes_vxlan_devices_and_sysctls_can_be_configured_and_queried() {
    let netns = Netns::anonymous().unwrap();
    let netlink = Netlink::open(&netns).unwrap();
    netlink.add_bridge("br0").await.unwrap();
    netlink
        .add_veth(&Veth {
            here: end("a", None),
            there: end("b", None),
            mtu: 1500,
        })
        .await
        .unwrap();
    netlink.set_controller("a", Some("br0")).await.unwrap();
    let bridge = netlink.link("br0").await.unwrap();
    assert_eq!(
        (netlink.link("a").await.unwrap().controller, bridge.kind),
        (Some(bridge.index), LinkKind::Bridge)
    );
    assert_eq!(
        netlink.add_bridge("br0").await.unwrap_err().errno(),
        Some(nix::errno::Errno::EEXIST)
    );

    netlink.add_address("b", net("192.0.2.1/24")).await.unwrap();
    for link in ["a", "b", "br0"] {
        netlink.set_up(link, true).await.unwrap();
    }
    let route = Route::default_via(IpAddr::from([192, 0, 2, 254]), "b");
    netlink.set_route(&route).await.unwrap();
    netlink
        .set_route(&Route::on_link(net("169.254.53.53/32"), "b"))
        .await
        .unwrap();
    let routes = netlink.routes().await.unwrap();
    assert!(routes.contains(&route) && routes.len() == 3, "{routes:?}");
    assert!(netlink.delete_route(&route).await.unwrap());
    assert!(!netlink.delete_route(&route).await.unwrap());

    netlink
        .add_vxlan(&Vxlan {
            name: "vx",
            port: 4790,
            mtu: 8950,
        })
        .await
        .unwrap();
    let vxlan = netlink.link("vx").await.unwrap();
    assert_eq!(
        (vxlan.kind, vxlan.mtu),
        (
            LinkKind::Vxlan {
                port: 4790,
                external: true
            },
            8950
        )
    );

    sysctl::write(&netns, "net/ipv4/conf/b/rp_filter", "0").unwrap();
    assert_eq!(sysctl::read(&netns, "net/ipv4/conf/b/rp_filter").unwrap(), "0");
    assert!(sysctl::write(&netns, "net/ipv4/no_such_thing", "0").is_err());
}

#[tokio::test]
async fn event_is_emitted_when_link_or_address_is_added() {
    let netns = Netns::anonymous().unwrap();
    let netlink = Netlink::open(&netns).unwrap();
    let mut events = NetEvents::open(&netns).unwrap();
    netlink.add_bridge("br0").await.unwrap();
    assert_eq!(events.next().await, Some(NetEvent::Link("br0".to_owned())));
    netlink.add_address("br0", net("192.0.2.1/24")).await.unwrap();
    let index = netlink.link("br0").await.unwrap().index;
    while events.next().await != Some(NetEvent::Addresses(index)) {}
}

#[tokio::test]
async fn veth_delivers_first_packet_after_it_is_brought_up() {
    let (host, task) = (Netns::anonymous().unwrap(), Netns::anonymous().unwrap());
    let (outside, inside) = (Netlink::open(&host).unwrap(), Netlink::open(&task).unwrap());
    let server = host.run(|| UdpSocket::bind("0.0.0.0:7").unwrap()).unwrap();
    server.set_read_timeout(Some(crate::traffic::TIMEOUT)).unwrap();
    let client = task.run(|| UdpSocket::bind("0.0.0.0:0").unwrap()).unwrap();
    for round in 0..100 {
        // Disable ARP, so that the datagram is the first packet on the link and no ARP retry hides a loss. Without ARP,
        // both ends need the same MAC address.
        let (name, mac) = (
            &format!("v{round}"),
            Some(Mac::of_ipv4(Ipv4Addr::new(10, 9, round, 1))),
        );
        let (here, there) = (
            VethEnd {
                name,
                mac,
                netns: None,
            },
            VethEnd {
                name,
                mac,
                netns: Some(&task),
            },
        );
        outside
            .add_veth(&Veth {
                here,
                there,
                mtu: 1500,
            })
            .await
            .unwrap();
        outside
            .add_address(name, net(&format!("10.9.{round}.1/24")))
            .await
            .unwrap();
        inside
            .add_address(name, net(&format!("10.9.{round}.2/24")))
            .await
            .unwrap();
        inside.disable_arp(name).await.unwrap();
        inside.set_up(name, true).await.unwrap();
        outside.set_up(name, true).await.unwrap();
        client
            .send_to(b"first", (Ipv4Addr::new(10, 9, round, 1), 7))
            .unwrap();
        assert!(
            server.recv(&mut [0; 8]).is_ok(),
            "the first packet on {name} was lost"
        );
    }
}
