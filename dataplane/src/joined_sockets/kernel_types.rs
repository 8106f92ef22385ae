//! Offsets of fields in the running kernel, by its BTF (`Documentation/bpf/btf.rst`). Rust's compiler makes no relocations for
//! them, and aya keeps the members of types to itself.

use std::ffi::CStr;

use mesh_abi::sockets::SocketLayout;

/// Where the kernel describes its types.
pub const PATH: &str = "/sys/kernel/btf/vmlinux";

/// `BTF_KIND_STRUCT`.
const STRUCT: usize = 4;

/// `None` when the kernel does not tell.
pub fn socket_layout() -> Option<SocketLayout> {
    let btf = std::fs::read(PATH).ok()?;
    Some(SocketLayout {
        // A `tcp_sock` begins with a `sock`, and its backlog with `rmem_alloc`.
        unread: offset(&btf, c"sock", c"sk_backlog")?,
        received: offset(&btf, c"tcp_sock", c"rcv_nxt")?,
        written: offset(&btf, c"tcp_sock", c"write_seq")?,
        read: offset(&btf, c"tcp_sock", c"copied_seq")?,
    })
}

/// Bytes from the beginning of a struct to one of its own members.
fn offset(btf: &[u8], of: &CStr, member: &CStr) -> Option<u32> {
    let word = |at: usize| Some(u32::from_ne_bytes(*btf.get(at..)?.first_chunk()?) as usize);
    let (mut at, strings) = (word(4)? + word(8)?, word(4)? + word(16)?);
    let name = |at: usize| CStr::from_bytes_until_nul(btf.get(strings + word(at)?..)?).ok();
    let end = at + word(12)?;
    while at < end {
        let info = word(at + 4)?;
        let (kind, count) = (info >> 24 & 0x7f, info & 0xff_ffff);
        if kind == STRUCT && name(at)? == of {
            let found = (1..=count).map(|index| at + index * 12).find(|at| name(*at) == Some(member))?;
            return u32::try_from((word(found + 8)? & 0xff_ffff) / 8).ok();
        }
        at += 12 + trailing_bytes(kind, count)?;
    }
    None
}

/// What follows a type of this kind with so many members; `None` for a kind that is newer than this.
const fn trailing_bytes(kind: usize, count: usize) -> Option<usize> {
    Some(match kind {
        // Pointer, forward declaration, typedef, qualifiers, function, float, type tag.
        2 | 7..=12 | 16 | 18 => 0,
        // Integer, variable, declaration tag.
        1 | 14 | 17 => 4,
        // Array.
        3 => 12,
        // Enum, function prototype.
        6 | 13 => count * 8,
        // Union, data section, enum of 64 bits.
        STRUCT | 5 | 15 | 19 => count * 12,
        _ => return None,
    })
}
