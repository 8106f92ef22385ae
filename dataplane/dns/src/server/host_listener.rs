//! Opens the sockets for queries from host processes, on a loopback address in the node's network namespace.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use socket2::Type;

use super::sockets::open_for_node;

const KINDS: [Type; 2] = [Type::DGRAM, Type::STREAM];

/// Binds UDP and TCP independently, so that one works even if the other cannot be bound. For example, another DNS
/// server that listens on the wildcard address may block only the TCP bind.
pub fn open(address: SocketAddr) -> [Option<OwnedFd>; 2] {
    KINDS.map(|kind| {
        let socket = open_for_node(address, kind).inspect_err(|error| {
            tracing::warn!(%error, %address, ?kind, "cannot bind the DNS socket for host processes; meshd will retry");
        });
        socket.ok().map(OwnedFd::from)
    })
}

/// Returns whether the socket at `index` in the result of [`open`] can be bound now.
pub fn can_bind(address: SocketAddr, index: u8) -> bool {
    KINDS
        .get(usize::from(index))
        .is_some_and(|kind| open_for_node(address, *kind).is_ok())
}
