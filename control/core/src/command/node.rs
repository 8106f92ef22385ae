//! Commands that add, update and remove nodes.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use mesh_model::encryption::is_assigned_number;
use mesh_model::id::NodeId;
use mesh_model::object::{ManagerStatus, Meta, Node, NodeDescription, NodeState, NodeStatus};
use mesh_model::spec::{NodeSpec, Role};
use mesh_model::time::Timestamp;
use mesh_model::version::ClusterVersion;

use super::description::{HOSTNAME_MAX, check_description, truncate_description};
use super::{find, quorum, tunnel, validate};
use crate::command::refusal::Refusal;
use crate::features::data::data_at_risk;
use crate::store::{Expect, Key, Store, Transaction, Write};

/// A node's request to join the cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct JoinNode {
    /// The node ID, which is the common name (CN) in its certificate.
    pub id: NodeId,
    /// The node's initial role and availability.
    pub spec: NodeSpec,
    /// The description that the node reports about itself.
    pub description: NodeDescription,
    /// The node's advertise address, used for management traffic.
    pub addr: IpAddr,
    /// The node's underlay address for overlay tunnels.
    pub data_path_addr: IpAddr,
    /// The source address of the request, as a manager saw it.
    pub source: Option<IpAddr>,
    /// The node's Raft membership, if it is already a Raft member.
    pub manager: Option<ManagerStatus>,
    /// SHA-256 of the DER-encoded root certificate that signed the node's certificate.
    pub issuer: [u8; 32],
}

/// Builds the transaction that adds a node in state `Unknown`. The transaction is empty if the node already exists.
///
/// Fails if the node's spec, description or addresses are invalid, if another node has one of the addresses, or if the
/// node does not support the cluster's version. A node that needs the tunnel can join only an encrypted cluster.
pub fn join_node(store: &Store, request: JoinNode, now: Timestamp) -> Result<Transaction, Refusal> {
    find::cluster(store)?;
    if store.node(request.id).is_some() {
        return Ok(empty_transaction(now));
    }
    request.description.versions.check(store.cluster_version())?;
    let source = request.source;
    let nat_addr = tunnel::nat_addr(source, &request.description, request.data_path_addr);
    let mut node = new_node(request, store.cluster_version())?;
    node.status.nat_addr = nat_addr;
    admit(store, &mut node, source)?;
    disambiguate_hostname(store, &mut node);
    let hold = crate::features::backups::restore::hold(store, &mut node);
    Ok(Transaction {
        at: now,
        writes: [Write::create(node.into())].into_iter().chain(hold).collect(),
    })
}

/// Returns a node other than `id` that has this host name, ignoring case. Nodes that have left the cluster are skipped.
pub(crate) fn other_node_with_hostname<'s>(
    store: &'s Store,
    id: NodeId,
    hostname: &str,
) -> Option<&'s Arc<Node>> {
    let has_same_hostname = |other: &&Arc<Node>| {
        other.id != id
            && other.status.state != NodeState::Disconnected
            && other.description.hostname.eq_ignore_ascii_case(hostname)
    };
    store.nodes().find(has_same_hostname)
}

/// Appends part of the node's ID to its host name if another node already has that name.
///
/// Nodes report their own host names, and placement constraints match on them. Without this, a node could claim another
/// node's name to receive its tasks and secrets.
pub(super) fn disambiguate_hostname(store: &Store, node: &mut Node) {
    let hostname = &mut node.description.hostname;
    if other_node_with_hostname(store, node.id, hostname).is_some() {
        let id = node.id.to_string();
        *hostname = format!(
            "{}-{}",
            hostname.chars().take(HOSTNAME_MAX - 6).collect::<String>(),
            &id[..5]
        );
    }
}

/// Builds the transaction for a known node that joins again with a new certificate.
///
/// The node keeps its labels and availability, and takes the role in the request. `reachable` contains the Raft IDs of
/// the reachable managers. Fails if the node is unknown, the request is invalid, or a demotion would remove the last
/// manager or lose the quorum.
pub fn rejoin_node(
    store: &Store,
    request: JoinNode,
    reachable: &BTreeSet<u64>,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let known = find::node(store, request.id)?;
    request.description.versions.check(store.cluster_version())?;
    if request.spec.role == Role::Worker {
        quorum::check_demotion(store, known, reachable)?;
    }
    let source = request.source;
    let mut rejoined = new_node(request, store.cluster_version())?;
    rejoined.status.assigned_number = known
        .status
        .assigned_number
        .filter(|_| store.encryption().encrypts());
    admit(store, &mut rejoined, source)?;
    disambiguate_hostname(store, &mut rejoined);
    let mut node = Node::clone(known);
    node.spec.role = rejoined.spec.role;
    node.status.assigned_number = rejoined.status.assigned_number;
    rejoined.description.volumes = node.description.volumes.take();
    (node.description, node.issuer) = (rejoined.description, rejoined.issuer);
    if node.status.data_path_addr != rejoined.status.data_path_addr {
        node.status.is_data_path_unproven = rejoined.status.is_data_path_unproven;
    }
    (node.status.addr, node.status.data_path_addr) = (rejoined.status.addr, rejoined.status.data_path_addr);
    if node.status.state == NodeState::Disconnected {
        (node.status.state, node.status.message) = (NodeState::Down, rejoined.status.message);
    }
    Ok(changed(known, node, now))
}

/// Builds the transaction that updates a node's name, labels, availability and role.
///
/// After a role change, the node joins or leaves the Raft group in a later step (see [`super::enter_raft`] and
/// [`crate::leader::roles`]). `reachable` contains the Raft IDs of the reachable managers, including the leader. Fails if
/// `version` is stale, the spec is invalid, or a demotion would remove the last manager or lose the quorum.
pub fn update_node(
    store: &Store,
    id: NodeId,
    version: u64,
    spec: NodeSpec,
    reachable: &BTreeSet<u64>,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let known = find::node(store, id)?;
    if !known.meta.is_current(version) {
        return Err(Refusal::OutOfSequence);
    }
    validate::node(&spec, store.cluster_version())?;
    if spec.role == Role::Worker {
        quorum::check_demotion(store, known, reachable)?;
    } else if known.spec.role == Role::Worker {
        tunnel::check_promotion(known)?;
    }
    let mut node = Node::clone(known);
    node.spec = spec;
    Ok(Transaction {
        at: now,
        writes: vec![Write::update(node.into())],
    })
}

/// Builds the transaction that removes a node. The leader then replaces the node's tasks and removes the node from
/// Raft.
///
/// Without `force`, the node must be `Down` or `Disconnected`, and must not be a Raft member or have the only
/// current copy of a volume that a service mounts. Even with `force`, removing a manager fails if the remaining managers would have no quorum.
pub fn remove_node(
    store: &Store,
    id: NodeId,
    force: bool,
    reachable: &BTreeSet<u64>,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let node = find::node(store, id)?;
    if node.manager.is_some() && !force {
        return Err(Refusal::NodeIsManager { node: id });
    }
    if !node.status.state.is_down_or_left() && !force {
        return Err(Refusal::NodeNotDown { node: id });
    }
    if !force && let volumes @ [_, ..] = &data_at_risk(store, id)[..] {
        return Err(Refusal::VolumesAtRisk {
            node: store.hostname(id),
            volumes: volumes.to_vec(),
        });
    }
    quorum::check_manager_removal(store, node, reachable)?;
    let writes = vec![Write::Delete {
        key: Key::Node(id),
        expect: Expect::Version(node.meta.version),
    }];
    Ok(Transaction { at: now, writes })
}

/// Builds the transaction for a node that leaves the cluster. The node becomes a `Disconnected` worker, and its tasks
/// are replaced immediately.
///
/// Without `force`, a manager cannot leave if it is the last manager or the remaining managers would have no quorum.
pub fn leave_cluster(
    store: &Store,
    id: NodeId,
    force: bool,
    reachable: &BTreeSet<u64>,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let known = find::node(store, id)?;
    if !force {
        quorum::check_demotion(store, known, reachable)?;
    }
    let mut node = Node::clone(known);
    (node.manager, node.spec.role) = (None, Role::Worker);
    node.status.state = NodeState::Disconnected;
    "the node left the cluster".clone_into(&mut node.status.message);
    Ok(changed(known, node, now))
}

/// Builds the transaction that records which root CA signed a node's new certificate. `issuer` is the SHA-256 of the
/// DER-encoded root certificate. Fails if the node does not exist.
pub fn record_certificate(
    store: &Store,
    id: NodeId,
    issuer: [u8; 32],
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let known = find::node(store, id)?;
    Ok(changed(
        known,
        Node {
            issuer,
            ..Node::clone(known)
        },
        now,
    ))
}

/// Checks the addresses and keys of a joining node, and assigns it a number if it needs one. Fails if the node needs a
/// number in a plaintext cluster, or has no number and another node's advertise address.
///
/// Nodes may share a loopback advertise address. The addresses of nodes that are down or have left count as free.
fn admit(store: &Store, node: &mut Node, source: Option<IpAddr>) -> Result<(), Refusal> {
    let (id, addr, data_path_addr) = (node.id, node.status.addr, node.status.data_path_addr);
    tunnel::reject_foreign_keys(store, node);
    let direct =
        tunnel::check_no_nat(store, node).and_then(|()| check_data_path_as_number(store, id, data_path_addr));
    // A machine that rejoins before its old node is down must wait, because a number would be permanent.
    let is_early = source == Some(data_path_addr)
        && other_live_nodes(store, id).any(|other| other.status.number() == data_path_addr);
    if is_early || !tunnel::assigns_numbers(store) {
        direct?;
    } else if direct.is_err() || tunnel::is_unproven_takeover(store, id, data_path_addr, source) {
        tunnel::assign_number(store, node);
    }
    if let Some(number) = node.status.assigned_number
        && tunnel::other_members(store, id).any(|other| other.status.addr == addr)
    {
        node.status.addr = number.into();
        return Ok(());
    }
    match other_live_nodes(store, id).find(|other| other.status.addr == addr && !addr.is_loopback()) {
        Some(other) => Err(taken("advertise address", addr, other)),
        None => Ok(()),
    }
}

fn other_live_nodes(store: &Store, id: NodeId) -> impl Iterator<Item = &Arc<Node>> {
    store
        .nodes()
        .filter(move |node| node.id != id && !node.status.state.is_down_or_left())
}

fn taken(what: &'static str, address: IpAddr, owner: &Node) -> Refusal {
    Refusal::invalid(
        what,
        format!(
            "{address} is the address of node {}; each node needs its own address",
            owner.id
        ),
    )
}

/// Fails if `data_path_addr` cannot be the number of node `id`, because it is an IPv6 address or another node uses it.
/// Nodes that are down or have left do not count.
pub(crate) fn check_data_path_as_number(
    store: &Store,
    id: NodeId,
    data_path_addr: IpAddr,
) -> Result<(), Refusal> {
    tunnel::check_ipv4(data_path_addr)?;
    for other in other_live_nodes(store, id) {
        let published_on = &other.description.engine.published_on;
        // Reject the data path address if another node has the same one. Also reject it if another node serves
        // published ports on that address, according to its description.
        //
        // Ignore the label if this node already has the address. Otherwise, a malicious node could lock this node out
        // by adding the address to its own label.
        let is_new = store
            .node(id)
            .is_none_or(|known| known.status.data_path_addr != data_path_addr);
        let is_claimed =
            other.status.data_path_addr == data_path_addr || published_on.contains(&data_path_addr);
        if other.status.number() == data_path_addr || (is_new && is_claimed) {
            return Err(taken("data path address", data_path_addr, other));
        }
    }
    Ok(())
}

/// Fails unless both addresses are unicast addresses, and other nodes can send overlay traffic to `data_path_addr`.
pub(crate) fn check_host_addresses(addr: IpAddr, data_path_addr: IpAddr) -> Result<(), Refusal> {
    let is_specific = |address: IpAddr| {
        !address.is_unspecified() && !address.is_multicast() && !is_assigned_number(address.to_canonical())
    };
    let is_loopback_or_broadcast =
        data_path_addr.is_loopback() || data_path_addr == IpAddr::V4(Ipv4Addr::BROADCAST);
    if !is_specific(data_path_addr)
        || data_path_addr != data_path_addr.to_canonical()
        || is_loopback_or_broadcast
    {
        return Err(Refusal::invalid(
            "data path address",
            format!("{data_path_addr} is not a unicast address that other nodes can reach"),
        ));
    }
    if is_specific(addr) {
        Ok(())
    } else {
        Err(Refusal::invalid(
            "advertise address",
            format!("{addr} is not a unicast address"),
        ))
    }
}

/// Returns a transaction that writes `node` to the store. The transaction is empty if `node` equals the stored version,
/// `known`.
pub(super) fn changed(known: &Node, node: Node, now: Timestamp) -> Transaction {
    let change = Some(node).filter(|node| node != known);
    Transaction {
        at: now,
        writes: change
            .map(|node| Write::update(node.into()))
            .into_iter()
            .collect(),
    }
}

fn empty_transaction(now: Timestamp) -> Transaction {
    Transaction {
        at: now,
        writes: Vec::new(),
    }
}

pub(super) fn new_node(request: JoinNode, version: ClusterVersion) -> Result<Node, Refusal> {
    let JoinNode {
        id,
        spec,
        mut description,
        addr,
        data_path_addr,
        manager,
        issuer,
        source: _,
    } = request;
    validate::node(&spec, version)?;
    // The leader stores a node's volumes and interface addresses only when a session reports them.
    description.volumes = None;
    description.addresses.clear();
    // Ignore the warning that `truncate_description` returns. The same warning is reported later, when the node opens
    // its session with the leader.
    truncate_description(&mut description);
    check_description(&description)?;
    check_host_addresses(addr, data_path_addr)?;
    let message = "waiting for the node to connect".to_owned();
    let status = NodeStatus {
        state: NodeState::Unknown,
        message,
        addr,
        data_path_addr,
        replace_at: None,
        is_data_path_unproven: true,
        assigned_number: None,
        nat_addr: None,
        silence: mesh_model::object::Silence::default(),
        awaits_adoption: false,
    };
    Ok(Node {
        id,
        meta: Meta::default(),
        spec,
        description,
        status,
        manager,
        issuer,
    })
}
