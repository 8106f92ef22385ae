//! Reads the listeners and connections of the calling thread's network namespace.
//!
//! Use [`crate::netns::run_in`] to read those of another namespace.

mod connections;
mod holder;
mod sock_diag;

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use mesh_model::port::Protocol;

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
    /// Whether a TCP socket's listen queue is full, so that it drops new connections.
    pub is_full: bool,
}

/// Returns the listening TCP sockets and the unconnected UDP sockets in the calling thread's network namespace. This
/// call blocks.
pub fn listeners() -> Vec<Listener> {
    [Protocol::Tcp, Protocol::Udp]
        .into_iter()
        .flat_map(listeners_of)
        .collect()
}

/// Returns the [`listeners`] of one protocol. If the kernel cannot list them, logs a warning and returns none.
pub fn listeners_of(protocol: Protocol) -> Vec<Listener> {
    // Callers poll, so only the first of consecutive failures is logged.
    static TCP_IS_FAILING: AtomicBool = AtomicBool::new(false);
    static UDP_IS_FAILING: AtomicBool = AtomicBool::new(false);
    let (is_failing, kernel_option) = match protocol {
        Protocol::Tcp => (&TCP_IS_FAILING, "CONFIG_INET_DIAG"),
        Protocol::Udp => (&UDP_IS_FAILING, "CONFIG_INET_UDP_DIAG"),
    };
    let listeners = sock_diag::listeners(protocol);
    let was_failing = is_failing.swap(listeners.is_err(), Ordering::Relaxed);
    if !was_failing && let Err(error) = &listeners {
        tracing::warn!(%protocol, %error, "cannot list listening sockets; check that the kernel has {kernel_option}");
    }
    listeners.unwrap_or_default()
}

/// Returns whether a port whose listeners have these `addresses` accepts connections from other machines over IPv4, but
/// not over IPv6.
pub fn is_ipv4_only(addresses: impl Iterator<Item = IpAddr>) -> bool {
    let reachable = addresses
        .map(|address| address.to_canonical())
        .filter(|address| !address.is_loopback());
    reachable.map(|address| address.is_ipv4()).min() == Some(true)
}

/// Returns the number of times that a listen queue has overflowed in the calling thread's network namespace. This call
/// blocks.
pub fn listen_overflows() -> Option<u64> {
    let text = fs::read_to_string("/proc/thread-self/net/netstat").ok()?;
    let mut lines = text
        .lines()
        .filter(|line| line.starts_with("TcpExt:"))
        .map(str::split_whitespace);
    let (names, values) = (lines.next()?, lines.next()?);
    names
        .zip(values)
        .find(|(name, _)| *name == "ListenOverflows")?
        .1
        .parse()
        .ok()
}

/// Returns the inodes of the sockets that a process has open, or an empty set if they cannot be read. This call blocks.
pub fn sockets_of(pid: u32) -> BTreeSet<u64> {
    let files = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    let targets = files.filter_map(|file| fs::read_link(file.path()).ok());
    targets
        .filter_map(|target| {
            target
                .to_str()?
                .strip_prefix("socket:[")?
                .strip_suffix(']')?
                .parse()
                .ok()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
    use std::os::fd::AsFd;

    use super::*;

    fn listeners_at(protocol: Protocol, at: SocketAddr) -> Vec<Listener> {
        let mut found = sock_diag::listeners(protocol).unwrap();
        found.retain(|listener| listener.address == at.ip() && listener.port == at.port());
        found
    }

    fn assert_is_only_listener(socket: impl AsFd, protocol: Protocol, at: SocketAddr) {
        let file = rustix::fs::fstat(socket).unwrap();
        let expected = Listener {
            protocol,
            address: at.ip(),
            port: at.port(),
            uid: file.st_uid,
            inode: file.st_ino,
            is_full: false,
        };
        assert_eq!(listeners_at(protocol, at), [expected]);
    }

    #[test]
    fn listeners_are_reported_with_owner_and_inode() {
        for address in ["0.0.0.0:0", "127.0.0.1:0", "[::]:0", "[::1]:0"] {
            let Ok(tcp) = TcpListener::bind(address) else {
                continue;
            };
            let udp = UdpSocket::bind(address).unwrap();
            assert_is_only_listener(&tcp, Protocol::Tcp, tcp.local_addr().unwrap());
            assert_is_only_listener(&udp, Protocol::Udp, udp.local_addr().unwrap());
            // A connected UDP socket is not a listener.
            udp.connect(udp.local_addr().unwrap()).unwrap();
            assert_eq!(listeners_at(Protocol::Udp, udp.local_addr().unwrap()), []);
        }
    }

    #[test]
    fn connected_sockets_are_not_reported_as_listening() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let _client = TcpStream::connect(at).unwrap();
        let _server = listener.accept().unwrap();
        assert_is_only_listener(&listener, Protocol::Tcp, at);
    }
}
