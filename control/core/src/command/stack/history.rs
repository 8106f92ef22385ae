//! Numbers the revisions of a stack, and forgets the oldest.

use std::sync::Arc;

use mesh_model::object::{Member, Revision};

use super::Deployment;
use crate::command::refusal::Refusal;
use crate::leader::orchestrate::spec_change::is_unreleased;
use crate::status::Replica;
use crate::status::rollout::{Failure, Observer, State};
use crate::store::{Expect, Key, Write};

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
        let mut parent = None;
        match self
            .before
            .revisions(stack)
            .next_back()
            .map(|it| Revision::clone(it))
        {
            Some(last) if last.members == revision.members => {
                self.plan.revision = last.number;
                let parent = if revision.restores.is_some() {
                    revision.parent
                } else {
                    last.parent
                };
                // A deployment also waits for the jobs that a rollback has left alone.
                let restores = last.restores.and(revision.restores);
                if has_changes || parent != last.parent {
                    self.write(Write::update(
                        Revision {
                            parent,
                            restores,
                            since,
                            ..last
                        }
                        .into(),
                    ))?;
                }
                return Ok(Vec::new());
            }
            Some(last) => {
                let was_abandoned = !last.has_succeeded && !self.is_proven(&last);
                parent = if was_abandoned {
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
        // A series of failed deployments must not displace the last good revision.
        let others = self
            .before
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

    /// Returns whether each service that `revision` has changed has had a healthy task, and has not failed. This
    /// decides about a revision whose rollout has never been complete.
    pub(super) fn is_proven(&self, revision: &Revision) -> bool {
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
