//! Explains what users must expect while nodes are down or stale.

use mesh_model::object::{NodeState, Service};

use crate::store::Store;

/// Returns a warning if a change from `old` to `new` concerns ports or `mesh.*` options, and some nodes do not receive
/// it. Such a node can still admit the clients that the change shuts out.
pub fn undelivered_change_warning(store: &Store, old: &Service, new: &Service) -> Option<String> {
    if old.spec.labels.parsed() == new.spec.labels.parsed() && old.endpoint.ports == new.endpoint.ports {
        return None;
    }
    let absent = store
        .nodes()
        .filter(|it| it.status.state == NodeState::Down || it.status.is_stale());
    let mut names: Vec<_> = absent.map(|it| it.description.hostname.as_str()).collect();
    names.sort_unstable();
    (!names.is_empty()).then(|| {
        format!(
            "warning: meshd is not connected on {}. A node that still runs keeps the old ports, routes and access \
             rules of service {} until its meshd reconnects",
            names.join(", "),
            new.spec.name
        )
    })
}
