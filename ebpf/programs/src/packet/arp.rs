//! Proxy ARP (RFC 826). Requests are answered locally and never forwarded. The MAC address in a reply is derived from
//! the requested IP address.

use mesh_abi::Be32;
use mesh_abi::addressing::{DNS_CLIENT_MASK, DNS_CLIENT_NET, DNS_SERVER, mac_of};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::TaskInterface;

use crate::packet::buffer::Buffer;
use crate::packet::skb::Skb;
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{ETH_LEN, address, nat};

/// First eight bytes of an ARP request for IPv4 over Ethernet.
const REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
/// First eight bytes of an ARP reply for IPv4 over Ethernet.
const REPLY: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 2];

/// A parsed ARP request.
struct ArpRequest {
    sender_mac: [u8; 6],
    sender: Be32,
    target: Be32,
}

/// Replies to a task's ARP request if the requested address is the DNS server's, or is another address in the task's
/// subnet. A request for the task's own address gets no reply. Drops requests with a spoofed sender.
#[inline(always)]
pub fn from_task(skb: Skb, interface: &TaskInterface) -> Result<Verdict, Reject> {
    let request = read(skb)?;
    let probing = request.sender == Be32::ZERO;
    if !interface.has_mac(request.sender_mac) || (request.sender != interface.address && !probing) {
        return Err(DropReason::SpoofedArp.into());
    }
    let inside =
        request.target.raw() & interface.mask.raw() == interface.address.raw() & interface.mask.raw();
    let other = inside && request.target != interface.address;
    if other || request.target == DNS_SERVER {
        answer(skb, &request)
    } else {
        Err(DropReason::ArpUnanswered.into())
    }
}

/// Answers the DNS server's ARP request for any address in 198.18.0.0/15. Queries from tasks reach the server with
/// source addresses in that range.
#[inline(always)]
pub fn from_dns(skb: Skb) -> Result<Verdict, Reject> {
    let request = read(skb)?;
    if request.target.raw() & DNS_CLIENT_MASK.raw() == DNS_CLIENT_NET.raw() {
        answer(skb, &request)
    } else {
        Err(DropReason::ArpUnanswered.into())
    }
}

#[inline(always)]
fn read(skb: Skb) -> Result<ArpRequest, DropReason> {
    let arp: [u8; 28] = skb.load(ETH_LEN).ok_or(DropReason::Runt)?;
    let [
        h0,
        h1,
        h2,
        h3,
        h4,
        h5,
        h6,
        h7,
        m0,
        m1,
        m2,
        m3,
        m4,
        m5,
        s0,
        s1,
        s2,
        s3,
        ..,
        t0,
        t1,
        t2,
        t3,
    ] = arp;
    if [h0, h1, h2, h3, h4, h5, h6, h7] != REQUEST {
        return Err(DropReason::ArpUnanswered);
    }
    Ok(ArpRequest {
        sender_mac: [m0, m1, m2, m3, m4, m5],
        sender: address([s0, s1, s2, s3]),
        target: address([t0, t1, t2, t3]),
    })
}

#[inline(always)]
fn answer(skb: Skb, request: &ArpRequest) -> Result<Verdict, Reject> {
    write(skb, request)?;
    count(skb, Path::Arp);
    Ok(Verdict::task(skb.ifindex()))
}

#[inline(never)]
fn write(skb: Skb, request: &ArpRequest) -> Result<(), DropReason> {
    let mut arp = [0u8; 28];
    let mac = mac_of(request.target);
    arp[0..8].copy_from_slice(&REPLY);
    arp[8..14].copy_from_slice(&mac);
    arp[14..18].copy_from_slice(&request.target.bytes());
    arp[18..24].copy_from_slice(&request.sender_mac);
    arp[24..28].copy_from_slice(&request.sender.bytes());
    skb.overwrite(ETH_LEN, &arp)?;
    nat::set_macs(skb, mac, request.sender_mac)
}
