//! XDP on the uplink, with real packets.

use mesh_dataplane::XdpMode;
use mesh_dataplane::desired::IngressReply;

use crate::traffic::{tcp, tcp_server};
use crate::world::{PUBLISHED, TARGET, World, shell};

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_lives_through_every_mode_and_xdp_carries_it_where_it_is_on() {
    let mut world = World::with_service(2, 1).await;
    // As a wire does: whole checksums and no joined segments, and somebody who takes what XDP sends back.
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
async fn the_self_test_takes_xdp_from_a_card_that_does_not_send_for_it() {
    // A veth loses what XDP sends unless its peer has GRO.
    for (gro, mode) in [("on", XdpMode::Native), ("off", XdpMode::Off)] {
        let mut world = World::with_service(2, 1).await;
        shell(&world.switch, &format!("ethtool -K n1 tx off gro {gro}")).unwrap();
        (world.nodes[1].dataplane, world.nodes[1].xdp) = (None, XdpMode::Native);
        world.nodes[1].open().await;
        world.apply().await;
        let paths = world.nodes[1].dataplane().check_paths().await;
        let status = world.nodes[1].dataplane().xdp_status().await.borrow().clone().unwrap();
        assert_eq!(status.mode, mode, "{status}: {paths:?}");
        tcp_server(&world.task(1).netns, TARGET, "1");
        assert!(tcp(&world.client, (world.nodes[1].address, PUBLISHED)).unwrap().echo(100_000).unwrap());
    }
}
