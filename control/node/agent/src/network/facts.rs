//! Facts that the agent observes locally instead of receiving them from a manager.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use mesh_dataplane::desired::{Endpoint, Location, Vni};
use mesh_dataplane::{Reachability, Withdrawal, Withdrawals};
use mesh_model::assignment::AssignmentSet;
use mesh_model::encryption::is_assigned_number;
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::object::TaskEndpoint;
use mesh_model::spec::DnsConfig;
use mesh_policy::Policy;
use minicbor::{Decode, Encode};

use crate::host::resolver_config::ResolverConfig;

/// The identity and network configuration of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFacts {
    pub id: NodeId,
    pub hostname: String,
    /// Address of this node's overlay tunnel endpoint.
    pub data_path_addr: IpAddr,
    /// Names of the interfaces through which clients and other nodes are reached.
    pub uplinks: Vec<String>,
    /// MTU of the underlay network, in bytes. It is the smallest MTU among the node's physical uplinks and the uplink
    /// that has `data_path_addr`.
    pub path_mtu: u16,
    /// The node's own DNS resolver configuration.
    pub resolver: ResolverConfig,
    /// The resolved addresses through which this node joined the cluster, at most 8. They may be the only addresses at
    /// which the node reaches a manager.
    pub manager_addresses: BTreeSet<IpAddr>,
}

impl NodeFacts {
    /// Returns the number that the managers have assigned to this node, if its address cannot identify it.
    pub(crate) fn assigned_number(&self, set: &AssignmentSet) -> Option<IpAddr> {
        set.peers
            .get(&self.id)
            .map(|own| own.address)
            .filter(|number| is_assigned_number(*number))
    }

    /// Returns the value by which other nodes identify this node.
    pub(crate) fn number(&self, set: &AssignmentSet) -> IpAddr {
        self.assigned_number(set).unwrap_or(self.data_path_addr)
    }

    /// Returns the address at which this node's tasks, which have only IPv4, reach the node.
    pub(crate) fn host_address(&self, set: &AssignmentSet) -> IpAddr {
        if self.data_path_addr.is_ipv4() {
            self.data_path_addr
        } else {
            self.number(set)
        }
    }
}

/// A task that is attached to this node's network.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the flags are independent properties of the task"
)]
pub struct LocalTask {
    /// Path of the task's network namespace.
    pub netns: PathBuf,
    /// Source address of the task's DNS queries.
    pub dns_client: Ipv4Addr,
    /// DNS settings from the task's spec.
    pub dns: DnsConfig,
    /// The task's endpoints outside the gateway network, in interface order.
    pub endpoints: Vec<TaskEndpoint>,
    /// The task's endpoint in the gateway network, and the policy that admits the gateways to it.
    pub routed: Option<(TaskEndpoint, Policy)>,
    /// Whether the task accepts new flows: it is not draining, its process has not ended, and its health check, if any,
    /// passes.
    pub serving: bool,
    /// Whether only its health check keeps the task from serving, and the check can still pass.
    pub is_failing: bool,
    /// Whether the task's process has ended.
    pub has_ended: bool,
    /// Name of the task's service, or `None` for a standalone container that the managers attached to a network. A task
    /// that the node runs without the managers has the placeholder name `run`.
    pub service: Option<String>,
    /// Network policy of the task's service, if it has one.
    pub policy: Option<Policy>,
    /// Name of the task.
    pub name: String,
    /// The service's spec version when the task was created.
    pub spec_version: u64,
    /// Whether the sysctls in the task's spec leave IPv6 enabled.
    pub accepts_ipv6: bool,
    /// Whether the task receives the packets of IPv6 clients as IPv4.
    pub is_translated: bool,
    /// The name of the task's stack, or empty.
    pub stack: String,
    /// The lowest and the highest of the task's UDP ports that are published.
    pub udp_ports: Option<(u16, u16)>,
    /// See [`CLOUD_METADATA`](mesh_model::label::CLOUD_METADATA).
    pub may_use_metadata: bool,
}

impl LocalTask {
    /// Returns the dataplane's description of one of the task's endpoints.
    pub(crate) fn endpoint(&self, vni: Vni, address: IpAddr, location: Location) -> Endpoint {
        let (service, version, task) = (self.service.clone(), self.spec_version, self.name.clone());
        Endpoint {
            vni,
            address,
            location,
            weight: 1,
            service,
            version,
            task,
            encrypted: false,
        }
    }
}

/// One of the two tunnels to the peer with the given number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tunnel {
    Vxlan(IpAddr),
    Encrypted(IpAddr),
}

/// The state that the agent observes on this node. The agent combines it with the managers' assignments to compute the
/// desired network configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalFacts {
    pub node: NodeFacts,
    /// Tasks that are attached to this node's network.
    pub tasks: BTreeMap<TaskId, LocalTask>,
    /// Reachability of other nodes, according to this node's probes.
    pub peers: BTreeMap<NodeId, Reachability>,
    /// The tunnels that do not work.
    pub dead_tunnels: BTreeSet<Tunnel>,
    pub holds: Holds,
    /// The tasks that other nodes have withdrawn.
    pub withdrawn: WithdrawnTasks,
    /// The endpoints that this node withdraws.
    pub own_withdrawals: Withdrawals,
}

/// The reason for which each task was withdrawn by its node.
pub type WithdrawnTasks = BTreeMap<(ServiceId, TaskId), Withdrawal>;

/// The start of each hold, in `CLOCK_MONOTONIC` nanoseconds. An expired hold stays, so that it does not begin again.
pub type Holds = BTreeMap<(ServiceId, HoldScope), u64>;

/// The tasks that can end a hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum HoldScope {
    #[n(0)]
    Cluster,
    /// Only this node's tasks, which serve its host-mode ports.
    #[n(1)]
    Node,
}

/// First address of 198.18.0.0/15 (RFC 2544), the range for the source addresses of the tasks' DNS queries.
const CLIENTS: u32 = 0xc612_0000;

/// Number of addresses in 198.18.0.0/15. Tasks use this range for the source addresses of their DNS queries. The first
/// 256 addresses and the last address are reserved for the dataplane.
const CLIENT_COUNT: u32 = 1 << 17;

/// Returns the next free address after `last` for a task to use as the source of its DNS queries. Wraps around at the
/// end of the range. Returns `None` if all addresses are in use.
pub fn next_dns_client(used: &BTreeSet<Ipv4Addr>, last: Option<Ipv4Addr>) -> Option<Ipv4Addr> {
    let first = 256;
    let count = CLIENT_COUNT - first - 1;
    let begin = last.map_or(0, |last| {
        u32::from(last).wrapping_sub(CLIENTS + first).wrapping_add(1) % count
    });
    (0..count)
        .map(|offset| Ipv4Addr::from(CLIENTS + first + (begin + offset) % count))
        .find(|address| !used.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_client_addresses_are_unique_and_not_reused_immediately() {
        let mut used = BTreeSet::new();
        let mut last = None;
        for _ in 0..300 {
            let next = next_dns_client(&used, last).unwrap();
            assert!(used.insert(next));
            assert!(next.octets()[0] == 198 && next.octets()[1] & 0xfe == 18);
            last = Some(next);
        }
        let freed = Ipv4Addr::new(198, 18, 1, 0);
        assert!(used.remove(&freed));
        assert_ne!(next_dns_client(&used, last), Some(freed));
        let highest = Ipv4Addr::new(198, 19, 255, 254);
        assert_eq!(next_dns_client(&used, Some(highest)), Some(freed));
    }

    #[test]
    fn allocation_of_dns_client_address_fails_when_pool_is_exhausted() {
        let used: BTreeSet<Ipv4Addr> = (0..CLIENT_COUNT).map(|n| Ipv4Addr::from(CLIENTS + n)).collect();
        assert_eq!(next_dns_client(&used, None), None);
    }
}
