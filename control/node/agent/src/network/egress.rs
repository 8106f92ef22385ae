//! Outbound connectivity for tasks that are not attached to any overlay network. Each such task gets its own isolated,
//! node-local network, called an egress-only network. All these networks use the same addresses.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use mesh_dataplane::desired::{Endpoint, LOCAL_VNIS, LocalEndpoint, Location, Network, Vni};
use mesh_model::object::TaskEndpoint;

use crate::network::facts::LocalTask;

/// Subnet of the private network that provides outbound access for a task without overlay networks.
///
/// This subnet is a reserved part of 198.18.0.0/15. The source addresses of tasks' DNS queries come from another part
/// of 198.18.0.0/15.
const SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 30);
const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 0, 1));
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 0, 2));

/// Returns whether a task with these `endpoints` has started without overlay networks. It keeps its egress-only network
/// when it joins the ingress network, so that its open connections survive.
pub fn is_needed(endpoints: &[TaskEndpoint]) -> bool {
    endpoints.iter().all(|endpoint| endpoint.is_late)
}

/// Returns the private network that gives a task outbound access, or `None` if the task is attached to overlay
/// networks. The private network uses the full `path_mtu` as its MTU, because its traffic is not tunnelled.
pub fn network(task: &LocalTask, path_mtu: u16) -> Option<(Vni, Network)> {
    let (subnet, gateway) = (IpNet::V4(SUBNET), GATEWAY);
    let network = Network {
        name: String::new(),
        subnet,
        gateway,
        mtu: path_mtu,
        internal: false,
        ingress: false,
    };
    is_needed(&task.endpoints).then_some((vni(task.dns_client), network))
}

/// Returns the task's endpoint in the private network that gives it outbound access, or `None` if the task is attached
/// to overlay networks.
pub fn endpoint(task: &LocalTask) -> Option<(u32, Endpoint)> {
    let location = Location::Local(LocalEndpoint {
        netns: task.netns.clone(),
        ifname: "eth0".to_owned(),
        default_route: task.endpoints.is_empty(),
        replies: None,
        may_use_metadata: task.may_use_metadata,
        dns_client: Some(task.dns_client),
        policy: task.policy.clone(),
        accepts_ipv6: task.accepts_ipv6,
        is_translated: false,
    });
    let endpoint = task.endpoint(vni(task.dns_client), ADDRESS, location);
    is_needed(&task.endpoints).then_some((endpoint_id(task.dns_client), endpoint))
}

/// Returns the endpoint ID for a task without overlay networks. The ID is the integer value of `dns_client`, the
/// address that identifies the task to the DNS server. It cannot collide with the endpoint IDs that the managers
/// allocate, which count up from 1 and stay far lower.
pub fn endpoint_id(dns_client: Ipv4Addr) -> u32 {
    dns_client.into()
}

/// Derives a node-local VNI from `dns_client`, the address that identifies the task to the DNS server. Uses the low 17
/// bits of the address, which are unique on this node.
fn vni(dns_client: Ipv4Addr) -> Vni {
    LOCAL_VNIS + (u32::from(dns_client) & 0x1_ffff)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples;

    #[test]
    fn tasks_without_networks_get_isolated_egress_networks() {
        let first = LocalTask {
            endpoints: Vec::new(),
            ..samples::local()
        };
        let second = LocalTask {
            dns_client: Ipv4Addr::new(198, 19, 1, 2),
            ..first.clone()
        };
        let places = [&first, &second].map(|task| (network(task, 1500).unwrap(), endpoint(task).unwrap()));
        for ((vni, network), (_, endpoint)) in &places {
            assert_eq!((*vni, network.mtu, network.internal), (endpoint.vni, 1500, false));
            assert!(*vni >= LOCAL_VNIS && *vni < 2 * LOCAL_VNIS);
        }
        assert_ne!(places[0].0.0, places[1].0.0, "each task has its own VNI");
        assert_ne!(places[0].1.0, places[1].1.0);
    }

    #[test]
    fn egress_network_is_not_created_if_task_has_overlay_network() {
        assert_eq!(network(&samples::local(), 1500), None);
        assert_eq!(endpoint(&samples::local()), None);
    }
}
