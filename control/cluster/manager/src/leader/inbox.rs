//! The queue of inputs to the leader's event loop. Each node may queue only a few inputs. A node that floods the leader
//! therefore cannot delay other nodes' heartbeats or exhaust memory.

use std::collections::HashMap;
use std::sync::Arc;

use mesh_model::id::NodeId;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::Input;

/// Maximum total number of inputs that can wait in the queue of the leader's event loop.
const CAPACITY: usize = 4096;
/// Maximum number of inputs from one node that can wait in the leader's queue.
const NODE_QUOTA: u32 = 16;
/// Size in bytes for which a message counts as one more input.
const INPUT_BYTES: usize = 64 << 10;
/// Maximum size in bytes of the assignments that all sessions of one node have left unread.
const UNREAD_BYTES_MAX: usize = 2 * mesh_rpc::MESSAGE_MAX;

/// An input in the leader's queue.
#[derive(Debug)]
pub struct Queued {
    pub input: Input,
    /// A part of the sending node's quota, released when the leader dequeues the input.
    _permit: Option<OwnedSemaphorePermit>,
}

/// The error returned when the leader's term has ended.
#[derive(Debug)]
pub struct Ended;

/// The sending side of the leader's input queue. Clones share the queue.
#[derive(Debug, Clone)]
pub struct Inbox {
    inputs: mpsc::Sender<Queued>,
    quotas: Arc<Mutex<HashMap<NodeId, Quota>>>,
}

/// The parts of the leader's memory that one node may occupy.
#[derive(Debug, Clone)]
struct Quota {
    inputs: Arc<Semaphore>,
    unread_bytes: Arc<Semaphore>,
}

impl Inbox {
    /// Creates an inbox and the receiver from which the leader reads.
    pub fn new() -> (Self, mpsc::Receiver<Queued>) {
        let (inputs, queued) = mpsc::channel(CAPACITY);
        (
            Self {
                inputs,
                quotas: Arc::default(),
            },
            queued,
        )
    }

    /// Queues an input from `node`. Waits if the queue already holds `NODE_QUOTA` inputs from that node. Fails if the
    /// leader's term has ended.
    pub async fn put(&self, node: NodeId, input: Input) -> Result<(), Ended> {
        self.put_reserved(self.reserve(node, 0).await?, input).await
    }

    /// Waits until the quota of `node` has space for a message of `bytes` bytes. Call this before decoding the message,
    /// because the decoded value can be many times larger.
    pub async fn reserve(&self, node: NodeId, bytes: usize) -> Result<OwnedSemaphorePermit, Ended> {
        let units = u32::try_from(1 + bytes / INPUT_BYTES)
            .unwrap_or(u32::MAX)
            .min(NODE_QUOTA);
        self.quota(node)
            .inputs
            .acquire_many_owned(units)
            .await
            .map_err(|_| Ended)
    }

    /// Queues an input for which [`Self::reserve`] has returned `permit`. Fails if the leader's term has ended.
    pub async fn put_reserved(&self, permit: OwnedSemaphorePermit, input: Input) -> Result<(), Ended> {
        self.inputs
            .send(Queued {
                input,
                _permit: Some(permit),
            })
            .await
            .map_err(|_| Ended)
    }

    /// Returns a semaphore with one permit for each byte of assignments that may be queued for `node`.
    pub fn unread_bytes(&self, node: NodeId) -> Arc<Semaphore> {
        self.quota(node).unread_bytes
    }

    fn quota(&self, node: NodeId) -> Quota {
        let new = || Quota {
            inputs: Arc::new(Semaphore::new(NODE_QUOTA as usize)),
            unread_bytes: Arc::new(Semaphore::new(UNREAD_BYTES_MAX)),
        };
        self.quotas.lock().entry(node).or_insert_with(new).clone()
    }

    /// Queues an input from this manager. Such inputs do not count against a quota. Fails if the leader's term has
    /// ended.
    pub async fn put_local(&self, input: Input) -> Result<(), Ended> {
        self.inputs
            .send(Queued { input, _permit: None })
            .await
            .map_err(|_| Ended)
    }

    /// Waits until the leader's term has ended.
    pub async fn ended(&self) {
        self.inputs.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use mesh_core::leader::Event;
    use mesh_model::id::SessionId;

    use super::*;

    #[test]
    fn node_that_floods_leader_inbox_cannot_block_other_nodes() {
        let (inbox, mut queued) = Inbox::new();
        let try_put = |node: u128| {
            let node = NodeId::from_bits(node);
            let beat = Event::Heartbeat {
                node,
                session: SessionId::from_bits(1),
            };
            inbox.put(node, Input::Event(beat)).now_or_never().is_some()
        };
        assert_eq!(
            (0..CAPACITY).take_while(|_| try_put(1)).count(),
            NODE_QUOTA as usize
        );
        assert!(try_put(2));
        drop(queued.try_recv().unwrap());
        assert!(
            try_put(1) && !try_put(1),
            "dequeuing one input should release exactly one permit"
        );
    }

    #[test]
    fn large_message_takes_whole_quota_of_its_node() {
        let (inbox, _queued) = Inbox::new();
        let reserve = |node, bytes| inbox.reserve(NodeId::from_bits(node), bytes).now_or_never();
        let large = reserve(1, 4 << 20).unwrap();
        assert!(reserve(1, 0).is_none() && reserve(2, 0).is_some());
        drop(large);
        assert!(reserve(1, 0).is_some());
    }
}
