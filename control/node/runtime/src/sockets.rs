//! Reads the sockets of a network namespace: its listeners and its connections. All functions read the
//! namespace of the calling thread; [`crate::netns::run_in`] runs them in another.

mod connections;
mod holder;
mod proc_net;
mod sock_diag;

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;

use mesh_core::port::Protocol;

pub use self::connections::Connections;
pub use self::holder::PortHolder;

/// A socket that others can reach: a TCP listener, or a UDP socket without a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listener {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The local address; unspecified for all of them.
    pub address: IpAddr,
    /// The local port.
    pub port: u16,
    /// The user who opened it.
    pub uid: u32,
    /// Inode of the socket, by which its process is found.
    pub inode: u64,
}

/// Reads all listeners. Blocking.
pub fn listeners() -> Vec<Listener> {
    // A kernel without sock_diag(7) has the tables, at the price of all its connections.
    sock_diag::listeners().unwrap_or_else(|_| proc_net::listeners())
}

/// Inodes of the sockets that a process has open; none where this process may not look. Blocking.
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

    /// What the kernel has there, by `sock_diag` and by its tables.
    fn both(protocol: Protocol, at: SocketAddr) -> [Vec<Listener>; 2] {
        let is_there = |listener: &Listener| {
            (listener.protocol, listener.address, listener.port) == (protocol, at.ip(), at.port())
        };
        [sock_diag::listeners().unwrap(), proc_net::listeners()]
            .map(|all| all.into_iter().filter(is_there).collect())
    }

    #[test]
    fn sock_diag_says_what_the_tables_say() {
        for address in ["0.0.0.0:0", "127.0.0.1:0", "[::]:0", "[::1]:0"] {
            let (Ok(tcp), Ok(udp)) = (TcpListener::bind(address), UdpSocket::bind(address)) else { continue };
            for (protocol, at) in
                [(Protocol::Tcp, tcp.local_addr().unwrap()), (Protocol::Udp, udp.local_addr().unwrap())]
            {
                let [diag, tables] = both(protocol, at);
                assert_eq!((diag.len(), &diag), (1, &tables), "{protocol} {at}");
            }
            // A connected socket waits for nobody else.
            udp.connect(udp.local_addr().unwrap()).unwrap();
            assert_eq!(both(Protocol::Udp, udp.local_addr().unwrap()), [[], []]);
        }
    }
}
