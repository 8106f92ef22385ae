//! The event loop that connects the [`Router`] to the TAP device and the UDP sockets.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use mesh_abi::encryption::ENCRYPTED_MARK;
use mesh_helper::server::Progress;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use parking_lot::{Mutex, MutexGuard};

use crate::framing::FRAME_MAX;
use crate::path::ROUND;
use crate::protocol::{Settings, Status};
use crate::router::Router;
use crate::wire::{ANY, Wire};

/// Maximum number of frames of each kind that are encrypted in a turn of the event loop.
const TURN: usize = 32;

/// Number of datagrams after which a socket's turn ends.
const DATAGRAMS_PER_TURN: usize = 128;

/// Maximum number of published-port frames that wait for a later turn.
const MAX_DEFERRED: usize = 512;

/// Number of encrypted bytes that are sent before the end of the turn, while they are still in the CPU's cache.
const TRANSMIT_AFTER: usize = 32 << 10;

/// Position in a frame of the byte that is [`ENCRYPTED_MARK`] unless the frame belongs to a published port.
const MARK: usize = 11;

/// The local end of the encrypted tunnels to all peers.
///
/// ```no_run
/// use mesh_encryption::{Settings, Tunnels};
///
/// # fn example(tap: std::fs::File, settings: Settings) -> std::io::Result<()> {
/// let tunnels = Tunnels::open(tap)?;
/// tunnels.configure(&settings);
/// let Err(error) = tunnels.run();
/// # Err(error)
/// # }
/// ```
pub struct Tunnels {
    device: File,
    wires: [Wire; 2],
    router: Mutex<Router>,
    /// The lock that a thread holds while it waits for `router`. A busy event loop would otherwise always win.
    turnstile: Mutex<()>,
    pub(crate) progress: Progress,
}

impl Tunnels {
    /// Binds the UDP sockets in the calling thread's network namespace. The TAP `device` must be non-blocking.
    pub fn open(device: File) -> io::Result<Self> {
        Ok(Self::new(device, Wire::bind(ANY)?, Wire::bind_second(ANY)?))
    }

    pub(crate) fn new(device: File, first: Wire, (second, random): (Wire, u32)) -> Self {
        let router = Router::new(random, Instant::now()).into();
        Self {
            device,
            wires: [first, second],
            router,
            turnstile: Mutex::default(),
            progress: Progress::default(),
        }
    }

    /// Applies `settings` and returns the state of each tunnel.
    pub fn configure(&self, settings: &Settings) -> Status {
        let mut router = self.router();
        router.configure(settings, Instant::now());
        self.transmit(&mut router);
        router.status()
    }

    /// Forwards frames in both directions. Returns only on an I/O error, such as when the TAP device is deleted.
    pub fn run(&self) -> io::Result<Infallible> {
        let (mut input, mut output) = (vec![0; FRAME_MAX], vec![0; 2 * FRAME_MAX]);
        let (mut deferred, mut ticked) = (VecDeque::new(), Instant::now());
        // The kernel rejects malformed frames, and such frames should be dropped.
        let mut deliver = |frame: &[u8]| drop((&self.device).write(frame));
        loop {
            let mut sources = [
                self.device.as_fd(),
                self.wires[0].0.as_fd(),
                self.wires[1].0.as_fd(),
            ]
            .map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            let wait = if deferred.is_empty() {
                ROUND.saturating_sub(ticked.elapsed())
            } else {
                Duration::ZERO
            };
            match poll(
                &mut sources,
                u16::try_from(wait.as_micros().div_ceil(1000)).unwrap_or(u16::MAX),
            ) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
            let [has_frames, has_datagrams @ ..] = sources.map(|source| source.any() != Some(false));
            self.progress.step(|| {
                let (router, now) = (&mut *self.router(), Instant::now());
                for (wire, _) in self
                    .wires
                    .iter()
                    .zip(has_datagrams)
                    .filter(|(_, is_ready)| *is_ready)
                {
                    let mut received = 0;
                    while received < DATAGRAMS_PER_TURN
                        && let Some((hop, datagrams)) = wire.receive(&mut input)
                    {
                        received += datagrams.len().max(1);
                        for datagram in datagrams {
                            router.receive(hop, datagram, &mut output, now, &mut deliver);
                        }
                    }
                }
                if has_frames || !deferred.is_empty() {
                    self.encrypt(router, &mut input, &mut deferred, now)?;
                }
                router.end_turn(&mut deliver);
                if now - ticked >= ROUND {
                    ticked = now;
                    router.tick(now);
                }
                self.transmit(router);
                io::Result::Ok(())
            })?;
        }
    }

    /// Encrypts one turn's frames. Outside clients control the rate of published-port frames, so their excess moves to
    /// `deferred` or is dropped, instead of filling the device's queue.
    fn encrypt(
        &self,
        router: &mut Router,
        input: &mut [u8],
        deferred: &mut VecDeque<Vec<u8>>,
        now: Instant,
    ) -> io::Result<()> {
        let mut send = |frame: &[u8]| {
            if router.send(frame, now) >= TRANSMIT_AFTER {
                self.transmit(router);
            }
        };
        let (mut published, mut between_tasks) = (deferred.len().min(TURN), 0);
        deferred.drain(..published).for_each(|frame| send(&frame));
        while between_tasks < TURN && published < MAX_DEFERRED {
            let frame = match (&self.device).read(input) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                length => input.get(..length?).unwrap_or_default(),
            };
            let count = if frame.get(MARK) == Some(&ENCRYPTED_MARK) {
                &mut between_tasks
            } else {
                &mut published
            };
            *count += 1;
            if *count <= TURN {
                send(frame);
            } else if deferred.len() < MAX_DEFERRED {
                deferred.push_back(frame.to_vec());
            }
        }
        Ok(())
    }

    fn transmit(&self, router: &mut Router) {
        router.transmit(|to, source, datagrams, size| self.wires[0].send(to, source, datagrams, size));
    }

    fn router(&self) -> MutexGuard<'_, Router> {
        let _next = self.turnstile.lock();
        self.router.lock()
    }
}
