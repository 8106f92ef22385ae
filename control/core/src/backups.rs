//! Decides when the cluster is backed up, what a backup contains, and which snapshots are kept.
//!
//! [`next_step`] derives the leader's next step from the store alone, so a new leader continues where the previous leader
//! stopped. The module `backups` in `mesh_api_server` performs the steps with restic. Each [`Item`] is one restic
//! snapshot, and all snapshots of a run have the same time.

mod contents;
pub mod restore;
mod snapshots;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use self::contents::{Capture, captures, image_references};
pub use self::snapshots::{Snapshot, expired};
use crate::id::NodeId;
use crate::label::{self, Labels, Parsed, ServiceValues, VolumeScope};
use crate::object::{
    BackupRun, BackupSettings, Backups, Item, PendingItem, Repository, RepositoryCheck, StepError, Trigger,
};
use crate::orchestrate::timetable::time_after;
use crate::refusal::Refusal;
use crate::store::{Change, Delta, Expect, Key, Store, Transaction, Write};
use crate::text::{MESSAGE_MAX, sanitize_text};
use crate::time::Timestamp;
use crate::version::ClusterVersion;

/// Number of parts into which the checks divide the repository's data. Each check reads one part.
pub const CHECK_PARTS: u8 = 10;

/// Time between two checks. It is less than a week, so that a daily run checks on the same weekday.
const CHECK_INTERVAL: Duration = Duration::from_hours(7 * 24 - 12);

/// Time after which a failed run is repeated. There is only one repetition, because each run freezes tasks.
const RETRY_DELAY: Duration = Duration::from_mins(10);

/// Time after its scheduled time from which a run that has not succeeded is overdue.
const OVERDUE_AFTER: Duration = Duration::from_hours(6);

/// Maximum number of errors that are stored for a run.
const ERRORS_MAX: usize = 20;

/// The cluster version that introduces [`Backups::is_append_only`].
const APPEND_ONLY_SINCE: ClusterVersion = 5;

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
    let Some(backups) = store.backups() else { return Step::Wait };
    if let Some(step) = restore::next_step(store, backups, now) {
        return step;
    }
    if store.is_rehearsal() {
        return Step::Wait;
    }
    let mut next = Backups::clone(backups);
    if next.running.is_some() {
        next.record_error("the run was interrupted", "the leader has changed or restarted");
        next.end_run(now);
        return Step::Commit(put(store, next, now));
    }
    let is_due = |at: Option<Timestamp>| at.is_some_and(|at| at <= now);
    let trigger = next.requested.take().or(is_due(next.next_run).then_some(Trigger::Schedule));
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
    next.next_run = next.settings.time_after(now);
    if next.next_run == backups.next_run { Step::Wait } else { Step::Commit(put(store, next, now)) }
}

/// Rounds `time` down.
fn whole_seconds(time: Timestamp) -> Timestamp {
    time.next_multiple_of(Duration::from_secs(1)) - Duration::from_secs(1)
}

/// Returns the transaction that stores `backups`. It is empty if nothing changes.
pub fn put(store: &Store, backups: Backups, now: Timestamp) -> Transaction {
    let write = match store.backups() {
        Some(old) if **old == backups => None,
        Some(_) => Some(Write::update(backups.into())),
        None => Some(Write::create(backups.into())),
    };
    Transaction { at: now, writes: Vec::from_iter(write) }
}

/// Returns the encoded `store` with the later `progress` of its run, and without the repository's credentials.
pub fn state_to_save(mut store: Store, progress: Backups) -> Vec<u8> {
    let (old, new) = (store.backups().cloned(), Backups { repository: Repository::default(), ..progress });
    store.apply_change(Change::Backups(Delta { old, new: Some(new.into()) }));
    store.to_snapshot()
}

/// Returns the cluster's backups. Fails if they are not set up.
pub fn configured(store: &Store) -> Result<&Backups, Refusal> {
    let reason = "backups are not set up; run `meshctl backup setup REPOSITORY`";
    store.backups().map(AsRef::as_ref).ok_or(Refusal::BackupConflict { reason: reason.to_owned() })
}

/// Fails if the cluster must not write to the repository.
pub fn check_writable(store: &Store) -> Result<(), Refusal> {
    let reason = "this cluster is a rehearsal of a restore, so it writes no backups; run `meshctl backup confirm` if it \
        replaces the original";
    if store.is_rehearsal() { Err(Refusal::BackupConflict { reason: reason.to_owned() }) } else { Ok(()) }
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
    settings.check(now)?;
    let old = store.backups().map(|it| Backups::clone(it)).unwrap_or_default();
    let mut next = if old.repository.location == repository.location {
        old
    } else {
        check_not_restoring(&old)?;
        Backups { meta: old.meta, scheduled_since: now, ..Backups::default() }
    };
    if (&next.settings.schedule, &next.settings.time_zone) != (&settings.schedule, &settings.time_zone) {
        (next.scheduled_since, next.next_run) = (now, None);
    }
    next.next_run = next.next_run.or(settings.time_after(now));
    next.record_append_only(store, is_append_only.unwrap_or(next.is_append_only));
    Ok(put(store, Backups { repository, settings, ..next }, now))
}

/// Builds the transaction that ends the backups and deletes the credentials.
pub fn disable(store: &Store, now: Timestamp) -> Result<Transaction, Refusal> {
    check_writable(store)?;
    check_not_restoring(configured(store)?)?;
    Ok(Transaction { at: now, writes: vec![Write::Delete { key: Key::Backups, expect: Expect::Any }] })
}

fn check_not_restoring(backups: &Backups) -> Result<(), Refusal> {
    let Some(PendingItem { item, .. }) = backups.pending.first() else { return Ok(()) };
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
    let next = Backups { requested: backups.requested.max(Some(trigger)), ..backups.clone() };
    Ok((backups.next_number(), put(store, next, now)))
}

impl Store {
    /// Returns whether the present data of the cluster volume `name` has a backup.
    pub fn can_restore(&self, name: &str) -> bool {
        self.saved_at(name, None).is_some()
    }

    /// Returns the time of the last backup of the volume `name`, or of its copy on `node` if it has node scope. A backup
    /// of an earlier volume or copy with that name does not count.
    pub fn saved_at(&self, name: &str, node: Option<NodeId>) -> Option<Timestamp> {
        let volume = self.volume(name)?;
        let (host, created_at) = match volume.scope {
            VolumeScope::Cluster => (None, None),
            VolumeScope::Node => {
                let node = self.node(node?)?;
                (Some(contents::origin(node)), node.volume_copy(name)?.created_at)
            }
        };
        let since = volume.emptied_at.max(volume.meta.created_at).max(created_at.unwrap_or_default());
        let saved = self.backups()?.saved.get(&Item::Volume { name: name.to_owned(), host }.name());
        saved.copied().filter(|at| whole_seconds(since) <= *at)
    }

    /// Returns the names of the saved copies of the volume `name`, as [`Item::name`] writes them.
    pub(crate) fn saved_copies<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a String> {
        let saved = self.backups().into_iter().flat_map(|it| it.saved.keys());
        saved.filter(move |it| it.split('@').next() == Some(name))
    }

    /// Returns whether a task that mounts `name` must wait, because a cluster restore has yet to fetch its copy.
    pub(crate) fn awaits_restore(&self, name: &str, node: Option<NodeId>) -> bool {
        let is_for_node = |item| restore::namesake(self, item).is_some_and(|it| node.unwrap_or(it) == it);
        let mut pending = self.backups().into_iter().flat_map(|it| &it.pending);
        pending.any(|it| it.item.volume() == Some(name) && (!it.needs_namesake || is_for_node(&it.item)))
    }
}

impl BackupSettings {
    fn labels(&self) -> Parsed<ServiceValues> {
        let labels = [(label::SCHEDULE, &self.schedule), (label::SCHEDULE_TIMEZONE, &self.time_zone)];
        Labels::from(labels.map(|(key, value)| (key.to_owned(), value.clone()))).into()
    }

    fn time_after(&self, at: Timestamp) -> Option<Timestamp> {
        time_after(self.labels().parsed(), at)
    }

    /// Returns the number of days that the retention reaches back, which is at least 1.
    pub fn days_kept(&self) -> u32 {
        let weeks = u32::from(self.keep_weekly) * 7;
        let months = u32::from(self.keep_monthly) * 31;
        u32::from(self.keep_daily).max(weeks).max(months).max(1)
    }

    /// Fails if the schedule is invalid or has no future time.
    pub fn check(&self, now: Timestamp) -> Result<(), Refusal> {
        self.labels().check_request().map_err(|it| Refusal::invalid("schedule", it.error.to_string()))?;
        if self.time_after(now).is_none() && self.schedule != "manual" {
            return Err(Refusal::invalid("schedule", format!("{:?} never occurs", self.schedule)));
        }
        Ok(())
    }
}

impl Backups {
    fn next_number(&self) -> u64 {
        self.running.as_ref().or(self.last_run.as_ref()).map_or(0, |run| run.number) + 1
    }

    /// Records that the run in progress has saved `items` completely, which has added `added` bytes.
    pub fn record_saved(&mut self, items: &[Item], added: u64) {
        let Some(run) = &mut self.running else { return };
        run.added += added;
        for item in items {
            match item {
                Item::State => {}
                Item::Image(_) => run.images += 1,
                Item::Volume { .. } => {
                    run.volumes += 1;
                    self.saved.insert(item.name(), run.started_at);
                }
            }
        }
    }

    /// Records whether the storage refuses deletions, unless the cluster's version cannot store that yet. Each run finds
    /// it out again.
    pub fn record_append_only(&mut self, store: &Store, is_append_only: bool) {
        self.is_append_only = is_append_only && store.cluster_version() >= APPEND_ONLY_SINCE;
    }

    /// Records that a step of the run in progress has failed. The `reason` can contain text from a worker.
    pub fn record_error(&mut self, summary: &str, reason: &str) {
        let mut error = StepError { summary: summary.to_owned(), reason: reason.to_owned() };
        sanitize_text(&mut error.summary, MESSAGE_MAX);
        sanitize_text(&mut error.reason, MESSAGE_MAX);
        if let Some(run) = self.running.as_mut().filter(|run| run.errors.len() < ERRORS_MAX) {
            run.errors.push(error);
        }
    }

    /// Ends the run in progress, and schedules the next one.
    pub fn end_run(&mut self, now: Timestamp) {
        let Some(run) = self.running.take() else { return };
        if run.errors.is_empty() {
            self.succeeded_at = Some(run.started_at);
        } else if run.trigger != Trigger::Retry {
            self.retry_at = Some(whole_seconds(now) + RETRY_DELAY);
        }
        self.next_run = self.settings.time_after(now);
        self.last_run = Some(run);
    }

    /// Returns the check that the run in progress must perform, if any. A failed check is repeated until it passes.
    pub fn due_check(&self, now: Timestamp) -> Option<RepositoryCheck> {
        let part = match &self.last_check {
            _ if self.running.as_ref()?.trigger == Trigger::UserWithCheck => None,
            Some(last) if last.has_failed => last.part,
            Some(last) if (last.at..last.at + CHECK_INTERVAL).contains(&now) => return None,
            Some(RepositoryCheck { part: Some(part), .. }) => Some(part % CHECK_PARTS + 1),
            _ => Some(1),
        };
        Some(RepositoryCheck { at: now, part, has_failed: false })
    }

    /// Returns the scheduled time of the first run after the last success, if that time has long passed.
    pub fn overdue_since(&self, now: Timestamp) -> Option<Timestamp> {
        let since = self.succeeded_at.filter(|at| *at <= now).unwrap_or_default().max(self.scheduled_since);
        self.settings.time_after(since).filter(|due| *due + OVERDUE_AFTER <= now)
    }
}
