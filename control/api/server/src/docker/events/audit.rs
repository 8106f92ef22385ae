//! Reports the records of the audit trail as events.

use std::pin::pin;
use std::sync::Arc;

use futures_util::StreamExt;
use mesh_convert::event::{FilterableEvent, from_audit_record};

use super::{StreamClosed, Subscriber, sleep_until};
use crate::cluster::store::ReplicatedStore;

/// Returns a future that sends new audit records to the client. If the client set `since`, first appends the records
/// stored since that time to `past`.
pub(super) fn send_audit_events(
    replicated: Arc<dyn ReplicatedStore>,
    subscriber: Subscriber,
    past: &mut Vec<FilterableEvent>,
) -> impl Future<Output = Result<(), StreamClosed>> + use<> {
    // Subscribe before reading the store, so that no record is missed.
    let (mut changes, store) = (replicated.events(), replicated.store());
    let mut last = store.audit_after(0).next_back().map_or(0, |(sequence, _)| sequence);
    if let Some(since) = subscriber.since {
        let records = store.audit_after(0).map(|(_, record)| record);
        past.extend(records.filter(|record| record.at >= since).map(from_audit_record));
    }
    async move {
        let mut end = pin!(sleep_until(subscriber.until));
        loop {
            tokio::select! {
                () = &mut end => return Ok(()),
                change = changes.next() => drop(change.ok_or(StreamClosed)?),
            }
            let store = replicated.store();
            let records: Vec<_> = store.audit_after(last).collect();
            for (sequence, record) in records {
                subscriber.emit(&from_audit_record(record)).await?;
                last = sequence;
            }
        }
    }
}
