//! Numbers the revisions of a stack, and forgets the oldest.

use std::sync::Arc;

use mesh_model::object::{Member, Revision, Service};
use mesh_model::spec::ServiceSpec;
use mesh_model::time::Timestamp;

use super::Deployment;
use crate::command::refusal::Refusal;
use crate::leader::orchestrate::spec_change::is_unreleased;
use crate::status::rollout::{Failure, Observer, State};
use crate::status::{Replica, finished_replicas};
use crate::store::{Expect, Key, Store, Transaction, Write};

/// Number of revisions that a stack keeps.
pub const REVISIONS_MAX: usize = 10;

impl Deployment<'_> {
    /// Stores `revision` unless it equals the current one. Returns the revisions that are no longer kept.
    ///
    /// Every change writes the current revision, so that one of two concurrent changes conflicts and is built again.
    pub(super) fn record(&mut self, mut revision: Revision) -> Result<Vec<Arc<Revision>>, Refusal> {
        let stack = &self.options.stack;
        let since = self.before.index();
        let has_changes = !self.plan.transaction.writes.is_empty();
        self.plan.has_changes = true;
        let mut last = self.before.current_revision(stack).map(|it| Revision::clone(it));
        // Only a rollback continues the history of a removed stack, because only it restores the objects of that history.
        if last
            .take_if(|it| it.removal.is_some() && revision.restores.is_none())
            .is_some()
        {
            self.add(forget_history(self.before, stack, self.now))?;
        }
        let mut parent = None;
        match last {
            Some(last) if last.removal.is_some() => {
                self.plan.revision = last.number;
                self.write(Write::update(
                    Revision {
                        removal: None,
                        ..last
                    }
                    .into(),
                ))?;
            }
            Some(last) if last.members == revision.members && revision.removal.is_none() => {
                return self.repeat(last, revision, has_changes).map(|()| Vec::new());
            }
            Some(last) => {
                let was_abandoned = !last.has_succeeded && !self.is_proven(&last);
                parent = if was_abandoned || revision.removal.is_some() {
                    last.parent
                } else {
                    Some(last.number)
                };
                self.plan.revision = last.number;
                self.write(Write::update(
                    Revision {
                        was_abandoned,
                        ..last
                    }
                    .into(),
                ))?;
            }
            // The services come from Docker's CLI. Recording them lets the user roll this deployment back.
            None if has_changes && self.before.stack_services(stack).next().is_some() => {
                let services = self.before.stack_services(stack);
                let members = services
                    .map(|it| Member {
                        spec: it.spec.clone(),
                        keeps_scale: false,
                    })
                    .collect();
                let found = Revision {
                    stack: stack.clone(),
                    number: 1,
                    members,
                    ..Revision::default()
                };
                parent = Some(found.number);
                self.plan.revision = found.number;
                self.write(Write::create(found.into()))?;
            }
            None => {}
        }
        self.plan.revision += 1;
        if revision.restores.is_none() {
            revision.parent = parent;
        }
        revision.returns_on_failure &= revision.parent.is_some();
        // A series of failed deployments must not displace the last good revision.
        let others = self
            .store()
            .revisions(stack)
            .rev()
            .filter(|it| Some(it.number) != revision.parent);
        let forgotten: Vec<_> = others
            .skip(REVISIONS_MAX - 1 - usize::from(revision.parent.is_some()))
            .cloned()
            .collect();
        let user = self.options.user.clone();
        let revision = Revision {
            stack: stack.clone(),
            number: self.plan.revision,
            user,
            since,
            ..revision
        };
        self.write(Write::create(revision.into()))?;
        for old in &forgotten {
            self.write(Write::Delete {
                key: Key::Revision(old.key()),
                expect: Expect::Any,
            })?;
        }
        Ok(forgotten)
    }

    /// Updates the current revision `last`, whose members `revision` repeats.
    fn repeat(&mut self, last: Revision, revision: Revision, has_changes: bool) -> Result<(), Refusal> {
        let is_rollback = revision.restores.is_some();
        let parent = if is_rollback { revision.parent } else { last.parent };
        let notices = if is_rollback {
            last.notices.clone()
        } else {
            revision.notices
        };
        self.plan.revision = last.number;
        self.plan.has_changes = has_changes || parent != last.parent;
        let repeated = if self.plan.has_changes || last.retreat.is_some() {
            Revision {
                parent,
                // A deployment also waits for the jobs that a rollback has not run.
                restores: last.restores.and(revision.restores),
                since: self.before.index(),
                returns_on_failure: revision.returns_on_failure && parent.is_some(),
                retreat: None,
                notices,
                ..last
            }
        } else if notices != last.notices {
            Revision { notices, ..last }
        } else {
            return Ok(());
        };
        self.write(Write::update(repeated.into()))
    }

    /// Returns whether each service that `revision` has changed has had a healthy task, and has not failed. This
    /// decides about a revision whose rollout has never been complete.
    pub(super) fn is_proven(&self, revision: &Revision) -> bool {
        if revision.retreat.is_some() {
            return false;
        }
        let status = Observer::new(revision.since).stack_rollout(self.before, revision, self.now);
        status.members.iter().all(|it| {
            let Some(service) = it.service.filter(|it| it.meta.spec_changed > revision.since) else {
                return true;
            };
            let replicas = &it.rollout.replicas;
            let has_run = self
                .before
                .service_tasks(service.id)
                .any(|task| task.running_at.is_some());
            let is_down = |it: &Replica<'_>| !it.has_finished() && (it.ended.is_some() || !has_run);
            match it.rollout.state {
                State::Failed(Failure::Superseded) => service.release.rolled_back_at <= revision.since,
                State::Failed(_) => false,
                State::InProgress | State::Monitoring
                    if replicas.all.iter().any(is_down) || replicas.missing_listener(service).is_some() =>
                {
                    false
                }
                _ => {
                    !is_unreleased(self.before, service)
                        && it.rollout.update.is_none_or(|it| it.failure.is_none())
                }
            }
        })
    }
}

/// Returns the spec that stands for `service` in the stack's current release. That is its own spec, unless it has
/// finished with a revision that was withdrawn afterwards, because a rollback cannot update it without running it.
pub fn released_spec<'s>(store: &'s Store, service: &'s Service) -> &'s ServiceSpec {
    let restored = || {
        let stack = service.spec.stack()?;
        let current = store.current_revision(stack)?;
        let number = current
            .retreat
            .as_ref()
            .map_or(current.restores, |_| current.parent)?;
        let member = store
            .revision(stack, number)?
            .member(service.spec.name.as_str())?;
        (finished_replicas(store, service) > 0).then_some(&member.spec)
    };
    restored().unwrap_or(&service.spec)
}

/// Builds the transaction that deletes all revisions of `stack`.
pub(crate) fn forget_history(store: &Store, stack: &str, now: Timestamp) -> Transaction {
    let delete = |revision: &Arc<Revision>| Write::Delete {
        key: Key::Revision(revision.key()),
        expect: Expect::Version(revision.meta.version),
    };
    Transaction {
        at: now,
        writes: store.revisions(stack).map(delete).collect(),
    }
}
