//! System calls that aya, nix and tokio do not wrap. This module and its submodule contain all of the crate's unsafe
//! code.
#![allow(unsafe_code)]

mod net;

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use aya::Pod;
use aya::maps::{IterableMap, MapData, MapType, RingBuf};
use mesh_abi::expiry::Expiry;
use mesh_abi::policy::{PolicyQuery, QUERY_OFFSET};
use nix::libc;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub use self::net::{disable_udp_checksum, open_tap, set_checksum_offload};

/// `BPF_MAP_LOOKUP_BATCH` (kernel commit aa2e93b8e58e, Linux 5.6).
const MAP_LOOKUP_BATCH: libc::c_long = 24;
/// `BPF_MAP_UPDATE_BATCH` (Linux 5.6).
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

/// Maximum number of map entries that one `BPF_MAP_LOOKUP_BATCH` call reads. The call fails if a single hash bucket
/// holds more entries than this, but real buckets are far smaller.
const BATCH: u32 = 1024;

/// Returns the file descriptor of `map` for a batch operation. Fails unless each entry of the map consists of one key
/// of the size of `K` and one value of the size of `V`.
fn batch_fd<K, V>(map: &MapData) -> io::Result<u32> {
    let info = map.info().map_err(io::Error::other)?;
    check_layout::<K, V>(
        info.map_type().map_err(io::Error::other)?,
        info.key_size(),
        info.value_size(),
    )?;
    Ok(map.fd().as_fd().as_raw_fd().cast_unsigned())
}

/// Checks that a map stores exactly one `K` and one `V` per entry. The batch commands take no buffer sizes, so the
/// map's layout determines how many bytes the kernel copies. A per-CPU map, for example, has one value per CPU.
fn check_layout<K, V>(kind: MapType, key_size: u32, value_size: u32) -> io::Result<()> {
    let (found, expected) = (
        (key_size as usize, value_size as usize),
        (size_of::<K>(), size_of::<V>()),
    );
    if has_plain_entries(kind) && found == expected {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "expected a BPF hash or array map with key and value sizes {expected:?}, found {kind:?} with {found:?}"
    )))
}

/// Returns whether maps of type `kind` store a single plain-data value per key, unlike per-CPU maps.
fn has_plain_entries(kind: MapType) -> bool {
    matches!(kind, MapType::Hash | MapType::LruHash | MapType::Array)
}

/// Calls `visit` for each entry of a BPF hash or array map. Stops early if `visit` returns `false`.
pub fn walk<K: Pod, V: Pod>(
    map: &impl IterableMap<K, V>,
    mut visit: impl FnMut(K, V) -> bool,
) -> io::Result<()> {
    let mut keys = Box::<[K]>::new_uninit_slice(BATCH as usize);
    let mut values = Box::<[V]>::new_uninit_slice(BATCH as usize);
    // `in_batch` and `out_batch` can share this variable, because the kernel reads the current position from `in_batch`
    // before it writes the next position to `out_batch`.
    let mut position = 0_u32;
    let mut attr = BatchAttr {
        out_batch: address(&raw mut position),
        map_fd: batch_fd::<K, V>(map.map())?,
        ..BatchAttr::default()
    };
    loop {
        (attr.keys, attr.values, attr.count) =
            (address(keys.as_mut_ptr()), address(values.as_mut_ptr()), BATCH);
        // SAFETY: `batch_fd` has checked that a map entry is one `K` and one `V`. Both buffers hold `count` elements.
        // For hash and array maps, the kernel's batch cursor is a `u32`, like `position`.
        let is_last = unsafe { batch(MAP_LOOKUP_BATCH, &mut attr, nix::Error::ENOENT) }?;
        let mut entries = keys
            .iter()
            .zip(&values)
            .take(attr.count as usize)
            .map(|(key, value)| {
                // SAFETY: the kernel has written the first `count` elements, and a `Pod` is valid for any bit pattern.
                unsafe { (key.assume_init(), value.assume_init()) }
            });
        if !entries.all(|(key, value)| visit(key, value)) || is_last {
            return Ok(());
        }
        attr.in_batch = attr.out_batch;
    }
}

/// Writes entries to a BPF hash or array map with one system call.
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
        map_fd: batch_fd::<K, V>(map.map())?,
        ..BatchAttr::default()
    };
    // SAFETY: `attr` has the kernel's layout. `batch_fd` has checked that an entry is one `K` and one `V`, and both
    // vectors hold at least `count` elements.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            MAP_UPDATE_BATCH,
            &raw mut attr,
            size_of::<BatchAttr>(),
        )
    };
    Ok(nix::Error::result(result).map(drop)?)
}

/// Copies the entries of one BPF hash or array map to another, until `to` is full. Each value is truncated or extended
/// with zeros to the value size of `to`. Returns the number of copied entries.
///
/// Returns `None` and copies nothing if the key sizes differ, or if either map is not a hash or array map.
pub fn copy_entries(from: &MapData, to: &MapData) -> io::Result<Option<usize>> {
    let sizes = |map: &MapData| {
        let info = map.info().map_err(io::Error::other)?;
        let is_plain = info.map_type().is_ok_and(has_plain_entries);
        io::Result::Ok(is_plain.then_some((info.key_size() as usize, info.value_size() as usize)))
    };
    let (Some((key_size, old_size)), Some((new_key_size, new_size))) = (sizes(from)?, sizes(to)?) else {
        return Ok(None);
    };
    if key_size != new_key_size {
        return Ok(None);
    }
    let [mut keys, mut old_values, mut new_values] =
        [key_size, old_size, new_size].map(|size| vec![0_u8; size * BATCH as usize]);
    let attr = |map: &MapData| BatchAttr {
        map_fd: map.fd().as_fd().as_raw_fd().cast_unsigned(),
        ..BatchAttr::default()
    };
    let (mut position, mut copied, kept) = (0_u32, 0, old_size.min(new_size));
    let mut read = BatchAttr {
        out_batch: address(&raw mut position),
        ..attr(from)
    };
    loop {
        (read.keys, read.values, read.count) = (
            address(keys.as_mut_ptr()),
            address(old_values.as_mut_ptr()),
            BATCH,
        );
        // SAFETY: the buffers hold `count` keys and values of `from`. For hash and array maps, the kernel's batch
        // cursor is a `u32`, like `position`.
        let is_last = unsafe { batch(MAP_LOOKUP_BATCH, &mut read, nix::Error::ENOENT) }?;
        let values = old_values
            .chunks_exact(old_size)
            .zip(new_values.chunks_exact_mut(new_size));
        for (old, new) in values.take(read.count as usize) {
            new[..kept].copy_from_slice(&old[..kept]);
        }
        let mut write = BatchAttr {
            keys: read.keys,
            values: address(new_values.as_mut_ptr()),
            count: read.count,
            ..attr(to)
        };
        // SAFETY: the buffers hold at least `count` keys and values of `to`.
        let is_full = unsafe { batch(MAP_UPDATE_BATCH, &mut write, nix::Error::E2BIG) }?;
        copied += write.count as usize;
        if is_last || is_full {
            return Ok(Some(copied));
        }
        read.in_batch = read.out_batch;
    }
}

/// Runs a batch command, and returns whether it stopped with the error `end`. That error is not a failure. In both
/// cases, the kernel sets `attr.count` to the number of entries that it has processed.
///
/// # Safety
/// The buffers in `attr` must be valid for `attr.count` keys and values of the map. Each cursor must be null or
/// valid for the map's cursor type.
unsafe fn batch(command: libc::c_long, attr: &mut BatchAttr, end: nix::Error) -> io::Result<bool> {
    // SAFETY: `attr` has the kernel's layout, and the caller guarantees that its pointers are valid.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, &raw mut *attr, size_of::<BatchAttr>()) };
    match nix::Error::result(result) {
        Ok(_) => Ok(false),
        Err(error) if error == end => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// `BPF_PROG_RUN`.
const PROG_RUN: libc::c_long = 10;

/// Leading fields of the `test` part of `union bpf_attr`, including all fields that the kernel writes.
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

/// Runs a traffic control program once on an empty IPv4 frame, in the calling thread's network namespace. Fails if the
/// program returns a value other than 0.
pub fn run_once(program: BorrowedFd<'_>) -> io::Result<()> {
    match run(program, [0; 64])? {
        0 => Ok(()),
        _ => Err(io::Error::other("the BPF program returned a non-zero value")),
    }
}

/// Runs [`mesh_abi::program::POLICY_VERDICT`] in the calling thread's network namespace, and returns its verdict.
pub fn run_query(program: BorrowedFd<'_>, query: &PolicyQuery) -> io::Result<u32> {
    let mut frame = [0; QUERY_OFFSET + size_of::<PolicyQuery>()];
    let field = &mut frame[QUERY_OFFSET..][..size_of::<PolicyQuery>()];
    // SAFETY: `field` has the size of a `PolicyQuery`, which has no padding.
    unsafe { field.as_mut_ptr().cast::<PolicyQuery>().write_unaligned(*query) };
    run(program, frame)
}

/// Runs a traffic control program once on `frame`, and returns the program's result.
fn run<const N: usize>(program: BorrowedFd<'_>, mut frame: [u8; N]) -> io::Result<u32> {
    // Set the Ethernet type to IPv4. The kernel derives the packet's protocol from this field, and keeps that protocol
    // if the packet is redirected to an interface without Ethernet headers.
    frame[12..14].copy_from_slice(&0x0800_u16.to_be_bytes());
    run_in_place(program, &mut frame, false)
}

/// Runs [`mesh_abi::program::EXPIRE_FLOWS`] on up to [`mesh_abi::expiry::EXPIRY_BATCH`] records, and returns them with
/// their results.
pub fn run_expiries(program: BorrowedFd<'_>, batch: impl Iterator<Item = Expiry>) -> io::Result<Vec<Expiry>> {
    let mut frame: Vec<_> = std::iter::once(Expiry::default()).chain(batch).collect();
    run_in_place(program, &mut frame, true)?;
    Ok(frame.split_off(1))
}

/// Runs a traffic control program once on the bytes of `frame`, and returns the program's result. With `copies_back`,
/// `frame` receives the program's changes, and the call fails if the program has extended the frame.
fn run_in_place<T: Pod>(program: BorrowedFd<'_>, frame: &mut [T], copies_back: bool) -> io::Result<u32> {
    let size = u32::try_from(size_of_val(frame)).map_err(io::Error::other)?;
    let mut attr = RunAttr {
        prog_fd: program.as_raw_fd().cast_unsigned(),
        data_size_in: size,
        data_in: address(frame.as_mut_ptr()),
        ..RunAttr::default()
    };
    if copies_back {
        attr.data_size_out = size;
        attr.data_out = attr.data_in;
    }
    // SAFETY: `attr` has the kernel's layout, and both `attr` and `frame` outlive the call. The kernel writes at most
    // `size` bytes to `frame`, and a `Pod` is valid for any bit pattern. No context is passed, so the kernel writes no
    // field after `duration`.
    if unsafe { libc::syscall(libc::SYS_bpf, PROG_RUN, &raw mut attr, size_of::<RunAttr>()) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(attr.retval)
}

/// Reads a `T` from the start of a ring buffer record. Returns `None` if the record is too short.
pub fn read_value<T: Pod>(bytes: &[u8]) -> Option<T> {
    // SAFETY: the length check keeps the read in bounds, and a `Pod` is valid for any bit pattern.
    (bytes.len() >= size_of::<T>()).then(|| unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
}

/// Registers a ring buffer with tokio. Must be called in a tokio runtime.
pub fn watch_ring(ring: RingBuf<MapData>) -> io::Result<AsyncFd<RingBuf<MapData>>> {
    // SAFETY: `AsyncFd` owns the ring, and the ring owns the map's descriptor. The descriptor therefore stays open and
    // unchanged until the `AsyncFd` is dropped.
    unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }.map_err(|error| error.into_parts().1)
}

/// Gives the calling thread the lowest `SCHED_FIFO` priority, so that it preempts all normal threads.
pub fn run_in_real_time() -> io::Result<()> {
    let lowest = libc::sched_param { sched_priority: 1 };
    // SAFETY: `lowest` outlives the call, and the kernel only reads it.
    let result = unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const lowest) };
    Ok(nix::Error::result(result).map(drop)?)
}

/// Registers a socket with tokio. Must be called in a tokio runtime.
pub fn watch_socket(socket: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: `AsyncFd` owns the descriptor, which therefore stays open and unchanged until the `AsyncFd` is dropped.
    unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }
        .map_err(|error| error.into_parts().1)
}

fn address<T>(pointer: *mut T) -> u64 {
    pointer as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_operations_reject_maps_with_mismatched_entry_layout() {
        assert!(check_layout::<u32, u64>(MapType::Hash, 4, 8).is_ok());
        assert!(check_layout::<u32, u64>(MapType::Hash, 8, 8).is_err());
        assert!(check_layout::<u32, u64>(MapType::Hash, 4, 16).is_err());
        assert!(check_layout::<u32, u64>(MapType::PerCpuHash, 4, 8).is_err());
    }
}
