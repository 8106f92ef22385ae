//! Request and response types of the Docker API's `/networks` endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Map;
use crate::blank;

/// Returns what to do instead, if an option of a bridge network restricts access in a way that an overlay would not.
pub fn restriction_advice(option: &str, value: &str, is_internal: bool) -> Option<&'static str> {
    let is_off = ["false", "0", "f"]
        .iter()
        .any(|it| value.eq_ignore_ascii_case(it));
    match option.strip_prefix("com.docker.network.bridge.")? {
        "host_binding_ipv4" if !matches!(value, "0.0.0.0" | "::") => Some(
            "restrict each service's ports with the label mesh.loopback-ports, or list their clients in mesh.clients",
        ),
        "enable_icc" if is_off => Some("give the network's services the label mesh.allow=none"),
        _ if is_internal => None,
        "enable_ip_masquerade" if is_off => Some("make the network internal"),
        "inhibit_ipv4" if !is_off => Some("make the network internal"),
        "gateway_mode_ipv4" if !value.starts_with("nat") => Some("make the network internal"),
        _ => None,
    }
}

/// The driver name of all cluster networks.
pub const OVERLAY: &str = "overlay";

/// The driver option that sets a network's MTU in bytes.
pub const MTU_OPTION: &str = "com.docker.network.driver.mtu";

/// The name, and also the ID, of the predefined network whose tasks use their node's network namespace.
pub const HOST_NETWORK: &str = "host";

/// The driver option that enables encryption of a network's traffic between nodes.
pub const ENCRYPTED_OPTION: &str = "encrypted";

/// The driver option in which Docker reports a network's VXLAN network identifiers (VNIs).
pub const VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// A network, as returned by the API.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Network {
    pub name: String,
    pub id: String,
    /// Creation time in RFC 3339 format.
    pub created: String,
    /// Scope of the network, which is `swarm` for cluster networks.
    pub scope: String,
    /// Name of the network driver, which is `overlay` for cluster networks.
    pub driver: String,
    #[serde(rename = "EnableIPv4")]
    pub enable_ipv4: bool,
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: bool,
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    /// Whether egress from the network is blocked.
    pub internal: bool,
    /// Whether standalone containers can join the network.
    pub attachable: bool,
    /// Whether this is the ingress network of the routing mesh.
    pub ingress: bool,
    /// The tasks on the queried node that are attached to the network, by container ID.
    pub containers: BTreeMap<String, Value>,
    /// Driver options.
    pub options: Map,
    pub labels: Map,
    /// The network's services by name, with their tasks. A manager returns them for `GET /networks/ID?verbose=true`.
    #[serde(skip_serializing_if = "blank")]
    pub services: BTreeMap<String, Value>,
    /// The numbers of used and free addresses. A manager returns them for `GET /networks/ID`.
    #[serde(skip_serializing_if = "blank")]
    pub status: Option<Value>,
}

/// The body of `POST /networks/create`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkCreate {
    pub name: String,
    /// Network driver. Only `overlay` is supported.
    pub driver: String,
    /// Scope of the network. For an overlay network, it must be `swarm` or empty.
    #[serde(skip_serializing_if = "blank")]
    pub scope: String,
    #[serde(rename = "EnableIPv4", skip_serializing_if = "blank")]
    pub enable_ipv4: Option<bool>,
    #[serde(rename = "EnableIPv6", skip_serializing_if = "blank")]
    pub enable_ipv6: Option<bool>,
    #[serde(rename = "IPAM", skip_serializing_if = "blank")]
    pub ipam: Option<Ipam>,
    /// Whether to block egress from the network.
    pub internal: bool,
    /// Whether standalone containers can join the network.
    pub attachable: bool,
    /// Whether to create the ingress network of the routing mesh.
    pub ingress: bool,
    /// Whether the network is only a configuration template for other networks. This is not supported.
    #[serde(skip_serializing_if = "blank")]
    pub config_only: bool,
    /// The config-only network to copy settings from. This is not supported.
    #[serde(skip_serializing_if = "blank")]
    pub config_from: Option<Value>,
    /// Driver options.
    #[serde(skip_serializing_if = "blank")]
    pub options: Map,
    #[serde(skip_serializing_if = "blank")]
    pub labels: Map,
}

/// The IP address management (IPAM) settings of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ipam {
    /// Name of the IPAM driver, either `default` or empty.
    #[serde(skip_serializing_if = "blank")]
    pub driver: String,
    /// IPAM driver options.
    #[serde(skip_serializing_if = "blank")]
    pub options: Map,
    /// The network's subnets.
    pub config: Vec<IpamConfig>,
}

/// The settings of one subnet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamConfig {
    /// The subnet in CIDR notation.
    #[serde(skip_serializing_if = "blank")]
    pub subnet: String,
    /// The part of the subnet to allocate addresses from, in CIDR notation.
    #[serde(rename = "IPRange", skip_serializing_if = "blank")]
    pub ip_range: String,
    #[serde(skip_serializing_if = "blank")]
    pub gateway: String,
    /// Reserved addresses by name. These are not supported.
    #[serde(skip_serializing_if = "blank")]
    pub auxiliary_addresses: Map,
}

/// The response to `POST /networks/prune`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworksPruned {
    /// Names of the removed networks.
    pub networks_deleted: Vec<String>,
}

/// The response to `POST /networks/create`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkCreated {
    pub id: String,
    pub warning: String,
}
