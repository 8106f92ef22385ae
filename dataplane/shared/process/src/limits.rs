//! Records which owner has reached its limit of which shared resource, for `meshctl doctor` and the metric
//! `mesh_limit_reached`. `docs/concepts/shared-resources.md` lists the resources.
//!
//! Like a log, the record belongs to the process. Code that enforces a limit declares a [`Resource`] and calls
//! [`Resource::reached`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Time for which an owner is listed after it has reached a limit.
const RETENTION: Duration = Duration::from_mins(5);
/// Maximum number of listed owners of one resource. A further owner replaces the least recent one.
const OWNERS_MAX: usize = 8;
/// Maximum length of an owner's name, in characters.
const OWNER_LENGTH_MAX: usize = 160;

static RECORD: Mutex<Record> = Mutex::new(Record(BTreeMap::new()));

/// A resource of which each client, task, user or worker may use only a part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resource {
    /// The value of the metric's label `resource`, such as `connection-table`.
    pub name: &'static str,
    /// The text that follows the owner's name in `meshctl doctor`. It gives the limit, its effect and the remedy.
    pub finding: &'static str,
}

impl Resource {
    /// Lists `owner`, such as `task web.1` or `client 192.0.2.7`, for the next five minutes.
    pub fn reached(self, owner: impl fmt::Display) {
        let owner = owner.to_string();
        record().insert(self, &owner, Instant::now());
    }

    /// Replaces the listed owners. This suits a resource whose usage is measured periodically.
    pub fn set_owners(self, owners: impl IntoIterator<Item = String>) {
        let (mut record, now) = (record(), Instant::now());
        record.0.remove(&self);
        owners.into_iter().for_each(|owner| record.insert(self, &owner, now));
    }
}

/// An owner that has reached its limit of a resource. It is displayed as a finding of `meshctl doctor`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReachedLimit {
    pub resource: Resource,
    pub owner: String,
}

impl fmt::Display for ReachedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.owner, self.resource.finding)
    }
}

/// Returns the limits that were reached in this process within the last five minutes.
pub fn recent() -> Vec<ReachedLimit> {
    record().recent(Instant::now())
}

fn record() -> MutexGuard<'static, Record> {
    RECORD.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The time at which each owner last reached its limit, by resource.
#[derive(Default)]
struct Record(BTreeMap<Resource, BTreeMap<String, Instant>>);

impl Record {
    fn insert(&mut self, resource: Resource, owner: &str, now: Instant) {
        // An owner can choose parts of its name, and the metrics encoder does not escape label values.
        let is_plain = |letter: &char| matches!(letter, ' '..='~') && !matches!(letter, '"' | '\\');
        let owners = self.0.entry(resource).or_default();
        owners.insert(owner.chars().filter(is_plain).take(OWNER_LENGTH_MAX).collect(), now);
        if owners.len() > OWNERS_MAX
            && let Some(oldest) = owners.iter().min_by_key(|(_, time)| **time).map(|(owner, _)| owner.clone())
        {
            owners.remove(&oldest);
        }
    }

    fn recent(&self, now: Instant) -> Vec<ReachedLimit> {
        let all = self.0.iter().flat_map(|(resource, owners)| owners.iter().map(|entry| (*resource, entry)));
        all.filter(|(_, (_, time))| now.duration_since(**time) < RETENTION)
            .map(|(resource, (owner, _))| ReachedLimit { resource, owner: owner.clone() })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: Resource = Resource { name: "table", finding: "has filled the table" };
    const QUEUE: Resource = Resource { name: "queue", finding: "has filled the queue" };

    fn findings(record: &Record, now: Instant) -> Vec<String> {
        record.recent(now).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn owner_is_listed_with_plain_name_for_five_minutes() {
        let (mut record, start) = (Record::default(), Instant::now());
        record.insert(TABLE, "task \"a\\\n\x1b", start);
        assert_eq!(findings(&record, start + RETENTION / 2), ["task a has filled the table"]);
        assert!(findings(&record, start + RETENTION).is_empty());
    }

    #[test]
    fn many_owners_do_not_displace_owners_of_other_resources() {
        let (mut record, start) = (Record::default(), Instant::now());
        record.insert(QUEUE, "task a", start);
        for number in 0..100 {
            record.insert(TABLE, &format!("client {number}"), start + Duration::from_millis(number));
        }
        let findings = findings(&record, start + Duration::from_secs(1));
        assert_eq!(findings.len(), 1 + OWNERS_MAX);
        assert_eq!(findings[..2], ["task a has filled the queue", "client 92 has filled the table"]);
    }
}
