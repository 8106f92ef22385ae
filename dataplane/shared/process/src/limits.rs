//! Records which owner has reached its limit of which shared resource, for `meshctl doctor` and the metric
//! `mesh_limit_reached`. `docs/concepts/shared-resources.md` lists the resources.
//!
//! Like a log, the record belongs to the process. Code that enforces a limit declares a [`Resource`] and calls
//! [`Resource::reached`].

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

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

/// The party that has reached a limit. Any displayable name converts to an owner of the kind [`OwnerKind::Member`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    pub kind: OwnerKind,
    pub name: String,
}

/// The relation of an [`Owner`] to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnerKind {
    /// A part of the cluster, such as a task, a node or a user.
    Member,
    /// An unauthenticated client, which is known only by its address.
    Client,
}

impl Owner {
    /// Returns the client that has the IP address or prefix `address`.
    pub fn client(address: impl fmt::Display) -> Self {
        Self {
            kind: OwnerKind::Client,
            name: format!("client {address}"),
        }
    }
}

impl<T: fmt::Display> From<T> for Owner {
    fn from(name: T) -> Self {
        Self {
            kind: OwnerKind::Member,
            name: name.to_string(),
        }
    }
}

impl Resource {
    /// Lists `owner`, such as `task web.1` or `client 192.0.2.7`, for the next five minutes.
    pub fn reached(self, owner: impl Into<Owner>) {
        let owner = owner.into();
        RECORD.lock().insert(self, &owner, Instant::now());
    }

    /// Replaces the listed owners. This suits a resource whose usage is measured periodically.
    pub fn set_owners(self, owners: impl IntoIterator<Item = impl Into<Owner>>) {
        let mut record = RECORD.lock();
        let now = Instant::now();
        record.0.remove(&self);
        owners
            .into_iter()
            .for_each(|owner| record.insert(self, &owner.into(), now));
    }
}

/// An owner that has reached its limit of a resource. It is displayed as a finding of `meshctl doctor`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReachedLimit {
    pub resource: Resource,
    pub owner: String,
    pub owner_kind: OwnerKind,
}

impl fmt::Display for ReachedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.owner, self.resource.finding)
    }
}

/// Returns the limits that were reached in this process within the last five minutes.
pub fn recent() -> Vec<ReachedLimit> {
    RECORD.lock().recent(Instant::now())
}

/// The time at which each owner last reached its limit, by resource.
#[derive(Default)]
struct Record(BTreeMap<Resource, BTreeMap<(String, OwnerKind), Instant>>);

impl Record {
    fn insert(&mut self, resource: Resource, owner: &Owner, now: Instant) {
        // An owner can choose parts of its name, and the metrics encoder does not escape label values.
        let is_plain = |letter: &char| matches!(letter, ' '..='~') && !matches!(letter, '"' | '\\');
        let owners = self.0.entry(resource).or_default();
        owners.insert(
            (
                owner
                    .name
                    .chars()
                    .filter(is_plain)
                    .take(OWNER_LENGTH_MAX)
                    .collect(),
                owner.kind,
            ),
            now,
        );
        if owners.len() > OWNERS_MAX
            && let Some(oldest) = owners
                .iter()
                .min_by_key(|(_, time)| **time)
                .map(|(owner, _)| owner.clone())
        {
            owners.remove(&oldest);
        }
    }

    fn recent(&self, now: Instant) -> Vec<ReachedLimit> {
        let all = self
            .0
            .iter()
            .flat_map(|(resource, owners)| owners.iter().map(|entry| (*resource, entry)));
        all.filter(|(_, (_, time))| now.duration_since(**time) < RETENTION)
            .map(|(resource, ((owner, kind), _))| ReachedLimit {
                owner_kind: *kind,
                resource,
                owner: owner.clone(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: Resource = Resource {
        name: "table",
        finding: "has filled the table",
    };
    const QUEUE: Resource = Resource {
        name: "queue",
        finding: "has filled the queue",
    };

    fn findings(record: &Record, now: Instant) -> Vec<String> {
        record.recent(now).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn owner_is_listed_with_plain_name_for_five_minutes() {
        let (mut record, start) = (Record::default(), Instant::now());
        record.insert(TABLE, &"task \"a\\\n\x1b".into(), start);
        assert_eq!(
            findings(&record, start + RETENTION / 2),
            ["task a has filled the table"]
        );
        assert!(findings(&record, start + RETENTION).is_empty());
    }

    #[test]
    fn many_owners_do_not_displace_owners_of_other_resources() {
        let (mut record, start) = (Record::default(), Instant::now());
        record.insert(QUEUE, &"task a".into(), start);
        for number in 0..100 {
            record.insert(
                TABLE,
                &Owner::client(number),
                start + Duration::from_millis(number),
            );
        }
        let kinds: Vec<_> = record.recent(start).iter().map(|it| it.owner_kind).collect();
        assert_eq!(kinds[..2], [OwnerKind::Member, OwnerKind::Client]);
        let findings = findings(&record, start + Duration::from_secs(1));
        assert_eq!(findings.len(), 1 + OWNERS_MAX);
        assert_eq!(
            findings[..2],
            ["task a has filled the queue", "client 92 has filled the table"]
        );
    }
}
