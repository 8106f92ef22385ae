//! Uses `sock_diag(7)` to check whether a local task still has a socket for a TCP connection, and to read its
//! statistics.
//!
//! A missing socket does not prove that the connection has ended, because a task may forward packets for other hosts.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use mesh_abi::conntrack::{Direction, Flow, FlowKey, Kind, TCP};
use mesh_abi::proxy::{PROXY_ADDRESS, PROXY_VNI};
use netlink_packet_core::{NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{
    AF_INET, AF_INET6, IPPROTO_TCP, TCP_CLOSE, TCP_LISTEN, TCP_TIME_WAIT,
};
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags, nlas::Nla,
};
use netlink_sys::Socket;
use nix::libc::NETLINK_SOCK_DIAG;
use tokio::sync::watch;

use super::{Addresses, SocketStatistics, is_translated};
use crate::desired::{DesiredState, Vni};
use crate::netns::Netns;
use crate::reconciler::Applied;

/// Offsets of `tcpi_rtt`, in microseconds, and of `tcpi_total_retrans` in `struct tcp_info` (`linux/tcp.h`).
const RTT_OFFSET: usize = 68;
const RETRANSMISSIONS_OFFSET: usize = 100;

/// The state of a TCP connection in its local task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketState {
    /// The task has a socket for the connection, or its sockets cannot be queried.
    Open,
    /// The task is gone, has closed the connection, or listens on the port without having accepted the connection.
    Closed,
    /// The task has no socket on the port. It has closed the connection or forwards it.
    Absent,
}

/// Looks up TCP sockets in the network namespaces of local tasks.
pub struct TaskSockets {
    applied: watch::Receiver<Applied>,
    /// Path of the network namespace of each local task, keyed by the task's VNI and IP address. `None` until the
    /// dataplane has been configured.
    tasks: Option<HashMap<(Vni, Ipv4Addr), PathBuf>>,
    /// Netlink sockets opened during the current conntrack garbage collection pass, keyed by namespace path. They are
    /// closed after the pass, because an open socket keeps its network namespace alive.
    open: HashMap<PathBuf, Option<Socket>>,
}

impl TaskSockets {
    /// Creates a `TaskSockets` that does not know the local tasks yet. [`Self::begin`] loads the list of tasks from
    /// `applied`.
    pub fn new(applied: watch::Receiver<Applied>) -> Self {
        Self {
            applied,
            tasks: None,
            open: HashMap::new(),
        }
    }

    /// Refreshes the list of local tasks at the start of a conntrack garbage collection pass. Returns whether the list
    /// is available.
    pub fn begin(&mut self) -> bool {
        if self.tasks.is_none() || self.applied.has_changed().unwrap_or(false) {
            self.tasks = self.applied.borrow_and_update().state.as_deref().map(namespaces);
        }
        self.tasks.is_some()
    }

    /// Closes the netlink sockets that were opened during a conntrack garbage collection pass.
    pub fn end(&mut self) {
        self.open.clear();
    }

    /// Returns the state of the local task's socket for this TCP flow. Returns `Open` until the task list has been
    /// loaded.
    pub fn state(&mut self, key: &FlowKey, flow: &Flow) -> SocketState {
        let connection = self.connection(key, flow);
        if self
            .tasks
            .as_ref()
            .is_some_and(|tasks| !tasks.contains_key(&connection.owner))
        {
            return SocketState::Closed;
        }
        // If the `sock_diag` query fails, assume that the socket exists, so that no live connection is deleted.
        self.netlink(&connection)
            .and_then(|socket| connection.state(socket).ok())
            .unwrap_or(SocketState::Open)
    }

    /// Returns the statistics of the local task's socket for a flow. Returns `None` if the flow is not TCP, or if the
    /// socket is closed or cannot be queried.
    pub fn statistics(&mut self, key: &FlowKey, flow: &Flow) -> Option<SocketStatistics> {
        let connection = (key.protocol == TCP).then(|| self.connection(key, flow))?;
        connection.statistics(self.netlink(&connection)?)
    }

    fn connection(&self, key: &FlowKey, flow: &Flow) -> Connection {
        let mut addresses = Addresses::default();
        if flow.ends.is_set() {
            let applied = self.applied.borrow();
            let backend = applied
                .state
                .as_ref()
                .and_then(|state| state.endpoints.get(&flow.backend));
            if !(flow.kind == Kind::Published as u8 && backend.is_some_and(is_translated)) {
                addresses = Addresses {
                    settings: applied.ipv6_settings(),
                    ends: flow.ends,
                };
            }
        }
        Connection::new(key, flow, &addresses)
    }

    /// Returns a `sock_diag` socket in the network namespace of the connection's task.
    fn netlink(&mut self, connection: &Connection) -> Option<&Socket> {
        let netns = self.tasks.as_ref()?.get(&connection.owner)?;
        if !self.open.contains_key(netns) {
            self.open.insert(netns.clone(), open(netns));
        }
        self.open[netns].as_ref()
    }
}

fn namespaces(state: &DesiredState) -> HashMap<(Vni, Ipv4Addr), PathBuf> {
    state
        .local_endpoints()
        .map(|(vni, address, local)| ((vni, address), local.netns.clone()))
        .collect()
}

fn open(netns: &Path) -> Option<Socket> {
    Netns::open(netns)
        .ok()?
        .run(|| Socket::new(NETLINK_SOCK_DIAG).ok())
        .ok()?
}

fn is_open(socket: &InetResponse) -> bool {
    !matches!(socket.header.state, TCP_CLOSE | TCP_LISTEN | TCP_TIME_WAIT)
}

/// A TCP connection from the local task's point of view.
#[derive(Debug, PartialEq, Eq)]
struct Connection {
    /// The VNI and IPv4 address of the task that has the socket.
    owner: (Vni, Ipv4Addr),
    local: SocketAddr,
    remote: SocketAddr,
}

impl Connection {
    /// Builds the connection from either the forward or the reverse conntrack entry.
    fn new(key: &FlowKey, flow: &Flow, addresses: &Addresses) -> Self {
        let (mut client_side, mut server_side) =
            ((key.vni, key.tuple), (flow.partner_vni, flow.rewrite.reversed()));
        if flow.direction == Direction::Reverse as u8 {
            (client_side, server_side) = (server_side, client_side);
        }
        let (vni, sent) = if flow.kind == Kind::Published as u8 {
            server_side
        } else {
            client_side
        };
        let owner = (
            vni,
            if vni == PROXY_VNI { PROXY_ADDRESS } else { sent.src }.into(),
        );
        Self {
            owner,
            local: addresses.source(&sent),
            remote: addresses.destination(&sent),
        }
    }

    fn state(&self, socket: &Socket) -> io::Result<SocketState> {
        Ok(match self.look_up(socket, ExtensionFlags::empty())? {
            Some(found) if is_open(&found) => SocketState::Open,
            Some(_) => SocketState::Closed,
            None => SocketState::Absent,
        })
    }

    fn statistics(&self, socket: &Socket) -> Option<SocketStatistics> {
        let found = self
            .look_up(socket, ExtensionFlags::INFO)
            .ok()?
            .filter(|found| is_open(found))?;
        let info = found.nlas.iter().find_map(|nla| {
            if let Nla::TcpInfo(info) = nla {
                Some(info)
            } else {
                None
            }
        })?;
        let field = |offset: usize| Some(u32::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
        let rtt = u64::from(field(RTT_OFFSET)?) * 1_000;
        Some(SocketStatistics {
            rtt,
            retransmissions: field(RETRANSMISSIONS_OFFSET)?,
        })
    }

    /// Looks up the socket that would receive a segment of this connection.
    fn look_up(&self, socket: &Socket, extensions: ExtensionFlags) -> io::Result<Option<Box<InetResponse>>> {
        socket.send_to(&self.request(extensions), &netlink_sys::SocketAddr::new(0, 0), 0)?;
        let (response, _) = socket.recv_from_full()?;
        let response = NetlinkMessage::deserialize(&response)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(match response.payload {
            NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(found)) => Some(found),
            _ => None,
        })
    }

    fn request(&self, extensions: ExtensionFlags) -> Vec<u8> {
        let socket_id = SocketId {
            source_port: self.local.port(),
            destination_port: self.remote.port(),
            source_address: self.local.ip(),
            destination_address: self.remote.ip(),
            interface_id: 0,
            cookie: [0xff; 8],
        };
        let inet_request = InetRequest {
            family: if self.local.is_ipv6() { AF_INET6 } else { AF_INET },
            protocol: IPPROTO_TCP,
            extensions,
            states: StateFlags::all(),
            socket_id,
        };
        let mut header = NetlinkHeader::default();
        header.flags = NLM_F_REQUEST;
        let mut message = NetlinkMessage::new(header, SockDiagMessage::InetRequest(inet_request).into());
        message.finalize();
        let mut bytes = vec![0; message.buffer_len()];
        message.serialize(&mut bytes);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use mesh_abi::Be16;
    use mesh_abi::conntrack::Tuple;

    use super::*;

    #[test]
    fn forward_and_reverse_conntrack_entries_yield_same_connection() {
        let tuple = |src: [u8; 4], sport, dst: [u8; 4], dport| Tuple {
            src: Ipv4Addr::from(src).into(),
            dst: Ipv4Addr::from(dst).into(),
            sport: Be16::new(sport),
            dport: Be16::new(dport),
        };
        let original = tuple([192, 0, 2, 200], 40_000, [192, 0, 2, 11], 8080);
        let rewrite = tuple([192, 0, 2, 200], 40_000, [10, 0, 1, 3], 80);
        for (kind, vni, local, remote) in [
            (Kind::Published, 7, "10.0.1.3:80", "192.0.2.200:40000"),
            (Kind::Vip, 1, "192.0.2.200:40000", "192.0.2.11:8080"),
        ] {
            let flow = Flow {
                kind: kind as u8,
                ..Flow::default()
            };
            let forward = Flow {
                rewrite,
                partner_vni: 7,
                direction: Direction::Forward as u8,
                ..flow
            };
            let reverse = Flow {
                rewrite: original.reversed(),
                partner_vni: 1,
                direction: Direction::Reverse as u8,
                ..flow
            };
            let key = FlowKey::new(1, original, TCP);
            let local: std::net::SocketAddrV4 = local.parse().unwrap();
            let expected = Connection {
                owner: (vni, *local.ip()),
                local: local.into(),
                remote: remote.parse().unwrap(),
            };
            assert_eq!(Connection::new(&key, &forward, &Addresses::default()), expected);
            assert_eq!(
                Connection::new(&forward.partner(TCP), &reverse, &Addresses::default()),
                expected
            );
        }
    }

    #[test]
    fn tcp_connection_is_considered_alive_until_it_is_fully_closed() {
        follow_connection("127.0.0.1:0", "192.0.2.1:1");
        follow_connection("[::1]:0", "[2001:db8::1]:1");
    }

    fn follow_connection(address: &str, foreign: &str) {
        let listener = TcpListener::bind(address).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (served, _) = listener.accept().unwrap();
        let local = client.local_addr().unwrap();
        let connection = Connection {
            owner: (1, Ipv4Addr::LOCALHOST),
            local,
            remote: client.peer_addr().unwrap(),
        };
        let socket = Socket::new(NETLINK_SOCK_DIAG).unwrap();
        let is_alive = || connection.state(&socket).unwrap() == SocketState::Open;
        assert!(is_alive());
        let SocketStatistics { rtt, retransmissions } = connection.statistics(&socket).unwrap();
        assert!(
            (1_000..1_000_000_000).contains(&rtt) && retransmissions == 0,
            "{rtt} {retransmissions}"
        );
        client.shutdown(std::net::Shutdown::Write).unwrap();
        assert!(is_alive(), "a half-closed connection should still have a socket");
        drop(served);
        drop(client);
        assert!(!is_alive(), "socket should be closed or in TIME-WAIT");
        let listening = Connection {
            local: listener.local_addr().unwrap(),
            remote: local,
            ..connection
        };
        assert_eq!(listening.state(&socket).unwrap(), SocketState::Closed);
        assert_eq!(listening.statistics(&socket), None);
        let forwarded = Connection {
            local: foreign.parse().unwrap(),
            ..listening
        };
        assert_eq!(forwarded.state(&socket).unwrap(), SocketState::Absent);
    }
}
