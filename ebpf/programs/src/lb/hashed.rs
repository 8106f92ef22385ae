//! Stateless forwarding of TCP connections that the Maglev hash assigns to another node.
//!
//! The node that receives the client's packets creates no conntrack entry, so XDP can forward every packet, including
//! the SYN. The destination node accepts a mid-stream segment only if it runs the connection's backend. Otherwise it
//! returns the segment to the forwarding node. [`crate::lb::owner_search`] then looks for the node that runs the
//! backend.

use mesh_abi::addressing::{REQUEST_MARK, SEARCH_MARK};
use mesh_abi::conntrack::{FlowKey, Kind, SEEKING_OWNER, TCP};
use mesh_abi::net::{Endpoint, Frontend};

use crate::conntrack;
use crate::conntrack::tables::find;
use crate::lb::{Balance, select_backend};
use crate::packet::{Header, is_mid_stream};

/// Returns the backend that the Maglev hash selects for a TCP connection, if that backend is on another node. Returns
/// `None` if the backend is local or `frontend` does not balance by hash.
#[inline(always)]
pub fn backend(frontend: &Frontend, key: &FlowKey) -> Option<&'static Endpoint> {
    if key.protocol != TCP || !frontend.is_hashed() {
        return None;
    }
    select_backend(frontend, key, Balance::Hash).filter(|backend| backend.ifindex == 0)
}

/// Returns the marker to put in the inner MAC address when a TCP segment is tunnelled to another node. `flags` are the
/// segment's TCP flags.
///
/// A segment from the middle of a connection gets `SEARCH_MARK`. The destination node accepts such a segment only if
/// the connection already exists on that node. Other segments get `REQUEST_MARK`.
#[inline(always)]
pub fn mark(flags: u8) -> u8 {
    if is_mid_stream(flags) {
        SEARCH_MARK
    } else {
        REQUEST_MARK
    }
}

/// Returns whether this node has a conntrack entry for the packet's connection.
///
/// An entry can match the packet's addresses and ports but belong to a different connection. In that case, this
/// function removes the stale entry and returns `false`.
///
/// For example, a spoofed SYN can create a stale entry on this node while another node serves the real connection.
#[inline(always)]
pub fn is_tracked(header: &Header, key: &FlowKey) -> bool {
    remembers_connection(header, key) != 0
}

/// Returns 1 if this node has a conntrack entry for the packet's connection, and 0 otherwise. A stale entry is removed
/// and does not count. This function implements [`is_tracked`]. It is a BPF global function, so the verifier checks it
/// only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn remembers_connection(header: *const Header, key: *const FlowKey) -> i32 {
    // SAFETY: the only caller, `is_tracked`, passes references.
    let (Some(header), Some(key)) = (unsafe { header.as_ref() }, unsafe { key.as_ref() }) else {
        return 0;
    };
    let Some(flow) = find(key) else { return 0 };
    let is_stale = if flow.get().flags & SEEKING_OWNER != 0 {
        header.is_syn()
    } else {
        flow.get().kind == Kind::Published as u8
            && header.is_mid_stream()
            && !flow.get().matches_segment(header.seq, header.ack)
    };
    if is_stale {
        conntrack::forget(key, flow);
    }
    i32::from(!is_stale)
}
