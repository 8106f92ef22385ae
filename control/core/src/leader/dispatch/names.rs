//! Sends the names of all services and networks to every node. See [`ClusterNames`](mesh_model::assignment::ClusterNames).

use std::sync::Arc;

use mesh_model::assignment::AssignmentChanges;

use super::{ChangesByNode, Dispatcher, node_view};
use crate::store::{Change, Delta};

impl Dispatcher {
    /// Queues an update for every node if `changes` adds, removes or changes the name of a service or network.
    pub(super) fn queue_names(&mut self, updates: &mut ChangesByNode, changes: &[Change]) {
        let mut names_changed = AssignmentChanges::default();
        for change in changes {
            match change {
                Change::Service(delta) => {
                    names_changed
                        .service_names
                        .extend(renamed(delta, |it| (it.id, Some(node_view::service_name(it)))));
                }
                Change::Network(delta) => {
                    names_changed
                        .network_names
                        .extend(renamed(delta, |it| (it.id, node_view::network_name(it))));
                }
                _ => {}
            }
        }
        if !names_changed.is_empty() {
            self.directory = None;
            self.to_all(updates, |changes| {
                changes.service_names.clone_from(&names_changed.service_names);
                changes.network_names.clone_from(&names_changed.network_names);
            });
        }
    }
}

/// Returns the ID and new name of a service or network whose name has changed. The name is `None` if the service or
/// network was removed.
fn renamed<T, Id, Name: PartialEq>(
    delta: &Delta<T>,
    named: impl Fn(&T) -> (Id, Option<Name>),
) -> Option<(Id, Option<Name>)> {
    let (id, _) = named(delta.new.as_ref().or(delta.old.as_ref())?);
    let name = |side: &Option<Arc<T>>| side.as_deref().and_then(|object| named(object).1);
    let new = name(&delta.new);
    (name(&delta.old) != new).then_some((id, new))
}
