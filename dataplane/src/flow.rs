//! Flow information for display to users. The information comes from the flow events that the eBPF programs write to a
//! ring buffer, and from snapshots of the conntrack maps.

mod allowances;
mod budgets;
mod connection_counts;
mod gc;
mod history;
mod live;
mod record;
mod task_sockets;

use std::net::{Ipv4Addr, SocketAddr};

use mesh_abi::conntrack::{ICMP, Kind, State, TCP, Tuple, UDP};
use mesh_abi::ipv6::{Ends, Settings, is_handle};
use mesh_abi::proxy::{PROXY_ENDPOINT, PROXY_VNI};
use serde::Serialize;

use crate::desired::{Endpoint, EndpointId, Location, Vni};

pub(crate) use gc::Collector;
pub use history::{HistoryGap, HistoryQuery};
pub(crate) use live::live_flows;
pub(crate) use record::Records;
pub(crate) use task_sockets::TaskSockets;

/// Protocol of a flow. Only a dropped or audited packet can have a protocol other than TCP and UDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FlowProtocol {
    Tcp,
    Udp,
    Icmp,
    /// Another IP protocol, or a frame that is not IP.
    Other,
}

impl FlowProtocol {
    fn of(number: u8) -> Self {
        match number {
            TCP => Self::Tcp,
            UDP => Self::Udp,
            ICMP => Self::Icmp,
            _ => Self::Other,
        }
    }

    fn has_ports(self) -> bool {
        matches!(self, Self::Tcp | Self::Udp)
    }
}

/// Type of a flow, by source and destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FlowKind {
    /// From a task to a VIP.
    Vip,
    /// From a task directly to another task's address.
    Direct,
    /// From a client to a published port.
    Published,
    /// From a task to an address outside its networks.
    Egress,
}

/// Event reported for a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FlowEvent {
    /// The first packet of the flow arrived, and its conntrack entries were created.
    New,
    /// The TCP connection was reset, or closed by both sides.
    Closed,
    /// The server answered the SYN with a reset.
    Refused,
    /// A packet was dropped. The value is the name of the drop reason.
    Dropped(&'static str),
    /// A packet violates network policy, but passed in audit mode. The value is the name of the drop reason that would
    /// otherwise apply.
    Audited(&'static str),
}

/// Connection tracking state of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FlowState {
    /// No reply has been seen yet.
    Opening,
    /// The server has replied, but the client has not sent another packet since then.
    Replied,
    /// The client has sent another packet after the server's first reply.
    Established,
    /// The TCP connection was reset, or both sides have sent a FIN.
    Closing,
    /// The server has answered the SYN with a reset.
    Refused,
}

/// Addresses of a flow's client, frontend and backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FlowPath {
    pub protocol: FlowProtocol,
    pub kind: FlowKind,
    /// Network of the client, or `None` for a flow to a published port.
    pub network: Option<Vni>,
    /// Address of the side that opened the flow.
    pub client: SocketAddr,
    /// Address that the client sends to, before translation.
    pub frontend: SocketAddr,
    /// Address at which the backend receives the flow, after translation.
    pub backend: SocketAddr,
    /// Endpoint ID of the backend. For an egress flow, this is the ID of the endpoint that opened the flow. It is 0 in
    /// the record of a dropped or audited packet.
    pub endpoint: EndpointId,
    /// Name of the target's service. `None` if the target is not a service, or has been removed from this node's
    /// dataplane.
    pub service: Option<String>,
    /// Name of the target task, if the flow reached a task.
    pub task: Option<String>,
    /// Name of the client's service, if the client is a task of a service.
    pub caller: Option<String>,
    /// Name of the client task, if the client is a task.
    pub caller_task: Option<String>,
    /// Address of the node that received the request, for flows to a published port.
    pub ingress_node: Option<Ipv4Addr>,
}

impl FlowPath {
    /// Replaces the request proxy's aliases, and fills in the names of the client `opener` and the server `target`.
    /// `endpoint` looks up an endpoint by its ID, and `translated` is the flow as its target receives it.
    /// Returns `None` for a packet from the proxy whose caller is unknown.
    fn with_endpoints<'a>(
        mut self,
        endpoint: impl Fn(EndpointId) -> Option<&'a Endpoint>,
        [opener, target]: [EndpointId; 2],
        translated: &Tuple,
    ) -> Option<Self> {
        if self.network == Some(PROXY_VNI) {
            (self.network, self.client) = (
                Some(endpoint(opener)?.vni),
                Addresses::default().source(translated),
            );
        } else if self.endpoint == PROXY_ENDPOINT {
            self.backend = self.frontend;
        }
        if let Some(caller) = endpoint(opener) {
            (self.caller, self.caller_task) = (caller.service.clone(), Some(caller.task.clone()));
        }
        if let Some(target) = endpoint(target).filter(|_| self.kind != FlowKind::Egress) {
            self.service = self.service.or_else(|| target.service.clone());
            self.task = Some(target.task.clone());
            if is_translated(target) {
                self.backend = Addresses::default().destination(translated);
            }
        }
        Some(self)
    }
}

/// Byte counts and handshake time of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct FlowCounters {
    /// Payload bytes sent by the client, including retransmissions.
    pub sent: u64,
    /// Payload bytes sent to the client, including retransmissions.
    pub received: u64,
    /// Time from the client's SYN to its ACK as seen on this node, in nanoseconds. 0 until the TCP handshake completes.
    pub handshake: u64,
}

impl FlowCounters {
    fn new([sent, received]: [u64; 2], microseconds: u32) -> Self {
        Self {
            sent,
            received,
            handshake: u64::from(microseconds) * 1_000,
        }
    }
}

/// A flow event reported by the eBPF programs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FlowRecord {
    /// Time of the event, in nanoseconds of `CLOCK_MONOTONIC`.
    pub at: u64,
    pub event: FlowEvent,
    #[serde(flatten)]
    pub path: FlowPath,
    /// Traffic counters of the flow. Always `None` unless `event` is `Closed` or `Refused`.
    pub figures: Option<FlowCounters>,
    /// Key of the network policy label that the flow violates, if any.
    pub label: Option<&'static str>,
}

/// A flow that is currently in the conntrack maps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LiveFlow {
    #[serde(flatten)]
    pub path: FlowPath,
    /// Counters of the flow, or `None` if it has none.
    pub figures: Option<FlowCounters>,
    pub state: FlowState,
    /// Time since the flow was created, in nanoseconds. It can be up to one second too high.
    pub age: u64,
    /// Time since the client's last packet, in nanoseconds. It can be a few seconds too high.
    pub idle: u64,
    /// Statistics of the local task's TCP socket, if they were requested and the socket exists.
    pub socket: Option<SocketStatistics>,
}

/// Statistics of a TCP socket, from the kernel's `struct tcp_info`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct SocketStatistics {
    /// Smoothed round-trip time in nanoseconds, or 0 if there is no sample yet.
    pub rtt: u64,
    /// Number of segments that the socket has retransmitted.
    pub retransmissions: u32,
}

/// The information that turns the [short forms](mesh_abi::ipv6) in a flow's tuples into real addresses. The default
/// value takes them as IPv4 addresses.
#[derive(Default)]
struct Addresses {
    settings: Settings,
    ends: Ends,
}

impl Addresses {
    /// Returns `None` if the handles in `tuple` were computed with other `settings`, because IPv6 was turned on or off.
    fn of(tuple: &Tuple, settings: Settings, ends: Ends) -> Option<Self> {
        let is_known = |short| {
            !is_handle(short)
                || [ends.outside, ends.node]
                    .iter()
                    .any(|end| settings.shorten(end) == short)
        };
        (!ends.is_set() || (is_known(tuple.src) && is_known(tuple.dst))).then_some(Self { settings, ends })
    }

    fn source(&self, tuple: &Tuple) -> SocketAddr {
        SocketAddr::new(self.settings.widen(tuple.src, &self.ends), tuple.sport.get())
    }

    fn destination(&self, tuple: &Tuple) -> SocketAddr {
        self.source(&tuple.reversed())
    }
}

fn is_translated(endpoint: &Endpoint) -> bool {
    matches!(&endpoint.location, Location::Local(local) if local.is_translated)
}

fn kind(number: u8) -> Option<FlowKind> {
    [
        (Kind::Vip, FlowKind::Vip),
        (Kind::Direct, FlowKind::Direct),
        (Kind::Published, FlowKind::Published),
        (Kind::Egress, FlowKind::Egress),
        (Kind::ToProxy, FlowKind::Vip),
        (Kind::FromProxy, FlowKind::Direct),
    ]
    .into_iter()
    .find_map(|(raw, kind)| (raw as u8 == number).then_some(kind))
}

fn state(number: u8) -> Option<FlowState> {
    [
        (State::Opening, FlowState::Opening),
        (State::Replied, FlowState::Replied),
        (State::Established, FlowState::Established),
        (State::Closing, FlowState::Closing),
    ]
    .into_iter()
    .find_map(|(raw, state)| (raw as u8 == number).then_some(state))
}

fn network(vni: Vni) -> Option<Vni> {
    (vni != mesh_abi::addressing::INGRESS_VNI).then_some(vni)
}

fn node(address: mesh_abi::Be32) -> Option<Ipv4Addr> {
    (address != mesh_abi::Be32::ZERO).then(|| address.into())
}
