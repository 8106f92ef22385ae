//! Which nodes are there: heartbeats, silence, announced restarts. A node is Ready from the moment its agent
//! opens a session and Down when it was silent for more than three heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::allowance::Allowance;
use super::registration::Registration;
use super::witnesses::Witnesses;
use crate::draft::Draft;
use crate::id::{NodeId, SessionId};
use crate::object::{Node, NodeState};
use crate::spec::HEARTBEATS_MISSED;
use crate::store::{Change, Delta, Store};
use crate::time::Timestamp;

/// Least time that a new leader gives every node to find it.
pub(super) const TAKEOVER_GRACE: Duration = Duration::from_secs(5);
/// Time that an announced restart may take.
pub(super) const RESTART_GRACE: Duration = Duration::from_secs(30);

/// How often what a node says of itself is written down at once, and how often after that. What it says last is written in
/// the end.
const WRITES: (u32, Duration) = (10, Duration::from_secs(2));

/// What the leader knows of the nodes beyond the store.
#[derive(Debug)]
pub(super) struct Liveness {
    heartbeat: Duration,
    sessions: BTreeMap<NodeId, Session>,
    /// How long a node is silent before its tasks are replaced.
    replace_after: Duration,
    deadlines: BTreeMap<NodeId, Deadline>,
    by_time: BTreeSet<(Timestamp, NodeId)>,
    /// Silent nodes whose time is over.
    silent: BTreeMap<NodeId, Deadline>,
    /// Who has said that it reaches each of them.
    witnesses: Witnesses,
    /// Nodes that announced a restart: what else comes over their old sessions does not shorten their time.
    restarting: BTreeSet<NodeId>,
    /// Nodes whose state in the store may not be what it should be.
    changed: BTreeSet<NodeId>,
    /// How often each may have that changed yet.
    writes: Allowance,
    /// Nodes that have to wait for it.
    postponed: BTreeSet<NodeId>,
    /// A name or an address may have become free for a node that claims it.
    is_claim_free: bool,
    /// When decisions were made last. What was to be replaced later has not been.
    decided: Timestamp,
}

/// What follows when nothing is heard of a node.
#[derive(Debug, Clone, Copy)]
struct Deadline {
    /// When it is down.
    down_at: Timestamp,
    /// When it was heard of last, or until when its silence was excused.
    heard: Timestamp,
}

impl Deadline {
    /// When its tasks are replaced.
    fn replace_at(self, replace_after: Duration) -> Timestamp {
        self.down_at.max(self.heard + replace_after)
    }
}

#[derive(Debug)]
struct Session {
    id: SessionId,
    /// What the node told when it opened the session.
    registration: Registration,
    /// What keeps the node from taking new tasks; empty when nothing does.
    hindrance: String,
}

impl Session {
    /// A node that takes no new tasks keeps those that it has.
    fn state(&self) -> NodeState {
        if self.hindrance.is_empty() { NodeState::Ready } else { NodeState::Unknown }
    }
}

impl Liveness {
    /// Gives every node that is not known to be down a full grace period.
    pub(super) fn new(store: &Store, now: Timestamp) -> Self {
        let mut liveness = Self {
            heartbeat: heartbeat(store),
            sessions: BTreeMap::new(),
            replace_after: replace_after(store),
            deadlines: BTreeMap::new(),
            by_time: BTreeSet::new(),
            silent: BTreeMap::new(),
            witnesses: Witnesses::default(),
            restarting: BTreeSet::new(),
            changed: BTreeSet::new(),
            writes: Allowance::new(WRITES.0, WRITES.1),
            postponed: BTreeSet::new(),
            is_claim_free: false,
            // Without a leader nothing is replaced, and nobody hears of a node.
            decided: now - RESTART_GRACE,
        };
        let until = now + liveness.grace().max(TAKEOVER_GRACE);
        for node in store.nodes() {
            let at = node.status.replace_at;
            if !node.status.state.is_away() {
                liveness.set_deadline(node.id, at.map_or(until, |at| at.max(until)), now);
            } else if let Some(at) = at.filter(|at| *at > liveness.decided) {
                let deadline = Deadline { down_at: until, heard: at - liveness.replace_after };
                liveness.silent.insert(node.id, deadline);
                liveness.changed.insert(node.id);
            }
        }
        liveness
    }

    /// How long a node may be silent. A tenth of a heartbeat is for what is late on its way.
    fn grace(&self) -> Duration {
        self.heartbeat.saturating_mul(HEARTBEATS_MISSED).saturating_add(self.heartbeat / 10)
    }

    /// A node was heard of at `heard`, or is excused for its silence until then, and is down at `down_at`.
    fn set_deadline(&mut self, node: NodeId, down_at: Timestamp, heard: Timestamp) {
        if let Some(old) = self.deadlines.insert(node, Deadline { down_at, heard }) {
            self.by_time.remove(&(old.down_at, node));
        }
        self.by_time.insert((down_at, node));
        self.silent.remove(&node);
        self.witnesses.forget(node);
    }

    /// When the leader's own wake-up comes late by a heartbeat, it was stopped itself and has heard nobody:
    /// that is not the nodes' silence.
    pub(super) fn forgive_stall(&mut self, alarm: Timestamp, now: Timestamp) {
        if now.since(alarm) < self.heartbeat {
            return;
        }
        let until = now + self.grace();
        let late: Vec<_> =
            self.by_time.range(..(until, NodeId::from_bits(0))).map(|(_, node)| *node).collect();
        for node in late {
            self.set_deadline(node, until, now);
        }
        for (node, deadline) in &mut self.silent {
            if deadline.replace_at(self.witnesses.patience(*node, self.replace_after)) > self.decided {
                *deadline = Deadline { down_at: until, heard: deadline.heard + now.since(alarm) };
                self.changed.insert(*node);
            }
        }
    }

    pub(super) fn has_work(&self) -> bool {
        self.is_claim_free || !self.changed.is_empty()
    }

    /// Opens a session; gives back the one that it replaces.
    pub(super) fn open(
        &mut self,
        node: NodeId,
        id: SessionId,
        registration: Registration,
        now: Timestamp,
    ) -> Option<SessionId> {
        self.set_deadline(node, now + self.grace(), now);
        self.changed.insert(node);
        self.restarting.remove(&node);
        let before = self.sessions.get(&node).filter(|session| session.id == id);
        let hindrance = before.map(|session| session.hindrance.clone()).unwrap_or_default();
        let old = self.sessions.insert(node, Session { id, registration, hindrance });
        old.map(|old| old.id).filter(|old| *old != id)
    }

    /// Forgets a session; the node's time runs on.
    pub(super) fn close(&mut self, node: NodeId, id: SessionId) {
        if self.sessions.get(&node).is_some_and(|session| session.id == id) {
            self.sessions.remove(&node);
        }
    }

    /// Hears from a node; false when the session is not its current one.
    pub(super) fn record_heartbeat(
        &mut self,
        store: &Store,
        node: NodeId,
        id: SessionId,
        now: Timestamp,
    ) -> bool {
        let Some(session) = self.sessions.get(&node).filter(|session| session.id == id) else { return false };
        let (mut until, state) = (now + self.grace(), session.state());
        if self.restarting.contains(&node) {
            until = until.max(self.deadlines.get(&node).map_or(until, |deadline| deadline.down_at));
        }
        self.set_deadline(node, until, now);
        if store.node(node).is_some_and(|node| node.status.state != state) {
            self.changed.insert(node);
        }
        true
    }

    /// A node takes no new tasks for this reason; empty: it takes them again.
    pub(super) fn set_hindrance(&mut self, node: NodeId, reason: String) {
        if let Some(session) = self.sessions.get_mut(&node) {
            session.hindrance = reason;
            self.changed.insert(node);
        }
    }

    /// Of the silent nodes, `witness` reaches these.
    pub(super) fn set_reachable(&mut self, witness: NodeId, nodes: &BTreeSet<NodeId>) {
        for node in self.silent.keys() {
            if self.witnesses.hear(witness, *node, nodes.contains(node)) {
                self.changed.insert(*node);
            }
        }
    }

    /// Gives a node that restarts its time.
    pub(super) fn announce_restart(&mut self, node: NodeId, id: SessionId, now: Timestamp) {
        if self.sessions.get(&node).is_some_and(|session| session.id == id) {
            self.restarting.insert(node);
            self.set_deadline(node, now + RESTART_GRACE, now);
            self.changed.insert(node);
        }
    }

    /// Takes in a committed change; gives back the session of a node that left or was removed.
    pub(super) fn observe(
        &mut self,
        store: &Store,
        change: &Change,
        now: Timestamp,
    ) -> Option<(NodeId, SessionId)> {
        if let Change::Node(Delta { old: Some(old), new }) = change {
            self.count(old, new.as_deref(), now);
        }
        match change {
            Change::Cluster(_) => {
                (self.heartbeat, self.replace_after) = (heartbeat(store), replace_after(store));
                self.changed.extend(self.silent.keys());
            }
            Change::Node(Delta { old: Some(old), new: None }) => return self.forget(old.id),
            Change::Node(Delta { old: Some(old), new: Some(new) }) if has_left(new) && !has_left(old) => {
                return self.forget(new.id);
            }
            Change::Node(Delta { old: None, new: Some(new) }) if !self.deadlines.contains_key(&new.id) => {
                self.set_deadline(new.id, now + self.grace().max(TAKEOVER_GRACE), now);
            }
            _ => {}
        }
        None
    }

    /// Counts what was written down of a node.
    fn count(&mut self, old: &Node, new: Option<&Node>, now: Timestamp) {
        fn claims(node: &Node) -> impl PartialEq + '_ {
            let status = &node.status;
            let away = (status.state.is_away(), has_left(node));
            (&node.description.hostname, status.addr, status.data_path_addr, away)
        }
        self.is_claim_free |= new.is_none_or(|new| claims(new) != claims(old));
        if new.is_some_and(|new| (&new.description, &new.status) != (&old.description, &old.status)) {
            self.writes.take(old.id, now);
        }
    }

    /// Forgets a node that is not there; gives back its session.
    fn forget(&mut self, node: NodeId) -> Option<(NodeId, SessionId)> {
        let deadline = self.deadlines.remove(&node);
        deadline.map(|deadline| self.by_time.remove(&(deadline.down_at, node)));
        self.silent.remove(&node);
        self.witnesses.forget(node);
        self.restarting.remove(&node);
        self.changed.remove(&node);
        self.postponed.remove(&node);
        self.writes.forget(node);
        self.sessions.remove(&node).map(|session| (node, session.id))
    }

    /// Notes whose time is over.
    pub(super) fn expire(&mut self, now: Timestamp) {
        while let Some((at, node)) = self.by_time.first().copied().filter(|(at, _)| *at < now) {
            self.by_time.remove(&(at, node));
            let deadline = self.deadlines.remove(&node);
            self.silent.extend(deadline.map(|deadline| (node, deadline)));
            self.changed.extend(self.witnesses.withdraw(node));
            self.changed.insert(node);
        }
        let writes = &self.writes;
        self.changed.extend(self.postponed.extract_if(.., |node| writes.next(*node) <= now));
    }

    /// When the next node's time is over, if nothing is heard of it, or what one said can be written down.
    pub(super) fn wake_at(&self) -> Option<Timestamp> {
        let silence = self.by_time.first().map(|(at, _)| *at + Duration::from_nanos(1));
        let write = self.postponed.iter().map(|node| self.writes.next(*node)).min();
        silence.into_iter().chain(write).min()
    }

    /// Looks at a node again, because a decision about it was not carried out.
    pub(super) fn requeue(&mut self, node: NodeId) {
        self.changed.insert(node);
    }

    /// Writes the nodes' states.
    pub(super) fn plan(&mut self, draft: &mut Draft<'_>) {
        let decided = std::mem::replace(&mut self.decided, draft.now());
        if std::mem::take(&mut self.is_claim_free) {
            self.changed.extend(self.sessions.keys());
        }
        for id in std::mem::take(&mut self.changed) {
            if draft.is_full() {
                self.changed.insert(id);
                continue;
            }
            let Some(known) = draft.store().node(id) else { continue };
            let node = self.seen(draft.store(), Node::clone(known), decided);
            // That a node is down depends on no word of its own.
            let waits = self.writes.next(id) > draft.now() && !node.status.state.is_away();
            if waits && node != **known {
                self.postponed.insert(id);
            } else {
                draft.put_node(node);
            }
        }
    }

    /// The node as it is seen now. Decisions before were made at `decided`.
    fn seen(&self, store: &Store, mut node: Node, decided: Timestamp) -> Node {
        let here = self.deadlines.contains_key(&node.id);
        let deadline = self.silent.get(&node.id);
        let patience = self.witnesses.patience(node.id, self.replace_after);
        let replace_at = deadline.map(|deadline| deadline.replace_at(patience));
        // The next leader has to know, too, that it restarts.
        let restarts = self.deadlines.get(&node.id).filter(|_| self.restarting.contains(&node.id));
        let restarted_by = restarts.map(|deadline| deadline.down_at);
        match self.sessions.get(&node.id) {
            Some(session) if here => {
                let hindrance = Some(session.hindrance.clone()).filter(|reason| !reason.is_empty());
                let troubles = hindrance.into_iter().chain(session.registration.apply(store, &mut node));
                node.status.message = troubles.collect::<Vec<_>>().join("; ");
                node.status.state = session.state();
                node.status.replace_at = restarted_by;
            }
            None if here && !node.status.state.is_away() => node.status.replace_at = restarted_by,
            _ if !here && !node.status.state.is_away() => {
                node.status.state = NodeState::Down;
                "heartbeat failure".clone_into(&mut node.status.message);
                node.status.replace_at = replace_at;
            }
            // Its tasks were not replaced yet when the setting changed, or when nobody could hear of it.
            _ if !here && node.status.replace_at.is_some_and(|at| at > decided) => {
                node.status.replace_at = replace_at;
            }
            _ => {}
        }
        node
    }
}

fn has_left(node: &Node) -> bool {
    node.status.state == NodeState::Disconnected
}

fn heartbeat(store: &Store) -> Duration {
    store.cluster().map_or(crate::spec::ClusterSpec::default().heartbeat, |cluster| cluster.spec.heartbeat)
}

fn replace_after(store: &Store) -> Duration {
    store
        .cluster()
        .map_or(crate::spec::ClusterSpec::default().replace_after, |cluster| cluster.spec.replace_after)
}
