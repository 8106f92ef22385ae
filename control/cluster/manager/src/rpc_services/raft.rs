//! The receiving side of the Raft transport: reads messages from each peer's stream and passes them to Raft. The
//! sending side is [`crate::transport`].
//!
//! A Raft member is accepted as a sender even if its role in the store is no longer manager. Otherwise the removal of a
//! demoted leader could never be committed. See [`admit`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::store::Store;
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::spec::Role as NodeRole;
use mesh_raft::wire::chunks::{CHUNK_BYTES, ChunkAssembler};
use mesh_raft::wire::{self, MAX_MESSAGE_BYTES};
use mesh_raft::{Members, Message, MessageType, Raft};
use mesh_rpc::listener::member;
use mesh_rpc::proto::raft_server::{Raft as RaftRpc, RaftServer};
use mesh_rpc::proto::{RaftHello, RaftMessages, RaftPart, Received};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::transport::{InboundPeer, PeerTransport};

/// Maximum size of a batch on a Raft stream, in bytes. It fits the largest Raft message plus many small ones.
pub const STREAM_MESSAGE_MAX: usize = MAX_MESSAGE_BYTES + (4 << 20);

/// Maximum number of snapshots that this manager receives concurrently. The limit can be low, because a leader sends
/// only one snapshot at a time to each follower.
const MAX_CONCURRENT_SNAPSHOTS: usize = 2;

/// Maximum time to wait for the next chunk of a snapshot.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// The server of the `Raft` service.
pub struct RaftService {
    own: u64,
    cluster: ClusterId,
    raft: Raft,
    transport: PeerTransport,
    /// A cancellation handle for each peer's open stream, by Raft ID. When a peer opens a new stream, its previous
    /// handle is dropped, which ends the old stream.
    streams: Arc<Mutex<BTreeMap<u64, oneshot::Sender<()>>>>,
    snapshots: Semaphore,
    stop: CancellationToken,
}

/// The reason why a peer's Raft messages are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SenderRefused {
    /// The messages are addressed to a different manager.
    #[error("the message is addressed to Raft ID {to}, but this manager has Raft ID {own}")]
    Misdelivered {
        /// The Raft ID of the intended recipient.
        to: u64,
        /// This manager's Raft ID.
        own: u64,
    },
    /// The sender's Raft ID is zero or equal to this manager's.
    #[error("invalid sender Raft ID {from}: it is zero or this manager's own ID")]
    InvalidSenderId { from: u64 },
    /// The sender's Raft ID belonged to a manager that was removed.
    #[error("the manager with Raft ID {from} was removed from the cluster")]
    Removed { from: u64 },
    /// The sender's Raft ID belongs to a different node.
    #[error("Raft ID {from} belongs to a different node")]
    WrongNode { from: u64 },
    /// The sender's Raft ID appears neither in the Raft group's member list nor in the cluster store.
    #[error("Raft ID {from} is not a known member")]
    UnknownId { from: u64 },
}

impl From<SenderRefused> for Status {
    fn from(reason: SenderRefused) -> Self {
        match reason {
            SenderRefused::Misdelivered { .. } | SenderRefused::InvalidSenderId { .. } => {
                Self::failed_precondition(reason.to_string())
            }
            SenderRefused::Removed { .. }
            | SenderRefused::WrongNode { .. }
            | SenderRefused::UnknownId { .. } => Self::permission_denied(reason.to_string()),
        }
    }
}

/// Checks that `node`, which has a manager certificate, may send messages with the Raft ID `from`.
///
/// An ID that is in neither `members` nor `store` is accepted only in these cases:
///
/// - `node` has the manager role and is about to join Raft.
/// - No `leader` is known, or `from` is the leader. The local manager may have been offline when `node` was added. It
///   could never catch up if it rejected messages from `node`.
///
/// Any other unknown ID is rejected until the leader has replicated the new member to the local manager.
pub fn admit(
    store: &Store,
    members: &Members,
    leader: Option<u64>,
    node: NodeId,
    from: u64,
) -> Result<(), SenderRefused> {
    if members.is_removed(from) {
        return Err(SenderRefused::Removed { from });
    }
    let owner = store.nodes().find(|node| {
        node.manager
            .as_ref()
            .is_some_and(|manager| manager.raft_id == from)
    });
    if let Some(owner) = owner {
        return if owner.id == node {
            Ok(())
        } else {
            Err(SenderRefused::WrongNode { from })
        };
    }
    let enters = store
        .node(node)
        .is_some_and(|node| node.spec.role == NodeRole::Manager && node.manager.is_none());
    if members.get(from).is_some() || enters || leader.is_none_or(|leader| leader == from) {
        return Ok(());
    }
    Err(SenderRefused::UnknownId { from })
}

impl RaftService {
    /// Creates the Raft gRPC service for the manager with the Raft ID `own`. When another manager opens a message
    /// stream, the service reports that manager's address to `transport`. All message streams end when `stop` is
    /// cancelled or Raft stops.
    pub fn new(
        own: u64,
        cluster: ClusterId,
        raft: Raft,
        transport: PeerTransport,
        stop: CancellationToken,
    ) -> Self {
        let streams = Arc::default();
        Self {
            own,
            cluster,
            raft,
            transport,
            streams,
            snapshots: Semaphore::new(MAX_CONCURRENT_SNAPSHOTS),
            stop,
        }
    }

    /// Wraps the service in a gRPC server with the message size limit applied.
    pub fn into_server(self) -> RaftServer<Self> {
        RaftServer::new(self).max_decoding_message_size(STREAM_MESSAGE_MAX)
    }

    fn caller<T>(&self, request: &Request<T>) -> Result<NodeId, Status> {
        let peer = member(request, self.cluster)?;
        if peer.role == NodeRole::Manager {
            Ok(peer.node)
        } else {
            Err(Status::permission_denied("only managers may send Raft messages"))
        }
    }

    fn admit(&self, node: NodeId, from: u64) -> Result<(), SenderRefused> {
        if from == 0 || from == self.own {
            return Err(SenderRefused::InvalidSenderId { from });
        }
        let leader = self.raft.status().borrow().leader;
        let members = self.raft.members();
        let members = members.borrow();
        admit(&self.raft.store(), &members, leader, node, from)
    }

    fn opened(&self, node: NodeId, first: Option<RaftMessages>) -> Result<(Sender, RaftMessages), Status> {
        let first = first
            .ok_or_else(|| Status::invalid_argument("the Raft stream ended before its first message"))?;
        let hello = first.hello.as_ref();
        let RaftHello { from, to, addr } = hello.ok_or_else(|| {
            Status::invalid_argument(
                "the first message of a Raft stream must identify the sender and the recipient",
            )
        })?;
        if *to != self.own {
            return Err(SenderRefused::Misdelivered {
                to: *to,
                own: self.own,
            }
            .into());
        }
        let addr: SocketAddr = addr
            .parse()
            .map_err(|_| Status::invalid_argument(format!("invalid address {addr:?}")))?;
        self.admit(node, *from)?;
        let (ended, end) = oneshot::channel();
        // Replace this peer's cancellation handle. Dropping the previous handle ends the peer's old stream.
        self.streams.lock().insert(*from, ended);
        Ok((
            Sender {
                node,
                from: *from,
                end,
                _inbound: self.transport.register_inbound(*from, addr),
            },
            first,
        ))
    }

    async fn listen(&self, sender: &mut Sender, mut inbound: Streaming<RaftMessages>) -> Result<(), Status> {
        let (mut members, stop) = (self.raft.members(), self.stop.clone());
        let stops = || Status::unavailable("this manager is shutting down");
        loop {
            let batch = tokio::select! {
                () = stop.cancelled() => return Err(stops()),
                batch = inbound.message() => batch?,
                _ = &mut sender.end => return Err(Status::cancelled("superseded by a newer stream from the same manager")),
                changed = members.changed() => match changed {
                    Ok(()) => {
                        self.admit(sender.node, sender.from)?;
                        continue;
                    }
                    Err(_) => return Err(stops()),
                },
            };
            let Some(batch) = batch else { return Ok(()) };
            self.receive_batch(sender, &batch)?;
        }
    }

    fn receive_batch(&self, sender: &Sender, batch: &RaftMessages) -> Result<(), Status> {
        // Repeat the authorization check for every batch from a sender that is not a Raft member. The sender may have
        // passed the first check only because no leader was known at the time.
        if self.raft.members().borrow().get(sender.from).is_none() {
            self.admit(sender.node, sender.from)?;
        }
        for bytes in &batch.messages {
            let message = wire::decode(bytes).map_err(|error| Status::invalid_argument(error.to_string()))?;
            self.deliver(sender.from, message);
        }
        Ok(())
    }

    /// Passes a message to Raft if its sender is the peer `from` and its recipient is this manager. Drops all other
    /// messages.
    ///
    /// For example, a read request is dropped if a follower relays it for another manager. That manager then sends the
    /// request again, directly to the leader.
    fn deliver(&self, from: u64, message: Message) {
        if message.from == from && message.to == self.own {
            self.raft.receive(message);
        } else {
            let (kind, author, to) = (message.get_msg_type(), message.from, message.to);
            tracing::debug!(
                from,
                author,
                to,
                ?kind,
                "ignored Raft message with the wrong sender or recipient"
            );
        }
    }
}

/// The manager at the sending end of an incoming Raft stream.
struct Sender {
    node: NodeId,
    from: u64,
    /// A signal that fires when the same peer opens a newer Raft stream, which replaces this stream.
    end: oneshot::Receiver<()>,
    _inbound: InboundPeer,
}

#[tonic::async_trait]
impl RaftRpc for RaftService {
    async fn messages(
        &self,
        request: Request<Streaming<RaftMessages>>,
    ) -> Result<Response<Received>, Status> {
        let node = self.caller(&request)?;
        let mut inbound = request.into_inner();
        let first = inbound.message().await?;
        let (mut sender, first) = self.opened(node, first)?;
        self.receive_batch(&sender, &first)?;
        self.listen(&mut sender, inbound).await?;
        Ok(Response::new(Received {}))
    }

    async fn snapshot(&self, request: Request<Streaming<RaftPart>>) -> Result<Response<Received>, Status> {
        let node = self.caller(&request)?;
        let mut inbound = request.into_inner();
        let busy = |_| Status::resource_exhausted("too many concurrent snapshot transfers");
        let _permit = self.snapshots.try_acquire().map_err(busy)?;
        let message = receive_snapshot(&mut inbound).await?;
        let (from, to) = (message.from, message.to);
        if to != self.own {
            return Err(SenderRefused::Misdelivered { to, own: self.own }.into());
        }
        if message.get_msg_type() != MessageType::MsgSnapshot {
            return Err(Status::invalid_argument(
                "the received Raft message is not a snapshot",
            ));
        }
        self.admit(node, from)?;
        self.raft.receive(message);
        Ok(Response::new(Received {}))
    }
}

async fn receive_snapshot(inbound: &mut Streaming<RaftPart>) -> Result<Message, Status> {
    let mut assembler = ChunkAssembler::default();
    loop {
        let part = timeout(CHUNK_TIMEOUT, inbound.message()).await;
        let part =
            part.map_err(|_| Status::deadline_exceeded("timed out waiting for the next snapshot chunk"))??;
        let part = part
            .ok_or_else(|| Status::invalid_argument("the stream ended before the snapshot was complete"))?
            .part;
        if part.len() > 2 * CHUNK_BYTES {
            return Err(Status::invalid_argument("the snapshot chunk is too large"));
        }
        // Use a blocking thread, because the last chunk triggers a digest check of the whole snapshot.
        let pushed = tokio::task::spawn_blocking(move || {
            let pushed = assembler.push(&part);
            (assembler, pushed)
        });
        let pushed = pushed
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        assembler = pushed.0;
        if let Some(message) = pushed
            .1
            .map_err(|error| Status::invalid_argument(error.to_string()))?
        {
            return Ok(message);
        }
    }
}

#[cfg(test)]
mod tests;
