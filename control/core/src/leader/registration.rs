//! Validates the description and addresses that a node reports when it opens a session.
//!
//! Placement constraints match on hostnames and advertise addresses, so a node that claimed another node's identity
//! could obtain that node's tasks and secrets. A hostname or advertise address that belongs to another node is
//! therefore ignored, even if the owner is down. The reporting node keeps its previous hostname or address until the
//! owner releases the requested value.

use std::net::IpAddr;

use mesh_model::object::{Node, NodeDescription, VolumeReport};

use super::event::Source;
use crate::command::refusal::Refusal;
use crate::command::{
    check_data_path_as_number, check_description, check_host_addresses, other_node_with_hostname,
    truncate_description, tunnel,
};
use crate::store::Store;

/// The description and addresses that a node reports when it opens a session.
#[derive(Debug, Clone)]
pub(super) struct Registration {
    description: NodeDescription,
    /// The volume report to store, which is `Some(None)` if the node has no volumes. `None` keeps the stored report.
    #[expect(clippy::option_option, reason = "the inner value is the stored field")]
    volumes: Option<Option<VolumeReport>>,
    addr: IpAddr,
    pub(super) data_path_addr: IpAddr,
    /// The address from which the node has connected, if it proves that the node receives traffic there.
    source: Option<IpAddr>,
    /// The address from which the node has connected, if NAT has translated it.
    nat_addr: Option<IpAddr>,
    /// A warning that the node's description was truncated, or `None` if it was not. The warning goes into the node's
    /// status message.
    truncation_warning: Option<String>,
}

impl Registration {
    /// Creates a registration from the description and addresses that a node reported. Truncates `description` to its
    /// size limits, and fails if the truncated description is invalid. Also fails if the node does not support the
    /// cluster's version.
    pub(super) fn new(
        store: &Store,
        mut description: NodeDescription,
        addr: IpAddr,
        data_path_addr: IpAddr,
        source: Option<Source>,
    ) -> Result<Self, Refusal> {
        let nat_addr = tunnel::nat_addr(source.map(|it| it.addr), &description, data_path_addr);
        let source = source.filter(|it| it.is_direct).map(|it| it.addr);
        let volumes = description.volumes.take().map(VolumeReport::sanitized);
        let truncation_warning = truncate_description(&mut description);
        check_description(&description)?;
        description.versions.check(store.cluster_version())?;
        Ok(Self {
            description,
            volumes,
            addr,
            data_path_addr,
            source,
            nat_addr,
            truncation_warning,
        })
    }

    /// Copies the reported description and addresses into `node`, except for values that are invalid or belong to
    /// another node. Returns a warning for each value that was rejected or truncated.
    pub(super) fn apply(&self, store: &Store, node: &mut Node) -> Vec<String> {
        let mut warnings = Vec::new();
        let NodeDescription {
            hostname: last,
            volumes,
            addresses,
            ..
        } = std::mem::replace(&mut node.description, self.description.clone());
        node.description.volumes = self.volumes.clone().unwrap_or(volumes);
        if node.description.addresses.is_empty() {
            // An agent reports no addresses if it has failed to list them.
            node.description.addresses = addresses;
        }
        self.apply_number(store, node);
        warnings.extend(self.apply_addresses(store, node));
        node.status.is_data_path_unproven = self.source != Some(node.status.data_path_addr);
        let key_owner = tunnel::reject_foreign_keys(store, node);
        warnings.extend(key_owner.map(|owner| conflict_warning("the tunnel's", "public key", owner)));
        let reported = &self.description.hostname;
        if !last.eq_ignore_ascii_case(reported)
            && let Some(other) = other_node_with_hostname(store, node.id, reported)
        {
            warnings.push(conflict_warning("host name", reported, other));
            node.description.hostname = last;
        }
        warnings.extend(self.truncation_warning.clone());
        warnings
    }

    /// Returns the reason why other nodes cannot send overlay traffic to `node`: the node has lost its data path
    /// address, or has moved to an address that is invalid or belongs to another node. Returns `None` otherwise.
    pub(super) fn data_path_problem(&self, store: &Store, node: &Node) -> Option<String> {
        let (known, reported) = (node.status.data_path_addr, self.data_path_addr);
        if reported == known {
            return None;
        }
        if reported.is_unspecified() {
            return Some(format!(
                "no working interface of the node has its data path address {known}; restore the address, or \
                 restart meshd with a new --advertise-addr or --data-path-addr"
            ));
        }
        let can_have_number = node.status.assigned_number.is_some() || tunnel::assigns_numbers(store);
        let checked = check_host_addresses(known, reported).and_then(|()| {
            if can_have_number {
                Ok(())
            } else {
                check_data_path_as_number(store, node.id, reported)
            }
        });
        checked
            .err()
            .map(|refusal| format!("{refusal}; keeping the node's previous addresses"))
    }

    /// Records whether `node` is behind NAT, and assigns it a number if its data path address cannot serve as one.
    fn apply_number(&self, store: &Store, node: &mut Node) {
        let reported = self.data_path_addr;
        if check_host_addresses(self.addr, reported).is_err() {
            return;
        }
        if !self.description.addresses.is_empty() {
            node.status.nat_addr = self.nat_addr;
        }
        let has_moved = reported != node.status.data_path_addr;
        if tunnel::assigns_numbers(store)
            && node.status.assigned_number.is_none()
            && (tunnel::check_no_nat(store, node).is_err()
                || (has_moved && check_data_path_as_number(store, node.id, reported).is_err())
                || tunnel::is_unproven_takeover(store, node.id, reported, self.source))
        {
            tunnel::assign_number(store, node);
        }
    }

    fn apply_addresses(&self, store: &Store, node: &mut Node) -> Option<String> {
        let Self {
            addr, data_path_addr, ..
        } = *self;
        if (addr, data_path_addr) == (node.status.addr, node.status.data_path_addr) {
            return None;
        }
        if let Some(problem) = self.data_path_problem(store, node) {
            return Some(problem);
        }
        if let Err(refusal) = check_host_addresses(addr, data_path_addr) {
            return Some(format!("{refusal}; keeping the node's previous addresses"));
        }
        node.status.data_path_addr = data_path_addr;
        if addr == node.status.addr {
            return None;
        }
        let owner = store
            .nodes()
            .find(|other| other.id != node.id && other.status.addr == addr);
        if owner.is_none() {
            node.status.addr = addr;
        } else if let Some(number) = node.status.assigned_number {
            // Sites can use the same private addresses, so this conflict deserves no warning.
            node.status.addr = number.into();
            return None;
        }
        owner.map(|owner| conflict_warning("advertise address", &addr.to_string(), owner))
    }
}

/// Formats the warning for a hostname or address that already belongs to `owner`.
fn conflict_warning(field: &str, claimed: &str, owner: &Node) -> String {
    format!(
        "{field} {claimed} is already used by node {}; keeping the previous value",
        owner.id
    )
}
