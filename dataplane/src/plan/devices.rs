//! The network devices of a node and the programs on them, as a value: what there should be, what there is, and
//! the operations between the two.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use aya::programs::TcAttachType;
use ipnet::IpNet;
use mesh_abi::addressing::task_mac;
use mesh_abi::program;

use crate::desired::{DesiredState, Endpoint, EndpointId, LocalEndpoint, Location};
use crate::interface_names;
use crate::netlink::Mac;

/// The largest MTU of the overlay device: what reaches the wire is bounded by the tasks' own MTUs.
const OVERLAY_MTU: u16 = 65_485;

/// Where a program is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hook {
    /// Host side of a task's veth: what the task sends.
    TaskEgress,
    /// The overlay device: what arrives in tunnels.
    OverlayIngress,
    /// An uplink: what arrives from outside.
    UplinkIngress,
    /// An uplink: what leaves the node.
    UplinkEgress,
    /// The loopback interface: what the node's own processes send to its addresses.
    LoopbackIngress,
    /// Host side of the DNS namespace's veth: answers.
    DnsReply,
}

impl Hook {
    /// Every hook.
    pub const ALL: [Self; 6] = [
        Self::TaskEgress,
        Self::OverlayIngress,
        Self::UplinkIngress,
        Self::UplinkEgress,
        Self::LoopbackIngress,
        Self::DnsReply,
    ];

    /// Name of the program in the BPF object.
    pub const fn program(self) -> &'static str {
        match self {
            Self::TaskEgress => program::TASK_EGRESS,
            Self::OverlayIngress => program::OVERLAY_INGRESS,
            Self::UplinkIngress => program::UPLINK_INGRESS,
            Self::UplinkEgress => program::UPLINK_EGRESS,
            Self::LoopbackIngress => program::LOOPBACK_INGRESS,
            Self::DnsReply => program::DNS_REPLY,
        }
    }

    /// On which side of its device it is.
    pub const fn direction(self) -> TcAttachType {
        match self {
            Self::UplinkEgress => TcAttachType::Egress,
            _ => TcAttachType::Ingress,
        }
    }

    /// The hook whose program has this name.
    pub fn of_program(program: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|hook| hook.program() == program)
    }
}

/// A program on a device.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attachment {
    /// Which program.
    pub hook: Hook,
    /// On which device.
    pub interface: String,
}

impl Attachment {
    fn new(hook: Hook, interface: &str) -> Self {
        Self { hook, interface: interface.to_owned() }
    }
}

/// The collect-metadata VXLAN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OverlayDevice {
    /// UDP port.
    pub port: u16,
    /// Largest inner IP packet.
    pub mtu: u16,
}

/// A local endpoint's veth pair and all that is configured inside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointDevice {
    /// The task's namespace.
    pub netns: PathBuf,
    /// Name of the interface inside.
    pub inside: String,
    /// Link-layer address inside.
    pub mac: Option<Mac>,
    /// Address with the network's prefix.
    pub address: Option<IpNet>,
    /// Largest IP packet.
    pub mtu: u16,
    /// Gateway of the default route.
    pub gateway: Option<IpAddr>,
    /// Whether the DNS server's address is routed here.
    pub dns_route: bool,
    /// Both ends are switched on.
    pub up: bool,
}

impl EndpointDevice {
    /// Whether its link-layer address is made of its IPv4 address.
    pub fn has_mac_of_address(&self) -> bool {
        matches!(self.address, Some(IpNet::V4(own)) if self.mac == Some(Mac::of_ipv4(own.addr())))
    }

    /// Whether it cannot become `wanted` without being made anew.
    pub fn must_be_replaced(&self, wanted: &Self) -> bool {
        (&self.netns, &self.inside, self.mac) != (&wanted.netns, &wanted.inside, wanted.mac)
    }
}

/// The devices that the dataplane owns, and the programs on them and on the uplinks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeviceState {
    /// The overlay device.
    pub overlay: Option<OverlayDevice>,
    /// The DNS namespace with its veth.
    pub dns: bool,
    /// The device of encrypted networks.
    pub encryption: bool,
    /// Veth pairs of local endpoints.
    pub endpoints: BTreeMap<EndpointId, EndpointDevice>,
    /// Attached programs.
    pub attached: BTreeSet<Attachment>,
}

impl DeviceState {
    /// What there should be. Endpoints whose network is unknown, and those whose address is not IPv4, have no
    /// device: [`crate::validate`] refuses such a state before.
    pub fn desired(state: &DesiredState) -> Self {
        let mut attached: BTreeSet<Attachment> = BTreeSet::from([
            Attachment::new(Hook::OverlayIngress, interface_names::OVERLAY),
            Attachment::new(Hook::LoopbackIngress, interface_names::LOOPBACK),
            Attachment::new(Hook::DnsReply, interface_names::DNS),
        ]);
        for hook in [Hook::UplinkIngress, Hook::UplinkEgress] {
            let wired = state.node.uplinks.iter().filter(|uplink| *uplink != interface_names::LOOPBACK);
            attached.extend(wired.map(|uplink| Attachment::new(hook, uplink)));
        }
        let endpoints: BTreeMap<_, _> = state
            .endpoints
            .iter()
            .filter_map(|(id, endpoint)| endpoint_device(state, *id, endpoint).map(|device| (*id, device)))
            .collect();
        attached.extend(
            endpoints.keys().map(|id| Attachment::new(Hook::TaskEgress, &interface_names::host_side(*id))),
        );
        let overlay = Some(OverlayDevice { port: state.node.data_path_port, mtu: OVERLAY_MTU });
        let encryption = state.networks.values().any(|network| network.encrypted);
        attached
            .extend(encryption.then(|| Attachment::new(Hook::OverlayIngress, interface_names::ENCRYPTION)));
        Self { overlay, dns: true, encryption, endpoints, attached }
    }

    /// Makes it what there is after the operation. With a device go the programs on it.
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
            DeviceOperation::AddDns => {
                self.dns = true;
                self.forget_programs(interface_names::DNS);
            }
            DeviceOperation::AddEndpoint(id, device) => {
                self.forget_programs(&interface_names::host_side(*id));
                self.endpoints.insert(*id, EndpointDevice { up: false, ..device.clone() });
            }
            DeviceOperation::ConfigureEndpoint(id, device) => {
                let up = self.endpoints.get(id).is_some_and(|there| there.up);
                self.endpoints.insert(*id, EndpointDevice { up, ..device.clone() });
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
    let Location::Local(LocalEndpoint { netns, ifname, default_route, dns_client, .. }) = &endpoint.location
    else {
        return None;
    };
    let network = state.networks.get(&endpoint.vni)?;
    endpoint.address.is_ipv4().then(|| EndpointDevice {
        netns: netns.clone(),
        inside: ifname.clone(),
        mac: Some(Mac(task_mac(id))),
        address: IpNet::new(endpoint.address, network.subnet.prefix_len()).ok(),
        mtu: network.mtu,
        gateway: (*default_route && !network.internal).then_some(network.gateway),
        dns_route: dns_client.is_some(),
        up: true,
    })
}

/// One step on devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeviceOperation {
    /// Make the overlay device.
    AddOverlay(OverlayDevice),
    /// Make the DNS namespace and its veth.
    AddDns,
    /// Make the device of encrypted networks.
    AddEncryption,
    /// Make a veth pair, configured inside, its host side still off.
    AddEndpoint(EndpointId, EndpointDevice),
    /// Make MTU, addresses and routes of a veth pair as they should be.
    ConfigureEndpoint(EndpointId, EndpointDevice),
    /// Attach a program.
    Attach(Attachment),
    /// Switch the host side on.
    SwitchOn(EndpointId),
    /// Detach a program.
    Detach(Attachment),
    /// Delete veth pairs, in one go.
    DeleteEndpoints(Vec<EndpointId>),
    /// Delete the DNS namespace and its veth.
    DeleteDns,
    /// Delete the device of encrypted networks.
    DeleteEncryption,
    /// Delete the overlay device.
    DeleteOverlay,
}

impl DeviceOperation {
    /// Whether it makes or configures an endpoint; these come last in [`super::prepare_devices`] and do not
    /// depend on each other.
    pub const fn makes_endpoint(&self) -> bool {
        matches!(self, Self::AddEndpoint(..) | Self::ConfigureEndpoint(..))
    }

    /// The endpoint that it is about.
    pub const fn endpoint(&self) -> Option<EndpointId> {
        match self {
            Self::AddEndpoint(id, _) | Self::ConfigureEndpoint(id, _) | Self::SwitchOn(id) => Some(*id),
            _ => None,
        }
    }
}
