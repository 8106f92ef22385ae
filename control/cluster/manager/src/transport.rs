//! The sending side of the Raft transport. The receiving side is [`crate::rpc_services::raft`].
//!
//! The Raft thread queues messages without blocking. Each peer has its own queue and a task that maintains one
//! connection to it. Messages that cannot be sent promptly are dropped, and Raft resends whatever it still needs.
//!
//! A peer advertises its address in the first message of each stream. While that stream is open, the advertised address
//! overrides the address in the Raft membership. This lets a manager reply to a peer that was added or changed address
//! while the manager was offline, so that the manager can catch up. It also lets two of three managers change address
//! at the same time and still form the quorum that commits the new addresses.

mod peer;
mod snapshot;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use mesh_process::essential;
use mesh_raft::{Members, Message, Raft, Transport};
use parking_lot::RwLock;
use rustls::ClientConfig;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Maximum number of messages queued for one peer. Further messages are dropped.
const QUEUE_CAPACITY: usize = 1_024;

/// Maximum number of peer addresses that this manager stores. A peer advertises its address when it opens a Raft stream
/// to this manager.
const MAX_CALLERS: usize = 32;

/// The transport that sends Raft messages to the other managers. Clones share the queues.
///
/// Raft needs its transport before a [`Raft`] handle exists, so the transport is created first and started afterwards.
///
/// # Examples
///
/// ```no_run
/// use std::sync::Arc;
///
/// use mesh_manager::transport::{LocalManager, PeerTransport};
/// use mesh_raft::{Raft, RaftConfig};
///
/// # async fn run(mut config: RaftConfig, own: LocalManager, tls: Arc<rustls::ClientConfig>) {
/// let transport = PeerTransport::default();
/// config.transport = Arc::new(transport.clone());
/// let raft = Raft::open(config).await.expect("failed to open the Raft state");
/// // Messages are sent until the task is dropped.
/// let _task = transport.start(raft, own, tls);
/// # }
/// ```
#[derive(Debug, Clone, Default)]
pub struct PeerTransport {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    queues: RwLock<BTreeMap<u64, PeerQueue>>,
    /// The advertised address of each peer that has an open stream to this manager. The key is the peer's Raft ID.
    callers: watch::Sender<BTreeMap<u64, Caller>>,
}

/// The queue and the sending task for one peer.
#[derive(Debug)]
struct PeerQueue {
    queue: mpsc::Sender<QueuedMessage>,
    inbound_connection: Arc<Notify>,
    _task: Task,
}

/// A Raft message and the time at which it was queued.
#[derive(Debug)]
struct QueuedMessage {
    message: Message,
    since: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Caller {
    addr: SocketAddr,
    /// Number of open streams from the peer to this manager.
    streams: usize,
}

/// A task handle that aborts the task when dropped.
#[derive(Debug)]
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The identity that this manager announces to its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalManager {
    pub raft_id: u64,
    /// The address at which other managers can reach this one.
    pub addr: SocketAddr,
}

/// The handle of a running transport. Dropping it stops sending.
#[derive(Debug)]
pub struct TransportTask {
    _task: Task,
}

/// A guard for one open stream from a peer. The peer's advertised address is forgotten when its last guard is dropped.
#[derive(Debug)]
pub struct InboundPeer {
    shared: Arc<Shared>,
    id: u64,
}

impl PeerTransport {
    /// Starts sending to the members of `raft`, until Raft stops or the returned handle is dropped. Messages sent
    /// before this call are lost. Each handshake uses the certificate that `tls` holds at that time.
    pub fn start(&self, raft: Raft, own: LocalManager, tls: Arc<ClientConfig>) -> TransportTask {
        let shared = Arc::clone(&self.shared);
        TransportTask {
            _task: Task(essential::spawn(
                "Raft transport",
                maintain_peers(shared, Dialer { raft, own, tls }),
            )),
        }
    }

    /// Records that the peer `id` has opened a stream and advertised `addr`. If this manager is waiting to reconnect to
    /// that peer, it skips the rest of the backoff delay.
    pub fn register_inbound(&self, id: u64, addr: SocketAddr) -> InboundPeer {
        self.shared.callers.send_if_modified(|callers| {
            let full = callers.len() >= MAX_CALLERS;
            match callers.get_mut(&id) {
                Some(caller) => {
                    caller.streams += 1;
                    std::mem::replace(&mut caller.addr, addr) != addr
                }
                None if full => false,
                None => callers.insert(id, Caller { addr, streams: 1 }).is_none(),
            }
        });
        if let Some(peer_queue) = self.shared.queues.read().get(&id) {
            peer_queue.inbound_connection.notify_one();
        }
        InboundPeer {
            shared: Arc::clone(&self.shared),
            id,
        }
    }
}

impl Drop for InboundPeer {
    fn drop(&mut self) {
        self.shared.callers.send_if_modified(|callers| {
            let Some(caller) = callers.get_mut(&self.id) else {
                return false;
            };
            caller.streams -= 1;
            let gone = caller.streams == 0;
            gone && callers.remove(&self.id).is_some()
        });
    }
}

impl Transport for PeerTransport {
    fn send(&self, messages: Vec<Message>) {
        let queues = self.shared.queues.read();
        let since = Instant::now();
        for message in messages {
            if let Some(peer_queue) = queues.get(&message.to) {
                // Drop the message if the peer's queue is full or closed. Raft resends what it still needs.
                let _ = peer_queue.queue.try_send(QueuedMessage { message, since });
            }
        }
    }
}

/// The state that every outgoing connection needs.
#[derive(Clone)]
struct Dialer {
    raft: Raft,
    own: LocalManager,
    tls: Arc<ClientConfig>,
}

/// Maintains one sending task per peer, at the peer's current address, until Raft stops or this future is dropped.
async fn maintain_peers(shared: Arc<Shared>, dialer: Dialer) {
    let _closed = CloseOnDrop(&shared);
    let mut members = dialer.raft.members();
    let mut callers = shared.callers.subscribe();
    let mut addrs = BTreeMap::new();
    loop {
        let wanted = peers(
            &members.borrow_and_update(),
            &callers.borrow_and_update(),
            dialer.own.raft_id,
        );
        shared.update_peers(&addrs, &wanted, &dialer);
        addrs = wanted;
        tokio::select! {
            changed = members.changed() => if changed.is_err() { return },
            // Ignore the result of `changed`, which fails only if the watch channel's sender is dropped. That cannot
            // happen while `shared` holds the sender.
            _ = callers.changed() => {}
        }
    }
}

struct CloseOnDrop<'a>(&'a Shared);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.queues.write().clear();
    }
}

impl Shared {
    /// Starts a background task for each peer in `wanted` that has none. The task sends Raft messages to that peer. If
    /// a peer was removed or has a new address, its old task is stopped first.
    fn update_peers(
        &self,
        before: &BTreeMap<u64, SocketAddr>,
        wanted: &BTreeMap<u64, SocketAddr>,
        dialer: &Dialer,
    ) {
        let mut queues = self.queues.write();
        queues.retain(|id, _| wanted.contains_key(id) && wanted.get(id) == before.get(id));
        for (&id, &addr) in wanted {
            queues.entry(id).or_insert_with(|| {
                let (queue, waiting) = mpsc::channel(QUEUE_CAPACITY);
                let inbound_connection = Arc::new(Notify::new());
                let peer = peer::Peer::new(id, addr, dialer.clone(), Arc::clone(&inbound_connection));
                PeerQueue {
                    queue,
                    inbound_connection,
                    _task: Task(essential::spawn("Raft peer", peer.run(waiting))),
                }
            });
        }
    }
}

/// Returns the address of every peer, by Raft ID.
fn peers(members: &Members, callers: &BTreeMap<u64, Caller>, own: u64) -> BTreeMap<u64, SocketAddr> {
    let advertised = callers
        .iter()
        .filter(|(id, _)| !members.is_removed(**id))
        .map(|(id, caller)| (*id, caller.addr));
    let known = members.iter().filter_map(|(id, member)| Some((id, member.addr?)));
    // If a peer has advertised an address, that address overrides the one in the Raft membership.
    known.chain(advertised).filter(|(id, _)| *id != own).collect()
}
