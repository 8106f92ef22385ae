//! Tests XDP on the uplink with real packets.

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use mesh_dataplane::XdpMode;
use mesh_dataplane::desired::{IngressReply, Method};
use mesh_dataplane::netlink::Netlink;
use nix::libc;

use crate::traffic::{ping, tcp, tcp_server};
use crate::world::{CLIENT, PUBLISHED, TARGET, World, plug, shell};

/// Runs a bpf(2) command that returns a new descriptor.
#[allow(unsafe_code)]
fn bpf(command: i32, attributes: &[u64]) -> OwnedFd {
    // SAFETY: the kernel reads only the given bytes, and the callers keep the memory alive to which they point.
    let fd = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            attributes.as_ptr(),
            size_of_val(attributes),
        )
    };
    assert!(fd >= 0, "{}", std::io::Error::last_os_error());
    // SAFETY: the descriptor is new, so it has no other owner.
    unsafe { OwnedFd::from_raw_fd(fd.try_into().unwrap()) }
}

/// Makes the second node's veth behave like a physical link, for as long as the result lives. Its packets arrive with
/// their checksums filled in and without segmentation offload, and it can send with `XDP_TX`.
///
/// That needs an XDP program on the peer. With GRO alone, Linux 6.12 queues the frames but does not wake the peer.
fn physical_link(world: &World) -> OwnedFd {
    const PROG_LOAD: i32 = 5;
    const LINK_CREATE: i32 = 28;
    const PROG_TYPE_XDP: u64 = 6;
    const ATTACH_TYPE_XDP: u64 = 37;
    /// The instructions `r0 = XDP_PASS` and `exit`.
    static PASS: [u64; 2] = [0x2_0000_00b7, 0x95];
    shell(&world.switch, "ethtool -K n1 tx off").unwrap();
    let program = bpf(
        PROG_LOAD,
        &[
            PROG_TYPE_XDP | (2 << 32),
            PASS.as_ptr() as u64,
            c"GPL".as_ptr() as u64,
        ],
    );
    let attach = || {
        let ifindex = u64::from(nix::net::if_::if_nametoindex("n1").unwrap());
        bpf(
            LINK_CREATE,
            &[
                u64::try_from(program.as_raw_fd()).unwrap() | (ifindex << 32),
                ATTACH_TYPE_XDP,
            ],
        )
    };
    world.switch.run(attach).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_survives_xdp_mode_changes() {
    let mut world = World::with_service(2, 1).await;
    let _link = physical_link(&world);
    tcp_server(&world.task(1).netns, TARGET, "1");
    let mut connection = tcp(&world.client, (world.nodes[1].address, PUBLISHED)).unwrap();
    for mode in [XdpMode::Generic, XdpMode::Native, XdpMode::Native, XdpMode::Off] {
        (world.nodes[1].dataplane, world.nodes[1].xdp) = (None, mode);
        world.nodes[1].open().await;
        for reply in [IngressReply::Through, IngressReply::Direct] {
            world.reply = reply;
            world.apply().await;
            let node = &world.nodes[1];
            node.dataplane().check_paths().await;
            let status = node.dataplane().xdp_status().await.borrow().clone().unwrap();
            assert_eq!(status.mode, mode, "{status}");
            let before = node.packets("xdp").await;
            for (round, bytes) in [100; 50].into_iter().chain([1_000_000]).enumerate() {
                let echoed = connection.echo(bytes);
                assert!(
                    matches!(echoed, Ok(true)),
                    "{mode:?}, {reply:?}, round {round}: {echoed:?}"
                );
            }
            let carried = node.packets("xdp").await - before;
            assert!(
                if mode == XdpMode::Off {
                    carried == 0
                } else {
                    carried > 20
                },
                "{mode:?}, {reply:?}: {carried}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn xdp_is_disabled_if_its_self_test_cannot_transmit_packets() {
    // Run the XDP self-test on a working link and on a broken one. A plain veth drops `XDP_TX` frames.
    let mut world = World::with_service(2, 1).await;
    (world.nodes[1].dataplane, world.nodes[1].xdp) = (None, XdpMode::Native);
    world.nodes[1].open().await;
    tcp_server(&world.task(1).netns, TARGET, "1");
    for mode in [XdpMode::Native, XdpMode::Off] {
        // Replace the NIC, because each NIC is tested once.
        let node = &world.nodes[1];
        shell(&node.netns, "ip link delete eth0").unwrap();
        plug(
            &Netlink::open(&world.switch).unwrap(),
            &node.netns,
            "n1",
            node.address,
        )
        .await;
        shell(&node.netns, "ip link set eth0 address 02:00:00:00:00:12").unwrap();
        shell(&world.switch, "ethtool -K n1 tx off").unwrap();
        for other in [&world.client, &world.nodes[0].netns] {
            shell(other, "ip neighbour flush dev eth0").unwrap();
        }
        let _link = (mode == XdpMode::Native).then(|| physical_link(&world));
        world.apply().await;
        node.dataplane().resync().await.unwrap();
        let before = node.packets("xdp").await;
        assert!(
            tcp(&world.client, (node.address, PUBLISHED))
                .unwrap()
                .echo(100_000)
                .unwrap()
        );
        assert_eq!(
            node.packets("xdp").await,
            before,
            "XDP forwarded packets before its self-test"
        );
        let paths = world.nodes[1].dataplane().check_paths().await;
        let status = world.nodes[1]
            .dataplane()
            .xdp_status()
            .await
            .borrow()
            .clone()
            .unwrap();
        assert_eq!(status.mode, mode, "{status}: {paths:?}");
        assert!(
            tcp(&world.client, (world.nodes[1].address, PUBLISHED))
                .unwrap()
                .echo(100_000)
                .unwrap()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn xdp_keeps_forwarding_connections_after_maglev_backends_change() {
    let mut world = World::with_service(3, 1).await;
    let _link = physical_link(&world);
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
        node.dataplane().check_paths().await;
        let by_tc = async || {
            node.packets("ingress-out").await + node.packets("reply-in").await - node.packets("xdp").await
        };
        let before = by_tc().await;
        connections.extend((0..100).map(|_| tcp(&world.client, (node.address, PUBLISHED)).unwrap()));
        // Check that XDP handled most packets. The tc hook should see only the first two replies of each of the 100
        // connections, which is 200 packets. The limit allows for 80 more.
        assert!(by_tc().await - before < 280);
        assert!(
            connections
                .iter_mut()
                .all(|connection| connection.echo(10_000).unwrap())
        );
    }
}
