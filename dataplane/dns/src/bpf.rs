//! The operations on BPF maps that aya lacks, or cannot perform in the server's sandbox.
#![expect(unsafe_code, reason = "calls bpf(2)")]

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::path::Path;

use aya::maps::{IterableMap as _, Map, MapData, MapError, PerCpuArray};
use mesh_abi::map;
use nix::errno::Errno;
use nix::{NixPath as _, libc};

/// Opens a pinned map without write access.
pub fn open_read_only(path: &Path) -> Result<Map, MapError> {
    const BPF_OBJ_GET: libc::c_long = 7;
    const BPF_F_RDONLY: u32 = 1 << 3;
    #[repr(C)]
    struct Attributes {
        pathname: u64,
        bpf_fd: u32,
        file_flags: u32,
    }
    let fd = path.with_nix_path(|path| {
        let attributes = Attributes {
            pathname: path.as_ptr() as u64,
            bpf_fd: 0,
            file_flags: BPF_F_RDONLY,
        };
        // SAFETY: `attributes` has the layout of `bpf_attr` for this command. It and `path` outlive the call.
        Errno::result(unsafe {
            libc::syscall(
                libc::SYS_bpf,
                BPF_OBJ_GET,
                &raw const attributes,
                size_of::<Attributes>(),
            )
        })
    });
    let fd = RawFd::try_from(fd.flatten().map_err(io::Error::from)?).map_err(io::Error::other)?;
    // SAFETY: the call returned a new descriptor that nothing else owns.
    Map::from_map_data(MapData::from_fd(unsafe { OwnedFd::from_raw_fd(fd) })?)
}

/// A handle to [`map::READ_SECTIONS`]. Unlike aya's lookup, it needs `/sys` only when it is opened.
#[derive(Debug)]
pub struct ReadSections {
    map: OwnedFd,
    possible_cpus: usize,
}

impl ReadSections {
    /// Opens the map that is pinned in `directory`.
    pub fn open(directory: &Path) -> Result<Self, MapError> {
        let array: PerCpuArray<_, u64> = open_read_only(&directory.join(map::READ_SECTIONS))?.try_into()?;
        let map = array.map().fd().as_fd().try_clone_to_owned()?;
        Ok(Self {
            map,
            possible_cpus: aya::util::nr_cpus().map_err(|(_, error)| error)?.get() as usize,
        })
    }

    /// See [`map::wait_for_readers`].
    pub fn wait(&self) -> io::Result<()> {
        map::wait_for_readers(|| self.counters())
    }

    fn counters(&self) -> io::Result<Vec<u64>> {
        const BPF_MAP_LOOKUP_ELEM: libc::c_long = 1;
        #[repr(C)]
        struct Attributes {
            map_fd: RawFd,
            padding: u32,
            key: u64,
            value: u64,
        }
        let (key, mut counters) = (0_u32, vec![0_u64; self.possible_cpus]);
        let attributes = Attributes {
            map_fd: self.map.as_raw_fd(),
            padding: 0,
            key: &raw const key as u64,
            value: counters.as_mut_ptr() as u64,
        };
        // SAFETY: `attributes` has the layout of `bpf_attr` for this command. aya has checked the map's type and sizes,
        // so the kernel reads one `u32` and writes one `u64` for each possible CPU.
        Errno::result(unsafe {
            libc::syscall(
                libc::SYS_bpf,
                BPF_MAP_LOOKUP_ELEM,
                &raw const attributes,
                size_of::<Attributes>(),
            )
        })?;
        Ok(counters)
    }
}
