//! Decides when the cluster is backed up, what a backup contains, and which snapshots are kept.
//!
//! [`next_step`] derives the leader's next step from the store alone, so a new leader continues where the previous leader
//! stopped. A job of the leader performs the steps with restic. Each [`Item`] is one restic
//! snapshot, and all snapshots of a run have the same time.

mod contents;
pub(crate) mod destination;
pub mod restore;
pub(crate) mod saved;
mod snapshots;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use self::saved::whole_seconds;
use super::data;
use super::data::directory::pinned_places;
use super::data::has_inventory;

pub use self::contents::{Capture, captures, image_references};
pub use self::saved::saved_at;
pub use self::snapshots::{Snapshot, expired};
use mesh_model::id::NodeId;
use mesh_model::label::{self, Labels, Parsed, ServiceValues};
use mesh_model::object::{
    BackupRun, BackupSettings, Backups, Item, PendingItem, Repository, RepositoryCheck, StepError, Trigger,
};
use mesh_model::time::Timestamp;
use mesh_model::version::ClusterVersion;

use crate::command::refusal::Refusal;
use crate::features::data::{LARGE_DIRECTORY, Saving};
use crate::leader::orchestrate::timetable::time_after;
use crate::store::{Change, Delta, Expect, Key, Store, Transaction, Write};

/// Number of parts into which the checks divide the repository's data. Each check reads one part.
pub const CHECK_PARTS: u8 = 10;

/// Time between two checks. It is less than a week, so that a daily run checks on the same weekday.
const CHECK_INTERVAL: Duration = Duration::from_hours(7 * 24 - 12);

/// Time after which a failed run is repeated. There is only one repetition, because each run freezes tasks.
const RETRY_DELAY: Duration = Duration::from_mins(10);

/// Time after its scheduled time from which a run that has not succeeded is overdue.
const OVERDUE_AFTER: Duration = Duration::from_hours(6);

/// The cluster version that introduces [`Backups::is_append_only`].
const APPEND_ONLY_SINCE: ClusterVersion = 5;

/// The cluster version from which every leader keeps the snapshots that later backups reuse.
const REUSE_SINCE: ClusterVersion = 5;

/// The leader's next action.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    Wait,
    Commit(Transaction),
    /// Commit the transaction, which begins a run, and then perform the run.
    Run(Transaction),
    /// Fetch the item onto the node.
    Restore(PendingItem, NodeId),
}

/// Returns the next step. The caller must not be performing a step, so a run in progress has been interrupted.
pub fn next_step(store: &Store, now: Timestamp) -> Step {
    let Some(backups) = store.backups() else {
        return Step::Wait;
    };
    if let Some(step) = restore::next_step(store, backups, now) {
        return step;
    }
    if store.is_rehearsal() {
        return Step::Wait;
    }
    let mut next = Backups::clone(backups);
    if next.running.is_some() {
        next.record_error("the run was interrupted", "the leader has changed or restarted");
        end_run(&mut next, now);
        return Step::Commit(put(store, next, now));
    }
    let is_due = |at: Option<Timestamp>| at.is_some_and(|at| at <= now);
    let trigger = next
        .requested
        .take()
        .or(is_due(next.next_run).then_some(Trigger::Schedule));
    if let Some(trigger) = trigger.or(is_due(next.retry_at).then_some(Trigger::Retry)) {
        let number = next.next_number();
        next.running = Some(BackupRun {
            number,
            trigger,
            started_at: whole_seconds(now),
            volumes: 0,
            images: 0,
            added: 0,
            errors: Vec::new(),
        });
        next.retry_at = None;
        return Step::Run(put(store, next, now));
    }
    // The times differ if the clock has stepped back.
    next.next_run = run_after(&next.settings, now);
    if next.next_run == backups.next_run {
        Step::Wait
    } else {
        Step::Commit(put(store, next, now))
    }
}

/// Returns the transaction that stores `backups`. It is empty if nothing changes.
pub fn put(store: &Store, backups: Backups, now: Timestamp) -> Transaction {
    let write = match store.backups() {
        Some(old) if **old == backups => None,
        Some(_) => Some(Write::update(backups.into())),
        None => Some(Write::create(backups.into())),
    };
    Transaction {
        at: now,
        writes: Vec::from_iter(write),
    }
}

/// Returns the encoded `store` with the later `progress` of its run, and without the repository's credentials.
pub fn state_to_save(mut store: Store, progress: Backups) -> Vec<u8> {
    let old = store.backups().cloned();
    let new = Backups {
        repository: Repository::default(),
        ..progress
    };
    store.apply_change(Change::Backups(Delta {
        old,
        new: Some(new.into()),
    }));
    store.to_snapshot()
}

/// Returns the cluster's backups. Fails if they are not set up.
pub fn configured(store: &Store) -> Result<&Backups, Refusal> {
    let reason = "backups are not set up; run `meshctl backup setup REPOSITORY`";
    store.backups().map(AsRef::as_ref).ok_or(Refusal::BackupConflict {
        reason: reason.to_owned(),
    })
}

/// Fails if the cluster must not write to the repository.
pub fn check_writable(store: &Store) -> Result<(), Refusal> {
    let reason = "this cluster is a rehearsal of a restore, so it writes no backups; run `meshctl backup confirm` if it \
        replaces the original";
    if store.is_rehearsal() {
        Err(Refusal::BackupConflict {
            reason: reason.to_owned(),
        })
    } else {
        Ok(())
    }
}

/// Builds the transaction that sets backups up or changes their settings. Another location starts without history.
/// `is_append_only` is the result of a test of the storage, if there was one.
///
/// Fails if the settings are invalid, or during a rehearsal.
pub fn set_up(
    store: &Store,
    repository: Repository,
    settings: BackupSettings,
    is_append_only: Option<bool>,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    check_writable(store)?;
    check_settings(&settings, now)?;
    let old = store.backups().map_or_default(|it| Backups::clone(it));
    let mut next = if old.repository.location == repository.location {
        old
    } else {
        check_not_restoring(&old)?;
        Backups {
            meta: old.meta,
            scheduled_since: now,
            ..Backups::default()
        }
    };
    if (&next.settings.schedule, &next.settings.time_zone) != (&settings.schedule, &settings.time_zone) {
        (next.scheduled_since, next.next_run) = (now, None);
    }
    next.next_run = next.next_run.or(run_after(&settings, now));
    let is_append_only = is_append_only.unwrap_or(next.is_append_only);
    record_append_only(&mut next, store, is_append_only);
    Ok(put(
        store,
        Backups {
            repository,
            settings,
            covers_directories: has_inventory(store),
            ..next
        },
        now,
    ))
}

/// Builds the transaction that ends the backups and deletes the credentials.
pub fn disable(store: &Store, now: Timestamp) -> Result<Transaction, Refusal> {
    check_writable(store)?;
    check_not_restoring(configured(store)?)?;
    Ok(Transaction {
        at: now,
        writes: vec![Write::Delete {
            key: Key::Backups,
            expect: Expect::Any,
        }],
    })
}

fn check_not_restoring(backups: &Backups) -> Result<(), Refusal> {
    let Some(PendingItem { item, .. }) = backups.pending.first() else {
        return Ok(());
    };
    let reason = format!(
        "{item} has not been restored yet; see `meshctl status`, or give it up with `meshctl backup confirm --force`"
    );
    Err(Refusal::BackupConflict { reason })
}

/// Builds the transaction that requests a run, and returns the run's number. A run in progress does not count, because
/// it may have passed a volume already.
pub fn request_run(store: &Store, trigger: Trigger, now: Timestamp) -> Result<(u64, Transaction), Refusal> {
    check_writable(store)?;
    let backups = configured(store)?;
    let next = Backups {
        requested: backups.requested.max(Some(trigger)),
        ..backups.clone()
    };
    Ok((backups.next_number(), put(store, next, now)))
}

fn schedule_labels(settings: &BackupSettings) -> Parsed<ServiceValues> {
    let labels = [
        (label::SCHEDULE, &settings.schedule),
        (label::SCHEDULE_TIMEZONE, &settings.time_zone),
    ];
    Labels::from(labels.map(|(key, value)| (key.to_owned(), value.clone()))).into()
}

fn run_after(settings: &BackupSettings, at: Timestamp) -> Option<Timestamp> {
    time_after(schedule_labels(settings).parsed(), at)
}

/// Fails if the schedule is invalid or has no future time.
pub fn check_settings(settings: &BackupSettings, now: Timestamp) -> Result<(), Refusal> {
    schedule_labels(settings)
        .check_request()
        .map_err(|it| Refusal::invalid("schedule", it.error.to_string()))?;
    if run_after(settings, now).is_none() && settings.schedule != "manual" {
        return Err(Refusal::invalid(
            "schedule",
            format!("{:?} never occurs", settings.schedule),
        ));
    }
    Ok(())
}

/// The byte order mark, with which the password of a repository from release 0.4.0 can start.
pub const PASSWORD_MARK: char = '\u{feff}';

/// Returns the check that the run in progress must perform, if any. A failed check is repeated until it passes.
pub fn due_check(backups: &Backups, now: Timestamp) -> Option<RepositoryCheck> {
    let part = match &backups.last_check {
        _ if backups.running.as_ref()?.trigger == Trigger::UserWithCheck => None,
        Some(last) if last.has_failed => last.part,
        Some(last) if (last.at..last.at + CHECK_INTERVAL).contains(&now) => return None,
        Some(RepositoryCheck { part: Some(part), .. }) => Some(part % CHECK_PARTS + 1),
        _ => Some(1),
    };
    Some(RepositoryCheck {
        at: now,
        part,
        has_failed: false,
    })
}

/// Returns whether the run in progress may reuse the last snapshot of an unchanged item. A run that checks the repository
/// reads everything.
pub fn may_reuse(store: &Store, now: Timestamp) -> bool {
    store.cluster_version() >= REUSE_SINCE && store.backups().is_some_and(|it| due_check(it, now).is_none())
}

/// Returns whether `snapshot` is recent enough to be reused. A change that a file's status hides is thus saved within a
/// week, even if the item has missed the run with the check.
pub fn is_recent(snapshot: &Snapshot, now: Timestamp) -> bool {
    now.since(snapshot.at) < CHECK_INTERVAL
}

/// Returns the number of days for which snapshots must stay, so that every backup within the retention is complete. A
/// backup can [reuse](is_recent) a snapshot that is older than itself.
pub fn snapshot_days(settings: &BackupSettings) -> u64 {
    u64::from(settings.days_kept()) + CHECK_INTERVAL.as_secs().div_ceil(24 * 60 * 60)
}

/// Returns the scheduled time of the first run after the last success, if that time has long passed.
pub fn overdue_since(backups: &Backups, now: Timestamp) -> Option<Timestamp> {
    let ended = backups
        .last_run
        .as_ref()
        .filter(|run| !run.has_failed())
        .map(|run| run.started_at);
    let last = backups
        .succeeded_at
        .into_iter()
        .chain(ended)
        .filter(|at| *at <= now)
        .max();
    let since = last.unwrap_or_default().max(backups.scheduled_since);
    run_after(&backups.settings, since).filter(|due| *due + OVERDUE_AFTER <= now)
}

/// Records whether the storage refuses deletions, unless the cluster's version cannot store that yet. Each run finds
/// it out again.
pub fn record_append_only(backups: &mut Backups, store: &Store, is_append_only: bool) {
    backups.is_append_only = is_append_only && store.cluster_version() >= APPEND_ONLY_SINCE;
}

/// Records the directories that the run in progress leaves out, so that it does not count as complete. The format of
/// version 4 cannot mark an omission, so there it counts as a failed step.
pub fn record_omissions(backups: &mut Backups, store: &Store) {
    let mut names = Vec::new();
    let mut reasons = Vec::new();
    for piece in data::inventory(store) {
        if let Saving::Omitted(omission) = piece.saving {
            names.push(piece.to_string());
            reasons.push(format!("{omission}; run `{}`", piece.next_step(store, omission)));
        }
    }
    reasons.dedup();
    if !names.is_empty() {
        let summary = format!("left out {}", names.join(" and "));
        backups.push_error(StepError {
            summary,
            reason: reasons.join("; "),
            is_omission: has_inventory(store),
        });
    }
}

/// Records which directories are too large for the default, given the `sizes` of some in bytes.
pub fn record_sizes(backups: &mut Backups, store: &Store, sizes: &BTreeMap<Item, u64>) {
    let is_large = |item: &Item| {
        let measured = sizes.get(item).map(|size| *size > LARGE_DIRECTORY);
        item.host().is_some() && measured.unwrap_or_else(|| backups.large.contains(&item.name()))
    };
    let items = pinned_places(store)
        .map(|it| it.item)
        .filter(|it| has_inventory(store) && is_large(it));
    backups.large = items.map(|item| item.name()).collect();
}

/// Ends the run in progress, and schedules the next one.
pub fn end_run(backups: &mut Backups, now: Timestamp) {
    let Some(run) = backups.running.take() else { return };
    if run.errors.is_empty() {
        backups.succeeded_at = Some(run.started_at);
    } else if run.trigger != Trigger::Retry && run.has_failed() {
        backups.retry_at = Some(whole_seconds(now) + RETRY_DELAY);
    }
    backups.next_run = run_after(&backups.settings, now);
    backups.last_run = Some(run);
}
