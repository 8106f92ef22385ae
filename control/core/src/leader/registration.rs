//! Validates the description and addresses that a node reports when it opens a session.
//!
//! Placement constraints match on hostnames and advertise addresses, so a node that claimed another node's identity
//! could obtain that node's tasks and secrets. A hostname or advertise address that belongs to another node is
//! therefore ignored, even if the owner is down. The reporting node keeps its previous hostname or address until the
//! owner releases the requested value.

use std::net::IpAddr;

use crate::command::{
    check_data_path_is_free, check_description, check_host_addresses, other_node_with_hostname,
    truncate_description,
};
use crate::object::{ADDRESS_PROOF_VERSION, Node, NodeDescription, VolumeReport};
use crate::refusal::Refusal;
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
        source: Option<IpAddr>,
    ) -> Result<Self, Refusal> {
        let volumes = description.volumes.take().map(VolumeReport::sanitized);
        let truncation_warning = truncate_description(&mut description);
        check_description(&description)?;
        description.versions.check(store.cluster_version())?;
        Ok(Self { description, volumes, addr, data_path_addr, source, truncation_warning })
    }

    /// Copies the reported description and addresses into `node`, except for values that are invalid or belong to
    /// another node. Returns a warning for each value that was rejected or truncated.
    pub(super) fn apply(&self, store: &Store, node: &mut Node) -> Vec<String> {
        let mut warnings = Vec::new();
        warnings.extend(self.apply_addresses(store, node));
        node.status.is_data_path_unproven = store.cluster_version() >= ADDRESS_PROOF_VERSION
            && self.source != Some(node.status.data_path_addr);
        let NodeDescription { hostname: last, volumes, addresses, .. } =
            std::mem::replace(&mut node.description, self.description.clone());
        node.description.volumes = self.volumes.clone().filter(|_| store.tracks_volumes()).unwrap_or(volumes);
        if !store.tracks_volumes() || node.description.addresses.is_empty() {
            // The addresses need the same cluster version as the volumes. A restarted agent omits both at first.
            node.description.addresses = addresses;
        }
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
        let checked = check_host_addresses(node.status.addr, reported)
            .and_then(|()| check_data_path_is_free(store, node.id, reported));
        checked.err().map(|refusal| format!("{refusal}; keeping the node's previous addresses"))
    }

    fn apply_addresses(&self, store: &Store, node: &mut Node) -> Option<String> {
        let Self { addr, data_path_addr, .. } = *self;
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
        let owner = store.nodes().find(|other| other.id != node.id && other.status.addr == addr);
        if owner.is_none() {
            node.status.addr = addr;
        }
        owner.map(|owner| conflict_warning("advertise address", &addr.to_string(), owner))
    }
}

/// Formats the warning for a hostname or address that already belongs to `owner`.
fn conflict_warning(field: &str, claimed: &str, owner: &Node) -> String {
    format!("{field} {claimed} is already used by node {}; keeping the previous value", owner.id)
}
