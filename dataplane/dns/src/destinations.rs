//! Records which external names each service has resolved, so that the service map can show host names instead of IP
//! addresses.
//!
//! The daemon queries this state with [`crate::protocol::Command::Destinations`]. The names come from untrusted tasks,
//! so only valid host names are kept and every table has a size limit.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::IpAddr;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RData, Record};
use minicbor::{Decode, Encode};
use parking_lot::Mutex;

/// Maximum number of resolved addresses that are kept per service. At the limit, the older half is evicted.
const ADDRESSES_MAX: usize = 2048;
/// Maximum number of names that are kept for each address that a service has resolved.
const NAMES_MAX: usize = 8;
/// Maximum number of SRV, MX and TXT records that are kept per service. At the limit, the oldest is evicted.
const REFERRALS_MAX: usize = 64;
/// Maximum number of distinct names per service for which failed queries are counted. The counts are cleared each time
/// the daemon fetches them.
const FAILED_MAX: usize = 16;
/// Maximum number of services that are tracked. At the limit, the least recently active service is evicted.
const SERVICES_MAX: usize = 256;

/// The reply to [`crate::protocol::Command::Destinations`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct DestinationNames {
    /// One sorted list for each requested (service, address) pair. The list holds the DNS names that the service
    /// queried and that led to the address, directly or through an SRV or MX record.
    #[n(0)]
    pub names: Vec<Vec<String>>,
    /// The DNS queries that have failed since the previous request, as (service, name, count) tuples. A query counts as
    /// failed if `mesh.egress` denied it, or if it was for a single-label name that did not resolve.
    #[n(1)]
    pub failed: Vec<(String, String, u64)>,
}

impl DestinationNames {
    /// Removes the entries that a correct server does not send. meshd keeps the names in memory and shows them to
    /// users, so it cannot rely on the checks in the server.
    pub(crate) fn sanitized(mut self) -> Self {
        let is_name = |name: &String| {
            name.len() <= Name::MAX_LENGTH
                && name
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        for names in &mut self.names {
            names.truncate(NAMES_MAX);
            names.retain(is_name);
        }
        self.failed.truncate(SERVICES_MAX * FAILED_MAX);
        self.failed.retain(|(service, name, count)| {
            is_name(service) && is_name(name) && u32::try_from(*count).is_ok()
        });
        self
    }
}

/// The external DNS names that each service has resolved, and the names that it failed to resolve. Queries from
/// standalone containers are recorded under an empty service name.
#[derive(Debug, Default)]
pub(crate) struct Destinations(Mutex<Services>);

#[derive(Debug, Default)]
struct Services {
    by_name: HashMap<String, Service>,
    /// Number of queries recorded so far. It serves as the logical clock for `Service::last_used`.
    queries: u64,
}

#[derive(Debug, Default)]
struct Service {
    last_used: u64,
    /// A map from each address to the queried DNS names that resolved to it, with the most recent name last. When this
    /// map is full, its contents replace those of `older`, and it starts empty again.
    newer: HashMap<IpAddr, Vec<String>>,
    /// The previous contents of `newer`. An address moves back to `newer` when the service resolves it again.
    older: HashMap<IpAddr, Vec<String>>,
    failed: BTreeMap<String, u64>,
    /// The queried name and the target host of recent SRV and MX records, oldest first. TXT records have no target.
    referrals: VecDeque<(String, Option<String>)>,
}

impl Service {
    fn record_referrals(&mut self, name: &str, answer: &Message) {
        for record in answer.answers.iter().take(REFERRALS_MAX) {
            let target = match &record.data {
                RData::SRV(srv) => host_name(&srv.target),
                RData::MX(mx) => host_name(&mx.exchange),
                RData::TXT(_) => None,
                _ => continue,
            };
            let referral = (name.to_owned(), target);
            self.referrals.retain(|known| *known != referral);
            if self.referrals.len() >= REFERRALS_MAX {
                self.referrals.pop_front();
            }
            self.referrals.push_back(referral);
        }
    }

    /// Returns the sorted names that the service has looked up in order to connect to `address`.
    fn names_of(&self, address: IpAddr) -> Option<Vec<String>> {
        let mut names = self
            .newer
            .get(&address)
            .or_else(|| self.older.get(&address))?
            .clone();
        for (name, target) in &self.referrals {
            if target.as_ref().is_some_and(|target| names.contains(target)) && !names.contains(name) {
                names.push(name.clone());
            }
        }
        // A client of `_SERVICE._PROTOCOL.NAME` may read its options from the TXT record of `NAME`.
        for (name, target) in &self.referrals {
            let is_below =
                |srv: &String| srv.starts_with('_') && srv.splitn(3, '.').nth(2) == Some(name.as_str());
            if target.is_none() && names.iter().any(is_below) && !names.contains(name) {
                names.push(name.clone());
            }
        }
        names.truncate(NAMES_MAX);
        names.sort_unstable();
        Some(names)
    }
}

/// Returns the records from which a client takes addresses: the answer section, and the additional records of SRV
/// targets (RFC 2782).
pub(crate) fn usable_records(answer: &Message) -> impl Iterator<Item = &Record> {
    let is_target = move |extra: &&Record| {
        let mut records = answer.answers.iter().take(REFERRALS_MAX);
        records.any(|record| matches!(&record.data, RData::SRV(srv) if srv.target == extra.name))
    };
    answer
        .answers
        .iter()
        .chain(answer.additionals.iter().filter(is_target))
}

/// Returns `name` in lower case and without the trailing dot, or `None` if it is not a host name.
fn host_name(name: &Name) -> Option<String> {
    let is_valid = |label: &[u8]| {
        label
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
    };
    let text = name
        .iter()
        .all(is_valid)
        .then(|| name.to_ascii().trim_end_matches('.').to_ascii_lowercase())?;
    (!text.is_empty() && text.parse::<IpAddr>().is_err()).then_some(text)
}

impl Services {
    fn touch(&mut self, service: &str) -> &mut Service {
        if self.by_name.len() >= SERVICES_MAX && !self.by_name.contains_key(service) {
            let oldest = self.by_name.values().map(|service| service.last_used).min();
            self.by_name
                .retain(|_, service| Some(service.last_used) != oldest);
        }
        self.queries += 1;
        let service = self.by_name.entry(service.to_owned()).or_default();
        service.last_used = self.queries;
        service
    }
}

impl Destinations {
    /// Records that `service` has resolved `name` to the addresses in `answer`. If `answer` is an error and `name`
    /// has a single label, as a service name does, counts a failed query instead.
    pub fn record(&self, service: &str, name: &Name, answer: &Message) {
        if answer.metadata.response_code != ResponseCode::NoError && name.num_labels() == 1 {
            return self.record_failure(service, name);
        }
        if answer.answers.is_empty() {
            return;
        }
        let Some(name) = host_name(name) else { return };
        let mut services = self.0.lock();
        let state = services.touch(service);
        state.record_referrals(&name, answer);
        let Service { newer, older, .. } = state;
        for record in usable_records(answer) {
            let Some(address) = record.data.ip_addr() else {
                continue;
            };
            if newer.len() >= ADDRESSES_MAX / 2 && !newer.contains_key(&address) {
                *older = std::mem::take(newer);
            }
            let names = newer
                .entry(address)
                .or_insert_with(|| older.remove(&address).unwrap_or_default());
            if names.last() != Some(&name) {
                names.retain(|known| *known != name);
                names.drain(..names.len().saturating_sub(NAMES_MAX - 1));
                names.push(name.clone());
            }
        }
    }

    /// Records that `service` sent a query for `name` and that the query failed. See [`DestinationNames::failed`].
    pub fn record_failure(&self, service: &str, name: &Name) {
        let Some(name) = host_name(name) else { return };
        let mut services = self.0.lock();
        let failed = &mut services.touch(service).failed;
        if failed.len() < FAILED_MAX || failed.contains_key(&name) {
            *failed.entry(name).or_default() += 1;
        }
    }

    /// Returns the recorded names for each (service, address) pair in `wanted`. Also returns and clears the counts of
    /// failed queries.
    pub fn take(&self, wanted: &[(String, IpAddr)]) -> DestinationNames {
        let mut services = self.0.lock();
        let names = |(service, address): &(String, IpAddr)| services.by_name.get(service)?.names_of(*address);
        let names = wanted.iter().map(|key| names(key).unwrap_or_default()).collect();
        let failed = services.by_name.iter_mut().flat_map(|(service, state)| {
            std::mem::take(&mut state.failed)
                .into_iter()
                .map(|(name, count)| (service.clone(), name, count))
        });
        DestinationNames {
            names,
            failed: failed.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_proto::rr::rdata::{SRV, TXT};

    use super::*;
    use crate::message::empty_answer;

    fn resolve(destinations: &Destinations, service: &str, name: &str, address: u32) {
        let (name, mut answer) = (
            Name::from_ascii(name).unwrap(),
            empty_answer(ResponseCode::NoError),
        );
        answer.answers.push(Record::from_rdata(
            name.clone(),
            60,
            RData::A(Ipv4Addr::from(address).into()),
        ));
        destinations.record(service, &name, &answer);
    }

    #[test]
    fn busy_service_does_not_evict_names_of_other_services() {
        let destinations = Destinations::default();
        for name in [
            "B.example.",
            "a.example.",
            "b.example.",
            "*.example.",
            "10.0.0.1.",
        ] {
            resolve(&destinations, "app", name, 1);
        }
        (2..10_000).for_each(|address| resolve(&destinations, "crawler", "site.example.", address));
        let wanted = [("app", 1), ("crawler", 1), ("crawler", 2), ("crawler", 9_999)];
        let found = destinations.take(
            &wanted.map(|(service, address)| (service.to_owned(), Ipv4Addr::from_bits(address).into())),
        );
        assert_eq!(
            found.names,
            [
                vec!["a.example", "b.example"],
                vec![],
                vec![],
                vec!["site.example"]
            ]
        );
    }

    #[test]
    fn hostile_names_are_removed_from_reply() {
        let names = ["a.example".to_owned(), "\x1b[2J".to_owned(), "a".repeat(256)];
        let failed = names.clone().map(|name| (String::new(), name, 1));
        let reply = DestinationNames {
            names: vec![names.to_vec()],
            failed: failed.to_vec(),
        }
        .sanitized();
        assert_eq!(
            reply,
            DestinationNames {
                names: vec![names[..1].to_vec()],
                failed: failed[..1].to_vec()
            }
        );
    }

    #[test]
    fn failed_query_list_is_capped_and_cleared_on_read() {
        let destinations = Destinations::default();
        for number in (0..100).chain([0]) {
            destinations.record_failure("app", &Name::from_ascii(format!("n{number}.example.")).unwrap());
        }
        let failed = destinations.take(&[]).failed;
        assert_eq!(
            (failed.len(), &failed[0]),
            (FAILED_MAX, &("app".to_owned(), "n0.example".to_owned(), 2))
        );
        assert_eq!(destinations.take(&[]).failed, []);
    }

    #[test]
    fn destination_includes_srv_and_txt_names() {
        let (destinations, name) = (Destinations::default(), |text: &str| {
            Name::from_ascii(text).unwrap()
        });
        let options = || RData::TXT(TXT::try_from("a=b".to_owned()).unwrap());
        let srv = RData::SRV(SRV::new(0, 0, 27017, name("a.example.")));
        for (query, data) in [
            ("db.example.", options()),
            ("other.example.", options()),
            ("_db._tcp.db.example.", srv),
        ] {
            let mut answer = empty_answer(ResponseCode::NoError);
            answer.answers.push(Record::from_rdata(name(query), 60, data));
            let additional = RData::A(Ipv4Addr::from_bits(2).into());
            answer
                .additionals
                .push(Record::from_rdata(name("a.example."), 60, additional));
            destinations.record("app", &name(query), &answer);
        }
        resolve(&destinations, "app", "a.example.", 1);
        let found =
            destinations.take(&[1, 2].map(|address| ("app".to_owned(), Ipv4Addr::from_bits(address).into())));
        assert_eq!(found.names[0], ["_db._tcp.db.example", "a.example", "db.example"]);
        assert_eq!(found.names[1], ["_db._tcp.db.example", "db.example"]);
    }
}
