//! The endpoints of the [`GATEWAY_NETWORK`], in which the HTTP gateways reach the tasks of routed services.
//!
//! Network policy isolates the network. A task's endpoint has a policy of its own, which admits only the gateways to
//! the routed ports, whatever the service's labels are. A gateway's endpoint admits only replies.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use mesh_dataplane::desired::{Endpoint, LocalEndpoint, Location, gateway_endpoint};
use mesh_model::assignment::AssignmentSet;
use mesh_model::id::NodeId;
use mesh_model::object::GATEWAY_NETWORK;
use mesh_policy::{GATEWAY, Policy};

use crate::helpers::encryption::desired::is_protected_here;
use crate::network::facts::LocalFacts;

/// Name of the interface in a task's namespace. It is not `ethN`, so that no other interface changes its name.
/// A task keeps it after its last route is removed, and it then admits nothing.
const INTERFACE: &str = "gateway0";

/// Returns the endpoints of all gateways and of the local tasks. `others` holds the numbers of the other nodes.
pub(crate) fn endpoints(
    set: &AssignmentSet,
    facts: &LocalFacts,
    others: &BTreeMap<NodeId, IpAddr>,
) -> Vec<(u32, Endpoint)> {
    let Some(network) = set.networks.get(&GATEWAY_NETWORK) else {
        return Vec::new();
    };
    let (vni, here) = (network.vni.0, facts.node.id);
    let gateways = network.gateways.iter().filter_map(|(node, &address)| {
        let location = if *node == here {
            local(PathBuf::new(), Policy::of_routes(0, []))
        } else {
            Location::Remote(*others.get(node)?)
        };
        let (service, task) = (Some(GATEWAY.to_owned()), GATEWAY.to_owned());
        let endpoint = Endpoint {
            vni,
            address,
            location,
            weight: 1,
            service,
            version: 0,
            task,
            encrypted: false,
        };
        Some((gateway_endpoint(address), endpoint))
    });
    let tasks = facts.tasks.values().filter_map(|task| {
        let (endpoint, policy) = task.routed.as_ref()?;
        let made = task.endpoint(vni, endpoint.address, local(task.netns.clone(), policy.clone()));
        Some((
            endpoint.id.0,
            Endpoint {
                encrypted: is_protected_here(set, task, GATEWAY_NETWORK),
                ..made
            },
        ))
    });
    gateways.chain(tasks).collect()
}

fn local(netns: PathBuf, policy: Policy) -> Location {
    let (ifname, policy) = (INTERFACE.to_owned(), Some(policy));
    Location::Local(LocalEndpoint {
        netns,
        ifname,
        default_route: false,
        replies: None,
        may_use_metadata: false,
        dns_client: None,
        policy,
        accepts_ipv6: false,
        is_translated: false,
    })
}
