//! Predicts what the loss of each node would break.

use std::collections::BTreeSet;

use mesh_api::status::Severity::Advice;
use mesh_api::status::{Problem, ProblemKind as Kind, Subject, SubjectKind};
use mesh_core::features::data::Piece;
use mesh_core::features::data::failover::{self, Source};
use mesh_core::features::data::standby;
use mesh_core::features::{data, gateway};
use mesh_core::status;
use mesh_core::status::condition::probably_serves;
use mesh_core::store::Store;
use mesh_model::id::Entropy;
use mesh_model::object::{Item, Node, NodeState, Service, Task, TaskState};
use mesh_status::task::error_text;
use mesh_status::time_text;

use crate::standbys;
use crate::{Facts, backups, nodes, services};

const NEXT: &str = "see docs/operations/high-availability.md";

/// Returns one piece of advice for each node whose loss would have a lasting effect, with the effects as its
/// consequences. The advice for a cluster of one node has none.
///
/// The leader's orchestrator and scheduler run once for each node, on a copy of the store.
pub fn node_losses(facts: &Facts, entropy: &mut dyn Entropy) -> Vec<Problem> {
    let mut up: Vec<_> = nodes::members(&facts.store)
        .filter(|it| it.status.state != NodeState::Down)
        .collect();
    up.sort_by_key(|node| &node.description.hostname);
    if let ([node], 1) = (&up[..], nodes::members(&facts.store).count()) {
        let data = match &only_copies(facts, node)[..] {
            [] => "",
            all if all.iter().any(|it| it.kind == Kind::NoBackup) => ", and lose the data in their volumes",
            _ => ", and lose the changes since the last backup",
        };
        let cause = format!("is the only node, so its loss would stop all services{data}");
        return vec![Problem::new(Kind::NodeLoss, Advice, cause, "").of(nodes::subject(node))];
    }
    let advice = |node: &Node| {
        let consequences = effects(facts, node, entropy);
        let is_unsaved = |it: &Problem| it.kind == Kind::NoBackup;
        let next = if consequences.iter().any(is_unsaved) {
            backups::first_step(&facts.store)
        } else {
            NEXT
        };
        let problem =
            Problem::new(Kind::NodeLoss, Advice, "if this node is lost", next).of(nodes::subject(node));
        (!consequences.is_empty()).then_some(Problem {
            consequences,
            ..problem
        })
    };
    up.into_iter().filter_map(advice).collect()
}

fn effect(kind: Kind, subject: Subject, cause: impl Into<String>) -> Problem {
    Problem::new(kind, Advice, cause, "").of(subject)
}

fn effects(facts: &Facts, node: &Node, entropy: &mut dyn Entropy) -> Vec<Problem> {
    let (before, mut found) = (&facts.store, Vec::new());
    let keeps_quorum = keeps_quorum(facts, node);
    let mut after = status::with_lost_node(before, node);
    if keeps_quorum {
        after = status::after_scheduling(&after, facts.now, entropy);
    } else {
        let cause =
            "loses its quorum: tasks on other nodes keep running, but nothing can be changed or replaced";
        found.push(effect(Kind::Quorum, Subject::default(), cause));
    }
    if before.has_gateway()
        && gateway::gateway_nodes(before).all(|it| it.id == node.id || it.status.state.is_down_or_left())
    {
        found.push(effect(
            Kind::Route,
            Subject::default(),
            "no other node serves the routes",
        ));
    }
    let mut affected: Vec<_> = services::visible(before)
        .filter(|it| runs_on(before, it, node))
        .collect();
    affected.sort_by_key(|it| &it.spec.name);
    for service in affected {
        let cause = outcome(&after, service, keeps_quorum);
        found.extend(cause.map(|it| effect(Kind::ServiceUnhealthy, services::subject(service), it)));
    }
    found.extend(only_copies(facts, node));
    found
}

fn keeps_quorum(facts: &Facts, lost: &Node) -> bool {
    let managers: Vec<_> = nodes::members(&facts.store)
        .filter_map(|it| Some((it.id, it.manager.as_ref()?)))
        .collect();
    let is_reachable = |id| {
        facts
            .reachable_managers
            .as_ref()
            .is_some_and(|it| it.contains(&id))
    };
    managers
        .iter()
        .filter(|(id, it)| *id != lost.id && is_reachable(it.raft_id))
        .count()
        > managers.len() / 2
}

fn runs_on(store: &Store, service: &Service, node: &Node) -> bool {
    let is_there = |task: &Task| task.node == Some(node.id) && probably_serves(store, task);
    !service.spec.mode.is_job() && store.service_tasks(service.id).any(|task| is_there(task))
}

/// Describes what remains of `service` in the store `after` the loss. Returns `None` if the service recovers.
fn outcome(after: &Store, service: &Service, keeps_quorum: bool) -> Option<String> {
    let live = || {
        after
            .service_tasks(service.id)
            .filter(|it| it.should_run() && !it.status.state.is_final())
    };
    let is_placed = |task: &Task| {
        task.is_on_node()
            && after.down_node(task).is_none()
            && (task.status.state == TaskState::Running || data::task_obstacle(after, task).is_none())
    };
    let placed: BTreeSet<_> = live().filter(|it| is_placed(it)).map(|it| it.slot).collect();
    let missing: Vec<_> = live().filter(|it| !placed.contains(&it.slot)).collect();
    let task = missing.iter().max_by_key(|it| it.meta.created_version)?;
    let reason = match data::task_obstacle(after, task) {
        Some((volume, _)) => format!("volume {volume} is on the node"),
        None if data::directory_pin(after, task).is_some() => {
            "its bind-mounted directories are on the node".to_owned()
        }
        None if service.spec.mode.is_global() => "no other node is eligible".to_owned(),
        None if !keeps_quorum => "no manager can replace its tasks".to_owned(),
        None if after.down_node(task).is_some() && !status::waits_for_node_recovery(after, task) => {
            "its restart policy allows no replacement".to_owned()
        }
        None => error_text(task, after),
    };
    // Without a quorum, nearly every service has fewer replicas, which the quorum's effect already says.
    match placed.len() {
        0 => Some(format!("stays down: {reason}")),
        left => keeps_quorum.then(|| format!("keeps only {left} of its replicas: {reason}")),
    }
}

/// Returns the volumes and directories in use whose only current copy is on `node`.
fn only_copies(Facts { store, now, .. }: &Facts, node: &Node) -> Vec<Problem> {
    let live = store
        .node_tasks(node.id)
        .filter(|it| it.should_run() && !it.status.state.is_final());
    let mut in_use: BTreeSet<_> = data::data_at_risk(store, node.id).into_iter().collect();
    in_use.extend(
        live.flat_map(|it| &it.volumes)
            .filter(|it| store.cluster_volume(it).is_none())
            .cloned(),
    );
    let recoveries = failover::recoveries(store, node.id);
    let describe = |piece: Piece| {
        let place = piece
            .item
            .place()
            .filter(|it| piece.node == Some(node.id) && in_use.contains(*it))?;
        let (subject, what) = match (&piece.item, &piece.anonymous_target) {
            (Item::Volume { .. }, None) => (SubjectKind::Volume.named(place), String::new()),
            (_, Some(target)) => (
                SubjectKind::Service.named(piece.services.first()?),
                format!("the anonymous volume {target} "),
            ),
            _ => (
                SubjectKind::Service.named(piece.services.first()?),
                format!("the directory {place} "),
            ),
        };
        let recovery = recoveries.iter().find(|it| it.piece.item == piece.item);
        if let Some(Source::Standby(copy)) = recovery.map(|it| it.source) {
            let is_kept_current = standby::standbys(store, place).contains(&copy);
            let (kind, noun) = match piece.saved_at {
                _ if is_kept_current => (Kind::Standby, "standby"),
                Some(_) => (Kind::Volume, "stale copy"),
                None => (Kind::NoBackup, "stale copy"),
            };
            let cause = format!(
                "{what}loses the writes since its {noun} on {}, which is {} old; `meshctl node failover {}` continues from there",
                store.hostname(copy.node),
                standbys::words(now.since(copy.at)),
                node.description.hostname
            );
            return Some(effect(kind, subject, cause));
        }
        let cause = match piece.saved_at.map(time_text) {
            Some(at) => format!("{what}has no newer copy than its backup of {at}"),
            None => format!("{what}has no other copy"),
        };
        let kind = piece.saved_at.map_or(Kind::NoBackup, |_| Kind::Volume);
        Some(effect(kind, subject, cause))
    };
    data::inventory(store).into_iter().filter_map(describe).collect()
}
