//! Canary updates. The update stops ("holds") once it has replaced the percentage of tasks given by the
//! [`label::UPDATE_CANARY`] label. It continues when the user promotes it, raises the percentage or removes the label.
//!
//! A held update is still in progress, so task failures pause it or roll it back as usual.
//!
//! With [`label::UPDATE_CANARY_AUTO`], the update stops at the same point, and [`crate::features::canary_analysis`]
//! decides how it continues. Such an update counts as held only if the analysis cannot decide.

use mesh_model::canary_analysis::{Analysis, Verdict};
use mesh_model::label;
use mesh_model::object::{CanaryStage, Service, UpdateFailure, UpdateState, UpdateStatus};
use mesh_model::time::Timestamp;

use super::spec_change::rolled_back;
use super::update_status::IN_PROGRESS;
use crate::store::Store;

fn resume(status: &mut UpdateStatus) {
    IN_PROGRESS.clone_into(&mut status.message);
    status.canary = None;
}

/// Returns how many replicas a canary update leaves on the old version, or 0 if there is no canary update. At least one
/// replica is left, so that the old version can serve its share of the connections.
pub(super) fn old_version_slots(service: &Service) -> usize {
    let (Some(canary), Some(update)) = (service.canary(), &service.update) else {
        return 0;
    };
    (update.slots as usize * usize::from(100 - canary.percent) / 100).max(1)
}

/// Returns a copy of the service with a status message saying that the update has stopped at the canary percentage. The
/// wording depends on `has_canaries`, which is `true` if any task has the new version.
///
/// If an automatic canary analysis is in progress and `has_canaries` is `true`, this function instead records the time
/// at which the canary tasks became ready.
///
/// Returns `None` if nothing would change or no canary update is in progress.
pub(super) fn with_held_message(
    service: &Service,
    has_canaries: bool,
    store: &Store,
    now: Timestamp,
) -> Option<Service> {
    let percent = service.canary()?.percent;
    if has_canaries && let Some(analysis) = service.running_analysis() {
        let ready = Analysis {
            ready_at: analysis.ready_at.or(Some(now)),
            ..analysis
        };
        return Some(with_analysis(store, service, ready, now)).filter(|changed| changed != service);
    }
    let detail = if has_canaries {
        let routed = if service.spec.routing().routes.is_empty() {
            ""
        } else {
            " and of the requests to its routes"
        };
        format!("the new version gets {percent}% of new connections{routed}")
    } else {
        "the service has too few replicas for a canary (scale the service up to try the new version)"
            .to_owned()
    };
    let stage = if service.has_automatic_canary() {
        CanaryStage::Undecided
    } else {
        CanaryStage::Held
    };
    let analysis = if stage == CanaryStage::Undecided {
        "analysis held: "
    } else {
        ""
    };
    let name = &service.spec.name;
    let message =
        format!("canary: {analysis}{detail}; to continue the update, run `meshctl service promote {name}`");
    let update = service
        .update
        .clone()
        .filter(|it| it.state == UpdateState::Updating)?;
    let held = Service {
        update: Some(UpdateStatus {
            message,
            canary: Some(stage),
            ..update
        }),
        ..service.clone()
    };
    (held.update != service.update).then_some(held)
}

/// Returns the service with an update that continues past its canary, or `None` if no canary is in progress.
pub(crate) fn promoted(store: &Store, service: &Service) -> Option<Service> {
    let update = service
        .canary()
        .and(service.update.clone())
        .filter(|it| it.state == UpdateState::Updating)?;
    let update = UpdateStatus {
        message: IN_PROGRESS.to_owned(),
        canary: Some(CanaryStage::Promoted),
        analysis: None,
        index: store.index() + 1,
        ..update
    };
    Some(Service {
        update: Some(update),
        ..service.clone()
    })
}

/// Returns a copy of the service with `analysis` stored and the update status set according to the verdict. The verdict
/// `Failed` starts a rollback, or pauses the update if the previous spec cannot be restored.
pub(crate) fn with_analysis(store: &Store, service: &Service, analysis: Analysis, now: Timestamp) -> Service {
    let Some(mut update) = service.update.clone() else {
        return service.clone();
    };
    let mut service = service.clone();
    match analysis.verdict {
        Verdict::Running | Verdict::Passed => resume(&mut update),
        Verdict::TooLittleTraffic | Verdict::Inconclusive => {
            update.canary = Some(CanaryStage::Undecided);
            update.message = format!(
                "canary: analysis {analysis}. {}, finish the update with \
                 `meshctl service promote {}`, or roll it back",
                analysis.advice(),
                service.spec.name
            );
        }
        Verdict::Failed => {
            let reason = UpdateFailure::Canary(analysis.evidence.to_string());
            match rolled_back(store, &keeping_canary_labels(&service), Some(reason.clone()), now) {
                Ok(restored) => {
                    update = restored.update.clone().unwrap_or(update);
                    service = restored;
                }
                Err(refusal) => {
                    update.state = UpdateState::Paused;
                    update.message = format!("update paused {reason}; no rollback: {refusal}");
                    update.failure = Some(reason);
                    update.index = store.index() + 1;
                }
            }
        }
    }
    Service {
        update: Some(UpdateStatus {
            analysis: Some(Box::new(analysis)),
            ..update
        }),
        ..service
    }
}

/// Returns a copy of the service with the current canary labels added to its previous spec, so that they survive a
/// rollback. Without the labels, the next update would replace all tasks without a canary analysis.
fn keeping_canary_labels(service: &Service) -> Service {
    let mut copy = service.clone();
    if let Some(previous) = &mut copy.previous_spec {
        let labels = [label::UPDATE_CANARY, label::UPDATE_CANARY_AUTO]
            .map(|key| service.spec.labels.get_key_value(key));
        previous.labels.extend(
            labels
                .into_iter()
                .flatten()
                .map(|(key, value)| (key.clone(), value.clone())),
        );
    }
    copy
}

/// Preserves scaling and label changes that the user makes during a canary analysis, by also applying them to the
/// previous spec of `new`. Otherwise an automatic rollback, which can happen days later, would undo them.
pub(super) fn exempt_from_rollback(old: &Service, new: &mut Service) {
    if old.running_analysis().is_none() {
        return;
    }
    let Some(previous) = new.previous_spec.as_mut() else {
        return;
    };
    let before = &old.spec.labels;
    let after = &new.spec.labels;
    if old.spec.mode != new.spec.mode {
        previous.mode = new.spec.mode;
    }
    previous
        .labels
        .edit(|labels| labels.retain(|key, _| after.contains_key(key) || !before.contains_key(key)));
    let changed = after
        .iter()
        .filter(|(key, value)| before.get(*key) != Some(value));
    previous
        .labels
        .extend(changed.map(|(key, value)| (key.clone(), value.clone())));
    // An option for a route that only the canary has would disable all routes after the rollback.
    let routes: Vec<_> = previous
        .routing()
        .routes
        .iter()
        .map(ToString::to_string)
        .collect();
    let has_route = |key: &str| {
        mesh_model::label::route_option(key)
            .and_then(|it| it.1)
            .is_none_or(|name| routes.iter().any(|it| it == name))
    };
    previous
        .labels
        .edit(|labels| labels.retain(|key, _| has_route(key)));
}

/// Resets the status message to "update in progress" if the update has stopped at its canary percentage. Also discards
/// an unfinished canary analysis if the user has disabled automatic analysis.
///
/// This function is called when the user changes the service. If the update still cannot continue, the updater restores
/// the previous message.
pub(super) fn without_held_message(mut service: Service) -> Service {
    let is_automatic = service.has_automatic_canary();
    if let Some(update) = &mut service.update {
        if update.is_held() {
            resume(update);
        }
        update
            .analysis
            .take_if(|analysis| !is_automatic && !analysis.verdict.is_final());
    }
    service
}

/// Returns whether `old` and `new` have the same spec version but different canary percentages.
pub(super) fn canary_percent_changed(old: &Service, new: &Service) -> bool {
    old.canary()
        .zip(new.canary())
        .is_some_and(|(old, new)| old != new && old.spec_version == new.spec_version)
}
