//! Batches the assignment updates for agents. An update is batched if it changes nothing but services.
//!
//! Every node receives the name of every service. On each update, the node's agent saves its state and its DNS server
//! rewrites the DNS table file. The cost of this grows with the number of services, so the interval between batches
//! grows with that number too, up to `INTERVAL_MAX`.
//!
//! The `Leader` state machine is unaware of batching, which has the same effect as a network delay.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::{Duration, Instant};

use mesh_model::assignment::AssignmentChanges;
use mesh_model::assignment::AssignmentUpdate::{self, Full, Increment};
use mesh_model::id::SessionId;

/// Minimum interval between two batches of assignment updates.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Time that each service in the cluster adds to the interval between two batches of assignment updates.
const INTERVAL_PER_SERVICE: Duration = Duration::from_micros(50);
/// Maximum interval between batches, and therefore the maximum delay of an update.
const INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The assignment updates that are waiting for the next batch. The updates for each agent session are merged into one
/// incremental update.
#[derive(Debug)]
pub(super) struct ServiceBatch {
    pending: BTreeMap<SessionId, AssignmentUpdate>,
    /// Earliest time at which the queued assignment updates may be sent.
    next: Instant,
}

impl ServiceBatch {
    /// Returns an empty batch. The first updates that are added to it may be sent without delay.
    pub fn new(now: Instant) -> Self {
        Self {
            pending: BTreeMap::new(),
            next: now,
        }
    }

    /// Returns the updates that must be sent to `session` immediately.
    ///
    /// If `update` changes only services, queues it for the next batch and returns an empty list. Otherwise returns the
    /// session's queued update, if any, followed by `update`.
    pub fn push(&mut self, session: SessionId, mut update: AssignmentUpdate) -> Vec<AssignmentUpdate> {
        let is_batched = match &mut update {
            Increment { changes, .. } => changes_only_services(changes),
            Full { .. } => false,
        };
        match (self.pending.get_mut(&session), update) {
            (_, update) if !is_batched => {
                return self
                    .pending
                    .remove(&session)
                    .into_iter()
                    .chain([update])
                    .collect();
            }
            (
                Some(Increment {
                    to: end,
                    changes: merged,
                    ..
                }),
                Increment { to, changes, .. },
            ) => {
                *end = to;
                merged.services.extend(changes.services);
                merged.service_names.extend(changes.service_names);
            }
            (_, update) => drop(self.pending.insert(session, update)),
        }
        Vec::new()
    }

    /// Returns the time until the pending updates are due, or `Duration::MAX` if there are none.
    pub fn wait(&self, now: Instant) -> Duration {
        if self.pending.is_empty() {
            Duration::MAX
        } else {
            self.next.saturating_duration_since(now)
        }
    }

    /// Removes and returns the pending updates, and schedules the next batch. The delay until that batch grows with
    /// `services`, the number of services in the cluster.
    pub fn flush(&mut self, now: Instant, services: usize) -> BTreeMap<SessionId, AssignmentUpdate> {
        let interval = INTERVAL_MIN + INTERVAL_PER_SERVICE * u32::try_from(services).unwrap_or(u32::MAX);
        self.next = now + interval.min(INTERVAL_MAX);
        take(&mut self.pending)
    }
}

/// Returns whether `changes` contains service changes and nothing else. Such updates may be delayed for batching.
///
/// Returns `false` if `changes` is empty. The leader sends an empty update to resume an agent's session, and that
/// update must not be delayed.
fn changes_only_services(changes: &mut AssignmentChanges) -> bool {
    let services = (take(&mut changes.services), take(&mut changes.service_names));
    let rest_is_empty = changes.is_empty();
    (changes.services, changes.service_names) = services;
    rest_is_empty && !changes.is_empty()
}

#[cfg(test)]
mod tests {
    use mesh_model::assignment::AssignmentSet;
    use mesh_model::id::ServiceId;
    use mesh_model::object::EndpointId;

    use super::*;

    const SESSION: SessionId = SessionId::from_bits(1);

    fn increment(to: u64, changes: AssignmentChanges) -> AssignmentUpdate {
        AssignmentUpdate::Increment {
            from: to - 1,
            to,
            changes: Box::new(changes),
        }
    }

    /// Returns an incremental update to version `to` that changes one of seven services. The update removes the service
    /// if `to` is a multiple of 3, and sets its name otherwise.
    fn service_change(to: u64) -> AssignmentUpdate {
        let name = (!to.is_multiple_of(3)).then(|| to.to_string());
        let service_names = [(ServiceId::from_bits((to % 7).into()), name)].into();
        increment(
            to,
            AssignmentChanges {
                service_names,
                ..AssignmentChanges::default()
            },
        )
    }

    #[test]
    fn batching_loses_no_changes_and_sends_fewer_batches_in_large_clusters() {
        for (services, expected_batches) in [(100, 20), (10_000, 4), (1_000_000, 2)] {
            let mut now = Instant::now();
            let (mut batch, mut flushes) = (ServiceBatch::new(now), 0);
            let [mut batched, mut direct] = [(); 2].map(|()| (AssignmentSet::default(), 0));
            for version in 1..=2_000 {
                direct
                    .0
                    .apply_update(&mut direct.1, service_change(version))
                    .unwrap();
                assert_eq!(batch.push(SESSION, service_change(version)), []);
                if batch.wait(now).is_zero() {
                    let update = batch.flush(now, services).remove(&SESSION).unwrap();
                    batched.0.apply_update(&mut batched.1, update).unwrap();
                    assert_eq!(batched, direct);
                    flushes += 1;
                }
                now += Duration::from_millis(1);
            }
            assert_eq!(flushes, expected_batches, "{services} services");
        }
    }

    #[test]
    fn updates_that_cannot_be_batched_are_sent_immediately_and_in_order() {
        let endpoints = [(EndpointId(1), None)].into();
        for update in [
            increment(
                2,
                AssignmentChanges {
                    endpoints,
                    ..AssignmentChanges::default()
                },
            ),
            increment(2, AssignmentChanges::default()),
            AssignmentUpdate::Full {
                version: 2,
                set: Box::default(),
            },
        ] {
            let now = Instant::now();
            let mut batch = ServiceBatch::new(now);
            assert_eq!(batch.push(SESSION, service_change(1)), []);
            assert_eq!(batch.push(SESSION, update.clone()), [service_change(1), update]);
            assert_eq!(batch.wait(now), Duration::MAX);
        }
    }
}
