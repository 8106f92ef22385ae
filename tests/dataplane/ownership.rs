//! Tests which resources the dataplane creates and cleans up, and how it handles uplink changes and invalid states.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use mesh_dataplane::netlink::{Netlink, Veth, VethEnd};
use mesh_dataplane::netns::Netns;
use mesh_dataplane::{Dataplane, DataplaneError, sysctl};

use crate::masquerade::eventually;
use crate::traffic::{tcp, tcp_server};
use crate::world::{PUBLISHED, TARGET, VNI, World, shell};

const RESERVED: &str = "net/ipv4/ip_local_reserved_ports";

#[tokio::test(flavor = "multi_thread")]
async fn leaving_cluster_removes_interfaces_mounts_and_port_reservations() {
    let mut world = World::with_service(2, 2).await;
    let node = &world.nodes[0];
    let devices = [
        "eth0",
        "lo",
        "mesh-dns",
        "mesh-host",
        "mesh-host-peer",
        "mesh-vx",
        "mv1",
    ]
    .map(str::to_owned);
    assert_eq!(node.devices().await, BTreeSet::from(devices));
    assert_eq!(
        sysctl::read(&node.netns, RESERVED).unwrap(),
        PUBLISHED.to_string()
    );
    let dns = node.dataplane().dns_netns();
    assert!(dns.exists());

    let dataplane = world.nodes[0].dataplane.take().unwrap();
    dataplane.leave().await.unwrap();
    let node = &world.nodes[0];
    assert_eq!(
        node.devices().await,
        BTreeSet::from(["eth0", "lo"].map(str::to_owned))
    );
    assert_eq!(sysctl::read(&node.netns, RESERVED).unwrap(), "");
    assert!(!dns.exists());
    assert_eq!(world.mounts(&node.run_dir), 0);
    let left: Vec<_> = std::fs::read_dir(&node.run_dir).unwrap().collect();
    assert!(left.is_empty(), "{left:?}");
    // After `leave` has removed the dataplane from the node, opening a new dataplane there must work.
    world.nodes[0].open().await;
    world.apply().await;
    assert!(world.nodes[0].devices().await.contains("mv1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn host_processes_cannot_forge_tunnel_packets() {
    let mut world = World::with_service(2, 1).await;
    let (netns, other) = (world.nodes[0].netns.clone(), world.nodes[1].address);
    let send = |user: u32, port: u16| {
        let send = || {
            let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
            std::os::unix::fs::fchown(&socket, Some(user), None)?;
            socket.send_to(b"fake VXLAN", (other, port))
        };
        netns.run(send).unwrap().map_err(|error| error.kind())
    };
    // Without IPsec, the eBPF program sees every datagram, so the node has no routing rule.
    send(1000, 4789).unwrap();
    shell(&netns, "ip xfrm policy add dst 198.51.100.1 dir out action block").unwrap();
    world.nodes[0].dataplane().resync().await.unwrap();
    assert_eq!(send(1000, 4789), Err(std::io::ErrorKind::PermissionDenied));
    assert!(send(1000, 4790).is_ok() && send(0, 4790).is_ok());
    let dropped = async || world.nodes[0].drops("forged-tunnel").await;
    assert_eq!(dropped().await, 1);
    // A routing rule blocks the VXLAN port, but there are two ways around the rule. Root is exempt, and other users can
    // bind their socket to an interface. Send forged VXLAN packets in both ways. The eBPF program must drop all of
    // them.
    let (broadcast, multicast) = (Ipv4Addr::BROADCAST, Ipv4Addr::new(224, 0, 0, 1));
    for (count, (user, to)) in (2..).zip([(1000, other), (1000, broadcast), (1000, multicast), (0, other)]) {
        let send = || {
            let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
            socket.set_broadcast(true)?;
            if user != 0 {
                socket2::SockRef::from(&socket).bind_device(Some(b"eth0"))?;
            }
            std::os::unix::fs::fchown(&socket, Some(user), None)?;
            socket.send_to(b"fake VXLAN", (to, 4789))
        };
        netns.run(send).unwrap().unwrap();
        assert_eq!(dropped().await, count, "{user} {to}");
    }
    let mut state = world.state(0);
    state.node.data_path_port = 4790;
    world.nodes[0].dataplane().apply(state).await.unwrap();
    assert!(send(1000, 4789).is_ok() && send(1000, 4790).is_err());
    world.nodes[0].dataplane.take().unwrap().leave().await.unwrap();
    assert!(send(1000, 4790).is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn leftover_task_veth_is_removed_but_unrelated_veth_is_kept() {
    let mut world = World::new(1).await;
    let netlink = Netlink::open(&world.nodes[0].netns).unwrap();
    for (here, there) in [("mv99", "orphan"), ("mvx", "foreign")] {
        let end = |name| VethEnd {
            name,
            mac: None,
            netns: None,
        };
        netlink
            .add_veth(&Veth {
                here: end(here),
                there: end(there),
                mtu: 1500,
            })
            .await
            .unwrap();
    }
    world.add_task(1, 0, VNI, Ipv4Addr::new(10, 0, 1, 3));
    world.apply().await;
    let devices = world.nodes[0].devices().await;
    assert!(
        !devices.contains("mv99") && devices.contains("mvx"),
        "{devices:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn published_port_is_served_on_new_uplink_address() {
    let world = World::with_service(2, 1).await;
    tcp_server(&world.task(1).netns, TARGET, "1");
    let netlink = Netlink::open(&world.nodes[1].netns).unwrap();
    let address = Ipv4Addr::new(192, 0, 2, 99);
    netlink
        .add_address("eth0", "192.0.2.99/24".parse().unwrap())
        .await
        .unwrap();
    // Retry until the published port accepts a connection on the node's new IP address. Connections are refused until
    // the dataplane has noticed that address.
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
    while tcp(&world.client, (address, PUBLISHED)).is_err() {
        assert!(std::time::Instant::now() < deadline);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_uplink_does_not_affect_other_uplinks() {
    let world = World::with_service(2, 2).await;
    let netlink = Netlink::open(&world.nodes[0].netns).unwrap();
    let (second_client, second_address) = (Netns::anonymous().unwrap(), Ipv4Addr::new(198, 51, 100, 1));
    let add = async || {
        let end = |netns| VethEnd {
            name: "eth1",
            mac: None,
            netns,
        };
        netlink
            .add_veth(&Veth {
                here: end(None),
                there: end(Some(&second_client)),
                mtu: 1500,
            })
            .await
            .unwrap();
        for (netns, address) in [
            (&world.nodes[0].netns, second_address),
            (&second_client, Ipv4Addr::new(198, 51, 100, 2)),
        ] {
            shell(
                netns,
                &format!("ip address add {address}/24 dev eth1; ip link set eth1 up"),
            )
            .unwrap();
        }
    };
    add().await;
    let dataplane = world.nodes[0].dataplane();
    let mut state = world.state(0);
    state.node.uplinks.push("eth1".to_owned());
    dataplane.apply(state.clone()).await.unwrap();
    assert!(netlink.delete_link("eth1").await.unwrap());
    // The uplink `eth1` no longer exists. Remove one of the service's two backends, and check that the dataplane still
    // applies this change.
    tcp_server(&world.task(2).netns, TARGET, "2");
    for port in &mut state.published {
        port.backends.remove(&1);
    }
    let report = dataplane.apply(state.clone()).await.unwrap();
    assert!(!report.maps.is_empty(), "{report:?}");
    let std::net::IpAddr::V4(address) = state.node.data_path_addr else {
        panic!("{state:?}")
    };
    for _ in 0..20 {
        assert_eq!(tcp(&world.client, (address, PUBLISHED)).unwrap().name, "2");
    }
    // The dataplane must serve the published port on a recreated uplink without a new desired state.
    add().await;
    let reaches_backend = || Ok(tcp(&second_client, (second_address, PUBLISHED))?.name == "2");
    assert_eq!(eventually("true", reaches_backend), "true");
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_to_attach_one_task_does_not_block_other_tasks() {
    let mut world = World::with_service(1, 1).await;
    let good = world.state(0);
    world.add_task(2, 0, VNI, Ipv4Addr::new(10, 0, 1, 9));
    let mut bad = world.state(0);
    let mut gone = bad.endpoints[&2].clone();
    if let mesh_dataplane::desired::Location::Local(local) = &mut gone.location {
        local.netns = "/run/mesh-no-such-namespace".into();
    }
    bad.endpoints.insert(
        3,
        mesh_dataplane::desired::Endpoint {
            address: "10.0.1.10".parse().unwrap(),
            ..gone
        },
    );
    if let mesh_dataplane::desired::Location::Local(local) = &mut bad.endpoints.get_mut(&3).unwrap().location
    {
        local.dns_client = None;
    }
    let dataplane = world.nodes[0].dataplane();
    let errors = dataplane.apply(bad).await.unwrap_err().errors;
    assert!(
        matches!(errors[..], [DataplaneError::Endpoint { id: 3, .. }]),
        "{errors:?}"
    );
    assert!(
        errors[0].to_string().contains("cannot open network namespace"),
        "{errors:?}"
    );
    let devices = world.nodes[0].devices().await;
    assert!(devices.contains("mv2") && !devices.contains("mv3"), "{devices:?}");
    dataplane.apply(good).await.unwrap();
    assert!(!world.nodes[0].devices().await.contains("mv2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_uplink_settings_are_rejected_before_any_device_is_created() {
    let mut world = World::new(1).await;
    world.add_task(1, 0, VNI, Ipv4Addr::new(10, 0, 1, 3));
    let refuse = async |edit: fn(&mut mesh_dataplane::desired::DesiredState)| {
        let mut state = world.state(0);
        edit(&mut state);
        world.nodes[0]
            .dataplane()
            .apply(state)
            .await
            .unwrap_err()
            .to_string()
    };
    assert_eq!(
        refuse(|state| state.node.uplinks = vec!["eth7".to_owned()]).await,
        "uplink eth7 does not exist on this node (use --uplink to select another interface)"
    );
    assert_eq!(
        refuse(|state| state.node.data_path_addr = "192.0.2.77".parse().unwrap()).await,
        "data path address 192.0.2.77 is not assigned to any uplink (eth0); check --data-path-addr and \
         --uplink"
    );
    assert_eq!(
        world.nodes[0].devices().await,
        BTreeSet::from(["eth0", "lo"].map(str::to_owned))
    );
    let mut state = world.state(0);
    state.endpoints.get_mut(&1).unwrap().vni = 5;
    let left_out = world.nodes[0].dataplane().apply(state).await.unwrap().left_out;
    assert_eq!(
        left_out[0].to_string(),
        "endpoints.1.vni: network 5 does not exist"
    );
}

#[tokio::test]
async fn opening_dataplane_fails_if_network_namespace_is_missing() {
    let config = mesh_dataplane::Config {
        netns: Some("/run/mesh-no-such-namespace".into()),
        run_dir: std::env::temp_dir().join(format!("mesh-none-{}", std::process::id())),
        ..mesh_dataplane::Config::default()
    };
    assert!(matches!(
        Dataplane::open(config).await,
        Err(DataplaneError::Netns(_))
    ));
}
