//! Carries frames between the device and the peers.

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
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};

use crate::peer::{OwnKey, Peer};
use crate::pieces::FRAME_MAX;
use crate::protocol::Settings;
use crate::wire::Wire;

/// Milliseconds between two runs of the protocol's timers.
const TICK: u8 = 250;

/// Reads of one direction before the other has its turn.
const TURN: usize = 16;

/// Where a frame names the other node.
const NODE: Range<usize> = 10..16;

/// This node's end of all encrypted tunnels.
pub struct Tunnels {
    device: File,
    wire: Wire,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    keys: Vec<OwnKey>,
    peers: BTreeMap<Ipv4Addr, Peer>,
}

impl Tunnels {
    /// Listens at an address of the calling thread's namespace. Reading the TAP `device` must not wait.
    pub fn open(device: File, address: Ipv4Addr) -> io::Result<Self> {
        Ok(Self { device, wire: Wire::bind(address)?, state: Mutex::default() })
    }

    /// Takes other settings, or the same, and gives the peers that are heard in a session.
    pub fn configure(&self, settings: &Settings) -> BTreeSet<Ipv4Addr> {
        let State { keys, peers } = &mut *self.state();
        let mut before = std::mem::take(keys);
        for key in &settings.keys {
            let known = before.extract_if(.., |known| known.private == *key).next();
            keys.push(known.unwrap_or_else(|| OwnKey::new(key.clone())));
        }
        peers.retain(|address, _| settings.peers.contains_key(address));
        for (address, wanted) in &settings.peers {
            let peer = peers.entry(*address).or_insert_with(|| Peer::new(*address));
            peer.configure(keys, wanted);
            peer.tick(&self.wire, Instant::now());
        }
        peers.iter().filter(|(_, peer)| peer.is_up(Instant::now())).map(|(address, _)| *address).collect()
    }

    /// Carries frames until the device is gone.
    pub fn run(&self) -> io::Result<Infallible> {
        let (mut input, mut output, mut ticked) =
            (vec![0; FRAME_MAX], vec![0; 2 * FRAME_MAX], Instant::now());
        loop {
            let mut ready =
                [self.device.as_fd(), self.wire.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            match poll(&mut ready, TICK) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
            let (mut state, now) = (self.state(), Instant::now());
            if ready[0].any() != Some(false) {
                self.encrypt(&mut state, &mut input, &mut output, now)?;
            }
            if ready[1].any() != Some(false) {
                self.decrypt(&mut state, &mut input, &mut output, now);
            }
            if now - ticked >= Duration::from_millis(TICK.into()) {
                ticked = now;
                state.keys.iter().for_each(|key| key.limiter.reset_count());
                state.peers.values_mut().for_each(|peer| peer.tick(&self.wire, now));
            }
        }
    }

    fn encrypt(
        &self,
        state: &mut State,
        input: &mut [u8],
        output: &mut [u8],
        now: Instant,
    ) -> io::Result<()> {
        for _ in 0..TURN {
            let frame = match (&self.device).read(input) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                length => input.get(..length?).unwrap_or_default(),
            };
            if let Some(peer) = destination(frame).and_then(|node| state.peers.get_mut(&node)) {
                peer.send(frame, &self.wire, output, now);
            }
        }
        Ok(())
    }

    fn decrypt(&self, state: &mut State, input: &mut [u8], output: &mut [u8], now: Instant) {
        for _ in 0..TURN {
            let Some((from, datagrams)) = self.wire.receive(input) else { return };
            let Some(peer) = state.peers.get_mut(&from) else { continue };
            for datagram in datagrams {
                if let Some(mut frame) = peer.receive(datagram, &self.wire, output, now)
                    && let Some(node) = frame.get_mut(NODE)
                {
                    // Whom it is from says its key, not its sender.
                    node.copy_from_slice(&marked_mac(ENCRYPTED_MARK, from.into()));
                    // The kernel refuses a frame that makes no sense.
                    let _ = (&self.device).write(&frame);
                }
            }
            peer.flush(&self.wire, output);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// `None` for a frame that is not the programs'.
fn destination(frame: &[u8]) -> Option<Ipv4Addr> {
    let mac = frame.get(NODE)?.try_into().ok()?;
    (mac == marked_mac(ENCRYPTED_MARK, mac_number(mac))).then(|| mac_number(mac).into())
}
