//! Remembers which external names each service has resolved, so that the service map can name its destinations.
//!
//! The daemon queries this state with [`crate::protocol::Command::Destinations`]. Tasks choose the names, so only host
//! names are kept and every table is bounded.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RData};
use minicbor::{Decode, Encode};

/// Number of addresses per service after which the older half is forgotten.
const ADDRESSES_MAX: usize = 2048;
/// Maximum number of names per service and address.
const NAMES_MAX: usize = 8;
/// Maximum number of failed names per service between two queries of the daemon.
const FAILED_MAX: usize = 16;
/// Maximum number of services. The service that has been idle longest is forgotten.
const SERVICES_MAX: usize = 256;

/// The reply to [`crate::protocol::Command::Destinations`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct DestinationNames {
    /// For each requested address, the sorted names that the service has resolved to it.
    #[n(0)]
    pub names: Vec<Vec<String>>,
    /// The failed queries since the previous request, as the service, the name and a count. These are the queries that
    /// `mesh.egress` has denied, and those for a name without a dot that does not resolve.
    #[n(1)]
    pub failed: Vec<(String, String, u64)>,
}

/// The names that each service has queried. Standalone containers share the empty service name.
#[derive(Debug, Default)]
pub(crate) struct Destinations(Mutex<Services>);

#[derive(Debug, Default)]
struct Services {
    by_name: HashMap<String, Service>,
    /// Number of recorded queries, which orders the services by their last use.
    queries: u64,
}

#[derive(Debug, Default)]
struct Service {
    last_used: u64,
    /// The names that the service has resolved to each address, least recently resolved first. When this map is full,
    /// it replaces `older` and starts empty.
    newer: HashMap<Ipv4Addr, Vec<String>>,
    /// The previous contents of `newer`. An address moves back to `newer` when the service resolves it again.
    older: HashMap<Ipv4Addr, Vec<String>>,
    failed: BTreeMap<String, u64>,
}

/// Returns `name` in lower case and without the trailing dot, or `None` if it is not a host name.
fn host_name(name: &Name) -> Option<String> {
    let is_valid =
        |label: &[u8]| label.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte));
    let text =
        name.iter().all(is_valid).then(|| name.to_ascii().trim_end_matches('.').to_ascii_lowercase())?;
    (!text.is_empty() && text.parse::<Ipv4Addr>().is_err()).then_some(text)
}

impl Services {
    fn touch(&mut self, service: &str) -> &mut Service {
        if self.by_name.len() >= SERVICES_MAX && !self.by_name.contains_key(service) {
            let oldest = self.by_name.values().map(|service| service.last_used).min();
            self.by_name.retain(|_, service| Some(service.last_used) != oldest);
        }
        self.queries += 1;
        let service = self.by_name.entry(service.to_owned()).or_default();
        service.last_used = self.queries;
        service
    }
}

impl Destinations {
    fn lock(&self) -> MutexGuard<'_, Services> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that `service` has resolved `name` to the IPv4 addresses in `answer`. If `answer` is an error and `name`
    /// could be that of a service, counts a failure instead.
    pub fn record(&self, service: &str, name: &Name, answer: &Message) {
        if answer.metadata.response_code != ResponseCode::NoError && name.num_labels() == 1 {
            return self.record_failure(service, name);
        }
        if answer.answers.is_empty() {
            return;
        }
        let Some(name) = host_name(name) else { return };
        let mut services = self.lock();
        let Service { newer, older, .. } = services.touch(service);
        for record in &answer.answers {
            let RData::A(address) = &record.data else { continue };
            if newer.len() >= ADDRESSES_MAX / 2 && !newer.contains_key(&address.0) {
                *older = std::mem::take(newer);
            }
            let names =
                newer.entry(address.0).or_insert_with(|| older.remove(&address.0).unwrap_or_default());
            if names.last() != Some(&name) {
                names.retain(|known| *known != name);
                names.drain(..names.len().saturating_sub(NAMES_MAX - 1));
                names.push(name.clone());
            }
        }
    }

    /// Counts a failed query of `service` for `name`. See [`DestinationNames::failed`].
    pub fn record_failure(&self, service: &str, name: &Name) {
        let Some(name) = host_name(name) else { return };
        let mut services = self.lock();
        let failed = &mut services.touch(service).failed;
        if failed.len() < FAILED_MAX || failed.contains_key(&name) {
            *failed.entry(name).or_default() += 1;
        }
    }

    /// Looks up the names for pairs of a service and an address, and takes the failed queries.
    pub fn take(&self, wanted: &[(String, Ipv4Addr)]) -> DestinationNames {
        let mut services = self.lock();
        let names = |(service, address): &(String, Ipv4Addr)| {
            let service = services.by_name.get(service)?;
            let mut names = service.newer.get(address).or_else(|| service.older.get(address))?.clone();
            names.sort_unstable();
            Some(names)
        };
        let names = wanted.iter().map(|key| names(key).unwrap_or_default()).collect();
        let failed = services.by_name.iter_mut().flat_map(|(service, state)| {
            std::mem::take(&mut state.failed).into_iter().map(|(name, count)| (service.clone(), name, count))
        });
        DestinationNames { names, failed: failed.collect() }
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::Record;

    use super::*;
    use crate::message::empty_answer;

    fn resolve(destinations: &Destinations, service: &str, name: &str, address: u32) {
        let (name, mut answer) = (Name::from_ascii(name).unwrap(), empty_answer(ResponseCode::NoError));
        answer.answers.push(Record::from_rdata(name.clone(), 60, RData::A(Ipv4Addr::from(address).into())));
        destinations.record(service, &name, &answer);
    }

    #[test]
    fn names_are_kept_per_service_and_survive_a_crawler() {
        let destinations = Destinations::default();
        for name in ["B.example.", "a.example.", "b.example.", "*.example.", "10.0.0.1."] {
            resolve(&destinations, "app", name, 1);
        }
        (2..10_000).for_each(|address| resolve(&destinations, "crawler", "site.example.", address));
        let wanted = [("app", 1), ("crawler", 1), ("crawler", 2), ("crawler", 9_999)];
        let found = destinations.take(&wanted.map(|(service, address)| (service.to_owned(), address.into())));
        assert_eq!(found.names, [vec!["a.example", "b.example"], vec![], vec![], vec!["site.example"]]);
    }

    #[test]
    fn failed_names_are_bounded_and_reported_once() {
        let destinations = Destinations::default();
        for number in (0..100).chain([0]) {
            destinations.record_failure("app", &Name::from_ascii(format!("n{number}.example.")).unwrap());
        }
        let failed = destinations.take(&[]).failed;
        assert_eq!((failed.len(), &failed[0]), (FAILED_MAX, &("app".to_owned(), "n0.example".to_owned(), 2)));
        assert_eq!(destinations.take(&[]).failed, []);
    }
}
