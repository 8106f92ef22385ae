//! One session with one manager.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::assignment::{AssignmentDigest, AssignmentUpdate};
use mesh_core::object::NodeDescription;
use mesh_identity::PeerIdentity;
use mesh_rpc::client::{self, Liveness};
use mesh_rpc::entropy::SystemEntropy;
use mesh_rpc::proto::dispatcher_client::DispatcherClient;
use mesh_rpc::proto::{
    self, AgentMessage, Applied, Heartbeat, Hello, Hindered, Leave, ManagerMessage, Reachable,
    RestartAnnounced, Statuses, agent_message, manager_message,
};
use mesh_rpc::{MESSAGE_MAX, envelope};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::requests;
use super::{
    CloseReason, SessionError, SessionKeeper, SessionState, close_requested, look_around, look_at_ports,
};
use crate::handle::Event;
use crate::heartbeat::{ANSWER, HeartbeatAction, HeartbeatTimer};
use crate::node_description::engine_labels;

/// What is to be told and comes within this travels together.
const BATCH: Duration = Duration::from_millis(5);

/// The node looks at itself this often: routes come and go.
const LOOK: Duration = Duration::from_secs(5);

/// The node looks this often at what its processes listen on: a task that waits for a port has a node within a
/// second after a process let go of it.
const PORTS: Duration = Duration::from_millis(500);

/// What the node has is compared with what the manager would send this often.
const COMPARE: Duration = Duration::from_secs(30);

/// How long a manager may take to answer the first message, or to hear the last.
const PATIENCE: Duration = Duration::from_secs(3);

/// How long a daemon that stops waits until what it has to tell is durable.
const FLUSH: Duration = Duration::from_millis(500);

/// The way to the manager.
type To = mpsc::Sender<AgentMessage>;

/// A session.
pub(super) struct Connection<'a> {
    keeper: &'a mut SessionKeeper,
    manager: Option<SocketAddr>,
    /// What was told of the node.
    described: NodeDescription,
    /// When the manager began to serve this node.
    open: Option<Instant>,
    /// The agent was asked what it has.
    asked: Option<oneshot::Receiver<Option<AssignmentDigest>>>,
    /// Answers the managers' requests; ends with the session.
    answering: JoinSet<()>,
}

/// What comes by itself in a session.
struct Clocks {
    heartbeat: HeartbeatTimer,
    look: Interval,
    ports: Interval,
    compare: Interval,
    /// When what is to be told is sent.
    report: Option<Instant>,
}

impl<'a> Connection<'a> {
    pub fn new(keeper: &'a mut SessionKeeper) -> Self {
        let described = NodeDescription::default();
        Self { keeper, manager: None, described, open: None, asked: None, answering: JoinSet::new() }
    }

    /// How long the manager has served this node.
    pub fn lasted(&self) -> Duration {
        self.open.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Runs the session; `Ok` when it was told to stop. `patience` is for the connection to be made.
    pub async fn run(&mut self, manager: SocketAddr, patience: Duration) -> Result<(), SessionError> {
        self.manager = Some(manager);
        let mut end = self.keeper.end.clone();
        let (to, mut from) = tokio::select! {
            _ = close_requested(&mut end) => return Ok(()),
            opened = self.connect(manager, patience) => opened?,
        };
        let outbox = self.keeper.settings.outbox.clone();
        outbox.begin_session();
        let now = Instant::now();
        let mut clocks = Clocks {
            heartbeat: HeartbeatTimer::new(self.keeper.cursor.heartbeat(), now),
            look: every(LOOK, now),
            ports: every(PORTS, now),
            compare: every(COMPARE, now),
            report: None,
        };
        loop {
            tokio::select! {
                // What the manager said comes before its silence: this process may have slept itself.
                biased;
                close_requested = close_requested(&mut end) => return self.part(close_requested, to, from).await,
                message = from.message() => {
                    clocks.heartbeat.heard();
                    self.hear(message?)?;
                    clocks.heartbeat.pace(self.keeper.cursor.heartbeat(), Instant::now());
                }
                () = sleep_until(clocks.heartbeat.wake_at()) => self.beat(&mut clocks.heartbeat, &to).await?,
                () = at(clocks.report) => {
                    clocks.report = None;
                    self.report(&to).await?;
                }
                () = outbox.changed(), if clocks.report.is_none() => clocks.report = Some(Instant::now() + BATCH),
                held = recalled(&mut self.asked) => self.compare(held, &to).await?,
                _ = clocks.compare.tick() => self.asked = Some(self.keeper.memory.ask()),
                _ = clocks.look.tick() => {
                    let node = look_around().await;
                    self.describe_again(node, &to).await?;
                }
                _ = clocks.ports.tick() => self.look_at_ports(&to).await?,
            }
        }
    }

    async fn connect(
        &mut self,
        manager: SocketAddr,
        patience: Duration,
    ) -> Result<(To, Streaming<ManagerMessage>), SessionError> {
        let tls = Arc::new(self.keeper.settings.tls.client_config()?);
        let liveness = Liveness { connect: patience, ..Liveness::QUICK };
        let images = client::image_channel(manager.to_string(), Arc::clone(&tls));
        let channel = client::connect_with(manager.to_string(), tls, liveness).await.map_err(|error| {
            SessionError::Connect { manager, error: client::unreached(&error, &self.own()) }
        })?;
        let mut client = DispatcherClient::new(channel.clone())
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX);
        self.described = look_around().await;
        let held = self.keeper.memory.held().await;
        let held = self.keeper.cursor.open(held);
        let (to, queue) = mpsc::channel(16);
        send(&to, self.hello(held)?).await?;
        let answered = timeout(PATIENCE, client.session(ReceiverStream::new(queue))).await;
        let silent = |_| SessionError::Silent { after: PATIENCE };
        let answered = answered.map_err(silent)?;
        let from = answered.map_err(|status| self.refused(manager, status))?.into_inner();
        self.keeper.settings.channel.send_replace(Some(channel.clone()));
        self.keeper.settings.image_channel.send_replace(Some(images));
        self.answering.spawn(requests::answer(channel, Arc::clone(&self.keeper.settings.requests)));
        Ok((to, from))
    }

    /// What this node's certificate says.
    fn own(&self) -> PeerIdentity {
        self.keeper.settings.tls.own()
    }

    /// A manager that does not take this node's certificate says so after the handshake only.
    fn refused(&self, manager: SocketAddr, status: Status) -> SessionError {
        match client::tls_error(&status) {
            Some(error) => {
                SessionError::Connect { manager, error: client::explained(error, Some(&self.own())) }
            }
            None => status.into(),
        }
    }

    fn hello(&self, held: Option<AssignmentDigest>) -> Result<agent_message::Kind, SessionError> {
        let settings = &self.keeper.settings;
        Ok(agent_message::Kind::Hello(Hello {
            description: Some(envelope::seal("the node's description", &self.described)?),
            advertise_addr: settings.advertise_addr.to_string(),
            data_path_addr: settings.data_path_addr.to_string(),
            held: held.map(said),
        }))
    }

    /// Tells of the node again when it is not as it was told.
    async fn describe_again(&mut self, node: NodeDescription, to: &To) -> Result<(), SessionError> {
        if node == self.described {
            return Ok(());
        }
        self.described = node;
        send(to, self.hello(None)?).await
    }

    async fn look_at_ports(&mut self, to: &To) -> Result<(), SessionError> {
        let Some(listening) = look_at_ports().await else { return Ok(()) };
        // Other nodes wait for the keys among its labels.
        let node = NodeDescription { listening, engine_labels: engine_labels(), ..self.described.clone() };
        self.describe_again(node, to).await
    }

    fn hear(&mut self, message: Option<ManagerMessage>) -> Result<(), SessionError> {
        let message = message.ok_or_else(gone)?;
        match message.kind {
            Some(manager_message::Kind::Assignments(sealed)) => {
                self.assigned(envelope::open("an assignment update", Some(&sealed))?)
            }
            Some(manager_message::Kind::Close(close)) => Err(SessionError::Closed { reason: close.reason }),
            Some(manager_message::Kind::Taken(taken)) => {
                self.keeper.settings.outbox.taken(taken.number);
                Ok(())
            }
            // The answer to a heartbeat, or a word of a newer manager that does not concern this one.
            Some(manager_message::Kind::Heartbeat(_)) | None => Ok(()),
        }
    }

    fn assigned(&mut self, update: AssignmentUpdate) -> Result<(), SessionError> {
        self.keeper.cursor.take_in(&update)?;
        self.keeper.learn();
        let resumed = matches!(update, AssignmentUpdate::Increment { .. });
        self.keeper.settings.events.send(Event::Update(update)).map_err(|_| SessionError::NoAgent)?;
        if let (None, Some(manager)) = (self.open, self.manager) {
            self.open = Some(Instant::now());
            if resumed {
                // That all went well is known when both have the same.
                self.asked = Some(self.keeper.memory.ask());
            }
            tracing::info!(%manager, resumed, "a manager serves this node");
            self.keeper.state.send_replace(SessionState::Open { manager, resumed });
        }
        Ok(())
    }

    async fn beat(&mut self, heartbeat: &mut HeartbeatTimer, to: &To) -> Result<(), SessionError> {
        match heartbeat.wake(Instant::now(), &mut SystemEntropy) {
            Some(HeartbeatAction::Send(_)) if !self.keeper.attestation.covers_heartbeat() => {
                Err(SessionError::AgentHangs)
            }
            Some(HeartbeatAction::Send(number)) => {
                send(to, agent_message::Kind::Heartbeat(Heartbeat { number })).await
            }
            Some(HeartbeatAction::Silent) => Err(SessionError::Silent { after: ANSWER }),
            None => Ok(()),
        }
    }

    async fn report(&self, to: &To) -> Result<(), SessionError> {
        let outbox = &self.keeper.settings.outbox;
        if let Some((number, statuses)) = outbox.report() {
            let statuses = Some(envelope::seal("task statuses", &statuses)?);
            send(to, agent_message::Kind::Statuses(Statuses { number, statuses })).await?;
        }
        if let Some(reason) = outbox.take_hindrance() {
            send(to, agent_message::Kind::Hindered(Hindered { reason })).await?;
        }
        if let Some(nodes) = outbox.take_reachable() {
            let nodes = Some(envelope::seal("reachable nodes", &nodes)?);
            send(to, agent_message::Kind::Reachable(Reachable { nodes })).await?;
        }
        match outbox.take_applied() {
            Some(version) => send(to, agent_message::Kind::Applied(Applied { version })).await,
            None => Ok(()),
        }
    }

    /// Tells the manager what the agent has.
    async fn compare(&mut self, held: Option<AssignmentDigest>, to: &To) -> Result<(), SessionError> {
        match held {
            Some(held) => send(to, agent_message::Kind::AssignmentDigest(said(held))).await,
            None => Ok(()),
        }
    }

    /// Says why this session ends, and waits until that was heard.
    async fn part(
        &mut self,
        close_requested: CloseReason,
        to: To,
        mut from: Streaming<ManagerMessage>,
    ) -> Result<(), SessionError> {
        let word = match close_requested {
            CloseReason::Restart => {
                self.flush(&to, &mut from).await?;
                agent_message::Kind::Restart(RestartAnnounced {})
            }
            CloseReason::Leave => agent_message::Kind::Leave(Leave {}),
        };
        send(&to, word).await?;
        drop(to);
        let ended = async { while let Ok(Some(_)) = from.message().await {} };
        if timeout(PATIENCE, ended).await.is_err() {
            tracing::warn!(?close_requested, "the manager did not hear why this session ends");
        }
        Ok(())
    }

    /// Tells what is left to tell, and waits until it is durable, but not for long: it is told again by the next
    /// daemon.
    async fn flush(&self, to: &To, from: &mut Streaming<ManagerMessage>) -> Result<(), SessionError> {
        self.report(to).await?;
        let outbox = &self.keeper.settings.outbox;
        let taken = async {
            while !outbox.is_taken() {
                let Ok(Some(message)) = from.message().await else { return };
                if let Some(manager_message::Kind::Taken(taken)) = message.kind {
                    outbox.taken(taken.number);
                }
            }
        };
        if timeout(FLUSH, taken).await.is_err() {
            tracing::debug!("not all that this node has to tell is durable");
        }
        Ok(())
    }
}

fn said(held: AssignmentDigest) -> proto::AssignmentDigest {
    proto::AssignmentDigest { version: held.version, digest: held.digest.to_vec() }
}

fn gone() -> SessionError {
    SessionError::Closed { reason: "it went away".to_owned() }
}

/// Says something to the manager. One that takes nothing any more is as good as silent.
async fn send(to: &To, kind: agent_message::Kind) -> Result<(), SessionError> {
    match timeout(ANSWER, to.send(AgentMessage { kind: Some(kind) })).await {
        Ok(sent) => sent.map_err(|_| gone()),
        Err(_) => Err(SessionError::Silent { after: ANSWER }),
    }
}

/// A clock that, when this process slept, does not make up for it.
fn every(period: Duration, now: Instant) -> Interval {
    let mut clock = interval_at(now + period, period);
    clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
    clock
}

/// Resolves at this time; `None` is never.
async fn at(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// The agent's answer, once it was asked and has given it.
async fn recalled(
    asked: &mut Option<oneshot::Receiver<Option<AssignmentDigest>>>,
) -> Option<AssignmentDigest> {
    match asked {
        Some(answer) => {
            let held = answer.await.ok().flatten();
            *asked = None;
            held
        }
        None => std::future::pending().await,
    }
}
