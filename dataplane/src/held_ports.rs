//! Binds each published port so that no host process can listen on it. Otherwise, connections from the node itself to a
//! published port would reach that process instead of the service. So would all clients that try IPv6 first.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use mesh_abi::addressing::HELD_PORT_MARK;
use socket2::{Domain, Socket, Type};

use crate::desired::{Protocol, PublishedPort};
use crate::netns::{Netns, NetnsError};

type PortKey = (u16, Protocol);

/// The IP versions that a socket covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Versions {
    Both,
    V4,
    V6,
}

/// The sockets that reserve one port.
struct Reservation {
    sockets: Vec<Socket>,
    /// The versions that are not reserved yet, usually because a host process is using the port.
    missing: Option<Versions>,
}

impl Reservation {
    /// Binds the missing versions. If a host process has one version, binds the other and fails.
    fn complete(&mut self, key: PortKey) -> io::Result<()> {
        let Some(missing) = self.missing else {
            return Ok(());
        };
        let mut bind = |versions, rest| {
            self.sockets.push(hold(key, versions)?);
            self.missing = rest;
            Ok(())
        };
        let whole = bind(missing, None);
        if whole.is_err() && missing == Versions::Both {
            bind(Versions::V4, Some(Versions::V6)).or_else(|_| bind(Versions::V6, Some(Versions::V4)))?;
        }
        whole
    }
}

/// Placeholder sockets that are bound to the published ports.
pub struct HeldPorts {
    netns: Netns,
    /// The versions that the kernel supports.
    supported: Versions,
    held: BTreeMap<PortKey, Reservation>,
}

impl HeldPorts {
    pub fn new(netns: &Netns) -> Self {
        let supported = Socket::new(Domain::IPV6, Type::DGRAM, None).map_or(Versions::V4, |_| Versions::Both);
        Self {
            netns: netns.clone(),
            supported,
            held: BTreeMap::new(),
        }
    }

    /// Binds the `published` ports and releases all others. A port that a host process already uses is skipped with a
    /// warning and retried on the next call.
    pub fn set(&mut self, published: &[PublishedPort]) -> Result<(), NetnsError> {
        let mut wanted: BTreeSet<PortKey> = published
            .iter()
            .map(|port| (port.published.get(), port.protocol))
            .collect();
        self.held.retain(|key, _| wanted.contains(key));
        wanted.retain(|key| self.held.get(key).is_none_or(|it| it.missing.is_some()));
        if wanted.is_empty() {
            return Ok(());
        }
        self.netns.run(|| {
            for key @ (port, protocol) in wanted {
                let is_new = !self.held.contains_key(&key);
                let empty = Reservation { sockets: Vec::new(), missing: Some(self.supported) };
                if let Err(error) = self.held.entry(key).or_insert(empty).complete(key)
                    && is_new
                {
                    tracing::warn!(port, ?protocol, %error, "cannot reserve published port; a host process may be using it");
                }
            }
        })
    }
}

fn hold((port, protocol): PortKey, versions: Versions) -> io::Result<Socket> {
    let kind = match protocol {
        Protocol::Tcp => Type::STREAM,
        Protocol::Udp => Type::DGRAM,
    };
    let address: SocketAddr = match versions {
        Versions::V4 => (Ipv4Addr::UNSPECIFIED, port).into(),
        Versions::Both | Versions::V6 => (Ipv6Addr::UNSPECIFIED, port).into(),
    };
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(versions == Versions::V6)?;
    }
    // With IPv6 off, datagrams reach the socket and are never read, so use the smallest buffer.
    socket.set_recv_buffer_size(0)?;
    socket.set_mark(HELD_PORT_MARK)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

#[cfg(test)]
mod needs_root {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    fn port(number: u16, protocol: Protocol) -> PublishedPort {
        let number = number.try_into().unwrap();
        PublishedPort {
            published: number,
            target: number,
            protocol,
            service: "web".into(),
            backends: BTreeSet::new(),
            balancing: crate::desired::Balancing::default(),
            inactive: BTreeSet::new(),
            loopback_only: false,
            hold_until: None,
            policy: None,
        }
    }

    #[test]
    fn published_ports_are_reserved_unless_already_bound() {
        let netns = Netns::anonymous().unwrap();
        let mut held = HeldPorts::new(&netns);
        let first = netns.run(|| TcpListener::bind("0.0.0.0:81").unwrap()).unwrap();
        let published = [
            port(80, Protocol::Tcp),
            port(81, Protocol::Tcp),
            port(53, Protocol::Udp),
        ];
        held.set(&published).unwrap();
        let refused = |address: &'static str| {
            let tcp = netns.run(|| TcpListener::bind(address).map(drop)).unwrap();
            tcp.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        };
        assert!(refused("0.0.0.0:80") && refused("0.0.0.0:81") && !refused("0.0.0.0:82"));
        assert!(netns.run(|| UdpSocket::bind("0.0.0.0:53")).unwrap().is_err());
        let refused_on_ipv6 = |port: u16, kind| {
            let socket = netns
                .run(|| Socket::new(Domain::IPV6, kind, None))
                .unwrap()
                .unwrap();
            socket.set_only_v6(true).unwrap();
            socket.set_reuse_address(true).unwrap();
            socket
                .bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())
                .is_err()
        };
        assert_eq!(
            [80, 81, 82].map(|port| refused_on_ipv6(port, Type::STREAM)),
            [true, true, false]
        );
        assert!(refused_on_ipv6(53, Type::DGRAM));
        drop(first);
        held.set(&published).unwrap();
        assert!(
            refused("0.0.0.0:81"),
            "the port should be reserved once it becomes free"
        );
        held.set(&[]).unwrap();
        assert!(!refused("0.0.0.0:80") && !refused_on_ipv6(80, Type::STREAM));
    }
}
