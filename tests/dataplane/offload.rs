//! Tests that a task cannot use checksum offload to change a packet after the programs have checked it.

use std::net::UdpSocket;
use std::os::fd::AsRawFd;

use mesh_abi::addressing::task_mac;
use mesh_abi::drop::DropReason;
use nix::libc;

use crate::traffic::{TIMEOUT, checksum, frames};
use crate::world::{CLIENT, World, shell};

#[tokio::test(flavor = "multi_thread")]
async fn task_cannot_overwrite_port_with_offloaded_checksum() {
    const PACKET_VNET_HDR: i32 = 15;
    let world = World::with_service(1, 1).await;
    shell(&world.nodes[0].netns, "ethtool -K eth0 tx off").unwrap();
    let (task, on) = (world.task(1), 1_i32);
    let socket = frames(&task.netns, "eth0");
    #[expect(unsafe_code, reason = "no crate wraps this option")]
    // SAFETY: the pointer and the length describe `on`.
    let result = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_PACKET, PACKET_VNET_HDR, (&raw const on).cast(), 4)
    };
    assert_eq!(result, 0);
    let server = world.client.run(|| UdpSocket::bind((CLIENT, 9))).unwrap().unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut ip =
        [&[0x45, 0, 0, 29, 0, 0, 0, 0, 64, 17, 0, 0][..], &task.address.octets(), &CLIENT.octets()].concat();
    let sum = checksum(&ip).to_be_bytes();
    ip[10..12].copy_from_slice(&sum);
    // The first frame asks for a checksum in place of the source port. The second frame asks for no offload.
    for flags in [1, 0] {
        let offload = [&[flags, 0][..], &[0, 0, 34, 0].map(u16::to_ne_bytes).concat()].concat();
        let udp = [40_000, 9, 9, 0].map(u16::to_be_bytes).concat();
        socket
            .send(&[&offload[..], &[2; 6], &task_mac(task.id), &[8, 0], &ip, &udp, &[flags]].concat())
            .unwrap();
    }
    let mut flags = [9];
    let (_, from) = server.recv_from(&mut flags).unwrap();
    assert_eq!(flags, [0], "the forged packet arrived from {from}");
    assert_eq!(world.nodes[0].drops(DropReason::name(DropReason::ForgedOffload)).await, 1);
}
