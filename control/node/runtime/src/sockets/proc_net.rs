//! Parses the socket tables in `/proc/net`. See proc(5), and the kernel's `net/ipv4/tcp_ipv4.c` and
//! `include/net/tcp_states.h`.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use mesh_core::port::Protocol;

use super::Listener;

/// The kernel's numbers for socket states.
pub mod state {
    pub const ESTABLISHED: u8 = 1;
    pub const SYN_SENT: u8 = 2;
    pub const FIN_WAIT1: u8 = 4;
    pub const TIME_WAIT: u8 = 6;
    /// The state of a closed TCP socket, and of an unconnected UDP socket.
    pub const CLOSE: u8 = 7;
    pub const LAST_ACK: u8 = 9;
    pub const LISTEN: u8 = 10;
    pub const CLOSING: u8 = 11;
}

/// One row of a `/proc/net` socket table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Socket {
    /// Local address.
    pub local: IpAddr,
    /// Local port.
    pub port: u16,
    /// Remote address.
    pub peer: IpAddr,
    pub peer_port: u16,
    /// The kernel's number for the socket's state. [`state`] defines constants for some of the values.
    pub state: u8,
    /// ID of the user who owns the socket.
    pub uid: u32,
    /// Inode of the socket, or 0 if no process has it open.
    pub inode: u64,
}

/// Reads the kernel's socket tables for `protocol` from `/proc/thread-self/net`. Returns the IPv4 table and then the
/// IPv6 table. The IPv6 table is empty if the kernel does not support IPv6.
pub fn tables(protocol: Protocol) -> io::Result<[String; 2]> {
    let names = match protocol {
        Protocol::Tcp => ["tcp", "tcp6"],
        Protocol::Udp => ["udp", "udp6"],
    };
    let [four, six] = names.map(|name| match fs::read_to_string(format!("/proc/thread-self/net/{name}")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read,
    });
    Ok([four?, six?])
}

/// Parses the text of a socket table, such as `/proc/net/tcp`. Skips the header and any malformed rows.
pub fn sockets(table: &str) -> impl Iterator<Item = Socket> {
    table.lines().skip(1).filter_map(socket)
}

/// Returns the listeners of `protocol`, or nothing if its tables cannot be read.
pub fn listeners(protocol: Protocol) -> Vec<Listener> {
    tables(protocol).unwrap_or_default().iter().flat_map(|table| listeners_in(table, protocol)).collect()
}

fn listeners_in(table: &str, protocol: Protocol) -> Vec<Listener> {
    let waiting = match protocol {
        Protocol::Tcp => state::LISTEN,
        Protocol::Udp => state::CLOSE,
    };
    let waiting = sockets(table).filter(|socket| socket.state == waiting);
    waiting
        .map(|Socket { local, port, uid, inode, .. }| Listener {
            protocol,
            address: local,
            port,
            uid,
            inode,
            is_full: false,
        })
        .collect()
}

/// Parses a row with the columns `sl local_address rem_address st tx_queue:rx_queue tr:tm->when retrnsmt uid timeout
/// inode`.
fn socket(line: &str) -> Option<Socket> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let (local, port) = fields.next()?.rsplit_once(':')?;
    let (peer, peer_port) = fields.next()?.rsplit_once(':')?;
    let state = u8::from_str_radix(fields.next()?, 16).ok()?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let uid = fields.nth(3).and_then(|uid| uid.parse().ok()).unwrap_or(0);
    let inode = fields.nth(1).and_then(|inode| inode.parse().ok()).unwrap_or(0);
    Some(Socket {
        local: address(local)?,
        port,
        peer: address(peer)?,
        peer_port: u16::from_str_radix(peer_port, 16).ok()?,
        state,
        uid,
        inode,
    })
}

/// Parses an address that the kernel has printed as hexadecimal 32-bit words in host byte order.
fn address(text: &str) -> Option<IpAddr> {
    let word = |at: usize| Some(u32::from_str_radix(text.get(at * 8..at * 8 + 8)?, 16).ok()?.to_ne_bytes());
    match text.len() {
        8 => Some(Ipv4Addr::from(word(0)?).into()),
        32 => {
            let bytes = [word(0)?, word(1)?, word(2)?, word(3)?].concat();
            Some(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// Builds a socket table from (local address, state, inode) tuples.
    fn table(sockets: &[(&str, &str, u64)]) -> String {
        let head = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n";
        let line = |(address, state, inode): &(&str, &str, u64)| {
            format!(
                "0: {address} 00000000:0000 {state} 00000000:00000000 00:00000000 00000000 0 0 {inode} 1\n"
            )
        };
        head.to_owned() + &sockets.iter().map(line).collect::<String>()
    }

    #[cfg(target_endian = "little")]
    #[test]
    fn connected_sockets_are_not_reported_as_listening() {
        let found = |table: &str, protocol| -> Vec<(String, u16, u64)> {
            let listeners = listeners_in(table, protocol).into_iter();
            listeners.map(|found| (found.address.to_string(), found.port, found.inode)).collect()
        };
        let tcp = table(&[
            ("00000000:0016", "0A", 1),
            ("0100007F:0017", "0A", 2),
            ("00000000:0018", "01", 3),
            ("0B0200C0:0019", "0A", 4),
            ("00000000000000000000000000000000:001B", "0A", 6),
            ("00000000000000000000000001000000:001C", "0A", 7),
        ]);
        let expected =
            [("0.0.0.0", 22, 1), ("127.0.0.1", 23, 2), ("192.0.2.11", 25, 4), ("::", 27, 6), ("::1", 28, 7)];
        assert_eq!(
            found(&tcp, Protocol::Tcp),
            expected.map(|(at, port, inode)| (at.to_owned(), port, inode))
        );
        let udp = table(&[("00000000:0035", "07", 1), ("00000000:0036", "01", 3)]);
        assert_eq!(found(&udp, Protocol::Udp), [("0.0.0.0".to_owned(), 53, 1)]);
    }

    #[test]
    fn proc_net_tcp_of_running_kernel_is_parsed() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        client.write_all(b"x").unwrap();
        server.read_exact(&mut [0]).unwrap();
        let [table, _] = tables(Protocol::Tcp).unwrap();
        let own: Vec<Socket> = sockets(&table).filter(|socket| socket.port == port).collect();
        assert!(own.iter().any(|socket| socket.state == state::LISTEN), "{own:?}");
        assert!(own.iter().any(|socket| socket.state == 1 && socket.peer.is_loopback()), "{own:?}");
    }
}
