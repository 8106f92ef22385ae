//! The audit trail: a bounded list of the changes that API clients have made.
//!
//! A record is written in the same transaction as the change that it describes, so neither exists without the other.
//! Records produce no [`Change`](super::Change), so a copy of the store that is updated with
//! [`replay`](super::Store::replay) does not receive them.

use std::sync::Arc;

use mesh_model::time::Timestamp;
use minicbor::{Decode, Encode};

use super::Store;
use crate::store::fair_log::{Entry, FairLog};

/// Maximum number of records in the audit trail. A record counts once for every started KiB.
pub const AUDIT_RECORDS_MAX: usize = 5000;
const RECORD_BYTES: usize = 1024;

/// The owner of a record: its user, and whether it describes a change instead of an access to data.
type Owner = (Arc<str>, bool);

pub(super) type AuditTrail = FairLog<Owner, Arc<AuditRecord>, AUDIT_RECORDS_MAX>;

/// An audit record of a change that an API client made to one object. It contains the names of the changed fields, but
/// never their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct AuditRecord {
    #[n(0)]
    pub at: Timestamp,
    /// The name of the user who made the change, `uid:NUMBER` for a client of the local API socket, or `token:ROLE` for
    /// a join.
    #[n(1)]
    pub user: String,
    /// The host name of the node that received the request, or the source address of a join.
    #[n(2)]
    pub node: String,
    /// The kind of change: `create`, `update` or `remove`. Joins and accesses to data have their own actions.
    #[n(3)]
    pub action: String,
    /// The type of the changed object, such as `service`.
    #[n(4)]
    pub kind: String,
    /// The ID of the changed object.
    #[n(5)]
    pub id: String,
    /// The name of the changed object.
    #[n(6)]
    pub name: String,
    /// The API names of the fields that an update changed.
    #[n(7)]
    pub fields: Vec<String>,
}

impl AuditRecord {
    pub(super) fn into_entry(self) -> Entry<Owner, Arc<Self>> {
        let is_change = matches!(self.action.as_str(), "create" | "update" | "remove");
        let weight = mesh_encoding::encoded_len(&self).div_ceil(RECORD_BYTES);
        Entry {
            owner: (self.user.as_str().into(), is_change),
            weight,
            item: Arc::new(self),
        }
    }
}

impl Store {
    /// Returns the audit records whose sequence number is above `sequence`, oldest first, with their sequence numbers.
    /// The first record of a cluster has the number 1, and a missing number belongs to an evicted record.
    pub fn audit_after(&self, sequence: u64) -> impl DoubleEndedIterator<Item = (u64, &AuditRecord)> {
        self.audit
            .after(sequence)
            .map(|(sequence, record)| (sequence, record.as_ref()))
    }

    /// Returns the oldest record of the user who holds most of the audit trail, if the trail is full.
    pub fn oldest_audit_record_of_dominant_user(&self) -> Option<&AuditRecord> {
        self.audit
            .oldest_of_dominant_owner()
            .map(|entry| entry.item.as_ref())
    }

    pub(super) fn append_audit(&mut self, record: AuditRecord) {
        self.audit.push(record.into_entry());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Expect, Key, Transaction, Write};
    use crate::testing::VirtualCluster;

    fn transaction(records: usize) -> Transaction {
        Transaction {
            at: Timestamp(1),
            writes: vec![Write::Audit(AuditRecord::default()); records],
        }
    }

    #[test]
    fn audit_trail_keeps_newest_records_across_snapshots() {
        let mut store = Store::default();
        store.apply(1, &transaction(AUDIT_RECORDS_MAX + 2)).unwrap();
        assert_ne!(store.digest(), Store::default().digest());
        let restored = Store::from_snapshot(&store.to_snapshot()).unwrap();
        let kept: Vec<_> = restored.audit_after(0).map(|(sequence, _)| sequence).collect();
        assert_eq!((kept.len(), kept[0]), (AUDIT_RECORDS_MAX, 3));
    }

    #[test]
    fn flood_of_records_evicts_neither_changes_nor_other_users() {
        let write = |user: &str, action: &str| {
            Write::Audit(AuditRecord {
                user: user.into(),
                action: action.into(),
                ..AuditRecord::default()
            })
        };
        let apply = |store: &mut Store, writes| {
            store
                .apply(
                    store.index() + 1,
                    &Transaction {
                        at: Timestamp(1),
                        writes,
                    },
                )
                .unwrap();
        };
        let mut store = VirtualCluster::new(1, 1).store;
        apply(&mut store, vec![write("ann", "update"), write("bob", "exec")]);
        apply(&mut store, vec![write("ann", "exec"); AUDIT_RECORDS_MAX]);
        let mut restored = Store::from_snapshot(&store.to_snapshot()).unwrap();
        for store in [&mut store, &mut restored] {
            apply(store, vec![write("bob", "remove")]);
            let kept: Vec<_> = store.audit_after(0).map(|(sequence, _)| sequence).collect();
            assert_eq!((kept.len(), &kept[..3]), (AUDIT_RECORDS_MAX, &[1, 2, 6][..]));
            assert_eq!(store.oldest_audit_record_of_dominant_user().unwrap().user, "ann");
        }
    }

    #[test]
    fn conflicting_transaction_leaves_no_audit_record() {
        let (mut store, mut conflicting) = (Store::default(), transaction(1));
        conflicting.writes.push(Write::Delete {
            key: Key::Cluster,
            expect: Expect::Any,
        });
        store.apply(1, &conflicting).unwrap_err();
        assert_eq!(store.audit_after(0).count(), 0);
    }
}
