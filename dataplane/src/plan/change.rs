//! Compares two versions of the dataplane's desired state and extracts the affected services and endpoints. A service
//! or endpoint is affected if it has changed, or if it depends on a service or endpoint that has changed.
//!
//! Validating and planning only the affected part gives the same result as processing the whole state. An unaffected
//! service only needs to be compared with its previous version.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use imbl::ordmap::DiffItem;
use mesh_abi::kept::KEPT_ADDRESSES_LEN;

use super::desired_maps::DesiredMaps;
use super::maps::{FrontendKey, MapKey, MapState};
use crate::desired::{DesiredState, EndpointId, KeptAddresses, KeptFor, PublishedPort, Vip};

/// Limit on the number of changed endpoints in an incremental update. If this many have changed, the whole desired
/// state is processed instead, because an incremental update would save little work.
const MAX_CHANGED_ENDPOINTS: usize = 4_096;

/// The old and new states, reduced to the services and endpoints that a change affects.
#[derive(Debug)]
pub struct Change {
    /// The old desired state, reduced to the services and endpoints that the change affects.
    pub before: DesiredState,
    /// The new desired state, reduced to the services and endpoints that the change affects.
    pub after: DesiredState,
}

impl Change {
    /// Compares the desired states `old` and `new`. Returns the part of each state that the differences affect, or
    /// `None` if the whole state must be processed.
    ///
    /// `local` lists this node's endpoints. They are always included, because all of them are needed to plan the node's
    /// network interfaces.
    pub fn between(
        old: &DesiredState,
        new: &DesiredState,
        local: impl Iterator<Item = EndpointId>,
    ) -> Option<Self> {
        let base_is_unchanged = old.node == new.node
            && old.peers.is_subset(&new.peers)
            && old
                .networks
                .iter()
                .all(|(vni, network)| new.networks.get(vni) == Some(network));
        if !base_is_unchanged || has_too_many_kept_addresses(old) || has_too_many_kept_addresses(new) {
            return None;
        }
        let mut touched = Touched {
            endpoints: changed_endpoints(old, new)?,
            services: BTreeSet::new(),
        };
        touched.endpoints.extend(local);
        touched.add_changed(&old.vips, &new.vips);
        touched.add_changed(&old.published, &new.published);
        touched.add_changed(&old.kept_addresses, &new.kept_addresses);
        loop {
            let known = (touched.services.len(), touched.endpoints.len());
            touched.add_related(&new.vips);
            touched.add_related(&new.published);
            touched.add_related(&new.kept_addresses);
            if known == (touched.services.len(), touched.endpoints.len()) {
                return Some(Self {
                    before: touched.part_of(old),
                    after: touched.part_of(new),
                });
            }
        }
    }

    /// Returns whether this change assigns an address or port that is already in use. `observed` holds all current eBPF
    /// map entries. `replaced` holds the entries that the change replaces, which do not count as conflicts.
    pub fn conflicts(&self, observed: &MapState, replaced: &MapState) -> bool {
        let has_entry = |key| observed.entries.contains_key(&key) && !replaced.entries.contains_key(&key);
        let has_frontend =
            |key| observed.frontends.contains_key(&key) && !replaced.frontends.contains_key(&key);
        let is_taken = |vni, address| matches!(address, IpAddr::V4(at) if has_entry(MapKey::Endpoint(vni, at)) || has_frontend(FrontendKey::Vip(vni, at)));
        let IpAddr::V4(node) = self.after.node.number() else {
            return true;
        };
        self.after
            .endpoints
            .values()
            .any(|it| is_taken(it.vni, it.address))
            || self.after.vips.iter().any(|it| is_taken(it.vni, it.address))
            || self
                .after
                .published
                .iter()
                .any(|it| has_frontend(FrontendKey::Published(node, it.published.get(), it.protocol)))
    }
}

impl MapState {
    /// Returns a copy of `self` with only the eBPF map entries and load balancer frontends whose keys also occur in
    /// `maps`.
    pub fn part(&self, maps: &DesiredMaps) -> Self {
        Self {
            entries: pick(&self.entries, maps.entries.keys()),
            frontends: pick(&self.frontends, maps.frontends.keys()),
        }
    }
}

fn pick<'a, K: Ord + Copy + 'a, V: Clone>(
    all: &BTreeMap<K, V>,
    keys: impl Iterator<Item = &'a K>,
) -> BTreeMap<K, V> {
    keys.filter_map(|key| Some((*key, all.get(key)?.clone())))
        .collect()
}

fn has_too_many_kept_addresses(state: &DesiredState) -> bool {
    let kept = state
        .kept_addresses
        .iter()
        .map(|kept| kept.given_up.len() + kept.members.len());
    kept.sum::<usize>() > KEPT_ADDRESSES_LEN as usize
}

fn changed_endpoints(old: &DesiredState, new: &DesiredState) -> Option<BTreeSet<EndpointId>> {
    let differences = old.endpoints.diff(&new.endpoints).take(MAX_CHANGED_ENDPOINTS);
    let ids: BTreeSet<_> = differences
        .map(|(DiffItem::Add(id, _) | DiffItem::Remove(id, _) | DiffItem::Update { new: (id, _), .. })| *id)
        .collect();
    (ids.len() < MAX_CHANGED_ENDPOINTS).then_some(ids)
}

/// A per-service item of the desired state that refers to endpoints. The item is a VIP, a published port, or a set of
/// reserved IP addresses. Reserved addresses are those that a service keeps after its tasks have ended.
trait ServiceEntry: Clone + PartialEq {
    fn service(&self) -> &str;
    fn endpoints(&self) -> impl Iterator<Item = &BTreeSet<EndpointId>>;
}

impl ServiceEntry for Vip {
    fn service(&self) -> &str {
        &self.service
    }

    fn endpoints(&self) -> impl Iterator<Item = &BTreeSet<EndpointId>> {
        [&self.backends].into_iter()
    }
}

impl ServiceEntry for PublishedPort {
    fn service(&self) -> &str {
        &self.service
    }

    fn endpoints(&self) -> impl Iterator<Item = &BTreeSet<EndpointId>> {
        [&self.backends, &self.inactive].into_iter()
    }
}

impl ServiceEntry for KeptAddresses {
    fn service(&self) -> &str {
        &self.service
    }

    fn endpoints(&self) -> impl Iterator<Item = &BTreeSet<EndpointId>> {
        let backends = if let KeptFor::Backends(backends) = &self.leads_to {
            Some(backends)
        } else {
            None
        };
        backends.into_iter()
    }
}

struct Touched<'a> {
    services: BTreeSet<&'a str>,
    endpoints: BTreeSet<EndpointId>,
}

impl<'a> Touched<'a> {
    fn add(&mut self, entry: &'a impl ServiceEntry) {
        self.services.insert(entry.service());
        self.endpoints.extend(entry.endpoints().flatten());
    }

    /// Marks a service as affected if its entries (such as VIPs or published ports) differ between `old` and `new`.
    /// Also marks the endpoints that those entries refer to.
    fn add_changed<T: ServiceEntry>(&mut self, old: &'a [T], new: &'a [T]) {
        let head = old.iter().zip(new).take_while(|(old, new)| old == new).count();
        let (old, new) = (&old[head..], &new[head..]);
        let tail = old
            .iter()
            .rev()
            .zip(new.iter().rev())
            .take_while(|(old, new)| old == new)
            .count();
        let mut services = BTreeMap::<&str, [Vec<&T>; 2]>::new();
        for (side, entries) in [old, new].into_iter().enumerate() {
            for entry in &entries[..entries.len() - tail] {
                services.entry(entry.service()).or_default()[side].push(entry);
            }
        }
        services
            .into_values()
            .filter(|[old, new]| old != new)
            .flatten()
            .flatten()
            .for_each(|entry| self.add(entry));
    }

    /// Extends the set of services and endpoints that the change affects. Each of `entries`, such as a VIP, has one
    /// service and a list of endpoints. If any of these is already in the set, all of them are added.
    fn add_related(&mut self, entries: &'a [impl ServiceEntry]) {
        for entry in entries {
            if self.services.contains(entry.service()) || entry.endpoints().any(|ids| self.has_any(ids)) {
                self.add(entry);
            }
        }
    }

    fn has_any(&self, ids: &BTreeSet<EndpointId>) -> bool {
        let (Some(first), Some(last)) = (ids.first(), ids.last()) else {
            return false;
        };
        self.endpoints.range(first..=last).next().is_some() && !self.endpoints.is_disjoint(ids)
    }

    fn part_of(&self, state: &DesiredState) -> DesiredState {
        DesiredState {
            node: state.node.clone(),
            peers: state.peers.clone(),
            unproven_peers: state.unproven_peers.clone(),
            guarded: state.guarded.clone(),
            request_proxy: state.request_proxy,
            peer_addresses: state.peer_addresses.clone(),
            probed: BTreeSet::new(),
            networks: state.networks.clone(),
            endpoints: self
                .endpoints
                .iter()
                .filter_map(|id| Some((*id, state.endpoints.get(id)?.clone())))
                .collect(),
            kept_addresses: self.entries(&state.kept_addresses),
            vips: self.entries(&state.vips),
            published: self.entries(&state.published),
        }
    }

    fn entries<T: ServiceEntry>(&self, all: &[T]) -> Vec<T> {
        all.iter()
            .filter(|entry| self.services.contains(entry.service()))
            .cloned()
            .collect()
    }
}
