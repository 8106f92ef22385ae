//! Publishes only on 127.0.0.1 the ports that a Docker Engine would keep from other machines.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::label::HOST_BINDING_OPTION;

use crate::ComposeError;
use crate::model::{DEFAULT_NETWORK, Network, Project, Service};

const LOOPBACK: &str = "127.0.0.1";

/// Restricts the ports of each service that has only internal networks. `existing` has the names of the cluster's
/// internal networks.
pub fn apply_internal(project: &mut Project, existing: &BTreeSet<String>, warnings: &mut Vec<ComposeError>) {
    let is_internal =
        |network: &Network| network.internal || (network.external && existing.contains(&network.name));
    for (name, service) in &mut project.services {
        if network_names(service)
            .iter()
            .all(|it| project.networks.get(*it).is_some_and(is_internal))
        {
            let reason = "all networks of the service are internal; to open the ports, add one that is not";
            warnings.extend(restrict(name, service, &["", "0.0.0.0", "::"], reason));
        }
    }
}

/// Restricts the ports without an address of each service in a network whose default address is 127.0.0.1. That option
/// becomes a label of the network, where other stacks find it. `existing` has the names of the networks with the label.
pub fn apply_binding_address(
    project: &mut Project,
    existing: &BTreeSet<String>,
    warnings: &mut Vec<ComposeError>,
) {
    let mut bound = BTreeSet::new();
    for (name, network) in &mut project.networks {
        let option = network
            .driver_opts
            .extract_if(.., |key, value| key == HOST_BINDING_OPTION && value == LOOPBACK);
        network.labels.extend(option);
        if is_loopback_network(&network.labels) || (network.external && existing.contains(&network.name)) {
            bound.insert(name.as_str());
        }
    }
    for (name, service) in &mut project.services {
        if network_names(service).iter().any(|it| bound.contains(it)) {
            let reason = format!("a network of the service has {HOST_BINDING_OPTION}");
            warnings.extend(restrict(name, service, &[""], &reason));
        }
    }
}

/// Returns whether the `labels` of a network make 127.0.0.1 the default address of its services' ports.
pub fn is_loopback_network(labels: &BTreeMap<String, String>) -> bool {
    labels
        .get(HOST_BINDING_OPTION)
        .is_some_and(|address| address == LOOPBACK)
}

fn network_names(service: &Service) -> Vec<&str> {
    let names = service.networks.keys().map(String::as_str);
    names
        .chain(service.networks.is_empty().then_some(DEFAULT_NETWORK))
        .collect()
}

/// Moves the ports with one of `addresses` to 127.0.0.1. Returns a warning if there are any.
fn restrict(name: &str, service: &mut Service, addresses: &[&str], reason: &str) -> Option<ComposeError> {
    let mut open: Vec<_> = service
        .ports
        .iter_mut()
        .filter(|port| addresses.contains(&port.host_ip.as_str()))
        .collect();
    for port in &mut open {
        LOOPBACK.clone_into(&mut port.host_ip);
    }
    let message = format!("published only on {LOOPBACK} of each node, because {reason}");
    (!open.is_empty()).then(|| ComposeError::new(format!("services.{name}.ports"), message))
}
