//! Checks the network path to a peer node. This node sends datagrams, and the peer's eBPF programs echo them
//! ([`mesh_abi::probe`]). As in RFC 8899, the MTU is derived from the sizes of the datagrams that arrive rather than
//! from ICMP errors.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use mesh_abi::probe::{CHECK_MARK, PROBE_PORT, XDP_TEST_REPLY, XDP_TEST_REQUEST};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use tokio::net::UdpSocket;
use tokio::time::{timeout, timeout_at};

use crate::bpf::sys;
use crate::desired::VXLAN_OVERHEAD;
use crate::netns::Netns;

/// Number of times a datagram is sent before it counts as lost.
const TRIES: u32 = 5;
/// Time to wait for the peer to echo a datagram before the datagram is sent again. An echo that arrives after this
/// timeout is still accepted.
const ECHO_TIMEOUT: Duration = Duration::from_millis(150);

/// Overhead of a tunnelled datagram, in bytes: VXLAN encapsulation plus the inner IP and UDP headers.
const HEADERS: u16 = VXLAN_OVERHEAD + 28;
/// Smallest usable path MTU in bytes: the minimum MTU of an overlay network (576) plus the VXLAN overhead.
const MIN_PATH_MTU: u16 = 576 + VXLAN_OVERHEAD;
/// Number of packet sizes probed in each round of the MTU search.
const SIZES_PER_ROUND: u16 = 16;

/// Number of datagrams sent to measure packet loss.
const SAMPLE: usize = 40;

/// Result of checking the round trip to a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PathStatus {
    /// Path MTU: the largest outer IP packet that was echoed, in bytes. `None` if it is unknown.
    pub mtu: Option<u16>,
    /// Round-trip time through the tunnel.
    pub round_trip: Option<Duration>,
    /// Faults that were detected. Empty if the path is healthy.
    pub faults: Vec<PathFault>,
    /// The start of the check.
    pub checked_at: Option<Instant>,
}

impl PathStatus {
    /// Returns whether the check found corrupt checksums.
    pub(super) fn has_bad_checksums(&self) -> bool {
        self.faults.contains(&PathFault::Checksums)
    }

    /// Returns whether the check confirmed that checksums arrive intact.
    pub(super) fn has_good_checksums(&self) -> bool {
        self.round_trip.is_some() && !self.has_bad_checksums() && !self.faults.contains(&PathFault::Loss)
    }
}

/// A fault on the path to a peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PathFault {
    /// The peer does not respond on the overlay's UDP port.
    #[error(
        "no response on {port}/udp; allow this port in both directions, because overlay networks and \
         published ports need it"
    )]
    Tunnel { port: u16 },
    /// The peer does not respond on the probe port.
    #[error(
        "no response on {PROBE_PORT}/udp; allow this port in both directions, because liveness probes and \
         encrypted networks need it"
    )]
    Probes,
    /// VXLAN test packets reach the peer only if they are sent without a UDP checksum. This indicates that checksums
    /// are corrupted on the path.
    #[error("VXLAN packets arrive with wrong checksums; try `ethtool -K INTERFACE tx off` on both nodes")]
    Checksums,
    /// More than 10% of the datagrams were not echoed.
    #[error("more than 10% of packets are lost")]
    Loss,
    /// A local socket error prevented the check.
    #[error("cannot send probes to UDP port {PROBE_PORT}: {reason}")]
    Unsent {
        /// Text of the socket error.
        reason: String,
    },
}

/// This node's settings for checking the network path to other nodes.
#[derive(Clone, Copy)]
pub struct Checker<'a> {
    pub netns: &'a Netns,
    pub address: IpAddr,
    /// UDP port of the overlay.
    pub port: u16,
    /// MTU of the uplink.
    pub mtu: u16,
}

/// The way in which test datagrams are sent: directly or through the tunnel, and with or without a UDP checksum.
#[derive(Clone, Copy, PartialEq)]
enum Transport {
    Plain,
    Tunnel,
    TunnelWithChecksum,
}

impl Checker<'_> {
    /// Checks the path to `peer`. Takes a few round trips on a healthy path, and several seconds otherwise.
    pub async fn check(self, peer: Ipv4Addr) -> PathStatus {
        let checked_at = Some(Instant::now());
        let status = match tokio::try_join!(self.check_tunnel(peer), self.answers_probes(peer)) {
            Ok((mut status, answers)) => {
                status.faults.extend((!answers).then_some(PathFault::Probes));
                status
            }
            Err(error) => PathStatus {
                faults: vec![PathFault::Unsent {
                    reason: error.to_string(),
                }],
                ..PathStatus::default()
            },
        };
        PathStatus { checked_at, ..status }
    }

    /// Tests whether frames sent with `XDP_TX` are delivered between this node and `peer`. Returns `None` if the test
    /// is inconclusive because the peer does not respond to ordinary probes either.
    pub async fn xdp_sends(self, peer: Ipv4Addr) -> io::Result<Option<bool>> {
        if self
            .open(peer, Transport::Plain)?
            .exchange(&[&XDP_TEST_REQUEST], &XDP_TEST_REPLY)
            .await?
            .is_some()
        {
            return Ok(Some(true));
        }
        Ok(self.answers_probes(peer).await?.then_some(false))
    }

    async fn answers_probes(self, peer: Ipv4Addr) -> io::Result<bool> {
        let echo = self.open(peer, Transport::Plain)?;
        Ok(echo.exchange(&[&echo.token], &echo.token).await?.is_some())
    }

    async fn check_tunnel(self, peer: Ipv4Addr) -> io::Result<PathStatus> {
        let (echo, begun) = (self.open(peer, Transport::Tunnel)?, Instant::now());
        let closed = PathStatus {
            faults: vec![PathFault::Tunnel { port: self.port }],
            ..PathStatus::default()
        };
        if echo.largest(&[MIN_PATH_MTU]).await?.is_none() {
            return Ok(closed);
        }
        let round_trip = Some(begun.elapsed());
        let mtu = echo.search(self.mtu.max(MIN_PATH_MTU)).await?;
        // If many probes to the peer are lost, report the packet loss, discard the measured MTU and skip the checksum
        // test. The MTU and checksum tests would mistake a lost probe for an MTU or checksum problem.
        match self.open(peer, Transport::Tunnel)?.lost().await? {
            SAMPLE => return Ok(closed),
            lost if lost > SAMPLE / 10 => {
                return Ok(PathStatus {
                    round_trip,
                    faults: vec![PathFault::Loss],
                    ..PathStatus::default()
                });
            }
            _ => {}
        }
        let has_good_checksums = self
            .open(peer, Transport::TunnelWithChecksum)?
            .largest(&[mtu])
            .await?
            .is_some();
        // Distinguish corrupted checksums from an outage. If the peer did not echo the test datagram that had a UDP
        // checksum, send another datagram without a checksum. If the peer does not echo that datagram either, report
        // the peer as unreachable.
        if !has_good_checksums
            && self
                .open(peer, Transport::Tunnel)?
                .largest(&[mtu])
                .await?
                .is_none()
        {
            return Ok(closed);
        }
        Ok(PathStatus {
            mtu: Some(mtu),
            round_trip,
            faults: Vec::from_iter((!has_good_checksums).then_some(PathFault::Checksums)),
            checked_at: None,
        })
    }

    fn open(self, peer: Ipv4Addr, transport: Transport) -> io::Result<Echo> {
        let socket = self
            .netns
            .run(|| std::net::UdpSocket::bind((self.address, 0)))
            .map_err(io::Error::other)??;
        if transport != Transport::Plain {
            socket2::SockRef::from(&socket).set_mark(CHECK_MARK)?;
        }
        if transport != Transport::TunnelWithChecksum {
            sys::disable_udp_checksum(&socket)?;
        }
        // Ignore the kernel's cached path MTU, which spoofed ICMP messages can lower.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::OMIT)?;
        socket.set_nonblocking(true)?;
        Ok(Echo {
            socket: UdpSocket::from_std(socket)?,
            peer,
            token: rand::random(),
        })
    }
}

/// A socket whose datagrams the peer echoes. It is not connected, so ICMP errors cannot abort a check.
struct Echo {
    socket: UdpSocket,
    peer: Ipv4Addr,
    /// Random payload pattern, which prevents third parties from forging echoes.
    token: [u8; 8],
}

impl Echo {
    /// Searches for the path MTU and returns the largest outer packet size, up to `limit`, that is echoed.
    async fn search(&self, limit: u16) -> io::Result<u16> {
        let (mut low, mut high) = (self.largest(&[limit]).await?.unwrap_or(MIN_PATH_MTU), limit);
        while low < high {
            let step = (high - low).div_ceil(SIZES_PER_ROUND);
            let sizes: Vec<u16> = (low + 1..=high).rev().step_by(step.into()).collect();
            low = low.max(self.largest(&sizes).await?.unwrap_or(low));
            high = sizes
                .iter()
                .rfind(|size| **size > low)
                .map_or(low, |lost| lost - 1);
        }
        // Probe the maximum packet size, `limit`, once more if the MTU search found a smaller value. The earlier probes
        // of that size may have been lost in a brief outage.
        Ok(if low < limit {
            self.largest(&[limit]).await?.unwrap_or(low)
        } else {
            low
        })
    }

    /// Sends `SAMPLE` datagrams and returns the number that were not echoed.
    async fn lost(&self) -> io::Result<usize> {
        for _ in 0..SAMPLE {
            self.socket.send_to(&self.token, (self.peer, PROBE_PORT)).await?;
        }
        let (mut missing, mut buffer, end) = (SAMPLE, [0; 8], Instant::now() + ECHO_TIMEOUT * TRIES);
        while missing > 0
            && let Ok(received) = timeout_at(end.into(), self.socket.recv(&mut buffer)).await
        {
            missing -= usize::from(buffer[..received?] == self.token);
        }
        Ok(missing)
    }

    /// Sends the peer a packet of each size in `sizes`, and returns the largest size that the peer echoes. `sizes` must
    /// be in descending order.
    async fn largest(&self, sizes: &[u16]) -> io::Result<Option<u16>> {
        let pattern: Vec<u8> = self
            .token
            .into_iter()
            .cycle()
            .take((sizes[0] - HEADERS).into())
            .collect();
        let datagrams: Vec<_> = sizes
            .iter()
            .map(|size| &pattern[..(size - HEADERS).into()])
            .collect();
        let longest = self.exchange(&datagrams, &pattern).await?;
        Ok(sizes
            .iter()
            .copied()
            .find(|size| Some(usize::from(size - HEADERS)) == longest))
    }

    /// Sends `datagrams` to the peer, which echoes them. Makes up to `TRIES` attempts, and stops as soon as an echo
    /// equals `expected`. An echo is valid if it is a prefix of `expected`. Returns the length of the longest valid
    /// echo, or `None` if no valid echo arrived.
    async fn exchange(&self, datagrams: &[&[u8]], expected: &[u8]) -> io::Result<Option<usize>> {
        let (mut longest, mut buffer) = (None, vec![0; expected.len()]);
        for _ in 0..TRIES {
            let round = async {
                for datagram in datagrams.iter().filter(|datagram| Some(datagram.len()) > longest) {
                    self.socket.send_to(datagram, (self.peer, PROBE_PORT)).await?;
                }
                while longest != Some(expected.len()) {
                    let (length, from) = self.socket.recv_from(&mut buffer).await?;
                    if from == (self.peer, PROBE_PORT).into() && expected.starts_with(&buffer[..length]) {
                        longest = longest.max(Some(length));
                    }
                }
                Ok(longest)
            };
            if let Ok(whole) = timeout(ECHO_TIMEOUT, round).await {
                return whole;
            }
        }
        Ok(longest)
    }
}
