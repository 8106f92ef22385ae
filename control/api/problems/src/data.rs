//! Finds volumes and directories that tasks cannot use, and advises the newest data that remains.

use mesh_api::human::human_duration;
use mesh_api::status::Severity::{Advice, Warning};
use mesh_api::status::{Problem, ProblemKind as Kind, SubjectKind};
use mesh_core::features::data;
use mesh_core::features::data::{Piece, Remnant, VolumeObstacle};
use mesh_core::store::Store;
use mesh_model::label::PIN_DIRECTORIES;
use mesh_model::object::Item;
use mesh_model::time::Timestamp;

use crate::finding::Finding;
use crate::{Facts, nodes};

const LIST: &str = "meshctl volume ls --cluster";

pub fn find(Facts { store, now, .. }: &Facts) -> Vec<Finding> {
    let blocked = data::blocked_volumes(store)
        .into_iter()
        .map(|(name, it)| blocked_volume(store, name, it, *now));
    let split = store.volumes().filter_map(|volume| {
        let cause = data::split_volume_warning(store, volume)?;
        Some(Problem::new(Kind::Volume, Advice, cause, LIST).of(SubjectKind::Volume.named(&volume.name)))
    });
    let choices = store.tasks().filter_map(|task| {
        let next = format!("meshctl service ps {}", task.service_name);
        let problem = Problem::new(Kind::Volume, Advice, data::directory_choice(store, task)?, next);
        Some(problem.of(SubjectKind::Service.named(&task.service_name)))
    });
    let lost = data::inventory(store)
        .into_iter()
        .filter_map(|piece| lost_directory(store, &piece, *now));
    blocked
        .chain(lost)
        .chain(split.chain(choices).map(Finding::from))
        .collect()
}

fn blocked_volume(store: &Store, name: &str, obstacle: VolumeObstacle, now: Timestamp) -> Finding {
    let node = match obstacle {
        VolumeObstacle::NodeDown(node) | VolumeObstacle::Unreported(node) => store.node(node),
        _ => None,
    };
    let is_lost = matches!(obstacle, VolumeObstacle::Missing | VolumeObstacle::NodeDown(_));
    let remnants = if is_lost {
        data::remnants(store, name, now)
    } else {
        Vec::new()
    };
    let cause = data::obstacle_predicate(store, name, obstacle) + &ages(store, &remnants, now);
    // A node that is down has newer data than any remnant, and may return.
    let newest = remnants.first().filter(|_| obstacle == VolumeObstacle::Missing);
    let subject = SubjectKind::Volume.named(name);
    // The services of the volume are critical if they are down.
    let problem = Problem::new(
        Kind::Volume,
        Warning,
        cause,
        newest.map_or(LIST, |it| &it.command),
    );
    Finding::cause(problem.of(subject.clone()))
        .caused_by(node.map(|it| nodes::subject(it)).into_iter().chain([subject]))
}

/// Returns the problem of a directory whose node is no longer in the cluster, unless a cluster restore is fetching it.
fn lost_directory(store: &Store, piece: &Piece, now: Timestamp) -> Option<Finding> {
    let Item::Directory { path, host } = &piece.item else {
        return None;
    };
    let is_pending = store
        .backups()
        .is_some_and(|it| it.pending.iter().any(|it| it.item == piece.item));
    if is_pending || nodes::members(store).any(|node| Some(node.id) == piece.node) {
        return None;
    }
    let remnant = data::directory_remnant(store, piece, now);
    let cause = format!(
        "is a directory that was on node {}, which is no longer in the cluster{}",
        host.split('@').next()?,
        ages(store, remnant.as_slice(), now)
    );
    let release = format!(
        "meshctl service update --constraint-add node.hostname==NODE --label-add {PIN_DIRECTORIES}=off {} (after you have \
         copied the directory to NODE)",
        piece.services.first()?
    );
    let problem = Problem::new(
        Kind::Volume,
        Warning,
        cause,
        remnant.map_or(release, |it| it.command),
    );
    Some(Finding::cause(problem.of(SubjectKind::Volume.named(path))))
}

/// Returns a sentence with the age of each of `remnants`, or an empty string if there are none.
fn ages(store: &Store, remnants: &[Remnant], now: Timestamp) -> String {
    let describe = |remnant: &Remnant| {
        let what = remnant.node.map_or("the backup".to_owned(), |it| {
            format!("the copy on {}", store.hostname(it))
        });
        let seconds = remnant
            .at
            .map(|at| i64::try_from(now.since(at).as_secs()).unwrap_or(i64::MAX));
        let age = seconds.map_or("age unknown".to_owned(), |it| {
            format!("{} old", human_duration(it).to_lowercase())
        });
        format!("{what} ({age})")
    };
    let all: Vec<_> = remnants.iter().map(describe).collect();
    if all.is_empty() {
        String::new()
    } else {
        format!(". What remains, newest first: {}", all.join(", "))
    }
}
