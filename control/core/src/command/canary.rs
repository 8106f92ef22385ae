//! The command with which the leader records the progress of a canary analysis and acts on its result.

use std::time::Duration;

use crate::canary_analysis::{Analysis, Evidence};
use crate::id::ServiceId;
use crate::orchestrate::canary;
use crate::store::{Store, Transaction, Write};
use crate::time::Timestamp;

/// Minimum time between two store writes that update the canary's evidence but not its verdict. Evidence collected
/// since the last write is lost if the leader changes.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Builds the transaction that stores `evidence` for the canary with `spec_version`. Depending on the resulting
/// verdict, the transaction also continues, holds or rolls back the update.
///
/// Returns `None` if that canary is not being analysed, or if nothing needs to be written yet.
pub fn record_canary_evidence(
    store: &Store,
    id: ServiceId,
    spec_version: u64,
    evidence: &Evidence,
    now: Timestamp,
) -> Option<Transaction> {
    let service = store.service(id)?;
    let stored = service.running_analysis().filter(|analysis| analysis.spec_version == spec_version)?;
    let mut analysis = Analysis { evidence: evidence.clone(), ..stored.clone() };
    analysis.verdict = analysis.decide(service.spec.update.monitor, now);
    let is_due = analysis != stored && now.since(service.meta.updated_at) >= SAVE_INTERVAL;
    (is_due || analysis.verdict != stored.verdict).then(|| Transaction {
        at: now,
        writes: vec![Write::update(canary::with_analysis(store, service, analysis, now).into())],
    })
}
