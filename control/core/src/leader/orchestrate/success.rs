//! Records the first success of each stack's current revision, so that a later outage does not count against it.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::object::Revision;
use mesh_model::time::Timestamp;

use crate::leader::draft::Draft;
use crate::leader::orchestrate::update_status::config;
use crate::status::rollout::{Failure, Observer, State};
use crate::store::{Change, Delta, Store};

/// The stacks whose current revision may have succeeded.
#[derive(Debug, Default)]
pub(crate) struct SuccessRecorder {
    changed: BTreeSet<String>,
    /// The end of each stack's monitoring period.
    timers: BTreeMap<String, Timestamp>,
    /// The stacks with a route that does not serve. Objects outside the stack can repair it.
    awaiting_routes: BTreeSet<String>,
}

/// Returns the current revision of `stack`, unless it has already succeeded.
fn unproven<'a>(store: &'a Store, stack: &str) -> Option<&'a Revision> {
    store
        .revisions(stack)
        .next_back()
        .map(AsRef::as_ref)
        .filter(|it| !it.has_succeeded)
}

impl SuccessRecorder {
    pub fn new(store: &Store) -> Self {
        let mut recorder = Self::default();
        store
            .services()
            .filter_map(|it| it.spec.stack())
            .for_each(|stack| recorder.queue(store, stack));
        recorder
    }

    pub fn observe(&mut self, store: &Store, change: &Change) {
        if matches!(
            change,
            Change::Cluster(_) | Change::Node(_) | Change::Service(_) | Change::Secret(_)
        ) {
            self.changed.append(&mut self.awaiting_routes);
        }
        let stack = match change {
            Change::Revision(Delta {
                new: Some(revision), ..
            }) => Some(revision.stack.as_str()),
            Change::Service(Delta {
                new: Some(service), ..
            }) => service.spec.stack(),
            Change::Task(Delta { old, new }) => new
                .as_ref()
                .or(old.as_ref())
                .and_then(|task| store.service(task.service)?.spec.stack()),
            _ => None,
        };
        if let Some(stack) = stack {
            self.queue(store, stack);
        }
    }

    /// Makes the next [`Self::plan`] examine `stack`.
    pub fn queue(&mut self, store: &Store, stack: &str) {
        if !self.changed.contains(stack) && unproven(store, stack).is_some() {
            self.changed.insert(stack.to_owned());
        }
    }

    pub fn has_work(&self) -> bool {
        !self.changed.is_empty()
    }

    pub fn wake_at(&self) -> Option<Timestamp> {
        self.timers.values().min().copied()
    }

    /// Marks the revisions whose rollout is complete in the committed state.
    pub fn plan(&mut self, draft: &mut Draft<'_>) {
        let now = draft.now();
        self.changed.extend(
            self.timers
                .extract_if(.., |_, at| *at <= now)
                .map(|(stack, _)| stack),
        );
        for stack in std::mem::take(&mut self.changed) {
            let Some(revision) = unproven(draft.base(), &stack) else {
                continue;
            };
            let status = Observer::new(revision.since).stack_rollout(draft.base(), revision, now);
            if matches!(status.state, State::Complete(_)) {
                draft.put_revision(Revision {
                    has_succeeded: true,
                    ..revision.clone()
                });
            } else if matches!(
                status.state,
                State::Failed(Failure::Route(..) | Failure::Gateway(_))
            ) {
                self.awaiting_routes.insert(stack);
            } else if status.state == State::Monitoring {
                let ends = status
                    .members
                    .iter()
                    .filter_map(|it| Some(it.rollout.replicas.last_start()? + config(it.service?).monitor));
                self.timers
                    .extend(ends.max().filter(|at| *at > now).map(|at| (stack, at)));
            }
        }
    }
}
