//! Commands that record the progress of a canary analysis, and promote a canary.

use std::time::Duration;

use mesh_model::canary_analysis::Analysis;
use mesh_model::id::ServiceId;
use mesh_model::time::Timestamp;

use super::find;
use crate::command::refusal::Refusal;
use crate::leader::orchestrate::canary;
use crate::store::{Store, Transaction, Write};

/// Minimum time between two store writes that update the canary's evidence but not its verdict. Evidence collected
/// since the last write is lost if the leader changes.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Builds the transaction that stores `analysis`. Depending on its verdict, the transaction also
/// continues, holds or rolls back the update.
///
/// Returns `None` if that canary is not being analysed, or if nothing needs to be written yet.
pub fn record_canary_analysis(
    store: &Store,
    id: ServiceId,
    analysis: &Analysis,
    now: Timestamp,
) -> Option<Transaction> {
    let service = store.service(id)?;
    let stored = service
        .running_analysis()
        .filter(|it| it.spec_version == analysis.spec_version)?;
    let analysis = Analysis {
        ready_at: stored.ready_at,
        ..analysis.clone()
    };
    let is_due = analysis != stored && now.since(service.meta.updated_at) >= SAVE_INTERVAL;
    (is_due || (analysis.verdict, analysis.finding) != (stored.verdict, stored.finding)).then(|| {
        Transaction {
            at: now,
            writes: vec![Write::update(
                canary::with_analysis(store, service, analysis, now).into(),
            )],
        }
    })
}

/// Builds the transaction that gives all replicas the canary's version. The next update is a canary again.
///
/// Fails unless the service has a canary whose update is not paused by a failure.
pub fn promote_canary(store: &Store, id: ServiceId, now: Timestamp) -> Result<Transaction, Refusal> {
    let service = find::service(store, id)?;
    let promoted = canary::promoted(store, service).ok_or_else(|| {
        let name = &service.spec.name;
        Refusal::invalid(
            "service",
            format!("{name} has no running canary; see `meshctl service ps {name}`"),
        )
    })?;
    Ok(Transaction {
        at: now,
        writes: vec![Write::update(promoted.into())],
    })
}
