//! Finds the problems of volumes, routes, certificates and the cluster's settings.

use std::time::Duration;

use mesh_api::status::Severity::{Advice, Critical, Warning};
use mesh_api::status::{Problem, ProblemKind as Kind, SubjectKind};
use mesh_core::features::encryption;
use mesh_core::status::label_findings::LabelFindings;
use mesh_core::store::Store;
use mesh_model::encryption::Stage;
use mesh_model::time::Timestamp;

use crate::finding::Finding;
use crate::replicas::LOOP_FAILURES;
use crate::{Facts, routes};

/// Time before a certificate's expiry from which a failed renewal is critical.
const EXPIRY_CRITICAL: Duration = Duration::from_hours(7 * 24);

pub fn find(Facts { store, now, .. }: &Facts) -> Vec<Finding> {
    let labels = LabelFindings::of(store).invalid.into_iter();
    let labels = labels.map(|cause| Problem::new(Kind::Label, Warning, cause, "meshctl inspect NAME"));
    let settings = labels
        .chain(unfinished_switch(store))
        .chain(short_history(store))
        .chain(certificates(store, *now));
    settings.map(Finding::from).chain(routes::find(store)).collect()
}

/// Returns advice if the task history is too short to show a crash loop.
fn short_history(store: &Store) -> Option<Problem> {
    let limit = store.cluster()?.spec.task_history_limit;
    let cause = format!("the task history limit of {limit} is too low to detect and notify crash loops");
    let advice = Problem::new(
        Kind::ServiceUnhealthy,
        Advice,
        cause,
        "meshctl swarm update --task-history-limit 5",
    );
    (limit <= LOOP_FAILURES as u64).then_some(advice)
}

/// Returns a problem if a live node has not reached the encryption setting in the cluster's spec.
fn unfinished_switch(store: &Store) -> Option<Problem> {
    let wanted = if encryption::wants_encryption(store) {
        Stage::On
    } else {
        Stage::Off
    };
    let status = mesh_status::encryption::show(store);
    (store.encryption() != wanted || !status.waiting.is_empty()).then(|| {
        let summary = format!(
            "turning encryption {} has not finished (stage {})",
            wanted.name(),
            status.stage
        );
        let cause = [vec![summary], status.waiting].concat().join("; ");
        Problem::new(Kind::Encryption, Warning, cause, "meshctl doctor --paths")
    })
}

fn certificates(store: &Store, now: Timestamp) -> impl Iterator<Item = Problem> {
    mesh_core::features::certificates::statuses(store, now).filter_map(move |(host, status)| {
        let (problem, state, issuer) = (status.problem?, status.state, status.issuer);
        let expiry = status
            .not_after
            .map_or_else(|| "-".to_owned(), mesh_status::time_text);
        let is_urgent = status.not_after.is_none_or(|end| end <= now + EXPIRY_CRITICAL);
        let cause = format!(
            "is {state} (issuer {issuer}, expiry {expiry}): {}",
            problem.message
        );
        let problem = Problem::new(
            Kind::Certificate,
            if is_urgent { Critical } else { Warning },
            cause,
            problem.remedy,
        );
        Some(problem.of(SubjectKind::Certificate.named(host)))
    })
}
