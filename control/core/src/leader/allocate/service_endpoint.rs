//! Allocation of a service's VIPs and published ports.

use std::collections::BTreeSet;

use mesh_model::id::ServiceId;
use mesh_model::object::{Network, ObjectKind, ServiceEndpoint};
use mesh_model::spec::ServiceSpec;
use mesh_policy::ROUTED_PORTS_MAX;

use super::{gateway_network, overlap, published_ports, vips};
use crate::command::refusal::Refusal;
use crate::store::{LookupError, Store};

/// Allocates the VIPs and published ports for `spec`, reusing those in `current` that the spec still needs.
///
/// Fails if the spec's networks or routes are invalid, or if an address or port is unavailable.
pub(crate) fn service_endpoint(
    store: &Store,
    id: ServiceId,
    spec: &ServiceSpec,
    current: &ServiceEndpoint,
) -> Result<ServiceEndpoint, Refusal> {
    crate::features::routes::check(store, spec)?;
    check_networks(store, spec)?;
    let ports = published_ports(store, id, &spec.endpoint.ports, &current.ports)?;
    let vips = vips(store, id, spec, &current.vips)?;
    Ok(ServiceEndpoint { vips, ports })
}

/// Validates the networks of a service. They must exist and must not list the ingress network explicitly. Their subnets
/// must not overlap, because destination addresses would be ambiguous inside a task.
///
/// If the service publishes a port, the ingress network must exist and is included in the overlap check. So is the
/// gateway network if the service has a route.
fn check_networks(store: &Store, spec: &ServiceSpec) -> Result<(), Refusal> {
    if spec.routing().ports().collect::<BTreeSet<_>>().len() > ROUTED_PORTS_MAX {
        let reason = format!("they lead to more than {ROUTED_PORTS_MAX} different ports; use fewer ports");
        return Err(Refusal::invalid("routes", reason));
    }
    let gateway = spec
        .uses_gateway()
        .then(|| gateway_network::existing_or_new(store))
        .transpose()?;
    let mut joined: Vec<&Network> = gateway.iter().collect();
    if !spec.endpoint.ports.is_empty() {
        joined.push(store.ingress_network().ok_or(Refusal::NoIngress)?);
    }
    for attachment in &spec.task.networks {
        let text = attachment.network.to_string();
        let missing = || LookupError::NotFound {
            kind: ObjectKind::Network,
            text,
        };
        let network = store
            .network(attachment.network)
            .filter(|network| network.is_visible());
        let network = network.ok_or_else(missing)?;
        if network.spec.ingress {
            let reason = format!(
                "service cannot be explicitly attached to the ingress network {:?}",
                network.spec.name.as_str()
            );
            return Err(Refusal::invalid("networks", reason));
        }
        joined.push(network);
    }
    for (index, network) in joined.iter().enumerate() {
        if let Some(other) = joined[..index]
            .iter()
            .find(|other| overlap(&other.subnet, &network.subnet))
        {
            return Err(Refusal::NetworksOverlap {
                first: other.spec.name.to_string(),
                first_subnet: other.subnet,
                second: network.spec.name.to_string(),
                second_subnet: network.subnet,
            });
        }
    }
    Ok(())
}
