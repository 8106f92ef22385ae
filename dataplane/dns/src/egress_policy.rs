//! Enforces the domain rules of a service's `mesh.egress` label on DNS queries for external names.
//!
//! The server does not forward a query for a denied name. For an allowed name, it writes the resolved addresses to a
//! BPF map before it responds, so that the task's first connection is already permitted. The server reads the rules
//! from the same map as the eBPF programs ([`mesh_abi::policy`]), so both enforce the same rules.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use aya::maps::lpm_trie::Key;
use aya::maps::{HashMap as BpfHashMap, LpmTrie, Map, MapData, MapError};
use hickory_proto::op::Message;
use hickory_proto::rr::Name;
use mesh_abi::map;
use mesh_abi::policy::{
    CounterKey, DENIED, KEY_DATA_LEN, PEER_BITS, PeerKey, ResolvedKey, ResolvedNames, RuleEntry, RuleKey,
    Scope, peer_key,
};
use parking_lot::Mutex;

use crate::bpf::{ReadSections, open_read_only};
use crate::destinations::usable_records;
use crate::index::Upstreams;

/// Maximum number of resolved addresses per service and node. The least recently resolved address is evicted first.
const ADDRESSES_MAX: usize = 4096;

/// A handle to the network policy BPF maps. The default handle has no maps, and fails for every policy except 0.
#[derive(Debug, Default)]
pub struct EgressPolicy {
    maps: Mutex<Option<Maps>>,
}

/// The result of looking up a queried name in a policy's rules.
#[derive(Debug, Clone, Copy)]
pub struct CheckedName {
    /// The network policy ID of the client's service, or 0 if the service has no `mesh.egress` label.
    pub policy: u64,
    /// The policy's default verdict, if no rule matches the name.
    violation: Option<u32>,
}

impl CheckedName {
    /// Returns whether the name itself must not be resolved.
    pub fn is_denied(self) -> bool {
        self.violation == Some(DENIED)
    }
}

#[derive(Debug)]
struct Maps {
    rules: LpmTrie<MapData, [u8; KEY_DATA_LEN], RuleEntry>,
    counters: BpfHashMap<MapData, CounterKey, u64>,
    resolved: BpfHashMap<MapData, ResolvedKey, ResolvedNames>,
    readers: ReadSections,
    /// The eviction order of the addresses in the `resolved` map, for each policy ID.
    recency: HashMap<u64, Recency>,
}

/// A set of addresses, ordered by the time at which they were last resolved.
#[derive(Debug, Default)]
struct Recency {
    by_age: BTreeMap<u64, IpAddr>,
    ages: HashMap<IpAddr, u64>,
}

impl Recency {
    /// Marks `address` as the most recently resolved. If the set then exceeds its limit, evicts and returns the oldest
    /// address.
    fn touch(&mut self, address: IpAddr) -> Option<IpAddr> {
        let age = self.by_age.last_key_value().map_or(0, |(age, _)| age + 1);
        self.by_age.insert(age, address);
        if let Some(previous) = self.ages.insert(address, age) {
            self.by_age.remove(&previous);
        }
        if self.ages.len() > ADDRESSES_MAX {
            self.evict()
        } else {
            None
        }
    }

    /// Removes and returns the oldest address.
    fn evict(&mut self) -> Option<IpAddr> {
        let (_, oldest) = self.by_age.pop_first()?;
        self.ages.remove(&oldest);
        Some(oldest)
    }
}

fn name_key(name: &Name) -> PeerKey {
    peer_key(&mesh_policy::domain_key(name.iter().rev()))
}

fn resolved_key(policy: u64, address: IpAddr) -> ResolvedKey {
    ResolvedKey {
        policy,
        address: address.into(),
    }
}

impl Maps {
    fn open(directory: &Path) -> Result<Self, MapError> {
        let open = |name| Map::from_map_data(MapData::from_pin(directory.join(name))?);
        let resolved: BpfHashMap<_, ResolvedKey, _> = open(map::RESOLVED_ADDRESSES)?.try_into()?;
        let mut recency = HashMap::<u64, Recency>::new();
        for key in resolved.keys().flatten() {
            recency
                .entry(key.policy)
                .or_default()
                .touch(Ipv6Addr::from(key.address).to_canonical());
        }
        // A compromised server must not be able to change the rules.
        let rules = open_read_only(&directory.join(map::POLICY_RULES))?.try_into()?;
        let counters = open(map::POLICY_COUNTERS)?.try_into()?;
        Ok(Self {
            rules,
            counters,
            resolved,
            readers: ReadSections::open(directory)?,
            recency,
        })
    }
}

impl EgressPolicy {
    /// Opens the BPF maps that are pinned in `directory`. Only this call needs privileges.
    pub fn open(directory: &Path) -> Result<Self, MapError> {
        Ok(Self {
            maps: Some(Maps::open(directory)?).into(),
        })
    }

    fn with_maps<T>(&self, action: impl FnOnce(&mut Maps) -> Result<T, MapError>) -> Result<T, MapError> {
        let mut maps = self.maps.lock();
        action(maps.as_mut().ok_or(io::Error::from(io::ErrorKind::NotFound))?)
    }

    /// Checks a query for `name` against the policy with the ID `policy`. Policy 0 allows everything. Fails if the maps
    /// cannot be read.
    ///
    /// Also returns the part of `upstreams` through which `name` may be resolved, or `None` if the query must not be
    /// forwarded.
    pub(crate) fn restrict(
        &self,
        policy: u64,
        name: &Name,
        upstreams: Upstreams,
    ) -> Result<(CheckedName, Option<Upstreams>), MapError> {
        let checked = CheckedName {
            policy,
            violation: self.violation(policy, name)?,
        };
        if !checked.is_denied() {
            return Ok((checked, Some(upstreams)));
        }
        let allows = |longer: &Name| {
            self.violation(policy, longer)
                .is_ok_and(|found| found != Some(DENIED))
        };
        Ok((checked, upstreams.restricted(name, allows)))
    }

    /// Increments the policy's violation counter if no rule matches the queried name or its `expansion` by a search
    /// domain. Returns whether the query counts as denied.
    pub(crate) fn count_violation(&self, checked: CheckedName, expansion: Option<&Name>) -> bool {
        let CheckedName {
            policy,
            violation: Some(verdict),
        } = checked
        else {
            return false;
        };
        if expansion.is_some_and(|name| self.violation(policy, name).ok().flatten().is_none()) {
            return false;
        }
        let key = CounterKey {
            policy,
            scope: Scope::Domains as u32,
            verdict,
        };
        // Count the violation. Ignore errors, because a full counter map must not change the DNS response.
        let _ = self.with_maps(|maps| {
            maps.counters.insert(
                &key,
                &maps.counters.get(&key, 0).unwrap_or(0).saturating_add(1),
                0,
            )
        });
        verdict == DENIED
    }

    /// Returns the policy's default verdict if no rule matches `name`. Returns `None` if a rule matches or the policy
    /// does not restrict names.
    fn violation(&self, policy: u64, name: &Name) -> Result<Option<u32>, MapError> {
        if policy == 0 {
            return Ok(None);
        }
        let key = RuleKey::new(policy, Scope::Domains, name_key(name), PEER_BITS);
        self.with_maps(
            |maps| match maps.rules.get(&Key::new(key.prefix_len, key.data()), 0) {
                Ok(entry) => Ok((entry.count == 0).then_some(entry.default)),
                Err(MapError::KeyNotFound) => Ok(None),
                Err(error) => Err(error),
            },
        )
    }

    /// Records that `name` resolves to the addresses in `answer` for the service with the policy ID `policy`.
    /// Fails if the map cannot be written.
    pub fn record(&self, policy: u64, name: &Name, answer: &Message) -> Result<(), MapError> {
        if policy == 0 {
            return Ok(());
        }
        let name = name_key(name);
        self.with_maps(
            |Maps {
                 resolved,
                 readers,
                 recency,
                 ..
             }| {
                for record in usable_records(answer) {
                    let Some(address) = record.data.ip_addr() else {
                        continue;
                    };
                    if let Some(evicted) = recency.entry(policy).or_default().touch(address) {
                        // Ignore errors, because the entry does not exist if its insertion failed earlier.
                        let _ = resolved.remove(&resolved_key(policy, evicted));
                    }
                    let key = resolved_key(policy, address);
                    let ResolvedNames { mut names } = resolved.get(&key, 0).unwrap_or_default();
                    if names[0] != name {
                        let replaced = names
                            .iter()
                            .position(|known| *known == name)
                            .unwrap_or(names.len() - 1);
                        names[..=replaced].rotate_right(1);
                        names[0] = name;
                        readers.wait()?;
                        if resolved.insert(&key, &ResolvedNames { names }, 0).is_err() {
                            // Assume that the map is full. Evict the oldest address of the service with the most addresses,
                            // and retry.
                            let largest = recency
                                .iter_mut()
                                .max_by_key(|(_, addresses)| addresses.ages.len());
                            if let Some((owner, Some(evicted))) = largest.map(|(id, all)| (*id, all.evict()))
                            {
                                let _ = resolved.remove(&resolved_key(owner, evicted));
                            }
                            readers.wait()?;
                            resolved.insert(&key, &ResolvedNames { names }, 0)?;
                        }
                    }
                }
                Ok(())
            },
        )
    }

    /// Deletes the resolved addresses of every service whose policy ID is not in `in_use`.
    pub fn retain(&self, in_use: &BTreeSet<u64>) {
        let mut maps = self.maps.lock();
        let Some(Maps {
            resolved, recency, ..
        }) = &mut *maps
        else {
            return;
        };
        for (policy, addresses) in recency.extract_if(|policy, _| !in_use.contains(policy)) {
            for address in addresses.ages.into_keys() {
                let _ = resolved.remove(&resolved_key(policy, address));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_resolved_address_is_evicted_at_the_limit() {
        let mut recency = Recency::default();
        let limit = u32::try_from(ADDRESSES_MAX).unwrap();
        let address = |number: u32| IpAddr::V4(number.into());
        assert!(
            (0..limit)
                .chain([0])
                .all(|number| recency.touch(address(number)).is_none())
        );
        assert_eq!(recency.touch(address(limit)), Some(address(1)));
    }
}
