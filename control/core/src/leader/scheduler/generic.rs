//! Accounting and allocation of generic resources, such as GPUs.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::object::{Node, Task};
use mesh_model::spec::{GenericAmount, Resources};

/// The generic resources held by a node's tasks, by kind.
#[derive(Debug, Default)]
pub(super) struct GenericUsage {
    units: BTreeMap<String, u64>,
    names: BTreeMap<(String, String), u32>,
}

impl GenericUsage {
    pub(super) fn add(&mut self, held: &BTreeMap<String, GenericAmount>) {
        for (kind, amount) in held {
            match amount {
                GenericAmount::Discrete(units) => {
                    let used = self.units.entry(kind.clone()).or_default();
                    *used = used.saturating_add(*units);
                }
                GenericAmount::Named(names) => {
                    let keys = names.iter().map(|name| (kind.clone(), name.clone()));
                    keys.for_each(|key| *self.names.entry(key).or_default() += 1);
                }
            }
        }
    }

    pub(super) fn subtract(&mut self, held: &BTreeMap<String, GenericAmount>) {
        for (kind, amount) in held {
            match amount {
                GenericAmount::Discrete(units) => {
                    if let Some(used) = self.units.get_mut(kind) {
                        *used = used.saturating_sub(*units);
                    }
                    self.units.retain(|_, used| *used > 0);
                }
                GenericAmount::Named(names) => {
                    let keys = names.iter().map(|name| (kind.clone(), name.clone()));
                    keys.for_each(|key| decrement(&mut self.names, key));
                }
            }
        }
    }

    /// Selects free units of the resource `kind` from `supply`, the node's total. Selects the units named in
    /// `required`, plus `count` additional units. Returns `None` if a required unit is missing or in use, or if too few
    /// additional units are free.
    fn select_free(
        &self,
        kind: &str,
        supply: &GenericAmount,
        required: &BTreeSet<String>,
        count: u64,
    ) -> Option<GenericAmount> {
        match supply {
            GenericAmount::Discrete(units) => {
                let used = self.units.get(kind).copied().unwrap_or(0);
                (required.is_empty() && units.saturating_sub(used) >= count)
                    .then_some(GenericAmount::Discrete(count))
            }
            GenericAmount::Named(names) => {
                let count = usize::try_from(count).ok()?;
                let free = |name: &&String| !self.names.contains_key(&(kind.to_owned(), (*name).clone()));
                let others = names.difference(required).filter(free).take(count);
                let selected: BTreeSet<_> = names
                    .intersection(required)
                    .filter(free)
                    .chain(others)
                    .cloned()
                    .collect();
                (selected.len() == count.checked_add(required.len())?)
                    .then_some(GenericAmount::Named(selected))
            }
        }
    }
}

/// Selects the generic resources that the task would get on `node`, without marking them as used. Returns `None` if the
/// node has too few free units of any requested kind.
pub(super) fn claim(
    node: &Node,
    used: &GenericUsage,
    task: &Task,
) -> Option<BTreeMap<String, GenericAmount>> {
    let Resources { generic, named, .. } = &task.spec.resources;
    let counted = generic
        .iter()
        .filter(|(_, count)| **count > 0)
        .map(|(kind, _)| kind);
    let empty = BTreeSet::new();
    let select_free = |kind: &String| {
        let supply = node.description.generic.get(kind)?;
        let (required, count) = (
            named.get(kind).unwrap_or(&empty),
            generic.get(kind).copied().unwrap_or(0),
        );
        Some((kind.clone(), used.select_free(kind, supply, required, count)?))
    };
    counted.chain(named.keys()).map(select_free).collect()
}

/// Returns whether the generic resources that `task` holds are no more than it could have been given on `node`.
pub(crate) fn is_claim_of(node: &Node, task: &Task) -> bool {
    let Some(claim) = claim(node, &GenericUsage::default(), task) else {
        return false;
    };
    let is_possible = |(kind, held): (&String, &GenericAmount)| match (
        held,
        claim.get(kind),
        node.description.generic.get(kind),
    ) {
        (GenericAmount::Named(held), Some(GenericAmount::Named(some)), Some(GenericAmount::Named(all))) => {
            held.len() == some.len() && held.is_subset(all)
        }
        (_, claimed, _) => claimed == Some(held),
    };
    task.generic.iter().all(is_possible)
}

/// Decrements the count for `key` and removes the entry when it reaches zero.
pub(super) fn decrement<K: Ord>(counts: &mut BTreeMap<K, u32>, key: K) {
    if let std::collections::btree_map::Entry::Occupied(mut entry) = counts.entry(key) {
        *entry.get_mut() = entry.get().saturating_sub(1);
        if *entry.get() == 0 {
            entry.remove();
        }
    }
}
