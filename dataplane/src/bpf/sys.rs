//! System calls that aya, nix and tokio do not wrap. All unsafe code of this crate is here and below.
#![allow(unsafe_code)]

mod net;

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use aya::Pod;
use aya::maps::{IterableMap, MapData, RingBuf};
use nix::libc;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub use self::net::{netns_cookie, open_tap, send_without_checksum, set_checksum_offload};

/// `BPF_MAP_LOOKUP_BATCH` (kernel commit aa2e93b8e58e, Linux 5.6).
const MAP_LOOKUP_BATCH: libc::c_long = 24;
/// `BPF_MAP_UPDATE_BATCH`, of the same age.
const MAP_UPDATE_BATCH: libc::c_long = 26;

/// The `batch` part of `union bpf_attr`.
#[repr(C)]
#[derive(Default)]
struct BatchAttr {
    in_batch: u64,
    out_batch: u64,
    keys: u64,
    values: u64,
    count: u32,
    map_fd: u32,
    elem_flags: u64,
    flags: u64,
}

/// Where a walk through a hash is: the kernel's own number of a bucket.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cursor {
    bucket: u32,
    started: bool,
}

/// Room for one batch of entries.
pub struct Batch<K, V> {
    keys: Box<[MaybeUninit<K>]>,
    values: Box<[MaybeUninit<V>]>,
    filled: usize,
}

impl<K: Pod, V: Pod> Batch<K, V> {
    /// Room for `entries`; a bucket of the hash must fit.
    pub fn new(entries: usize) -> Self {
        Self { keys: Box::new_uninit_slice(entries), values: Box::new_uninit_slice(entries), filled: 0 }
    }

    /// The entries of the last call of [`Batch::look`].
    pub fn iter(&self) -> impl Iterator<Item = (K, V)> + '_ {
        self.keys.iter().zip(&self.values).take(self.filled).map(|(key, value)| {
            // SAFETY: the kernel wrote the first `filled` elements of both, and any bits are a value of a `Pod`.
            unsafe { (key.assume_init_read(), value.assume_init_read()) }
        })
    }

    /// Fills the batch with the entries after `cursor`, of the hash behind `map`, whose keys and values must be
    /// of the sizes of `K` and `V`. `false` when the walk is at its end; the batch may hold entries then too.
    pub fn look(&mut self, map: BorrowedFd<'_>, cursor: &mut Cursor) -> io::Result<bool> {
        self.filled = 0;
        let mut previous = cursor.bucket;
        let mut next: u32 = 0;
        let mut attr = BatchAttr {
            in_batch: if cursor.started { address(&raw mut previous) } else { 0 },
            out_batch: address(&raw mut next),
            keys: address(self.keys.as_mut_ptr()),
            values: address(self.values.as_mut_ptr()),
            count: u32::try_from(self.keys.len()).unwrap_or(u32::MAX),
            map_fd: u32::try_from(map.as_raw_fd()).unwrap_or(u32::MAX),
            elem_flags: 0,
            flags: 0,
        };
        // SAFETY: the attribute is laid out as the kernel's and lives through the call, as do the two cursors;
        // keys and values have room for `count` elements each.
        let result =
            unsafe { libc::syscall(libc::SYS_bpf, MAP_LOOKUP_BATCH, &raw mut attr, size_of::<BatchAttr>()) };
        let error = (result < 0).then(io::Error::last_os_error);
        // At the end of the walk the kernel says ENOENT, beside the entries that were left.
        let at_end = error.as_ref().is_some_and(|error| error.raw_os_error() == Some(libc::ENOENT));
        if let Some(error) = error
            && !at_end
        {
            return Err(error);
        }
        self.filled = usize::try_from(attr.count).unwrap_or(0).min(self.keys.len());
        *cursor = Cursor { bucket: next, started: true };
        Ok(!at_end)
    }
}

/// Writes entries to a hash or an array with one system call.
pub fn write_all<K: Pod, V: Pod>(
    map: &impl IterableMap<K, V>,
    entries: impl Iterator<Item = (K, V)>,
) -> io::Result<()> {
    let (mut keys, values): (Vec<K>, Vec<V>) = entries.unzip();
    if keys.is_empty() {
        return Ok(());
    }
    let mut attr = BatchAttr {
        keys: address(keys.as_mut_ptr()),
        values: address(values.as_ptr().cast_mut()),
        count: u32::try_from(values.len()).unwrap_or(u32::MAX),
        map_fd: map.map().fd().as_fd().as_raw_fd().cast_unsigned(),
        ..BatchAttr::default()
    };
    // SAFETY: the attribute is laid out as the kernel's, which reads `count` keys and values of the map's own types.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, MAP_UPDATE_BATCH, &raw mut attr, size_of::<BatchAttr>()) };
    Ok(nix::Error::result(result).map(drop)?)
}

/// `BPF_PROG_RUN`.
const PROG_RUN: libc::c_long = 10;

/// The beginning of the `test` part of `union bpf_attr`, as far as the kernel writes to it.
#[repr(C)]
#[derive(Default)]
struct RunAttr {
    prog_fd: u32,
    retval: u32,
    data_size_in: u32,
    data_size_out: u32,
    data_in: u64,
    data_out: u64,
    repeat: u32,
    duration: u32,
}

/// Runs a traffic control program on a blank frame, in the calling thread's network namespace. An error unless it gives 0.
pub fn run_once(program: BorrowedFd<'_>) -> io::Result<()> {
    const LENGTH: u32 = 64;
    let mut frame = [0_u8; LENGTH as usize];
    let mut attr = RunAttr {
        prog_fd: program.as_raw_fd().cast_unsigned(),
        data_size_in: LENGTH,
        data_in: address(frame.as_mut_ptr()),
        ..RunAttr::default()
    };
    // SAFETY: the attribute is laid out as the kernel's and lives through the call, as does the frame. Without a context the
    // kernel writes nothing behind `duration`.
    if unsafe { libc::syscall(libc::SYS_bpf, PROG_RUN, &raw mut attr, size_of::<RunAttr>()) } < 0 {
        return Err(io::Error::last_os_error());
    }
    if attr.retval == 0 { Ok(()) } else { Err(io::Error::other("the program has failed")) }
}

/// What a program sees of the sockets of a map.
#[derive(Debug, Clone, Copy)]
pub enum SocketHook {
    /// Their writes: `BPF_SK_MSG_VERDICT`.
    Send = 7,
    /// Their packets: `BPF_SK_SKB_VERDICT`.
    Receive = 38,
}

/// Attaches a program to the sockets that enter a map from now on, for as long as the map is there. aya would take it off
/// when the daemon ends.
pub fn attach_to_sockets(program: BorrowedFd<'_>, map: BorrowedFd<'_>, hook: SocketHook) -> io::Result<()> {
    /// `BPF_PROG_ATTACH`.
    const ATTACH: libc::c_long = 8;
    let attr = [map.as_raw_fd(), program.as_raw_fd(), hook as i32];
    // SAFETY: the attribute begins with target, program and type, and is only read.
    let result = unsafe { libc::syscall(libc::SYS_bpf, ATTACH, attr.as_ptr(), size_of_val(&attr)) };
    Ok(nix::Error::result(result).map(drop)?)
}

/// The value that a record of a ring buffer begins with; `None` when it is too short.
pub fn read_value<T: Pod>(bytes: &[u8]) -> Option<T> {
    // SAFETY: within bounds, and any bits are a value of a `Pod`.
    (bytes.len() >= size_of::<T>()).then(|| unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
}

/// Registers a ring buffer with tokio. Must be called in a tokio runtime.
pub fn watch_ring(ring: RingBuf<MapData>) -> io::Result<AsyncFd<RingBuf<MapData>>> {
    // SAFETY: the ring owns its map's descriptor, which is open and the same until the ring is dropped, and
    // `AsyncFd` owns the ring.
    unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }.map_err(|error| error.into_parts().1)
}

/// Has the calling thread run before all ordinary ones (`SCHED_FIFO`, its lowest priority).
pub fn run_in_real_time() -> io::Result<()> {
    let lowest = libc::sched_param { sched_priority: 1 };
    // SAFETY: the parameter lives through the call, which only reads it.
    let result = unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const lowest) };
    Ok(nix::Error::result(result).map(drop)?)
}

/// Registers a socket with tokio. Must be called in a tokio runtime.
pub fn watch_socket(socket: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an owned descriptor is open and the same until it is dropped, and `AsyncFd` owns it.
    unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }
        .map_err(|error| error.into_parts().1)
}

fn address<T>(pointer: *mut T) -> u64 {
    pointer as u64
}
