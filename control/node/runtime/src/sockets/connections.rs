//! Counts a task's TCP connections from the `/proc/net` tables of its network namespace.

use std::collections::BTreeSet;
use std::io;

use mesh_core::port::Protocol;

use super::proc_net::{self, Socket, state};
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
pub struct Connection(Socket);

impl Connection {
    pub fn local_address(&self) -> std::net::IpAddr {
        self.0.local.to_canonical()
    }

    /// Returns the local port and the peer's port.
    pub fn ports(&self) -> (u16, u16) {
        (self.0.port, self.0.peer_port)
    }

    /// Returns whether the connection is still established. This is far cheaper than [`Connections::count`], for which
    /// the kernel scans the TCP table of the whole host.
    pub fn is_established(&self) -> io::Result<bool> {
        Ok(sock_diag::established(&self.0)?.is_some())
    }

    /// Resets the connection. Fails if the kernel lacks `CONFIG_INET_DIAG_DESTROY`.
    pub fn reset(&self) -> io::Result<()> {
        sock_diag::destroy(&self.0)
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
        Ok(Self::from_tables(&proc_net::tables(Protocol::Tcp)?, self.listening.clone()))
    }

    fn from_tables(tables: &[String; 2], mut listening: BTreeSet<u16>) -> Self {
        let sockets = || tables.iter().flat_map(|table| proc_net::sockets(table));
        listening.extend(sockets().filter(|socket| socket.state == state::LISTEN).map(|socket| socket.port));
        let mut connections = Self::default();
        for socket in sockets().filter(|socket| !is_internal(socket)) {
            let alive =
                !matches!(socket.state, state::SYN_SENT | state::TIME_WAIT | state::CLOSE | state::LISTEN);
            connections.inbound += usize::from(alive && listening.contains(&socket.port));
            if socket.state == state::ESTABLISHED && listening.contains(&socket.port) {
                connections.established.push(Connection(socket));
            }
            let closing = matches!(socket.state, state::FIN_WAIT1 | state::CLOSING | state::LAST_ACK);
            connections.unsent += usize::from(closing);
        }
        Self { listening, ..connections }
    }
}

/// Returns whether the peer is a loopback address or the socket's own local address.
fn is_internal(socket: &Socket) -> bool {
    socket.peer.is_loopback() || socket.peer == socket.local
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n";

    /// Builds a `/proc/net/tcp` table in little-endian format from (local port, peer address, state) tuples.
    fn table(sockets: &[(u16, &str, u8)]) -> String {
        let line = |(port, peer, state): &(u16, &str, u8)| {
            format!(
                "   0: 0F00000A:{port:04X} {peer}:D431 {state:02X} 00000000:00000000 00:00000000 00000000\n"
            )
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
            Connections::from_tables(&[table(sockets), String::new()], BTreeSet::new())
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
            assert_eq!(of(&[(80, PEER, state)]).inbound, 0, "without a listener, the connection is outbound");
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
            Connections::from_tables(&[String::new(), String::new()], BTreeSet::new()),
            Connections::default()
        );
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn recount_includes_late_connections_of_closed_listener() {
        let before = Connections::from_tables(&[table(&[(80, NO_PEER, 10)]), String::new()], BTreeSet::new());
        let after = [table(&[(80, PEER, 1), (40_000, PEER, 1)]), String::new()];
        assert_eq!(Connections::from_tables(&after, before.listening).established.len(), 1);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn ipv4_connections_to_dual_stack_sockets_are_counted() {
        let six = HEAD.to_owned()
            + "   0: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A 0\n"
            + "   1: 0000000000000000FFFF00000F00000A:0050 0000000000000000FFFF0000C80200C0:D431 01 0\n"
            + "   2: 00000000000000000000000001000000:0050 00000000000000000000000001000000:D431 01 0\n"
            + "   3: 0000000000000000FFFF00000100007F:0050 0000000000000000FFFF00000100007F:D431 01 0\n"
            + "   4: 0000000000000000FFFF00000F00000A:0050 0000000000000000FFFF00000F00000A:D431 01 0\n"
            + "nonsense\n";
        assert_eq!(Connections::from_tables(&[HEAD.to_owned(), six], BTreeSet::new()).inbound, 1);
    }
}
