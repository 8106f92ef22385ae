//! Drives the simulated agents, and both ends of their sessions with the leader.

use std::collections::VecDeque;

use mesh_core::leader;
use mesh_model::assignment::AssignmentUpdate;
use mesh_model::id::SessionId;

use crate::agent::{AGENT_STEP, AgentMessage, Link, ManagerMessage};
use crate::manager::{Leading, Opening, Session};
use crate::network::{Host, MS};
use crate::plan::Bug;
use crate::world::{Event, World};

impl World {
    pub fn boot_agent(&mut self, index: usize) {
        let agent = &mut self.agents[index];
        if !agent.up {
            agent.up = true;
            let incarnation = agent.incarnation;
            self.schedule(
                AGENT_STEP,
                Event::AgentStep {
                    agent: index,
                    incarnation,
                },
            );
        }
    }

    pub fn step_agent(&mut self, index: usize) {
        let now = self.now;
        let agent = &mut self.agents[index];
        let incarnation = agent.incarnation;
        if let Some(link) = agent.link.filter(|_| agent.has_open_timed_out(now)) {
            agent.disconnect();
            agent.hint = None;
            self.lose_session(link);
        }
        if self.plan.is_half_alive {
            self.agents[index].restart_failed_tasks(now);
        }
        let reports = self.agents[index].step(now, &mut self.rng);
        for report in reports {
            self.send_to_manager(index, report);
        }
        if self.agents[index].link.is_none() {
            self.connect(index);
        }
        self.schedule(
            AGENT_STEP,
            Event::AgentStep {
                agent: index,
                incarnation,
            },
        );
    }

    fn connect(&mut self, index: usize) {
        let managers: Vec<u64> = self.managers.keys().copied().collect();
        let random = self.rng.pick(&managers).copied();
        let Some(manager) = self.agents[index].hint.take().or(random) else {
            return;
        };
        let session = SessionId::new(&mut self.rng);
        let agent = &mut self.agents[index];
        agent.connect(Link { manager, session }, self.now);
        let (description, held) = (Box::new(agent.description()), agent.held());
        self.send_to_manager(index, AgentMessage::Open(description, held));
    }

    /// Sends a message on an agent's session. If the manager is unreachable, the session breaks and each end notices
    /// after a delay.
    pub fn send_to_manager(&mut self, index: usize, report: AgentMessage) {
        let Some(link) = self.agents[index].link else {
            return;
        };
        let (here, there) = (Host::Agent(index), Host::Manager(link.manager));
        if self.agents[index].broken == Some(link.session) {
            return;
        }
        if !self.network.reaches(here, there) || self.managers[&link.manager].process.is_none() {
            // The manager is unreachable or stopped, so drop the message and mark the agent's session as broken. As on
            // a broken TCP connection, later messages in this session are dropped too.
            self.agents[index].broken = Some(link.session);
            self.lose_link(index, link.session);
            self.lose_session(link);
            return;
        }
        let delay = self.network.delay(&mut self.rng);
        let agent = &mut self.agents[index];
        agent.last_arrival = agent.last_arrival.max(self.now + delay);
        let after = agent.last_arrival - self.now;
        let (manager, incarnation, session) = (
            link.manager,
            self.managers[&link.manager].incarnation,
            link.session,
        );
        self.schedule(
            after,
            Event::FromAgent {
                manager,
                incarnation,
                agent: index,
                session,
                report,
            },
        );
    }

    /// Sends a message from manager `id` on a session. If the agent is unreachable, the session breaks.
    pub fn send_to_agent(&mut self, id: u64, session: SessionId, message: ManagerMessage) {
        let Some(end) = self.session(id, session).filter(|end| !end.broken) else {
            return;
        };
        let index = end.agent;
        if !self.network.reaches(Host::Manager(id), Host::Agent(index)) {
            if let Some(end) = self.session(id, session) {
                end.broken = true;
            }
            self.lose_link(index, session);
            self.lose_session(Link { manager: id, session });
            return;
        }
        let delay = self.network.delay(&mut self.rng);
        let arrival = self.now + delay;
        let Some(end) = self.session(id, session) else {
            return;
        };
        end.last_arrival = end.last_arrival.max(arrival);
        let after = end.last_arrival - self.now;
        let incarnation = self.agents[index].incarnation;
        self.schedule(
            after,
            Event::ToAgent {
                agent: index,
                incarnation,
                session,
                message,
            },
        );
    }

    fn leading(&mut self, id: u64) -> Option<&mut Leading> {
        self.manager(id).process.as_mut()?.leading.as_mut()
    }

    fn session(&mut self, id: u64, session: SessionId) -> Option<&mut Session> {
        self.leading(id)?.sessions.get_mut(&session)
    }

    pub fn forget_session(&mut self, id: u64, session: SessionId) {
        if let Some(leading) = self.leading(id) {
            leading.sessions.remove(&session);
        }
    }

    /// Makes an agent notice, after a random delay, that `session` has ended. `index` is the agent's position in
    /// `self.agents`.
    fn lose_link(&mut self, index: usize, session: SessionId) {
        let after = self.rng.between(50 * MS, 800 * MS);
        let incarnation = self.agents[index].incarnation;
        self.schedule(
            after,
            Event::ToAgent {
                agent: index,
                incarnation,
                session,
                message: ManagerMessage::Closed(None),
            },
        );
    }

    /// Makes the manager notice, after a random delay, that the agent session `link` has ended.
    pub fn lose_session(&mut self, link: Link) {
        let after = self.rng.between(20 * MS, 1_500 * MS);
        self.schedule(
            after,
            Event::SessionLost {
                manager: link.manager,
                session: link.session,
            },
        );
    }

    /// Ends the sessions of a crashed manager. Its agents notice after a delay.
    pub fn cut_sessions(&mut self, id: u64) {
        for index in 0..self.agents.len() {
            if let Some(link) = self.agents[index].link.filter(|link| link.manager == id) {
                self.lose_link(index, link.session);
            }
        }
    }

    pub fn end_session(&mut self, id: u64, session: SessionId) {
        let Some(node) = self.session(id, session).map(|session| session.node) else {
            return;
        };
        self.forget_session(id, session);
        self.lead(
            id,
            VecDeque::from([leader::Event::SessionClosed { node, session }]),
        );
    }

    pub fn deliver_to_manager(
        &mut self,
        id: u64,
        incarnation: u64,
        index: usize,
        session: SessionId,
        report: AgentMessage,
    ) {
        let node = self.agents[index].node;
        self.trace(&(self.now, id, index, session));
        if !self.is_running(id, incarnation) || self.leading(id).is_none() {
            self.refuse(id, index, session);
            return;
        }
        let event = match report {
            AgentMessage::Open(description, held) => {
                let opening = Opening {
                    agent: index,
                    session,
                    description,
                    held,
                };
                return self.confirm_lead(id, opening);
            }
            _ if self.session(id, session).is_none() => return self.refuse(id, index, session),
            AgentMessage::Heartbeat => {
                if self.plan.is_half_alive {
                    let cannot_store = self.managers[&id].has_alarm(self.now);
                    self.send_to_agent(id, session, ManagerMessage::Heartbeat { cannot_store });
                }
                leader::Event::Heartbeat { node, session }
            }
            AgentMessage::Statuses(number, statuses) => {
                if self.plan.bug == Some(Bug::EarlyStatusAck) {
                    self.send_to_agent(id, session, ManagerMessage::Acknowledged(number));
                }
                leader::Event::Statuses {
                    node,
                    session,
                    number,
                    statuses,
                }
            }
            AgentMessage::AssignmentDigest(held) => leader::Event::DigestReported { node, session, held },
            AgentMessage::Restarting => leader::Event::RestartAnnounced { node, session },
        };
        self.lead(id, VecDeque::from([event]));
    }

    /// Starts a Raft quorum read to confirm that manager `id` is still the leader. The agent session described by
    /// `opening` opens when the read completes. Without this check, a deposed leader could make the agent stop tasks
    /// that the new leader assigned.
    fn confirm_lead(&mut self, id: u64, opening: Opening) {
        let manager = &self.managers[&id];
        if manager.disk.fault.is_some() && manager.is_only_voter() {
            // The only voter reads without its disk, so it accepts sessions although it cannot commit.
            let opened = self.open_session(id, opening);
            return self.lead(id, VecDeque::from_iter(opened));
        }
        let Some(process) = &mut self.manager(id).process else {
            return;
        };
        if let Ok(read) = process.driver.replica_mut().read() {
            process.opening.insert(read, opening);
            self.schedule_flush(id);
        }
    }

    pub fn open_session(&mut self, id: u64, opening: Opening) -> Option<leader::Event> {
        let Opening {
            agent,
            session,
            description,
            held,
        } = opening;
        let (node, addr) = (self.agents[agent].node, self.agents[agent].address());
        let end = Session {
            agent,
            node,
            last_arrival: self.now,
            broken: false,
        };
        self.leading(id)?.sessions.insert(session, end);
        Some(leader::Event::SessionOpened {
            node,
            session,
            description,
            addr,
            data_path_addr: addr,
            source: Some(mesh_core::leader::Source::direct(addr)),
            held,
        })
    }

    /// Makes manager `id` close the session of the agent at `index`. The close message names the current leader, if
    /// that is known to be another manager.
    fn refuse(&mut self, id: u64, index: usize, session: SessionId) {
        let leader = self.managers[&id]
            .replica()
            .and_then(|replica| replica.status().leader);
        let hint = leader.filter(|leader| *leader != id);
        let (delay, incarnation) = (self.network.delay(&mut self.rng), self.agents[index].incarnation);
        self.schedule(
            delay,
            Event::ToAgent {
                agent: index,
                incarnation,
                session,
                message: ManagerMessage::Closed(hint),
            },
        );
    }

    pub fn deliver_to_agent(&mut self, index: usize, session: SessionId, message: ManagerMessage) {
        let agent = &mut self.agents[index];
        let Some(link) = agent.link.filter(|link| link.session == session) else {
            return;
        };
        match message {
            ManagerMessage::Acknowledged(number) => agent.acknowledge(number, self.now),
            ManagerMessage::Heartbeat { cannot_store } => drop(agent.delivery.set_cannot_store(cannot_store)),
            ManagerMessage::Update(update) => {
                let resumes = agent.is_opening() && matches!(*update, AssignmentUpdate::Increment { .. });
                self.report.resumed += u64::from(resumes);
                if !agent.receive(*update, self.now, &mut self.rng) {
                    agent.disconnect();
                    agent.hint = Some(link.manager);
                    self.lose_session(link);
                }
            }
            ManagerMessage::Closed(hint) => {
                agent.disconnect();
                agent.hint = hint;
            }
        }
    }
}
