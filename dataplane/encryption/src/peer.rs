//! `WireGuard` sessions with one peer node. Each combination of a local key and a peer key has its own session.
//! Performs no I/O.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use boringtun::noise::errors::WireGuardError;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};

use crate::framing::{Control, Decoder, Encoder, WIREGUARD_OVERHEAD};
use crate::keys::{PrivateKey, PublicKey};
use crate::outbox::{Hop, Outbox};
use crate::path::{Path, framing_mtu};

/// Interval between handshake attempts. boringtun accepts responses to the last two attempts.
const HANDSHAKE_RETRY: Duration = Duration::from_millis(700);

/// Age at which a session is rekeyed if traffic has not already triggered a rekey. Sessions expire after 180 s.
const REKEY_AFTER: Duration = Duration::from_secs(140);

/// Maximum number of frames queued per peer while there is no session, and the maximum time that a frame is queued.
const QUEUE: (usize, Duration) = (32, Duration::from_secs(1));

/// `WireGuard` state for one combination of a local key and a peer key.
pub struct Pair {
    /// Local public key and peer public key.
    pub keys: (PublicKey, PublicKey),
    /// The upper 24 bits of the receiver index in the peer's datagrams.
    pub index: u32,
    tunnel: Tunn,
    initiated: Option<Instant>,
}

impl Pair {
    pub fn new(own: &PrivateKey, keys: (PublicKey, PublicKey), index: u32) -> Self {
        // The router has already limited the rate of a handshake when it has identified the sender.
        let unlimited = Arc::new(RateLimiter::new(&keys.0.0.into(), u64::MAX));
        let tunnel = Tunn::new(own.secret(), keys.1.0.into(), None, None, index, Some(unlimited));
        Self {
            keys,
            index,
            tunnel,
            initiated: None,
        }
    }

    /// Encrypts `message` into `outbox`. The pair must have a session.
    fn seal(&mut self, message: &[u8], hop: Hop, outbox: &mut Outbox) {
        let length = message.len() + WIREGUARD_OVERHEAD;
        outbox.push_with(hop, length, |space| {
            matches!(self.tunnel.encapsulate(message, space), TunnResult::WriteToNetwork(sealed) if sealed.len() == length)
        });
    }
}

/// Sessions, routes, queued frames and reassembly state for one peer node.
#[derive(Default)]
pub struct Peer {
    pub path: Path,
    pub decoder: Decoder,
    /// This node's withdrawal report, which the probes to the peer carry.
    pub own_withdrawals: Vec<u8>,
    /// The key pairs, newest first.
    pub pairs: Vec<Pair>,
    /// The position in `pairs` of the newest pair with a session.
    session: Option<usize>,
    encoder: Encoder,
    queued: VecDeque<(Instant, Vec<u8>)>,
}

impl Peer {
    /// Creates a peer without keys. `random` is the argument of [`Encoder::new`].
    pub fn new(random: u64) -> Self {
        Self {
            encoder: Encoder::new(random),
            ..Self::default()
        }
    }

    fn find_session(&mut self) {
        self.session = self
            .pairs
            .iter()
            .position(|pair| pair.tunnel.time_since_last_handshake().is_some());
    }

    /// Runs the `WireGuard` timers and drops queued frames that have expired. Call this after changing `pairs`.
    ///
    /// Starts a handshake on all routes if the session is old or the peer is quiet, and for each key pair that is newer
    /// than the pair in use.
    pub fn run_timers(&mut self, outbox: &mut Outbox, now: Instant) {
        let (mut buffer, mut is_superseded) = ([0; 256], false);
        for Pair {
            tunnel, initiated, ..
        } in &mut self.pairs
        {
            let mut broadcast = |result: TunnResult| {
                if let TunnResult::WriteToNetwork(datagram) = result {
                    self.path.hops().for_each(|hop| outbox.push(hop, datagram));
                }
            };
            broadcast(tunnel.update_timers(&mut buffer));
            let age = tunnel.time_since_last_handshake();
            let is_wanted =
                self.path.is_quiet() || (!is_superseded && age.is_none_or(|age| age > REKEY_AFTER));
            if is_wanted && initiated.is_none_or(|at| now - at >= HANDSHAKE_RETRY) {
                broadcast(tunnel.format_handshake_initiation(&mut buffer, true));
                *initiated = Some(now);
            }
            is_superseded |= age.is_some();
        }
        self.find_session();
        self.queued.retain(|(since, _)| now - *since < QUEUE.1);
    }

    /// Sends one round of probes.
    pub fn probe(&mut self, outbox: &mut Outbox, clock: u32) {
        let probes = self.path.round(clock);
        let Some(pair) = self.session.map(|index| &mut self.pairs[index]) else {
            return;
        };
        for (hop, probe) in probes {
            let message = self.encoder.control(
                &Control::Probe(probe, &self.own_withdrawals),
                framing_mtu(hop.route(), probe.size),
            );
            pair.seal(message, hop, outbox);
        }
    }

    /// Sends `control` on the route `hop`, if there is a session.
    pub fn send_control(&mut self, control: &Control, hop: Hop, outbox: &mut Outbox) {
        if let Some(index) = self.session {
            self.pairs[index].seal(self.encoder.control(control, 0), hop, outbox);
        }
    }

    /// Sends a frame, or queues it if there is no session. A small frame waits for [`Self::send_packed`].
    pub fn send(&mut self, frame: &[u8], outbox: &mut Outbox, now: Instant) {
        let Some((index, (hop, mtu))) = self.session.zip(self.path.current()) else {
            self.queued
                .extend((self.queued.len() < QUEUE.0).then(|| (now, frame.to_vec())));
            return;
        };
        loop {
            if self.encoder.pack(frame, mtu) {
                return;
            }
            if self.send_packed(outbox).is_none() {
                break;
            }
        }
        self.encoder
            .split(frame, mtu, |message| self.pairs[index].seal(message, hop, outbox));
        self.path.sent(frame.len());
    }

    /// Sends the small frames that [`Self::send`] has collected. Returns `None` if nothing was sent.
    pub fn send_packed(&mut self, outbox: &mut Outbox) -> Option<()> {
        let message = self.encoder.take_packed()?;
        self.pairs[self.session?].seal(message, self.path.current()?.0, outbox);
        self.path.sent(message.len());
        Some(())
    }

    /// Processes a datagram for the pair with this `index`, and returns the message that it has decrypted to `buffer`.
    pub fn receive<'a>(
        &mut self,
        (index, hop): (u32, Hop),
        datagram: &[u8],
        buffer: &'a mut [u8],
        outbox: &mut Outbox,
        clock: u32,
    ) -> Option<&'a mut [u8]> {
        let position = self.pairs.iter().position(|pair| pair.index == index)?;
        let result = self.pairs[position].tunnel.decapsulate(None, datagram, buffer);
        let message = match (Tunn::parse_incoming_packet(datagram).ok()?, result) {
            (Packet::PacketData(_), TunnResult::WriteToTunnelV4(message, _)) => Some(message),
            (Packet::PacketData(_), TunnResult::Done) => None,
            (Packet::HandshakeResponse(_), TunnResult::WriteToNetwork(keepalive)) => {
                outbox.push(hop, keepalive);
                None
            }
            // An initiation can be a replay, so it only suggests a route, which may not work in both directions.
            (Packet::HandshakeInit(_), TunnResult::WriteToNetwork(response)) => {
                self.path.learn(hop);
                outbox.push(hop, response);
                self.path
                    .hops()
                    .filter(|it| it.route() != hop.route())
                    .for_each(|it| outbox.push(it, response));
                return None;
            }
            // If the peer's clock has stepped back, only this node can start the handshake.
            (Packet::HandshakeInit(_), TunnResult::Err(WireGuardError::WrongTai64nTimestamp))
                if self.path.is_quiet() =>
            {
                self.path.learn(hop);
                return None;
            }
            _ => return None,
        };
        self.path.heard(hop);
        if self.session.is_none_or(|in_use| position < in_use) && self.session.replace(position).is_none() {
            self.probe(outbox, clock);
            for (since, frame) in std::mem::take(&mut self.queued) {
                self.send(&frame, outbox, since);
            }
        }
        message
    }
}
