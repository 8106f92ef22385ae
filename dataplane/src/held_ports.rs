//! Binds each published port so that no host process can listen on it. Otherwise, connections from the node itself to a
//! published port would reach that process instead of the service.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use mesh_abi::addressing::HELD_PORT_MARK;
use socket2::{Domain, Socket, Type};

use crate::desired::{Protocol, PublishedPort};
use crate::netns::{Netns, NetnsError};

type PortKey = (u16, Protocol);

/// Placeholder sockets that are bound to the published ports and receive no traffic.
pub struct HeldPorts {
    netns: Netns,
    /// Socket for each port, or `None` if the port could not be bound, usually because a host process is using it.
    held: BTreeMap<PortKey, Option<Socket>>,
}

impl HeldPorts {
    pub fn new(netns: &Netns) -> Self {
        Self { netns: netns.clone(), held: BTreeMap::new() }
    }

    /// Binds the `published` ports and releases all others. A port that a host process already uses is skipped with a
    /// warning and retried on the next call.
    pub fn set(&mut self, published: &[PublishedPort]) -> Result<(), NetnsError> {
        let wanted: BTreeSet<PortKey> =
            published.iter().map(|port| (port.published.get(), port.protocol)).collect();
        self.held.retain(|key, _| wanted.contains(key));
        let free: Vec<PortKey> =
            wanted.into_iter().filter(|key| !matches!(self.held.get(key), Some(Some(_)))).collect();
        if free.is_empty() {
            return Ok(());
        }
        let taken = self.netns.run(|| free.into_iter().map(|key| (key, hold(key))).collect::<Vec<_>>())?;
        for ((port, protocol), socket) in taken {
            let socket = socket.map_err(|error| {
                if !self.held.contains_key(&(port, protocol)) {
                    tracing::warn!(port, ?protocol, %error, "cannot reserve published port; a host process may be using it");
                }
            });
            self.held.insert((port, protocol), socket.ok());
        }
        Ok(())
    }
}

fn hold((port, protocol): PortKey) -> io::Result<Socket> {
    let kind = match protocol {
        Protocol::Tcp => Type::STREAM,
        Protocol::Udp => Type::DGRAM,
    };
    let socket = Socket::new(Domain::IPV4, kind, None)?;
    socket.set_mark(HELD_PORT_MARK)?;
    socket.bind(&SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port).into())?;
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
            policy: None,
        }
    }

    #[test]
    fn published_ports_are_reserved_unless_already_bound() {
        let netns = Netns::anonymous().unwrap();
        let mut held = HeldPorts::new(&netns);
        let first = netns.run(|| TcpListener::bind("0.0.0.0:81").unwrap()).unwrap();
        let published = [port(80, Protocol::Tcp), port(81, Protocol::Tcp), port(53, Protocol::Udp)];
        held.set(&published).unwrap();
        let refused = |address: &'static str| {
            let tcp = netns.run(|| TcpListener::bind(address).map(drop)).unwrap();
            tcp.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        };
        assert!(refused("0.0.0.0:80") && refused("0.0.0.0:81") && !refused("0.0.0.0:82"));
        assert!(netns.run(|| UdpSocket::bind("0.0.0.0:53")).unwrap().is_err());
        drop(first);
        held.set(&published).unwrap();
        assert!(refused("0.0.0.0:81"), "the port should be reserved once it becomes free");
        held.set(&[]).unwrap();
        assert!(!refused("0.0.0.0:80"));
    }
}
