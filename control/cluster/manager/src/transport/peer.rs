//! The task that sends Raft messages to one peer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_raft::wire::{self, WireError};
use mesh_raft::{Message, MessageType};
use mesh_rpc::backoff::Backoff;
use mesh_rpc::client::{Liveness, connect_with};
use mesh_rpc::error::chain;
use mesh_rpc::proto::raft_client::RaftClient;
use mesh_rpc::proto::{RaftHello, RaftMessages};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use super::snapshot::Snapshots;
use super::{Dialer, QueuedMessage};
use crate::rpc_services::raft::STREAM_MESSAGE_MAX;

/// Timeouts that detect a frozen or partitioned peer within about three seconds. They are scaled with the cluster's
/// election timeout, to support high-latency links between managers.
const LIVENESS: Liveness = Liveness {
    connect: Duration::from_secs(1),
    keep_alive: Duration::from_secs(1),
    keep_alive_timeout: Duration::from_secs(2),
    unacknowledged: Duration::from_secs(2),
};

/// Maximum time that a Raft message waits to be sent while the peer is not connected or is not reading. An older
/// message is dropped.
const MAX_MESSAGE_AGE: Duration = Duration::from_millis(500);

/// Maximum time that the peer may go without reading any messages. The connection is then replaced, even if the peer
/// still responds to pings.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The initial and the maximum delay between connection attempts.
const RECONNECT_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Minimum time that a connection must last for the reconnect backoff to be reset.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// Target size of a batch of Raft messages, in bytes. Queued messages are added until the batch reaches this size.
const BATCH_BYTES: usize = 1 << 20;

/// The sender of Raft messages to one other manager.
pub(super) struct Peer {
    id: u64,
    addr: SocketAddr,
    dialer: Dialer,
    /// A notification that the peer has connected to this manager. If the sender is waiting to reconnect to the peer,
    /// the notification makes it retry immediately.
    inbound_connection: Arc<Notify>,
    snapshots: Snapshots,
}

/// The reason why a connection failed or ended.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error("{}", chain(.0))]
    Dial(#[source] tonic::transport::Error),
    #[error("{}", .0.message())]
    Stream(#[source] Box<Status>),
    #[error("the peer closed the stream")]
    Closed,
    #[error("the peer has not read any Raft messages for {} s", STALL_TIMEOUT.as_secs())]
    Stalled,
}

impl Peer {
    pub fn new(id: u64, addr: SocketAddr, dialer: Dialer, inbound_connection: Arc<Notify>) -> Self {
        let snapshots = Snapshots::new(id, dialer.raft.clone());
        Self {
            id,
            addr,
            dialer,
            inbound_connection,
            snapshots,
        }
    }

    /// Sends the messages from `queue`, reconnecting as needed, until the queue is closed.
    #[tracing::instrument(name = "raft_peer", level = "error", parent = None, skip_all, fields(id = self.id, addr = %self.addr))]
    pub async fn run(mut self, mut queue: mpsc::Receiver<QueuedMessage>) {
        let mut backoff = Backoff::new(RECONNECT_BACKOFF.0, RECONNECT_BACKOFF.1);
        let mut last_logged = String::new();
        while !queue.is_closed() {
            let started = Instant::now();
            let (connected, ended) = self.attempt(&mut queue).await;
            let now = Instant::now();
            let was_stable = connected.is_some_and(|since| now - since > STABLE_AFTER);
            if was_stable {
                backoff.reset();
            }
            self.dialer.raft.report_unreachable(self.id);
            self.drop_queued(&mut queue);
            let error = ended.to_string();
            if was_stable || error != last_logged {
                tracing::info!(error, "Raft connection to a manager failed");
                last_logged = error;
            }
            tokio::select! {
                // Wait before reconnecting. The backoff delay is measured from the start of the previous attempt, so
                // little of it remains after a timeout. Always wait at least the minimum delay, to avoid a busy loop
                // when the peer refuses connections.
                () = sleep_until((started + backoff.next_wait()).max(now + RECONNECT_BACKOFF.0)) => {}
                () = self.inbound_connection.notified() => backoff.reset(),
            }
        }
    }

    /// Connects to the peer and sends messages until the connection fails. Returns the time at which the connection was
    /// established (`None` if connecting failed) and the reason for the failure.
    async fn attempt(&mut self, queue: &mut mpsc::Receiver<QueuedMessage>) -> (Option<Instant>, Ended) {
        let tls = Arc::clone(&self.dialer.tls);
        let ticks = self.dialer.raft.store().raft_ticks();
        let liveness = Liveness {
            connect: ticks.scale(LIVENESS.connect),
            keep_alive_timeout: ticks.scale(LIVENESS.keep_alive_timeout),
            unacknowledged: ticks.scale(LIVENESS.unacknowledged),
            ..LIVENESS
        };
        match connect_with(self.addr.to_string(), tls, liveness).await {
            Ok(channel) => {
                let since = Instant::now();
                (Some(since), self.stream_messages(channel, queue).await)
            }
            Err(error) => (None, Ended::Dial(error)),
        }
    }

    async fn stream_messages(
        &mut self,
        channel: Channel,
        queue: &mut mpsc::Receiver<QueuedMessage>,
    ) -> Ended {
        let (batches, stream) = mpsc::channel(1);
        let mut client = client(channel.clone());
        let call = async move { client.messages(ReceiverStream::new(stream)).await };
        let feed = self.feed(&channel, &batches, queue);
        tokio::select! {
            ended = call => ended.map_or_else(|status| Ended::Stream(Box::new(status)), |_| Ended::Closed),
            ended = feed => ended,
        }
    }

    /// Sends a `RaftHello` that identifies this manager, and then batches of queued messages. Returns when the stream
    /// or the queue closes, or when the peer stops reading.
    async fn feed(
        &mut self,
        channel: &Channel,
        batches: &mpsc::Sender<RaftMessages>,
        queue: &mut mpsc::Receiver<QueuedMessage>,
    ) -> Ended {
        let own = self.dialer.own;
        let hello = RaftHello {
            from: own.raft_id,
            to: self.id,
            addr: own.addr.to_string(),
        };
        let mut batch = RaftMessages {
            messages: Vec::new(),
            hello: Some(hello),
        };
        let mut stalled_for = Duration::ZERO;
        loop {
            match timeout(MAX_MESSAGE_AGE, batches.send(batch)).await {
                Ok(Ok(())) => stalled_for = Duration::ZERO,
                Ok(Err(_)) => return Ended::Closed,
                Err(_) if stalled_for >= STALL_TIMEOUT => return Ended::Stalled,
                Err(_) => {
                    stalled_for += MAX_MESSAGE_AGE;
                    self.dialer.raft.report_unreachable(self.id);
                    self.drop_queued(queue);
                }
            }
            let Some(messages) = self.next_batch(channel, queue).await else {
                return Ended::Closed;
            };
            batch = RaftMessages {
                messages,
                hello: None,
            };
        }
    }

    /// Waits for a message and returns it in a batch with other queued messages, or `None` if the queue is closed.
    /// Snapshots are sent separately.
    async fn next_batch(
        &mut self,
        channel: &Channel,
        queue: &mut mpsc::Receiver<QueuedMessage>,
    ) -> Option<Vec<Vec<u8>>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let mut next = queue.recv().await?;
        loop {
            if let Some(message) = self.prepare(channel, next) {
                bytes += message.len();
                batch.push(message);
            }
            let more = (bytes < BATCH_BYTES).then(|| queue.try_recv().ok()).flatten();
            next = match more {
                Some(waiting) => waiting,
                None if batch.is_empty() => queue.recv().await?,
                None => return Some(batch),
            };
        }
    }

    /// Encodes a message for the stream. Returns `None` for a stale message, which is dropped, and for a snapshot,
    /// which is sent separately.
    fn prepare(
        &mut self,
        channel: &Channel,
        QueuedMessage { message, since }: QueuedMessage,
    ) -> Option<Vec<u8>> {
        if since.elapsed() > MAX_MESSAGE_AGE {
            self.report_dropped(&message);
            return None;
        }
        if message.get_msg_type() == MessageType::MsgSnapshot {
            self.snapshots.send(client(channel.clone()), message);
            return None;
        }
        self.encoded(&message)
    }

    fn encoded(&self, message: &Message) -> Option<Vec<u8>> {
        let log = |error: &WireError| {
            tracing::error!(peer = self.id, %error, "failed to encode Raft message");
        };
        wire::encode(message).inspect_err(log).ok()
    }

    fn drop_queued(&self, queue: &mut mpsc::Receiver<QueuedMessage>) {
        while let Ok(waiting) = queue.try_recv() {
            self.report_dropped(&waiting.message);
        }
    }

    fn report_dropped(&self, message: &Message) {
        match message.get_msg_type() {
            MessageType::MsgSnapshot => self.dialer.raft.report_snapshot(self.id, false),
            // Report the peer as unreachable, because Raft would otherwise assume that the dropped `MsgAppend` was
            // delivered.
            MessageType::MsgAppend => self.dialer.raft.report_unreachable(self.id),
            _ => {}
        }
    }
}

fn client(channel: Channel) -> RaftClient<Channel> {
    RaftClient::new(channel).max_encoding_message_size(STREAM_MESSAGE_MAX)
}
