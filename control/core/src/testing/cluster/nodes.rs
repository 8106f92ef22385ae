//! Fault injection and the event loop for the virtual cluster's nodes.

use std::time::Duration;

use mesh_model::id::{NodeId, SessionId, TaskId};
use mesh_model::object::{NodeDescription, TaskEndpoint};

use super::{HEARTBEATS_PER_DIGEST, RECONNECT_DELAY, VirtualCluster};
use crate::leader::Event;
use crate::testing::{Behaviour, FakeAgent};

impl VirtualCluster {
    /// Cuts a node off from the leader. Its tasks keep running.
    pub fn silence(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).expect("a node");
        node.silent = true;
        let session = node.session.take();
        self.reschedule(id);
        if let Some(session) = session {
            self.sessions.remove(&session);
            self.step(Event::SessionClosed { node: id, session });
        }
    }

    /// Stops a node from applying assignments to its dataplane, or lets it continue if `stuck` is `false`.
    pub fn set_stuck(&mut self, id: NodeId, stuck: bool) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).expect("a node");
        node.stuck = stuck;
        if node.agent.applied() != node.agent.version() {
            node.apply_at = Some(now);
        }
        self.reschedule(id);
    }

    /// Makes node `id` send `Event::Applied` again. The event reports the assignment version that the node's dataplane
    /// has applied.
    pub fn repeat_applied(&mut self, id: NodeId) {
        let node = &self.nodes[&id];
        let (session, version) = (node.session.expect("a session"), node.agent.applied());
        self.step(Event::Applied {
            node: id,
            session,
            version,
        });
    }

    /// Makes a node announce a daemon restart and then disconnect.
    pub fn restart(&mut self, id: NodeId) {
        let session = self
            .nodes
            .get(&id)
            .and_then(|node| node.session)
            .expect("a session");
        self.step(Event::RestartAnnounced { node: id, session });
        self.silence(id);
    }

    /// Makes a node report itself as unschedulable for `reason`. An empty reason makes it schedulable again.
    pub fn report_unschedulable(&mut self, id: NodeId, reason: &str) {
        let session = self
            .nodes
            .get(&id)
            .and_then(|node| node.session)
            .expect("a session");
        self.step(Event::Unschedulable {
            node: id,
            session,
            reason: reason.to_owned(),
        });
    }

    /// Makes node `id` report to the leader that it can still reach `nodes`. Real nodes send such a report about peers
    /// that the leader considers down.
    pub fn report_reachable(&mut self, id: NodeId, nodes: &[NodeId]) {
        let session = self
            .nodes
            .get(&id)
            .and_then(|node| node.session)
            .expect("a session");
        self.step(Event::Reachable {
            node: id,
            session,
            nodes: nodes.iter().copied().collect(),
        });
    }

    /// Reconnects a node that was cut off by [`Self::silence`].
    pub fn resume(&mut self, id: NodeId) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).expect("a node");
        (node.silent, node.beat_at) = (false, now);
        self.reschedule(id);
    }

    /// Returns a mutable reference to a node's agent. Also schedules the node for the next simulation step, so that the
    /// caller's changes to the agent take effect.
    pub fn agent(&mut self, id: NodeId) -> &mut FakeAgent {
        self.agenda.extend(self.nodes.get(&id).map(|_| (self.now, id)));
        &mut self.nodes.get_mut(&id).expect("a node").agent
    }

    /// Sets how simulated tasks start, run and stop by default, on all existing nodes.
    pub fn set_behaviour(&mut self, behaviour: Behaviour) {
        self.nodes
            .values_mut()
            .for_each(|node| node.agent.behaviour = behaviour);
    }

    /// Sets how simulated tasks that use `image` start, run and stop, on all existing nodes.
    pub fn set_image_behaviour(&mut self, image: &str, behaviour: Behaviour) {
        for node in self.nodes.values_mut() {
            node.agent.images.insert(image.to_owned(), behaviour);
        }
    }

    /// Changes a node's description and ends its session, so that the agent reports the change when it reconnects.
    pub fn describe(&mut self, id: NodeId, change: impl FnOnce(&mut NodeDescription)) {
        change(&mut self.nodes.get_mut(&id).expect("a node").join.description);
        self.disconnect(id);
    }

    /// Sets a node's advertise and data path addresses to `addr`. Also disconnects the node, so that its agent reports
    /// the new addresses when it reconnects.
    pub fn set_address(&mut self, id: NodeId, addr: std::net::IpAddr) {
        let join = &mut self.nodes.get_mut(&id).expect("a node").join;
        (join.addr, join.data_path_addr) = (addr, addr);
        self.disconnect(id);
    }

    pub(super) fn turn_node(&mut self, id: NodeId) {
        let now = self.now;
        let heartbeat = self
            .store
            .cluster()
            .map_or(Duration::from_secs(1), |cluster| cluster.spec.heartbeat);
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        node.agenda = None;
        node.agent.advance(now);
        let signalled = node.agent.take_signalled();
        let beats = node.beat_at <= now;
        if beats {
            node.beat_at = now + heartbeat;
            node.beats += 1;
        }
        self.record_premature_stops(id, signalled);
        self.apply_assignments(id);
        let session = self.nodes.get(&id).and_then(|node| node.session);
        match session {
            Some(session) => self.send_next_message(id, session, beats),
            None if beats && !self.nodes[&id].silent => self.connect(id),
            None => {}
        }
        self.reschedule(id);
    }

    /// Detects tasks that were stopped while they still received new connections. `signalled` lists the tasks that just
    /// got their stop signal on node `id`. If any node still sends new flows to such a task, the task and the sending
    /// node are recorded in `self.cut`.
    fn record_premature_stops(&mut self, id: NodeId, signalled: Vec<TaskId>) {
        for task in signalled {
            let Some(task) = self.nodes[&id].agent.set().tasks.get(&task) else {
                continue;
            };
            let counts = |node: &&NodeId| {
                let node = &self.nodes[node];
                let sends = |endpoint: &TaskEndpoint| node.agent.sends_to(endpoint.id);
                !node.silent && !node.stuck && task.endpoints.iter().any(sends)
            };
            let cut = self
                .nodes
                .keys()
                .filter(|_| task.departure.is_some())
                .filter(counts);
            self.cut
                .extend(cut.map(|node| (task.id, *node)).collect::<Vec<_>>());
        }
    }

    /// Simulates node `id` applying its assignments to its dataplane, and reports the applied version to the leader.
    /// Does nothing if the node is stuck or its `apply_at` time has not been reached.
    fn apply_assignments(&mut self, id: NodeId) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        if node.stuck || node.apply_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        let version = node.agent.apply();
        if let Some(session) = node.session {
            self.step(Event::Applied {
                node: id,
                session,
                version,
            });
        }
    }

    /// Sends the agent's next message to the leader, if one is due. The message is a task status report, a digest of
    /// the agent's assignments, or a heartbeat.
    fn send_next_message(&mut self, id: NodeId, session: SessionId, beats: bool) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let is_digest_due = beats && node.beats.is_multiple_of(HEARTBEATS_PER_DIGEST);
        let volumes = node.agent.disk.report();
        if node.join.description.volumes.as_ref() != Some(&volumes) {
            node.join.description.volumes = Some(volumes);
            let (description, addr) = (Box::new(node.join.description.clone()), node.join.addr);
            let data_path_addr = node.join.data_path_addr;
            let source = crate::leader::Source::direct(node.join.source.unwrap_or(addr));
            self.step(Event::SessionOpened {
                node: id,
                session,
                description,
                addr,
                data_path_addr,
                source: Some(source),
                held: None,
            });
            return self.send_next_message(id, session, beats);
        }
        if let Some((number, statuses)) = node.agent.report() {
            self.sent.reports += 1;
            self.step(Event::Statuses {
                node: id,
                session,
                number,
                statuses,
            });
        } else if let Some(held) = is_digest_due.then(|| node.agent.held()).flatten() {
            self.step(Event::DigestReported {
                node: id,
                session,
                held,
            });
        } else if beats {
            self.step(Event::Heartbeat { node: id, session });
        }
    }

    fn connect(&mut self, id: NodeId) {
        let session = SessionId::new(&mut self.entropy);
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        node.session = Some(session);
        self.sessions.insert(session, id);
        node.join.description.volumes = Some(node.agent.disk.report());
        let (description, addr) = (Box::new(node.join.description.clone()), node.join.addr);
        let data_path_addr = node.join.data_path_addr;
        let source = crate::leader::Source::direct(node.join.source.unwrap_or(addr));
        node.agent.begin_session();
        let (held, tasks) = (node.agent.held(), node.agent.held_tasks());
        if held.is_some() {
            self.step(Event::TasksHeld { node: id, tasks });
        }
        self.step(Event::SessionOpened {
            node: id,
            session,
            description,
            addr,
            data_path_addr,
            source: Some(source),
            held,
        });
        if self.nodes[&id].session == Some(session) {
            self.send_next_message(id, session, false);
        }
    }

    pub(super) fn disconnect(&mut self, id: NodeId) {
        let again = self.now + RECONNECT_DELAY;
        if let Some(node) = self.nodes.get_mut(&id) {
            node.beat_at = again;
            if let Some(session) = node.session.take() {
                self.sessions.remove(&session);
            }
            self.reschedule(id);
        }
    }

    /// Recomputes the time of the node's next event and updates the event queue, `self.agenda`.
    pub(super) fn reschedule(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let beat = (!node.silent).then_some(node.beat_at);
        let apply = node.apply_at.filter(|_| !node.stuck);
        let next = [beat, node.agent.wake_at(), apply].into_iter().flatten().min();
        if let Some(old) = std::mem::replace(&mut node.agenda, next) {
            self.agenda.remove(&(old, id));
        }
        self.agenda.extend(next.map(|at| (at, id)));
    }
}
