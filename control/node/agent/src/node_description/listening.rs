//! The ports that processes of this node listen on.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use mesh_core::port::{Port, Protocol};
use mesh_rpc::MANAGEMENT_PORT;
use mesh_runtime::sockets::{self, Listener};

use super::read;

/// Ports of the mesh itself; they are reserved by contract and need not be told.
const OWN_PORTS: [(u16, Protocol); 2] = [(MANAGEMENT_PORT, Protocol::Tcp), (7946, Protocol::Udp)];

/// The ports that the kernel gives out, where it does not say (`Documentation/networking/ip-sysctl.rst`).
const KERNEL_CHOSEN: RangeInclusive<u16> = 32_768..=60_999;

/// Users who log in (login.defs(5)); services of the system run as others.
const ORDINARY_USERS: RangeInclusive<u32> = 1_000..=60_000;

/// The users that ordinary users have for themselves begin here (`SUB_UID_MIN` of login.defs(5)).
const FIRST_SUBORDINATE_USER: u32 = 100_000;

/// Ports that any user may listen on begin here.
const FIRST_FREE_PORT: u16 = 1_024;

/// What is not told of.
struct Silence {
    /// Inodes of the sockets of this process.
    own: BTreeSet<u64>,
    /// A UDP port that the kernel chose is a client's.
    kernel_chosen: RangeInclusive<u16>,
}

/// Ports that others can reach, and that are not the mesh's. Blocking.
pub fn now() -> Vec<(Port, Protocol)> {
    let mut own = sockets::sockets_of(std::process::id());
    let listeners = sockets::listeners();
    // This process may have opened one meanwhile, for a port that is being published.
    own.extend(sockets::sockets_of(std::process::id()));
    let silence = Silence {
        own,
        kernel_chosen: range(&read("/proc/sys/net/ipv4/ip_local_port_range")).unwrap_or(KERNEL_CHOSEN),
    };
    silence.keep(listeners)
}

impl Silence {
    fn keep(&self, listeners: impl IntoIterator<Item = Listener>) -> Vec<(Port, Protocol)> {
        let told = listeners.into_iter().filter(|listener| !self.covers(listener));
        let found: BTreeSet<_> =
            told.filter_map(|listener| Some((Port::new(listener.port)?, listener.protocol))).collect();
        found.into_iter().collect()
    }

    fn covers(&self, listener: &Listener) -> bool {
        let Listener { protocol, address, port, uid, inode } = *listener;
        // What anybody may do on one node is not to keep a port from the whole cluster.
        let is_ordinary = ORDINARY_USERS.contains(&uid) || uid >= FIRST_SUBORDINATE_USER;
        let is_private = port >= FIRST_FREE_PORT && is_ordinary;
        is_private
            || address.is_loopback()
            || self.own.contains(&inode)
            || OWN_PORTS.contains(&(port, protocol))
            || protocol == Protocol::Udp && self.kernel_chosen.contains(&port)
    }
}

/// `32768 60999`, a tab between them.
fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once(char::is_whitespace)?;
    Some(first.parse().ok()?..=last.trim().parse().ok()?)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn kept(protocol: Protocol, listeners: &[(&str, u16, u64)]) -> Vec<u16> {
        let silence = Silence { own: BTreeSet::from([5]), kernel_chosen: KERNEL_CHOSEN };
        let listener = |(address, port, inode): &(&str, u16, u64)| Listener {
            protocol,
            address: address.parse().unwrap(),
            port: *port,
            uid: 0,
            inode: *inode,
        };
        silence.keep(listeners.iter().map(listener)).into_iter().map(|(port, _)| port.get()).collect()
    }

    #[test]
    fn listeners_without_loopback_and_our_own() {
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
    fn an_ordinary_user_keeps_no_port_above_1023_from_the_cluster() {
        let silence = Silence { own: BTreeSet::new(), kernel_chosen: KERNEL_CHOSEN };
        let address = "0.0.0.0".parse().unwrap();
        let told =
            |port, uid| !silence.covers(&Listener { protocol: Protocol::Tcp, address, port, uid, inode: 1 });
        assert!(!told(8080, 1000) && !told(8080, 165_536), "a user's, and one of a user's own users'");
        assert!(told(8080, 0) && told(5432, 105) && told(8080, 61_184), "services of the system");
        assert!(told(80, 1000), "a user who was allowed to");
    }

    #[test]
    fn a_udp_port_that_the_kernel_chose_is_a_clients() {
        assert_eq!(kept(Protocol::Udp, &[("0.0.0.0", 53, 1), ("0.0.0.0", 45_000, 2)]), [53]);
    }

    #[test]
    fn what_the_kernel_chooses_from() {
        assert_eq!(range("32768\t60999\n"), Some(KERNEL_CHOSEN));
        assert_eq!(range("1024 65535\n"), Some(1024..=65_535));
        for text in ["", "x", "1\n", "1\tx\n"] {
            assert_eq!(range(text), None, "{text:?}");
        }
    }

    #[test]
    fn a_socket_that_is_opened_meanwhile_is_our_own() {
        let opening = std::thread::spawn(|| {
            let opened = (0..300).map(|_| TcpListener::bind("0.0.0.0:0").unwrap());
            opened.collect::<Vec<_>>()
        });
        let mut told = BTreeSet::new();
        while !opening.is_finished() {
            told.extend(now());
        }
        let ours = opening.join().unwrap();
        let ports = ours.iter().map(|socket| socket.local_addr().unwrap().port());
        let wrong: Vec<_> = ports.filter(|port| told.iter().any(|(found, _)| found.get() == *port)).collect();
        assert_eq!(wrong, [0; 0]);
    }

    #[test]
    fn a_listener_of_another_process_group_member_is_told_but_not_our_own() {
        let ours = TcpListener::bind("0.0.0.0:0").unwrap();
        let at = ours.local_addr().unwrap();
        let is_ours = |listener: &Listener| (listener.address, listener.port) == (at.ip(), at.port());
        assert_eq!(sockets::listeners().into_iter().filter(is_ours).count(), 1);
        assert!(!now().contains(&(Port::new(at.port()).unwrap(), Protocol::Tcp)));
    }
}
