//! The parts of an audited commit that the jobs share with the API server: the audit trail's limit, and the errors.

use std::time::Duration;

use mesh_core::store::{Conflict, Store, Transaction, Write};
use mesh_process::limits::Resource;
use mesh_raft::proposal::ProposalEncodeError;
use mesh_raft::{ProposeError, ReadError};

/// The age below which the eviction of a record is reported. Evicting older records is routine.
const RECENT: Duration = Duration::from_hours(1);

const AUDIT_TRAIL: Resource = Resource {
    name: "audit-trail",
    finding: "filled the audit trail within an hour, so its recent records are being lost; inspect them with \
              `meshctl events --filter type=audit --since 1h`",
};

/// A function that appends audit records to a transaction, which describe its changes to the store.
pub type Audit = fn(&Store, &mut Transaction);

/// Appends the audit `records` to `transaction`, and reports it if the audit trail is losing recent records.
pub fn append_audit_records(
    store: &Store,
    transaction: &mut Transaction,
    records: impl IntoIterator<Item = Write>,
) {
    transaction.writes.extend(records);
    if let Some(oldest) = store.oldest_audit_record_of_dominant_user()
        && transaction.at.since(oldest.at) < RECENT
    {
        AUDIT_TRAIL.reached(format_args!("user {}", oldest.user));
    }
}

/// The reason why the replicated store could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Every attempt has conflicted with a concurrent write.
    #[error("conflict with concurrent updates ({0}); try again")]
    Conflict(Conflict),
    #[error("{}", describe(.0))]
    Propose(#[from] ProposeError),
}

impl CommitError {
    /// Returns whether another attempt may succeed.
    pub fn is_retryable(&self) -> bool {
        !matches!(self, Self::Propose(ProposeError::Encode(_)))
    }
}

fn describe(error: &ProposeError) -> String {
    match error {
        ProposeError::Encode(ProposalEncodeError::Version(refusal)) => refusal.to_string(),
        ProposeError::Encode(_) => error.to_string(),
        _ if error.is_outcome_unknown() => error.to_string(),
        _ => format!("{error}; the change was not made, so try again"),
    }
}
