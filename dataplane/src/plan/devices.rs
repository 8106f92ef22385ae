//! Types that describe a node's interfaces and attached programs, and the operations that change them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::path::PathBuf;

use aya::programs::TcAttachType;
use ipnet::IpNet;
use mesh_abi::addressing::task_mac;
use mesh_abi::program;

use super::desired_maps::HostInterfaces;
use crate::desired::{
    DesiredState, Encryption, Endpoint, EndpointId, LocalEndpoint, Location, PROXY_ENDPOINT, Replies,
};
use crate::interface_names;
use crate::netlink::Mac;

/// MTU of the VXLAN device. It is set to the largest possible value, because the MTUs of the tasks' interfaces already
/// limit the packet size.
const OVERLAY_MTU: u16 = 65_485;

/// Attachment point of a TCX program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hook {
    /// Handles packets that a task sends. The program is attached to the host end of the task's veth pair.
    TaskEgress,
    /// Drops packets that host processes send into the host end of a task's veth pair.
    TaskIngress,
    /// Replaces [`Self::TaskEgress`] on the request proxy's veth pair.
    ProxyEgress,
    /// Handles packets from other nodes. The program is attached to the VXLAN device or the encryption TAP device.
    OverlayIngress,
    /// Prepends an Ethernet header to packets that arrive on a raw IP uplink, because [`Self::UplinkIngress`] expects
    /// one. Programs are attached in the order of these variants, so this variant must precede `UplinkIngress`.
    IpUplinkIngress,
    /// Handles packets that leave through an uplink without Ethernet headers.
    IpUplinkEgress,
    /// Handles packets that arrive on an uplink.
    UplinkIngress,
    /// Handles packets that leave through an uplink.
    UplinkEgress,
    /// Handles packets that host processes send to local addresses, and packets between the node and its tasks. The
    /// program is attached to `lo` and to both ends of the `mesh-host` veth pair.
    LoopbackIngress,
    /// Handles responses from the DNS server. The program is attached to the host end of the server's veth pair.
    DnsReply,
}

impl Hook {
    pub const ALL: [Self; 10] = [
        Self::TaskEgress,
        Self::TaskIngress,
        Self::ProxyEgress,
        Self::OverlayIngress,
        Self::IpUplinkIngress,
        Self::IpUplinkEgress,
        Self::UplinkIngress,
        Self::UplinkEgress,
        Self::LoopbackIngress,
        Self::DnsReply,
    ];

    /// Returns the name of this hook's program in the BPF object.
    pub const fn program(self) -> &'static str {
        match self {
            Self::TaskEgress => program::TASK_EGRESS,
            Self::TaskIngress => program::TASK_INGRESS,
            Self::ProxyEgress => program::PROXY_EGRESS,
            Self::OverlayIngress => program::OVERLAY_INGRESS,
            Self::IpUplinkIngress => program::IP_UPLINK_INGRESS,
            Self::IpUplinkEgress => program::IP_UPLINK_EGRESS,
            Self::UplinkIngress => program::UPLINK_INGRESS,
            Self::UplinkEgress => program::UPLINK_EGRESS,
            Self::LoopbackIngress => program::LOOPBACK_INGRESS,
            Self::DnsReply => program::DNS_REPLY,
        }
    }

    /// Returns the side of the interface (ingress or egress) to which this hook's program attaches.
    pub const fn direction(self) -> TcAttachType {
        match self {
            Self::TaskIngress | Self::UplinkEgress | Self::IpUplinkEgress => TcAttachType::Egress,
            _ => TcAttachType::Ingress,
        }
    }

    /// Returns whether this hook's program is attached to uplinks.
    pub const fn is_on_uplink(self) -> bool {
        matches!(
            self,
            Self::IpUplinkIngress | Self::IpUplinkEgress | Self::UplinkIngress | Self::UplinkEgress
        )
    }

    /// Returns the hook whose program has this name.
    pub fn of_program(program: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|hook| hook.program() == program)
    }
}

/// A TCX program attached to an interface.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attachment {
    pub hook: Hook,
    pub interface: String,
}

impl Attachment {
    fn new(hook: Hook, interface: &str) -> Self {
        Self {
            hook,
            interface: interface.to_owned(),
        }
    }
}

/// Settings of the VXLAN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OverlayDevice {
    /// UDP port.
    pub port: u16,
    /// MTU for inner IP packets.
    pub mtu: u16,
}

/// Configuration of the veth pair that connects a local task to one network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointDevice {
    /// Path of the task's network namespace. Empty if the host end of the veth pair exists but the task's end was not
    /// found.
    pub netns: PathBuf,
    /// Name of the veth interface inside the task's network namespace.
    pub inside: String,
    /// MAC address of the task's end of the veth pair.
    pub mac: Option<Mac>,
    /// IP address of the task, with the network's prefix length.
    pub address: Option<IpNet>,
    /// IPv6 address of the task. It comes with a default route, and only an interface with a `gateway` has one.
    pub ipv6_address: Option<Ipv6Addr>,
    /// MTU of both ends of the veth pair.
    pub mtu: u16,
    /// Gateway of the default route, if that route uses this interface. In the observed state, this is also `None` if
    /// the interface lacks strict reverse path filtering, so that the interface is reconfigured.
    pub gateway: Option<IpAddr>,
    /// The only packets that use the default route through `gateway`, or `None` if all do.
    pub replies: Option<Replies>,
    /// Whether the routes to the DNS server use this interface.
    pub dns_route: bool,
    /// Whether both ends of the veth pair are up.
    pub up: bool,
}

impl EndpointDevice {
    /// Returns whether this veth pair must be recreated to match the desired configuration `wanted`. This is the case
    /// if the network namespace, interface name or MAC address differs.
    pub fn must_be_replaced(&self, wanted: &Self) -> bool {
        (&self.netns, &self.inside, self.mac) != (&wanted.netns, &wanted.inside, wanted.mac)
    }
}

/// The interfaces that the dataplane owns, and all of its TCX attachments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeviceState {
    /// The VXLAN device, if it exists.
    pub overlay: Option<OverlayDevice>,
    /// Whether the DNS server's network namespace and its veth pair exist.
    pub dns: bool,
    /// Whether the veth pair between the node and its tasks exists, is up, and supports IPv6 if that is on.
    pub host: bool,
    /// Whether the TAP device for encrypted traffic exists and is up.
    pub encryption: bool,
    /// The veth pairs that connect local tasks to their networks.
    pub endpoints: BTreeMap<EndpointId, EndpointDevice>,
    /// Attached programs.
    pub attached: BTreeSet<Attachment>,
}

impl DeviceState {
    /// Returns the interfaces and attachments that `state` requires. Skips endpoints with an unknown network or a
    /// non-IPv4 address, which [`crate::validate`] rejects earlier.
    pub fn desired(state: &DesiredState, interfaces: &HostInterfaces) -> Self {
        let mut attached: BTreeSet<Attachment> = BTreeSet::from([
            Attachment::new(Hook::OverlayIngress, interface_names::OVERLAY),
            Attachment::new(Hook::LoopbackIngress, interface_names::LOOPBACK),
            Attachment::new(Hook::LoopbackIngress, interface_names::HOST),
            Attachment::new(Hook::LoopbackIngress, interface_names::HOST_PEER),
            Attachment::new(Hook::DnsReply, interface_names::DNS),
        ]);
        for name in state
            .node
            .uplinks
            .iter()
            .filter(|name| *name != interface_names::LOOPBACK)
        {
            let hooks: &[Hook] = if interfaces
                .uplinks
                .get(name)
                .is_some_and(|uplink| uplink.is_raw_ip)
            {
                &[Hook::IpUplinkIngress, Hook::UplinkIngress, Hook::IpUplinkEgress]
            } else {
                &[Hook::UplinkIngress, Hook::UplinkEgress]
            };
            attached.extend(hooks.iter().map(|hook| Attachment::new(*hook, name)));
        }
        let endpoints: BTreeMap<_, _> = state
            .endpoints
            .iter()
            .filter_map(|(id, endpoint)| endpoint_device(state, *id, endpoint).map(|device| (*id, device)))
            .collect();
        for id in endpoints.keys() {
            let name = interface_names::host_side(*id);
            let egress = if *id == PROXY_ENDPOINT {
                Hook::ProxyEgress
            } else {
                Hook::TaskEgress
            };
            attached.extend([egress, Hook::TaskIngress].map(|hook| Attachment::new(hook, &name)));
        }
        let overlay = Some(OverlayDevice {
            port: state.node.data_path_port,
            mtu: OVERLAY_MTU,
        });
        let encryption = state.node.encryption != Encryption::Unused;
        attached
            .extend(encryption.then(|| Attachment::new(Hook::OverlayIngress, interface_names::ENCRYPTION)));
        Self {
            overlay,
            dns: true,
            host: true,
            encryption,
            endpoints,
            attached,
        }
    }

    /// Updates this state to reflect a completed operation. Deleting or recreating an interface also removes its
    /// attachments.
    pub fn update(&mut self, operation: &DeviceOperation) {
        match operation {
            DeviceOperation::AddOverlay(overlay) => {
                self.overlay = Some(*overlay);
                self.forget_programs(interface_names::OVERLAY);
            }
            DeviceOperation::AddEncryption | DeviceOperation::DeleteEncryption => {
                self.encryption = *operation == DeviceOperation::AddEncryption;
                self.forget_programs(interface_names::ENCRYPTION);
            }
            DeviceOperation::AddHost | DeviceOperation::DeleteHost => {
                self.host = *operation == DeviceOperation::AddHost;
                self.forget_programs(interface_names::HOST);
                self.forget_programs(interface_names::HOST_PEER);
            }
            DeviceOperation::AddDns => {
                self.dns = true;
                self.forget_programs(interface_names::DNS);
            }
            DeviceOperation::AddEndpoint(id, device) => {
                self.forget_programs(&interface_names::host_side(*id));
                self.endpoints.insert(
                    *id,
                    EndpointDevice {
                        up: false,
                        ..device.clone()
                    },
                );
            }
            DeviceOperation::ConfigureEndpoint(id, device) => {
                let up = self.endpoints.get(id).is_some_and(|existing| existing.up);
                self.endpoints
                    .insert(*id, EndpointDevice { up, ..device.clone() });
            }
            DeviceOperation::Attach(at) => {
                self.attached.insert(at.clone());
            }
            DeviceOperation::SwitchOn(id) => {
                if let Some(device) = self.endpoints.get_mut(id) {
                    device.up = true;
                }
            }
            DeviceOperation::Detach(at) => {
                self.attached.remove(at);
            }
            DeviceOperation::DeleteEndpoints(ids) => {
                for id in ids {
                    self.endpoints.remove(id);
                    self.forget_programs(&interface_names::host_side(*id));
                }
            }
            DeviceOperation::DeleteDns => {
                self.dns = false;
                self.forget_programs(interface_names::DNS);
            }
            DeviceOperation::DeleteOverlay => {
                self.overlay = None;
                self.forget_programs(interface_names::OVERLAY);
            }
        }
    }

    fn forget_programs(&mut self, interface: &str) {
        self.attached.retain(|at| at.interface != interface);
    }
}

fn endpoint_device(state: &DesiredState, id: EndpointId, endpoint: &Endpoint) -> Option<EndpointDevice> {
    let Location::Local(LocalEndpoint {
        netns,
        ifname,
        default_route,
        replies,
        dns_client,
        ..
    }) = &endpoint.location
    else {
        return None;
    };
    let network = state.networks.get(&endpoint.vni)?;
    endpoint.address.is_ipv4().then(|| EndpointDevice {
        netns: netns.clone(),
        inside: ifname.clone(),
        mac: Some(Mac(task_mac(id))),
        address: IpNet::new(endpoint.address, network.subnet.prefix_len()).ok(),
        ipv6_address: state.ipv6_address(id),
        mtu: network.mtu,
        gateway: ((*default_route || replies.is_some()) && !network.internal).then_some(network.gateway),
        replies: *replies,
        dns_route: dns_client.is_some(),
        up: true,
    })
}

/// An operation on interfaces or attachments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeviceOperation {
    /// Creates the VXLAN device.
    AddOverlay(OverlayDevice),
    /// Creates the DNS server's network namespace and its veth pair.
    AddDns,
    /// Creates the veth pair between the node and its tasks.
    AddHost,
    /// Creates the TAP device for encrypted traffic.
    AddEncryption,
    /// Creates a veth pair and configures the task's end. The host end stays down.
    AddEndpoint(EndpointId, EndpointDevice),
    /// Updates the MTU, address and routes of an existing veth pair.
    ConfigureEndpoint(EndpointId, EndpointDevice),
    /// Attaches a program to an interface.
    Attach(Attachment),
    /// Brings up the host end of a veth pair.
    SwitchOn(EndpointId),
    /// Detaches a program from an interface.
    Detach(Attachment),
    /// Deletes several veth pairs with one request.
    DeleteEndpoints(Vec<EndpointId>),
    /// Deletes the DNS server's network namespace and its veth pair.
    DeleteDns,
    /// Deletes the veth pair between the node and its tasks.
    DeleteHost,
    /// Deletes the TAP device for encrypted traffic.
    DeleteEncryption,
    /// Deletes the VXLAN device.
    DeleteOverlay,
}

impl DeviceOperation {
    /// Returns whether this operation creates or configures an endpoint (a task's veth pair).
    /// [`super::prepare_devices`] puts such operations last, and they can run concurrently.
    pub const fn creates_endpoint(&self) -> bool {
        matches!(self, Self::AddEndpoint(..) | Self::ConfigureEndpoint(..))
    }

    /// Returns the endpoint that this operation creates, configures or brings up.
    pub const fn endpoint(&self) -> Option<EndpointId> {
        match self {
            Self::AddEndpoint(id, _) | Self::ConfigureEndpoint(id, _) | Self::SwitchOn(id) => Some(*id),
            _ => None,
        }
    }
}
