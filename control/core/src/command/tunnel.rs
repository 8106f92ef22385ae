//! The rules for a node's identity in the tunnel, which consists of its number and its public keys.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use mesh_model::encryption::{NUMBER_PREFIX, Reason, Stage};
use mesh_model::id::NodeId;
use mesh_model::object::{Node, NodeDescription, NodeState};

use crate::command::refusal::Refusal;
use crate::features::encryption::wants_encryption;
use crate::store::Store;

/// Number of leading Base64 characters by which public keys are compared. The rest can differ between two spellings of
/// one key, because X25519 ignores a bit of the last byte (RFC 7748 section 5).
const KEY_PREFIX_CHARS: usize = 40;

/// Returns whether the cluster admits nodes that are reachable only through the tunnel.
pub(crate) fn assigns_numbers(store: &Store) -> bool {
    store.encryption() == Stage::On && wants_encryption(store)
}

/// Gives `node` a free number, unless it has one. The search starts at a value derived from the node's ID, so that a
/// new node is unlikely to inherit the flows of a removed one.
pub(crate) fn assign_number(store: &Store, node: &mut Node) {
    node.status.assigned_number = node.status.assigned_number.or_else(|| {
        let taken: BTreeSet<_> = store
            .nodes()
            .filter_map(|other| other.status.assigned_number)
            .collect();
        let mut numbers = (0..1 << 24).map(|offset| {
            let [.., high, middle, low] = node.id.bits().wrapping_add(offset).to_be_bytes();
            Ipv4Addr::new(NUMBER_PREFIX, high, middle, low)
        });
        numbers.find(|number| !taken.contains(number))
    });
}

/// Assigns a number to the first manager of a new or restored cluster if its data path address is an IPv6 address.
/// Fails if the manager needs a number and the cluster is not encrypted.
pub(super) fn number_first_manager(store: &Store, node: &mut Node, stage: Stage) -> Result<(), Refusal> {
    let IpAddr::V6(address) = node.status.data_path_addr else {
        return Ok(());
    };
    if stage != Stage::On {
        let reason = format!("{address} is an IPv6 address, but encryption is off; use an IPv4 address");
        return Err(Refusal::invalid("data path address", reason));
    }
    assign_number(store, node);
    Ok(())
}

/// Returns `source`, the address from which a node has connected, if NAT has translated it. Returns `None` if the node
/// has not reported its interface addresses.
pub(crate) fn nat_addr(
    source: Option<IpAddr>,
    description: &NodeDescription,
    data_path_addr: IpAddr,
) -> Option<IpAddr> {
    let own = &description.addresses;
    let address = source.filter(IpAddr::is_ipv4)?;
    let is_own = address.is_loopback() || address == data_path_addr || own.contains(&address);
    source.filter(|_| own.iter().any(IpAddr::is_ipv4) && !is_own)
}

/// Fails if VXLAN cannot use `data_path_addr`, because it is an IPv6 address.
pub(crate) fn check_ipv4(data_path_addr: IpAddr) -> Result<(), Refusal> {
    let reason = Reason::Ipv6(data_path_addr);
    if data_path_addr.is_ipv4() {
        Ok(())
    } else {
        Err(Refusal::EncryptionRequired { reason })
    }
}

/// Fails if NAT separates the node's data path from the cluster.
///
/// A node that shares a data path subnet with a manager passes, because only its management traffic crosses the NAT or
/// a proxy.
pub(crate) fn check_no_nat(store: &Store, node: &Node) -> Result<(), Refusal> {
    let Some(nat_addr) = node.status.nat_addr else {
        return Ok(());
    };
    let has_route = |from: &Node, to: &Node| {
        from.description
            .routes
            .iter()
            .any(|route| route.contains(&to.status.number()))
    };
    if store
        .nodes()
        .any(|other| other.manager.is_some() && has_route(node, other) && has_route(other, node))
    {
        return Ok(());
    }
    Err(Refusal::EncryptionRequired {
        reason: Reason::Nat(nat_addr),
    })
}

/// Returns whether node `id` newly claims `address`, which is another member's number, without connecting from it.
pub(crate) fn is_unproven_takeover(
    store: &Store,
    id: NodeId,
    address: IpAddr,
    source: Option<IpAddr>,
) -> bool {
    source != Some(address)
        && store
            .node(id)
            .is_none_or(|known| known.status.data_path_addr != address)
        && other_members(store, id).any(|other| other.status.number() == address)
}

/// Fails if `node` advertises an address behind NAT, at which other managers cannot reach it.
pub(super) fn check_promotion(node: &Node) -> Result<(), Refusal> {
    let status = &node.status;
    let is_hidden = status.addr.is_ipv4() && [status.data_path_addr, status.number()].contains(&status.addr);
    match status
        .nat_addr
        .filter(|_| is_hidden && status.assigned_number.is_some())
    {
        Some(nat_addr) => Err(Refusal::ManagerBehindNat {
            node: node.description.hostname.clone(),
            nat_addr,
        }),
        None => Ok(()),
    }
}

/// Restores the stored public keys of `node` if it reports a key of another node, and returns that other node.
///
/// A node that reports no keys also keeps its stored keys, so that no other node can claim them during a restart.
pub(crate) fn reject_foreign_keys<'s>(store: &'s Store, node: &mut Node) -> Option<&'s Node> {
    fn keys(node: &Node) -> &[String] {
        &node.description.engine.public_keys
    }
    fn prefix(key: &str) -> &str {
        key.get(..KEY_PREFIX_CHARS).unwrap_or(key)
    }
    let stored = store.node(node.id).map_or(&[][..], |known| keys(known));
    if keys(node) == stored {
        return None;
    }
    let new: BTreeSet<_> = keys(node)
        .iter()
        .filter(|key| !stored.contains(key))
        .map(|key| prefix(key))
        .collect();
    let owner =
        other_members(store, node.id).find(|other| keys(other).iter().any(|key| new.contains(prefix(key))));
    if owner.is_some() || keys(node).is_empty() {
        node.description.engine.public_keys = stored.to_vec();
    }
    owner
}

/// Returns the nodes other than `id` that have not left the cluster.
pub(super) fn other_members(store: &Store, id: NodeId) -> impl Iterator<Item = &Node> {
    store
        .nodes()
        .map(|node| &**node)
        .filter(move |node| node.id != id && node.status.state != NodeState::Disconnected)
}
