//! Converts a stack's networks and the network attachments of its services.

use std::collections::BTreeSet;

use mesh_api::engine::network::{HOST_NETWORK, Ipam, IpamConfig, NetworkCreate, OVERLAY};
use mesh_api::engine::service::NetworkAttachment;

use super::Names;
use crate::error::ComposeError;
use crate::model::{DEFAULT_NETWORK, Network, Service};

/// Returns two lists that describe the networks used by the stack's services. The first holds the API requests that
/// create the stack's own networks. The second holds the names of the networks declared as `external`, except built-in
/// networks such as `host`.
pub fn networks(names: &Names<'_>) -> (Vec<NetworkCreate>, Vec<String>) {
    let services = names.project.services.values();
    let used: BTreeSet<&str> = services.flat_map(network_names).collect();
    let default_network = Network::default();
    let (mut created, mut external) = (Vec::new(), Vec::new());
    for name in used {
        let network = names.project.networks.get(name).unwrap_or(&default_network);
        if network.external {
            external.extend(is_user_defined(&network.name).then(|| network.name.clone()));
        } else {
            created.push(request(name, network, names));
        }
    }
    (created, external)
}

/// Returns the networks that a service joins, by their names in the Compose file.
fn network_names(service: &Service) -> Vec<&str> {
    if service.networks.is_empty() && service.network_mode != HOST_NETWORK {
        vec![DEFAULT_NETWORK]
    } else {
        service.networks.keys().map(String::as_str).collect()
    }
}

/// Returns whether `name` is a user-defined network rather than one of Docker's built-in network modes.
fn is_user_defined(name: &str) -> bool {
    !matches!(name, "default" | "bridge" | "host" | "none") && !name.starts_with("container:")
}

fn request(name: &str, network: &Network, names: &Names<'_>) -> NetworkCreate {
    let range = |subnet: &crate::model::Subnet| IpamConfig {
        subnet: subnet.cidr.clone(),
        gateway: subnet.gateway.clone(),
        ip_range: subnet.ip_range.clone(),
        ..IpamConfig::default()
    };
    let ipam = Ipam {
        driver: network.ipam.driver.clone(),
        config: network.ipam.config.iter().map(range).collect(),
        ..Ipam::default()
    };
    NetworkCreate {
        name: names.scoped(name, &network.name),
        driver: OVERLAY.to_owned(),
        enable_ipv4: network.enable_ipv4,
        ipam: (ipam != Ipam::default()).then_some(ipam),
        internal: network.internal,
        attachable: network.attachable,
        options: network.driver_opts.clone(),
        labels: names.labels(&network.labels),
        ..NetworkCreate::default()
    }
}

/// Builds the network attachments of the service called `name`. On each user-defined network, the service gets `name`
/// as an alias.
///
/// Fails if a network is undefined, or if `network_mode: host` is combined with `networks`.
pub fn attachments(
    name: &str,
    service: &Service,
    names: &Names<'_>,
) -> Result<Vec<NetworkAttachment>, ComposeError> {
    let mut attachments = Vec::new();
    if service.network_mode == HOST_NETWORK {
        if !service.networks.is_empty() {
            return Err(ComposeError::invalid(
                "network_mode: host cannot be combined with networks",
            ));
        }
        attachments.push(NetworkAttachment {
            target: HOST_NETWORK.to_owned(),
            ..NetworkAttachment::default()
        });
    }
    for network in network_names(service) {
        let known = names.project.networks.get(network);
        if known.is_none() && network != DEFAULT_NETWORK {
            return Err(ComposeError::invalid(format!("undefined network {network:?}")));
        }
        let target = names.scoped(network, known.map_or("", |network| &network.name));
        let configured = service.networks.get(network).and_then(Option::as_ref);
        let mut aliases = configured.map_or_default(|configured| configured.aliases.clone());
        aliases.extend(is_user_defined(&target).then(|| name.to_owned()));
        let driver_opts = configured.map_or_default(|configured| configured.driver_opts.clone());
        attachments.push(NetworkAttachment {
            target,
            aliases,
            driver_opts,
        });
    }
    attachments.sort_by(|one, other| one.target.cmp(&other.target));
    Ok(attachments)
}
