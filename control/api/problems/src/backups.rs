//! Finds failed backups, unfinished restores and data without a backup.

use std::collections::BTreeSet;

use mesh_api::status::Severity::{Advice, Warning};
use mesh_api::status::{Problem, ProblemKind as Kind, SubjectKind};
use mesh_core::features::backups::restore;
use mesh_core::features::data::{Piece, Saving};
use mesh_core::features::{backups, data};
use mesh_core::store::Store;
use mesh_model::object::{Backups, Item, PendingItem};
use mesh_model::spec::Role;
use mesh_model::time::Timestamp;
use mesh_status::time_text;

use crate::finding::Finding;
use crate::{Facts, services};

/// Maximum number of names in one piece of advice.
const NAMES_MAX: usize = 5;

pub fn find(facts: &Facts) -> Vec<Finding> {
    let (store, mut problems) = (&facts.store, Vec::new());
    if store.is_rehearsal() {
        let cause = "is a rehearsal of a restore: it writes no backups, runs no scheduled jobs, orders no certificates and \
            sends no notifications, and its tasks reach only what `swarm update --rehearsal-egress` allows";
        let next = "meshctl backup confirm (if it replaces the original)";
        problems.push(Problem::new(Kind::Rehearsal, Warning, cause, next));
    } else {
        problems.extend(store.backups().and_then(|it| failure(it, facts.now)));
        problems.extend(marked_password(store));
        let inventory = data::inventory(store);
        problems.extend(inventory.iter().filter_map(|piece| omitted(store, piece)));
        problems.extend(
            unsaved_volumes(store, &inventory)
                .into_iter()
                .chain(unmanaged_data(store)),
        );
    }
    let Some(backups) = store.backups() else {
        return problems.into_iter().map(Finding::from).collect();
    };
    problems.extend(managers_without_restic(facts).into_iter().map(|hostname| {
        let cause = "restic is not installed, so backups fail while this manager is the leader";
        let problem = Problem::new(Kind::Backup, Warning, cause, "apt install restic (on the node)");
        problem.of(SubjectKind::Node.named(hostname))
    }));
    let restores = backups
        .pending
        .iter()
        .map(|it| Finding::cause(pending(store, it)));
    problems.into_iter().map(Finding::from).chain(restores).collect()
}

/// Returns the hostnames of the managers that have reported that they lack restic.
pub fn managers_without_restic(Facts { store, reports, .. }: &Facts) -> Vec<String> {
    let managers = store.nodes().filter(|node| node.spec.role == Role::Manager);
    let lacking =
        managers.filter(|node| matches!(reports.get(&node.id), Some(Ok(report)) if report.lacks_restic));
    lacking
        .map(|node| node.description.hostname.clone())
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

fn failure(backups: &Backups, now: Timestamp) -> Option<Problem> {
    let next = if backups.running.is_some() {
        "meshctl backup ls"
    } else {
        "meshctl backup run"
    };
    let problem = |cause: String| Problem::new(Kind::Backup, Warning, cause, next);
    let Some(run) = backups.last_run.as_ref().filter(|run| run.has_failed()) else {
        return Some(problem(format!(
            "the backup of {} is overdue",
            time_text(backups::overdue_since(backups, now)?)
        )));
    };
    let (summaries, reasons): (Vec<_>, Vec<_>) = run
        .errors
        .iter()
        .map(|it| (it.summary.as_str(), it.reason.as_str()))
        .unzip();
    let cause = format!(
        "the backup of {} has failed: {}",
        time_text(run.started_at),
        summaries.join("; ")
    );
    Some(Problem {
        detail: reasons.join("; "),
        ..problem(cause)
    })
}

fn pending(store: &Store, pending: &PendingItem) -> Problem {
    let item = &pending.item;
    // restic's errors can name the repository.
    let (obstacle, detail) = match &pending.failure {
        Some((_, error)) => (Some("the last attempt has failed".to_owned()), error.clone()),
        None => (mesh_status::backup::obstacle(store, pending), String::new()),
    };
    let (cause, next) = match (obstacle, item.place()) {
        (None, _) => (
            "is being restored from the backup".to_owned(),
            "meshctl status".to_owned(),
        ),
        (Some(reason), None) => (
            format!("is not restored yet: {reason}"),
            "meshctl backup ls".to_owned(),
        ),
        (Some(reason), Some(_)) => {
            let node = if restore::destination(store, pending).is_some() {
                ""
            } else {
                " --node NODE"
            };
            (
                format!("is not restored: {reason}"),
                format!("meshctl backup restore {}{node}", item.name()),
            )
        }
    };
    let problem = match item.place() {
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

/// Returns a warning if the repository's password starts with a byte order mark, so that plain restic cannot open it.
fn marked_password(store: &Store) -> Option<Problem> {
    store.backups().filter(|it| {
        it.repository
            .password
            .expose()
            .starts_with(mesh_core::features::backups::PASSWORD_MARK)
    })?;
    let cause =
        "has a backup password that starts with its file's byte order mark, so restic rejects that file";
    let next = "RESTIC_PASSWORD=$(tr -d '\\r' <FILE) restic -r REPOSITORY key add --new-password-file FILE, and repeat \
        `meshctl backup setup` with FILE";
    Some(Problem::new(Kind::Backup, Warning, cause, next))
}

/// Returns the problem of a directory that the backups leave out until a user decides.
fn omitted(store: &Store, piece: &Piece) -> Option<Problem> {
    let Saving::Omitted(omission) = piece.saving else {
        return None;
    };
    store.backups()?;
    let cause = format!("{piece} is not backed up, because {omission}");
    let problem = Problem::new(Kind::Backup, Warning, cause, piece.next_step(store, omission));
    Some(problem.of(SubjectKind::Service.named(piece.services.first()?)))
}

fn unsaved_volumes(store: &Store, inventory: &[Piece]) -> Option<Problem> {
    let is_due =
        |it: &&Piece| matches!(it.saving, Saving::From { .. } | Saving::Fails(_)) && it.saved_at.is_none();
    let name = |piece: &Piece| match (&piece.item, &piece.anonymous_target) {
        (Item::Volume { name, .. }, None) => name.clone(),
        _ => piece.to_string(),
    };
    let unsaved: BTreeSet<_> = inventory.iter().filter(is_due).map(name).collect();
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
    Some(Problem::new(
        Kind::NoBackup,
        Advice,
        format!("these volumes have no backup: {names}"),
        next,
    ))
}

/// Returns the command that gives a volume its first backup.
pub fn first_step(store: &Store) -> &'static str {
    if store.backups().is_some() {
        "meshctl backup run"
    } else {
        "meshctl backup setup REPOSITORY"
    }
}

/// Returns advice for each service that writes to local data outside the inventory: directories that do not pin it,
/// anonymous volumes that it does not keep, and volumes that are named after a task.
fn unmanaged_data(store: &Store) -> impl Iterator<Item = Problem> {
    services::visible(store).filter_map(|service| {
        let live = store
            .service_tasks(service.id)
            .filter(|task| task.should_run() && !task.status.state.is_final());
        let places: BTreeSet<_> = live.flat_map(|task| data::unlisted_data(store, task)).collect();
        let cause = format!("mesh does not back up its data in {}", enumerate(&places)?);
        let next = "use a volume with a fixed name for data that must survive";
        Some(Problem::new(Kind::NoBackup, Advice, cause, next).of(services::subject(service)))
    })
}
