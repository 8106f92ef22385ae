//! Finds the DNS names that lead a service to the services of several stacks.
//!
//! A name means the asking task's own stack first, which `network/dns_table.rs` in `mesh-agent` implements. If that stack
//! lacks the name, nothing shows which of the other stacks is meant.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use mesh_model::id::NetworkId;
use mesh_model::name::Name;
use mesh_model::object::Service;

use crate::leader::dispatch::node_view::naming_stack;
use crate::store::Store;

/// Maximum number of services that a message lists.
const LISTED_MAX: usize = 4;

/// An alias that services of several stacks have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AmbiguousName {
    pub name: String,
    /// The services that find several stacks under the name.
    pub askers: BTreeSet<Name>,
    /// The services that they find.
    pub owners: BTreeSet<Name>,
}

impl AmbiguousName {
    /// Returns the advice for the author of an asking service.
    pub fn remedy(&self) -> String {
        format!(
            "use a full name, such as {}",
            self.owners.first().map_or("STACK_SERVICE", Name::as_str)
        )
    }
}

impl fmt::Display for AmbiguousName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |names: &BTreeSet<Name>| {
            let shown = names.iter().take(LISTED_MAX).map(Name::as_str);
            shown
                .chain((names.len() > LISTED_MAX).then_some("…"))
                .collect::<Vec<_>>()
                .join(", ")
        };
        write!(
            f,
            "the name {} is ambiguous for {}: it can mean {}",
            self.name,
            list(&self.askers),
            list(&self.owners)
        )
    }
}

fn spans_stacks<'s>(services: impl IntoIterator<Item = &'s Service>) -> bool {
    services
        .into_iter()
        .map(|it| it.spec.stack())
        .collect::<BTreeSet<_>>()
        .len()
        > 1
}

/// Returns all ambiguous names, sorted.
pub fn find(store: &Store) -> Vec<AmbiguousName> {
    let contested = contested_aliases(store);
    let mut found = BTreeMap::new();
    for asker in store
        .services()
        .filter(|it| !contested.is_empty() && !it.spec.is_attachment())
    {
        let networks = || asker.spec.task.networks.iter().map(|it| it.network);
        let mut visible = BTreeMap::<_, Vec<&Service>>::new();
        for (name, owner) in networks().filter_map(|it| contested.get(&it)).flatten() {
            visible.entry(name).or_default().push(owner);
        }
        for (name, mut owners) in visible {
            let is_own = |owner: &&Service| {
                naming_stack(store, asker).is_some_and(|it| owner.spec.stack() == Some(it))
            };
            let namesakes = store
                .service_by_name(name)
                .into_iter()
                .flat_map(|it| &it.spec.task.networks);
            let has_namesake = namesakes
                .map(|it| it.network)
                .any(|other| networks().any(|it| it == other));
            if owners.iter().any(is_own) || has_namesake {
                continue;
            }
            // The author may mean a service of the own stack, although it shares no network with the asker.
            let everywhere = contested.values().flatten().filter(|(other, _)| other == name);
            owners.extend(everywhere.map(|(_, owner)| *owner).filter(is_own));
            if spans_stacks(owners.iter().copied()) {
                let empty = || AmbiguousName {
                    name: name.clone(),
                    askers: [].into(),
                    owners: [].into(),
                };
                let entry = found.entry(name).or_insert_with(empty);
                entry.askers.insert(asker.spec.name.clone());
                entry.owners.extend(owners.iter().map(|it| it.spec.name.clone()));
            }
        }
    }
    found.into_values().collect()
}

/// Returns the aliases that several stacks use anywhere in the cluster, with their services, by network.
fn contested_aliases(store: &Store) -> BTreeMap<NetworkId, Vec<(String, &Service)>> {
    let mut by_name = BTreeMap::<_, Vec<(NetworkId, &Service)>>::new();
    for service in store.services().filter(|it| !it.spec.is_attachment()) {
        for attachment in &service.spec.task.networks {
            for alias in &attachment.aliases {
                by_name
                    .entry(alias.to_ascii_lowercase())
                    .or_default()
                    .push((attachment.network, service));
            }
        }
    }
    by_name.retain(|_, owners| spans_stacks(owners.iter().map(|(_, service)| *service)));
    let mut by_network = BTreeMap::<_, Vec<_>>::new();
    for (name, owners) in by_name {
        for (network, service) in owners {
            by_network
                .entry(network)
                .or_default()
                .push((name.clone(), service));
        }
    }
    by_network
}
