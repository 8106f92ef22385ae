//! Reads a node's desired network state from a file, and validates desired states before they are applied.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use ipnet::Ipv4Net;
use mesh_abi::probe::CHECK_VNI;
use serde::Serialize;

use crate::desired::{
    DesiredState, EndpointId, INGRESS_TUNNEL_VNI, KeptFor, LOCAL_VNIS, LocalEndpoint, Location, Network, Vni,
};

/// Subnet from which the source addresses of tasks' DNS queries are allocated.
pub const DNS_CLIENTS: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15);

/// Minimum MTU of a network. Every IPv4 host must accept datagrams of this size (RFC 791).
const MIN_MTU: u16 = 576;

/// Maximum length of an interface name: `IFNAMSIZ` minus the terminating NUL.
const IFNAME_MAX: usize = 15;

/// Error from reading a desired state from a file.
#[derive(Debug, thiserror::Error)]
pub enum StateFileError {
    /// The file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    /// The file is not valid JSON for a desired state.
    #[error("{path}: {field}: {source}")]
    Parse {
        path: PathBuf,
        /// Path of the field, such as `networks.4097.subnet`.
        field: String,
        /// Parse error, with line and column.
        source: serde_json::Error,
    },
    /// The state failed validation.
    #[error("{path}: {source}")]
    Invalid { path: PathBuf, source: InvalidState },
}

/// All validation problems of a desired state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub struct InvalidState(pub Vec<Problem>);

/// A validation problem in a desired state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct Problem {
    /// Path of the invalid field, such as `endpoints.2.address`.
    pub field: String,
    /// Explanation of why the value is invalid.
    pub reason: String,
    /// ID of the invalid endpoint, if the problem concerns an endpoint.
    pub endpoint: Option<EndpointId>,
}

impl Problem {
    fn new(subject: Subject, field: &str, reason: &dyn fmt::Display) -> Self {
        let dot = if field.is_empty() { "" } else { "." };
        let endpoint = if let Subject::Endpoint(id) = subject {
            Some(id)
        } else {
            None
        };
        Self {
            field: format!("{subject}{dot}{field}"),
            reason: reason.to_string(),
            endpoint,
        }
    }
}

/// Reads a desired state from a JSON file and validates it.
pub fn read_state(path: &Path) -> Result<DesiredState, StateFileError> {
    let text = fs::read_to_string(path).map_err(|source| StateFileError::Read {
        path: path.to_owned(),
        source,
    })?;
    let mut reader = serde_json::Deserializer::from_str(&text);
    let state: DesiredState =
        serde_path_to_error::deserialize(&mut reader).map_err(|error| StateFileError::Parse {
            path: path.to_owned(),
            field: error.path().to_string(),
            source: error.into_inner(),
        })?;
    validate(&state).map_err(|source| StateFileError::Invalid {
        path: path.to_owned(),
        source,
    })?;
    Ok(state)
}

/// Validates a desired state. The error lists all problems.
pub fn validate(state: &DesiredState) -> Result<(), InvalidState> {
    let Problems { found, conflicts } = Problems::of(state);
    if found.is_empty() && conflicts.is_empty() {
        Ok(())
    } else {
        Err(InvalidState(
            found
                .into_iter()
                .chain(conflicts)
                .map(|(_, problem)| problem)
                .collect(),
        ))
    }
}

/// Removes invalid entries, such as networks or endpoints, from `state`, so that one bad entry does not block the rest.
/// Returns the validation problems of the removed entries. Fails if the node's own settings are invalid, because those
/// cannot be removed.
pub fn remove_invalid(state: &mut DesiredState) -> Result<Vec<Problem>, InvalidState> {
    let mut left_out = Vec::new();
    loop {
        let Problems { found, conflicts } = Problems::of(state);
        // Remove the invalid entries (`found`) first, and handle conflicts between entries only when no invalid entry
        // is left. Otherwise a valid entry could be removed because it conflicts with an invalid entry.
        let found = if found.is_empty() { conflicts } else { found };
        let (subjects, problems): (Vec<Subject>, Vec<Problem>) = found.into_iter().unzip();
        if subjects.contains(&Subject::Node) {
            return Err(InvalidState(problems));
        }
        if problems.is_empty() {
            return Ok(left_out);
        }
        // Remove the invalid entries from `state`. This can leave other entries with dangling references, so the loop
        // validates `state` again.
        left_out.extend(problems);
        remove(state, &subjects.into_iter().collect());
    }
}

fn remove(state: &mut DesiredState, subjects: &BTreeSet<Subject>) {
    let is_bad = |subject| subjects.contains(&subject);
    state
        .peers
        .retain(|peer| !is_bad(Subject::Peers) || peer.is_ipv4());
    state.networks.retain(|vni, _| !is_bad(Subject::Network(*vni)));
    for subject in subjects {
        if let Subject::Endpoint(id) = subject {
            state.endpoints.remove(id);
        }
    }
    for (index, vip) in state.vips.iter_mut().enumerate() {
        vip.backends.retain(|id| !is_bad(Subject::VipBackend(index, *id)));
    }
    for (index, port) in state.published.iter_mut().enumerate() {
        port.backends
            .retain(|id| !is_bad(Subject::PublishedBackend(index, *id)));
    }
    let mut index = 0..;
    state
        .vips
        .retain(|_| index.next().is_none_or(|index| !is_bad(Subject::Vip(index))));
    let mut index = 0..;
    state.published.retain(|_| {
        index
            .next()
            .is_none_or(|index| !is_bad(Subject::Published(index)))
    });
    let mut index = 0..;
    state
        .kept_addresses
        .retain(|_| index.next().is_none_or(|index| !is_bad(Subject::Kept(index))));
}

type Addresses = BTreeMap<(Vni, IpAddr), EndpointId>;

/// The part of the desired state that a validation problem refers to, such as a network or an endpoint. It is an enum
/// so that field paths only have to be formatted for invalid entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Node,
    Peers,
    Network(Vni),
    Endpoint(EndpointId),
    Kept(usize),
    Vip(usize),
    VipBackend(usize, EndpointId),
    Published(usize),
    PublishedBackend(usize, EndpointId),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => f.write_str("node"),
            Self::Peers => f.write_str("peers"),
            Self::Network(vni) => write!(f, "networks.{vni}"),
            Self::Endpoint(id) => write!(f, "endpoints.{id}"),
            Self::Kept(index) => write!(f, "kept_addresses[{index}]"),
            Self::Vip(index) => write!(f, "vips[{index}]"),
            Self::Published(index) => write!(f, "published[{index}]"),
            Self::VipBackend(index, _) => write!(f, "vips[{index}].backends"),
            Self::PublishedBackend(index, _) => write!(f, "published[{index}].backends"),
        }
    }
}

#[derive(Default)]
struct Problems {
    /// Validation errors that each concern a single entry of the desired state, such as one network. Conflicts between
    /// entries are stored in `conflicts` instead.
    found: Vec<(Subject, Problem)>,
    /// Conflicts between entries. An entry conflicts if it uses the same address, port or interface name as an earlier
    /// entry.
    conflicts: Vec<(Subject, Problem)>,
}

impl Problems {
    fn of(state: &DesiredState) -> Self {
        let mut problems = Self::default();
        problems.node(state);
        for (vni, network) in &state.networks {
            problems.network(*vni, network);
        }
        let addresses = problems.endpoints(state);
        problems.vips(state, &addresses);
        problems.published(state);
        problems.kept_addresses(state);
        problems
    }

    /// Records a validation problem if the condition `holds` is false. `subject` is the entry being validated, such as
    /// a network. `field` names the invalid field of that entry and may be empty.
    fn require(&mut self, holds: bool, subject: Subject, field: &str, reason: impl fmt::Display) {
        if !holds {
            self.found.push((subject, Problem::new(subject, field, &reason)));
        }
    }

    /// Records a conflict if `free` is false. In a conflict, the entry `subject` uses the same address, port or
    /// interface name as an earlier entry of the desired state.
    fn require_free(&mut self, free: bool, subject: Subject, field: &str, reason: impl fmt::Display) {
        if !free {
            self.conflicts
                .push((subject, Problem::new(subject, field, &reason)));
        }
    }

    fn node(&mut self, state: &DesiredState) {
        let node = &state.node;
        self.require(
            node.data_path_addr.is_ipv4() && node.number().is_ipv4(),
            Subject::Node,
            "data_path_addr",
            "must be an IPv4 address",
        );
        self.require(
            node.data_path_port != 0,
            Subject::Node,
            "data_path_port",
            "must not be 0",
        );
        self.require(
            !node.uplinks.is_empty(),
            Subject::Node,
            "uplinks",
            "must contain at least one interface",
        );
        for uplink in &node.uplinks {
            let reason = format_args!("{uplink:?} is not a valid interface name");
            self.require(is_interface(uplink), Subject::Node, "uplinks", reason);
        }
        let all_v4 = state.peers.iter().all(IpAddr::is_ipv4);
        self.require(all_v4, Subject::Peers, "", "must be IPv4 addresses");
    }

    fn network(&mut self, vni: Vni, network: &Network) {
        let subject = Subject::Network(vni);
        let reason = "VNI must be 1 to 16777215, or up to 33554431 for a node-local network";
        self.require(vni > 0 && vni < 2 * LOCAL_VNIS, subject, "", reason);
        self.require(
            ![INGRESS_TUNNEL_VNI, CHECK_VNI].contains(&vni),
            subject,
            "",
            "VNI is reserved for the dataplane",
        );
        let subnet_is_v4 = network.subnet.addr().is_ipv4();
        self.require(subnet_is_v4, subject, "subnet", "must be an IPv4 range");
        let inside = network.subnet.contains(&network.gateway);
        self.require(inside, subject, "gateway", "is not in the subnet");
        self.require(network.mtu >= MIN_MTU, subject, "mtu", "is less than 576");
    }

    /// Validates the endpoints and returns their IDs, keyed by network and address.
    fn endpoints(&mut self, state: &DesiredState) -> Addresses {
        let mut addresses = Addresses::new();
        let mut interfaces: BTreeSet<(&Path, &str)> = BTreeSet::new();
        let mut clients: BTreeSet<Ipv4Addr> = BTreeSet::new();
        for (id, endpoint) in &state.endpoints {
            let subject = Subject::Endpoint(*id);
            self.require(*id != 0, subject, "", "endpoint ID must not be 0");
            self.address(state, subject, endpoint.vni, endpoint.address);
            if let Some(other) = addresses.insert((endpoint.vni, endpoint.address), *id) {
                let reason = format_args!("is already used by endpoint {other}");
                self.require_free(false, subject, "address", reason);
            }
            match &endpoint.location {
                Location::Local(local) => self.local(subject, local, &mut interfaces, &mut clients),
                Location::Remote(peer) => self.remote(state, subject, *peer),
            }
        }
        addresses
    }

    fn address(&mut self, state: &DesiredState, subject: Subject, vni: Vni, address: IpAddr) {
        let Some(network) = state.networks.get(&vni) else {
            return self.require(
                false,
                subject,
                "vni",
                format_args!("network {vni} does not exist"),
            );
        };
        let inside = network.subnet.contains(&address);
        self.require(
            inside,
            subject,
            "address",
            format_args!("{address} is not in {}", network.subnet),
        );
        let free = network.gateway != address;
        self.require(
            free,
            subject,
            "address",
            format_args!("{address} is the network's gateway"),
        );
    }

    fn local<'a>(
        &mut self,
        subject: Subject,
        local: &'a LocalEndpoint,
        interfaces: &mut BTreeSet<(&'a Path, &'a str)>,
        clients: &mut BTreeSet<Ipv4Addr>,
    ) {
        self.require(
            is_interface(&local.ifname),
            subject,
            "ifname",
            "is not a valid interface name",
        );
        let fresh = interfaces.insert((&local.netns, &local.ifname));
        self.require_free(
            fresh,
            subject,
            "ifname",
            "is already used by another endpoint in this namespace",
        );
        if let Some(client) = local.dns_client {
            self.require(
                DNS_CLIENTS.contains(&client),
                subject,
                "dns_client",
                "is not in 198.18.0.0/15",
            );
            let fresh = clients.insert(client);
            self.require_free(
                fresh,
                subject,
                "dns_client",
                "is already used by another endpoint",
            );
        }
    }

    fn remote(&mut self, state: &DesiredState, subject: Subject, peer: IpAddr) {
        let known = state.peers.contains(&peer);
        self.require(known, subject, "location", "is not the address of a known peer");
        let elsewhere = peer != state.node.number();
        self.require(
            elsewhere,
            subject,
            "location",
            "a remote node cannot have the same data path address as this node",
        );
    }

    fn vips(&mut self, state: &DesiredState, addresses: &Addresses) {
        let mut seen = BTreeSet::new();
        for (index, vip) in state.vips.iter().enumerate() {
            let subject = Subject::Vip(index);
            self.address(state, subject, vip.vni, vip.address);
            let fresh = seen.insert((vip.vni, vip.address));
            self.require_free(fresh, subject, "address", "is already used by another VIP");
            self.backends(
                state,
                |id| Subject::VipBackend(index, id),
                &vip.backends,
                Some(vip.vni),
            );
            let free = !addresses.contains_key(&(vip.vni, vip.address));
            self.require_free(free, subject, "address", "is already used by an endpoint");
        }
    }

    fn published(&mut self, state: &DesiredState) {
        let mut seen = BTreeSet::new();
        for (index, port) in state.published.iter().enumerate() {
            let subject = Subject::Published(index);
            let fresh = seen.insert((port.published, port.protocol));
            self.require_free(fresh, subject, "published", "is published twice");
            self.backends(
                state,
                |id| Subject::PublishedBackend(index, id),
                &port.backends,
                None,
            );
        }
    }

    fn kept_addresses(&mut self, state: &DesiredState) {
        for (index, kept) in state.kept_addresses.iter().enumerate() {
            for address in &kept.given_up {
                self.address(state, Subject::Kept(index), kept.vni, *address);
            }
            if let KeptFor::Backends(backends) = &kept.leads_to {
                self.backends(state, |_| Subject::Kept(index), backends, Some(kept.vni));
            }
        }
    }

    fn backends(
        &mut self,
        state: &DesiredState,
        subject: impl Fn(EndpointId) -> Subject,
        backends: &BTreeSet<EndpointId>,
        vni: Option<Vni>,
    ) {
        for id in backends {
            let (endpoint, subject) = (state.endpoints.get(id), subject(*id));
            self.require(
                endpoint.is_some(),
                subject,
                "",
                format_args!("endpoint {id} does not exist"),
            );
            let elsewhere = endpoint.is_some_and(|endpoint| vni.is_some_and(|vni| vni != endpoint.vni));
            self.require(
                !elsewhere,
                subject,
                "",
                format_args!("endpoint {id} is not in the service's network"),
            );
        }
    }
}

/// Returns whether `name` is printable ASCII and a valid interface name (see the kernel's `dev_valid_name`).
fn is_interface(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= IFNAME_MAX
        && !matches!(name, "." | "..")
        && name
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b':'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::Endpoint;

    fn example() -> DesiredState {
        serde_json::from_str(include_str!("plan/golden/web.json")).unwrap()
    }

    fn local(state: &mut DesiredState) -> &mut LocalEndpoint {
        match &mut state.endpoints.get_mut(&1).unwrap().location {
            Location::Local(local) => local,
            Location::Remote(_) => unreachable!(),
        }
    }

    #[test]
    fn validation_removes_only_invalid_entries_from_desired_state() {
        let good = example();
        let mut state = good.clone();
        state.peers.insert("::1".parse().unwrap());
        let endpoint = state.endpoints[&2].clone();
        state.endpoints.insert(
            9,
            Endpoint {
                location: Location::Remote("::1".parse().unwrap()),
                ..endpoint
            },
        );
        state.vips[0].backends.insert(9);
        let reported = remove_invalid(&mut state).unwrap();
        assert_eq!(state, good, "{reported:?}");
        assert!(
            reported.iter().any(|problem| problem.endpoint == Some(9)),
            "{reported:?}"
        );
        let mut state = good.clone();
        let taken = Endpoint {
            vni: 7,
            ..state.endpoints[&1].clone()
        };
        state.endpoints.insert(0, taken);
        remove_invalid(&mut state).unwrap();
        assert_eq!(
            state, good,
            "an invalid endpoint must not displace a valid one with the same interface"
        );
        state.node.uplinks.clear();
        assert!(
            remove_invalid(&mut state).is_err(),
            "a node without uplinks must be an error"
        );
    }

    #[test]
    fn validation_error_includes_field_name_and_reason() {
        type Edit = fn(&mut DesiredState);
        let cases: &[(Edit, &str)] = &[
            (
                |s| s.node.data_path_addr = "::1".parse().unwrap(),
                "node.data_path_addr: must be an IPv4 address",
            ),
            (
                |s| s.node.data_path_port = 0,
                "node.data_path_port: must not be 0",
            ),
            (
                |s| s.node.uplinks.clear(),
                "node.uplinks: must contain at least one interface",
            ),
            (
                |s| s.node.uplinks[0] = "eth0/..".to_owned(),
                "node.uplinks: \"eth0/..\" is not a valid interface name",
            ),
            (
                |s| s.networks.get_mut(&4097).unwrap().mtu = 500,
                "networks.4097.mtu: is less than 576",
            ),
            (
                |s| s.networks.get_mut(&4097).unwrap().gateway = "10.0.2.1".parse().unwrap(),
                "networks.4097.gateway: is not in the subnet",
            ),
            (
                |s| {
                    let network = s.networks[&4097].clone();
                    s.networks.insert(INGRESS_TUNNEL_VNI, network);
                },
                "networks.16777214: VNI is reserved for the dataplane",
            ),
            (
                |s| s.endpoints.get_mut(&2).unwrap().vni = 7,
                "endpoints.2.vni: network 7 does not exist; vips[0].backends: endpoint 2 is not in the service's network",
            ),
            (
                |s| s.endpoints.get_mut(&2).unwrap().address = "10.9.0.4".parse().unwrap(),
                "endpoints.2.address: 10.9.0.4 is not in 10.0.1.0/24",
            ),
            (
                |s| s.endpoints.get_mut(&2).unwrap().address = "10.0.1.1".parse().unwrap(),
                "endpoints.2.address: 10.0.1.1 is the network's gateway",
            ),
            (
                |s| s.endpoints.get_mut(&2).unwrap().address = "10.0.1.3".parse().unwrap(),
                "endpoints.2.address: is already used by endpoint 1",
            ),
            (
                |s| s.peers.clear(),
                "endpoints.2.location: is not the address of a known peer",
            ),
            (
                |s| local(s).dns_client = Some(Ipv4Addr::new(10, 0, 0, 1)),
                "endpoints.1.dns_client: is not in 198.18.0.0/15",
            ),
            (
                |s| local(s).ifname = String::new(),
                "endpoints.1.ifname: is not a valid interface name",
            ),
            (
                |s| s.vips[0].address = "10.0.1.4".parse().unwrap(),
                "vips[0].address: is already used by an endpoint",
            ),
            (
                |s| s.vips.push(s.vips[0].clone()),
                "vips[1].address: is already used by another VIP",
            ),
            (
                |s| assert!(s.vips[0].backends.insert(9)),
                "vips[0].backends: endpoint 9 does not exist",
            ),
            (
                |s| s.published.push(s.published[0].clone()),
                "published[1].published: is published twice",
            ),
        ];
        for (edit, expected) in cases {
            let mut state = example();
            assert_eq!(validate(&state), Ok(()));
            edit(&mut state);
            let reported = validate(&state).unwrap_err().to_string();
            assert_eq!(reported, *expected);
        }
    }

    #[test]
    fn validation_returns_all_problems_at_once() {
        let mut state = example();
        state.node.data_path_port = 0;
        state.vips[0].backends.insert(9);
        assert_eq!(validate(&state).unwrap_err().0.len(), 2);
    }

    #[test]
    fn state_file_errors_include_path_and_field() {
        let path = std::env::temp_dir().join(format!("mesh-state-{}.json", std::process::id()));
        let refuse = |text: &str| {
            fs::write(&path, text).unwrap();
            let reported = read_state(&path).unwrap_err().to_string();
            reported.replace(&path.display().to_string(), "FILE")
        };
        let good = include_str!("plan/golden/web.json");
        assert_eq!(
            refuse(&good.replace("10.0.1.0/24", "10.0.1.0/99")),
            "FILE: networks.4097.subnet: invalid IP address syntax at line 10 column 37"
        );
        assert_eq!(
            refuse(&good.replace("\"published\": 8080", "\"published\": 0")),
            "FILE: published[0].published: invalid value: integer `0`, expected a nonzero u16 at line 29 column 20"
        );
        assert_eq!(
            refuse(&good.replace("4789", "0")),
            "FILE: node.data_path_port: must not be 0"
        );
        fs::write(&path, good).unwrap();
        assert_eq!(read_state(&path).unwrap(), example());
        fs::remove_file(&path).unwrap();
        assert!(
            read_state(&path)
                .unwrap_err()
                .to_string()
                .starts_with("cannot read /")
        );
    }
}
