//! Reports the records of the audit trail as events.

use std::pin::pin;
use std::sync::Arc;

use futures_util::StreamExt;
use mesh_convert::event::{FilterableEvent, from_audit_record, lost_audit_records};
use mesh_core::store::Store;
use mesh_model::time::Timestamp;
use mesh_watch::ReplicatedStore;

use super::{StreamClosed, Subscriber, sleep_until};

/// Returns a future that sends new audit records to the client. If the client set `since`, first appends the records
/// stored since that time to `past`.
pub(super) fn send_audit_events(
    replicated: Arc<dyn ReplicatedStore>,
    subscriber: Subscriber,
    past: &mut Vec<FilterableEvent>,
) -> impl Future<Output = Result<(), StreamClosed>> + use<> {
    // Subscribe before reading the store, so that no record is missed.
    let (mut changes, store) = (replicated.events(), replicated.store());
    let mut last = store
        .audit_after(0)
        .next_back()
        .map_or(0, |(sequence, _)| sequence);
    if let Some(since) = subscriber.since {
        past.extend(losses(&store, since, subscriber.until));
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
                if sequence > last + 1 {
                    subscriber
                        .emit(&lost_audit_records(sequence - last - 1, record.at))
                        .await?;
                }
                subscriber.emit(&from_audit_record(record)).await?;
                last = sequence;
            }
        }
    }
}

/// Returns one event for all evicted records that can be from between `since` and `until`. Its time is that of the
/// record after the last gap in the trail.
fn losses(store: &Store, since: Timestamp, until: Option<Timestamp>) -> Option<FilterableEvent> {
    let until = until.unwrap_or(Timestamp(u64::MAX));
    let (mut count, mut end, mut previous) = (0, since, (0, Timestamp::ZERO));
    for (sequence, record) in store.audit_after(0) {
        let missing = sequence - previous.0 - 1;
        if missing > 0 && record.at >= since && previous.1 <= until {
            (count, end) = (count + missing, record.at.min(until));
        }
        previous = (sequence, record.at);
    }
    (count > 0).then(|| lost_audit_records(count, end))
}
