//! Puts fragments in order: keeps the copies that the programs make of those which arrive before the first one of their
//! packet, and hands them back when that has passed.
//!
//! Nothing here reads a packet. A copy comes in again where the fragment did, so the programs check it as any other, and its
//! receiver's kernel puts the packet together.

mod waiting;

use std::collections::HashSet;
use std::error::Error;
use std::io;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use aya::maps::{Array, HashMap, MapData, RingBuf};
use aya::programs::ProgramFd;
use mesh_abi::conntrack::FragmentPorts;
use mesh_abi::fragment::{EarlyFragment, KEPT_MAX};
use mesh_abi::{map, program};
use nix::poll::{PollFd, PollFlags, poll};

use self::waiting::{Key, PATIENCE, Waiting};
use crate::bpf::programs::Programs;
use crate::bpf::sys;
use crate::bpf::sys::walk;
use crate::netns::{Netns, NetnsError};

/// Records that are read within one [`ROUND`] at most, so that a flood takes a small part of one CPU.
const RECORDS_A_ROUND: u32 = 200;
const ROUND: Duration = Duration::from_millis(10);

/// Milliseconds between two looks for what is too old, while nothing comes.
const EXPIRY_PAUSE: u16 = 2_000;

const RECORD_MAX: usize = size_of::<EarlyFragment>();

/// The thread that does it; it ends when this value is dropped.
#[derive(Debug)]
pub struct Reorderer {
    stop: UnixStream,
    thread: Option<JoinHandle<Result<(), NetnsError>>>,
}

impl Reorderer {
    /// Starts the thread in the node's namespace, where the numbers of interfaces have their meaning.
    pub fn start(programs: &mut Programs, netns: &Netns) -> io::Result<Self> {
        let worker = Worker::new(programs).map_err(io::Error::other)?;
        let (stop, stopped) = UnixStream::pair()?;
        Ok(Self { stop, thread: Some(netns.spawn(move || worker.run(&stopped))?) })
    }
}

impl Drop for Reorderer {
    fn drop(&mut self) {
        // An error means that the thread has ended already.
        let _ = self.stop.shutdown(Shutdown::Both);
        if !matches!(self.thread.take().map(JoinHandle::join), Some(Ok(Ok(())))) {
            tracing::error!("the thread that puts fragments in order has failed");
        }
    }
}

struct Worker {
    ring: RingBuf<MapData>,
    /// Packets whose first fragment has passed.
    passed: HashMap<MapData, Key, FragmentPorts>,
    /// What was in `passed` at the last sweep, and when that was.
    swept: (HashSet<(Key, FragmentPorts)>, Instant),
    /// The packets of `waiting`, for the programs.
    awaited: HashMap<MapData, Key, u8>,
    replayed: Array<MapData, [u8; RECORD_MAX]>,
    replay: ProgramFd,
    waiting: Waiting,
}

impl Worker {
    fn new(programs: &mut Programs) -> Result<Self, Box<dyn Error + Send + Sync>> {
        Ok(Self {
            replay: programs.load_unattached(program::FRAGMENT_REPLAY)?.try_clone()?,
            ring: programs.take_map(map::EARLY_FRAGMENTS)?,
            passed: programs.take_map(map::FRAGMENTS)?,
            swept: (HashSet::new(), Instant::now()),
            awaited: programs.take_map(map::AWAITED_FRAGMENTS)?,
            replayed: programs.take_map(map::REPLAYED_FRAGMENT)?,
            waiting: Waiting::new(KEPT_MAX as usize),
        })
    }

    fn run(mut self, stopped: &UnixStream) {
        loop {
            let began = Instant::now();
            for _ in 0..RECORDS_A_ROUND {
                if !self.wait(stopped) {
                    return;
                }
                self.step(Instant::now());
            }
            thread::sleep(ROUND.saturating_sub(began.elapsed()));
        }
    }

    /// Waits until there may be something to do; `false` when it is time to end.
    fn wait(&self, stopped: &UnixStream) -> bool {
        let mut watched = [stopped.as_fd(), self.ring.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        poll(&mut watched, EXPIRY_PAUSE).is_err() || watched[0].any() != Some(true)
    }

    /// Takes the next record, if there is one: a fragment, or the key alone of a packet whose first one has come.
    fn step(&mut self, now: Instant) {
        self.sweep(now);
        let expired = self.waiting.expire(now);
        self.give_up(expired);
        let Some(record) = self.ring.next().map(|record| record.to_vec()) else { return };
        let Some((&key, rest)) = record.split_first_chunk() else { return };
        if let Some(&origin) = rest.first_chunk() {
            let evicted = self.waiting.keep(key, origin, record, now);
            self.give_up(evicted);
            // Before the look below, so that a first fragment is seen by it or told of. Without the entry the copy expires.
            let _ = self.awaited.insert(key, 0, 0);
        }
        if self.passed.get(&key, 0).is_ok() {
            self.give_up([key]);
            for record in self.waiting.release(key) {
                if let Err(error) = self.replay(&record) {
                    tracing::debug!(%error, "a fragment could not be replayed");
                }
            }
        }
    }

    /// Forgets first fragments that passed long ago. Else early fragments of a later packet with the same identification would
    /// follow them, perhaps to another backend, or away from the host.
    fn sweep(&mut self, now: Instant) {
        if now.duration_since(self.swept.1) < PATIENCE {
            return;
        }
        let mut present = HashSet::new();
        // What is not read or removed now has its turn in a later sweep.
        let _ = walk(&self.passed, |key, ports| {
            present.insert((key, ports));
            true
        });
        for (key, _) in present.extract_if(|entry| self.swept.0.contains(entry)) {
            let _ = self.passed.remove(&key);
        }
        self.swept = (present, now);
    }

    /// Has the programs tell of these packets no more.
    fn give_up(&mut self, keys: impl IntoIterator<Item = Key>) {
        for key in keys {
            // One that is not there is as it should be.
            let _ = self.awaited.remove(&key);
        }
    }

    fn replay(&mut self, record: &[u8]) -> io::Result<()> {
        let mut value = [0; RECORD_MAX];
        value.get_mut(..record.len()).ok_or(io::ErrorKind::InvalidData)?.copy_from_slice(record);
        self.replayed.set(0, value, 0).map_err(io::Error::other)?;
        sys::run_once(self.replay.as_fd())
    }
}
