//! Selects the outgoing interface for replies from published ports.
//!
//! A client connects to one of this node's IP addresses. By default, the reply leaves through the interface to which
//! that address is assigned. If the address is on the loopback interface, the reply follows the routing table.
//!
//! A request can also arrive on another interface. The reply then leaves through the arrival interface, but only if the
//! node's route to the client uses that interface too. This route check prevents a spoofed request from diverting a
//! client's replies.

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::Be32;
use mesh_abi::net::{ClientKey, NodeAddress};

use crate::maps::{NODE_ADDRESSES, ROUTED_CLIENTS};
use crate::packet::buffer::Buffer;
use crate::packet::next_hop::{self, LOOPBACK_IFINDEX};
use crate::packet::skb::Skb;
use crate::shared::Lookup;

/// Returns the interface to which `address` is assigned, or `None` if `address` does not belong to this node.
#[inline(always)]
pub fn own_address(address: Be32) -> Option<&'static NodeAddress> {
    NODE_ADDRESSES.lookup(address)
}

/// Adds `client` to `ROUTED_CLIENTS` if replies to it must follow the routing table. `requested` is the destination
/// address of the client's request.
///
/// The client is added if both of these are true:
///
/// - The request arrived on an interface that does not have the address `requested`.
/// - The node's route to the client uses that same interface.
#[inline(always)]
pub fn note_request(skb: Skb, client: Be32, requested: Be32) {
    note_client(skb.0, client.raw(), requested.raw());
}

/// Adds `client` to `ROUTED_CLIENTS` if replies to that client must follow the routing table. Returns 1 if the client
/// was added, and 0 otherwise. This is the BPF global function that implements [`note_request`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_client(skb: *mut __sk_buff, client: u32, requested: u32) -> i32 {
    let (skb, key) = (
        Skb(skb),
        ClientKey {
            client: Be32::from_raw(client),
            requested: Be32::from_raw(requested),
        },
    );
    let elsewhere = own_address(key.requested).is_some_and(|own| own.ifindex != skb.ifindex());
    let is_new = elsewhere && ROUTED_CLIENTS.get_ptr(key).is_none();
    let is_routed = is_new && next_hop::interface(skb, key.requested, key.client) == skb.ifindex();
    i32::from(is_routed && ROUTED_CLIENTS.insert(key, 0, 0).is_ok())
}

/// Returns the index of the interface through which replies to `client` must be sent. `requested` is the destination
/// address of the client's request. Returns `None` if that address does not belong to this node, or if there is no
/// route to the client.
#[inline(always)]
pub fn to_client(skb: Skb, client: Be32, requested: Be32) -> Option<u32> {
    Some(client_interface(skb.0, client.raw(), requested.raw())).filter(|ifindex| *ifindex != 0)
}

/// Returns the index of the interface for replies to `client`, or 0 if there is no such interface. This BPF global
/// function implements [`to_client`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn client_interface(skb: *mut __sk_buff, client: u32, requested: u32) -> u32 {
    let key = ClientKey {
        client: Be32::from_raw(client),
        requested: Be32::from_raw(requested),
    };
    let Some(own) = own_address(key.requested) else {
        return 0;
    };
    if own.ifindex == LOOPBACK_IFINDEX || ROUTED_CLIENTS.get_ptr(key).is_some() {
        next_hop::interface(Skb(skb), key.requested, key.client)
    } else {
        own.ifindex
    }
}
