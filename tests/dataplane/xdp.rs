//! Tests XDP on the uplink with real packets.

use mesh_dataplane::XdpMode;
use mesh_dataplane::desired::{IngressReply, Method};
use mesh_dataplane::netlink::Netlink;

use crate::traffic::{ping, tcp, tcp_server};
use crate::world::{CLIENT, PUBLISHED, TARGET, World, plug, shell};

#[tokio::test(flavor = "multi_thread")]
async fn connection_survives_xdp_mode_changes() {
    let mut world = World::with_service(2, 1).await;
    // Make the veth behave like a physical link: it sends packets with their checksums filled in and does not offload
    // segmentation. Also enable GRO, which a veth needs in order to receive the frames that its peer sends with
    // `XDP_TX`.
    shell(&world.switch, "ethtool -K n1 tx off gro on").unwrap();
    tcp_server(&world.task(1).netns, TARGET, "1");
    let mut connection = tcp(&world.client, (world.nodes[1].address, PUBLISHED)).unwrap();
    for mode in [XdpMode::Generic, XdpMode::Native, XdpMode::Native, XdpMode::Off] {
        (world.nodes[1].dataplane, world.nodes[1].xdp) = (None, mode);
        world.nodes[1].open().await;
        for reply in [IngressReply::Through, IngressReply::Direct] {
            world.reply = reply;
            world.apply().await;
            let node = &world.nodes[1];
            let status = node.dataplane().xdp_status().await.borrow().clone().unwrap();
            assert_eq!(status.mode, mode, "{status}");
            let before = node.packets("xdp").await;
            assert!([100; 50].into_iter().chain([1_000_000]).all(|bytes| connection.echo(bytes).unwrap()));
            let carried = node.packets("xdp").await - before;
            assert!(
                if mode == XdpMode::Off { carried == 0 } else { carried > 20 },
                "{mode:?}, {reply:?}: {carried}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn xdp_is_disabled_if_its_self_test_cannot_transmit_packets() {
    // Run the XDP self-test on a working link and on a broken one. Turning GRO off breaks the link, because a veth
    // drops `XDP_TX` frames unless its peer has GRO enabled.
    let mut world = World::with_service(2, 1).await;
    (world.nodes[1].dataplane, world.nodes[1].xdp) = (None, XdpMode::Native);
    world.nodes[1].open().await;
    tcp_server(&world.task(1).netns, TARGET, "1");
    for (gro, mode) in [("on", XdpMode::Native), ("off", XdpMode::Off)] {
        // Replace the NIC, because each NIC is tested once.
        let node = &world.nodes[1];
        shell(&node.netns, "ip link delete eth0").unwrap();
        plug(&Netlink::open(&world.switch).unwrap(), &node.netns, "n1", node.address).await;
        shell(&node.netns, "ip link set eth0 address 02:00:00:00:00:12").unwrap();
        shell(&world.switch, &format!("ethtool -K n1 tx off gro {gro}")).unwrap();
        world.apply().await;
        node.dataplane().resync().await.unwrap();
        let paths = world.nodes[1].dataplane().check_paths().await;
        let status = world.nodes[1].dataplane().xdp_status().await.borrow().clone().unwrap();
        assert_eq!(status.mode, mode, "{status}: {paths:?}");
        assert!(tcp(&world.client, (world.nodes[1].address, PUBLISHED)).unwrap().echo(100_000).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn xdp_keeps_forwarding_connections_after_maglev_backends_change() {
    let mut world = World::with_service(3, 1).await;
    shell(&world.switch, "ethtool -K n1 tx off gro on").unwrap();
    (world.nodes[1].dataplane, world.nodes[1].xdp) = (None, XdpMode::Native);
    world.nodes[1].open().await;
    world.published[0].balancing.method = Some(Method::Maglev);
    // XDP cannot send ARP requests, so fill the neighbour table first.
    for other in [world.nodes[0].address, world.nodes[2].address, CLIENT] {
        assert!(ping(&world.nodes[1].netns, world.nodes[1].address, other, 8));
    }
    let mut connections = Vec::new();
    for (task, draining) in [(1, 3), (3, 1)] {
        tcp_server(&world.task(task).netns, TARGET, "any");
        (world.published[0].backends, world.published[0].inactive) = ([task].into(), [draining].into());
        world.apply().await;
        let node = &world.nodes[1];
        let by_tc = async || {
            node.packets("ingress-out").await + node.packets("reply-in").await - node.packets("xdp").await
        };
        let before = by_tc().await;
        connections.extend((0..100).map(|_| tcp(&world.client, (node.address, PUBLISHED)).unwrap()));
        // Check that XDP handled most packets. The tc hook should see only the first two replies of each of the 100
        // connections, which is 200 packets. The limit allows for 80 more.
        assert!(by_tc().await - before < 280);
        assert!(connections.iter_mut().all(|connection| connection.echo(10_000).unwrap()));
    }
}
