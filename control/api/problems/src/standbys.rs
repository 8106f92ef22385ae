//! Finds the volumes whose standby is missing or older than their label asks for.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_api::human::human_duration;
use mesh_api::status::Severity::{Advice, Warning};
use mesh_api::status::{Problem, ProblemKind as Kind, SubjectKind};
use mesh_core::features::data::standby::{self, Group, Hold};
use mesh_core::store::Store;
use mesh_model::label::{STANDBY, StandbyInterval, VOLUME_SCOPE, VolumeScope};
use mesh_model::time::Timestamp;

use crate::finding::Finding;
use crate::{Facts, nodes};

const LIST: &str = "meshctl volume ls --cluster";

pub fn find(Facts { store, now, .. }: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    for group in standby::groups(store) {
        let hold = group.target(store, &BTreeSet::new(), *now).err();
        let absent = if let Some(Hold::Absent(node)) = hold {
            store.node(node)
        } else {
            None
        };
        for name in &group.names {
            let problem = problem(store, &group, name, hold.as_ref(), *now);
            let finding = problem.map(|it| Finding::from(it.of(SubjectKind::Volume.named(name))));
            found.extend(finding.map(|it| it.caused_by(absent.map(|it| nodes::subject(it)))));
        }
    }
    for volume in store.volumes().filter(|it| it.scope == VolumeScope::Node) {
        if let Some(StandbyInterval::Every(_)) = standby::own_label(store, &volume.name) {
            let cause = "has no standby, because it has node scope or a driver";
            let next = format!("set the volume label {VOLUME_SCOPE}=cluster or {STANDBY}=off");
            let problem = Problem::new(Kind::Standby, Warning, cause, next);
            found.push(problem.of(SubjectKind::Volume.named(&volume.name)).into());
        }
    }
    found
}

pub fn words(duration: Duration) -> String {
    human_duration(i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)).to_lowercase()
}

fn problem(store: &Store, group: &Group, name: &str, hold: Option<&Hold>, now: Timestamp) -> Option<Problem> {
    let usable = standby::usable(store, name);
    let state = usable.map_or("has no standby".to_owned(), |it| {
        format!(
            "has a standby on {} that is {} old",
            store.hostname(it.node),
            words(now.since(it.at))
        )
    });
    let error = store
        .volume(name)?
        .last_round
        .as_ref()
        .and_then(|it| it.error.as_ref());
    let pace = group.pace(store);
    let (severity, reason, next) = match (hold, error) {
        (Some(Hold::Emptied { name, standby }), _) => (
            Warning,
            format!("the rounds have stopped, because {name} was replaced by an empty volume"),
            format!(
                "meshctl volume rm --node {} {name} (if you no longer need the earlier data)",
                store.hostname(standby.node)
            ),
        ),
        (Some(Hold::Absent(node)), _) => (
            Warning,
            format!("node {} is down", store.hostname(*node)),
            LIST.to_owned(),
        ),
        (Some(Hold::Evicted(node)), _) => (
            Warning,
            format!("node {} needs the space for its tasks", store.hostname(*node)),
            "meshctl doctor".to_owned(),
        ),
        (Some(Hold::NameTaken { name, node }), _) => (
            Warning,
            format!("node {} has a different volume {name}", store.hostname(*node)),
            format!(
                "meshctl volume rm --node {} {name} (if you no longer need that volume)",
                store.hostname(*node)
            ),
        ),
        (Some(Hold::NoNode), _) => (
            Warning,
            "no other node can run its tasks".to_owned(),
            "add or activate a node, or change the services' placement".to_owned(),
        ),
        (None, Some(error)) => (
            Warning,
            format!("the last round has failed: {error}"),
            LIST.to_owned(),
        ),
        (None, None) if usable.is_none() => (
            Advice,
            "the first round is in progress".to_owned(),
            LIST.to_owned(),
        ),
        (None, None) if usable.is_some_and(|it| group.is_late(store, it, now)) => (
            Warning,
            "a round is taking longer than the interval".to_owned(),
            LIST.to_owned(),
        ),
        (Some(Hold::Blocked), _) if usable.is_some_and(|it| group.is_late(store, it, now)) => (
            Warning,
            "the rounds wait, because a volume is moving or unavailable".to_owned(),
            LIST.to_owned(),
        ),
        (None, None) if pace > group.interval => (
            Advice,
            format!(
                "the rounds are {} apart, so that their pauses stay below 1% of the time",
                words(pace)
            ),
            format!("set {STANDBY} or x-mesh-standby to more than {}s", pace.as_secs()),
        ),
        (Some(Hold::Blocked), _) | (None, None) => return None,
    };
    Some(Problem::new(
        Kind::Standby,
        severity,
        format!("{state}: {reason}"),
        next,
    ))
}
