//! Detects IPsec (xfrm) policies in a network namespace.

use std::io;

use netlink_sys::{Socket, SocketAddr};
use nix::libc::NETLINK_XFRM;

use super::Netlink;

/// `XFRM_MSG_NEWPOLICY` from `linux/xfrm.h`, the message type of each policy in a dump.
const POLICY: u16 = 0x13;
/// `XFRM_MSG_GETPOLICY` from `linux/xfrm.h`.
const GET_POLICIES: u16 = 0x15;
/// `NLM_F_REQUEST | NLM_F_DUMP` of `linux/netlink.h`.
const DUMP: u16 = 0x301;

impl Netlink {
    /// Returns whether the namespace has any IPsec policy. Returns `false` if the query fails, as on a kernel without
    /// IPsec.
    pub fn has_ipsec_policies(&self) -> bool {
        self.netns
            .run(|| has_policies().unwrap_or(false))
            .unwrap_or(false)
    }
}

fn has_policies() -> io::Result<bool> {
    let socket = Socket::new(NETLINK_XFRM)?;
    // Build the netlink header (`struct nlmsghdr`). Its fields are length, type, flags, sequence number and port ID.
    let mut request = [0; 16];
    request[0..4].copy_from_slice(&16_u32.to_ne_bytes());
    request[4..6].copy_from_slice(&GET_POLICIES.to_ne_bytes());
    request[6..8].copy_from_slice(&DUMP.to_ne_bytes());
    socket.send_to(&request, &SocketAddr::new(0, 0), 0)?;
    let (response, _) = socket.recv_from_full()?;
    Ok(response.get(4..6) == Some(&POLICY.to_ne_bytes()))
}
