//! Finds the ports on which this node's processes listen, so that the managers can avoid conflicts with published
//! ports.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use mesh_model::port::{Port, Protocol};
use mesh_rpc::MANAGEMENT_PORT;
use mesh_runtime::sockets::{self, Listener};
use parking_lot::Mutex;

use super::read;

/// Ports that the cluster itself uses. The managers always reserve them, so listeners on these ports are not reported.
const OWN_PORTS: [(u16, Protocol); 2] = [(MANAGEMENT_PORT, Protocol::Tcp), (7946, Protocol::Udp)];

/// Default ephemeral port range, used if `ip_local_port_range` cannot be read
/// (`Documentation/networking/ip-sysctl.rst`).
const DEFAULT_EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;

/// UIDs of regular login users (login.defs(5)). System services run under other UIDs.
const ORDINARY_USERS: RangeInclusive<u32> = 1_000..=60_000;

/// Lowest subordinate UID, as used in the user namespaces of regular users (`SUB_UID_MIN` in login.defs(5)).
const FIRST_SUBORDINATE_USER: u32 = 100_000;

/// Lowest port that an unprivileged user may bind.
const FIRST_UNPRIVILEGED_PORT: u16 = 1_024;

/// A filter that decides which listening sockets the node does not report to the managers.
struct ListenerFilter {
    /// Inodes of the sockets of this process.
    own: BTreeSet<u64>,
    /// The ephemeral port range. A UDP socket that is bound to a port in this range is assumed to belong to a client,
    /// not to a server.
    ephemeral_ports: RangeInclusive<u16>,
}

/// A snapshot of the host's listening sockets, together with the ports that the node reports to the managers as in use.
struct Scan {
    listeners: Vec<Listener>,
    ports: Vec<(Port, Protocol)>,
}

/// Returns the ports on which other processes listen. Blocks while reading the kernel's socket tables.
///
/// The result omits loopback listeners, the ports in `OWN_PORTS`, ephemeral UDP ports, and ports from 1024 up that a
/// regular login user has bound.
pub fn now() -> Vec<(Port, Protocol)> {
    // Cache the result until the listeners change. A scan lists this process's sockets, which is slow on a node with
    // many tasks.
    static LAST: Mutex<Scan> = Mutex::new(Scan {
        listeners: Vec::new(),
        ports: Vec::new(),
    });
    let mut last = LAST.lock();
    if sockets::listeners() != last.listeners {
        *last = scan();
    }
    last.ports.clone()
}

fn scan() -> Scan {
    let mut own = sockets::sockets_of(std::process::id());
    let listeners = sockets::listeners();
    // List this process's sockets a second time, because it may have opened a socket since the first listing. That
    // socket would otherwise be reported as belonging to another process.
    own.extend(sockets::sockets_of(std::process::id()));
    let listener_filter = ListenerFilter {
        own,
        ephemeral_ports: range(&read("/proc/sys/net/ipv4/ip_local_port_range"))
            .unwrap_or(DEFAULT_EPHEMERAL_PORTS),
    };
    Scan {
        ports: listener_filter.keep(listeners.iter().copied()),
        listeners,
    }
}

impl ListenerFilter {
    fn keep(&self, listeners: impl IntoIterator<Item = Listener>) -> Vec<(Port, Protocol)> {
        let reported = listeners.into_iter().filter(|listener| !self.ignores(listener));
        let found: BTreeSet<_> = reported
            .filter_map(|listener| Some((Port::new(listener.port)?, listener.protocol)))
            .collect();
        found.into_iter().collect()
    }

    fn ignores(&self, listener: &Listener) -> bool {
        let Listener {
            protocol,
            address,
            port,
            uid,
            inode,
            ..
        } = *listener;
        // Ignore unprivileged ports that regular users have bound. Otherwise a user on one node could prevent a port
        // from being published in the whole cluster.
        let is_ordinary = ORDINARY_USERS.contains(&uid) || uid >= FIRST_SUBORDINATE_USER;
        let is_private = port >= FIRST_UNPRIVILEGED_PORT && is_ordinary;
        is_private
            || address.is_loopback()
            || self.own.contains(&inode)
            || OWN_PORTS.contains(&(port, protocol))
            || protocol == Protocol::Udp && self.ephemeral_ports.contains(&port)
    }
}

/// Parses a port range in the format of `ip_local_port_range`, such as `32768 60999`.
fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once(char::is_whitespace)?;
    Some(first.parse().ok()?..=last.trim().parse().ok()?)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn kept(protocol: Protocol, listeners: &[(&str, u16, u64)]) -> Vec<u16> {
        let listener_filter = ListenerFilter {
            own: BTreeSet::from([5]),
            ephemeral_ports: DEFAULT_EPHEMERAL_PORTS,
        };
        let listener = |(address, port, inode): &(&str, u16, u64)| Listener {
            protocol,
            address: address.parse().unwrap(),
            port: *port,
            uid: 0,
            inode: *inode,
            is_full: false,
        };
        listener_filter
            .keep(listeners.iter().map(listener))
            .into_iter()
            .map(|(port, _)| port.get())
            .collect()
    }

    #[test]
    fn loopback_and_own_listeners_are_ignored() {
        let listeners = [
            ("0.0.0.0", 22, 1),
            ("127.0.0.1", 23, 2),
            ("192.0.2.11", 25, 4),
            ("0.0.0.0", 26, 5),
            ("::", 27, 6),
            ("::1", 28, 7),
            ("0.0.0.0", 45_000, 8),
        ];
        assert_eq!(kept(Protocol::Tcp, &listeners), [22, 25, 27, 45_000]);
    }

    #[test]
    fn unprivileged_port_is_not_reported_when_bound_by_regular_user() {
        let listener_filter = ListenerFilter {
            own: BTreeSet::new(),
            ephemeral_ports: DEFAULT_EPHEMERAL_PORTS,
        };
        let address = "0.0.0.0".parse().unwrap();
        let reported = |port, uid| {
            !listener_filter.ignores(&Listener {
                protocol: Protocol::Tcp,
                address,
                port,
                uid,
                inode: 1,
                is_full: false,
            })
        };
        assert!(
            !reported(8080, 1000) && !reported(8080, 165_536),
            "regular and subordinate UIDs are ignored"
        );
        assert!(
            reported(8080, 0) && reported(5432, 105) && reported(8080, 61_184),
            "system services are reported"
        );
        assert!(reported(80, 1000), "a privileged port is reported for any user");
    }

    #[test]
    fn ephemeral_udp_ports_are_not_reported_as_listening() {
        assert_eq!(
            kept(Protocol::Udp, &[("0.0.0.0", 53, 1), ("0.0.0.0", 45_000, 2)]),
            [53]
        );
    }

    #[test]
    fn ephemeral_port_range_is_parsed() {
        assert_eq!(range("32768\t60999\n"), Some(DEFAULT_EPHEMERAL_PORTS));
        assert_eq!(range("1024 65535\n"), Some(1024..=65_535));
        for text in ["", "x", "1\n", "1\tx\n"] {
            assert_eq!(range(text), None, "{text:?}");
        }
    }

    #[test]
    fn own_sockets_opened_while_reading_socket_tables_are_not_reported() {
        let opening = std::thread::spawn(|| {
            let opened = (0..300).map(|_| TcpListener::bind("0.0.0.0:0").unwrap());
            opened.collect::<Vec<_>>()
        });
        let mut reported = BTreeSet::new();
        while !opening.is_finished() {
            reported.extend(now());
        }
        let ours = opening.join().unwrap();
        let ports = ours.iter().map(|socket| socket.local_addr().unwrap().port());
        let wrong: Vec<_> = ports
            .filter(|port| reported.iter().any(|(found, _)| found.get() == *port))
            .collect();
        assert_eq!(wrong, [0; 0]);
    }

    #[test]
    fn own_listening_port_is_not_reported() {
        let ours = TcpListener::bind("0.0.0.0:0").unwrap();
        let at = ours.local_addr().unwrap();
        let is_ours = |listener: &Listener| (listener.address, listener.port) == (at.ip(), at.port());
        assert_eq!(sockets::listeners().into_iter().filter(is_ours).count(), 1);
        assert!(!now().contains(&(Port::new(at.port()).unwrap(), Protocol::Tcp)));
    }
}
