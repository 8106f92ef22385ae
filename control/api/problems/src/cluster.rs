//! Finds the problems of volumes, routes, certificates and the cluster's settings.

use std::time::Duration;

use mesh_api::status::Severity::{Advice, Critical, Warning};
use mesh_api::status::{Problem, ProblemKind as Kind, SubjectKind};
use mesh_core::encryption::Stage;
use mesh_core::label_findings::LabelFindings;
use mesh_core::routes::{disabled_reason, no_gateway_warning};
use mesh_core::store::{Store, VolumeObstacle};
use mesh_core::time::Timestamp;

use crate::finding::Finding;
use crate::replicas::LOOP_FAILURES;
use crate::{Facts, nodes};

/// Time before a certificate's expiry from which a failed renewal is critical.
const EXPIRY_CRITICAL: Duration = Duration::from_hours(7 * 24);

pub fn find(Facts { store, now, .. }: &Facts) -> Vec<Finding> {
    let labels = LabelFindings::of(store).invalid.into_iter();
    let labels = labels.map(|cause| Problem::new(Kind::Label, Warning, cause, "meshctl inspect NAME"));
    let settings =
        labels.chain(unfinished_switch(store)).chain(short_history(store)).chain(certificates(store, *now));
    settings.map(Finding::from).chain(routes(store)).chain(volumes(store)).collect()
}

/// Returns advice if the task history is too short to show a crash loop.
fn short_history(store: &Store) -> Option<Problem> {
    let limit = store.cluster()?.spec.task_history_limit;
    let cause = format!("the task history limit of {limit} is too low to detect and notify crash loops");
    let advice =
        Problem::new(Kind::ServiceUnhealthy, Advice, cause, "meshctl swarm update --task-history-limit 5");
    (limit <= LOOP_FAILURES as u64).then_some(advice)
}

/// Returns a problem if a live node has not reached the encryption setting in the cluster's spec.
fn unfinished_switch(store: &Store) -> Option<Problem> {
    let wanted = if store.wants_encryption() { Stage::On } else { Stage::Off };
    let status = mesh_convert::encryption::show(store);
    (store.encryption() != wanted || !status.waiting.is_empty()).then(|| {
        let summary =
            format!("turning encryption {} has not finished (stage {})", wanted.name(), status.stage);
        let cause = [vec![summary], status.waiting].concat().join("; ");
        Problem::new(Kind::Encryption, Warning, cause, "meshctl doctor --paths")
    })
}

fn certificates(store: &Store, now: Timestamp) -> impl Iterator<Item = Problem> {
    mesh_core::certificates::statuses(store, now).filter_map(move |(host, status)| {
        let (problem, state, issuer) = (status.problem?, status.state, status.issuer);
        let expiry = status.not_after.map_or_else(|| "-".to_owned(), mesh_convert::time_text);
        let is_urgent = status.not_after.is_none_or(|end| end <= now + EXPIRY_CRITICAL);
        let cause = format!("is {state} (issuer {issuer}, expiry {expiry}): {}", problem.message);
        let problem = Problem::new(
            Kind::Certificate,
            if is_urgent { Critical } else { Warning },
            cause,
            problem.remedy,
        );
        Some(problem.of(SubjectKind::Certificate.named(host)))
    })
}

/// Returns the routes that no gateway serves. `services.rs` adds those without a backend.
fn routes(store: &Store) -> Vec<Finding> {
    let problem = |cause| Problem::new(Kind::Route, Critical, cause, "meshctl route ls");
    let mut found = Vec::from_iter(no_gateway_warning(store).map(|it| Finding::from(problem(it.to_owned()))));
    let gateways: Vec<_> = store.gateway_nodes().collect();
    if store.has_gateway()
        && !gateways.is_empty()
        && gateways.iter().all(|it| it.status.state.is_down_or_left())
    {
        let finding = Finding::from(problem("every node that runs the gateway is down".to_owned()));
        found.push(finding.caused_by(gateways.iter().map(|node| nodes::subject(node))));
    }
    for (_, route) in store.route_hosts().flat_map(|host| store.host_routes(host)) {
        let disabled = disabled_reason(store, route).map(|reason| problem(format!("is disabled: {reason}")));
        found.extend(disabled.map(|it| it.of(SubjectKind::Route.named(route)).into()));
    }
    found
}

fn volumes(store: &Store) -> Vec<Finding> {
    let problem = |name: &str, severity, text: &str| {
        let subject = SubjectKind::Volume.named(name);
        let cause = text.strip_prefix(&format!("{subject} ")).unwrap_or(text);
        Problem::new(Kind::Volume, severity, cause, "meshctl volume ls --cluster").of(subject)
    };
    let blocked = store.blocked_volumes().into_iter().map(|(name, obstacle)| {
        let node = match obstacle {
            VolumeObstacle::NodeDown(node) | VolumeObstacle::Unreported(node) => store.node(node),
            _ => None,
        };
        // The services of the volume are critical if they are down.
        let mut problem = problem(name, Warning, &store.describe_obstacle(name, obstacle));
        if obstacle == VolumeObstacle::Missing && store.can_restore(name) {
            problem.next = format!("meshctl backup restore {name}");
        }
        Finding::cause(problem).caused_by(
            node.map(|node| nodes::subject(node)).into_iter().chain([SubjectKind::Volume.named(name)]),
        )
    });
    let split =
        store.volumes().filter_map(|it| Some(problem(&it.name, Advice, &store.split_volume_warning(it)?)));
    blocked.chain(split.map(Finding::from)).collect()
}
