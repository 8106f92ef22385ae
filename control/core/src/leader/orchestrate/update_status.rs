//! Creates and queries a service's update status. The states and messages match Swarm's.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_model::label::UpdateSetting;
use mesh_model::object::{Service, Task, UpdateFailure, UpdateState, UpdateStatus};
use mesh_model::spec::{ServiceMode, UpdateConfig, UpdateOrder};
use mesh_model::time::Timestamp;

use super::outdated::count_outdated_slots;
use crate::leader::draft::Draft;
use crate::store::Store;

/// Status message of an update in progress.
pub(super) const IN_PROGRESS: &str = "update in progress";
/// Suffix of the status messages of a rollback to a spec that had another network policy or other route options.
const POLICY_KEPT: &str =
    "; the current network policy or route options were kept, although the previous version had others";

/// Returns the initial status of the rolling update from `old` to `service`. Returns `None` if the service is a job or
/// has no outdated replicas to replace.
///
/// A new service may be updated before its first tasks are committed. Those tasks will have the old spec, so an update
/// also begins in that case if the spec version has increased.
pub(super) fn begin(store: &Store, old: &Service, service: &Service, now: Timestamp) -> Option<UpdateStatus> {
    let update = status(store, service, UpdateState::Updating, IN_PROGRESS, now)?;
    let awaits_first_tasks = !matches!(old.spec.mode, ServiceMode::Replicated { replicas: 0 })
        && store.service_tasks(old.id).next().is_none();
    (update.slots > 0 || awaits_first_tasks && service.spec_version > old.spec_version).then_some(update)
}

/// Returns the initial status of a rollback, or `None` if the service is a job. `kept_policy` is set if the previous
/// spec had another network policy.
pub(super) fn begin_rollback(
    store: &Store,
    service: &Service,
    failure: Option<UpdateFailure>,
    kept_policy: bool,
    now: Timestamp,
) -> Option<UpdateStatus> {
    let message = failure
        .as_ref()
        .map_or("manually requested rollback".to_owned(), |it| {
            format!("update rolled back {it}")
        });
    let update = status(
        store,
        service,
        UpdateState::RollbackStarted,
        &with_note(&message, kept_policy),
        now,
    )?;
    Some(UpdateStatus {
        kept_policy,
        failure,
        ..update
    })
}

/// Returns the status message `message`, followed by [`POLICY_KEPT`] if `kept_policy` is set.
pub(super) fn with_note(message: &str, kept_policy: bool) -> String {
    format!("{message}{}", if kept_policy { POLICY_KEPT } else { "" })
}

/// Builds the initial status of a rolling update or rollback. Returns `None` for a job service, because jobs are run
/// again instead of updated.
fn status(
    store: &Store,
    service: &Service,
    state: UpdateState,
    message: &str,
    now: Timestamp,
) -> Option<UpdateStatus> {
    (!service.spec.mode.is_job()).then(|| UpdateStatus {
        state,
        started_at: now,
        completed_at: None,
        message: message.to_owned(),
        slots: count_outdated_slots(store, service),
        failed: BTreeSet::new(),
        analysis: None,
        kept_policy: false,
        failure: None,
        canary: None,
        index: store.index() + 1,
    })
}

/// Returns the state of the service's latest update, if any.
pub(super) fn state(service: &Service) -> Option<UpdateState> {
    service.update.as_ref().map(|update| update.state)
}

/// Returns whether an update or rollback is in progress and not paused.
pub(crate) fn is_updating(service: &Service) -> bool {
    matches!(
        state(service),
        Some(UpdateState::Updating | UpdateState::RollbackStarted)
    )
}

/// Returns whether the service's update or rollback was paused after failures.
pub(crate) fn is_paused(service: &Service) -> bool {
    matches!(
        state(service),
        Some(UpdateState::Paused | UpdateState::RollbackPaused)
    )
}

/// Returns whether a rollback is in progress or paused.
pub(super) fn is_rollback(service: &Service) -> bool {
    matches!(
        state(service),
        Some(UpdateState::RollbackStarted | UpdateState::RollbackPaused)
    )
}

/// Returns whether the service still has its first spec version and no update status.
pub(super) fn was_never_updated(service: &Service) -> bool {
    service.spec_version == 1 && service.update.is_none()
}

/// Returns whether the service is being updated and `task` is one of the new tasks that the update watches for
/// failures.
pub(super) fn is_monitored_by_update(service: &Service, task: &Task) -> bool {
    is_updating(service) && task.monitored && task.spec_version == service.spec_version
}

/// Returns the settings in effect: the rollback config during a rollback, and the update config otherwise.
pub(crate) fn config(service: &Service) -> UpdateConfig {
    let mut config = if is_rollback(service) {
        service.spec.rollback
    } else {
        service.spec.update
    };
    let labels = service.spec.labels.parsed();
    let yields_to_data = service.release.has_data && labels.if_stateless.contains(&UpdateSetting::Order);
    if yields_to_data || labels.at_most_once || service.has_anonymous_data() {
        config.order = UpdateOrder::StopFirst;
    }
    config
}

/// Returns the order in which a task is replaced: start-first or stop-first. The setting comes from the rollback config
/// during a rollback, and from the update config otherwise.
pub(super) fn order(service: &Service) -> UpdateOrder {
    config(service).order
}

/// Returns whether the current update or rollback stops each old task before it starts the new one.
pub fn stops_first(service: &Service) -> bool {
    order(service) == UpdateOrder::StopFirst
}

/// Returns how long a rolling update watches a new task for failures. This is the longer of the configured monitor
/// period and the delay between updating tasks.
pub(crate) fn monitor_period(config: &UpdateConfig) -> Duration {
    config.monitor.max(config.delay)
}

/// Marks the service's update or rollback as completed.
pub(super) fn complete(draft: &mut Draft<'_>, service: &Service) {
    let (state, message) = if is_rollback(service) {
        (UpdateState::RollbackCompleted, "rollback completed")
    } else {
        (UpdateState::Completed, "update completed")
    };
    let completed_at = Some(draft.now());
    let analysis = service
        .analysis()
        .filter(|analysis| analysis.verdict.is_final())
        .cloned()
        .map(Box::new);
    let update = service.update.clone().map(|update| UpdateStatus {
        state,
        completed_at,
        message: with_note(message, update.kept_policy),
        analysis,
        ..update
    });
    draft.put_service(Service {
        update,
        ..service.clone()
    });
}
