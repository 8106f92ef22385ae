//! Passes the packets of encrypted networks to and from the encryption TAP device (see `mesh_abi::encryption`).

use mesh_abi::addressing::{mac_number, marked_mac};
use mesh_abi::conntrack::UDP;
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::encryption::{ENCRYPTED_MARK, ENCRYPTION_PORT};
use mesh_abi::net::Endpoint;

use crate::maps::{CONFIG, ENCRYPTION_DEVICE, PEERS};
use crate::packet::buffer::Buffer;
use crate::packet::skb::Skb;
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{Frame, Packet, nat};

#[inline(always)]
fn device() -> u32 {
    ENCRYPTION_DEVICE.get(0).map_or(0, |ifindex| *ifindex)
}

/// Redirects a packet for the remote endpoint `to` to the encryption TAP device, where a user-space process reads and
/// encrypts it. Fails if that device does not exist. The device drops packets while no process is reading from it.
#[inline(always)]
pub fn send(skb: Skb, sender: u32, to: &Endpoint) -> Result<Verdict, Reject> {
    match address(skb, sender, to) {
        0 => Err(DropReason::Unencrypted.into()),
        device => Ok(Verdict::encrypt(device)),
    }
}

/// Encodes the endpoint ID `sender`, and the VNI and node address of the destination endpoint `to`, in the packet's MAC
/// addresses. The user-space encryption server reads the destination from those MAC addresses.
///
/// Returns the interface index of the encryption TAP device, or 0 on failure.
#[inline(never)]
fn address(skb: Skb, sender: u32, to: &Endpoint) -> u32 {
    let device = device();
    let ([s0, s1], [v0, v1, v2, v3]) = ((sender as u16).to_be_bytes(), to.vni.to_be_bytes());
    if device == 0
        || nat::set_macs(skb, [s0, s1, v0, v1, v2, v3], marked_mac(ENCRYPTED_MARK, to.node.get())).is_err()
    {
        return 0;
    }
    count(skb, Path::EncryptedOut);
    device
}

/// Returns whether the packet was decrypted in user space, which is the case if it arrived on the encryption TAP
/// device.
#[inline(always)]
pub fn is_decrypted(skb: Skb) -> bool {
    skb.ifindex() == device()
}

/// Returns the origin of a decrypted packet. The upper 32 bits are the sending node's IP address, and the lower 32 bits
/// are the VNI. Both are in host byte order.
#[inline(always)]
pub fn origin(skb: Skb) -> u64 {
    Frame::read(skb)
        .map_or(0, |frame| u64::from(mac_number(frame.dmac)) << 32 | u64::from(mac_number(frame.smac)))
}

/// Returns whether the packet is addressed to the UDP port for encrypted overlay traffic but does not come from a
/// cluster node. Such packets would waste space in the decryption queue.
#[inline(always)]
pub fn is_from_non_peer(packet: &Packet) -> bool {
    packet.tuple.dport.get() == ENCRYPTION_PORT
        && packet.protocol == UDP
        && device() != 0
        && CONFIG.get(0).is_some_and(|config| config.data_path_addr == packet.dst)
        && PEERS.get_ptr(packet.src).is_none()
}
