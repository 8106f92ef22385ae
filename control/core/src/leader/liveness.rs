//! Tracks node liveness from sessions, heartbeats and announced restarts.
//!
//! A node becomes `Ready` when its agent opens a session, and `Down` after more than three heartbeat intervals of
//! silence. Heartbeats do not count while the node has no usable data path address, because other nodes then cannot
//! reach its tasks (see `Liveness::is_isolated`).
//!
//! # From a node going down to the replacement of its tasks
//!
//! 1. `Liveness::expire` detects the timeout. `Liveness::plan` writes the `Down` state and `replace_at`, the time at
//!    which the node's tasks are replaced.
//! 2. `Orchestrator::node_changed` (`orchestrate.rs`) queues the slots of the node's tasks, and
//!    `slot_reconciler::reconcile` sets a timer for `replace_at`.
//! 3. At that time `task_facts::is_unknown` becomes true, and `restart::restart` creates each task's replacement. Tasks
//!    with local volumes and global tasks wait for their node instead.
//! 4. The allocator gives the replacement its addresses, the scheduler (`scheduler.rs`) picks a node, and the
//!    dispatcher (`dispatch.rs`) sends the task to that node's agent.
//! 5. Once the replacement is ready, `slot_tasks.rs` retires the old task.

mod explanation;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_model::id::{NodeId, SessionId};
use mesh_model::object::{Node, NodeState, Silence};
use mesh_model::spec::{Availability, HEARTBEATS_MISSED};
use mesh_model::time::Timestamp;

use super::rate_limiter::RateLimiter;
use super::reachability::{REACHABLE_DELAY_FACTOR, ReachabilityReports};
use super::registration::Registration;
use crate::command::RESTORE_GRACE;
use crate::leader::draft::Draft;
use crate::store::{Change, Delta, Store};

/// Minimum time that nodes get to connect to a new leader before they are marked down.
pub(super) const TAKEOVER_GRACE: Duration = Duration::from_secs(5);
/// Time that a node may stay silent after announcing a restart.
pub(super) const RESTART_GRACE: Duration = Duration::from_secs(30);
/// Time that nodes get to return after a power cut or a [widespread](Silence::Widespread) silence.
const BOOT_GRACE: Duration = Duration::from_mins(2);

/// Rate limit for writes of a node's description and status to the store: `(burst size, refill interval)`. A write that
/// exceeds the limit is postponed. When the postponed write runs, it stores the node's latest state.
const WRITE_RATE_LIMIT: (u32, Duration) = (10, Duration::from_secs(2));

/// The leader's in-memory state of each node's session and heartbeat deadline.
#[derive(Debug)]
pub(super) struct Liveness {
    heartbeat: Duration,
    sessions: BTreeMap<NodeId, Session>,
    /// Time that a node may be silent before its tasks are replaced.
    replace_after: Duration,
    deadlines: BTreeMap<NodeId, Deadline>,
    by_time: BTreeSet<(Timestamp, NodeId)>,
    /// Nodes whose heartbeat deadline has expired.
    silent: BTreeMap<NodeId, Deadline>,
    /// Reports from other nodes that they can still reach a node whose heartbeat deadline has expired.
    reachability: ReachabilityReports,
    /// The workers that fell silent together, as long as none of them has returned.
    lost_together: BTreeSet<NodeId>,
    /// The time at which the leader stops expecting the workers in `lost_together`.
    lost_together_until: Option<Timestamp>,
    /// The time by which a new leader has heard which silent nodes are reachable, or `None` once it has passed.
    informed_at: Option<Timestamp>,
    /// Nodes that have announced a restart of their daemon. Such a node may miss heartbeats for `RESTART_GRACE`. This
    /// grace period is not shortened if the node sends another heartbeat before it restarts.
    restarting: BTreeSet<NodeId>,
    /// Nodes that have not reported their tasks since the managers booted. They get no new tasks.
    booting: BTreeSet<NodeId>,
    /// Nodes whose stored state may need updating.
    changed: BTreeSet<NodeId>,
    /// Rate limiter for writes of each node's description and status.
    writes: RateLimiter,
    /// Nodes whose description or status has changed more often than the rate limit allows. The leader writes these
    /// changes to the store later.
    postponed: BTreeSet<NodeId>,
    /// Whether a node may have released a hostname or address. If so, the leader checks all connected nodes again,
    /// because one of them may be waiting to use that hostname or address.
    recheck_claims: bool,
    /// Time at which the leader last checked the nodes for state changes. The leader uses it to tell whether a down
    /// node's tasks still need replacing. They do if the node's `replace_at` is later than this time.
    last_planned_at: Timestamp,
}

/// The heartbeat deadline of a node.
#[derive(Debug, Clone, Copy)]
struct Deadline {
    /// The time at which the node is marked down unless it sends a heartbeat. For a node that is already down, it is the
    /// earliest time at which its tasks are replaced.
    down_at: Timestamp,
    /// The time from which the heartbeat timeout is measured. This is normally the time of the node's last heartbeat.
    /// It is moved forward after the leader changes or stalls, because heartbeats could not be received in the
    /// meantime.
    last_seen: Timestamp,
}

impl Deadline {
    /// Returns the time at which the node's tasks are replaced, which is never before `down_at`.
    fn replace_at(self, replace_after: Duration) -> Timestamp {
        self.down_at.max(self.last_seen + replace_after)
    }
}

#[derive(Debug)]
struct Session {
    id: SessionId,
    /// The description and addresses that the node reported for this session.
    registration: Registration,
    /// The reason why the node cannot accept new tasks, or an empty string if it can.
    unschedulable_reason: String,
    /// Whether the agent has sent the statuses of its tasks, or a message that follows them.
    has_reported: bool,
}

impl Session {
    /// Returns `Ready`, or `Unknown` if the node is unschedulable. An `Unknown` node keeps its tasks but gets no new
    /// ones.
    fn state(&self) -> NodeState {
        if self.unschedulable_reason.is_empty() {
            NodeState::Ready
        } else {
            NodeState::Unknown
        }
    }
}

impl Liveness {
    /// Creates the tracker for a new leader. Every node that is not down and has not left gets at least a full
    /// heartbeat timeout to reconnect.
    pub(super) fn new(store: &Store, now: Timestamp) -> Self {
        let mut liveness = Self {
            heartbeat: heartbeat(store),
            sessions: BTreeMap::new(),
            replace_after: replace_after(store),
            deadlines: BTreeMap::new(),
            by_time: BTreeSet::new(),
            silent: BTreeMap::new(),
            reachability: ReachabilityReports::default(),
            lost_together: BTreeSet::new(),
            lost_together_until: None,
            informed_at: None,
            restarting: BTreeSet::new(),
            booting: BTreeSet::new(),
            changed: BTreeSet::new(),
            writes: RateLimiter::new(WRITE_RATE_LIMIT.0, WRITE_RATE_LIMIT.1),
            postponed: BTreeSet::new(),
            recheck_claims: false,
            // Backdate `last_planned_at`, so that a new leader still replaces tasks whose deadline passed just before
            // the election. The leader treats all deadlines before `last_planned_at` as already handled.
            last_planned_at: now - RESTART_GRACE,
        };
        let until = now + liveness.grace().max(TAKEOVER_GRACE);
        let latest = until.max(now + RESTART_GRACE.max(liveness.replace_after * REACHABLE_DELAY_FACTOR));
        for node in store.nodes() {
            // A deadline may have been written by a clock that is ahead of this leader's, so subtract the skew. Also
            // cap the result, because `updated_at` underestimates the skew if the node was written again later.
            let skew = node.meta.updated_at.since(now);
            let pending = node.status.replace_at.filter(|at| *at > liveness.last_planned_at);
            // After a restore from a backup, nodes are `Unknown` until they connect. Allow such a node a deadline of up
            // to `RESTORE_GRACE`.
            let is_unknown = node.status.state == NodeState::Unknown;
            let latest = if is_unknown {
                latest.max(now + RESTORE_GRACE)
            } else {
                latest
            };
            let is_widespread = node.status.silence == Silence::Widespread;
            let latest = if is_widespread {
                latest.max(now + BOOT_GRACE)
            } else {
                latest
            };
            if is_widespread {
                liveness.expect_return(node.id, latest);
            }
            liveness.informed_at = liveness.informed_at.or(node.status.is_stale().then_some(until));
            let at = pending.map(|at| (at - skew).min(latest));
            if !node.status.state.is_down_or_left() {
                liveness.set_deadline(node.id, at.map_or(until, |at| at.max(until)), now);
            } else if let Some(at) = at {
                let deadline = Deadline {
                    down_at: until,
                    last_seen: at - liveness.replace_after,
                };
                liveness.silent.insert(node.id, deadline);
                liveness.changed.insert(node.id);
            } else if node.status.state == NodeState::Down {
                liveness.silent.insert(
                    node.id,
                    Deadline {
                        down_at: Timestamp::ZERO,
                        last_seen: Timestamp::ZERO,
                    },
                );
            }
        }
        liveness
    }

    /// Postpones the replacement of every node's tasks by `BOOT_GRACE`. Nodes are still marked down as usual.
    pub(super) fn await_boot(&mut self) {
        for (node, deadline) in &mut self.deadlines {
            deadline.last_seen = deadline.last_seen + BOOT_GRACE.saturating_sub(self.replace_after);
            self.booting.insert(*node);
            self.changed.insert(*node);
        }
    }

    /// Returns the interval between a node's heartbeats.
    pub(super) fn heartbeat(&self) -> Duration {
        self.heartbeat
    }

    /// Returns the heartbeat timeout: three intervals, plus a tenth of an interval for network delay.
    fn grace(&self) -> Duration {
        self.heartbeat
            .saturating_mul(HEARTBEATS_MISSED)
            .saturating_add(self.heartbeat / 10)
    }

    /// Sets the heartbeat deadline of `node` to `down_at`, the time at which the node is to be marked down. Records
    /// `last_seen` as the time of the node's last heartbeat. Also clears any earlier heartbeat timeout of the node.
    fn set_deadline(&mut self, node: NodeId, down_at: Timestamp, last_seen: Timestamp) {
        if let Some(old) = self.deadlines.insert(node, Deadline { down_at, last_seen }) {
            self.by_time.remove(&(old.down_at, node));
        }
        self.by_time.insert((down_at, node));
        self.silent.remove(&node);
        self.reachability.forget(node);
        if self.lost_together.contains(&node) {
            self.end_widespread_silence(last_seen);
        }
    }

    /// Extends the nodes' heartbeat deadlines if the leader was stalled and so could not receive heartbeats.
    ///
    /// `requested_wake` is the time at which the leader's timer should have fired. The leader counts as stalled if
    /// `now` is at least one heartbeat interval later.
    pub(super) fn extend_deadlines_after_stall(&mut self, requested_wake: Timestamp, now: Timestamp) {
        if now.since(requested_wake) < self.heartbeat {
            return;
        }
        let until = now + self.grace();
        let late: Vec<_> = self
            .by_time
            .range(..(until, NodeId::from_bits(0)))
            .map(|(_, node)| *node)
            .collect();
        for node in late {
            self.set_deadline(
                node,
                until,
                self.deadlines.get(&node).map_or(now, |it| it.last_seen.max(now)),
            );
        }
        for (node, deadline) in &mut self.silent {
            if deadline.replace_at(self.reachability.replace_delay(*node, self.replace_after))
                > self.last_planned_at
            {
                *deadline = Deadline {
                    down_at: until.max(deadline.down_at),
                    last_seen: deadline.last_seen + now.since(requested_wake),
                };
                self.changed.insert(*node);
            }
        }
    }

    pub(super) fn has_work(&self) -> bool {
        self.recheck_claims || !self.changed.is_empty()
    }

    /// Registers a session and returns the ID of the session that it replaces, if any.
    pub(super) fn open(
        &mut self,
        store: &Store,
        node: NodeId,
        id: SessionId,
        registration: Registration,
        now: Timestamp,
    ) -> Option<SessionId> {
        self.changed.insert(node);
        self.restarting.remove(&node);
        let before = self.sessions.get(&node).filter(|session| session.id == id);
        let unschedulable_reason = before.map_or_default(|session| session.unschedulable_reason.clone());
        let has_reported = before.is_some_and(|session| session.has_reported);
        let old = self.sessions.insert(
            node,
            Session {
                id,
                registration,
                unschedulable_reason,
                has_reported,
            },
        );
        if !self.is_isolated(store, node) {
            self.set_deadline(node, now + self.grace(), now);
        }
        old.map(|old| old.id).filter(|old| *old != id)
    }

    /// Returns the reason why the data path address that `node` reported is unusable. Returns `None` if the address is
    /// usable or the node has no session.
    fn data_path_problem(&self, store: &Store, node: NodeId) -> Option<String> {
        self.sessions
            .get(&node)?
            .registration
            .data_path_problem(store, store.node(node)?)
    }

    /// Returns whether `node` has no usable data path address, while at least half of the connected active nodes still
    /// have theirs. The heartbeats of an isolated node are ignored, so that its tasks move to other nodes. Moving tasks
    /// would not help in a wider outage, such as a switch failure.
    fn is_isolated(&self, store: &Store, node: NodeId) -> bool {
        if self.data_path_problem(store, node).is_none() {
            return false;
        }
        let is_active = |id| {
            store
                .node(id)
                .is_some_and(|it| it.spec.availability == Availability::Active)
        };
        let (mut active, mut working) = (0, 0);
        for (id, session) in self.sessions.iter().filter(|(id, _)| is_active(**id)) {
            active += 1;
            working += usize::from(*id != node && !session.registration.data_path_addr.is_unspecified());
        }
        working > 0 && working * 2 >= active
    }

    /// Removes the session if it is the node's current one. The heartbeat deadline keeps running.
    pub(super) fn close(&mut self, node: NodeId, id: SessionId) {
        if self.sessions.get(&node).is_some_and(|session| session.id == id) {
            self.sessions.remove(&node);
        }
    }

    /// Extends the node's heartbeat deadline, unless the node is cut off from the data path (see `is_isolated`).
    /// Returns `false` and does nothing if `id` is not the node's current session.
    pub(super) fn record_heartbeat(
        &mut self,
        store: &Store,
        node: NodeId,
        id: SessionId,
        now: Timestamp,
    ) -> bool {
        let Some(session) = self.sessions.get(&node).filter(|session| session.id == id) else {
            return false;
        };
        if self.is_isolated(store, node) {
            return true;
        }
        let (mut until, state) = (now + self.grace(), session.state());
        if self.restarting.contains(&node) {
            until = until.max(
                self.deadlines
                    .get(&node)
                    .map_or(until, |deadline| deadline.down_at),
            );
        }
        self.set_deadline(node, until, now);
        if store.node(node).is_some_and(|node| node.status.state != state) {
            self.changed.insert(node);
        }
        true
    }

    /// Records that the stored statuses of the node's tasks are about to be current again.
    pub(super) fn record_report(&mut self, node: NodeId) {
        if let Some(session) = self.sessions.get_mut(&node) {
            session.has_reported = true;
        }
        self.changed.extend(self.booting.take(&node));
    }

    /// Returns the node's current session.
    pub(super) fn session(&self, node: NodeId) -> Option<SessionId> {
        self.sessions.get(&node).map(|session| session.id)
    }

    /// Marks the node as unschedulable for `reason`. An empty reason makes it schedulable again.
    pub(super) fn set_unschedulable(&mut self, node: NodeId, reason: String) {
        if let Some(session) = self.sessions.get_mut(&node) {
            session.unschedulable_reason = reason;
            self.changed.insert(node);
            self.record_report(node);
        }
    }

    /// Records that `reporter` can reach exactly the nodes in `nodes`. A node is ignored if its heartbeat deadline has
    /// not expired, or if `reporter` has already withdrawn a report about that node.
    pub(super) fn set_reachable(&mut self, reporter: NodeId, nodes: &BTreeSet<NodeId>) {
        for node in self.silent.keys() {
            if self.reachability.record(reporter, *node, nodes.contains(node)) {
                self.changed.insert(*node);
            }
        }
    }

    /// Records that `node` is restarting, and gives it `RESTART_GRACE` before it is marked down. Does nothing if `id`
    /// is not the node's current session, or if the node is isolated (see `is_isolated`).
    pub(super) fn announce_restart(&mut self, store: &Store, node: NodeId, id: SessionId, now: Timestamp) {
        if self.sessions.get(&node).is_some_and(|session| session.id == id) && !self.is_isolated(store, node)
        {
            self.restarting.insert(node);
            self.set_deadline(node, now + RESTART_GRACE, now);
            self.changed.insert(node);
        }
    }

    /// Updates the tracker after a committed change to the store. If a node left or was removed, returns its session,
    /// which the caller must close.
    pub(super) fn observe(
        &mut self,
        store: &Store,
        change: &Change,
        now: Timestamp,
    ) -> Option<(NodeId, SessionId)> {
        if let Change::Node(Delta { old: Some(old), new }) = change {
            self.record_write(old, new.as_deref(), now);
        }
        match change {
            Change::Cluster(Delta { old, new }) => {
                // Encryption allows more addresses.
                let [old, new] = [old, new].map(|side| side.as_ref().map(|it| it.encryption));
                self.recheck_claims |= old != new;
                (self.heartbeat, self.replace_after) = (heartbeat(store), replace_after(store));
                self.changed.extend(self.silent.keys());
            }
            Change::Node(Delta {
                old: Some(old),
                new: None,
            }) => return self.forget(old.id),
            Change::Node(Delta {
                old: Some(old),
                new: Some(new),
            }) if has_left(new) && !has_left(old) => {
                return self.forget(new.id);
            }
            Change::Node(Delta {
                old: None,
                new: Some(new),
            }) if !self.deadlines.contains_key(&new.id) => {
                self.set_deadline(new.id, now + self.grace().max(TAKEOVER_GRACE), now);
            }
            _ => {}
        }
        None
    }

    /// Handles a committed change to a node. If the node's description or status changed, counts one write against the
    /// node's rate limit. If the node may have released its hostname or an address, sets `recheck_claims`, because
    /// another node may be waiting to use that value.
    fn record_write(&mut self, old: &Node, new: Option<&Node>, now: Timestamp) {
        fn claims(node: &Node) -> impl PartialEq + '_ {
            let status = &node.status;
            let away = (status.state.is_down_or_left(), has_left(node));
            (
                &node.description.hostname,
                status.addr,
                status.data_path_addr,
                away,
            )
        }
        self.recheck_claims |= new.is_none_or(|new| claims(new) != claims(old));
        if new.is_some_and(|new| (&new.description, &new.status) != (&old.description, &old.status)) {
            self.writes.take(old.id, now);
        }
    }

    /// Drops all state of a node that left or was removed, and returns its session, if any.
    fn forget(&mut self, node: NodeId) -> Option<(NodeId, SessionId)> {
        let deadline = self.deadlines.remove(&node);
        deadline.map(|deadline| self.by_time.remove(&(deadline.down_at, node)));
        self.silent.remove(&node);
        self.reachability.forget(node);
        self.changed.extend(self.reachability.withdraw(node));
        self.lost_together.remove(&node);
        self.restarting.remove(&node);
        self.changed.remove(&node);
        self.postponed.remove(&node);
        self.writes.forget(node);
        self.sessions.remove(&node).map(|session| (node, session.id))
    }

    /// Adds the nodes that have missed their heartbeat deadline to `self.silent`. The leader marks these nodes as down
    /// in its next batch of store writes.
    ///
    /// Also queues the node updates that the rate limiter postponed earlier and now allows.
    pub(super) fn expire(&mut self, store: &Store, now: Timestamp) {
        let known = self.silent.len();
        while let Some((at, node)) = self.by_time.first().copied().filter(|(at, _)| *at < now) {
            self.by_time.remove(&(at, node));
            let deadline = self.deadlines.remove(&node);
            self.silent.extend(deadline.map(|deadline| (node, deadline)));
            self.changed.extend(self.reachability.withdraw(node));
            self.changed.insert(node);
        }
        if self.silent.len() > known {
            self.detect_widespread_silence(store, now);
        }
        if self.lost_together_until.take_if(|at| *at <= now).is_some() {
            self.changed.append(&mut self.lost_together);
        }
        if self.informed_at.take_if(|at| *at <= now).is_some() {
            self.changed.extend(self.silent.keys());
        }
        let writes = &self.writes;
        self.changed
            .extend(self.postponed.extract_if(.., |node| writes.next(*node) <= now));
    }

    /// Returns the next time at which a heartbeat deadline expires or the rate limiter allows a postponed node update.
    pub(super) fn wake_at(&self) -> Option<Timestamp> {
        let silence = self.by_time.first().map(|(at, _)| *at + Duration::from_nanos(1));
        let write = self.postponed.iter().map(|node| self.writes.next(*node)).min();
        silence
            .into_iter()
            .chain(write)
            .chain(self.informed_at)
            .chain(self.lost_together_until)
            .min()
    }

    /// Marks `node` as changed, so that `plan` adds its state to the next batch of store writes. Used when the node's
    /// previous update was not committed.
    pub(super) fn requeue(&mut self, node: NodeId) {
        self.changed.insert(node);
    }

    /// Adds the state of each changed node to `draft`, which is the next batch of writes to the store. Stops when the
    /// batch is full. The orchestrator reacts to a `Down` node in `Orchestrator::node_changed`.
    pub(super) fn plan(&mut self, draft: &mut Draft<'_>) {
        let last_planned_at = std::mem::replace(&mut self.last_planned_at, draft.now());
        if std::mem::take(&mut self.recheck_claims) {
            self.changed.extend(self.sessions.keys());
        }
        for id in std::mem::take(&mut self.changed) {
            if draft.is_full() {
                self.changed.insert(id);
                continue;
            }
            let Some(known) = draft.store().node(id) else {
                continue;
            };
            let mut node = self.observed_node(draft.store(), Node::clone(known), last_planned_at);
            node.status.silence = self.explain_silence(&node);
            // Postpone the write if this node has exceeded its rate limit for store writes. A write that marks the node
            // as down is never postponed.
            let waits = self.writes.next(id) > draft.now() && !node.status.state.is_down_or_left();
            if waits && node != **known {
                self.postponed.insert(id);
            } else {
                draft.put_node(node);
            }
        }
    }

    /// Returns `node`, updated with its current session and liveness state. `last_planned_at` is the time at which the
    /// leader last checked for node state changes to persist.
    fn observed_node(&self, store: &Store, mut node: Node, last_planned_at: Timestamp) -> Node {
        let is_alive = self.deadlines.contains_key(&node.id);
        let deadline = self.silent.get(&node.id);
        let replace_delay_for_node = self.reachability.replace_delay(node.id, self.replace_after);
        let replace_at = deadline.map(|deadline| deadline.replace_at(replace_delay_for_node));
        // If the node has announced a restart, persist the time by which it must reconnect, so that a new leader also
        // waits until then.
        let restarts = self
            .deadlines
            .get(&node.id)
            .filter(|_| self.restarting.contains(&node.id));
        let restarted_by = restarts.map(|deadline| deadline.down_at);
        // A node that has booted is not ready while the store shows its tasks from before. Adoption needs its session.
        let is_known = !self.booting.contains(&node.id) || node.status.awaits_adoption;
        match self.sessions.get(&node.id).filter(|_| is_known) {
            // The orchestrator would otherwise trust the statuses from before the outage, and give up replacements.
            Some(session) if is_alive && !session.has_reported && has_unconfirmed_tasks(store, &node) => {}
            Some(session) if is_alive => {
                let unschedulable_reason =
                    Some(session.unschedulable_reason.clone()).filter(|reason| !reason.is_empty());
                let problems = unschedulable_reason
                    .into_iter()
                    .chain(session.registration.apply(store, &mut node));
                node.status.message = problems.collect::<Vec<_>>().join("; ");
                node.status.state = session.state();
                node.status.replace_at = restarted_by;
            }
            None if is_alive && self.booting.contains(&node.id) && node.status.state == NodeState::Ready => {
                node.status.state = NodeState::Unknown;
                "waiting for the node to report its tasks after the managers have booted"
                    .clone_into(&mut node.status.message);
            }
            None if is_alive && self.booting.contains(&node.id) => {}
            None if is_alive && !node.status.state.is_down_or_left() => node.status.replace_at = restarted_by,
            _ if !is_alive && !node.status.state.is_down_or_left() => {
                node.status.state = NodeState::Down;
                node.status.message = self
                    .data_path_problem(store, node.id)
                    .unwrap_or_else(|| "heartbeat failure".to_owned());
                node.status.replace_at = replace_at;
            }
            // The node is down, but its tasks have not been replaced yet. Update the deadline for replacing them. The
            // deadline can move if the `replace_after` setting changes, if the cluster was without a leader, or if
            // other nodes can still reach this node. A widespread silence can also renew a deadline that has passed.
            _ if !is_alive
                && node
                    .status
                    .replace_at
                    .is_some_and(|at| deadline.map_or(at, |it| at.max(it.down_at)) > last_planned_at) =>
            {
                node.status.replace_at = replace_at;
            }
            _ => {}
        }
        node
    }
}

fn has_unconfirmed_tasks(store: &Store, node: &Node) -> bool {
    node.status.state == NodeState::Down
        && !node.status.awaits_adoption
        && store.node_tasks(node.id).any(|task| task.may_be_running())
}

fn has_left(node: &Node) -> bool {
    node.status.state == NodeState::Disconnected
}

fn heartbeat(store: &Store) -> Duration {
    store
        .cluster()
        .map_or(mesh_model::spec::ClusterSpec::default().heartbeat, |cluster| {
            cluster.spec.heartbeat
        })
}

fn replace_after(store: &Store) -> Duration {
    store.cluster().map_or(
        mesh_model::spec::ClusterSpec::default().replace_after,
        |cluster| cluster.spec.replace_after,
    )
}
