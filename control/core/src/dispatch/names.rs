//! Every node is told the name of every service and network ([`ClusterNames`](crate::assignment::ClusterNames)).

use std::sync::Arc;

use super::{ChangesByNode, Dispatcher, node_view};
use crate::assignment::AssignmentChanges;
use crate::store::{Change, Delta};

impl Dispatcher {
    /// Tells of the names that have come, gone or changed.
    pub(super) fn tell_names(&mut self, updates: &mut ChangesByNode, changes: &[Change]) {
        let mut told = AssignmentChanges::default();
        for change in changes {
            match change {
                Change::Service(delta) => {
                    told.service_names
                        .extend(renamed(delta, |it| (it.id, Some(node_view::service_name(it)))));
                }
                Change::Network(delta) => {
                    told.network_names.extend(renamed(delta, |it| (it.id, node_view::network_name(it))));
                }
                _ => {}
            }
        }
        if !told.is_empty() {
            self.directory = None;
            self.to_all(updates, |changes| {
                changes.service_names.clone_from(&told.service_names);
                changes.network_names.clone_from(&told.network_names);
            });
        }
    }
}

/// An object's id and its new name, when that is not the old one.
fn renamed<T, Id, Name: PartialEq>(
    delta: &Delta<T>,
    named: impl Fn(&T) -> (Id, Option<Name>),
) -> Option<(Id, Option<Name>)> {
    let (id, _) = named(delta.new.as_ref().or(delta.old.as_ref())?);
    let name = |side: &Option<Arc<T>>| side.as_deref().and_then(|object| named(object).1);
    let new = name(&delta.new);
    (name(&delta.old) != new).then_some((id, new))
}
