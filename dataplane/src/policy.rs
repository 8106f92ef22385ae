//! Installs network policy in the BPF maps, reads its counters, and queries the eBPF programs for verdicts.
//! [`mesh_abi::policy`] describes the maps.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::{io, iter};

use aya::maps::lpm_trie::Key;
use aya::maps::{LpmTrie, MapData};
use aya::programs::ProgramFd;
use mesh_abi::conntrack::{TCP, UDP};
use mesh_abi::ipv6::{Ends, Settings};
use mesh_abi::map;
use mesh_abi::policy::{
    AUDITED, CounterKey, DENIED, HEADER_BITS, KEY_DATA_LEN, MAX_RANGES, PeerKey, PolicyQuery, PortRange,
    RuleEntry, RuleKey, SAME_SERVICE, Scope, UNKNOWN_ENDPOINT, UNRESTRICTED, peer_key,
};
use mesh_policy::{DATABASES, GATEWAY, Label, Peer, Policy, RANGES_PER_PEER_MAX, Rule, RuleList};
pub use mesh_policy::{PolicyCount, Verdict};
use mesh_process::limits::Resource;
use serde::{Deserialize, Serialize};

use crate::bpf::maps::Hash;
use crate::bpf::pins::{BpfMapError, Pins};
use crate::bpf::sys;
use crate::desired::{DesiredState, EndpointId, Location};
use crate::plan::{fnv1a, guarded_ports};

// During an update, a map entry holds both the old and the new rules for a peer. Each set can include one implicit
// rule.
const _: () = assert!(2 * (RANGES_PER_PEER_MAX + 1) <= MAX_RANGES);

/// The entries of one policy in the `POLICY_RULES` map.
pub type Entries = HashMap<RuleKey, RuleEntry>;

/// Returns the number by which the BPF maps identify a rule. It is the same on every node and after a restart.
fn rule_id(rule: &Rule) -> u32 {
    fnv1a(&rule.to_string()).max(SAME_SERVICE + 1)
}

const fn scope_of(label: Label) -> Scope {
    match label {
        Label::Allow => Scope::Allow,
        Label::Clients => Scope::Clients,
        Label::Egress => Scope::Egress,
    }
}

/// Returns the rule scopes in which the policy label `label` needs a default verdict for unmatched traffic.
/// `mesh.egress` has one scope for IP addresses and one for DNS names.
fn scopes(label: Label) -> impl Iterator<Item = Scope> {
    iter::once(scope_of(label)).chain((label == Label::Egress).then_some(Scope::Domains))
}

/// Converts `policy` to entries of the `POLICY_RULES` map.
pub fn entries(policy: &Policy) -> Entries {
    fn entry(entries: &mut Entries, key: RuleKey) -> &mut RuleEntry {
        entries.entry(key).or_insert(RuleEntry {
            prefix_len: key.prefix_len,
            ..RuleEntry::default()
        })
    }
    let key = |scope, (peer, bits): ([u8; 64], u32)| RuleKey::new(policy.id, scope, peer_key(&peer), bits);
    let all_ports = |rule| PortRange {
        rule,
        ..PortRange::default()
    };
    let mut entries = Entries::new();
    for RuleList { label, rules, audit } in &policy.lists {
        let scope = scope_of(*label);
        // Without a default verdict for names, every name resolves, but only a listed name allows its addresses.
        let restricts_names = !rules.iter().any(|rule| rule.peer.is_open_ended());
        for scope in scopes(*label).filter(|scope| restricts_names || *scope != Scope::Domains) {
            entry(&mut entries, key(scope, ([0; 64], 0))).default = if *audit { AUDITED } else { DENIED };
        }
        let mut add = |key, range| push(entry(&mut entries, key), range);
        if scope == Scope::Allow && policy.service != GATEWAY {
            add(
                key(scope, Peer::Service(policy.service.clone()).key()),
                all_ports(SAME_SERVICE),
            );
        }
        for rule in rules.iter() {
            let id = rule_id(rule);
            let range = rule.ports.map_or(all_ports(id), |ports| {
                let protocol = if ports.udp { UDP } else { TCP };
                PortRange {
                    rule: id,
                    protocol: protocol.into(),
                    first: ports.first,
                    last: ports.last,
                }
            });
            if matches!(rule.peer, Peer::Domain(_) | Peer::Subdomains(_)) {
                add(key(Scope::Domains, rule.peer.key()), range);
                let by_id = Peer::Subnet(IpAddr::V4(id.into()).into());
                add(key(Scope::DomainRules, by_id.key()), range);
                continue;
            }
            if rule.peer == Peer::Internet {
                for subnet in mesh_policy::public_subnets() {
                    add(key(scope, Peer::Subnet(subnet).key()), range);
                }
                continue;
            }
            add(key(scope, rule.peer.key()), range);
        }
    }
    entries
}

/// Adds `range` to `entry`, unless the entry already has it or is full.
fn push(entry: &mut RuleEntry, range: PortRange) {
    if !used(entry).contains(&range)
        && let Some(slot) = entry.ranges.get_mut(entry.count as usize)
    {
        *slot = range;
        entry.count += 1;
    }
}

fn used(entry: &RuleEntry) -> &[PortRange] {
    &entry.ranges[..MAX_RANGES.min(entry.count as usize)]
}

/// Returns the sequence of map writes that replaces the `old` entries with the `new` entries. A value of `None` deletes
/// the key.
///
/// All new rules are added before any old rule is removed. If `old` and `new` have the same verdict for a packet, that
/// verdict therefore applies throughout the update.
fn changes(old: &Entries, new: &Entries) -> Vec<(RuleKey, Option<RuleEntry>)> {
    let (mut additions, mut removals) = (Vec::new(), Vec::new());
    for (key, wanted) in new.iter().filter(|(key, wanted)| old.get(key) != Some(wanted)) {
        let mut both = *wanted;
        old.get(key)
            .into_iter()
            .flat_map(used)
            .for_each(|range| push(&mut both, *range));
        additions.push((*key, Some(both)));
        removals.extend((both != *wanted).then_some((*key, Some(*wanted))));
    }
    removals.extend(
        old.keys()
            .filter(|key| !new.contains_key(key))
            .map(|key| (*key, None)),
    );
    // The entry with the empty prefix turns enforcement on and off, so it is written last and deleted first.
    additions.sort_by_key(|(key, _)| key.prefix_len == HEADER_BITS);
    removals.sort_by_key(|(key, _)| key.prefix_len != HEADER_BITS);
    additions.append(&mut removals);
    additions
}

/// Returns the policies that a node needs, by ID. `state` is a part of `whole` with all local endpoints and guarded
/// ports.
pub(crate) fn wanted<'a>(state: &'a DesiredState, whole: &'a DesiredState) -> BTreeMap<u64, &'a Policy> {
    let of_ports = whole.published.iter().filter_map(|port| port.policy.as_ref());
    let of_ports = of_ports.chain(state.guarded.iter().map(|port| &port.policy));
    // A published port carries only a part of a policy. Collect the local tasks' policies last, so
    // that a complete policy overwrites the partial one.
    let of_tasks = state
        .endpoints
        .values()
        .filter_map(|endpoint| match &endpoint.location {
            Location::Local(local) => local.policy.as_ref(),
            Location::Remote(_) => None,
        });
    let of_vips = whole
        .vips
        .iter()
        .filter_map(|vip| vip.proxied.as_ref()?.policy.as_ref());
    let of_holds = whole
        .vips
        .iter()
        .filter_map(|vip| vip.hold.as_ref()?.policy.as_ref());
    of_ports
        .chain(of_vips)
        .chain(of_holds)
        .chain(of_tasks)
        .map(|policy| (policy.id, policy))
        .collect()
}

/// Reports to `meshctl doctor` which parts of `state` do not fit in the maps of guarded ports.
pub(crate) fn report_limits(state: &DesiredState) {
    const PORTS: Resource = Resource {
        name: "guarded-ports",
        finding: "has `mesh.allow` and more published ports than this node can list, so the node's tasks can also be \
                  refused at these and nearby ports of all other nodes: publish fewer ports",
    };
    const ADDRESSES: Resource = Resource {
        name: "node-addresses",
        finding: "has more node addresses than this node can list, so its tasks count as outside clients at some of \
                  them: remove unused nodes and addresses, or restrict the published ports with `mesh.clients`",
    };
    PORTS.set_owners(guarded_ports::broadened(&state.guarded).map(|name| format!("service {name}")));
    let is_full = state.peer_addresses.len() > guarded_ports::ADDRESSES_MAX;
    ADDRESSES.set_owners(is_full.then(|| "the cluster".to_owned()));
}

/// The entries of a policy as they are in the kernel.
#[derive(Default)]
struct Installed {
    /// The policy that the entries implement. `None` if it is unknown because the entries were read back from the
    /// kernel.
    policy: Option<Policy>,
    entries: Entries,
}

/// Writer of the `POLICY_RULES` map.
pub(crate) struct PolicyMaps {
    rules: LpmTrie<MapData, [u8; KEY_DATA_LEN], RuleEntry>,
    counters: Hash<CounterKey, u64>,
    /// Cached contents of `rules`, by policy ID. `None` at startup and after an error.
    installed: Option<BTreeMap<u64, Installed>>,
    /// Number of writes since the caller last reset this field. After any write, the flow cache must be invalidated.
    pub writes: u64,
}

impl PolicyMaps {
    pub fn open(pins: &Pins) -> Result<Self, BpfMapError> {
        let counters = Hash::open(pins, map::POLICY_COUNTERS)?;
        Ok(Self {
            rules: pins.open(map::POLICY_RULES)?,
            counters,
            installed: None,
            writes: 0,
        })
    }

    pub fn clear_cache(&mut self) {
        self.installed = None;
    }

    /// Installs `policy`, or replaces the earlier version with the same ID. Fails if the map cannot be read or written.
    pub fn install(&mut self, policy: &Policy) -> Result<(), BpfMapError> {
        let mut installed = self.take_cache()?;
        let current = installed.entry(policy.id).or_default();
        if current.policy.as_ref() != Some(policy) {
            let entries = entries(policy);
            self.write(policy.id, &current.entries, &entries)?;
            *current = Installed {
                policy: Some(policy.clone()),
                entries,
            };
        }
        self.installed = Some(installed);
        Ok(())
    }

    /// Removes every policy that is not in `wanted`. Fails if the map cannot be read or written.
    pub fn remove_others(&mut self, wanted: &BTreeMap<u64, &Policy>) -> Result<(), BpfMapError> {
        let mut installed = self.take_cache()?;
        for (id, gone) in installed.extract_if(.., |id, _| !wanted.contains_key(id)) {
            self.write(id, &gone.entries, &Entries::new())?;
        }
        self.installed = Some(installed);
        Ok(())
    }

    fn take_cache(&mut self) -> Result<BTreeMap<u64, Installed>, BpfMapError> {
        if let Some(cached) = self.installed.take() {
            return Ok(cached);
        }
        let mut installed = BTreeMap::<u64, Installed>::new();
        for read in &self.rules {
            let (key, entry) = read.map_err(BpfMapError::new("read", map::POLICY_RULES))?;
            let key = RuleKey::from_data(key.prefix_len(), &key.data());
            installed
                .entry(key.policy)
                .or_default()
                .entries
                .insert(key, entry);
        }
        Ok(installed)
    }

    /// Changes the entries of the policy `policy` from `old` to `new`, and deletes the counters of the removed rules.
    fn write(&mut self, policy: u64, old: &Entries, new: &Entries) -> Result<(), BpfMapError> {
        for (key, entry) in changes(old, new) {
            let key = Key::new(key.prefix_len, key.data());
            self.writes += 1;
            match entry {
                Some(entry) => self.rules.insert(&key, &entry, 0),
                None => self.rules.remove(&key),
            }
            .map_err(BpfMapError::new("write", map::POLICY_RULES))?;
        }
        counter_keys(policy, old)
            .difference(&counter_keys(policy, new))
            .try_for_each(|key| self.counters.remove(key))
    }
}

/// Returns every `POLICY_COUNTERS` key under which a verdict from `entries` can be counted. `policy` is the policy ID.
fn counter_keys(policy: u64, entries: &Entries) -> HashSet<CounterKey> {
    let mut keys = HashSet::new();
    for (key, entry) in entries {
        let by_label = key.scope.min(Scope::Egress as u32);
        keys.extend(used(entry).iter().map(|range| CounterKey {
            policy,
            scope: by_label,
            verdict: range.rule,
        }));
        if entry.default != UNRESTRICTED {
            keys.extend([DENIED, AUDITED].map(|verdict| CounterKey {
                policy,
                scope: key.scope,
                verdict,
            }));
        }
    }
    keys
}

/// Returns all verdicts that `list` can produce, with their numbers in the BPF maps.
fn numbered_verdicts(list: &RuleList) -> impl Iterator<Item = (u32, Verdict)> {
    let fixed = [
        (SAME_SERVICE, Verdict::SameService),
        (AUDITED, Verdict::Audited),
        (DENIED, Verdict::Denied),
    ];
    fixed.into_iter().chain(
        list.rules
            .iter()
            .map(|rule| (rule_id(rule), Verdict::Allowed(rule.clone()))),
    )
}

/// Returns the counters of the policies in `state`. Counters of rules without hits are omitted.
pub(crate) fn counts(pins: &Pins, state: &DesiredState) -> Result<Vec<PolicyCount>, BpfMapError> {
    let counters: HashMap<CounterKey, u64> =
        Hash::<CounterKey, u64>::open(pins, map::POLICY_COUNTERS)?.read_all()?;
    let mut counts = Vec::new();
    for (id, policy) in wanted(state, state)
        .into_iter()
        .filter(|(_, it)| ![GATEWAY, DATABASES].contains(&&*it.service))
    {
        for list in &policy.lists {
            for (number, verdict) in numbered_verdicts(list) {
                let key = |scope| CounterKey {
                    policy: id,
                    scope: scope as u32,
                    verdict: number,
                };
                // The DNS server can write any value to the map.
                let count = scopes(list.label)
                    .filter_map(|scope| counters.get(&key(scope)))
                    .copied()
                    .fold(0, u64::saturating_add);
                if count > 0 || matches!(verdict, Verdict::Denied | Verdict::Audited) {
                    let service = policy.service.clone();
                    counts.push(PolicyCount {
                        service,
                        label: list.label,
                        verdict,
                        count,
                    });
                }
            }
        }
    }
    Ok(counts)
}

/// The party that the local task communicates with in a [`Connection`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Counterpart {
    /// The task with this endpoint connects to the local task.
    Caller(EndpointId),
    /// A task of the service with this key connects to the local task. The service needs no endpoint.
    Service(PeerKey),
    /// A client with the address `source` connects to a published port at the node address `requested`.
    Client { source: IpAddr, requested: IpAddr },
    /// The local task connects to this address outside the cluster.
    Destination(IpAddr),
}

impl Counterpart {
    /// Returns the [`Counterpart::Service`] for the service `name`.
    pub fn service(name: &str) -> Self {
        Self::Service(peer_key(&mesh_policy::service_key(name)))
    }
}

/// A hypothetical connection to or from a local task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// Endpoint of the local task.
    pub endpoint: EndpointId,
    pub counterpart: Counterpart,
    /// Destination port. For a published port, this is the task's own port.
    pub port: u16,
    pub udp: bool,
}

impl Connection {
    /// Returns one query for the `policy_verdict` program per policy label that applies to this connection. The queries
    /// are in the order in which the dataplane checks the labels.
    pub fn queries(&self, ipv6: &Settings) -> Vec<(Label, PolicyQuery)> {
        let protocol = if self.udp { UDP } else { TCP }.into();
        let base = PolicyQuery {
            endpoint: self.endpoint,
            port: self.port,
            protocol,
            ..PolicyQuery::default()
        };
        let between = |src: IpAddr, dst: IpAddr| PolicyQuery {
            src: ipv6.short_form(src).into(),
            dst: ipv6.short_form(dst).into(),
            ends: Ends {
                outside: src.into(),
                node: dst.into(),
            },
            ..base
        };
        let (labels, query): (&[Label], _) = match self.counterpart {
            Counterpart::Caller(caller) => (&[Label::Allow], PolicyQuery { caller, ..base }),
            Counterpart::Service(service) => (&[Label::Allow], PolicyQuery { service, ..base }),
            Counterpart::Client { source, requested } => {
                (&[Label::Allow, Label::Clients], between(source, requested))
            }
            Counterpart::Destination(address) => {
                (&[Label::Egress], between(Ipv4Addr::UNSPECIFIED.into(), address))
            }
        };
        labels
            .iter()
            .map(|label| {
                (
                    *label,
                    PolicyQuery {
                        scope: scope_of(*label) as u32,
                        ..query
                    },
                )
            })
            .collect()
    }
}

/// Runs the `policy_verdict` program for `connection`, and returns the verdict of each label that applies. Fails if the
/// node does not know an endpoint of the connection, or if the rules are being changed.
pub(crate) fn verdicts(
    program: &ProgramFd,
    state: &DesiredState,
    connection: &Connection,
) -> io::Result<Vec<(Label, Verdict)>> {
    let policy = state
        .endpoints
        .get(&connection.endpoint)
        .and_then(|endpoint| match &endpoint.location {
            Location::Local(local) => Some(&local.policy),
            Location::Remote(_) => None,
        });
    let unknown = || io::Error::other("one of the tasks is not in the node's dataplane yet");
    let policy = policy.ok_or_else(unknown)?;
    let run = |(label, query)| match sys::run_query(program.as_fd(), &query)? {
        UNKNOWN_ENDPOINT => Err(unknown()),
        UNRESTRICTED => Ok((label, Verdict::Unrestricted)),
        number => {
            let mut known = policy
                .iter()
                .filter_map(|policy| policy.list(label))
                .flat_map(numbered_verdicts);
            let (_, verdict) = known
                .find(|(id, _)| *id == number)
                .ok_or_else(|| io::Error::other("the network policy is being updated; try again"))?;
            Ok((label, verdict))
        }
    };
    connection
        .queries(&state.node.ipv6_settings())
        .into_iter()
        .map(run)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clients(text: &str) -> Entries {
        if text.is_empty() {
            return Entries::new();
        }
        let rules = mesh_policy::parse(Label::Clients, text, "").unwrap();
        let lists = vec![RuleList {
            label: Label::Clients,
            rules: rules.into(),
            audit: false,
        }];
        entries(&Policy {
            id: 7,
            service: "web".to_owned(),
            lists,
        })
    }

    /// Returns whether `entries` allow a client to connect to `port`. Assumes that the client's address is in every
    /// listed subnet.
    fn allows(entries: &Entries, port: u16) -> bool {
        entries.values().all(|entry| entry.default == UNRESTRICTED)
            || entries.values().flat_map(used).any(|range| range.first == port)
    }

    #[test]
    fn rule_update_never_flips_unaffected_verdicts() {
        let versions = [
            "",
            "none",
            "10.0.0.0/8:1, 10.0.0.0/16:2",
            "10.0.0.0/8:2, 10.0.0.0/16:1",
            "0.0.0.0/0:1, 10.0.0.0/24:3",
        ];
        for (old, new) in versions
            .iter()
            .flat_map(|old| versions.map(|new| (clients(old), clients(new))))
        {
            let mut current = old.clone();
            for (key, entry) in changes(&old, &new) {
                match entry {
                    Some(entry) => current.insert(key, entry),
                    None => current.remove(&key),
                };
                for port in (1..5).filter(|port| allows(&old, *port) == allows(&new, *port)) {
                    assert_eq!(allows(&current, port), allows(&old, port), "port {port}");
                }
            }
            assert_eq!(current, new);
        }
    }

    #[test]
    fn rule_key_round_trips_through_kernel_layout() {
        for key in clients("10.1.0.0/16").keys() {
            assert_eq!(RuleKey::from_data(key.prefix_len, &key.data()), *key);
        }
    }
}
