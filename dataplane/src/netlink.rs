//! Manages the links, addresses, routes and neighbours of a network namespace over rtnetlink.
//!
//! A [`Netlink`] socket stays in the namespace in which it was opened, and can be used from any tokio worker.
//! Operations are idempotent where the kernel allows it: adding an address, route or neighbour replaces an existing
//! one, and deleting a missing object returns `false`.

mod address;
mod event;
mod ipsec;
mod link;
mod replies;
mod route;
mod rule;
pub(crate) mod settings;

use std::fmt;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::{Stream, StreamExt, TryStreamExt};
use mesh_process::essential;
use nix::errno::Errno;
use rtnetlink::proto::NetlinkProtoError;

use crate::netns::{Netns, NetnsError};

pub use event::{NetEvent, NetEvents};
pub use link::{Link, LinkKind, Veth, VethEnd, Vxlan};
pub use route::Route;

/// Maximum number of times that an interrupted dump is repeated.
const DUMP_RETRIES: u32 = 100;
/// Delay before a dump is repeated, in which the kernel finishes the interrupted one.
const DUMP_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Error from a netlink operation.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    /// The network namespace could not be entered.
    #[error(transparent)]
    Netns(#[from] NetnsError),
    /// The netlink socket could not be opened.
    #[error("cannot open a netlink socket in network namespace {netns}: {source}")]
    Socket { netns: String, source: io::Error },
    /// The kernel rejected the request.
    #[error("cannot {action}: {source}{}", hint(source))]
    Refused {
        /// Description of the request, such as `delete mv1`.
        action: String,
        source: io::Error,
    },
    /// The request failed without a kernel error code, for example because the response was unexpected.
    #[error("cannot {action}: unexpected netlink response: {response}")]
    Protocol {
        /// The operation that failed, such as `delete mv1`.
        action: String,
        /// Error message from the rtnetlink crate.
        response: String,
    },
    /// The interface does not exist.
    #[error("no interface {name} in network namespace {netns}")]
    NoSuchLink { name: String, netns: String },
}

impl NetlinkError {
    /// Returns the errno if the error came from the kernel.
    pub fn errno(&self) -> Option<Errno> {
        match self {
            Self::Refused { source, .. } | Self::Socket { source, .. } => {
                source.raw_os_error().map(Errno::from_raw)
            }
            _ => None,
        }
    }

    /// Returns whether the error means that the interface, address or route does not exist.
    pub fn is_gone(&self) -> bool {
        matches!(self, Self::NoSuchLink { .. })
            || matches!(
                self.errno(),
                Some(Errno::ENODEV | Errno::ENOENT | Errno::ESRCH | Errno::EADDRNOTAVAIL)
            )
    }

    /// Converts the result of a delete request. Returns `false` if the object did not exist.
    fn deleted(result: Result<(), rtnetlink::Error>, action: String) -> Result<bool, Self> {
        match result.map_err(|error| Self::new(action, error)) {
            Err(error) if error.is_gone() => Ok(false),
            result => result.map(|()| true),
        }
    }

    fn new(action: String, error: rtnetlink::Error) -> Self {
        match error {
            rtnetlink::Error::NetlinkError(message) => Self::Refused {
                action,
                source: message.to_io(),
            },
            other => Self::Protocol {
                action,
                response: other.to_string(),
            },
        }
    }
}

/// Returns the objects that `request` lists. `what` names them in an error.
async fn dump<T, S>(what: &str, request: impl Fn() -> S) -> Result<Vec<T>, NetlinkError>
where
    S: Stream<Item = Result<T, rtnetlink::Error>>,
{
    dump_first(usize::MAX, what, request).await
}

/// Returns at most `limit` of the objects that `request` lists. Skips an object that cannot be decoded, such as another
/// program's interface with an alias that is not UTF-8.
///
/// A change interrupts a dump, which may then omit other objects, and a socket runs only one dump at a time. The request
/// is repeated in both cases.
async fn dump_first<T, S>(limit: usize, what: &str, request: impl Fn() -> S) -> Result<Vec<T>, NetlinkError>
where
    S: Stream<Item = Result<T, rtnetlink::Error>>,
{
    let mut retries = 0;
    loop {
        let objects =
            request().filter(|object| std::future::ready(!object.as_ref().is_err_and(is_malformed)));
        match objects.take(limit).try_collect().await {
            Err(error) if retries < DUMP_RETRIES && is_transient(&error) => retries += 1,
            result => return result.map_err(|error| NetlinkError::new(format!("list {what}"), error)),
        }
        tokio::time::sleep(DUMP_RETRY_DELAY).await;
    }
}

fn is_malformed(error: &rtnetlink::Error) -> bool {
    matches!(
        error,
        rtnetlink::Error::NetlinkProtoError(NetlinkProtoError::MalformedMessage { .. })
    )
}

fn is_transient(error: &rtnetlink::Error) -> bool {
    match error {
        rtnetlink::Error::IncompleteDump => true,
        rtnetlink::Error::NetlinkError(message) => message.to_io().kind() == io::ErrorKind::ResourceBusy,
        _ => false,
    }
}

fn hint(error: &io::Error) -> &'static str {
    match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::EPERM | Errno::EACCES) => " (requires root with CAP_NET_ADMIN)",
        Some(Errno::EOPNOTSUPP) => " (a kernel module may be missing)",
        _ => "",
    }
}

/// A MAC address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// Returns the MAC address that the eBPF programs derive from an IPv4 address.
    pub const fn of_ipv4(address: Ipv4Addr) -> Self {
        Self(mesh_abi::addressing::mac_of(mesh_abi::Be32::new(
            address.to_bits(),
        )))
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.0.map(|byte| format!("{byte:02x}"));
        f.write_str(&bytes.join(":"))
    }
}

/// An rtnetlink socket in one network namespace.
#[derive(Debug, Clone)]
pub struct Netlink {
    handle: rtnetlink::Handle,
    netns: Netns,
}

impl Netlink {
    /// Opens a socket in `netns`. Must be called in a tokio runtime, which drives the socket until the last clone of
    /// this value is dropped.
    pub fn open(netns: &Netns) -> Result<Self, NetlinkError> {
        Self::connect(netns, false)
    }

    /// Opens a socket. If `filters_dumps` is set, the kernel returns only the objects that match a request's header.
    fn connect(netns: &Netns, filters_dumps: bool) -> Result<Self, NetlinkError> {
        let runtime = tokio::runtime::Handle::current();
        let made = netns.run(|| {
            let _reactor = runtime.enter();
            if filters_dumps {
                rtnetlink::new_connection_with_strict_check()
            } else {
                rtnetlink::new_connection()
            }
        })?;
        let (connection, handle, _) = made.map_err(|source| NetlinkError::Socket {
            netns: netns.name().to_owned(),
            source,
        })?;
        essential::spawn("netlink connection", connection);
        Ok(Self {
            handle,
            netns: netns.clone(),
        })
    }

    /// Returns the socket's network namespace.
    pub fn netns(&self) -> &Netns {
        &self.netns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_displays_as_colon_separated_hex() {
        assert_eq!(
            Mac::of_ipv4(Ipv4Addr::new(10, 0, 1, 255)).to_string(),
            "02:42:0a:00:01:ff"
        );
    }

    #[test]
    fn permission_error_includes_action_and_hint() {
        let refused = NetlinkError::Refused {
            action: "create mv1".to_owned(),
            source: io::Error::from(Errno::EPERM),
        };
        assert_eq!(
            refused.to_string(),
            "cannot create mv1: Operation not permitted (os error 1) (requires root with CAP_NET_ADMIN)"
        );
        assert!(!refused.is_gone() && refused.errno() == Some(Errno::EPERM));
    }
}
