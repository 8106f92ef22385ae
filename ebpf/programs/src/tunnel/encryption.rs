//! Packets of encrypted networks, to and from their device (`mesh_abi::encryption`).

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

/// Has a packet encrypted for an endpoint of another node. The device drops it while nobody reads.
#[inline(always)]
pub fn send(skb: Skb, to: &Endpoint) -> Result<Verdict, Reject> {
    match address(skb, to) {
        0 => Err(DropReason::Unencrypted.into()),
        device => Ok(Verdict::encrypt(device)),
    }
}

/// Writes where the packet goes, and gives the device; 0 without success.
#[inline(never)]
fn address(skb: Skb, to: &Endpoint) -> u32 {
    let device = device();
    if device == 0
        || nat::set_macs(skb, marked_mac(ENCRYPTED_MARK, to.vni), marked_mac(ENCRYPTED_MARK, to.node.get()))
            .is_err()
    {
        return 0;
    }
    count(skb, Path::EncryptedOut);
    device
}

/// Whether the packet has come out of the device.
#[inline(always)]
pub fn is_decrypted(skb: Skb) -> bool {
    skb.ifindex() == device()
}

/// Node (upper half) and network (lower half) of such a packet, both in host byte order.
#[inline(always)]
pub fn origin(skb: Skb) -> u64 {
    Frame::read(skb)
        .map_or(0, |frame| u64::from(mac_number(frame.dmac)) << 32 | u64::from(mac_number(frame.smac)))
}

/// Whether somebody who is no node would take room in the queue of what is to be decrypted.
#[inline(always)]
pub fn is_strangers(packet: &Packet) -> bool {
    packet.tuple.dport.get() == ENCRYPTION_PORT
        && packet.protocol == UDP
        && device() != 0
        && CONFIG.get(0).is_some_and(|config| config.data_path_addr == packet.dst)
        && PEERS.get_ptr(packet.src).is_none()
}
