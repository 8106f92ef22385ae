//! Netlink notifications about changes to forwarding sysctls, and to IPv4 routes and routing rules.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use netlink_sys::{Socket, SocketAddr};
use nix::libc::NETLINK_ROUTE;
use rtnetlink::MulticastGroup;
use tokio::io::unix::AsyncFd;

use super::NetlinkError;
use crate::bpf::sys::watch_socket;
use crate::netns::Netns;

const GROUPS: [MulticastGroup; 4] = [
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv4Netconf,
    MulticastGroup::Ipv6Netconf,
];

/// A subscription that reports only that some setting has changed. It does not parse the notifications, because
/// `netlink_packet_route` does not support `RTM_NEWNETCONF`.
pub(crate) struct SettingChanges(AsyncFd<OwnedFd>);

impl SettingChanges {
    /// Subscribes to changes in `netns`. Must be called in a tokio runtime.
    pub(crate) fn open(netns: &Netns) -> Result<Self, NetlinkError> {
        let subscribe = || -> io::Result<OwnedFd> {
            let socket = Socket::new(NETLINK_ROUTE)?;
            socket.bind(&SocketAddr::new(0, 0))?;
            GROUPS
                .into_iter()
                .try_for_each(|group| socket.add_membership(group as u32))?;
            socket.set_nonblocking(true)?;
            socket.as_fd().try_clone_to_owned()
        };
        let socket = netns.run(subscribe)?.and_then(watch_socket);
        socket.map(Self).map_err(|source| NetlinkError::Socket {
            netns: netns.name().to_owned(),
            source,
        })
    }

    /// Waits for a change, and discards all queued notifications. Fails if the socket cannot be read.
    pub(crate) async fn changed(&self) -> io::Result<()> {
        let mut ready = self.0.readable().await?;
        while let Ok(read) = ready.try_io(|socket| Ok(nix::unistd::read(socket.get_ref(), &mut [0])?)) {
            match read {
                // Ignore `ENOBUFS`. It means that notifications were lost, so it also indicates a change.
                Err(error) if error.raw_os_error() != Some(nix::libc::ENOBUFS) => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}
