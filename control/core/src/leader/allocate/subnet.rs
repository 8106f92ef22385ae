//! Allocation of subnets from the cluster's address pool, and of VNIs.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use mesh_model::object::{Node, NodeDescription, VNI_MAX, VNI_MIN, Vni};
use mesh_model::spec::ClusterSpec;

use crate::command::refusal::Refusal;
use crate::store::Store;

/// Minimum prefix length of the routes that subnet allocation considers. A new subnet should not overlap a route of any
/// node, but routes with a shorter prefix are ignored.
///
/// The largest private range is a /8 (RFC 1918). Shorter prefixes are default routes, or the pieces into which VPNs
/// split a default route.
const ROUTE_PREFIX_LEN_MIN: u8 = 8;

/// The part of a pool that is used first. Cloud networks, VPNs and Kubernetes usually take their ranges from below it.
/// The default pool remains 10.0.0.0/8, which Swarm's clients expect.
const RARELY_USED: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(10, 248, 0, 0), 13));

/// Assumed prefix length of the network around a node. A cloud network is usually a /16, and a node reaches the other
/// subnets of that network through its default route.
const SITE_PREFIX_LEN: u8 = 16;

/// Prefix length of the gateway's subnet. A routed task cannot reach outside hosts in it, so it is no larger than needed.
const GATEWAY_PREFIX_LEN: u8 = 18;

/// The ranges of RFC 1918. Many applications trust the forwarding headers of proxies in these ranges by default.
const PRIVATE: [Ipv4Net; 3] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16),
];

/// Returns the first subnet in the pool that overlaps neither `networks` nor the gateway's subnet, and that
/// [avoids the nodes](avoiding_nodes). Fails if the pool is full.
pub(crate) fn choose_subnet(
    spec: &ClusterSpec,
    networks: impl Iterator<Item = IpNet>,
    nodes: &[&Node],
) -> Result<IpNet, Refusal> {
    let used: Vec<_> = networks.chain(spec.labels.parsed().gateway.subnet).collect();
    let pools = spec.default_address_pool.iter();
    let pools: Vec<_> = pools
        .flat_map(|pool| {
            pool.contains(&RARELY_USED)
                .then_some(RARELY_USED)
                .into_iter()
                .chain([*pool])
        })
        .collect();
    avoiding_nodes(nodes, &used, |taken| {
        first_free_subnet(&pools, spec.subnet_prefix_len, taken).map(IpNet::V4)
    })
}

/// Returns the gateway's subnet for a new cluster: the last free subnet of the large private pools, or else of the
/// private ranges.
pub(crate) fn choose_gateway_subnet(
    spec: &ClusterSpec,
    ingress: IpNet,
    node: &Node,
) -> Result<IpNet, Refusal> {
    let private = PRIVATE.map(IpNet::V4);
    let pools = spec.default_address_pool.iter();
    let candidates: Vec<IpNet> = pools
        .filter(|pool| pool.prefix_len() <= 16 && private.iter().any(|it| it.contains(*pool)))
        .chain(&private)
        .filter_map(|pool| pool.subnets(GATEWAY_PREFIX_LEN).ok())
        .flat_map(|subnets| subnets.collect::<Vec<_>>().into_iter().rev())
        .collect();
    avoiding_nodes(&[node], &[ingress], |taken| {
        candidates
            .iter()
            .copied()
            .find(|subnet| !taken.iter().any(|it| overlap(it, subnet)))
    })
}

/// Calls `find` with the ranges that a new subnet should not overlap: `used`, the nodes' routes and addresses, and the
/// /16 around each address.
///
/// While `find` returns `None`, the largest of the nodes' ranges are dropped. A route to 10.0.0.0/8 therefore neither
/// blocks allocation nor exposes the node's own subnet. Fails if `used` leaves no subnet.
fn avoiding_nodes(
    nodes: &[&Node],
    used: &[IpNet],
    find: impl Fn(Vec<IpNet>) -> Option<IpNet>,
) -> Result<IpNet, Refusal> {
    let mut ranges = BTreeSet::new();
    for Node {
        description, status, ..
    } in nodes
    {
        ranges.extend(specific_routes(description).copied());
        let reported = description.addresses.iter().copied().filter(IpAddr::is_ipv4);
        for address in reported.chain([status.addr, status.data_path_addr]) {
            ranges.extend([
                address.into(),
                IpNet::new_assert(address, SITE_PREFIX_LEN).trunc(),
            ]);
        }
    }
    loop {
        if let Some(subnet) = find(ranges.iter().chain(used).copied().collect()) {
            return Ok(subnet);
        }
        let shortest = ranges
            .iter()
            .map(IpNet::prefix_len)
            .min()
            .ok_or(Refusal::PoolExhausted)?;
        ranges.retain(|range| range.prefix_len() > shortest);
    }
}

/// Returns the nodes that are not down and have not left. Only their routes and addresses restrict new subnets.
pub(crate) fn present_nodes(store: &Store) -> impl Iterator<Item = &Node> {
    store
        .nodes()
        .map(AsRef::<Node>::as_ref)
        .filter(|node| !node.status.state.is_down_or_left())
}

/// Fails if `subnet` contains a node's address, because tasks would then treat that address as part of the overlay.
pub(crate) fn check_excludes_node_addresses<'a>(
    mut nodes: impl Iterator<Item = &'a Node>,
    subnet: IpNet,
) -> Result<IpNet, Refusal> {
    let held = |node: &Node| {
        let addrs = [node.status.addr, node.status.data_path_addr];
        let addr = addrs.into_iter().find(|addr| subnet.contains(addr))?;
        Some(Refusal::SubnetOnNode {
            subnet,
            addr,
            hostname: node.description.hostname.clone(),
        })
    };
    nodes.find_map(held).map_or(Ok(subnet), Err)
}

/// Fails if the gateway's `subnet` contains the address of one of `nodes`, or overlaps a network.
pub(crate) fn check_gateway_overlaps<'a>(
    store: &Store,
    nodes: impl Iterator<Item = &'a Node>,
    subnet: IpNet,
) -> Result<(), Refusal> {
    let network = store.subnets().find(|taken| overlap(taken, &subnet));
    let conflict = match (check_excludes_node_addresses(nodes, subnet), network) {
        (Err(refusal), _) => refusal.to_string(),
        (Ok(_), Some(taken)) => format!("{subnet} overlaps the network {taken}"),
        (Ok(_), None) => return Ok(()),
    };
    let command = if store.cluster().is_some() {
        "update"
    } else {
        "init"
    };
    let reason =
        format!("{conflict}; choose an unused range with `meshctl swarm {command} --gateway-subnet CIDR`");
    Err(Refusal::invalid("gateway subnet", reason))
}

/// Returns the node's routes, excluding default routes and others with a prefix shorter than /8.
pub(crate) fn specific_routes(node: &NodeDescription) -> impl Iterator<Item = &IpNet> {
    node.routes
        .iter()
        .filter(|route| route.prefix_len() >= ROUTE_PREFIX_LEN_MIN)
}

/// Returns the next unused VNI. Fails if all VNIs have been allocated.
pub(crate) fn next_vni(store: &Store) -> Result<Vni, Refusal> {
    let next = Vni(store.cluster().map_or(0, |cluster| cluster.next_vni)).max(VNI_MIN);
    if next > VNI_MAX {
        Err(Refusal::IdsExhausted { what: "VNIs" })
    } else {
        Ok(next)
    }
}

/// Returns whether two subnets have an address in common.
pub(crate) fn overlap(a: &IpNet, b: &IpNet) -> bool {
    a.contains(b) || b.contains(a)
}

/// Returns the first subnet of length `prefix_len` that overlaps nothing in `taken`, searching `pools` in order.
pub(super) fn first_free_subnet(pools: &[IpNet], prefix_len: u8, taken: Vec<IpNet>) -> Option<Ipv4Net> {
    let mut taken: Vec<_> = taken
        .into_iter()
        .filter_map(|net| match net {
            IpNet::V4(net) => Some((
                u64::from(net.network().to_bits()),
                u64::from(net.broadcast().to_bits()),
            )),
            IpNet::V6(_) => None,
        })
        .collect();
    taken.sort_unstable();
    let size = 1_u64 << (32 - u32::from(prefix_len.min(32)));
    pools
        .iter()
        .filter(|pool| pool.prefix_len() <= prefix_len)
        .find_map(|pool| {
            let IpNet::V4(pool) = pool else { return None };
            let start = first_free_start(pool.network().to_bits().into(), size, &taken);
            let fits = start + size - 1 <= u64::from(pool.broadcast().to_bits());
            let network = u32::try_from(start).ok().filter(|_| fits)?;
            Ipv4Net::new(Ipv4Addr::from_bits(network), prefix_len).ok()
        })
}

/// Finds the first aligned block of `size` addresses that is free, searching upwards from `start`. Returns the block's
/// first address. `taken` lists the used addresses as sorted, inclusive ranges.
fn first_free_start(start: u64, size: u64, taken: &[(u64, u64)]) -> u64 {
    let mut at = start;
    for (low, high) in taken {
        if *low > at + size - 1 {
            break;
        }
        if *high >= at {
            at = (high + 1).next_multiple_of(size);
        }
    }
    at
}
