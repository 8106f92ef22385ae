//! Reads the listeners and connections of the calling thread's network namespace.
//!
//! Use [`crate::netns::run_in`] to read those of another namespace.

mod connections;
mod holder;
mod proc_net;
mod sock_diag;

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;

use mesh_core::port::Protocol;

pub use self::connections::{Connection, Connections};
pub use self::holder::PortHolder;

/// A listening TCP socket or an unconnected UDP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listener {
    pub protocol: Protocol,
    /// The local address. It is unspecified if the socket listens on all addresses.
    pub address: IpAddr,
    pub port: u16,
    /// ID of the user who owns the socket.
    pub uid: u32,
    /// Inode of the socket, which [`sockets_of`] can match to a process.
    pub inode: u64,
    /// Whether a TCP socket's listen queue is full, so that it drops new connections. Only `sock_diag` reports it.
    pub is_full: bool,
}

/// Returns the listening TCP sockets and the unconnected UDP sockets in the calling thread's network namespace. This
/// call blocks.
pub fn listeners() -> Vec<Listener> {
    [Protocol::Tcp, Protocol::Udp].into_iter().flat_map(listeners_of).collect()
}

/// Returns the [`listeners`] of one protocol.
pub fn listeners_of(protocol: Protocol) -> Vec<Listener> {
    // If the sock_diag(7) query fails, fall back to `/proc/net`, which is slower because it lists every connection.
    sock_diag::listeners(protocol).unwrap_or_else(|_| proc_net::listeners(protocol))
}

/// Returns whether a port whose listeners have these `addresses` accepts connections from other machines over IPv4, but
/// not over IPv6.
pub fn is_ipv4_only(addresses: impl Iterator<Item = IpAddr>) -> bool {
    let reachable = addresses.map(|address| address.to_canonical()).filter(|address| !address.is_loopback());
    reachable.map(|address| address.is_ipv4()).min() == Some(true)
}

/// Returns the number of times that a listen queue has overflowed in the calling thread's network namespace. This call
/// blocks.
pub fn listen_overflows() -> Option<u64> {
    let text = fs::read_to_string("/proc/thread-self/net/netstat").ok()?;
    let mut lines = text.lines().filter(|line| line.starts_with("TcpExt:")).map(str::split_whitespace);
    let (names, values) = (lines.next()?, lines.next()?);
    names.zip(values).find(|(name, _)| *name == "ListenOverflows")?.1.parse().ok()
}

/// Returns the inodes of the sockets that a process has open, or an empty set if they cannot be read. This call blocks.
pub fn sockets_of(pid: u32) -> BTreeSet<u64> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let targets = files.filter_map(|file| fs::read_link(file.path()).ok());
    targets
        .filter_map(|target| target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener, UdpSocket};

    use super::*;

    /// Returns two lists of the listeners bound to `at`: the first from `sock_diag`, the second from `/proc/net`.
    fn both(protocol: Protocol, at: SocketAddr) -> [Vec<Listener>; 2] {
        let is_there = |listener: &Listener| {
            (listener.protocol, listener.address, listener.port) == (protocol, at.ip(), at.port())
        };
        [sock_diag::listeners(protocol).unwrap(), proc_net::listeners(protocol)]
            .map(|all| all.into_iter().filter(is_there).collect())
    }

    #[test]
    fn sock_diag_and_proc_net_return_same_listening_sockets() {
        for address in ["0.0.0.0:0", "127.0.0.1:0", "[::]:0", "[::1]:0"] {
            let (Ok(tcp), Ok(udp)) = (TcpListener::bind(address), UdpSocket::bind(address)) else { continue };
            for (protocol, at) in
                [(Protocol::Tcp, tcp.local_addr().unwrap()), (Protocol::Udp, udp.local_addr().unwrap())]
            {
                let [diag, tables] = both(protocol, at);
                assert_eq!((diag.len(), &diag), (1, &tables), "{protocol} {at}");
            }
            // A connected UDP socket is not a listener.
            udp.connect(udp.local_addr().unwrap()).unwrap();
            assert_eq!(both(Protocol::Udp, udp.local_addr().unwrap()), [[], []]);
        }
    }
}
