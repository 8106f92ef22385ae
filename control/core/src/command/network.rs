//! Commands that create, change and remove networks.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use mesh_model::id::{Entropy, NetworkId};
use mesh_model::name::Name;
use mesh_model::object::{Meta, Network, Node, ObjectKind, VNI_MIN, Vni};
use mesh_model::spec::{ClusterSpec, IpRange, Labels, NetworkSpec};
use mesh_model::time::Timestamp;

use super::{find, validate};
use crate::command::refusal::Refusal;
use crate::leader::allocate::{self, check_excludes_node_addresses, present_nodes};
use crate::store::{Expect, Key, LookupError, Store, Transaction, Write};

/// Range of valid MTUs, in bytes. The minimum is the datagram size that every IPv4 host must accept (RFC 791). The
/// maximum is the size of the largest IPv4 packet.
const MTU_RANGE: std::ops::RangeInclusive<u16> = 576..=u16::MAX;

/// Name of the ingress network that is created with the cluster.
const INGRESS_NAME: &str = "ingress";

/// Builds the transaction that creates a network and allocates its subnet, gateway and VNI.
///
/// Fails if the spec is invalid, the name is in use, a second ingress network is requested, the subnet contains a
/// node's address, or no subnet or VNI is available.
pub fn create_network(
    store: &Store,
    spec: NetworkSpec,
    now: Timestamp,
    entropy: &mut dyn Entropy,
) -> Result<(NetworkId, Transaction), Refusal> {
    let cluster = find::cluster(store)?;
    check(&spec)?;
    validate::declared(&spec.labels, cluster.version)?;
    if store.network_by_name(spec.name.as_str()).is_some() {
        return Err(Refusal::NameTaken {
            kind: ObjectKind::Network,
            name: spec.name.to_string(),
        });
    }
    if let Some(present) = store.ingress_network().filter(|_| spec.ingress) {
        return Err(Refusal::IngressPresent {
            name: present.spec.name.to_string(),
        });
    }
    let subnet = if let Some(subnet) = spec.subnet {
        check_excludes_node_addresses(present_nodes(store), subnet)?
    } else {
        let nodes: Vec<_> = present_nodes(store).collect();
        allocate::choose_subnet(&cluster.spec, store.subnets(), &nodes)?
    };
    let network = new_network(spec, subnet, allocate::next_vni(store)?, entropy)?;
    let id = network.id;
    Ok((
        id,
        Transaction {
            at: now,
            writes: vec![Write::create(network.into())],
        },
    ))
}

/// Builds the transaction that sets whether standalone containers may join `network`. Containers that have already
/// joined stay. Fails for the ingress network.
pub fn set_attachable(network: &Network, attachable: bool, now: Timestamp) -> Result<Transaction, Refusal> {
    if network.spec.ingress {
        return Err(Refusal::invalid(
            "attachable",
            "the ingress network cannot be changed",
        ));
    }
    let mut network = network.clone();
    network.spec.attachable = attachable;
    Ok(Transaction {
        at: now,
        writes: vec![Write::update(network.into())],
    })
}

/// Returns a warning for the user if the network's subnet overlaps a route of a node.
///
/// The node itself can still reach the overlapping addresses, but tasks in the network cannot.
pub fn subnet_warning(store: &Store, id: NetworkId) -> Option<String> {
    let subnet = store.network(id)?.subnet;
    present_nodes(store).find_map(|node| {
        let route =
            allocate::specific_routes(&node.description).find(|route| allocate::overlap(route, &subnet))?;
        let hostname = &node.description.hostname;
        Some(format!(
            "subnet {subnet} overlaps the route to {route} on node {hostname}: tasks in this network \
             cannot reach hosts in the overlapping range"
        ))
    })
}

/// Fails unless `subnet` can become the gateway's subnet. It must be valid for a network and overlap no network, and the
/// cluster must never have had a route.
pub(super) fn check_gateway_subnet<'a>(
    store: &Store,
    nodes: impl Iterator<Item = &'a Node>,
    subnet: IpNet,
) -> Result<(), Refusal> {
    if store.gateway_network().is_some() || store.has_gateway() {
        return Err(Refusal::invalid(
            "gateway subnet",
            "can only be changed before the cluster's first route",
        ));
    }
    check_subnet(&subnet)?;
    allocate::check_gateway_overlaps(store, nodes, subnet)
}

/// Builds the transaction that removes a network. Fails if a service uses the network, or if a task in the network
/// should still be running.
///
/// Tasks that are shutting down may still have addresses in the network. The network is then only marked as removed.
/// The leader deletes the network after the last of these tasks has ended (`leader/removed_networks.rs`).
pub fn remove_network(store: &Store, id: NetworkId, now: Timestamp) -> Result<Transaction, Refusal> {
    let missing = || LookupError::NotFound {
        kind: ObjectKind::Network,
        text: id.to_string(),
    };
    let network = store
        .network(id)
        .filter(|network| network.is_visible())
        .ok_or_else(missing)?;
    let in_use = |user| Refusal::NetworkInUse {
        network: network.spec.name.to_string(),
        user,
    };
    if let Some(service) = store.network_services(id).next() {
        return Err(in_use(format!("service {}", service.spec.name)));
    }
    let mut tasks = store.network_tasks(id).peekable();
    let is_empty = tasks.peek().is_none();
    if let Some(task) = tasks.find(|task| task.should_run() && store.service(task.service).is_some()) {
        return Err(in_use(format!("task {}", task.name())));
    }
    let write = if is_empty {
        Write::Delete {
            key: Key::Network(id),
            expect: Expect::Version(network.meta.version),
        }
    } else {
        Write::update(
            Network {
                is_removed: true,
                ..Network::clone(network)
            }
            .into(),
        )
    };
    Ok(Transaction {
        at: now,
        writes: vec![write],
    })
}

/// Builds the ingress network of a new cluster. Fails if the address pool has no free subnet.
pub(super) fn ingress(
    cluster: &ClusterSpec,
    node: &Node,
    entropy: &mut dyn Entropy,
) -> Result<Network, Refusal> {
    let name = Name::from_str(INGRESS_NAME).map_err(|error| Refusal::invalid("name", error.to_string()))?;
    let spec = NetworkSpec {
        name,
        labels: [].into(),
        subnet: None,
        gateway: None,
        internal: false,
        attachable: false,
        ingress: true,
        mtu: None,
        ip_range: None,
        other_options: Labels::new(),
    };
    let subnet = allocate::choose_subnet(cluster, std::iter::empty(), &[node])?;
    new_network(spec, subnet, VNI_MIN, entropy)
}

fn new_network(
    spec: NetworkSpec,
    subnet: IpNet,
    vni: Vni,
    entropy: &mut dyn Entropy,
) -> Result<Network, Refusal> {
    let first = subnet
        .hosts()
        .next()
        .ok_or_else(|| Refusal::invalid("subnet", "has no addresses"))?;
    let gateway = spec.gateway.unwrap_or(first);
    Ok(Network {
        id: NetworkId::new(entropy),
        meta: Meta::default(),
        spec,
        vni,
        subnet,
        gateway,
        is_removed: false,
        gateways: [].into(),
    })
}

fn check(spec: &NetworkSpec) -> Result<(), Refusal> {
    validate::labels(&spec.labels, "labels")?;
    validate::labels(&spec.other_options, "options")?;
    if let Some(IpRange { cidr }) = spec.ip_range
        && !spec.subnet.is_some_and(|subnet| subnet.contains(&cidr))
    {
        return Err(Refusal::invalid(
            "IP range",
            format!("{cidr} is not inside the network's --subnet"),
        ));
    }
    if let Some(mtu) = spec.mtu.filter(|mtu| !MTU_RANGE.contains(mtu)) {
        return Err(Refusal::invalid(
            "mtu",
            format!("{mtu} is not between 576 and 65535"),
        ));
    }
    match (spec.subnet, spec.gateway) {
        (Some(subnet), gateway) => {
            check_subnet(&subnet)?;
            gateway.map_or(Ok(()), |gateway| check_gateway(&subnet, gateway))
        }
        (None, Some(_)) => Err(Refusal::invalid(
            "gateway",
            "a gateway requires an explicit subnet",
        )),
        (None, None) => Ok(()),
    }
}

fn check_subnet(subnet: &IpNet) -> Result<(), Refusal> {
    let wrong = |reason: &str| Err(Refusal::invalid("subnet", format!("{subnet} {reason}")));
    let address = match subnet {
        IpNet::V4(subnet) => subnet.network(),
        IpNet::V6(_) => return wrong("is an IPv6 subnet; only IPv4 is supported"),
    };
    if !validate::SUBNET_PREFIXES.contains(&subnet.prefix_len()) {
        return wrong("must have a prefix length from /8 to /29");
    }
    if subnet.trunc() != *subnet {
        return wrong(&format!("has host bits set; did you mean {}?", subnet.trunc()));
    }
    if address.is_loopback()
        || address.is_multicast()
        || address.is_unspecified()
        || address.octets()[0] >= 240
    {
        return wrong("is not a usable unicast range");
    }
    // Reject a subnet that overlaps one of the dataplane's reserved ranges. 169.254.0.0/16 contains the DNS server's
    // address. DNS queries from tasks get their source addresses from 198.18.0.0/15.
    let reserved = [
        IpNet::from_str("169.254.0.0/16"),
        IpNet::from_str("198.18.0.0/15"),
    ];
    match reserved
        .iter()
        .flatten()
        .find(|range| allocate::overlap(range, subnet))
    {
        Some(range) => wrong(&format!("overlaps {range}, which is reserved for internal use")),
        None => Ok(()),
    }
}

fn check_gateway(subnet: &IpNet, gateway: IpAddr) -> Result<(), Refusal> {
    let inside = subnet.contains(&gateway) && gateway != subnet.network() && gateway != subnet.broadcast();
    if inside {
        Ok(())
    } else {
        Err(Refusal::invalid(
            "gateway",
            format!("{gateway} is not a host address in {subnet}"),
        ))
    }
}
