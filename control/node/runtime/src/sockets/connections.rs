//! Counts a task's TCP connections from the `/proc/net` tables of its network namespace.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};

use procfs::FromBufReadSI;
use procfs::net::{TcpNetEntries, TcpNetEntry, TcpState};

use super::sock_diag;

/// Counts of a task's open TCP connections. Connections from the task to itself are excluded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Connections {
    /// Number of connections to ports on which the task listens.
    pub inbound: usize,
    /// Number of connections that the task has closed, but whose data or FIN the peer has not yet acknowledged.
    pub unsent: usize,
    /// The inbound connections that are established.
    pub established: Vec<Connection>,
    /// The ports whose connections count as inbound.
    pub listening: BTreeSet<u16>,
}

/// A TCP connection. Its methods block, and must run in the connection's network namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connection {
    pub(super) local: SocketAddr,
    pub(super) peer: SocketAddr,
}

impl Connection {
    /// Returns the connection of a socket, with IPv4-mapped addresses converted to IPv4.
    fn of(socket: &TcpNetEntry) -> Self {
        Self {
            local: canonical(socket.local_address),
            peer: canonical(socket.remote_address),
        }
    }

    /// Returns whether the peer is a loopback address or the connection's own local address.
    fn is_internal(&self) -> bool {
        self.peer.ip().is_loopback() || self.peer.ip() == self.local.ip()
    }

    pub fn local_address(&self) -> IpAddr {
        self.local.ip()
    }

    /// Returns the local port and the peer's port.
    pub fn ports(&self) -> (u16, u16) {
        (self.local.port(), self.peer.port())
    }

    /// Returns whether the connection is still established. This is far cheaper than [`Connections::count`], for which
    /// the kernel scans the TCP table of the whole host.
    pub fn is_established(&self) -> io::Result<bool> {
        Ok(sock_diag::established(self)?.is_some())
    }

    /// Resets the connection. Fails if the kernel lacks `CONFIG_INET_DIAG_DESTROY`.
    pub fn reset(&self) -> io::Result<()> {
        sock_diag::destroy(self)
    }
}

impl Connections {
    /// Counts the connections in the calling thread's network namespace. Fails if `/proc/net` cannot be read. This call
    /// blocks.
    pub fn count() -> io::Result<Self> {
        Self::default().recount()
    }

    /// Counts the connections like [`Self::count`], but includes those of listeners closed since `self` was read.
    pub fn recount(&self) -> io::Result<Self> {
        let tables = [read_table("tcp")?, read_table("tcp6")?];
        Self::from_tables(&tables, self.listening.clone())
    }

    fn from_tables(tables: &[String; 2], mut listening: BTreeSet<u16>) -> io::Result<Self> {
        let mut sockets = Vec::new();
        for table in tables {
            let entries = TcpNetEntries::from_buf_read(table.as_bytes(), procfs::current_system_info());
            sockets.extend(entries.map_err(io::Error::other)?.0);
        }
        let listeners = sockets.iter().filter(|socket| socket.state == TcpState::Listen);
        listening.extend(listeners.map(|socket| socket.local_address.port()));
        let mut connections = Self {
            listening,
            ..Self::default()
        };
        for socket in &sockets {
            connections.add(socket);
        }
        Ok(connections)
    }

    fn add(&mut self, socket: &TcpNetEntry) {
        let connection = Connection::of(socket);
        let is_open = !matches!(
            socket.state,
            TcpState::SynSent | TcpState::TimeWait | TcpState::Close | TcpState::Listen
        );
        if !is_open || connection.is_internal() {
            return;
        }
        if matches!(
            socket.state,
            TcpState::FinWait1 | TcpState::Closing | TcpState::LastAck
        ) {
            self.unsent += 1;
        }
        if !self.listening.contains(&connection.local.port()) {
            return;
        }
        self.inbound += 1;
        if socket.state == TcpState::Established {
            self.established.push(connection);
        }
    }
}

/// Reads a socket table of the calling thread's network namespace. A kernel without IPv6 has no `tcp6`, so a missing
/// table counts as empty.
fn read_table(name: &str) -> io::Result<String> {
    match fs::read_to_string(format!("/proc/thread-self/net/{name}")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read,
    }
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    const HEAD: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n";
    /// The columns that follow the state.
    const TAIL: &str = "00000000:00000000 00:00000000 00000000 0 0 1";

    /// Builds a `/proc/net/tcp` table in little-endian format from (local port, peer address, state) tuples.
    fn table(sockets: &[(u16, &str, u8)]) -> String {
        let line = |(port, peer, state): &(u16, &str, u8)| {
            format!("   0: 0F00000A:{port:04X} {peer}:D431 {state:02X} {TAIL}\n")
        };
        HEAD.to_owned() + &sockets.iter().map(line).collect::<String>()
    }

    const PEER: &str = "C80200C0";
    const NO_PEER: &str = "00000000";
    const LOOPBACK: &str = "0100007F";
    const OWN_ADDRESS: &str = "0F00000A";

    #[test]
    #[cfg(target_endian = "little")]
    fn connections_are_counted_by_state_and_direction() {
        let of = |sockets: &[(u16, &str, u8)]| {
            Connections::from_tables(&[table(sockets), String::new()], BTreeSet::new()).unwrap()
        };
        let listens = (80, NO_PEER, 10);
        for (state, inbound, unsent) in [
            (1, 1, 0),
            (3, 1, 0),
            (4, 1, 1),
            (5, 1, 0),
            (6, 0, 0),
            (7, 0, 0),
            (8, 1, 0),
            (9, 1, 1),
            (11, 1, 1),
        ] {
            let seen = of(&[listens, (80, PEER, state)]);
            assert_eq!(
                (seen.inbound, seen.unsent, seen.established.len()),
                (inbound, unsent, (state == 1).into()),
                "state {state}"
            );
            assert_eq!(
                of(&[(80, PEER, state)]).inbound,
                0,
                "without a listener, the connection is outbound"
            );
            for own in [LOOPBACK, OWN_ADDRESS] {
                assert_eq!(
                    of(&[listens, (80, own, state)]),
                    of(&[listens]),
                    "connections within the task do not count"
                );
            }
        }
        assert_eq!(of(&[listens, (40_000, PEER, 2)]), of(&[listens]));
        assert_eq!(
            Connections::from_tables(&[String::new(), String::new()], BTreeSet::new()).unwrap(),
            Connections::default()
        );
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn recount_includes_late_connections_of_closed_listener() {
        let before =
            Connections::from_tables(&[table(&[(80, NO_PEER, 10)]), String::new()], BTreeSet::new()).unwrap();
        let after = [table(&[(80, PEER, 1), (40_000, PEER, 1)]), String::new()];
        assert_eq!(
            Connections::from_tables(&after, before.listening)
                .unwrap()
                .established
                .len(),
            1
        );
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn ipv4_connections_to_dual_stack_sockets_are_counted() {
        let rows = [
            "   0: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A",
            "   1: 0000000000000000FFFF00000F00000A:0050 0000000000000000FFFF0000C80200C0:D431 01",
            "   2: 00000000000000000000000001000000:0050 00000000000000000000000001000000:D431 01",
            "   3: 0000000000000000FFFF00000100007F:0050 0000000000000000FFFF00000100007F:D431 01",
            "   4: 0000000000000000FFFF00000F00000A:0050 0000000000000000FFFF00000F00000A:D431 01",
        ];
        let six = HEAD.to_owned() + &rows.map(|row| format!("{row} {TAIL}\n")).concat();
        assert_eq!(
            Connections::from_tables(&[HEAD.to_owned(), six], BTreeSet::new())
                .unwrap()
                .inbound,
            1
        );
    }

    #[test]
    fn malformed_table_is_an_error() {
        let tables = [HEAD.to_owned() + "nonsense\n", String::new()];
        assert!(Connections::from_tables(&tables, BTreeSet::new()).is_err());
    }

    #[test]
    fn proc_net_tcp_of_running_kernel_is_parsed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        let _client = TcpStream::connect(local).unwrap();
        let (_server, peer) = listener.accept().unwrap();
        assert!(Connections::count().unwrap().listening.contains(&local.port()));
        let table = read_table("tcp").unwrap();
        let sockets = TcpNetEntries::from_buf_read(table.as_bytes(), procfs::current_system_info())
            .unwrap()
            .0;
        let server = sockets
            .iter()
            .find(|socket| Connection::of(socket) == Connection { local, peer });
        assert_eq!(server.unwrap().state, TcpState::Established);
    }
}
