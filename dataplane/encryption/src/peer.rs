//! The sessions with one other node: one for each pair of its keys and ours.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Tunn, TunnResult};

use crate::keys::{PrivateKey, PublicKey};
use crate::pieces::{self, Assembly, SEAL};
use crate::protocol::PeerSettings;
use crate::wire::Wire;

/// When a handshake is tried again, and how long a frame waits for one.
const RETRY: Duration = Duration::from_secs(1);

/// Age at which a session is renewed that no traffic has had renewed; it ends at 180 s.
const RENEWAL: Duration = Duration::from_secs(140);

/// How often a peer is sent a sign of life; one that is not heard for three times as long counts as cut off.
const KEEPALIVE: Duration = Duration::from_secs(2);

/// Frames that wait for a session.
const WAITING_MAX: usize = 32;

/// Handshakes in a second beyond which their senders have to prove their addresses.
const HANDSHAKES: u64 = 200;

/// One of this node's keys.
pub struct OwnKey {
    pub private: PrivateKey,
    public: PublicKey,
    pub limiter: Arc<RateLimiter>,
}

impl OwnKey {
    pub fn new(private: PrivateKey) -> Self {
        let public = private.public();
        Self { private, public, limiter: Arc::new(RateLimiter::new(&public.0.into(), HANDSHAKES)) }
    }
}

struct Pair {
    /// Ours and theirs.
    keys: (PublicKey, PublicKey),
    tunnel: Tunn,
    initiated: Option<Instant>,
}

/// Another node.
pub struct Peer {
    address: Ipv4Addr,
    mtu: u16,
    /// The newest first.
    pairs: Vec<Pair>,
    /// How many pairs there have been; each has its number in its packets.
    pairs_made: u32,
    /// Begins anywhere, so that no piece completes a frame of the server before.
    frame_number: u64,
    waiting: VecDeque<(Instant, Vec<u8>)>,
    assembly: Assembly,
    kept_alive: Option<Instant>,
    heard: Option<Instant>,
}

impl Peer {
    /// One without keys.
    pub fn new(address: Ipv4Addr) -> Self {
        Self {
            address,
            mtu: 0,
            pairs: Vec::new(),
            pairs_made: 0,
            // Not by `rand`, which in a static program opens /dev/urandom: this process sees no file.
            frame_number: RandomState::new().hash_one(address),
            waiting: VecDeque::new(),
            assembly: Assembly::default(),
            kept_alive: None,
            heard: None,
        }
    }

    /// Pairs of keys that stay keep their sessions.
    pub fn configure(&mut self, own: &[OwnKey], settings: &PeerSettings) {
        let mut before = std::mem::take(&mut self.pairs);
        for (own, theirs) in own.iter().flat_map(|own| settings.keys.iter().map(move |theirs| (own, *theirs)))
        {
            let keys = (own.public, theirs);
            let pair = before.extract_if(.., |pair| pair.keys == keys).next().unwrap_or_else(|| {
                self.pairs_made = self.pairs_made.wrapping_add(1);
                let limiter = Some(Arc::clone(&own.limiter));
                let tunnel =
                    Tunn::new(own.private.secret(), theirs.0.into(), None, None, self.pairs_made, limiter);
                Pair { keys, tunnel, initiated: None }
            });
            self.pairs.push(pair);
        }
        self.mtu = settings.mtu;
    }

    /// Place of the newest pair that has a session.
    fn session(&self) -> Option<usize> {
        self.pairs.iter().position(|pair| pair.tunnel.time_since_last_handshake().is_some())
    }

    /// Whether there is a session, and the peer's datagrams arrive.
    pub fn is_up(&self, now: Instant) -> bool {
        self.session().is_some() && self.heard.is_some_and(|at| now - at < KEEPALIVE * 3)
    }

    /// Runs the protocol's timers, and seeks a session for each pair that is newer than the one in use.
    pub fn tick(&mut self, wire: &Wire, now: Instant) {
        let (in_use, mut buffer) = (self.session().unwrap_or(usize::MAX), [0; 256]);
        for (place, Pair { tunnel, initiated, .. }) in self.pairs.iter_mut().enumerate() {
            if let TunnResult::WriteToNetwork(message) = tunnel.update_timers(&mut buffer) {
                wire.send(self.address, message);
            }
            let is_wanted =
                place <= in_use && tunnel.time_since_last_handshake().is_none_or(|age| age > RENEWAL);
            if is_wanted
                && initiated.is_none_or(|at| now - at >= RETRY)
                && let TunnResult::WriteToNetwork(message) =
                    tunnel.format_handshake_initiation(&mut buffer, true)
            {
                wire.send(self.address, message);
                *initiated = Some(now);
            }
        }
        if self.kept_alive.is_none_or(|at| now - at >= KEEPALIVE)
            && let Some(pair) = self.pairs.get_mut(in_use)
            && let TunnResult::WriteToNetwork(message) = pair.tunnel.encapsulate(&[], &mut buffer)
        {
            wire.send(self.address, message);
            self.kept_alive = Some(now);
        }
        self.waiting.retain(|(since, _)| now - *since < RETRY);
    }

    /// Sends a frame encrypted, or has it wait for a session. `buffer` has room for twice the largest.
    pub fn send(&mut self, frame: &[u8], wire: &Wire, buffer: &mut [u8], now: Instant) {
        let Some(place) = self.session() else {
            self.waiting.extend((self.waiting.len() < WAITING_MAX).then(|| (now, frame.to_vec())));
            return;
        };
        self.frame_number = self.frame_number.wrapping_add(1);
        let (mut filled, mut each) = (0, 0);
        pieces::cut(frame, self.frame_number, self.mtu, |piece| {
            each = each.max(piece.len() + SEAL);
            if let TunnResult::WriteToNetwork(sealed) =
                self.pairs[place].tunnel.encapsulate(piece, &mut buffer[filled..])
            {
                filled += sealed.len();
            }
        });
        wire.send_many(self.address, &buffer[..filled], each);
    }

    /// Sends what has waited, once there is a session.
    pub fn flush(&mut self, wire: &Wire, buffer: &mut [u8]) {
        if !self.waiting.is_empty() && self.session().is_some() {
            for (since, frame) in std::mem::take(&mut self.waiting) {
                self.send(&frame, wire, buffer, since);
            }
        }
    }

    /// Takes in a datagram from its address, and gives the frame that this completes. Pairs refuse what is another's.
    pub fn receive(
        &mut self,
        datagram: &[u8],
        wire: &Wire,
        buffer: &mut [u8],
        now: Instant,
    ) -> Option<Vec<u8>> {
        for pair in &mut self.pairs {
            let mut frame = None;
            match pair.tunnel.decapsulate(Some(self.address.into()), datagram, buffer) {
                TunnResult::Err(_) => continue,
                TunnResult::WriteToTunnelV4(piece, _) => frame = self.assembly.add(piece),
                TunnResult::WriteToNetwork(answer) => wire.send(self.address, answer),
                TunnResult::Done | TunnResult::WriteToTunnelV6(..) => {}
            }
            self.heard = Some(now);
            return frame;
        }
        None
    }
}
