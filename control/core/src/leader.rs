//! The leader's control loop as a pure state machine: events go in, and transactions and messages come out.
//!
//! The leader keeps its own replica of the store and advances it with each [`Event::Committed`], so it never acts on a
//! store that is ahead of the changes it has seen. The `mesh-manager` crate (`leader.rs`) connects it to Raft and to
//! the agents' sessions.
//!
//! # Stages
//!
//! | Module | Decision |
//! |---|---|
//! | `orchestrate` | Which tasks exist, and which are replaced, moved or stopped |
//! | `allocate` | Which addresses, ports and endpoint IDs they have |
//! | `scheduler` | Which node runs each task |
//! | `dispatch` | Which assignments each node receives |
//!
//! The first three stages write to one `draft` of the store. The dispatcher reads only committed state. `revisions` decides
//! whether a stack's revision has succeeded or returns. The other modules track the nodes, and
//! [`roles`] keeps the Raft membership in line with their roles.
//!
//! # Proposals and time
//!
//! At most one batch of proposals is in flight. The caller proposes the transactions in [`Actions::propose`] in order
//! and reports each outcome with [`Event::ProposalDone`]. A batch is built from one state of the store, and each write
//! expects the object version that it was based on. If a user changes the object in the meantime, the whole transaction
//! fails and the leader plans again.
//!
//! The time that the caller passes in must come from one [`SteadyClock`](mesh_model::time::SteadyClock). After a step of the
//! wall clock, the caller replaces both the clock and the [`Leader`]. A clock step and an election between managers
//! with different clocks are therefore the same case, which `leader/clock_skew.rs` handles.
//!
//! See `leader/liveness.rs` for the path from a node going down to the replacement of its tasks, and
//! `leader/dispatch.rs` for the path from a failed health check to the load balancers.

mod adoption;
pub(crate) mod allocate;
mod clock_skew;
mod departure_tracker;
pub(crate) mod dispatch;
pub(crate) mod draft;
mod encryption;
mod event;
pub(crate) mod forecast;
mod in_flight;
mod liveness;
pub(crate) mod orchestrate;
mod orphans;
mod rate_limiter;
mod reachability;
mod registration;
mod removed_networks;
mod reports;
mod revisions;
pub mod roles;
pub(crate) mod scheduler;
#[cfg(test)]
mod tests;

pub use crate::leader::dispatch::Convergence;
pub use event::{Actions, Event, SessionEnd, Source};

use mesh_model::assignment::AssignmentDigest;
use mesh_model::id::{Entropy, NodeId, ServiceId, SessionId};
use mesh_model::text;
use mesh_model::time::Timestamp;

use crate::command::refusal::Refusal;
use crate::command::remove_service;
use crate::features::data::anonymous::DataKeeper;
use crate::features::data::moves::VolumePlanner;
use crate::features::data::tracker::VolumeTracker;
use crate::leader::allocate::Allocator;
use crate::leader::dispatch::Dispatcher;
use crate::leader::draft::{Batch, Draft};
use crate::leader::orchestrate::Orchestrator;
use crate::leader::scheduler::Scheduler;
use crate::store::{Change, Delta, History, Object, Store, Transaction};
use adoption::Adoption;
use clock_skew::SkewedTasks;
use departure_tracker::DepartureTracker;
use in_flight::InFlight;
use liveness::Liveness;
use orphans::Orphans;
use registration::Registration;
use removed_networks::RemovedNetworks;
use reports::StatusReports;
use revisions::Revisions;

/// The state machine that tracks nodes and orchestrates, allocates, schedules and dispatches tasks. One instance lives
/// for one term of Raft leadership.
///
/// # Examples
///
/// ```no_run
/// use mesh_model::id::Entropy;
/// use mesh_core::leader::{Actions, Event, Leader};
/// use mesh_core::store::{History, Store};
/// use mesh_model::time::Timestamp;
///
/// fn take_over(store: &Store, now: Timestamp, entropy: &mut dyn Entropy) -> (Leader, Actions) {
///     let mut leader = Leader::new(store, History::new(store), now);
///     // Carry out these actions, then call `step` again for every event.
///     let actions = leader.step(Event::Wake, now, entropy);
///     (leader, actions)
/// }
/// ```
#[derive(Debug)]
pub struct Leader {
    store: Store,
    history: History,
    in_flight: InFlight,
    skewed: SkewedTasks,
    liveness: Liveness,
    adoption: Adoption,
    orphans: Orphans,
    removed_networks: RemovedNetworks,
    reports: StatusReports,
    departures: DepartureTracker,
    data_keeper: DataKeeper,
    volume_tracker: VolumeTracker,
    volumes: VolumePlanner,
    orchestrator: Orchestrator,
    revisions: Revisions,
    /// The one-off commands of an earlier leader. Their clients have lost their connections.
    abandoned_runs: Vec<ServiceId>,
    allocator: Allocator,
    scheduler: Scheduler,
    dispatcher: Dispatcher,
    /// Whether a node or the cluster has changed since the stage of encryption was last checked.
    recheck_encryption: bool,
    /// The time by which the caller is expected to call `step` again.
    requested_wake: Option<Timestamp>,
}

impl Leader {
    /// Creates a leader whose initial state is `store`. `history` holds earlier states of the store, from which the
    /// leader computes incremental updates for reconnecting agents. Every node that is not down gets at least a full
    /// heartbeat timeout to reconnect.
    pub fn new(store: &Store, mut history: History, now: Timestamp) -> Self {
        history.resume_from(store);
        let dispatcher = Dispatcher::new(store);
        Self {
            store: store.clone(),
            history,
            in_flight: InFlight::default(),
            skewed: SkewedTasks::new(store, now),
            liveness: Liveness::new(store, now),
            adoption: Adoption::new(store, now),
            orphans: Orphans::new(store, now),
            removed_networks: RemovedNetworks::new(store),
            reports: StatusReports::default(),
            departures: DepartureTracker::new(store, &dispatcher, now),
            data_keeper: DataKeeper::new(store),
            volume_tracker: VolumeTracker::new(store),
            volumes: VolumePlanner::new(store),
            orchestrator: Orchestrator::new(store, now),
            revisions: Revisions::new(store),
            abandoned_runs: store
                .services()
                .filter(|it| it.spec.one_off_of().is_some())
                .map(|it| it.id)
                .collect(),
            allocator: Allocator::new(store),
            scheduler: Scheduler::new(store),
            dispatcher,
            recheck_encryption: true,
            requested_wake: None,
        }
    }

    /// Gives the other nodes time to boot before their tasks are replaced. Call this on the first leader after the
    /// managers' machines have booted, as after a power cut. Otherwise the fastest machine would get all tasks.
    pub fn await_boot(&mut self) {
        // The first node of a new cluster has nothing to wait for.
        if self.store.nodes().nth(1).is_some() || self.store.services().next().is_some() {
            self.liveness.await_boot();
        }
    }

    /// Returns the leader's replica of the store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the recent history of the store.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Returns the progress of each node in applying its assignments.
    pub fn convergence(&self) -> &Convergence {
        self.dispatcher.convergence()
    }

    /// Handles one event and returns the actions to carry out. Call this with [`Event::Wake`] right after
    /// [`Leader::new`].
    pub fn step(&mut self, event: Event, now: Timestamp, entropy: &mut dyn Entropy) -> Actions {
        let mut actions = Actions::default();
        if let Some(requested_wake) = self.requested_wake {
            self.liveness.extend_deadlines_after_stall(requested_wake, now);
        }
        self.handle(event, now, &mut actions);
        self.liveness.expire(&self.store, now);
        self.adoption.expire(now);
        actions.overdue = self.departures.expire(&self.store, now);
        if self.in_flight.is_done(self.store.index(), now) && self.has_work(now) {
            self.propose(now, entropy, &mut actions);
        }
        actions.acknowledge = self.reports.acknowledged();
        actions.throttled = std::mem::take(&mut self.reports.throttled);
        actions.wake_at = self.next_wake();
        self.requested_wake = actions.wake_at;
        actions
    }

    /// Returns the time by which the caller must call [`Leader::step`] again. That time is the last
    /// [`Actions::wake_at`], but at most half a heartbeat interval after `now`.
    ///
    /// The leader detects that its process was stalled when `step` is called late. Without frequent calls, a stall that
    /// ends just after the heartbeat deadlines would go unnoticed. The leader would then mark nodes as down although
    /// their heartbeats are waiting to be read.
    pub fn next_stall_check(&mut self, now: Timestamp) -> Timestamp {
        let check = now + self.liveness.heartbeat() / 2;
        *self
            .requested_wake
            .insert(self.requested_wake.map_or(check, |at| at.min(check)))
    }

    fn handle(&mut self, event: Event, now: Timestamp, actions: &mut Actions) {
        match event {
            Event::Wake => {}
            Event::CaughtUp { index } => self.dispatcher.catch_up(index),
            Event::Committed { index, changes } => self.committed(index, &changes, now, actions),
            Event::ProposalDone { index } => {
                if let Some(lost) = self.in_flight.proposal_done(index, now) {
                    for object in &lost {
                        self.requeue(object, now);
                    }
                }
            }
            Event::TasksHeld { node, tasks } => self.adoption.report(&self.store, node, tasks),
            Event::SessionOpened {
                node,
                session,
                description,
                addr,
                data_path_addr,
                source,
                held,
            } => {
                let registration = Registration::new(&self.store, *description, addr, data_path_addr, source);
                self.open(node, session, registration, held, now, actions);
            }
            Event::SessionClosed { node, session } => self.close(node, session),
            Event::Heartbeat { node, session } => drop(self.record_heartbeat(node, session, now, actions)),
            Event::Statuses {
                node,
                session,
                number,
                statuses,
            } => {
                if !self.record_heartbeat(node, session, now, actions) {
                    return;
                }
                if self
                    .reports
                    .add(&self.store, node, session, number, statuses)
                    .is_ok()
                {
                    self.liveness.record_report(node);
                } else {
                    self.close(node, session);
                    actions.close.push((session, SessionEnd::Busy));
                }
            }
            Event::DigestReported { node, session, held } => {
                if self.record_heartbeat(node, session, now, actions) {
                    let full_set = self.dispatcher.check(&self.store, node, session, held);
                    actions.send.extend(full_set.map(|update| (session, update)));
                }
            }
            Event::Applied {
                node,
                session,
                version,
            } => {
                if self.record_heartbeat(node, session, now, actions) {
                    self.liveness.record_report(node);
                    self.dispatcher.applied(node, version);
                    self.departures
                        .applied(&self.store, self.dispatcher.convergence(), node);
                }
            }
            Event::Unschedulable {
                node,
                session,
                mut reason,
            } => {
                text::sanitize_text(&mut reason, text::MESSAGE_MAX);
                if self.record_heartbeat(node, session, now, actions) {
                    self.liveness.set_unschedulable(node, reason);
                }
            }
            Event::Reachable { node, session, nodes } => {
                if self.record_heartbeat(node, session, now, actions) {
                    self.liveness.set_reachable(node, &nodes);
                }
            }
            Event::RestartAnnounced { node, session } => {
                self.liveness.announce_restart(&self.store, node, session, now);
            }
        }
    }

    fn open(
        &mut self,
        node: NodeId,
        session: SessionId,
        reported: Result<Registration, Refusal>,
        held: Option<AssignmentDigest>,
        now: Timestamp,
        actions: &mut Actions,
    ) {
        let known = self.store.node(node).ok_or(SessionEnd::Removed);
        let registration = match known.and_then(|_| reported.map_err(SessionEnd::Description)) {
            Ok(registration) => registration,
            Err(end) => return actions.close.push((session, end)),
        };
        if let Some(old) = self.liveness.open(&self.store, node, session, registration, now) {
            self.reports.close(old);
            actions.close.push((old, SessionEnd::Replaced));
        }
        if self.adoption.defers(&self.store, node) || self.dispatcher.is_open(node, session) {
            return;
        }
        let first = self
            .dispatcher
            .open(&self.store, &self.history, node, session, held);
        actions.send.push((session, first));
    }

    fn close(&mut self, node: NodeId, session: SessionId) {
        self.liveness.close(node, session);
        self.dispatcher.close(node, session);
        self.reports.close(session);
    }

    fn record_heartbeat(
        &mut self,
        node: NodeId,
        session: SessionId,
        now: Timestamp,
        actions: &mut Actions,
    ) -> bool {
        let known = self.liveness.record_heartbeat(&self.store, node, session, now);
        if !known {
            actions.close.push((session, SessionEnd::Unknown));
        }
        known
    }

    fn committed(&mut self, index: u64, changes: &[Change], now: Timestamp, actions: &mut Actions) {
        let before = self.store.clone();
        self.store.replay(index, changes);
        self.history.push(self.store.clone(), changes);
        for change in changes {
            self.recheck_encryption |= matches!(change, Change::Node(_) | Change::Cluster(_));
            self.skewed.observe(change, now);
            self.orphans.observe(change, now);
            self.removed_networks.observe(change);
            self.volumes.committed(change, now);
            self.reports.observe(&self.store, change);
            if let Some((node, session)) = self.liveness.observe(&self.store, change, now) {
                self.close(node, session);
                let gone = self.store.node(node).is_none();
                let end = if gone {
                    SessionEnd::Removed
                } else {
                    SessionEnd::Left
                };
                actions.close.push((session, end));
            }
            if let Some(node) = self.adoption.observe(change)
                && let Some(session) = self.liveness.session(node)
            {
                self.close(node, session);
                actions.close.push((session, SessionEnd::Adopted));
            }
        }
        let store = self.store.clone();
        self.observe(&store, changes);
        actions
            .send
            .extend(self.dispatcher.observe(&before, &self.store, changes));
        self.departures
            .committed(&self.store, &self.dispatcher, changes, now);
    }

    /// Returns the timers that lead to new writes.
    fn planning_timers(&self) -> impl Iterator<Item = Timestamp> {
        let stages = [
            self.orchestrator.wake_at(),
            self.revisions.wake_at(),
            self.orphans.wake_at(),
            self.allocator.wake_at(),
            self.volume_tracker.wake_at(),
            self.volumes.wake_at(),
        ];
        stages
            .into_iter()
            .filter(|_| !self.adoption.is_active())
            .chain([self.reports.wake_at()])
            .flatten()
    }

    fn has_work(&self, now: Timestamp) -> bool {
        self.planning_timers().any(|at| at <= now)
            || self.skewed.has_work()
            || (self.recheck_encryption && encryption::is_active(&self.store))
            || self.liveness.has_work()
            || self.reports.has_work()
            || if self.adoption.is_active() {
                self.adoption.has_work()
            } else {
                self.has_orchestration_work()
            }
    }

    fn has_orchestration_work(&self) -> bool {
        self.removed_networks.has_work()
            || self.departures.has_work()
            || self.data_keeper.has_work()
            || self.volume_tracker.has_work()
            || self.volumes.has_work()
            || self.orchestrator.has_work()
            || self.revisions.has_work()
            || !self.abandoned_runs.is_empty()
            || self.allocator.has_work()
            || self.scheduler.has_work()
    }

    /// Builds the next batch of transactions to propose to Raft. The orchestrator, allocator, scheduler and other
    /// components take turns making their changes to one working copy of the store.
    fn propose(&mut self, now: Timestamp, entropy: &mut dyn Entropy, actions: &mut Actions) {
        let base = self.store.clone();
        let commands = self.plan_commands(now, entropy);
        if !commands.is_empty() {
            let writes = commands.iter().flat_map(|it| &it.writes);
            let touched = writes.filter_map(|write| base.get(write.key()?)).collect();
            self.in_flight.begin(base.index(), commands.len(), touched);
            actions.propose = commands;
            return;
        }
        let mut draft = Draft::new(&base, now, entropy);
        // If any task timestamps need correcting for clock skew, commit the corrections in a separate batch first.
        // Otherwise the other planning stages could set timers from the wrong timestamps.
        self.skewed.plan(&mut draft);
        if std::mem::take(&mut self.recheck_encryption) {
            encryption::plan(&mut draft);
        }
        if draft.is_empty() {
            self.plan(&mut draft);
        }
        let Batch {
            transactions,
            touched,
            oversized,
        } = draft.finish();
        self.in_flight.begin(base.index(), transactions.len(), touched);
        (actions.propose, actions.oversized) = (transactions, oversized);
    }

    /// Returns the changes that must each be committed as a whole, which a [`Draft`] does not promise.
    fn plan_commands(&mut self, now: Timestamp, entropy: &mut dyn Entropy) -> Vec<Transaction> {
        if self.adoption.is_active() {
            return Vec::new();
        }
        self.abandoned_runs.retain(|id| self.store.service(*id).is_some());
        let mut commands = self.revisions.plan(&self.store, now, entropy);
        let removals = self.abandoned_runs.iter();
        commands.extend(removals.filter_map(|id| remove_service(&self.store, *id, now).ok()));
        commands
    }

    fn plan(&mut self, draft: &mut Draft<'_>) {
        self.liveness.plan(draft);
        self.reports.plan(draft);
        if self.adoption.is_active() {
            if self.adoption.has_work() {
                self.adoption.plan(draft);
            }
            return self.observe_draft(draft);
        }
        self.orphans.plan(draft);
        self.removed_networks.plan(draft);
        self.departures.plan(draft);
        self.observe_draft(draft);
        self.plan_tasks(draft);
    }

    /// Runs the stages that create and place tasks and their volumes.
    fn plan_tasks(&mut self, draft: &mut Draft<'_>) {
        self.data_keeper.plan(draft);
        self.observe_draft(draft);
        self.volume_tracker.plan(draft, &mut self.scheduler);
        self.observe_draft(draft);
        self.volumes.plan(draft, &mut self.scheduler);
        self.observe_draft(draft);
        self.orchestrator.plan(draft);
        self.observe_draft(draft);
        // New tasks can mount new volumes.
        self.volume_tracker.plan(draft, &mut self.scheduler);
        self.observe_draft(draft);
        self.allocator.plan(draft);
        self.observe_draft(draft);
        self.scheduler.plan(draft);
        self.observe_draft(draft);
    }

    fn observe_draft(&mut self, draft: &mut Draft<'_>) {
        let fresh = draft.take_changes();
        self.observe(draft.store(), &fresh);
    }

    /// Notifies the planning stages of changes to the store. The changes are either already committed, or belong to the
    /// batch that the leader is about to propose to Raft.
    fn observe(&mut self, store: &Store, changes: &[Change]) {
        for change in changes {
            self.data_keeper.observe(store, change);
            self.volume_tracker.observe(store, change);
            self.volumes.observe(store, change);
            self.orchestrator.observe(store, change);
            self.revisions.observe(store, change);
            self.allocator.observe(store, change);
            self.scheduler.observe(store, change);
        }
    }

    /// Marks `object` to be reconsidered in the next batch of transactions. Call this when a batch that would have
    /// changed `object` has failed to commit.
    fn requeue(&mut self, object: &Object, now: Timestamp) {
        self.recheck_encryption = true;
        match object {
            Object::Node(node) => {
                self.liveness.requeue(node.id);
                if let Some(node) = self.store.node(node.id) {
                    self.scheduler.observe(
                        &self.store,
                        &Change::Node(Delta {
                            old: None,
                            new: Some(node.clone()),
                        }),
                    );
                }
            }
            Object::Task(task) => {
                if let Some(stored) = self.store.task(task.id) {
                    self.skewed.requeue(stored, now);
                }
                self.volume_tracker.requeue(&task.volumes);
                self.data_keeper.requeue(&self.store, task.service);
                self.orchestrator.requeue(task.service);
                self.allocator.requeue(task.id);
                self.scheduler.requeue(task.id, self.store.task(task.id));
                self.scheduler.reserve(&self.store, task.id);
            }
            Object::Service(service) => {
                self.data_keeper.retry(service.id);
                self.orchestrator.requeue(service.id);
            }
            Object::Network(network) => {
                self.removed_networks.requeue(network.id);
                self.allocator.recheck_gateways = true;
            }
            Object::VolumeSet(set) => {
                self.volume_tracker.requeue(&set.names);
                self.volumes.requeue(&self.store, set);
                self.scheduler.recheck_volumes();
                self.scheduler.reserve_for_volumes(&self.store, &set.names);
            }
            Object::Volume(volume) => {
                self.volume_tracker.requeue([&volume.name]);
                self.scheduler.recheck_volumes();
                self.scheduler.reserve_for_volumes(&self.store, [&volume.name]);
            }
            Object::Revision(revision) => self.revisions.queue(&self.store, &revision.stack),
            Object::Cluster(_)
            | Object::Secret(_)
            | Object::Config(_)
            | Object::Block(_)
            | Object::Certificate(_)
            | Object::Backups(_) => {}
        }
    }

    fn next_wake(&self) -> Option<Timestamp> {
        let own = [
            self.liveness.wake_at(),
            self.in_flight.wake_at(),
            self.departures.wake_at(),
            self.adoption.wake_at(),
        ];
        // The timers for orchestration, orphaned tasks and volumes lead to new writes, so ignore them while a batch of
        // transactions is being committed. The leader wakes up anyway when the batch ends.
        let waits = self.planning_timers().filter(|_| self.in_flight.is_idle());
        own.into_iter().flatten().chain(waits).min()
    }
}
