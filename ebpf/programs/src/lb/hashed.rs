//! Connections that Maglev's hash sends to another node are not remembered where they come in, so that XDP can pass them on from
//! their SYN. Each later packet asks that node whether it owns the connection; [`crate::lb::owner_search`] follows up a no.

use mesh_abi::addressing::{REQUEST_MARK, SEARCH_MARK};
use mesh_abi::conntrack::{FlowKey, Kind, SOUGHT, TCP};
use mesh_abi::net::{Endpoint, Frontend};

use crate::conntrack;
use crate::conntrack::tables::find;
use crate::lb::{Balance, select_backend};
use crate::packet::{Header, goes_on};

/// The backend of such a connection, unless it is on this node.
#[inline(always)]
pub fn backend(frontend: &Frontend, key: &FlowKey) -> Option<&'static Endpoint> {
    if key.protocol != TCP || !frontend.is_hashed() {
        return None;
    }
    select_backend(frontend, key, Balance::Hash).filter(|backend| backend.ifindex == 0)
}

/// What a segment with these TCP flags is sent there as.
#[inline(always)]
pub fn mark(flags: u8) -> u8 {
    if goes_on(flags) { SEARCH_MARK } else { REQUEST_MARK }
}

/// Whether this node has an entry for the packet's connection. One that is of another with the same tuple is forgotten: a
/// stranger's SYN makes it, where the hash leads a connection now that began elsewhere.
#[inline(always)]
pub fn is_remembered(header: &Header, key: &FlowKey) -> bool {
    remembers_connection(header, key) != 0
}

/// A global function; see [`crate::packet::Packet`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn remembers_connection(header: *const Header, key: *const FlowKey) -> i32 {
    // SAFETY: the only caller, `is_remembered`, passes references.
    let (Some(header), Some(key)) = (unsafe { header.as_ref() }, unsafe { key.as_ref() }) else { return 0 };
    let Some(flow) = find(key) else { return 0 };
    let is_anothers = if flow.get().flags & SOUGHT != 0 {
        header.is_syn()
    } else {
        flow.get().kind == Kind::Published as u8
            && header.goes_on()
            && !flow.get().is_meant_by(header.seq, header.ack)
    };
    if is_anothers {
        conntrack::forget(key, flow);
    }
    i32::from(!is_anothers)
}
