//! Nodes: join, come back, update, leave, remove.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use super::description::{HOSTNAME_MAX, check_description, cut_description};
use super::{find, quorum, validate};
use crate::id::NodeId;
use crate::label;
use crate::object::{ManagerStatus, Meta, Node, NodeDescription, NodeState, NodeStatus};
use crate::refusal::Refusal;
use crate::spec::{NodeSpec, Role};
use crate::store::{Expect, Key, Store, Transaction, Write};
use crate::time::Timestamp;

/// A node that joins.
#[derive(Debug, Clone, PartialEq)]
pub struct JoinNode {
    /// Identifier, the CN of its certificate.
    pub id: NodeId,
    /// Role and availability that it joins with.
    pub spec: NodeSpec,
    /// What it tells of itself.
    pub description: NodeDescription,
    /// Address it is reached at.
    pub addr: IpAddr,
    /// Address that its tunnels end at.
    pub data_path_addr: IpAddr,
    /// Its part in Raft, when it is a manager already.
    pub manager: Option<ManagerStatus>,
    /// SHA-256 of the root certificate (DER) that signed its own.
    pub issuer: [u8; 32],
}

/// Adds a node, not heard of yet. A node that is known already is left as it is: joining twice is no error.
pub fn join_node(store: &Store, request: JoinNode, now: Timestamp) -> Result<Transaction, Refusal> {
    find::cluster(store)?;
    if store.node(request.id).is_some() {
        return Ok(nothing(now));
    }
    check_addresses(store, request.id, request.addr, request.data_path_addr)?;
    let mut node = new_node(request)?;
    tell_apart(store, &mut node);
    Ok(Transaction { at: now, writes: vec![Write::create(node.into())] })
}

/// The other node that is called `hostname`. One that has left is called nothing.
pub(crate) fn namesake<'s>(store: &'s Store, id: NodeId, hostname: &str) -> Option<&'s Arc<Node>> {
    let is_called_so = |other: &&Arc<Node>| {
        other.id != id
            && other.status.state != NodeState::Disconnected
            && other.description.hostname.eq_ignore_ascii_case(hostname)
    };
    store.nodes().find(is_called_so)
}

/// Tasks and their secrets are placed by host names, and a machine says itself what it is called: one that joins with the
/// name of another gets a part of its id behind it, until the other is removed.
fn tell_apart(store: &Store, node: &mut Node) {
    let hostname = &mut node.description.hostname;
    if namesake(store, node.id, hostname).is_some() {
        let id = node.id.to_string();
        *hostname = format!("{}-{}", hostname.chars().take(HOSTNAME_MAX - 6).collect::<String>(), &id[..5]);
    }
}

/// A node that the store knows comes back with a new certificate: it keeps its labels and its availability,
/// and is from now on what the token makes it, a manager or a worker. `reachable` is as in [`update_node`].
pub fn rejoin_node(
    store: &Store,
    request: JoinNode,
    reachable: &BTreeSet<u64>,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let known = find::node(store, request.id)?;
    check_addresses(store, request.id, request.addr, request.data_path_addr)?;
    if request.spec.role == Role::Worker {
        quorum::check_demotion(store, known, reachable)?;
    }
    let mut back = new_node(request)?;
    tell_apart(store, &mut back);
    let mut node = Node::clone(known);
    node.spec.role = back.spec.role;
    (node.description, node.issuer) = (back.description, back.issuer);
    (node.status.addr, node.status.data_path_addr) = (back.status.addr, back.status.data_path_addr);
    if node.status.state == NodeState::Disconnected {
        (node.status.state, node.status.message) = (NodeState::Down, back.status.message);
    }
    Ok(changed(known, node, now))
}

/// Changes what the operator wants of a node: its name, labels, availability and role. Being a manager comes
/// and goes in steps after that ([`super::enter_raft`], [`crate::roles`]). `reachable` holds raft's numbers of
/// the managers that answer, the leader's own among them.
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
    validate::node(&spec)?;
    if spec.role == Role::Worker {
        quorum::check_demotion(store, known, reachable)?;
    }
    let mut node = Node::clone(known);
    node.spec = spec;
    Ok(Transaction { at: now, writes: vec![Write::update(node.into())] })
}

/// Forgets a node that is down; its tasks are replaced. With `force` also one that is not, and one that is a
/// manager: raft is told afterwards. What would leave no quorum is refused all the same.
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
    if !node.status.state.is_away() && !force {
        return Err(Refusal::NodeNotDown { node: id });
    }
    quorum::check_loss(store, node, reachable)?;
    let writes = vec![Write::Delete { key: Key::Node(id), expect: Expect::Version(node.meta.version) }];
    Ok(Transaction { at: now, writes })
}

/// A node says that it leaves: its tasks end and are replaced at once, and nobody waits for it. A manager is one
/// no more from here on, which is refused without `force` where the others could not go on without it.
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

/// A node has a new certificate, signed by the root with this SHA-256 (of its DER).
pub fn record_certificate(
    store: &Store,
    id: NodeId,
    issuer: [u8; 32],
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let known = find::node(store, id)?;
    Ok(changed(known, Node { issuer, ..Node::clone(known) }, now))
}

/// The addresses that a node may tell of itself, whenever it does: those of a host, and not those of another node that is
/// there.
pub(crate) fn check_addresses(
    store: &Store,
    id: NodeId,
    addr: IpAddr,
    data_path_addr: IpAddr,
) -> Result<(), Refusal> {
    check_host_addresses(addr, data_path_addr)?;
    let tunnels = data_path_addr.to_string();
    for other in store.nodes().filter(|node| node.id != id && !node.status.state.is_away()) {
        let taken = |what, address| {
            Refusal::invalid(what, format!("{address} is the address of node {} already", other.id))
        };
        let published_on =
            other.description.engine_labels.get(label::PUBLISHED_ON).map_or("", String::as_str);
        // What a node has had all along, no other takes from it by saying so.
        let is_new = store.node(id).is_none_or(|known| known.status.data_path_addr != data_path_addr);
        if other.status.data_path_addr == data_path_addr
            || (is_new && published_on.split(',').any(|it| it == tunnels))
        {
            return Err(taken("data path address", data_path_addr));
        }
        if other.status.addr == addr && !addr.is_loopback() {
            return Err(taken("advertise address", addr));
        }
    }
    Ok(())
}

fn check_host_addresses(addr: IpAddr, data_path_addr: IpAddr) -> Result<(), Refusal> {
    let fixed = |address: IpAddr| !address.is_unspecified() && !address.is_multicast();
    let is_everybodys = data_path_addr.is_loopback() || data_path_addr == IpAddr::V4(Ipv4Addr::BROADCAST);
    if !fixed(data_path_addr) || !data_path_addr.is_ipv4() || is_everybodys {
        return Err(Refusal::invalid(
            "data path address",
            format!("{data_path_addr} is not an IPv4 address of a node"),
        ));
    }
    if fixed(addr) {
        Ok(())
    } else {
        Err(Refusal::invalid("advertise address", format!("{addr} is not an address of a node")))
    }
}

/// From a node as it is known to one as it shall be. The same again is no change.
pub(super) fn changed(known: &Node, node: Node, now: Timestamp) -> Transaction {
    let change = Some(node).filter(|node| node != known);
    Transaction { at: now, writes: change.map(|node| Write::update(node.into())).into_iter().collect() }
}

fn nothing(now: Timestamp) -> Transaction {
    Transaction { at: now, writes: Vec::new() }
}

pub(super) fn new_node(request: JoinNode) -> Result<Node, Refusal> {
    let JoinNode { id, spec, mut description, addr, data_path_addr, manager, issuer } = request;
    validate::node(&spec)?;
    // Its session says what was left out.
    cut_description(&mut description);
    check_description(&description)?;
    check_host_addresses(addr, data_path_addr)?;
    let message = "not heard of yet".to_owned();
    let status = NodeStatus { state: NodeState::Unknown, message, addr, data_path_addr, replace_at: None };
    Ok(Node { id, meta: Meta::default(), spec, description, status, manager, issuer })
}
