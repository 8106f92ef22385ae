//! The manager's side of agent sessions. Converts the messages of each agent into inputs for the loop in
//! [`crate::leader`].

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use mesh_core::leader::Event;
use mesh_core::leader::Source;
use mesh_model::assignment::{AssignmentDigest, HeldTask};
use mesh_model::id::{NodeId, SessionId, TaskId};
use mesh_model::object::{NodeDescription, TaskStatus, VolumeReport};
use mesh_model::version::{ClusterVersion, NeedsUpgrade};
use mesh_raft::Raft;
use mesh_rpc::entropy::SystemEntropy;
use mesh_rpc::envelope;
use mesh_rpc::proto::dispatcher_server::Dispatcher;
use mesh_rpc::proto::{
    self, AgentMessage, Applied, Heartbeat, Hello, ManagerMessage, Reachable, Statuses, Unschedulable,
    agent_message, manager_message,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument;

use crate::authorize::caller;
use crate::leader::{Ended, Inbox, Input, Opened};
use crate::limits::{self, ASSIGNMENTS, NODE_REPORTS};

/// Maximum number of nodes that an agent can report as reachable in one message. Further entries are ignored.
const REACHABLE_MAX: usize = 4096;

/// Maximum number of messages queued for one agent. If the queue overflows, the session is closed and the agent
/// reconnects.
const QUEUE_CAPACITY: usize = 256;

/// Maximum number of task statuses in one message. It is far higher than the number of tasks that a node runs in
/// practice. The limit protects the leader's memory, because a decoded status is far larger than its encoding.
const STATUSES_MAX: usize = 1 << 14;

/// Timeout for each of two steps in opening an agent's session. The first step waits for a newly elected leader to
/// start its event loop. The second waits for a quorum to confirm that this manager is the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// The server of the `Dispatcher` service. It accepts sessions only on the leader.
pub struct DispatcherService {
    /// The input queue of the leader's event loop, or `None` while this manager is not the leader.
    pub leader: watch::Receiver<Option<Inbox>>,
    /// The Raft handle, which confirms that this manager is still the leader before a session is opened.
    pub raft: Raft,
}

/// The queue of messages to one agent. A message can hold a part of the node's [`Inbox::unread_bytes`].
type Queue = mpsc::Sender<(Result<ManagerMessage, Status>, Option<OwnedSemaphorePermit>)>;

/// The handle for sending messages to an agent. Dropping it ends the session.
#[derive(Debug)]
pub struct Outbound {
    node: NodeId,
    queue: Queue,
    unread_bytes: Arc<Semaphore>,
    _open: DropGuard,
}

/// The error returned when a message cannot be sent to an agent. Either the queue for the agent is full, or the agent
/// has disconnected.
#[derive(Debug)]
pub struct NotSent;

impl Outbound {
    /// Queues a message without waiting. Fails if the queue is full or closed.
    pub fn send(&self, message: ManagerMessage) -> Result<(), NotSent> {
        let bytes = match &message.kind {
            Some(manager_message::Kind::Assignments(update)) => update.body.len(),
            _ => 0,
        };
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let Ok(permit) = Arc::clone(&self.unread_bytes).try_acquire_many_owned(bytes) else {
            limits::reached(ASSIGNMENTS, self.node);
            return Err(NotSent);
        };
        self.queue
            .try_send((Ok(message), Some(permit)))
            .map_err(|_| NotSent)
    }
}

#[tonic::async_trait]
impl Dispatcher for DispatcherService {
    type SessionStream = BoxStream<'static, Result<ManagerMessage, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let peer = caller(&request)?;
        let source = crate::forward::source(&request);
        let leader = self.leader().await?;
        let mut inbound = request.into_inner();
        let first = inbound.message().await?.and_then(|message| message.kind);
        first
            .iter()
            .try_for_each(|kind| check_version(kind, self.raft.store().cluster_version()))?;
        let bytes = first.as_ref().map_or(0, payload_bytes);
        let Some(agent_message::Kind::Hello(hello)) = first else {
            return Err(Status::invalid_argument(
                "the first message of a session must be Hello",
            ));
        };
        let (queue, messages) = mpsc::channel(QUEUE_CAPACITY);
        self.confirm().await?;
        let session = SessionId::new(&mut SystemEntropy);
        let ended = CancellationToken::new();
        let outbound = Outbound {
            node: peer.node,
            queue: queue.clone(),
            unread_bytes: leader.unread_bytes(peer.node),
            _open: ended.clone().drop_guard(),
        };
        let not_leader = |Ended| Status::unavailable("this manager is no longer the leader");
        let permit = leader.reserve(peer.node, bytes).await.map_err(not_leader)?;
        let opened = opened(peer.node, session, source, &hello, Some(outbound))?;
        leader
            .put_reserved(permit, Input::Opened(Box::new(opened)))
            .await
            .map_err(not_leader)?;
        let raft = self.raft.clone();
        tracing::debug!("agent session opened");
        let forward = async move {
            // Forward the agent's messages to the leader's event loop. Stop early if the leader ends the session.
            ended
                .run_until_cancelled(listen(
                    peer.node, session, source, inbound, &leader, &queue, &raft,
                ))
                .await;
            // Ignore a send error. Sending fails only if this manager's term as leader has ended, which closes all
            // sessions anyway.
            let _ = leader
                .put(
                    peer.node,
                    Input::Closed {
                        node: peer.node,
                        session,
                    },
                )
                .await;
            tracing::debug!("agent session closed");
        };
        tokio::spawn(forward.in_current_span());
        Ok(Response::new(
            ReceiverStream::new(messages)
                .map(|(message, _permit)| message)
                .boxed(),
        ))
    }
}

impl DispatcherService {
    /// Returns the input queue of the leader's event loop. Waits briefly, because a newly elected leader may not have
    /// created the queue yet.
    async fn leader(&self) -> Result<Inbox, Status> {
        let mut leader = self.leader.clone();
        let ready = timeout(LEADER_TIMEOUT, leader.wait_for(Option::is_some)).await;
        let inbox = ready.ok().and_then(Result::ok).and_then(|inbox| inbox.clone());
        inbox.ok_or_else(|| Status::unavailable("this manager is not the leader; try again"))
    }

    /// Confirms with a quorum that this manager is still the leader.
    ///
    /// Without this check, a partitioned former leader could accept an agent's session. The former leader does not know
    /// the tasks that the new leader has assigned. It would therefore tell the agent to stop those tasks, and would
    /// treat their status reports as stale.
    async fn confirm(&self) -> Result<(), Status> {
        let unconfirmed = || Status::unavailable("this manager cannot reach a quorum; try another manager");
        timeout(LEADER_TIMEOUT, self.raft.read())
            .await
            .ok()
            .and_then(Result::ok)
            .map(drop)
            .ok_or_else(unconfirmed)
    }
}

fn opened(
    node: NodeId,
    session: SessionId,
    source: Option<Source>,
    hello: &Hello,
    outbound: Option<Outbound>,
) -> Result<Opened, Status> {
    let description: NodeDescription = envelope::open("the node's description", hello.description.as_ref())?;
    if description
        .volumes
        .as_ref()
        .is_some_and(VolumeReport::exceeds_limit)
    {
        limits::reached(NODE_REPORTS, node);
    }
    let tasks: Option<Vec<HeldTask>> = hello
        .tasks
        .as_ref()
        .map(|tasks| envelope::open("the node's tasks", Some(tasks)))
        .transpose()?;
    if tasks.as_ref().is_some_and(|tasks| tasks.len() > STATUSES_MAX) {
        limits::reached(NODE_REPORTS, node);
        return Err(Status::invalid_argument(
            "the agent has listed more tasks than a node can have",
        ));
    }
    Ok(Opened {
        node,
        session,
        description,
        addr: address("advertise address", &hello.advertise_addr)?,
        data_path_addr: address("data path address", &hello.data_path_addr)?,
        source,
        held: hello.held.as_ref().map(decode_digest).transpose()?,
        tasks,
        outbound,
    })
}

/// Converts an assignment digest from its protobuf form. Fails if the digest is not 32 bytes long.
fn decode_digest(held: &proto::AssignmentDigest) -> Result<AssignmentDigest, Status> {
    let digest = held.digest.as_slice().try_into();
    let digest =
        digest.map_err(|_| Status::invalid_argument("the assignment digest must be 32 bytes long"))?;
    Ok(AssignmentDigest {
        version: held.version,
        digest,
    })
}

/// Parses an IP address from a request. `what` names the field in the `InvalidArgument` error.
pub fn address(what: &str, text: &str) -> Result<IpAddr, Status> {
    let excerpt = &text[..text.floor_char_boundary(64)];
    text.parse()
        .map_err(|_| Status::invalid_argument(format!("invalid {what} {excerpt:?}")))
}

/// Returns the size of the parts of a message that can be large and reach the leader's inbox.
fn payload_bytes(kind: &agent_message::Kind) -> usize {
    match kind {
        agent_message::Kind::Hello(Hello {
            description, tasks, ..
        }) => description
            .iter()
            .chain(tasks)
            .map(|payload| payload.body.len())
            .sum(),
        agent_message::Kind::Statuses(Statuses {
            statuses: Some(payload),
            ..
        })
        | agent_message::Kind::Reachable(Reachable { nodes: Some(payload) }) => payload.body.len(),
        agent_message::Kind::Unschedulable(Unschedulable { reason }) => reason.len(),
        _ => 0,
    }
}

/// Passes the agent's messages to the leader until the session ends or a message is invalid.
async fn listen(
    node: NodeId,
    session: SessionId,
    source: Option<Source>,
    mut inbound: Streaming<AgentMessage>,
    leader: &Inbox,
    queue: &Queue,
    raft: &Raft,
) {
    let status = raft.status();
    while let Some(kind) = next(&mut inbound, leader, queue).await {
        if let agent_message::Kind::Heartbeat(Heartbeat { number, .. }) = kind {
            let cannot_store = status.borrow().alarm.is_some();
            let kind = Some(manager_message::Kind::Heartbeat(Heartbeat {
                number,
                cannot_store,
            }));
            // If the queue is full, the heartbeat reply is dropped. This is harmless, because the queued messages also
            // show the agent that the manager is alive.
            let _ = queue.try_send((Ok(ManagerMessage { kind }), None));
        }
        let Ok(permit) = leader.reserve(node, payload_bytes(&kind)).await else {
            return;
        };
        match check_version(&kind, raft.store().cluster_version())
            .and_then(|()| to_input(node, session, source, kind))
        {
            Ok(input) => {
                if leader.put_reserved(permit, input).await.is_err() {
                    return;
                }
            }
            Err(status) => {
                tracing::warn!(
                    error = status.message(),
                    "closing session after an invalid message from the agent"
                );
                // Try to send the error to the agent. If the outgoing queue is full, the error is lost, but the agent
                // still notices that the stream has ended.
                let _ = queue.try_send((Err(status), None));
                return;
            }
        }
    }
}

/// Fails if an agent's node description or task statuses use a field that the cluster version does not support yet.
/// Without this check, Raft would reject the leader's whole transaction, including the changes of other nodes.
fn check_version(kind: &agent_message::Kind, version: ClusterVersion) -> Result<(), Status> {
    let reports = match kind {
        agent_message::Kind::Hello(Hello {
            description, tasks, ..
        }) => [description, tasks],
        agent_message::Kind::Statuses(Statuses { statuses, .. }) => [statuses, &None],
        _ => return Ok(()),
    };
    let checked = reports
        .into_iter()
        .flatten()
        .try_for_each(|report| NeedsUpgrade::check(&report.body, version));
    checked.map_err(|error| Status::invalid_argument(error.to_string()))
}

fn to_input(
    node: NodeId,
    session: SessionId,
    source: Option<Source>,
    kind: agent_message::Kind,
) -> Result<Input, Status> {
    Ok(match kind {
        agent_message::Kind::Hello(hello) => {
            Input::Opened(Box::new(opened(node, session, source, &hello, None)?))
        }
        agent_message::Kind::Heartbeat(_) => Input::Event(Event::Heartbeat { node, session }),
        agent_message::Kind::Statuses(Statuses { number, statuses }) => {
            let statuses: Vec<(TaskId, TaskStatus)> = envelope::open("task statuses", statuses.as_ref())?;
            if statuses.len() > STATUSES_MAX {
                limits::reached(NODE_REPORTS, node);
                return Err(Status::invalid_argument(
                    "the agent's report exceeds the maximum number of task statuses per message",
                ));
            }
            Input::Event(Event::Statuses {
                node,
                session,
                number,
                statuses,
            })
        }
        agent_message::Kind::Applied(Applied { version }) => Input::Event(Event::Applied {
            node,
            session,
            version,
        }),
        agent_message::Kind::AssignmentDigest(reported) => Input::Event(Event::DigestReported {
            node,
            session,
            held: decode_digest(&reported)?,
        }),
        agent_message::Kind::Unschedulable(Unschedulable { reason }) => Input::Event(Event::Unschedulable {
            node,
            session,
            reason,
        }),
        agent_message::Kind::Reachable(Reachable { nodes }) => {
            let nodes: Vec<NodeId> = envelope::open("reachable nodes", nodes.as_ref())?;
            let nodes = nodes.into_iter().take(REACHABLE_MAX).collect();
            Input::Event(Event::Reachable { node, session, nodes })
        }
        agent_message::Kind::Restart(_) => Input::Event(Event::RestartAnnounced { node, session }),
        agent_message::Kind::Leave(_) => Input::Leave { node, session },
    })
}

/// Returns the agent's next message, or `None` once either side has ended the session.
async fn next(
    inbound: &mut Streaming<AgentMessage>,
    leader: &Inbox,
    queue: &Queue,
) -> Option<agent_message::Kind> {
    loop {
        let message = tokio::select! {
            message = inbound.message() => message,
            () = queue.closed() => return None,
            () = leader.ended() => return None,
        };
        match message {
            // Ignore unknown message kinds from a newer agent.
            Ok(Some(AgentMessage { kind: None })) => {}
            Ok(Some(AgentMessage { kind: Some(kind) })) => return Some(kind),
            Ok(None) | Err(_) => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_model::object::TaskState;
    use mesh_model::time::Timestamp;

    use super::*;

    #[test]
    fn message_with_too_many_task_statuses_is_rejected() {
        let is_accepted = |count: usize| {
            let status = TaskStatus {
                cause: None,
                state: TaskState::Running,
                timestamp: Timestamp::ZERO,
                message: String::new(),
                err: String::new(),
                container: None,
            };
            let statuses = envelope::seal(&vec![(TaskId::from_bits(1), status); count]);
            let kind = agent_message::Kind::Statuses(Statuses {
                number: 1,
                statuses: Some(statuses),
            });
            to_input(NodeId::from_bits(1), SessionId::from_bits(1), None, kind).is_ok()
        };
        assert!(is_accepted(STATUSES_MAX) && !is_accepted(STATUSES_MAX + 1));
        assert!(limits::is_listed(NODE_REPORTS, NodeId::from_bits(1)));
    }

    #[test]
    fn sessions_of_node_share_limit_of_unread_assignments() {
        let (node, (inbox, _inputs)) = (NodeId::from_bits(1), Inbox::new());
        let session = || {
            let (queue, messages) = mpsc::channel(QUEUE_CAPACITY);
            let unread_bytes = inbox.unread_bytes(node);
            (
                Outbound {
                    node,
                    queue,
                    unread_bytes,
                    _open: CancellationToken::new().drop_guard(),
                },
                messages,
            )
        };
        let send = |to: &Outbound| {
            let update = proto::Envelope {
                body: vec![0; mesh_rpc::MESSAGE_MAX],
            };
            to.send(ManagerMessage {
                kind: Some(manager_message::Kind::Assignments(update)),
            })
            .is_ok()
        };
        let ((old, unread), (new, _messages)) = (session(), session());
        assert_eq!([send(&old), send(&old), send(&new)], [true, true, false]);
        drop((old, unread));
        assert!(send(&new) && limits::is_listed(ASSIGNMENTS, node));
    }
}
