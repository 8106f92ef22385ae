//! The [`Raft`] handle, which sends commands to the Raft thread and observes its state.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use mesh_core::command::RESTORE_INDEX_GAP;
use mesh_core::store::{Store, Transaction};
use mesh_process::essential;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use raft::eraftpb::Message;
use tokio::sync::{broadcast, oneshot, watch};

use super::config::RaftConfig;
use super::error::{OpenError, ProposeError, ReadError, ReencryptError};
use super::event_loop::{Command, EventLoop};
use super::publisher::StateSenders;
use super::status::{Alarm, RaftRole, RaftStatus};
use super::watchdog::{STALL_GRACE_PERIOD, Watchdog, watch_thread};
use crate::commits::{ChangeFilter, ChangeWatchers, CommitStream};
use crate::disk::{Disk, Encryption, KeyRing, PersistentState, RedbDisk};
use crate::members::Members;
use crate::proposal::{self, ProposalId};
use crate::raft_node::splitmix64;
use crate::replica::{Committed, first_member_state, joiner_state};

/// Capacity of the command queue. When it is full, requests fail and peer messages are dropped.
const COMMAND_QUEUE_CAPACITY: usize = 8_192;

/// Number of entries by which a [`Raft::commits`] receiver can lag before it misses some.
const COMMIT_CHANNEL_CAPACITY: usize = 4_096;

/// Bucket bounds of the [`Raft::commit_latency`] histogram, in seconds.
const LATENCY_BUCKETS: [f64; 12] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
];

/// A handle to a manager's Raft instance, which replicates the store and tracks the membership.
///
/// The handle is cheap to clone and can be used from any thread. The Raft thread runs until [`Raft::shutdown`] is
/// called or the last handle is dropped.
///
/// # Examples
///
/// ```no_run
/// use mesh_core::store::Transaction;
/// use mesh_raft::{Raft, RaftConfig};
///
/// # async fn example(seed: u64, transaction: Transaction) -> Result<(), Box<dyn std::error::Error>> {
/// // Open the existing state of a single manager with Raft ID 1.
/// let raft = Raft::open(RaftConfig::new("state.redb", 1, seed)).await?;
/// let committed = raft.propose(transaction).await?;
/// println!("committed as log entry {}", committed.index);
/// raft.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Raft {
    shared: Arc<Shared>,
}

struct Shared {
    commands: SyncSender<Command>,
    state: StateReceivers,
    store: Arc<ArcSwap<Store>>,
    commits: broadcast::WeakSender<Arc<Committed>>,
    watchers: Weak<ChangeWatchers>,
    status: watch::Receiver<RaftStatus>,
    status_sender: watch::Sender<RaftStatus>,
    origin: u64,
    proposals: AtomicU64,
    commit_latency: Histogram,
    propose_deadline: Duration,
    read_deadline: Duration,
    thread: Mutex<Option<JoinHandle<()>>>,
    raft_id: u64,
    watchdog: Arc<Watchdog>,
}

/// Receivers for the membership and peer state that the Raft thread publishes.
pub(super) struct StateReceivers {
    pub members: watch::Receiver<Members>,
    pub active_peers: watch::Receiver<BTreeSet<u64>>,
    pub activity_is_known: watch::Receiver<bool>,
    /// Timeout for one attempt to transfer leadership, before it is scaled to the cluster's `ElectionTick` setting. It
    /// is slightly longer than the election timeout, after which Raft aborts a transfer.
    pub transfer_timeout: Duration,
}

impl Raft {
    /// Opens the existing state in `config.path` and starts the Raft thread.
    ///
    /// Returns once all entries known to be committed have been applied. If this manager has been the only voter since
    /// the last snapshot, it is the leader by then.
    ///
    /// Fails if the state file cannot be opened or belongs to another Raft ID.
    pub async fn open(config: RaftConfig) -> Result<Self, OpenError> {
        Self::start(config, open_state).await
    }

    /// Creates a new Raft group. The transaction `first` initializes the store. Every manager in `config.voters` must
    /// pass the same transaction.
    ///
    /// Fails if `config.path` already exists. If `first` cannot be applied, no state file is created.
    pub async fn bootstrap(config: RaftConfig, first: Transaction) -> Result<Self, OpenError> {
        Self::create(config, Store::default(), 1, first).await
    }

    /// Creates a new Raft group from the store in a backup, after applying the transaction `first` to that store. The
    /// new log starts at the backup's last index plus [`RESTORE_INDEX_GAP`].
    ///
    /// Fails if `config.path` already exists. If `first` cannot be applied, no state file is created.
    pub async fn restore(config: RaftConfig, backup: Store, first: Transaction) -> Result<Self, OpenError> {
        let index = backup.index().saturating_add(RESTORE_INDEX_GAP);
        Self::create(config, backup, index, first).await
    }

    async fn create(
        config: RaftConfig,
        mut store: Store,
        index: u64,
        first: Transaction,
    ) -> Result<Self, OpenError> {
        Self::start(config, move |config| {
            store.apply(index, &first)?;
            let saved = first_member_state(
                config.raft_id,
                &config.voters,
                config.addrs.clone(),
                &store,
                index,
            );
            let disk = RedbDisk::create_encrypted(&config.path, &config.encryption, &saved)?;
            Ok((disk, saved))
        })
        .await
    }

    /// Creates the state of a manager that joins the existing group described by `config.voters` and `config.addrs`.
    ///
    /// The manager has an empty store and is not a member until the leader adds it with [`Raft::change_members`]. Fails
    /// if `config.path` already exists.
    pub async fn join(config: RaftConfig) -> Result<Self, OpenError> {
        Self::start(config, |config| {
            let saved = joiner_state(config.raft_id, &config.voters, &config.addrs);
            let disk = RedbDisk::create_encrypted(&config.path, &config.encryption, &saved)?;
            Ok((disk, saved))
        })
        .await
    }

    /// Spawns the Raft thread, which calls `open` to obtain its disk, and waits until it has started.
    pub(crate) async fn start<D, F>(config: RaftConfig, open: F) -> Result<Self, OpenError>
    where
        D: Disk + 'static,
        F: FnOnce(&RaftConfig) -> Result<(D, PersistentState), OpenError> + Send + 'static,
    {
        let (commands, receiver) = sync_channel(COMMAND_QUEUE_CAPACITY);
        let (commits, _) = broadcast::channel(COMMIT_CHANNEL_CAPACITY);
        let watchers = Arc::default();
        let (status, status_seen) = watch::channel(RaftStatus::default());
        let (members, members_seen) = watch::channel(Members::default());
        let (active_peers, active_peers_seen) = watch::channel(BTreeSet::new());
        let (activity_is_known, activity_is_known_seen) = watch::channel(true);
        let store = Arc::new(ArcSwap::from_pointee(Store::default()));
        let election = u32::try_from(config.replica.raft.election_ticks).unwrap_or(u32::MAX);
        let transfer_timeout = config.tick.saturating_mul(election.saturating_add(5));
        let shared = Shared {
            commands,
            state: StateReceivers {
                members: members_seen,
                active_peers: active_peers_seen,
                activity_is_known: activity_is_known_seen,
                transfer_timeout,
            },
            store: Arc::clone(&store),
            commits: commits.downgrade(),
            watchers: Arc::downgrade(&watchers),
            status: status_seen,
            status_sender: status.clone(),
            origin: splitmix64(config.replica.seed ^ splitmix64(config.raft_id)),
            proposals: AtomicU64::new(0),
            commit_latency: Histogram::new(LATENCY_BUCKETS),
            propose_deadline: config.propose_deadline,
            read_deadline: config.read_deadline,
            thread: Mutex::new(None),
            raft_id: config.raft_id,
            watchdog: Arc::new(Watchdog::new()),
        };
        let (opened, is_open) = oneshot::channel();
        let watchdog = Arc::clone(&shared.watchdog);
        let settings = Arc::clone(&store);
        let two_elections = config.tick.saturating_mul(election.saturating_mul(2));
        let watching = watch_thread(
            Arc::clone(&watchdog),
            status.clone(),
            shared.state.members.clone(),
            config.raft_id,
            move || {
                settings
                    .load()
                    .raft_ticks()
                    .scale(two_elections)
                    .saturating_sub(STALL_GRACE_PERIOD)
            },
        );
        let senders = StateSenders {
            store,
            commits,
            watchers,
            status,
            members,
            active_peers,
            activity_is_known,
        };
        let body = move || {
            let _guard = essential::Guard("Raft");
            run(&config, &receiver, (senders, watchdog), open, opened);
        };
        let thread = std::thread::Builder::new()
            .name("raft".to_owned())
            .spawn(body)
            .map_err(|error| OpenError::Thread {
                reason: error.to_string(),
            })?;
        *shared.thread.lock() = Some(thread);
        let ended = |_| {
            Err(OpenError::Thread {
                reason: "the thread exited while opening the state file".to_owned(),
            })
        };
        is_open.await.unwrap_or_else(ended)?;
        essential::spawn("Raft watchdog", watching);
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Proposes a transaction and waits until it is durable on a quorum and applied locally.
    ///
    /// Only the leader accepts proposals. After an error, [`ProposeError::is_outcome_unknown`] indicates whether the
    /// transaction may still have been applied.
    pub async fn propose(&self, transaction: Transaction) -> Result<Arc<Committed>, ProposeError> {
        let deadline = self.shared.propose_deadline;
        self.check_responsive().map_err(ProposeError::ReadOnly)?;
        let begun = Instant::now();
        let id = self.next_id();
        let entry = proposal::encode(id, &transaction, self.shared.store.load().cluster_version())?;
        let (reply, outcome) = oneshot::channel();
        let command = Command::Propose { id, entry, reply };
        self.shared
            .commands
            .try_send(command)
            .map_err(|error| match error {
                TrySendError::Full(_) => ProposeError::Busy,
                TrySendError::Disconnected(_) => ProposeError::ReadOnly(self.stopped()),
            })?;
        let outcome = tokio::select! {
            outcome = tokio::time::timeout(deadline, outcome) => outcome,
            alarm = self.wait_for_stall() => return Err(ProposeError::Interrupted { reason: alarm.to_string() }),
        };
        match outcome {
            Ok(Ok(outcome)) => {
                if outcome.is_ok() {
                    self.shared.commit_latency.observe(begun.elapsed().as_secs_f64());
                }
                outcome
            }
            Ok(Err(_)) => Err(ProposeError::Interrupted {
                reason: self.stopped().to_string(),
            }),
            Err(_) => Err(ProposeError::Timeout { after: deadline }),
        }
    }

    pub(super) fn next_id(&self) -> ProposalId {
        let number = self.shared.proposals.fetch_add(1, Ordering::Relaxed);
        ProposalId(u128::from(self.shared.origin) << 64 | u128::from(number))
    }

    pub(super) fn state(&self) -> &StateReceivers {
        &self.shared.state
    }

    /// Queues a command that expects a reply. Fails if the Raft thread has stopped or stalled, or if the queue is full.
    pub(super) fn send_request(&self, command: Command) -> Result<(), Alarm> {
        self.check_responsive()?;
        self.shared
            .commands
            .try_send(command)
            .map_err(|error| match error {
                TrySendError::Full(_) => Alarm::Stopped {
                    reason: "the command queue is full".to_owned(),
                },
                TrySendError::Disconnected(_) => self.stopped(),
            })
    }

    /// Performs a linearizable read. The returned store includes every write that was acknowledged before this call.
    ///
    /// Both the leader and followers can read. The read fails if no quorum responds in time, or if this manager has a
    /// fault such as a full disk. A group's only voter can read despite a fault, as long as its Raft thread is running.
    pub async fn read(&self) -> Result<Store, ReadError> {
        // If this manager is the only voter, its store already includes every acknowledged write. The read then needs
        // neither a quorum nor the disk.
        let stopped = self.shared.status.borrow().role == RaftRole::Stopped;
        if !stopped
            && self
                .shared
                .state
                .members
                .borrow()
                .is_only_voter(self.shared.raft_id)
        {
            return Ok(self.store());
        }
        self.check_responsive().map_err(ReadError::Alarm)?;
        let after = self.shared.read_deadline;
        let (reply, response) = oneshot::channel();
        self.shared
            .commands
            .try_send(Command::Read { reply })
            .map_err(|error| match error {
                TrySendError::Full(_) => ReadError::Timeout {
                    after: Duration::ZERO,
                },
                TrySendError::Disconnected(_) => ReadError::Alarm(self.stopped()),
            })?;
        let response = tokio::select! {
            response = tokio::time::timeout(after, response) => response,
            alarm = self.wait_for_stall() => return Err(ReadError::Alarm(alarm)),
        };
        match response {
            Ok(Ok(response)) => response,
            Ok(Err(_)) => Err(ReadError::Alarm(self.stopped())),
            Err(_) => Err(ReadError::Timeout { after }),
        }
    }

    /// Re-encrypts the state file with the current key of `keys`, while proposals continue to be processed. The old key
    /// can be discarded once this returns successfully.
    ///
    /// Fails without changing anything unless `keys` also contains the old key (see [`KeyRing::with_previous`]).
    pub async fn reencrypt(&self, keys: KeyRing) -> Result<(), ReencryptError> {
        let (reply, done) = oneshot::channel();
        let command = Command::Reencrypt {
            encryption: Encryption::Encrypted(keys),
            reply,
        };
        self.send_request(command).map_err(ReencryptError::Alarm)?;
        Ok(done.await.map_err(|_| ReencryptError::Alarm(self.stopped()))??)
    }

    /// Returns the store as of the last locally applied entry. This is cheap, but the result may lag behind the leader.
    pub fn store(&self) -> Store {
        Store::clone(&self.shared.store.load())
    }

    /// Subscribes to all future changes to the store, in log order. The stream closes when the Raft thread stops.
    ///
    /// To avoid missing a change, subscribe first, then call [`Raft::store`] and skip the entries that the store
    /// already includes. Repeat these steps if the receiver lags.
    pub fn commits(&self) -> CommitStream {
        match self.shared.commits.upgrade() {
            Some(sender) => sender.subscribe(),
            None => broadcast::channel(1).1,
        }
    }

    /// Returns a receiver that is notified when a change that matches `filter` is applied, or when a snapshot replaces
    /// the store. The channel closes when the Raft thread stops. To avoid missing a change, call this function before
    /// reading the store.
    ///
    /// Unlike [`Raft::commits`], the receiver is not woken by unrelated changes. `filter` runs on the Raft thread, so
    /// it must be fast.
    pub fn watch_changes(&self, filter: ChangeFilter) -> watch::Receiver<()> {
        let (sender, receiver) = watch::channel(());
        if let Some(watchers) = self.shared.watchers.upgrade() {
            watchers.add(filter, sender);
        }
        receiver
    }

    /// Returns the latency histogram, in seconds, of successful proposals made on this manager.
    pub fn commit_latency(&self) -> Histogram {
        self.shared.commit_latency.clone()
    }

    /// Returns a receiver that tracks this manager's Raft role, term, leader and alarm (a fault such as a full disk).
    pub fn status(&self) -> watch::Receiver<RaftStatus> {
        self.shared.status.clone()
    }

    /// Delivers a message from a peer to the Raft thread. The message is dropped if the queue is full, which Raft
    /// tolerates.
    pub fn receive(&self, message: Message) {
        self.send(Command::Message(Box::new(message)));
    }

    /// Reports that a message could not be delivered to `peer`.
    pub fn report_unreachable(&self, peer: u64) {
        self.send(Command::Unreachable(peer));
    }

    /// Reports whether a snapshot was delivered to the peer `to`.
    pub fn report_snapshot(&self, to: u64, arrived: bool) {
        self.send(Command::SnapshotSent { to, arrived });
    }

    fn send(&self, command: Command) {
        // Ignore the error if the queue is full or the Raft thread has stopped. Dropping a message is safe, because
        // Raft retransmits lost messages.
        let _ = self.shared.commands.try_send(command);
    }

    /// Flushes pending writes, stops the Raft thread and closes the state file. A leader first spends up to two
    /// election timeouts trying to transfer leadership.
    pub async fn shutdown(&self) {
        let commands = self.shared.commands.clone();
        let thread = self.shared.thread.lock().take();
        let ended = tokio::task::spawn_blocking(move || {
            // Ignore the error, which only means that the Raft thread has already stopped.
            let _ = commands.send(Command::Shutdown);
            thread.map(JoinHandle::join)
        });
        let mut status = self.status();
        let _ = ended.await;
        // Wait until the Raft thread has stopped. Joining the thread is not enough, because a concurrent `shutdown`
        // call may have taken the `JoinHandle` first.
        let _ = status.wait_for(|state| state.role == RaftRole::Stopped).await;
    }

    /// Fails if the Raft thread has stopped or stalled. Call this before queuing a command. An error at that point
    /// guarantees that the command was never executed.
    fn check_responsive(&self) -> Result<(), Alarm> {
        let status = self.shared.status.borrow();
        match &status.alarm {
            Some(alarm @ Alarm::Stalled) => Err(alarm.clone()),
            _ if status.role == RaftRole::Stopped => {
                drop(status);
                Err(self.stopped())
            }
            _ => Ok(()),
        }
    }

    /// Waits until the Raft thread is reported as stalled.
    async fn wait_for_stall(&self) -> Alarm {
        let mut status = self.status();
        // Never return if the status channel has closed, because a stall of the Raft thread can then no longer be
        // reported.
        if status
            .wait_for(|status| status.alarm == Some(Alarm::Stalled))
            .await
            .is_err()
        {
            std::future::pending::<()>().await;
        }
        Alarm::Stalled
    }

    /// Records the Raft ID of the current leader, which the caller learned by querying other managers outside of Raft.
    ///
    /// A fault, such as a full disk, can keep this manager from following elections. `Raft::status` reports the
    /// recorded leader only during such a fault. The caller is `control/cluster/manager/src/leader_finder.rs`.
    pub fn report_leader(&self, leader: u64) {
        self.shared.watchdog.set_leader_hint(Some(leader));
        self.shared.status_sender.send_if_modified(|published| {
            let uses_hint = published.alarm == Some(Alarm::Stalled)
                && !matches!(published.role, RaftRole::Leader | RaftRole::Stopped);
            let changed = uses_hint && published.leader != Some(leader);
            if changed {
                (published.role, published.leader) = (RaftRole::Follower, Some(leader));
            }
            changed
        });
    }

    pub(super) fn stopped(&self) -> Alarm {
        let state = self.shared.status.borrow();
        state.alarm.clone().unwrap_or_else(|| Alarm::Stopped {
            reason: "shutdown was requested".to_owned(),
        })
    }
}

/// Runs the Raft thread: opens the state on disk, sends the success or error on the `opened` channel, and runs the
/// event loop.
fn run<D: Disk>(
    config: &RaftConfig,
    commands: &Receiver<Command>,
    (senders, watchdog): (StateSenders, Arc<Watchdog>),
    open: impl FnOnce(&RaftConfig) -> Result<(D, PersistentState), OpenError>,
    opened: oneshot::Sender<Result<(), OpenError>>,
) {
    (config.on_thread_start)();
    let event_loop =
        open(config).and_then(|(disk, saved)| EventLoop::start(config, disk, saved, senders, watchdog));
    match event_loop {
        // Notify the caller that Raft has started, then run the event loop. Ignore a send error, which means that the
        // caller was cancelled. The command channel is then closed too, so the event loop exits by itself.
        Ok(event_loop) => {
            let _ = opened.send(Ok(()));
            event_loop.run(commands);
        }
        Err(error) => {
            let _ = opened.send(Err(error));
        }
    }
}

/// Opens the state file and checks that it belongs to this manager.
fn open_state(config: &RaftConfig) -> Result<(RedbDisk, PersistentState), OpenError> {
    check_owner(
        config,
        RedbDisk::open_encrypted(&config.path, &config.encryption)?,
    )
}

/// Opens this manager's state file and rolls it back to the last readable commit. Any corrupt commits after that point
/// are ignored.
pub(super) fn open_rolled_back(config: &RaftConfig) -> Result<(RedbDisk, PersistentState), OpenError> {
    check_owner(
        config,
        RedbDisk::open_rolled_back(&config.path, &config.encryption)?,
    )
}

fn check_owner(
    config: &RaftConfig,
    (disk, saved): (RedbDisk, PersistentState),
) -> Result<(RedbDisk, PersistentState), OpenError> {
    if saved.raft_id != config.raft_id {
        let (found, wanted) = (saved.raft_id, config.raft_id);
        return Err(OpenError::WrongRaftId {
            path: config.path.clone(),
            found,
            wanted,
        });
    }
    Ok((disk, saved))
}
