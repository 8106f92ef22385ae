//! Raw `bpf(2)` calls for features that aya lacks: running a program on a test packet with a given context, loading
//! raw instructions, and attaching tunnel metadata to a packet.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use aya_obj::generated::{BPF_F_XDP_HAS_FRAGS, bpf_func_info};
use nix::libc;

const MAP_CREATE: u32 = 0;
const MAP_UPDATE: u32 = 2;
const PROG_LOAD: u32 = 5;
const TEST_RUN: u32 = 10;
const BTF_LOAD: u32 = 18;

/// The `BPF_F_TEST_SKB_CHECKSUM_COMPLETE` flag for test runs.
const CHECKSUM_COMPLETE: u32 = 1 << 2;

/// Size of `struct __sk_buff` in 32-bit words. The constants below are the offsets of its fields, also in words.
const CONTEXT_WORDS: usize = 48;
const INGRESS_IFINDEX: usize = 9;
const IFINDEX: usize = 10;
const CB: usize = 12;
const GSO_SIZE: usize = 44;

/// Metadata, such as the interface index, that an eBPF program receives with the packet in a test run.
#[derive(Debug, Clone, Copy, Default)]
pub struct Context {
    pub ifindex: u32,
    pub ingress_ifindex: u32,
    pub cb: [u32; 4],
    pub gso_size: u32,
    /// Whether the packet carries a checksum as if the NIC had computed it (`CHECKSUM_COMPLETE`). The kernel verifies
    /// that checksum after the test run. Do not set this field if the program resizes the packet. Resizing discards the
    /// checksum, but the kernel still tries to verify it.
    pub summed: bool,
    /// Whether the program under test is an XDP program. If so, `ifindex` is the only field of this struct that is
    /// passed to the program.
    pub xdp: bool,
}

/// The result of running an eBPF program on a test packet.
#[derive(Debug)]
pub struct Output {
    pub result: i32,
    /// Run time of the program in nanoseconds.
    #[allow(dead_code, reason = "only the benchmarks read this field")]
    pub duration: u32,
    pub bytes: Vec<u8>,
    pub cb: [u32; 4],
}

#[repr(C)]
#[derive(Default)]
struct TestRun {
    prog_fd: u32,
    retval: u32,
    data_size_in: u32,
    data_size_out: u32,
    data_in: u64,
    data_out: u64,
    repeat: u32,
    duration: u32,
    ctx_size_in: u32,
    ctx_size_out: u32,
    ctx_in: u64,
    ctx_out: u64,
    flags: u32,
    cpu: u32,
    batch_size: u32,
    unused: u32,
}

/// Calls `bpf(2)`.
fn bpf<T>(command: u32, attributes: &mut T) -> io::Result<i32> {
    let size = size_of::<T>();
    // SAFETY: `size` is the size of `attributes`. If `attributes` contains pointers, the callers keep the referenced
    // memory alive during the call.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(attributes), size) };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(i32::try_from(result).unwrap())
    }
}

/// Runs `program` once on `packet` with `BPF_PROG_TEST_RUN`.
pub fn test_run(program: BorrowedFd<'_>, context: Context, packet: &[u8]) -> io::Result<Output> {
    let mut words = [0u32; CONTEXT_WORDS];
    words[IFINDEX] = context.ifindex;
    words[INGRESS_IFINDEX] = context.ingress_ifindex;
    words[CB..CB + 4].copy_from_slice(&context.cb);
    words[GSO_SIZE] = context.gso_size;
    let mut after = [0u32; CONTEXT_WORDS];
    let mut bytes = vec![0; packet.len() + 512];
    let mut context_size = u32::try_from(size_of_val(&words)).unwrap();
    if context.xdp {
        // Lay out the context as a `struct xdp_md`.
        words[..6].copy_from_slice(&[0, u32::try_from(packet.len()).unwrap(), 0, context.ifindex, 0, 0]);
        context_size = 24;
    }
    let mut run = TestRun {
        prog_fd: program.as_raw_fd().cast_unsigned(),
        data_size_in: u32::try_from(packet.len()).unwrap(),
        data_size_out: u32::try_from(bytes.len()).unwrap(),
        data_in: packet.as_ptr() as u64,
        data_out: bytes.as_mut_ptr() as u64,
        repeat: 1,
        ctx_size_in: context_size,
        ctx_size_out: context_size,
        ctx_in: words.as_ptr() as u64,
        ctx_out: after.as_mut_ptr() as u64,
        flags: if context.summed { CHECKSUM_COMPLETE } else { 0 },
        ..TestRun::default()
    };
    bpf(TEST_RUN, &mut run)?;
    bytes.truncate(run.data_size_out as usize);
    let cb = [after[CB], after[CB + 1], after[CB + 2], after[CB + 3]];
    Ok(Output {
        result: run.retval.cast_signed(),
        duration: run.duration,
        bytes,
        cb,
    })
}

/// A small BPF program that sets a packet's tunnel metadata, as the VXLAN device would, and tail-calls the program
/// under test. It reads the VNI and the outer source and destination addresses from `skb->cb`, in host byte order.
pub struct Tunnel {
    program: OwnedFd,
    _next: OwnedFd,
}

/// The value that the [`Tunnel`] helper program returns if its tail call to the program under test fails.
pub const NO_TAIL_CALL: i32 = 77;

#[repr(C)]
#[derive(Default)]
struct MapCreate {
    map_type: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
}

#[repr(C)]
#[derive(Default)]
struct MapUpdate {
    map_fd: u32,
    unused: u32,
    key: u64,
    value: u64,
    flags: u64,
}

#[repr(C)]
#[derive(Default)]
struct ProgLoad {
    prog_type: u32,
    insn_cnt: u32,
    insns: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log_buf: u64,
    kern_version: u32,
    prog_flags: u32,
    prog_name: [u8; 16],
    prog_ifindex: u32,
    expected_attach_type: u32,
    prog_btf_fd: u32,
    func_info_rec_size: u32,
    func_info: u64,
    func_info_cnt: u32,
    line_info_rec_size: u32,
}

#[repr(C)]
#[derive(Default)]
struct BtfLoad {
    btf: u64,
    log_buf: u64,
    size: u32,
    log_size: u32,
}

/// Encodes one BPF instruction.
pub const fn insn(code: u8, dst: u8, src: u8, offset: i16, immediate: i32) -> u64 {
    let [o0, o1] = offset.to_le_bytes();
    let [i0, i1, i2, i3] = immediate.to_le_bytes();
    u64::from_le_bytes([code, src << 4 | dst, o0, o1, i0, i1, i2, i3])
}

/// Loads raw instructions as a tc program, or as an XDP program if `xdp` is set.
pub fn load(code: &[u64], xdp: bool) -> io::Result<OwnedFd> {
    load_program(code, xdp, ProgLoad::default())
}

/// Loads raw instructions like [`load`], together with their type information `btf`. `functions` holds the offset and
/// the BTF type ID of each function in `code`. The verifier needs these types to check global functions separately.
pub fn load_with_btf(
    code: &[u64],
    xdp: bool,
    btf: &[u8],
    functions: &[bpf_func_info],
) -> io::Result<OwnedFd> {
    let mut load = BtfLoad {
        btf: btf.as_ptr() as u64,
        size: btf.len().try_into().unwrap(),
        ..BtfLoad::default()
    };
    // SAFETY: the call returns a new file descriptor that nothing else owns.
    let btf = unsafe { OwnedFd::from_raw_fd(bpf(BTF_LOAD, &mut load)?) };
    let attributes = ProgLoad {
        prog_flags: if xdp { BPF_F_XDP_HAS_FRAGS } else { 0 },
        prog_btf_fd: btf.as_raw_fd().cast_unsigned(),
        func_info_rec_size: size_of::<bpf_func_info>().try_into().unwrap(),
        func_info: functions.as_ptr() as u64,
        func_info_cnt: functions.len().try_into().unwrap(),
        ..ProgLoad::default()
    };
    load_program(code, xdp, attributes)
}

fn load_program(code: &[u64], xdp: bool, attributes: ProgLoad) -> io::Result<OwnedFd> {
    const SCHED_CLS: u32 = 3;
    const XDP: u32 = 6;
    let mut load = ProgLoad {
        prog_type: if xdp { XDP } else { SCHED_CLS },
        insn_cnt: u32::try_from(code.len()).unwrap(),
        insns: code.as_ptr() as u64,
        license: c"GPL".as_ptr() as u64,
        ..attributes
    };
    let fd = bpf(PROG_LOAD, &mut load).or_else(|error| {
        // Logging slows the verifier down, so request the end of its log only after a failure.
        let mut log = [0_u8; 4096];
        (load.log_level, load.log_size) = (1, log.len().try_into().unwrap());
        load.log_buf = log.as_mut_ptr() as u64;
        bpf(PROG_LOAD, &mut load).map_err(|_| {
            io::Error::other(format!(
                "{error}\n{}",
                String::from_utf8_lossy(&log).trim_end_matches('\0')
            ))
        })
    })?;
    // SAFETY: the call returned a new file descriptor that nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

impl Tunnel {
    pub fn before(next: BorrowedFd<'_>) -> io::Result<Self> {
        const PROG_ARRAY: u32 = 3;
        let mut create = MapCreate {
            map_type: PROG_ARRAY,
            key_size: 4,
            value_size: 4,
            max_entries: 1,
        };
        // SAFETY: the call returns a new file descriptor that nothing else owns.
        let array = unsafe { OwnedFd::from_raw_fd(bpf(MAP_CREATE, &mut create)?) };
        let program = load(&Self::code(array.as_raw_fd()), false)?;
        let (key, value) = (0u32, next.as_raw_fd());
        let mut update = MapUpdate {
            map_fd: array.as_raw_fd().cast_unsigned(),
            key: std::ptr::from_ref(&key) as u64,
            value: std::ptr::from_ref(&value) as u64,
            ..MapUpdate::default()
        };
        bpf(MAP_UPDATE, &mut update)?;
        Ok(Self {
            program,
            _next: array,
        })
    }

    /// Returns BPF instructions that set the packet's tunnel key and then tail-call the first program in `array`. They
    /// build the key, a 44-byte `struct bpf_tunnel_key`, at stack offset -48.
    fn code(array: i32) -> Vec<u64> {
        let mut code = vec![insn(0xbf, 6, 1, 0, 0)];
        code.extend((1..=6).map(|word| insn(0x7a, 10, 0, -8 * word, 0)));
        code.extend([
            insn(0x61, 2, 6, 48, 0),   // r2 = cb[0]
            insn(0x63, 10, 2, -48, 0), // key.tunnel_id = r2
            insn(0x61, 2, 6, 52, 0),   // r2 = cb[1]
            insn(0x63, 10, 2, -20, 0), // key.local_ipv4 = r2 (outer source address)
            insn(0x61, 2, 6, 56, 0),   // r2 = cb[2]
            insn(0x63, 10, 2, -44, 0), // key.remote_ipv4 = r2 (outer destination address)
            insn(0xbf, 1, 6, 0, 0),
            insn(0xbf, 2, 10, 0, 0),
            insn(0x07, 2, 0, 0, -48),
            insn(0xb7, 3, 0, 0, 44),
            insn(0xb7, 4, 0, 0, 0),
            insn(0x85, 0, 0, 0, 21), // call bpf_skb_set_tunnel_key
            insn(0xbf, 1, 6, 0, 0),
            insn(0x18, 2, 1, 0, array), // r2 = map
            0,
            insn(0xb7, 3, 0, 0, 0),
            insn(0x85, 0, 0, 0, 12), // call bpf_tail_call
            insn(0xb7, 0, 0, 0, NO_TAIL_CALL),
            insn(0x95, 0, 0, 0, 0),
        ]);
        code
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        use std::os::fd::AsFd;
        self.program.as_fd()
    }
}
