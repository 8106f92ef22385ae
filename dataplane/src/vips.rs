//! Lists VIPs and published ports, together with their backends, for display to users.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use serde::Serialize;

use crate::desired::{DesiredState, EndpointId, Location, Protocol, Vni};

/// A VIP or published port with its backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct VipView {
    /// VNI of the VIP's network, or `None` for a published port.
    pub network: Option<Vni>,
    /// Name of the VIP's network, or an empty string for a published port.
    pub network_name: String,
    /// The VIP, or 127.0.0.1 for a port that is published only there. `None` for other published ports, which are
    /// served on every address of the node's external interfaces.
    pub address: Option<IpAddr>,
    /// Published port and protocol, or `None` for a VIP.
    pub port: Option<(u16, Protocol)>,
    /// Service name.
    pub service: String,
    /// Backends that accept new flows.
    pub backends: Vec<BackendView>,
    /// Ports of the VIP that are balanced by request.
    pub proxied: Vec<u16>,
    /// The end of the [`crate::desired::Hold`], in `CLOCK_MONOTONIC` nanoseconds. It may have passed.
    pub hold_until: Option<u64>,
}

/// A backend that accepts new flows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BackendView {
    pub endpoint: EndpointId,
    /// Name of the backend's task.
    pub task: String,
    pub address: IpAddr,
    /// Data path address of the backend's node, or `None` if the backend is local.
    pub node: Option<IpAddr>,
}

/// Returns the VIPs and published ports in `state`, with their backends.
pub fn vips(state: &DesiredState) -> Vec<VipView> {
    let backends = |ids: &BTreeSet<EndpointId>| -> Vec<BackendView> {
        ids.iter().filter_map(|id| backend(state, *id)).collect()
    };
    let vips = state.vips.iter().map(|vip| VipView {
        network: Some(vip.vni),
        network_name: state
            .networks
            .get(&vip.vni)
            .map_or_default(|network| network.name.clone()),
        address: Some(vip.address),
        port: None,
        service: vip.service.clone(),
        backends: backends(&vip.backends),
        proxied: vip.proxied.iter().flat_map(|it| &it.ports).copied().collect(),
        hold_until: vip.hold.as_ref().map(|hold| hold.until),
    });
    let published = state.published.iter().map(|port| VipView {
        network: None,
        network_name: String::new(),
        address: port.loopback_only.then_some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        port: Some((port.published.get(), port.protocol)),
        service: port.service.clone(),
        backends: backends(&port.backends),
        proxied: Vec::new(),
        hold_until: port.hold_until,
    });
    vips.chain(published).collect()
}

fn backend(state: &DesiredState, id: EndpointId) -> Option<BackendView> {
    let endpoint = state.endpoints.get(&id)?;
    let node = match endpoint.location {
        Location::Local(_) => None,
        Location::Remote(node) => Some(node),
    };
    Some(BackendView {
        endpoint: id,
        task: endpoint.task.clone(),
        address: endpoint.address,
        node,
    })
}
