//! Event loop that forwards Ethernet frames between the local TAP device and the encrypted tunnels to other nodes
//! (peers).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mesh_abi::addressing::{mac_number, marked_mac};
use mesh_abi::encryption::ENCRYPTED_MARK;
use mesh_helper::server::Progress;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};

use crate::framing::FRAME_MAX;
use crate::peer::{LocalKey, Peer};
use crate::protocol::Settings;
use crate::wire::Wire;

/// Interval at which the `WireGuard` timers run and probes are sent, in milliseconds.
const TICK_MILLIS: u8 = 250;

/// Maximum number of consecutive reads from the TAP device or from the UDP socket before the event loop switches to the
/// other.
const MAX_READS_PER_TURN: usize = 16;

/// Byte range of the destination MAC address in a frame, which starts with a 10-byte `virtio_net_hdr`. The MAC address
/// encodes the peer's IPv4 address.
const PEER_MAC: Range<usize> = 10..16;

/// The local end of the encrypted tunnels to all peers.
///
/// ```no_run
/// use mesh_encryption::{Settings, Tunnels};
///
/// # fn example(tap: std::fs::File, settings: Settings) -> std::io::Result<()> {
/// let tunnels = Tunnels::open(tap, [192, 0, 2, 11].into())?;
/// tunnels.configure(&settings);
/// let Err(error) = tunnels.run();
/// # Err(error)
/// # }
/// ```
pub struct Tunnels {
    device: File,
    wire: Wire,
    state: Mutex<State>,
    pub(crate) progress: Progress,
}

#[derive(Default)]
struct State {
    keys: Vec<LocalKey>,
    peers: BTreeMap<Ipv4Addr, Peer>,
    /// The peers that may hold data back until the end of the current turn.
    active: Vec<Ipv4Addr>,
}

impl State {
    /// Returns a peer, and remembers it for [`Self::end_turn`].
    fn activate(&mut self, address: Ipv4Addr) -> Option<&mut Peer> {
        if !self.active.contains(&address) {
            self.active.push(address);
        }
        self.peers.get_mut(&address)
    }

    fn end_turn(&mut self, mut flush: impl FnMut(Ipv4Addr, &mut Peer)) {
        for address in self.active.drain(..) {
            if let Some(peer) = self.peers.get_mut(&address) {
                flush(address, peer);
            }
        }
    }
}

impl Tunnels {
    /// Binds the UDP socket to `address` in the calling thread's network namespace. The TAP `device` must be
    /// non-blocking.
    pub fn open(device: File, address: Ipv4Addr) -> io::Result<Self> {
        Ok(Self::new(device, Wire::bind(address)?))
    }

    pub(crate) fn new(device: File, wire: Wire) -> Self {
        Self { device, wire, state: Mutex::default(), progress: Progress::default() }
    }

    /// Applies `settings` and returns the peers that can be reached through their tunnels.
    pub fn configure(&self, settings: &Settings) -> BTreeSet<Ipv4Addr> {
        let State { keys, peers, .. } = &mut *self.state();
        let mut before = std::mem::take(keys);
        for key in &settings.keys {
            let known = before.extract_if(.., |known| known.private == *key).next();
            keys.push(known.unwrap_or_else(|| LocalKey::new(key.clone())));
        }
        peers.retain(|address, _| settings.peers.contains_key(address));
        for (address, wanted) in &settings.peers {
            let peer = peers.entry(*address).or_insert_with(|| Peer::new(*address));
            peer.configure(keys, wanted);
            peer.tick(&self.wire, Instant::now());
        }
        peers.iter().filter(|(_, peer)| peer.is_up(Instant::now())).map(|(address, _)| *address).collect()
    }

    /// Forwards frames in both directions. Returns only on an I/O error, such as when the TAP device is deleted.
    pub fn run(&self) -> io::Result<Infallible> {
        let (mut input, mut output, mut ticked) =
            (vec![0; FRAME_MAX], vec![0; 2 * FRAME_MAX], Instant::now());
        loop {
            let mut ready =
                [self.device.as_fd(), self.wire.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            match poll(
                &mut ready,
                TICK_MILLIS.saturating_sub(ticked.elapsed().as_millis().try_into().unwrap_or(u8::MAX)),
            ) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
            self.progress.step(|| {
                let (mut state, now) = (self.state(), Instant::now());
                if ready[0].any() != Some(false) {
                    self.encrypt(&mut state, &mut input, &mut output, now)?;
                }
                if ready[1].any() != Some(false) {
                    self.decrypt(&mut state, &mut input, &mut output, now);
                }
                if now - ticked >= Duration::from_millis(TICK_MILLIS.into()) {
                    ticked = now;
                    state.keys.iter().for_each(|key| key.limiter.reset_count());
                    for peer in state.peers.values_mut() {
                        peer.tick(&self.wire, now);
                        peer.probe(&self.wire, &mut output);
                    }
                }
                io::Result::Ok(())
            })?;
        }
    }

    fn encrypt(
        &self,
        state: &mut State,
        input: &mut [u8],
        output: &mut [u8],
        now: Instant,
    ) -> io::Result<()> {
        for _ in 0..MAX_READS_PER_TURN {
            let frame = match (&self.device).read(input) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                length => input.get(..length?).unwrap_or_default(),
            };
            if let Some(peer) = destination(frame).and_then(|node| state.activate(node)) {
                peer.send(frame, &self.wire, output, now);
            }
        }
        state.end_turn(|_, peer| _ = peer.send_packed(&self.wire, output));
        Ok(())
    }

    fn decrypt(&self, state: &mut State, input: &mut [u8], output: &mut [u8], now: Instant) {
        for _ in 0..MAX_READS_PER_TURN {
            let Some((from, datagrams)) = self.wire.receive(input) else { break };
            let Some(peer) = state.activate(from) else { continue };
            for datagram in datagrams {
                peer.receive(datagram, &self.wire, output, now, |frame| self.deliver(from, frame));
            }
            peer.send_queued(&self.wire, output);
        }
        state.end_turn(|from, peer| peer.decoder.flush(|frame| self.deliver(from, frame)));
    }

    /// Writes a decrypted frame to the TAP device.
    fn deliver(&self, from: Ipv4Addr, frame: &mut [u8]) {
        let Some(node) = frame.get_mut(PEER_MAC) else { return };
        // The eBPF programs read the sender's IP address from the frame's destination MAC address. Set that field from
        // the authenticated peer's address, so that the sender cannot forge it.
        node.copy_from_slice(&marked_mac(ENCRYPTED_MARK, from.into()));
        // Ignore write errors. The kernel rejects malformed frames, and such frames should be dropped.
        let _ = (&self.device).write(frame);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the IPv4 address of the peer to send `frame` to, which the eBPF programs encode in the destination MAC.
/// Returns `None` if the MAC does not contain `ENCRYPTED_MARK`.
fn destination(frame: &[u8]) -> Option<Ipv4Addr> {
    let mac = frame.get(PEER_MAC)?.try_into().ok()?;
    (mac == marked_mac(ENCRYPTED_MARK, mac_number(mac))).then(|| mac_number(mac).into())
}
