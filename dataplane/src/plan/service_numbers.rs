//! Assigns the numbers that identify services in BPF maps and flow records.

use std::collections::{BTreeMap, BTreeSet};

use crate::desired::DesiredState;

/// Bidirectional mapping between service names and numbers.
///
/// A number is a hash of the name, so it is the same on every node and after a restart. On a collision, the name that
/// sorts later gets the next free number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceNumbers {
    by_name: BTreeMap<String, u32>,
    by_number: BTreeMap<u32, String>,
}

impl ServiceNumbers {
    /// Assigns numbers to all services in `state`.
    pub fn of(state: &DesiredState) -> Self {
        Self::of_names(names(state), fnv1a)
    }

    /// Updates the service numbers after the desired state has changed from `before` to `after`. Drops the services
    /// that were removed, and assigns numbers to the added ones.
    ///
    /// Returns `false` if the name of an added or removed service may have a hash collision with another name. The
    /// caller must then recompute all numbers with [`Self::of`].
    pub fn follow(&mut self, before: &DesiredState, after: &DesiredState) -> bool {
        let (before, after) = (names(before), names(after));
        for name in before.difference(&after) {
            let number = self.by_name.remove(*name).unwrap_or(0);
            if self.by_number.remove(&number).is_none()
                || self.by_number.contains_key(&number.wrapping_add(1))
            {
                return false;
            }
        }
        after.difference(&before).all(|name| {
            let number = fnv1a(name).max(1);
            self.by_name.insert((*name).to_owned(), number);
            self.by_number.insert(number, (*name).to_owned()).is_none()
        })
    }

    fn of_names(names: BTreeSet<&str>, hash: impl Fn(&str) -> u32) -> Self {
        let mut numbers = Self::default();
        for name in names {
            let mut number = hash(name).max(1);
            while numbers.by_number.contains_key(&number) {
                number = number.wrapping_add(1).max(1);
            }
            numbers.by_name.insert(name.to_owned(), number);
            numbers.by_number.insert(number, name.to_owned());
        }
        numbers
    }

    /// Returns the number of a service, or 0 if the service is unknown.
    pub fn number(&self, service: &str) -> u32 {
        self.by_name.get(service).copied().unwrap_or(0)
    }

    /// Returns the name of the service with this number.
    pub fn name(&self, number: u32) -> Option<&str> {
        self.by_number.get(&number).map(String::as_str)
    }
}

fn names(state: &DesiredState) -> BTreeSet<&str> {
    let vips = state.vips.iter().map(|vip| vip.service.as_str());
    let kept = state.kept_addresses.iter().map(|kept| kept.service.as_str());
    vips.chain(kept)
        .chain(state.published.iter().map(|port| port.service.as_str()))
        .collect()
}

/// Returns the 32-bit FNV-1a hash of `text` (draft-eastlake-fnv).
pub fn fnv1a(text: &str) -> u32 {
    text.bytes().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fnv1a_matches_published_test_vectors() {
        assert_eq!(
            (fnv1a(""), fnv1a("a"), fnv1a("foobar")),
            (0x811c_9dc5, 0xe40c_292c, 0xbf9c_f968)
        );
    }

    #[test]
    fn services_with_same_name_hash_get_distinct_nonzero_numbers() {
        let numbers = ServiceNumbers::of_names(BTreeSet::from(["a", "b", "c"]), |_| u32::MAX);
        assert_eq!(["a", "b", "c"].map(|name| numbers.number(name)), [u32::MAX, 1, 2]);
        assert_eq!(
            (numbers.name(1), numbers.name(7), numbers.number("d")),
            (Some("b"), None, 0)
        );
    }
}
