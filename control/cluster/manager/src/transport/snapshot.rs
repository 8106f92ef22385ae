//! Sends a snapshot to one peer. The snapshot is sent in chunks on a separate stream, so that it does not block
//! heartbeats.

use std::pin::pin;
use std::time::Duration;

use mesh_process::essential;
use mesh_raft::wire::chunks::{ChunkError, split};
use mesh_raft::{Message, Raft};
use mesh_rpc::proto::RaftPart;
use mesh_rpc::proto::raft_client::RaftClient;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use super::Task;

/// Maximum time for the peer to accept one chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time to wait for the peer's response after the last chunk of a snapshot has been sent.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The snapshot sender for one peer. It runs at most one transfer at a time.
pub(super) struct Snapshots {
    peer: u64,
    raft: Raft,
    transfers: u64,
    running: Option<Task>,
}

/// An error from sending a snapshot.
#[derive(Debug, thiserror::Error)]
enum NotSent {
    #[error(transparent)]
    Part(#[from] ChunkError),
    #[error("{}", .0.message())]
    Refused(#[source] Box<Status>),
    #[error("the peer did not respond for {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("cannot split the snapshot into chunks: the background job panicked or was cancelled")]
    Split(#[source] tokio::task::JoinError),
}

impl Snapshots {
    pub fn new(peer: u64, raft: Raft) -> Self {
        Self {
            peer,
            raft,
            transfers: 0,
            running: None,
        }
    }

    /// Sends a snapshot in the background and reports the result to Raft.
    ///
    /// Does nothing if a transfer is already running. When a transfer is slow, Raft asks for the snapshot to be sent
    /// again. Restarting the transfer would discard its progress.
    pub fn send(&mut self, client: RaftClient<Channel>, message: Message) {
        if self
            .running
            .as_ref()
            .is_some_and(|Task(handle)| !handle.is_finished())
        {
            return;
        }
        self.transfers += 1;
        let (peer, raft, transfer) = (self.peer, self.raft.clone(), self.transfers);
        let index = message.get_snapshot().get_metadata().index;
        self.running = Some(Task(essential::spawn("Raft snapshot transfer", async move {
            let sent = send_snapshot(client, message, transfer).await;
            match &sent {
                Ok(()) => tracing::info!(peer, index, "sent Raft snapshot to a manager"),
                Err(error) => {
                    tracing::info!(peer, index, %error, "failed to send Raft snapshot to a manager");
                }
            }
            raft.report_snapshot(peer, sent.is_ok());
        })));
    }
}

async fn send_snapshot(
    mut client: RaftClient<Channel>,
    message: Message,
    transfer: u64,
) -> Result<(), NotSent> {
    // Use a blocking thread, because serializing and hashing the whole snapshot takes too long for an async worker
    // thread.
    let splitting = tokio::task::spawn_blocking(move || split(&message, transfer));
    let parts = splitting.await.map_err(NotSent::Split)??;
    let (sender, stream) = mpsc::channel(1);
    let mut call = pin!(client.snapshot(ReceiverStream::new(stream)));
    let refused = |status| NotSent::Refused(Box::new(status));
    tokio::select! {
        response = &mut call => return response.map(drop).map_err(refused),
        fed = feed(parts, sender) => fed?,
    }
    let response = timeout(RESPONSE_TIMEOUT, call).await;
    response
        .map_err(|_| NotSent::Timeout(RESPONSE_TIMEOUT))?
        .map(drop)
        .map_err(refused)
}

/// Sends the snapshot's chunks in order. If the gRPC call has already ended, stops early and returns `Ok`, because the
/// call itself returns the error.
async fn feed(parts: impl Iterator<Item = Vec<u8>>, sender: mpsc::Sender<RaftPart>) -> Result<(), NotSent> {
    for part in parts {
        let taken = timeout(CHUNK_TIMEOUT, sender.send(RaftPart { part })).await;
        if taken.map_err(|_| NotSent::Timeout(CHUNK_TIMEOUT))?.is_err() {
            return Ok(());
        }
    }
    Ok(())
}
