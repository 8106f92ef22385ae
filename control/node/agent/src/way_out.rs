//! The network of a task that is in none: a way out, and nobody else in it. Each such task has one of its own, on this
//! node alone, with the same addresses.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use mesh_dataplane::desired::{Endpoint, LOCAL_VNIS, LocalEndpoint, Location, Network, Vni};

use super::facts::LocalTask;

/// Of the range that tasks' questions for names come from, the part that is never given to one.
const SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 30);
const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 0, 1));
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 0, 2));

/// The task's network, unless it is in others. Nothing of it goes through a tunnel, so packets may be as large as the
/// uplinks take.
pub fn network(task: &LocalTask, path_mtu: u16) -> Option<(Vni, Network)> {
    let (subnet, gateway) = (IpNet::V4(SUBNET), GATEWAY);
    let network =
        Network { subnet, gateway, mtu: path_mtu, internal: false, ingress: false, encrypted: false };
    task.endpoints.is_empty().then_some((vni(task.dns_client), network))
}

/// Its place there.
pub fn endpoint(task: &LocalTask) -> Option<(u32, Endpoint)> {
    let location = Location::Local(LocalEndpoint {
        netns: task.netns.clone(),
        ifname: "eth0".to_owned(),
        default_route: true,
        dns_client: Some(task.dns_client),
        joins_sockets: false,
    });
    let endpoint = Endpoint { vni: vni(task.dns_client), address: ADDRESS, location, weight: 1 };
    task.endpoints.is_empty().then_some((endpoint_id(task.dns_client), endpoint))
}

/// The id of that place. Those that the managers give count up from 1 and do not come this far.
pub fn endpoint_id(dns_client: Ipv4Addr) -> u32 {
    dns_client.into()
}

/// The low half of the address that the task's questions come from, of which no other task here has the same.
fn vni(dns_client: Ipv4Addr) -> Vni {
    LOCAL_VNIS + (u32::from(dns_client) & 0x1_ffff)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples;

    #[test]
    fn a_task_without_networks_is_alone_with_a_way_out() {
        let first = LocalTask { endpoints: Vec::new(), ..samples::local() };
        let second = LocalTask { dns_client: Ipv4Addr::new(198, 19, 1, 2), ..first.clone() };
        let places = [&first, &second].map(|task| (network(task, 1500).unwrap(), endpoint(task).unwrap()));
        for ((vni, network), (_, endpoint)) in &places {
            assert_eq!((*vni, network.mtu, network.internal), (endpoint.vni, 1500, false));
            assert!(*vni >= LOCAL_VNIS && *vni < 2 * LOCAL_VNIS);
        }
        assert_ne!(places[0].0.0, places[1].0.0, "they do not meet");
        assert_ne!(places[0].1.0, places[1].1.0);
    }

    #[test]
    fn a_task_in_a_network_has_no_other() {
        assert_eq!(network(&samples::local(), 1500), None);
        assert_eq!(endpoint(&samples::local()), None);
    }
}
