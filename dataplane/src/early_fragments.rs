//! Replays IP fragments that arrive before the first fragment of their packet.
//!
//! Only the first fragment has ports, so the eBPF programs cannot forward the others until they have seen it. They copy
//! each early fragment to a ring buffer. This module holds the copies and reinjects them once the first fragment has
//! passed.
//!
//! This module never parses a packet. A copy is reinjected on its original interface, so the eBPF programs check it
//! like any other packet. The receiver's kernel does the reassembly.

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
use mesh_abi::fragment::{EarlyFragment, MAX_HELD_FRAGMENTS};
use mesh_abi::{map, program};
use mesh_process::essential;
use nix::poll::{PollFd, PollFlags, poll};

use self::waiting::{FRAGMENT_TIMEOUT, Key, Waiting};
use crate::bpf::programs::Programs;
use crate::bpf::sys;
use crate::bpf::sys::walk;
use crate::netns::{Netns, NetnsError};

/// Maximum number of ring buffer records processed per [`ROUND`]. This limits the cost of a fragment flood to a small
/// fraction of one CPU.
const RECORDS_PER_ROUND: u32 = 200;
const ROUND: Duration = Duration::from_millis(10);

/// Interval at which buffered fragments are checked for expiry while the ring buffer is empty, in milliseconds.
const EXPIRY_INTERVAL_MILLIS: u16 = 2_000;

const RECORD_MAX: usize = size_of::<EarlyFragment>();

/// Handle to the thread that reorders IP fragments. The thread replays each fragment that arrived before the first
/// fragment of its packet. Dropping the handle stops the thread.
#[derive(Debug)]
pub struct Reorderer {
    stop: UnixStream,
    thread: Option<JoinHandle<Result<(), NetnsError>>>,
}

impl Reorderer {
    /// Starts the replay thread. It runs in the node's network namespace, because each fragment identifies its
    /// interface by an index in that namespace.
    pub fn start(programs: &mut Programs, netns: &Netns) -> io::Result<Self> {
        let worker = Worker::new(programs).map_err(io::Error::other)?;
        let (stop, stopped) = UnixStream::pair()?;
        Ok(Self {
            stop,
            thread: Some(netns.spawn(move || worker.run(&stopped))?),
        })
    }
}

impl Drop for Reorderer {
    fn drop(&mut self) {
        // Shut down the socket to stop the thread. Ignore an error, which means that the thread has already exited.
        let _ = self.stop.shutdown(Shutdown::Both);
        if !matches!(self.thread.take().map(JoinHandle::join), Some(Ok(Ok(())))) {
            tracing::error!("fragment reordering thread failed");
        }
    }
}

struct Worker {
    ring: RingBuf<MapData>,
    /// The `FRAGMENTS` map, which holds the ports of each packet whose first fragment the eBPF programs have seen.
    passed: HashMap<MapData, Key, FragmentPorts>,
    /// The result of the last cleanup of the `FRAGMENTS` eBPF map: the entries that were kept, and the time of the
    /// cleanup.
    swept: (HashSet<(Key, FragmentPorts)>, Instant),
    /// The `AWAITED_FRAGMENTS` map, which lists the packets that have buffered fragments. The eBPF programs notify this
    /// thread when the first fragment of a listed packet arrives.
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
            waiting: Waiting::new(MAX_HELD_FRAGMENTS as usize),
        })
    }

    fn run(mut self, stopped: &UnixStream) {
        let _guard = essential::Guard("fragment reordering");
        loop {
            let round_start = Instant::now();
            for _ in 0..RECORDS_PER_ROUND {
                if !self.wait(stopped) {
                    return;
                }
                self.step(Instant::now());
            }
            thread::sleep(ROUND.saturating_sub(round_start.elapsed()));
        }
    }

    /// Waits until the ring buffer has a record, or until it is time to check for expired fragments. Returns `false` if
    /// the thread should stop.
    fn wait(&self, stopped: &UnixStream) -> bool {
        let mut watched = [stopped.as_fd(), self.ring.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        poll(&mut watched, EXPIRY_INTERVAL_MILLIS).is_err() || watched[0].any() != Some(true)
    }

    /// Expires old fragments and processes the next ring buffer record, if any. A record is either a fragment to
    /// buffer, or a notification that the first fragment of a packet has arrived.
    fn step(&mut self, now: Instant) {
        self.sweep(now);
        let expired = self.waiting.expire(now);
        self.stop_awaiting(expired);
        let Some(record) = self.ring.next().map(|record| record.to_vec()) else {
            return;
        };
        let Some((&key, rest)) = record.split_first_chunk() else {
            return;
        };
        if let Some(&origin) = rest.first_chunk() {
            let evicted = self.waiting.keep(key, origin, record, now);
            self.stop_awaiting(evicted);
            // Ask the eBPF programs to notify this thread when the packet's first fragment arrives. Do this before
            // checking `self.passed` below. Otherwise, the first fragment could arrive unnoticed just after that check.
            //
            // Ignore an insert error. At worst, the buffered fragment times out.
            let _ = self.awaited.insert(&key, &0, 0);
        }
        if self.passed.get(&key, 0).is_ok() {
            self.stop_awaiting([key]);
            for record in self.waiting.release(key) {
                if let Err(error) = self.replay(&record) {
                    tracing::debug!(%error, "cannot replay fragment");
                }
            }
        }
    }

    /// Deletes old entries from the `FRAGMENTS` map, which stores the ports of fragmented packets. An entry is old if
    /// it already existed at the previous sweep.
    ///
    /// Old entries are harmful because a new packet may reuse the same IP ID. Out-of-order fragments of the new packet
    /// would then be forwarded with the old packet's ports.
    fn sweep(&mut self, now: Instant) {
        if now.duration_since(self.swept.1) < FRAGMENT_TIMEOUT {
            return;
        }
        let mut present = HashSet::new();
        // Ignore errors while reading the map, because the next sweep reads it again.
        let _ = walk(&self.passed, |key, ports| {
            present.insert((key, ports));
            true
        });
        for (key, _) in present.extract_if(|entry| self.swept.0.contains(entry)) {
            let _ = self.passed.remove(&key);
        }
        self.swept = (present, now);
    }

    /// Removes packets from the `AWAITED_FRAGMENTS` map. The eBPF programs then no longer notify this thread when the
    /// first fragment of such a packet arrives.
    fn stop_awaiting(&mut self, keys: impl IntoIterator<Item = Key>) {
        for key in keys {
            // Ignore the error, which occurs if `awaited` has no entry for this packet.
            let _ = self.awaited.remove(&key);
        }
    }

    fn replay(&mut self, record: &[u8]) -> io::Result<()> {
        let mut value = [0; RECORD_MAX];
        value
            .get_mut(..record.len())
            .ok_or(io::ErrorKind::InvalidData)?
            .copy_from_slice(record);
        self.replayed.set(0, &value, 0).map_err(io::Error::other)?;
        sys::run_once(self.replay.as_fd())
    }
}
