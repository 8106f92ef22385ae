//! An update that holds at a share of its slots, until the service's label [`label::UPDATE_CANARY`] says more or is removed.
//! It is under way meanwhile: failures of its tasks pause it, or roll it back, as ever.

use super::update_status::{IN_PROGRESS, state};
use crate::balancing::Canary;
use crate::label;
use crate::object::{Service, UpdateState, UpdateStatus};

/// Begins the message of an update that holds.
const HOLDS: &str = "canary: ";

impl Service {
    /// What the new version gets for now; `None` unless the service is between two versions and says so.
    pub fn canary(&self) -> Option<Canary> {
        let is_between = matches!(state(self), Some(UpdateState::Updating | UpdateState::Paused));
        let percent = label::canary(&self.spec.labels).ok()?.filter(|_| is_between)?;
        Some(Canary { spec_version: self.spec_version, percent })
    }
}

impl UpdateStatus {
    /// Whether its canaries run, and it waits to be told to go on.
    pub fn is_held(&self) -> bool {
        self.state == UpdateState::Updating && self.message.starts_with(HOLDS)
    }
}

/// How many outdated slots get no turn for now. One at least, so that the old version has somebody to take its share.
pub(super) fn spared_slots(service: &Service) -> usize {
    let (Some(canary), Some(update)) = (service.canary(), &service.update) else { return 0 };
    (update.slots as usize * usize::from(100 - canary.percent) / 100).max(1)
}

/// The service with an update that says that it holds; `None` where it says so already, or is not under way.
pub(super) fn held(service: &Service, has_canaries: bool) -> Option<Service> {
    let percent = service.canary()?.percent;
    let standing = if has_canaries {
        format!("the new version gets {percent}% of new connections")
    } else {
        "no task of the old version can be spared, so scale the service up to try the new one".to_owned()
    };
    let message = format!(
        "{HOLDS}{standing}; to go on, remove the label {} (--update-canary off)",
        label::UPDATE_CANARY
    );
    let update =
        service.update.clone().filter(|it| it.state == UpdateState::Updating && it.message != message)?;
    Some(Service { update: Some(UpdateStatus { message, ..update }), ..service.clone() })
}

/// The service after a change by its user: whether its update still holds has to be seen.
pub(super) fn released(mut service: Service) -> Service {
    if let Some(update) = service.update.as_mut().filter(|update| update.is_held()) {
        IN_PROGRESS.clone_into(&mut update.message);
    }
    service
}

/// Whether a change gives canaries another share, and leaves their tasks as they are.
pub(super) fn differ_in_share(old: &Service, new: &Service) -> bool {
    old.canary()
        .zip(new.canary())
        .is_some_and(|(old, new)| old != new && old.spec_version == new.spec_version)
}
