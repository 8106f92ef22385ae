//! Replies of published ports leave by the interface that their request came in by. That is the one with the address which
//! was asked, or else the one that the node's routes lead to the client by: nobody draws replies elsewhere by using his name.

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::Be32;
use mesh_abi::net::{ClientKey, NodeAddress};

use crate::maps::{NODE_ADDRESSES, ROUTED_CLIENTS};
use crate::packet::buffer::Buffer;
use crate::packet::next_hop::{self, LOOPBACK_IFINDEX};
use crate::packet::skb::Skb;
use crate::shared::Lookup;

/// Where the node has this address.
#[inline(always)]
pub fn own_address(address: Be32) -> Option<&'static NodeAddress> {
    NODE_ADDRESSES.lookup(address)
}

/// Notes where a client's request has come in.
#[inline(always)]
pub fn note_request(skb: Skb, client: Be32, asked: Be32) {
    note_client(skb.0, client.raw(), asked.raw());
}

/// A global function; see [`crate::packet::Packet`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_client(skb: *mut __sk_buff, client: u32, asked: u32) -> i32 {
    let (skb, key) = (Skb(skb), ClientKey { client: Be32::from_raw(client), asked: Be32::from_raw(asked) });
    let elsewhere = own_address(key.asked).is_some_and(|own| own.ifindex != skb.ifindex());
    let is_new = elsewhere && ROUTED_CLIENTS.get_ptr(key).is_none();
    let is_routed = is_new && next_hop::interface(skb, key.asked, key.client) == skb.ifindex();
    i32::from(is_routed && ROUTED_CLIENTS.insert(key, 0, 0).is_ok())
}

/// Index of the interface that the client's replies leave by; `None` when the address is not this node's.
#[inline(always)]
pub fn to_client(skb: Skb, client: Be32, asked: Be32) -> Option<u32> {
    Some(client_interface(skb.0, client.raw(), asked.raw())).filter(|ifindex| *ifindex != 0)
}

/// A global function; see [`crate::packet::Packet`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn client_interface(skb: *mut __sk_buff, client: u32, asked: u32) -> u32 {
    let key = ClientKey { client: Be32::from_raw(client), asked: Be32::from_raw(asked) };
    let Some(own) = own_address(key.asked) else { return 0 };
    if own.ifindex == LOOPBACK_IFINDEX || ROUTED_CLIENTS.get_ptr(key).is_some() {
        next_hop::interface(Skb(skb), key.asked, key.client)
    } else {
        own.ifindex
    }
}
