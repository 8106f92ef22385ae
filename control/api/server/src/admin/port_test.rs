//! Tests the cluster's ports between a manager and a machine that is not a node yet.
//!
//! `meshctl node add` runs [`Exchange`] on both machines at the same time: on the manager through the API, and on the
//! other machine through `meshd port-test`. Each side sends datagrams and reports the datagrams that it has received.
//! Neither side replies, because a stateful firewall would let a reply pass although the port is closed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use axum::Json as JsonResponse;
use axum::extract::State;
use mesh_abi::probe::{CHECK_MARK, PROBE_PORT};
use mesh_api::preflight::{Arrival, ManagerPorts, NodeAddresses, PortTest, PortTestResult};
use nix::libc::{
    BPF_ALU, BPF_IND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LEN, BPF_MISC, BPF_RET, BPF_SUB, BPF_TAX, SOCK_RAW,
};
use socket2::{Domain, Protocol, SockFilter, SockRef, Socket};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::cluster::ClusterApi;
use crate::error::{ApiError, conflict};
use crate::http::extract::Json;

/// Time after which a port counts as blocked.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between two datagrams to the same port.
const INTERVAL: Duration = Duration::from_millis(100);

/// Minimum number of datagrams that a manager sends to each port, so that packet loss does not look like a firewall.
const ROUNDS_MIN: u32 = 5;

/// Maximum number of addresses to which a test sends.
const HOSTS_MAX: usize = 2;

/// Permits for the tests that a manager runs at the same time.
static RUNNING: Semaphore = Semaphore::const_new(64);

/// Handles `GET /mesh/v1/port-test`.
///
/// Returns the addresses and ports of this manager that a new node must reach, as `ManagerPorts`.
pub async fn describe(State(api): State<ClusterApi>) -> Result<JsonResponse<ManagerPorts>, ApiError> {
    Ok(JsonResponse(own_ports(&api)?.0))
}

/// Handles `POST /mesh/v1/port-test`.
///
/// Takes a `PortTest`, exchanges packets with a machine that runs the same test for `meshctl node add`, and returns a
/// `PortTestResult`. The test takes at most 5 seconds.
pub async fn run(
    State(api): State<ClusterApi>,
    Json(test): Json<PortTest>,
) -> Result<JsonResponse<PortTestResult>, ApiError> {
    let (own, vxlan) = own_ports(&api)?;
    if test.udp_ports != own.udp_ports {
        return Err(ApiError::field(
            "UdpPorts",
            format!("the cluster uses the ports {:?}", own.udp_ports),
        ));
    }
    if test.hosts.len() > HOSTS_MAX {
        return Err(ApiError::field(
            "Hosts",
            format!("specify at most {HOSTS_MAX} addresses"),
        ));
    }
    let _permit = RUNNING
        .try_acquire()
        .map_err(|_| conflict("too many port tests are running; try again".to_owned()))?;
    let exchange = Exchange::open(test, Some(vxlan)).map_err(|error| ApiError::Cluster {
        message: format!("cannot open the sockets of the port test: {error}"),
        retry: false,
    })?;
    let expected = own.udp_ports.len();
    let is_done = |round, arrivals: &[Arrival]| {
        (round >= ROUNDS_MIN && arrivals.len() == expected) || INTERVAL * round >= TIMEOUT
    };
    Ok(JsonResponse(exchange.run(is_done).await))
}

/// Returns this manager's ports, and the local end of its VXLAN tunnel.
fn own_ports(api: &ClusterApi) -> Result<(ManagerPorts, SocketAddr), ApiError> {
    let store = api.cluster.manager()?.store();
    let vxlan_port = store.cluster().ok_or(ApiError::NoCluster)?.spec.data_path_port;
    let node = api
        .cluster
        .info()
        .node
        .and_then(|id| store.node(id))
        .ok_or(ApiError::NotManager)?;
    let management = node.manager.as_ref().ok_or(ApiError::NotManager)?.addr;
    let data_path = node.status.data_path_addr;
    let is_encrypted = store.encryption().encrypts();
    let ports = ManagerPorts {
        hostname: node.description.hostname.clone(),
        addresses: NodeAddresses {
            management,
            data_path,
        },
        udp_ports: if is_encrypted {
            vec![PROBE_PORT]
        } else {
            vec![vxlan_port, PROBE_PORT]
        },
        is_encrypted,
    };
    Ok((ports, SocketAddr::new(data_path, vxlan_port)))
}

/// One machine's side of a port test.
pub struct Exchange {
    test: PortTest,
    /// A socket and its destination for each combination of the other machine's addresses and ports.
    senders: Vec<(UdpSocket, SocketAddr)>,
    /// Raw sockets, which receive a copy of each datagram that the firewall accepts, even if the port is in use.
    receivers: Vec<UdpSocket>,
}

impl Exchange {
    /// Opens the sockets, which requires `CAP_NET_RAW`. `vxlan` is the local end of the VXLAN tunnel if this machine is
    /// a node.
    pub fn open(test: PortTest, vxlan: Option<SocketAddr>) -> io::Result<Self> {
        let mut receivers = vec![open_receiver(Domain::IPV4, test.token)?];
        // The kernel may lack IPv6.
        receivers.extend(open_receiver(Domain::IPV6, test.token).ok());
        let mut senders = Vec::new();
        for &host in test
            .hosts
            .iter()
            .filter(|host| host.is_ipv4() || receivers.len() > 1)
        {
            for &port in &test.udp_ports {
                senders.push(open_sender(SocketAddr::new(host, port), vxlan)?);
            }
        }
        Ok(Self {
            test,
            senders,
            receivers,
        })
    }

    /// Connects to the other machine, and exchanges datagrams with it until `is_done` returns `true`. The arguments of
    /// `is_done` are the number of rounds so far and the arrivals.
    pub async fn run(self, mut is_done: impl FnMut(u32, &[Arrival]) -> bool) -> PortTestResult {
        let datagrams = async {
            let mut arrivals = Vec::new();
            let mut round = 0;
            while !is_done(round, &arrivals) {
                self.send();
                sleep(INTERVAL).await;
                self.receive(&mut arrivals);
                round += 1;
            }
            self.receive(&mut arrivals);
            arrivals
        };
        let (connect_error, arrivals) = tokio::join!(connect_error(self.test.connect), datagrams);
        PortTestResult {
            connect_error,
            arrivals,
        }
    }

    fn send(&self) {
        let payload = [b"mesh port test ".as_slice(), &self.test.token.to_be_bytes()].concat();
        for (socket, destination) in &self.senders {
            // The other machine reports a datagram that could not be sent as missing.
            let _blocked = socket.send_to(&payload, destination);
        }
    }

    fn receive(&self, arrivals: &mut Vec<Arrival>) {
        let mut buffer = [0; 256];
        for socket in &self.receivers {
            while let Ok((length, from)) = socket.recv_from(&mut buffer) {
                if let Some(port) = destination_port(&buffer[..length], from.is_ipv4(), self.test.token)
                    && self.test.udp_ports.contains(&port)
                    && arrivals.iter().all(|known| known.port != port)
                {
                    arrivals.push(Arrival {
                        port,
                        source: from.ip(),
                    });
                }
            }
        }
    }
}

async fn connect_error(addr: Option<SocketAddr>) -> Option<String> {
    match timeout(TIMEOUT, TcpStream::connect(addr?)).await {
        Ok(connected) => connected.err().map(|error| error.kind().to_string()),
        Err(_) => Some("timed out".to_owned()),
    }
}

/// Returns a socket, and the address to which it must send so that a datagram arrives at `destination`.
fn open_sender(destination: SocketAddr, vxlan: Option<SocketAddr>) -> io::Result<(UdpSocket, SocketAddr)> {
    let any: IpAddr = if destination.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let vxlan = vxlan.filter(|own| own.port() == destination.port());
    let socket = UdpSocket::bind((vxlan.map_or(any, |own| own.ip()), 0))?;
    socket.set_nonblocking(true)?;
    if vxlan.is_none() {
        return Ok((socket, destination));
    }
    // A node's eBPF programs drop datagrams to the VXLAN port as forgeries. They encapsulate a datagram with this mark.
    SockRef::from(&socket).set_mark(CHECK_MARK)?;
    Ok((socket, SocketAddr::new(destination.ip(), PROBE_PORT)))
}

/// Opens a raw socket for the UDP datagrams that end with the low half of `token`. Without that filter, the other
/// traffic of a busy node would overflow the socket.
fn open_receiver(domain: Domain, token: u64) -> io::Result<UdpSocket> {
    #[expect(clippy::cast_possible_truncation, reason = "classic BPF has 16-bit opcodes")]
    let instruction =
        |code: u32, skip_if_false, operand| SockFilter::new(code as u16, 0, skip_if_false, operand);
    let [.., a, b, c, d] = token.to_be_bytes();
    let socket = Socket::new(domain, SOCK_RAW.into(), Some(Protocol::UDP))?;
    socket.attach_filter(&[
        instruction(BPF_LD | BPF_LEN, 0, 0),
        instruction(BPF_ALU | BPF_SUB, 0, 4),
        instruction(BPF_MISC | BPF_TAX, 0, 0),
        instruction(BPF_LD | BPF_IND, 0, 0),
        instruction(BPF_JMP | BPF_JEQ, 1, u32::from_be_bytes([a, b, c, d])),
        instruction(BPF_RET, 0, u32::MAX),
        instruction(BPF_RET, 0, 0),
    ])?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Returns the destination port of a packet that ends with `token`. A raw socket returns the IP header only for IPv4.
fn destination_port(packet: &[u8], has_ip_header: bool, token: u64) -> Option<u16> {
    let headers = packet.strip_suffix(&token.to_be_bytes())?;
    let udp = if has_ip_header {
        usize::from(headers.first()? & 0xf) * 4
    } else {
        0
    };
    Some(u16::from_be_bytes(*headers.get(udp + 2..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_packet_with_token_has_port() {
        let udp = [[0x9c, 0x40, 0x12, 0xb5, 0, 16, 0, 0], 7_u64.to_be_bytes()].concat();
        let with_options = [[0x46; 24].as_slice(), &udp].concat();
        assert_eq!(destination_port(&udp, false, 7), Some(4789));
        assert_eq!(destination_port(&with_options, true, 7), Some(4789));
        assert_eq!(destination_port(&udp, false, 8), None);
        assert_eq!(destination_port(&7_u64.to_be_bytes(), true, 7), None);
    }
}
