//! Finds failed backups, unfinished restores and data without a backup.

use std::collections::BTreeSet;

use mesh_api::status::Severity::{Advice, Warning};
use mesh_api::status::{Problem, ProblemKind as Kind, SubjectKind};
use mesh_convert::time_text;
use mesh_core::backups::{captures, restore};
use mesh_core::object::{Backups, Item, PendingItem};
use mesh_core::spec::Role;
use mesh_core::store::Store;
use mesh_core::time::Timestamp;

use crate::finding::Finding;
use crate::{Facts, services};

/// Maximum number of names in one piece of advice.
const NAMES_MAX: usize = 5;

pub fn find(facts: &Facts) -> Vec<Finding> {
    let (store, mut problems) = (&facts.store, Vec::new());
    if store.is_rehearsal() {
        let cause = "is a rehearsal of a restore: it writes no backups, runs no scheduled jobs, orders no certificates and \
            sends no notifications, but its services use real credentials";
        let next = "meshctl backup confirm (if it replaces the original)";
        problems.push(Problem::new(Kind::Rehearsal, Warning, cause, next));
    } else {
        problems.extend(store.backups().and_then(|it| failure(it, facts.now)));
        problems.extend(unsaved_volumes(store).into_iter().chain(unmanaged_data(store)));
    }
    let Some(backups) = store.backups() else { return problems.into_iter().map(Finding::from).collect() };
    problems.extend(managers_without_restic(facts).into_iter().map(|hostname| {
        let cause = "restic is not installed, so backups fail while this manager is the leader";
        let problem = Problem::new(Kind::Backup, Warning, cause, "apt install restic (on the node)");
        problem.of(SubjectKind::Node.named(hostname))
    }));
    let restores = backups.pending.iter().map(|it| Finding::cause(pending(store, it)));
    problems.into_iter().map(Finding::from).chain(restores).collect()
}

/// Returns the hostnames of the managers that have reported that they lack restic.
pub fn managers_without_restic(Facts { store, reports, .. }: &Facts) -> Vec<String> {
    let managers = store.nodes().filter(|node| node.spec.role == Role::Manager);
    let lacking =
        managers.filter(|node| matches!(reports.get(&node.id), Some(Ok(report)) if report.lacks_restic));
    lacking.map(|node| node.description.hostname.clone()).collect::<BTreeSet<_>>().into_iter().collect()
}

fn failure(backups: &Backups, now: Timestamp) -> Option<Problem> {
    let next = if backups.running.is_some() { "meshctl backup ls" } else { "meshctl backup run" };
    let problem = |cause: String| Problem::new(Kind::Backup, Warning, cause, next);
    let Some(run) = backups.last_run.as_ref().filter(|run| !run.errors.is_empty()) else {
        return Some(problem(format!("the backup of {} is overdue", time_text(backups.overdue_since(now)?))));
    };
    let (summaries, reasons): (Vec<_>, Vec<_>) =
        run.errors.iter().map(|it| (it.summary.as_str(), it.reason.as_str())).unzip();
    let cause = format!("the backup of {} has failed: {}", time_text(run.started_at), summaries.join("; "));
    Some(Problem { detail: reasons.join("; "), ..problem(cause) })
}

fn pending(store: &Store, pending: &PendingItem) -> Problem {
    let item = &pending.item;
    // restic's errors can name the repository.
    let (obstacle, detail) = match &pending.failure {
        Some((_, error)) => (Some("the last attempt has failed".to_owned()), error.clone()),
        None => (mesh_convert::backup::obstacle(store, pending), String::new()),
    };
    let (cause, next) = match (obstacle, item.volume()) {
        (None, _) => ("is being restored from the backup".to_owned(), "meshctl status".to_owned()),
        (Some(reason), None) => (format!("is not restored yet: {reason}"), "meshctl backup ls".to_owned()),
        (Some(reason), Some(_)) => {
            let node = if restore::destination(store, pending).is_some() { "" } else { " --node NODE" };
            (format!("is not restored: {reason}"), format!("meshctl backup restore {}{node}", item.name()))
        }
    };
    let problem = match item.volume() {
        Some(name) => Problem::new(Kind::Restore, Warning, cause, next).of(SubjectKind::Volume.named(name)),
        None => Problem::new(Kind::Restore, Warning, format!("{item} {cause}"), next),
    };
    Problem { detail, ..problem }
}

fn enumerate(names: &BTreeSet<String>) -> Option<String> {
    let shown: Vec<_> = names.iter().take(NAMES_MAX).map(String::as_str).collect();
    let more = if names.len() > NAMES_MAX {
        format!(" and {} more", names.len() - NAMES_MAX)
    } else {
        String::new()
    };
    (!names.is_empty()).then(|| format!("{}{more}", shown.join(", ")))
}

fn unsaved_volumes(store: &Store) -> Option<Problem> {
    let mut unsaved = BTreeSet::new();
    for capture in captures(store) {
        let (names, node) = (capture.items.iter().filter_map(Item::volume), capture.node.ok());
        unsaved.extend(names.filter(|name| store.saved_at(name, node).is_none()).map(str::to_owned));
    }
    let (names, first_step) = (enumerate(&unsaved)?, first_step(store));
    let next = match unsaved
        .iter()
        .find(|name| store.backups().is_some_and(|it| it.saved.contains_key(*name)))
    {
        Some(name) => format!(
            "meshctl backup restore --force {name} (if you miss the data of an earlier volume with this name), then {first_step}"
        ),
        None => first_step.to_owned(),
    };
    Some(Problem::new(Kind::NoBackup, Advice, format!("these volumes have no backup: {names}"), next))
}

/// Returns the command that gives a volume its first backup.
pub fn first_step(store: &Store) -> &'static str {
    if store.backups().is_some() { "meshctl backup run" } else { "meshctl backup setup REPOSITORY" }
}

/// Returns advice for each service that writes to directories, anonymous volumes, or volumes named after a node or task.
fn unmanaged_data(store: &Store) -> impl Iterator<Item = Problem> {
    services::visible(store).filter_map(|service| {
        let live =
            store.service_tasks(service.id).filter(|task| task.should_run() && !task.status.state.is_final());
        let mut places = BTreeSet::new();
        for task in live {
            places.extend(task.local_directories().cloned());
            places.extend(
                task.volumes.iter().filter(|name| name.contains("{{")).map(|it| format!("volume {it}")),
            );
            places.extend(task.local_data().has_anonymous_volumes.then(|| "anonymous volumes".to_owned()));
        }
        let cause = format!("mesh does not back up its data in {}", enumerate(&places)?);
        let next = "use a volume with a fixed name for data that must survive";
        Some(Problem::new(Kind::NoBackup, Advice, cause, next).of(services::subject(service)))
    })
}
