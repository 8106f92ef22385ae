//! Finds the peer for each frame and datagram, and relays datagrams between peers. Performs no I/O.
//!
//! A datagram's source address says nothing about its sender. A handshake identifies the peer by its key, and every
//! other datagram by its receiver index.
//!
//! A relayed datagram travels inside the sessions with the relay. Only members can therefore use a relay, and the relay
//! sees only ciphertext.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::time::Instant;

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use mesh_abi::encryption::ENCRYPTION_PORT;

use crate::framing::{Control, has_safe_offloads};
use crate::keys::{PrivateKey, PublicKey};
use crate::outbox::{Hop, Outbox};
use crate::peer::{Pair, Peer};
use crate::protocol::{Route, Settings, Status};

/// Position of the peer's number in a frame, which starts with a 10-byte `virtio_net_hdr` ([`mesh_abi::encryption`]).
const NUMBER: Range<usize> = 12..16;

/// Rate limit for handshakes, per second. Above this rate, a peer that starts a handshake must prove its source address
/// with a `WireGuard` cookie.
const HANDSHAKE_RATE_LIMIT: u64 = 100;

/// Maximum number of handshake messages per round from one address or peer, and of initiations from all addresses.
/// Each message costs several X25519 operations on the thread that forwards the traffic.
const HANDSHAKES_PER_ROUND: (u32, u32) = (32, 128);

/// A party whose handshake messages are counted.
#[derive(PartialEq, Eq, Hash)]
enum Account {
    Initiator(IpAddr),
    AllInitiators,
    /// Responses are counted separately, so this node's own handshakes succeed during a flood.
    Responder(Ipv4Addr),
}

/// The bits that all receiver indexes of one process share. Their random value is called the tag. The next 12 bits
/// identify a key pair, and boringtun uses the last 8 bits.
pub const TAG_MASK: u32 = 0xfff0_0000;
/// Maximum number of key pairs, which is enough for about 680 peers. Further peers appear as unreachable.
const MAX_PAIRS: u32 = (!TAG_MASK >> 8) + 1;

/// One of this node's private keys, with its handshake rate limiter.
struct LocalKey {
    private: PrivateKey,
    public: PublicKey,
    limiter: RateLimiter,
}

/// The state of the tunnels to all peers.
pub struct Router {
    settings: Settings,
    keys: Vec<LocalKey>,
    peers: BTreeMap<Ipv4Addr, Peer>,
    /// The peer that has each [`Pair::index`].
    owners: HashMap<u32, Ipv4Addr>,
    /// The peers that may hold data back until [`Self::end_turn`].
    active: Vec<Ipv4Addr>,
    /// The number of handshake messages in this round.
    handshakes: HashMap<Account, u32>,
    random: u32,
    last_pair: u32,
    started: Instant,
    outbox: Outbox,
    /// The datagrams of `outbox` that have been wrapped for a relay.
    wrapped: Outbox,
}

impl Router {
    /// Creates a router without peers. `random` provides the bits of [`TAG_MASK`].
    pub fn new(random: u32, now: Instant) -> Self {
        let (settings, keys, peers, owners, active, handshakes, outbox, wrapped) = Default::default();
        Self {
            settings,
            keys,
            peers,
            owners,
            active,
            handshakes,
            random,
            last_pair: 0,
            started: now,
            outbox,
            wrapped,
        }
    }

    /// Applies `settings`. A session is kept if both of its keys are still configured.
    pub fn configure(&mut self, settings: &Settings, now: Instant) {
        if self.settings == *settings {
            return;
        }
        let local = |private: &PrivateKey| {
            let public = private.public();
            let limiter = RateLimiter::new(&public.0.into(), HANDSHAKE_RATE_LIMIT);
            LocalKey {
                private: private.clone(),
                public,
                limiter,
            }
        };
        (self.settings, self.keys) = (settings.clone(), settings.keys.iter().map(local).collect());
        self.handshakes.clear();
        self.peers.retain(|number, _| settings.peers.contains_key(number));
        for (number, wanted) in &settings.peers {
            let peer = self
                .peers
                .entry(*number)
                .or_insert_with(|| Peer::new(self.random.into()));
            let mut before = std::mem::take(&mut peer.pairs);
            for (own, theirs) in self
                .keys
                .iter()
                .flat_map(|own| wanted.keys.iter().map(move |key| (own, *key)))
            {
                let known = before
                    .extract_if(.., |pair| pair.keys == (own.public, theirs))
                    .next();
                peer.pairs.extend(known.or_else(|| {
                    let index = |step| (self.random & TAG_MASK) >> 8 | ((self.last_pair + step) % MAX_PAIRS);
                    self.last_pair = (1..=MAX_PAIRS)
                        .map(index)
                        .find(|it| !self.owners.contains_key(it))?;
                    self.owners.insert(self.last_pair, *number);
                    Some(Pair::new(&own.private, (own.public, theirs), self.last_pair))
                }));
            }
            let direct = |ip: &IpAddr| Hop::Direct {
                remote: (*ip, ENCRYPTION_PORT).into(),
                local: settings.source,
            };
            let relays = settings.relays.iter().filter(|relay| *relay != number);
            let relayed = relays.map(|&relay| Hop::Relayed { relay, peer: *number });
            peer.path.configure(
                &wanted
                    .candidates
                    .iter()
                    .map(direct)
                    .chain(relayed)
                    .collect::<Vec<_>>(),
            );
            peer.path.limit = wanted.mtu;
            peer.own_withdrawals = settings.withdrawals.clone().unwrap_or_default();
            peer.run_timers(&mut self.outbox, now);
        }
        self.owners.retain(|index, number| {
            self.peers
                .get(number)
                .is_some_and(|peer| peer.pairs.iter().any(|pair| pair.index == *index))
        });
    }

    pub fn status(&self) -> Status {
        self.peers
            .iter()
            .map(|(number, peer)| (*number, peer.path.status()))
            .collect()
    }

    #[expect(clippy::cast_possible_truncation, reason = "the time in a probe wraps around")]
    fn clock(&self, now: Instant) -> u32 {
        (now - self.started).as_micros() as u32
    }

    /// Runs the timers and sends the probes. Call this once per [`crate::path::ROUND`].
    pub fn tick(&mut self, now: Instant) {
        self.keys.iter().for_each(|key| key.limiter.reset_count());
        self.handshakes.clear();
        let (clock, mut sought) = (self.clock(now), Vec::new());
        for (number, peer) in &mut self.peers {
            peer.probe(&mut self.outbox, clock);
            peer.run_timers(&mut self.outbox, now);
            sought.extend(peer.path.seeks_direct_route().then_some(*number));
        }
        for relay in &self.settings.relays {
            for node in &sought {
                send_directly(
                    self.peers.get_mut(relay),
                    &Control::Locate(*node),
                    &mut self.outbox,
                );
            }
        }
    }

    /// Encrypts a frame for the peer that it names. Returns the number of bytes that wait for [`Self::transmit`].
    pub fn send(&mut self, frame: &[u8], now: Instant) -> usize {
        if let Some(&[a, b, c, d]) = frame.get(NUMBER)
            && let number = Ipv4Addr::new(a, b, c, d)
            && let Some(peer) = self.peers.get_mut(&number)
        {
            peer.send(frame, &mut self.outbox, now);
            self.activate(number);
        }
        self.outbox.len()
    }

    fn activate(&mut self, number: Ipv4Addr) {
        if self.active.last() != Some(&number) {
            self.active.push(number);
        }
    }

    /// Processes a datagram, and calls `deliver` with each frame that it completes. `buffer` must be twice as large as
    /// the datagram. Returns `None` unless the datagram held a valid control message.
    pub fn receive(
        &mut self,
        hop: Hop,
        datagram: &[u8],
        buffer: &mut [u8],
        now: Instant,
        deliver: &mut impl FnMut(&[u8]),
    ) -> Option<()> {
        let (index, clock) = (self.identify(hop, datagram)?, self.clock(now));
        let (from, (buffer, spare)) = (
            *self.owners.get(&index)?,
            buffer.split_at_mut_checked(datagram.len())?,
        );
        if matches!(hop, Hop::Relayed { peer, .. } if peer != from) {
            return None;
        }
        self.activate(from);
        let peer = self.peers.get_mut(&from)?;
        let message = peer.receive((index, hop), datagram, buffer, &mut self.outbox, clock)?;
        match peer
            .decoder
            .add(message, |frame| attribute(from, frame, deliver))?
        {
            Control::Probe(probe, report) => {
                peer.path.probed(probe);
                peer.path.reported(report);
                let own = self.settings.withdrawals.as_deref().unwrap_or_default();
                peer.send_control(&Control::Reply(probe, own), hop, &mut self.outbox);
            }
            Control::Reply(probe, report) => {
                peer.path.replied(probe, clock);
                peer.path.reported(report);
            }
            _ if matches!(hop.route(), Route::Relayed(_)) => return None,
            Control::Forward(to, inner) if self.settings.is_relay => {
                send_directly(
                    self.peers.get_mut(&to),
                    &Control::Forwarded(from, inner),
                    &mut self.outbox,
                );
            }
            Control::Locate(node) if self.settings.is_relay => {
                for route in self.peers.get(&node)?.path.working_routes().collect::<Vec<_>>() {
                    let Route::Direct(address) = route else { continue };
                    self.peers.get_mut(&from)?.send_control(
                        &Control::Located(node, address),
                        hop,
                        &mut self.outbox,
                    );
                }
            }
            Control::Forwarded(peer, inner) if self.settings.relays.contains(&from) => {
                self.receive(Hop::Relayed { relay: from, peer }, inner, spare, now, deliver);
            }
            Control::Located(node, address) if self.settings.relays.contains(&from) => {
                self.peers.get_mut(&node)?.path.learn(address.into());
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns the [`Pair::index`] that a datagram claims to be for. Sends a cookie instead under a flood of handshakes.
    fn identify(&mut self, hop: Hop, datagram: &[u8]) -> Option<u32> {
        let initiation = match Tunn::parse_incoming_packet(datagram).ok()? {
            Packet::PacketData(packet) => return Some(packet.receiver_idx >> 8),
            Packet::HandshakeResponse(packet) => {
                let index = packet.receiver_idx >> 8;
                return self
                    .charge(
                        Account::Responder(*self.owners.get(&index)?),
                        HANDSHAKES_PER_ROUND.0,
                    )
                    .map(|()| index);
            }
            Packet::PacketCookieReply(packet) => return Some(packet.receiver_idx >> 8),
            Packet::HandshakeInit(packet) => packet,
        };
        let address = match hop {
            Hop::Direct { remote, .. } => remote.ip(),
            Hop::Relayed { peer, .. } => peer.into(),
        };
        let own = self.keys.iter().position(|key| {
            match key.limiter.verify_packet(Some(address), datagram, &mut [0; 64]) {
                Err(TunnResult::WriteToNetwork(cookie)) => {
                    self.outbox.push(hop, cookie);
                    false
                }
                verified => verified.is_ok(),
            }
        })?;
        self.charge(Account::Initiator(address), HANDSHAKES_PER_ROUND.0)?;
        self.charge(Account::AllInitiators, HANDSHAKES_PER_ROUND.1)?;
        let own = &self.keys[own];
        let sender = parse_handshake_anon(&own.private.secret(), &own.public.0.into(), &initiation).ok()?;
        let keys = (own.public, PublicKey(sender.peer_static_public));
        self.peers
            .values()
            .flat_map(|peer| &peer.pairs)
            .find(|pair| pair.keys == keys)
            .map(|pair| pair.index)
    }

    /// Counts a handshake message. Returns `None` if `account` has reached `limit`.
    fn charge(&mut self, account: Account, limit: u32) -> Option<()> {
        let count = self.handshakes.entry(account).or_default();
        (*count < limit).then(|| *count += 1)
    }

    /// Releases the small frames and the TCP segments that have been collected. Call this before waiting for input.
    pub fn end_turn(&mut self, deliver: &mut impl FnMut(&[u8])) {
        for number in self.active.drain(..) {
            let Some(peer) = self.peers.get_mut(&number) else {
                continue;
            };
            peer.send_packed(&mut self.outbox);
            peer.decoder.flush(|frame| attribute(number, frame, deliver));
        }
    }

    /// Calls `send` with each waiting batch: its destination, its source, its concatenated datagrams and their size.
    pub fn transmit(&mut self, mut send: impl FnMut(SocketAddr, Option<IpAddr>, &[u8], usize)) {
        for (hop, datagrams, size) in self.outbox.drain() {
            match hop {
                Hop::Direct { remote, local } => send(remote, local, datagrams, size),
                Hop::Relayed { relay, peer } => datagrams.chunks(size).for_each(|datagram| {
                    send_directly(
                        self.peers.get_mut(&relay),
                        &Control::Forward(peer, datagram),
                        &mut self.wrapped,
                    );
                }),
            }
        }
        for (hop, datagrams, size) in self.wrapped.drain() {
            if let Hop::Direct { remote, local } = hop {
                send(remote, local, datagrams, size);
            }
        }
    }
}

/// Sends `control` to `peer` unless the route to it is relayed, which keeps a datagram from passing two relays.
fn send_directly(peer: Option<&mut Peer>, control: &Control, outbox: &mut Outbox) {
    if let Some(peer) = peer
        && let Some((hop @ Hop::Direct { .. }, _)) = peer.path.current()
    {
        peer.send_control(control, hop, outbox);
    }
}

/// Delivers a frame with the number of its authenticated sender, whatever number the sender has written.
fn attribute(from: Ipv4Addr, frame: &mut [u8], deliver: &mut impl FnMut(&[u8])) {
    if has_safe_offloads(frame)
        && let Some(number) = frame.get_mut(NUMBER)
    {
        number.copy_from_slice(&from.octets());
        deliver(frame);
    }
}

#[cfg(test)]
mod tests;
