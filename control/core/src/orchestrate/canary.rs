//! Canary updates. The update stops ("holds") once it has replaced the percentage of tasks given by the
//! [`label::UPDATE_CANARY`] label. It continues when the user promotes it, raises the percentage or removes the label.
//!
//! A held update is still in progress, so task failures pause it or roll it back as usual.
//!
//! With [`label::UPDATE_CANARY_AUTO`], the update stops at the same point, and [`crate::canary_analysis`] decides how
//! it continues. Such an update counts as held only if the analysis cannot decide.

use super::spec_change::rolled_back;
use super::update_status::{IN_PROGRESS, state};
use crate::balancing::Canary;
use crate::canary_analysis::{Analysis, Verdict};
use crate::label;
use crate::object::{CanaryStage, Service, UpdateFailure, UpdateState, UpdateStatus};
use crate::store::Store;
use crate::time::Timestamp;

impl Service {
    /// Returns the spec version that is being tried as a canary, and the percentage of new connections that it should
    /// receive. Returns `None` unless an update is in progress or paused and the service has a canary label.
    /// Also returns `None` once the canary has passed its analysis, and if the update returns to the old version.
    pub fn canary(&self) -> Option<Canary> {
        let is_between = matches!(state(self), Some(UpdateState::Updating | UpdateState::Paused))
            && self.previous_spec.is_some()
            && self.update.as_ref().is_some_and(|it| it.canary != Some(CanaryStage::Promoted))
            && self.analysis().is_none_or(|analysis| analysis.verdict != Verdict::Passed);
        let percent = self.spec.labels.parsed().canary_percent.filter(|_| is_between)?;
        Some(Canary { spec_version: self.spec_version, percent })
    }

    /// Returns the stored canary analysis of the service's latest update, if any.
    pub fn analysis(&self) -> Option<&Analysis> {
        self.update.as_ref()?.analysis.as_deref()
    }

    /// Returns the canary analysis that is in progress, or an empty analysis if nothing has been stored yet. Returns
    /// `None` unless an automatic canary update is waiting for a verdict.
    pub fn running_analysis(&self) -> Option<Analysis> {
        let canary = self
            .canary()
            .filter(|_| state(self) == Some(UpdateState::Updating) && self.has_automatic_canary())?;
        Some(
            self.analysis()
                .cloned()
                .unwrap_or(Analysis { spec_version: canary.spec_version, ..Analysis::default() }),
        )
    }

    fn has_automatic_canary(&self) -> bool {
        self.spec.labels.parsed().automatic_canary
    }

    /// Returns the spec version that its canary analysis has withdrawn, with a traffic share of 0%. Returns `None` once
    /// the rollback has completed, or the user has overruled the analysis.
    pub fn rejected_canary(&self) -> Option<Canary> {
        let analysis = self.analysis().filter(|analysis| analysis.is_withdrawn())?;
        let is_overruled = !analysis.verdict.is_final() && self.canary().is_none();
        (!is_overruled && state(self) != Some(UpdateState::RollbackCompleted))
            .then_some(Canary { spec_version: analysis.spec_version, percent: 0 })
    }
}

impl UpdateStatus {
    fn resume(&mut self) {
        IN_PROGRESS.clone_into(&mut self.message);
        self.canary = None;
    }

    /// Returns whether the update has reached its canary percentage and is waiting for the user to continue it.
    pub fn is_held(&self) -> bool {
        self.state == UpdateState::Updating
            && matches!(self.canary, Some(CanaryStage::Held | CanaryStage::Undecided))
    }
}

/// Returns how many replicas a canary update leaves on the old version, or 0 if there is no canary update. At least one
/// replica is left, so that the old version can serve its share of the connections.
pub(super) fn old_version_slots(service: &Service) -> usize {
    let (Some(canary), Some(update)) = (service.canary(), &service.update) else { return 0 };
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
    if let Some(analysis) = service.running_analysis().filter(|_| has_canaries) {
        let ready = Analysis { ready_at: analysis.ready_at.or(Some(now)), ..analysis };
        return Some(with_analysis(store, service, ready, now)).filter(|changed| changed != service);
    }
    let detail = if has_canaries {
        let routed =
            if service.spec.routing().routes.is_empty() { "" } else { " and of the requests to its routes" };
        format!("the new version gets {percent}% of new connections{routed}")
    } else {
        "the service has too few replicas for a canary (scale the service up to try the new version)"
            .to_owned()
    };
    let stage = if service.has_automatic_canary() { CanaryStage::Undecided } else { CanaryStage::Held };
    let analysis = if stage == CanaryStage::Undecided { "analysis held: " } else { "" };
    let name = &service.spec.name;
    let message =
        format!("canary: {analysis}{detail}; to continue the update, run `meshctl service promote {name}`");
    let update = service.update.clone().filter(|it| it.state == UpdateState::Updating)?;
    let held =
        Service { update: Some(UpdateStatus { message, canary: Some(stage), ..update }), ..service.clone() };
    (held.update != service.update).then_some(held)
}

/// Returns the service with an update that continues past its canary, or `None` if no canary is in progress.
pub(crate) fn promoted(store: &Store, service: &Service) -> Option<Service> {
    let update =
        service.canary().and(service.update.clone()).filter(|it| it.state == UpdateState::Updating)?;
    let update = UpdateStatus {
        message: IN_PROGRESS.to_owned(),
        canary: Some(CanaryStage::Promoted),
        analysis: None,
        index: store.index() + 1,
        ..update
    };
    Some(Service { update: Some(update), ..service.clone() })
}

/// Returns a copy of the service with `analysis` stored and the update status set according to the verdict. The verdict
/// `Failed` starts a rollback, or pauses the update if the previous spec cannot be restored.
pub(crate) fn with_analysis(store: &Store, service: &Service, analysis: Analysis, now: Timestamp) -> Service {
    let Some(mut update) = service.update.clone() else { return service.clone() };
    let mut service = service.clone();
    match analysis.verdict {
        Verdict::Running | Verdict::Passed => update.resume(),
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
    Service { update: Some(UpdateStatus { analysis: Some(Box::new(analysis)), ..update }), ..service }
}

/// Returns a copy of the service with the current canary labels added to its previous spec, so that they survive a
/// rollback. Without the labels, the next update would replace all tasks without a canary analysis.
fn keeping_canary_labels(service: &Service) -> Service {
    let mut copy = service.clone();
    if let Some(previous) = &mut copy.previous_spec {
        let labels = [label::UPDATE_CANARY, label::UPDATE_CANARY_AUTO]
            .map(|key| service.spec.labels.get_key_value(key));
        previous.labels.extend(labels.into_iter().flatten().map(|(key, value)| (key.clone(), value.clone())));
    }
    copy
}

/// Preserves scaling and label changes that the user makes during a canary analysis, by also applying them to the
/// previous spec of `new`. Otherwise an automatic rollback, which can happen days later, would undo them.
pub(super) fn exempt_from_rollback(old: &Service, new: &mut Service) {
    let Some(previous) = new.previous_spec.as_mut().filter(|_| old.running_analysis().is_some()) else {
        return;
    };
    let (before, after) = (&old.spec.labels, &new.spec.labels);
    if old.spec.mode != new.spec.mode {
        previous.mode = new.spec.mode;
    }
    previous
        .labels
        .edit(|labels| labels.retain(|key, _| after.contains_key(key) || !before.contains_key(key)));
    let changed = after.iter().filter(|(key, value)| before.get(*key) != Some(value));
    previous.labels.extend(changed.map(|(key, value)| (key.clone(), value.clone())));
    // An option for a route that only the canary has would disable all routes after the rollback.
    let routes: Vec<_> = previous.routing().routes.iter().map(ToString::to_string).collect();
    let has_route = |key: &str| {
        crate::label::route_option(key)
            .and_then(|it| it.1)
            .is_none_or(|name| routes.iter().any(|it| it == name))
    };
    previous.labels.edit(|labels| labels.retain(|key, _| has_route(key)));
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
            update.resume();
        }
        update.analysis.take_if(|analysis| !is_automatic && !analysis.verdict.is_final());
    }
    service
}

/// Returns whether `old` and `new` have the same spec version but different canary percentages.
pub(super) fn canary_percent_changed(old: &Service, new: &Service) -> bool {
    old.canary()
        .zip(new.canary())
        .is_some_and(|(old, new)| old != new && old.spec_version == new.spec_version)
}
