//! `Display` implementations for the operations that update the dataplane to its desired state. The text is used in
//! reports and in the expected test output in `golden/`.

use std::fmt;

use mesh_abi::Be16;
use mesh_abi::kept::GIVEN_UP;
use mesh_abi::net::{DRAINING, EGRESS};

use super::devices::{DeviceOperation, EndpointDevice};
use super::maps::{FrontendKey, MapKey, MapOperation, MapValue};
use crate::desired::Protocol;
use crate::interface_names;

impl fmt::Display for MapKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config => f.write_str("config"),
            Self::EncryptionDevice => f.write_str("encryption-device"),
            Self::HostDevice => f.write_str("host-device"),
            Self::Peer(address) => write!(f, "peer {address}"),
            Self::TaskInterface(ifindex) => write!(f, "task-interface {ifindex}"),
            Self::KeptAddress(vni, address) => write!(f, "kept-address {vni}/{address}"),
            Self::Endpoint(vni, address) => write!(f, "endpoint {vni}/{address}"),
            Self::EndpointById(id) => write!(f, "endpoint-by-id {id}"),
            Self::PeerAddress(address) => write!(f, "peer-address {address}"),
            Self::GuardedPort(address, port, protocol) => {
                write!(f, "guarded-port {address}:{port}/{protocol:?}")
            }
            Self::NodeAddress(address) => write!(f, "node-address {address}"),
            Self::EgressSource(ifindex) => write!(f, "egress-source {ifindex}"),
            Self::EgressSource6(ifindex) => write!(f, "egress-source6 {ifindex}"),
            Self::DnsClient(address) => write!(f, "dns-client {address}"),
        }
    }
}

impl fmt::Display for MapValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config(config) => write!(
                f,
                "{:?} vxlan {} port {:?} dns {} uplink {} mtu {} flags {}",
                config.data_path_addr,
                config.vxlan_ifindex,
                config.data_path_port,
                config.dns_ifindex,
                config.uplink_ifindex,
                config.tunnel_mtu,
                config.flags
            ),
            Self::EncryptionDevice(ifindex) | Self::HostDevice(ifindex) => write!(f, "interface {ifindex}"),
            Self::Peer(peer) => write!(f, "mtu {}", peer.tunnel_mtu),
            Self::TaskInterface(interface) => write!(
                f,
                "{}/{:?} id {} gateway {:?} mask {:?} dns {:?} mtu {}{}",
                interface.vni,
                interface.address,
                interface.endpoint,
                interface.gateway,
                interface.mask,
                interface.dns_client,
                interface.mtu,
                if interface.flags & EGRESS == 0 {
                    " internal"
                } else {
                    ""
                }
            ),
            Self::KeptAddress(kept) => {
                let state = if kept.flags & GIVEN_UP == 0 {
                    "member of"
                } else {
                    "given up to"
                };
                write!(f, "{state} vip {}/{:?}", kept.frontend.vni, kept.frontend.address)
            }
            Self::Endpoint(at) => {
                write!(f, "{}/{:?} id {} at ", at.vni, at.address, at.id)?;
                if at.ifindex != 0 {
                    write!(f, "interface {}", at.ifindex)?;
                } else {
                    write!(f, "node {:?}", at.node)?;
                }
                f.write_str(if at.flags & DRAINING == 0 { "" } else { " draining" })
            }
            Self::Policy(id) => write!(f, "policy {id:#x}"),
            Self::Present => f.write_str("present"),
            Self::NodeAddress(at) => write!(f, "uplink {}", at.ifindex),
            Self::EgressSource(address) => write!(f, "{address}"),
            Self::EgressSource6(address) => write!(f, "{address}"),
            Self::DnsClient(client) => write!(f, "interface {} address {:?}", client.ifindex, client.address),
        }
    }
}

impl fmt::Display for FrontendKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Vip(vni, address) => write!(f, "vip {vni}/{address}"),
            Self::Published(address, port, Protocol::Tcp) => write!(f, "published {address}:{port}/tcp"),
            Self::Published(address, port, Protocol::Udp) => write!(f, "published {address}:{port}/udp"),
        }
    }
}

impl fmt::Display for MapOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put(key, value) => write!(f, "put {key} = {value}"),
            Self::PutFrontend(key, frontend) => {
                let entry = &frontend.entry;
                write!(
                    f,
                    "put {key} = slice {}+{} round-robin {}",
                    entry.offset,
                    entry.slice_len(),
                    entry.round_robin
                )?;
                write!(
                    f,
                    " generation {} backends {:?}",
                    entry.generation, frontend.backends
                )?;
                if !frontend.owners.is_empty() {
                    write!(f, " owners {:?}", frontend.owners)?;
                }
                if entry.flags != 0 {
                    write!(f, " flags {}", entry.flags)?;
                }
                if entry.hold_until != 0 {
                    write!(f, " hold-until {}", entry.hold_until)?;
                }
                if entry.target_port == Be16::ZERO {
                    Ok(())
                } else {
                    write!(f, " target-port {:?}", entry.target_port)
                }
            }
            Self::DeleteFrontend(key) => write!(f, "delete {key}"),
            Self::Delete(key) => write!(f, "delete {key}"),
        }
    }
}

impl fmt::Display for DeviceOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddOverlay(overlay) => {
                write!(
                    f,
                    "add overlay {} port {} mtu {}",
                    interface_names::OVERLAY,
                    overlay.port,
                    overlay.mtu
                )
            }
            Self::AddEncryption => write!(f, "add tap {}", interface_names::ENCRYPTION),
            Self::DeleteEncryption => write!(f, "delete tap {}", interface_names::ENCRYPTION),
            Self::AddHost => write!(f, "add veth {}", interface_names::HOST),
            Self::DeleteHost => write!(f, "delete veth {}", interface_names::HOST),
            Self::AddDns => write!(f, "add dns namespace and veth {}", interface_names::DNS),
            Self::AddEndpoint(id, device) => {
                write!(f, "add veth {} {device}", interface_names::host_side(*id))
            }
            Self::ConfigureEndpoint(id, device) => {
                write!(f, "configure veth {} {device}", interface_names::host_side(*id))
            }
            Self::Attach(at) => write!(f, "attach {} to {}", at.hook.program(), at.interface),
            Self::SwitchOn(id) => write!(f, "bring up {}", interface_names::host_side(*id)),
            Self::Detach(at) => write!(f, "detach {} from {}", at.hook.program(), at.interface),
            Self::DeleteEndpoints(ids) => {
                let names: Vec<String> = ids.iter().copied().map(interface_names::host_side).collect();
                write!(f, "delete veth {}", names.join(" "))
            }
            Self::DeleteDns => write!(f, "delete dns namespace and veth {}", interface_names::DNS),
            Self::DeleteOverlay => write!(f, "delete overlay {}", interface_names::OVERLAY),
        }
    }
}

impl fmt::Display for EndpointDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.netns.display(), self.inside)?;
        if let Some(mac) = self.mac {
            write!(f, " mac {mac}")?;
        }
        if let Some(address) = self.address {
            write!(f, " address {address}")?;
        }
        write!(f, " mtu {}", self.mtu)?;
        if let Some(gateway) = self.gateway {
            write!(
                f,
                " {} via {gateway}",
                if self.replies.is_some() {
                    "replies"
                } else {
                    "default"
                }
            )?;
        }
        if self.dns_route {
            f.write_str(" dns")
        } else {
            Ok(())
        }
    }
}
