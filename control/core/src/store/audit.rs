//! The audit trail: a bounded list of the changes that API clients have made.
//!
//! A record is written in the same transaction as the change that it describes, so neither exists without the other.
//! Records produce no [`Change`](super::Change), so a copy of the store that is updated with
//! [`replay`](super::Store::replay) does not receive them.

use minicbor::{Decode, Encode};

use crate::time::Timestamp;

/// Maximum number of records in the audit trail. Beyond this limit, each new record evicts the oldest.
pub const AUDIT_RECORDS_MAX: usize = 5000;

/// An audit record of a change that an API client made to one object. It contains the names of the changed fields, but
/// never their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct AuditRecord {
    #[n(0)]
    pub at: Timestamp,
    /// The name of the user who made the change, or `uid:NUMBER` for a client of the local API socket.
    #[n(1)]
    pub user: String,
    /// The host name of the node that received the request.
    #[n(2)]
    pub node: String,
    /// The kind of change: `create`, `update` or `remove`. An access to data has its own action, such as `exec`.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Expect, Key, Store, Transaction, Write};
    use crate::version::NeedsUpgrade;

    fn transaction(records: usize) -> Transaction {
        Transaction { at: Timestamp(1), writes: vec![Write::Audit(AuditRecord::default()); records] }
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
    fn conflicting_transaction_leaves_no_audit_record() {
        let (mut store, mut conflicting) = (Store::default(), transaction(1));
        conflicting.writes.push(Write::Delete { key: Key::Cluster, expect: Expect::Any });
        store.apply(1, &conflicting).unwrap_err();
        assert_eq!(store.audit_after(0).count(), 0);
    }

    #[test]
    fn audit_records_require_cluster_version_two() {
        let encoded = mesh_encoding::encode(&transaction(1));
        assert_eq!(NeedsUpgrade::check(&encoded, 1), Err(NeedsUpgrade { required: 2, cluster: 1 }));
    }
}
