//! Networks, and the tasks' attachments to them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{EndpointId, Meta, Task, Vni};
use crate::id::{NetworkId, NodeId};
use crate::spec::NetworkSpec;

/// The ID of the hidden network in which the HTTP gateways reach the tasks of routed services. The leader creates the
/// network for the first route (`leader/allocate/gateway_network.rs` in `mesh-core`).
pub const GATEWAY_NETWORK: NetworkId = NetworkId::from_bits(u128::from_be_bytes(*b"mesh gateway net"));

/// An overlay network: its spec and its allocated VNI, subnet and gateway.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Network {
    #[n(0)]
    pub id: NetworkId,
    #[n(1)]
    pub meta: Meta,
    #[n(2)]
    pub spec: NetworkSpec,
    /// VXLAN network identifier.
    #[n(3)]
    pub vni: Vni,
    /// The subnet from the spec, or the one allocated from the cluster's address pool.
    #[cbor(n(4), with = "mesh_encoding::foreign")]
    pub subnet: IpNet,
    /// The gateway address. The dataplane itself responds on this address.
    #[n(5)]
    pub gateway: IpAddr,
    /// Whether the network is waiting to be deleted. A user has removed it, but some tasks are still shutting down and
    /// have addresses in it. The network's name can already be reused. The object is deleted when the last of those
    /// tasks ends.
    #[n(6)]
    pub is_removed: bool,
    /// The address of each node's HTTP gateway. Only the [`GATEWAY_NETWORK`] has entries.
    #[cbor(n(7), skip_if = "mesh_encoding::is_default")]
    pub gateways: BTreeMap<NodeId, IpAddr>,
}

impl Network {
    /// Returns whether users can list the network and refer to it.
    pub fn is_visible(&self) -> bool {
        !self.is_removed && self.id != GATEWAY_NETWORK
    }
}

/// A task's attachment to one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct TaskEndpoint {
    #[n(0)]
    pub id: EndpointId,
    #[n(1)]
    pub network: NetworkId,
    /// The task's IP address in the network.
    #[n(2)]
    pub address: IpAddr,
    /// Whether the task got this endpoint after its others, because its service published its first port. It is
    /// always set in the [`GATEWAY_NETWORK`].
    #[cbor(n(3), skip_if = "mesh_encoding::is_default")]
    pub is_late: bool,
    /// Whether this is the task's first own network that is not internal. It is then `eth0` and has the default route,
    /// and the ingress network carries only the traffic of published ports.
    #[cbor(n(4), tag(60005), skip_if = "mesh_encoding::is_default")]
    #[serde(default)]
    pub is_primary: bool,
}

impl Task {
    /// Returns the endpoint at which the gateways reach the task. The task keeps it when its routes are removed.
    pub fn gateway_endpoint(&self) -> Option<&TaskEndpoint> {
        self.endpoints
            .iter()
            .find(|endpoint| endpoint.network == GATEWAY_NETWORK)
    }

    /// Returns the task's endpoints in the networks that users can see, in interface order.
    pub fn visible_endpoints(&self) -> impl Iterator<Item = &TaskEndpoint> {
        let others = self
            .endpoints
            .iter()
            .filter(|it| !it.is_primary && it.network != GATEWAY_NETWORK);
        self.endpoints.iter().filter(|it| it.is_primary).chain(others)
    }
}
