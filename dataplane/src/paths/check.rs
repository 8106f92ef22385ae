//! One check of the path to a peer, whose programs send back what they get ([`mesh_abi::probe`]). The MTU is found by what
//! arrives, not by ICMP (as in RFC 8899).

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use mesh_abi::probe::{CHECK_MARK, PROBE_PORT, XDP_ANSWER, XDP_QUESTION};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use tokio::net::UdpSocket;
use tokio::time::{timeout, timeout_at};

use crate::bpf::sys;
use crate::desired::VXLAN_OVERHEAD;
use crate::netns::Netns;

/// How often a datagram is sent before it counts as lost,
const TRIES: u32 = 5;
/// and how long its answer is waited for each time. One that is later still counts.
const PATIENCE: Duration = Duration::from_millis(150);

/// Bytes around a datagram in the tunnel.
const HEADERS: u16 = VXLAN_OVERHEAD + 28;
/// The outer packet of the smallest MTU that a network may have.
const SMALLEST: u16 = 576 + VXLAN_OVERHEAD;
/// Sizes that are tried at once.
const SIZES: u16 = 16;

/// Datagrams that loss is measured with.
const SAMPLE: usize = 40;

/// What was found of a path and the way back.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PathStatus {
    /// Largest outer IP packet that passes.
    pub mtu: Option<u16>,
    /// Time of a round trip through the tunnel.
    pub round_trip: Option<Duration>,
    /// What is wrong.
    pub faults: Vec<PathFault>,
}

impl PathStatus {
    /// Whether checksums arrive wrong.
    pub(super) fn is_spoiled(&self) -> bool {
        self.faults.contains(&PathFault::Checksums)
    }

    /// Whether they were seen to arrive right.
    pub(super) fn is_intact(&self) -> bool {
        self.round_trip.is_some() && !self.is_spoiled() && !self.faults.contains(&PathFault::Loss)
    }
}

/// Something that is wrong with a path.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PathFault {
    /// The overlay's port.
    #[error("no answer at {port}/udp, which overlay networks and published ports need: open it both ways")]
    Tunnel {
        /// Its number.
        port: u16,
    },
    /// That of probes.
    #[error("no answer at {PROBE_PORT}/udp, which probes and encrypted networks need: open it both ways")]
    Probes,
    /// Only datagrams without a checksum pass.
    #[error("packets in the tunnel arrive with wrong checksums: try `ethtool -K INTERFACE tx off` on both")]
    Checksums,
    /// Many datagrams do not come back.
    #[error("more than a tenth of the packets is lost")]
    Loss,
    /// This node does not send.
    #[error("cannot send to {PROBE_PORT}/udp: {reason}")]
    Unsent {
        /// The kernel's answer.
        reason: String,
    },
}

/// This node's end of its paths.
#[derive(Clone, Copy)]
pub struct Checker<'a> {
    pub netns: &'a Netns,
    pub address: IpAddr,
    /// UDP port of the overlay.
    pub port: u16,
    /// That of the uplink.
    pub mtu: u16,
}

/// How datagrams travel.
#[derive(Clone, Copy, PartialEq)]
enum Way {
    Plain,
    Tunnel,
    TunnelWithChecksum,
}

impl Checker<'_> {
    /// Takes a few round trips where all is well, and some seconds otherwise.
    pub async fn check(self, peer: Ipv4Addr) -> PathStatus {
        match tokio::try_join!(self.check_tunnel(peer), self.answers_probes(peer)) {
            Ok((mut status, answers)) => {
                status.faults.extend((!answers).then_some(PathFault::Probes));
                status
            }
            Err(error) => PathStatus {
                faults: vec![PathFault::Unsent { reason: error.to_string() }],
                ..PathStatus::default()
            },
        }
    }

    /// Whether what XDP sends arrives; `None` when nothing does.
    pub async fn xdp_sends(self, peer: Ipv4Addr) -> io::Result<Option<bool>> {
        if self.open(peer, Way::Plain)?.exchange(&[&XDP_QUESTION], &XDP_ANSWER).await?.is_some() {
            return Ok(Some(true));
        }
        Ok(self.answers_probes(peer).await?.then_some(false))
    }

    async fn answers_probes(self, peer: Ipv4Addr) -> io::Result<bool> {
        let echo = self.open(peer, Way::Plain)?;
        Ok(echo.exchange(&[&echo.token], &echo.token).await?.is_some())
    }

    async fn check_tunnel(self, peer: Ipv4Addr) -> io::Result<PathStatus> {
        let (echo, begun) = (self.open(peer, Way::Tunnel)?, Instant::now());
        let closed =
            PathStatus { faults: vec![PathFault::Tunnel { port: self.port }], ..PathStatus::default() };
        if echo.largest(&[SMALLEST]).await?.is_none() {
            return Ok(closed);
        }
        let round_trip = Some(begun.elapsed());
        let mtu = echo.search(self.mtu.max(SMALLEST)).await?;
        // Loss looks like a smaller MTU and like wrong checksums, so nothing is said of these then.
        match self.open(peer, Way::Tunnel)?.lost().await? {
            SAMPLE => return Ok(closed),
            lost if lost > SAMPLE / 10 => {
                return Ok(PathStatus { mtu: None, round_trip, faults: vec![PathFault::Loss] });
            }
            _ => {}
        }
        let is_intact = self.open(peer, Way::TunnelWithChecksum)?.largest(&[mtu]).await?.is_some();
        // A path that has broken meanwhile says nothing of sizes and checksums.
        if !is_intact && self.open(peer, Way::Tunnel)?.largest(&[mtu]).await?.is_none() {
            return Ok(closed);
        }
        Ok(PathStatus {
            mtu: Some(mtu),
            round_trip,
            faults: Vec::from_iter((!is_intact).then_some(PathFault::Checksums)),
        })
    }

    fn open(self, peer: Ipv4Addr, way: Way) -> io::Result<Echo> {
        let socket =
            self.netns.run(|| std::net::UdpSocket::bind((self.address, 0))).map_err(io::Error::other)??;
        if way != Way::Plain {
            socket2::SockRef::from(&socket).set_mark(CHECK_MARK)?;
        }
        if way != Way::TunnelWithChecksum {
            sys::send_without_checksum(&socket)?;
        }
        // Anybody can tell the kernel of a smaller MTU.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::OMIT)?;
        socket.set_nonblocking(true)?;
        Ok(Echo { socket: UdpSocket::from_std(socket)?, peer, token: rand::random() })
    }
}

/// A socket whose datagrams come back. It is not connected, so that no ICMP error ends a check.
struct Echo {
    socket: UdpSocket,
    peer: Ipv4Addr,
    /// What its datagrams are made of, so that no third one answers.
    token: [u8; 8],
}

impl Echo {
    /// The largest outer packet of at most `limit` bytes that passes.
    async fn search(&self, limit: u16) -> io::Result<u16> {
        let (mut low, mut high) = (self.largest(&[limit]).await?.unwrap_or(SMALLEST), limit);
        while low < high {
            let step = (high - low).div_ceil(SIZES);
            let sizes: Vec<u16> = (low + 1..=high).rev().step_by(step.into()).collect();
            low = low.max(self.largest(&sizes).await?.unwrap_or(low));
            high = sizes.iter().rfind(|size| **size > low).map_or(low, |lost| lost - 1);
        }
        // The path may have been gone for a moment.
        Ok(if low < limit { self.largest(&[limit]).await?.unwrap_or(low) } else { low })
    }

    /// How many datagrams of a sample do not come back.
    async fn lost(&self) -> io::Result<usize> {
        for _ in 0..SAMPLE {
            self.socket.send_to(&self.token, (self.peer, PROBE_PORT)).await?;
        }
        let (mut missing, mut buffer, end) = (SAMPLE, [0; 8], Instant::now() + PATIENCE * TRIES);
        while missing > 0
            && let Ok(received) = timeout_at(end.into(), self.socket.recv(&mut buffer)).await
        {
            missing -= usize::from(buffer[..received?] == self.token);
        }
        Ok(missing)
    }

    /// The largest that passes of these sizes, which begin with the largest.
    async fn largest(&self, sizes: &[u16]) -> io::Result<Option<u16>> {
        let pattern: Vec<u8> = self.token.into_iter().cycle().take((sizes[0] - HEADERS).into()).collect();
        let datagrams: Vec<_> = sizes.iter().map(|size| &pattern[..(size - HEADERS).into()]).collect();
        let longest = self.exchange(&datagrams, &pattern).await?;
        Ok(sizes.iter().copied().find(|size| Some(usize::from(size - HEADERS)) == longest))
    }

    /// Sends datagrams until `expected` comes back. Gives the length of the longest answer that it begins with.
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
            if let Ok(whole) = timeout(PATIENCE, round).await {
                return whole;
            }
        }
        Ok(longest)
    }
}
