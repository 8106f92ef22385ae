//! `WireGuard` sessions with one peer node. Each combination of a local key and a peer key has its own session.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Tunn, TunnResult};

use crate::framing::{Decoder, Encoder, Probe, WIREGUARD_OVERHEAD};
use crate::keys::{PrivateKey, PublicKey};
use crate::path::Path;
use crate::protocol::PeerSettings;
use crate::wire::Wire;

/// Interval between handshake attempts. Also the maximum time that a frame is queued while there is no session.
const HANDSHAKE_RETRY: Duration = Duration::from_secs(1);

/// Age at which a session is rekeyed if traffic has not already triggered a rekey. Sessions expire after 180 s.
const REKEY_AFTER: Duration = Duration::from_secs(140);

/// Interval between keepalives. A legacy peer counts as down after three intervals without a packet from it.
const KEEPALIVE: Duration = Duration::from_secs(2);

/// Maximum number of frames queued per peer while there is no session.
const MAX_QUEUED_FRAMES: usize = 32;

/// Rate limit for handshakes, per second. Above this rate, a peer that starts a handshake must prove its source address
/// with a `WireGuard` cookie.
const HANDSHAKE_RATE_LIMIT: u64 = 200;

/// The type of a `WireGuard` cookie reply. Anyone who knows a public key can earn such a message.
const COOKIE_REPLY: u8 = 3;

/// One of this node's private keys, with its handshake rate limiter.
pub struct LocalKey {
    pub private: PrivateKey,
    public: PublicKey,
    pub limiter: Arc<RateLimiter>,
}

impl LocalKey {
    pub fn new(private: PrivateKey) -> Self {
        let public = private.public();
        Self { private, public, limiter: Arc::new(RateLimiter::new(&public.0.into(), HANDSHAKE_RATE_LIMIT)) }
    }
}

/// `WireGuard` state for one combination of a local key and a peer key.
struct Pair {
    /// Local public key and peer public key.
    keys: (PublicKey, PublicKey),
    tunnel: Tunn,
    initiated: Option<Instant>,
}

/// Sessions, queued frames and reassembly state for one peer node.
pub struct Peer {
    address: Ipv4Addr,
    is_legacy: bool,
    path: Path,
    /// `WireGuard` state for each combination of a local key and a peer key, newest first.
    pairs: Vec<Pair>,
    /// Number of `WireGuard` tunnels created for this peer so far. It is used to give each new tunnel a unique index.
    last_tunnel_index: u32,
    encoder: Encoder,
    queued: VecDeque<(Instant, Vec<u8>)>,
    pub decoder: Decoder,
    last_keepalive: Option<Instant>,
    last_received: Option<Instant>,
}

impl Peer {
    /// Creates a peer without keys. Call [`Self::configure`] to add them.
    pub fn new(address: Ipv4Addr) -> Self {
        Self {
            address,
            is_legacy: true,
            path: Path::default(),
            pairs: Vec::new(),
            last_tunnel_index: 0,
            // Use `RandomState` as the source of randomness. In a static binary, the `rand` crate would open
            // `/dev/urandom`, which does not exist in this process's empty chroot.
            encoder: Encoder::new(RandomState::new().hash_one(address)),
            queued: VecDeque::new(),
            decoder: Decoder::default(),
            last_keepalive: None,
            last_received: None,
        }
    }

    /// Updates the keys and the path MTU. A session is kept if both its local key and its peer key are still
    /// configured.
    pub fn configure(&mut self, own: &[LocalKey], settings: &PeerSettings) {
        let mut before = std::mem::take(&mut self.pairs);
        for (own, theirs) in own.iter().flat_map(|own| settings.keys.iter().map(move |theirs| (own, *theirs)))
        {
            let keys = (own.public, theirs);
            let pair = before.extract_if(.., |pair| pair.keys == keys).next().unwrap_or_else(|| {
                self.last_tunnel_index = self.last_tunnel_index.wrapping_add(1);
                let limiter = Some(Arc::clone(&own.limiter));
                let tunnel = Tunn::new(
                    own.private.secret(),
                    theirs.0.into(),
                    None,
                    None,
                    self.last_tunnel_index,
                    limiter,
                );
                Pair { keys, tunnel, initiated: None }
            });
            self.pairs.push(pair);
        }
        (self.path.limit, self.is_legacy) = (settings.mtu, settings.is_legacy);
    }

    /// Finds the newest combination of a local key and a peer key that has an established session. Returns its index in
    /// `self.pairs`.
    fn session(&self) -> Option<usize> {
        self.pairs.iter().position(|pair| pair.tunnel.time_since_last_handshake().is_some())
    }

    /// Returns whether the peer replies to probes. A legacy peer only has to send keepalives.
    pub fn is_up(&self, now: Instant) -> bool {
        let is_heard = self.last_received.is_some_and(|at| now - at < KEEPALIVE * 3);
        self.session().is_some() && if self.is_legacy { is_heard } else { self.path.is_up() }
    }

    /// Sends one round of probes, unless the peer would not understand them.
    pub fn probe(&mut self, wire: &Wire, buffer: &mut [u8]) {
        if !self.is_legacy {
            for size in self.path.round() {
                self.send_message(wire, buffer, |encoder| Some(encoder.probe(size)));
            }
        }
    }

    /// Sends the message that `encode` returns, if there is a session. Returns the message's length.
    fn send_message(
        &mut self,
        wire: &Wire,
        buffer: &mut [u8],
        encode: impl FnOnce(&mut Encoder) -> Option<&[u8]>,
    ) -> Option<usize> {
        let (session, message) = (self.session(), encode(&mut self.encoder)?);
        if let TunnResult::WriteToNetwork(datagram) = self.pairs[session?].tunnel.encapsulate(message, buffer)
        {
            wire.send(self.address, datagram);
        }
        Some(message.len())
    }

    /// Runs the `WireGuard` timers, sends keepalives and drops queued frames that have expired.
    ///
    /// Starts a handshake when the current session is due for rekeying. Each key pair (a local key and a peer key) has
    /// its own session. A handshake is also started for each key pair that is newer than the pair in use and has no
    /// session yet.
    pub fn tick(&mut self, wire: &Wire, now: Instant) {
        let (in_use, mut buffer) = (self.session().unwrap_or(usize::MAX), [0; 256]);
        for (index, Pair { tunnel, initiated, .. }) in self.pairs.iter_mut().enumerate() {
            if let TunnResult::WriteToNetwork(message) = tunnel.update_timers(&mut buffer) {
                wire.send(self.address, message);
            }
            let is_wanted =
                index <= in_use && tunnel.time_since_last_handshake().is_none_or(|age| age > REKEY_AFTER);
            if is_wanted
                && initiated.is_none_or(|at| now - at >= HANDSHAKE_RETRY)
                && let TunnResult::WriteToNetwork(message) =
                    tunnel.format_handshake_initiation(&mut buffer, true)
            {
                wire.send(self.address, message);
                *initiated = Some(now);
            }
        }
        if self.last_keepalive.is_none_or(|at| now - at >= KEEPALIVE)
            && let Some(pair) = self.pairs.get_mut(in_use)
            && let TunnResult::WriteToNetwork(message) = pair.tunnel.encapsulate(&[], &mut buffer)
        {
            wire.send(self.address, message);
            self.last_keepalive = Some(now);
        }
        self.queued.retain(|(since, _)| now - *since < HANDSHAKE_RETRY);
    }

    /// Sends a frame, or queues it if there is no session. A small frame waits for [`Self::send_packed`]. `buffer` must
    /// hold twice the maximum frame size.
    pub fn send(&mut self, frame: &[u8], wire: &Wire, buffer: &mut [u8], now: Instant) {
        let Some(index) = self.session() else {
            self.queued.extend((self.queued.len() < MAX_QUEUED_FRAMES).then(|| (now, frame.to_vec())));
            return;
        };
        let mtu = self.path.mtu();
        while !self.is_legacy {
            if self.encoder.pack(frame, mtu) {
                return;
            }
            if !self.send_packed(wire, buffer) {
                break;
            }
        }
        let (mut filled, mut segment_size) = (0, 0);
        self.encoder.split(frame, mtu, self.is_legacy, |message| {
            segment_size = segment_size.max(message.len() + WIREGUARD_OVERHEAD);
            if let TunnResult::WriteToNetwork(encrypted) =
                self.pairs[index].tunnel.encapsulate(message, &mut buffer[filled..])
            {
                filled += encrypted.len();
            }
        });
        wire.send_many(self.address, &buffer[..filled], segment_size);
        self.path.sent(segment_size);
    }

    /// Sends the small frames that [`Self::send`] has collected. Returns whether there were any.
    pub fn send_packed(&mut self, wire: &Wire, buffer: &mut [u8]) -> bool {
        self.send_message(wire, buffer, Encoder::take_packed)
            .inspect(|length| self.path.sent(*length))
            .is_some()
    }

    /// Sends the queued frames if a session exists.
    pub fn send_queued(&mut self, wire: &Wire, buffer: &mut [u8]) {
        if !self.queued.is_empty() && self.session().is_some() {
            for (since, frame) in std::mem::take(&mut self.queued) {
                self.send(&frame, wire, buffer, since);
            }
            self.send_packed(wire, buffer);
        }
    }

    /// Decrypts a datagram from this peer, and calls `deliver` with each frame that the datagram completes.
    ///
    /// The method tries each combination of a local key and a peer key in turn. Decryption succeeds only with the
    /// combination that the datagram was encrypted for.
    pub fn receive(
        &mut self,
        datagram: &[u8],
        wire: &Wire,
        buffer: &mut [u8],
        now: Instant,
        mut deliver: impl FnMut(&mut [u8]),
    ) {
        let (mut probe, lacked_session) = (None, !self.path.is_up() && self.session().is_none());
        for pair in &mut self.pairs {
            let mut is_cookie = datagram.first() == Some(&COOKIE_REPLY);
            match pair.tunnel.decapsulate(Some(self.address.into()), datagram, buffer) {
                TunnResult::Err(_) => continue,
                TunnResult::WriteToTunnelV4(message, _) => probe = self.decoder.add(message, &mut deliver),
                TunnResult::WriteToNetwork(response) => {
                    is_cookie = response.first() == Some(&COOKIE_REPLY);
                    wire.send(self.address, response);
                }
                TunnResult::Done | TunnResult::WriteToTunnelV6(..) => {}
            }
            if !is_cookie {
                self.last_received = Some(now);
            }
            break;
        }
        match probe {
            Some(Probe::Request(size)) => {
                _ = self.send_message(wire, buffer, |encoder| Some(encoder.reply(size)));
            }
            Some(Probe::Reply(size)) => self.path.replied(size),
            None if lacked_session && self.session().is_some() => self.probe(wire, buffer),
            None => {}
        }
    }
}
