//! Tests for the Raft thread and the [`Raft`] handle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

use mesh_core::store::{Conflict, Transaction};
use parking_lot::{Mutex, MutexGuard, RwLock};
use raft::eraftpb::{Message, MessageType};

use crate::disk::{Disk, DiskError, MemoryDisk, WriteBatch};
use crate::testing::{TempDir, has, initial_test_state, put, tick_fast};
use crate::{Alarm, OpenError, ProposeError, Raft, RaftConfig, RaftRole, RaftStatus, ReadError, Transport};

/// An in-memory disk that is shared with the test, which can inject failures.
#[derive(Clone)]
struct SharedDisk {
    disk: Arc<Mutex<MemoryDisk>>,
    fails: Arc<AtomicBool>,
    /// Whether snapshot writes fail with a disk-full error. Appending log entries still succeeds.
    is_nearly_full: Arc<AtomicBool>,
}

impl SharedDisk {
    fn lock(&self) -> MutexGuard<'_, MemoryDisk> {
        self.disk.lock()
    }

    /// Makes all future appends fail with an I/O error.
    fn fail(&self) {
        self.fails.store(true, Ordering::Relaxed);
    }
}

impl Disk for SharedDisk {
    fn append(&mut self, write: &WriteBatch) -> Result<(), DiskError> {
        if self.fails.load(Ordering::Relaxed) {
            // Simulate a failing disk.
            let error = std::io::Error::from_raw_os_error(nix::libc::EIO);
            return Err(DiskError::io(std::path::Path::new("memory"), "write", error));
        }
        if write.snapshot.is_some() && self.is_nearly_full.load(Ordering::Relaxed) {
            return Err(DiskError::Full {
                path: "memory".into(),
            });
        }
        self.lock().append(write)
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        self.lock().sync()
    }

    fn recover(&mut self) -> Result<(), DiskError> {
        self.lock().recover()
    }
}

fn config(name: &str) -> RaftConfig {
    let mut config = RaftConfig::new(format!("/nonexistent/{name}"), 1, 5);
    config.tick = Duration::from_millis(5);
    config
}

async fn on_shared_disk(config: RaftConfig) -> (Raft, SharedDisk) {
    let disk = SharedDisk {
        disk: Arc::new(Mutex::new(MemoryDisk::create(initial_test_state(
            config.raft_id,
            &config.voters,
        )))),
        fails: Arc::default(),
        is_nearly_full: Arc::default(),
    };
    let held = disk.clone();
    let open = move |_: &RaftConfig| {
        let saved = disk.lock().crash();
        Ok((disk, saved))
    };
    (
        Raft::start(config, open).await.expect("Raft thread should start"),
        held,
    )
}

async fn wait(raft: &Raft, wanted: impl FnMut(&RaftStatus) -> bool) -> RaftStatus {
    let mut role = raft.status();
    tokio::time::timeout(Duration::from_secs(20), role.wait_for(wanted))
        .await
        .expect("condition should hold within 20 s")
        .expect("watch channel should stay open")
        .clone()
}

#[tokio::test]
async fn single_manager_keeps_writes_across_restart() {
    let dir = TempDir::new("restart");
    let raft = Raft::bootstrap(RaftConfig::new(dir.file(), 1, 1), put(0))
        .await
        .expect("state should be created");
    assert!(raft.status().borrow().is_leader());
    let mut changes = raft.commits();
    for number in 1..20 {
        let committed = raft
            .propose(put(number))
            .await
            .expect("transaction should commit");
        assert_eq!(
            changes.recv().await.expect("commit should be published").index,
            committed.index
        );
        assert!(
            has(&raft.store(), number),
            "an acknowledged write should be applied"
        );
    }
    assert!(has(&raft.read().await.expect("read should succeed"), 19));
    let digest = raft.store().digest();
    raft.shutdown().await;
    assert!(matches!(
        raft.propose(put(99)).await,
        Err(ProposeError::ReadOnly(Alarm::Stopped { .. }))
    ));
    assert!(matches!(
        raft.read().await,
        Err(ReadError::Alarm(Alarm::Stopped { .. }))
    ));
    assert!(
        changes.recv().await.is_err(),
        "the commit stream should close when the thread stops"
    );

    let raft = Raft::open(RaftConfig::new(dir.file(), 1, 2))
        .await
        .expect("file should open");
    assert_eq!(raft.store().digest(), digest);
    raft.propose(put(20)).await.expect("writes should succeed again");
}

#[tokio::test]
async fn watcher_is_notified_only_of_matching_changes() {
    let dir = TempDir::new("watch");
    let raft = Raft::bootstrap(RaftConfig::new(dir.file(), 1, 1), put(0))
        .await
        .unwrap();
    let (all, mut none) = (raft.watch_changes(|_| true), raft.watch_changes(|_| false));
    assert!(!all.has_changed().unwrap());
    raft.propose(put(1)).await.unwrap();
    assert!(all.has_changed().unwrap() && !none.has_changed().unwrap());
    raft.shutdown().await;
    assert!(
        none.changed().await.is_err(),
        "the channel should close when the thread stops"
    );
    assert!(raft.watch_changes(|_| true).changed().await.is_err());
}

#[tokio::test]
async fn raft_does_not_start_with_missing_or_conflicting_state() {
    let dir = TempDir::new("begin");
    let config = || RaftConfig::new(dir.file(), 1, 1);
    assert!(matches!(
        Raft::open(config()).await,
        Err(OpenError::Disk(DiskError::Missing { .. }))
    ));
    let twice = Transaction {
        writes: [put(0).writes, put(0).writes].concat(),
        ..put(0)
    };
    assert!(matches!(
        Raft::bootstrap(config(), twice).await,
        Err(OpenError::First(Conflict::Exists { .. }))
    ));
    assert!(!dir.file().exists());
    let raft = Raft::bootstrap(config(), put(0))
        .await
        .expect("state should be created");
    assert!(matches!(
        Raft::open(config()).await,
        Err(OpenError::Disk(DiskError::InUse { .. }))
    ));
    raft.shutdown().await;
    let again = Raft::bootstrap(config(), put(1)).await;
    assert!(matches!(again, Err(OpenError::Disk(DiskError::Exists { .. }))));
    let mut other = config();
    other.raft_id = 2;
    assert!(matches!(
        Raft::open(other).await,
        Err(OpenError::WrongRaftId {
            found: 1,
            wanted: 2,
            ..
        })
    ));
    assert!(has(
        &Raft::open(config()).await.expect("file should open").store(),
        0
    ));
}

#[tokio::test]
async fn conflicting_proposal_fails_and_changes_nothing() {
    let dir = TempDir::new("conflict");
    let raft = Raft::bootstrap(RaftConfig::new(dir.file(), 1, 1), put(0))
        .await
        .expect("state should be created");
    let digest = raft.store().digest();
    let refused = raft
        .propose(put(0))
        .await
        .expect_err("a duplicate node should conflict");
    assert!(matches!(refused, ProposeError::Conflict(Conflict::Exists { .. })));
    assert!(!refused.is_outcome_unknown());
    assert_eq!(raft.store().digest(), digest);
}

#[tokio::test]
async fn concurrent_proposals_are_batched_into_few_disk_syncs() {
    let (raft, disk) = on_shared_disk(config("batch")).await;
    let mut proposals: Vec<_> = (0..200)
        .map(|number| Box::pin(raft.propose(put(number))))
        .collect();
    // Poll each future once to queue its proposal. Hold the disk's lock meanwhile, so that nothing is written until all
    // proposals are queued.
    let before = {
        let stalled = disk.lock();
        for proposal in &mut proposals {
            assert!(
                proposal
                    .as_mut()
                    .poll(&mut Context::from_waker(Waker::noop()))
                    .is_pending()
            );
        }
        stalled.syncs()
    };
    for proposal in proposals {
        proposal.await.expect("transaction should commit");
    }
    let syncs = disk.lock().syncs() - before;
    assert!(syncs <= 4, "{syncs} syncs for 200 concurrent proposals");
    assert_eq!(raft.store().nodes().count(), 200);
}

#[tokio::test]
async fn proposals_fail_while_disk_is_full_and_succeed_after_space_is_freed() {
    let (raft, disk) = on_shared_disk(config("full")).await;
    raft.propose(put(1)).await.expect("transaction should commit");
    disk.lock().limit_appends(Some(0));
    let unknown = raft
        .propose(put(2))
        .await
        .expect_err("proposal should fail on a full disk");
    assert!(
        matches!(unknown, ProposeError::Interrupted { .. }) && unknown.is_outcome_unknown(),
        "{unknown}"
    );
    let state = wait(&raft, |state| state.alarm.is_some()).await;
    assert!(matches!(state.alarm, Some(Alarm::DiskFull { .. })) && !state.is_leader());
    assert!(matches!(
        raft.propose(put(3)).await,
        Err(ProposeError::ReadOnly(Alarm::DiskFull { .. }))
    ));
    assert!(has(
        &raft
            .read()
            .await
            .expect("the only voter should serve reads without its disk"),
        1
    ));

    disk.lock().limit_appends(None);
    wait(&raft, RaftStatus::is_leader).await;
    raft.propose(put(4)).await.expect("writes should succeed again");
    assert!(has(&raft.store(), 2) && !has(&raft.store(), 3));
    raft.shutdown().await;
    assert!(disk.lock().crash().entries.len() >= 3);
}

/// A snapshot that is too large for the disk must not block writes. Otherwise nobody could delete objects to make the
/// snapshot smaller.
#[tokio::test]
async fn writes_continue_when_snapshot_does_not_fit_on_disk() {
    let mut config = config("nearly-full");
    config.tick = Duration::from_millis(1);
    config.replica.compaction.snapshot_interval = 5;
    let (raft, disk) = on_shared_disk(config).await;
    let snapshot = || disk.lock().crash().snapshot.get_metadata().index;
    let before = snapshot();
    disk.is_nearly_full.store(true, Ordering::Relaxed);
    for number in 1..20 {
        raft.propose(put(number))
            .await
            .expect("transaction should commit");
    }
    assert_eq!(snapshot(), before);

    let syncs = disk.lock().syncs();
    disk.is_nearly_full.store(false, Ordering::Relaxed);
    let written = async {
        while disk.lock().syncs() == syncs {
            raft.read().await.expect("read should succeed");
        }
    };
    tokio::time::timeout(Duration::from_secs(20), written)
        .await
        .expect("the snapshot should be retried");
    raft.shutdown().await;
    assert!(snapshot() > before);
}

#[tokio::test]
async fn single_manager_is_read_only_after_disk_failure() {
    let (raft, disk) = on_shared_disk(config("fails")).await;
    raft.propose(put(1)).await.expect("transaction should commit");
    disk.fail();
    let unknown = raft
        .propose(put(2))
        .await
        .expect_err("proposal should fail on a failed disk");
    assert!(unknown.is_outcome_unknown(), "{unknown}");
    let state = wait(&raft, |state| state.alarm.is_some()).await;
    assert!(
        matches!(state.alarm, Some(Alarm::DiskFailed { .. })) && state.role == RaftRole::Leader,
        "{state:?}"
    );
    assert!(matches!(
        raft.propose(put(3)).await,
        Err(ProposeError::ReadOnly(Alarm::DiskFailed { .. }))
    ));
    assert!(has(
        &raft
            .read()
            .await
            .expect("the only voter should serve reads without its disk"),
        1
    ));
    raft.shutdown().await;
}

/// A transport that simulates two Raft peers with the IDs 2 and 3. Peer 3 never responds. Peer 2 votes for the local
/// manager. At the moment of that vote, the local manager's disk fails or becomes full.
#[derive(Clone, Default)]
struct FailDiskOnVote {
    /// Whether the disk fails with an I/O error instead of becoming full.
    fails: bool,
    elected: Arc<Mutex<Option<(Raft, SharedDisk)>>>,
    /// Raft ID of the peer that was asked to take over as leader (`MsgTimeoutNow`), or 0 if no peer was asked.
    successor: Arc<AtomicU64>,
}

impl Transport for FailDiskOnVote {
    fn send(&self, messages: Vec<Message>) {
        let resigned = messages
            .iter()
            .find(|message| message.get_msg_type() == MessageType::MsgTimeoutNow);
        if let Some(message) = resigned {
            self.successor.store(message.to, Ordering::Relaxed);
        }
        let held = self.elected.lock();
        let Some((raft, disk)) = &*held else { return };
        for message in messages.into_iter().filter(|message| message.to == 2) {
            let answer = match message.get_msg_type() {
                MessageType::MsgRequestPreVote => MessageType::MsgRequestPreVoteResponse,
                MessageType::MsgRequestVote => {
                    if self.fails {
                        disk.fail();
                    } else {
                        disk.lock().limit_appends(Some(0));
                    }
                    MessageType::MsgRequestVoteResponse
                }
                _ => continue,
            };
            let mut vote = Message {
                from: 2,
                to: 1,
                term: message.term,
                ..Message::default()
            };
            vote.set_msg_type(answer);
            raft.receive(vote);
        }
    }
}

#[tokio::test]
async fn leader_with_full_disk_resigns_immediately() {
    assert_resigns_after_disk_error(FailDiskOnVote::default()).await;
}

#[tokio::test]
async fn leader_with_failed_disk_resigns_immediately() {
    assert_resigns_after_disk_error(FailDiskOnVote {
        fails: true,
        ..FailDiskOnVote::default()
    })
    .await;
}

async fn assert_resigns_after_disk_error(transport_stub: FailDiskOnVote) {
    let mut config = config("elected");
    tick_fast(&mut config);
    config.voters = vec![1, 2, 3];
    config.transport = Arc::new(transport_stub.clone());
    let (raft, disk) = on_shared_disk(config).await;
    *transport_stub.elected.lock() = Some((raft.clone(), disk));
    let state = wait(&raft, |state| state.alarm.is_some()).await;
    assert_eq!(
        (state.role, state.leader),
        (RaftRole::Candidate, None),
        "another manager may be the leader by now"
    );
    assert_eq!(
        transport_stub.successor.load(Ordering::Relaxed),
        2,
        "the leader should ask peer 2 to take over immediately"
    );
    let reachable = tokio::time::timeout(Duration::from_secs(5), raft.reachable_managers()).await;
    assert_eq!(
        reachable.expect("the call should not wait for ticks during an alarm"),
        [2].into()
    );
    raft.report_leader(2);
    // Check that the Raft status now shows peer 2 as the leader. Managers rely on this status to forward requests to
    // the leader.
    wait(&raft, |state| {
        (state.role, state.leader) == (RaftRole::Follower, Some(2))
    })
    .await;
    transport_stub.elected.lock().take();
}

/// A disk that panics on every sync after the first.
struct PanickingDisk;

impl Disk for PanickingDisk {
    fn append(&mut self, _write: &WriteBatch) -> Result<(), DiskError> {
        Ok(())
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        if std::thread::panicking() {
            Ok(())
        } else {
            self.recover()
        }
    }

    fn recover(&mut self) -> Result<(), DiskError> {
        static SYNCS: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        // Let the first disk sync succeed, so that the Raft election completes. Panic on every later sync.
        assert!(
            SYNCS.fetch_add(1, std::sync::atomic::Ordering::Relaxed) < 1,
            "injected panic"
        );
        Ok(())
    }
}

#[tokio::test]
async fn thread_panic_is_returned_as_error() {
    let open = |config: &RaftConfig| Ok((PanickingDisk, initial_test_state(config.raft_id, &config.voters)));
    let raft = Raft::start(config("panic"), open)
        .await
        .expect("Raft thread should start");
    let interrupted = raft
        .propose(put(1))
        .await
        .expect_err("proposal should fail when the thread panics");
    assert!(
        matches!(&interrupted, ProposeError::Interrupted { reason } if reason.contains("injected panic"))
    );
    let state = wait(&raft, |state| state.role == RaftRole::Stopped).await;
    assert!(matches!(state.alarm, Some(Alarm::Stopped { reason }) if reason.contains("injected panic")));
    assert!(matches!(
        raft.propose(put(2)).await,
        Err(ProposeError::ReadOnly(Alarm::Stopped { .. }))
    ));
    raft.shutdown().await;
}

/// An in-process transport that uses the wire encoding and can partition one manager from the others.
#[derive(Clone, Default)]
struct Channels {
    peers: Arc<RwLock<BTreeMap<u64, Raft>>>,
    cut: Arc<Mutex<Option<u64>>>,
}

impl Transport for Channels {
    fn send(&self, messages: Vec<Message>) {
        let cut = *self.cut.lock();
        let peers = self.peers.read();
        for message in messages {
            let Message { from, to, .. } = message;
            if cut.is_some_and(|cut| cut == from || cut == to) {
                continue;
            }
            let bytes = crate::wire::encode(&message).expect("encoding should succeed");
            if let Some(peer) = peers.get(&to) {
                peer.receive(crate::wire::decode(&bytes).expect("decoding should succeed"));
            }
        }
    }
}

async fn start_three_managers(dir: &TempDir) -> (Vec<Raft>, Channels) {
    let channels = Channels::default();
    let mut rafts = Vec::new();
    for node in 1..=3 {
        let mut config = RaftConfig::new(dir.path().join(format!("{node}.redb")), node, 77 + node);
        config.voters = vec![1, 2, 3];
        tick_fast(&mut config);
        config.propose_deadline = Duration::from_millis(1_500);
        config.read_deadline = Duration::from_millis(1_500);
        config.transport = Arc::new(channels.clone());
        let raft = Raft::bootstrap(config, put(0))
            .await
            .expect("state should be created");
        channels.peers.write().insert(node, raft.clone());
        rafts.push(raft);
    }
    (rafts, channels)
}

async fn leader_among(rafts: &[Raft]) -> usize {
    let watches = rafts.iter().enumerate().map(|(at, raft)| {
        let raft = raft.clone();
        Box::pin(async move {
            wait(&raft, RaftStatus::is_leader).await;
            at
        })
    });
    let mut set = tokio::task::JoinSet::new();
    watches.for_each(|watch| drop(set.spawn(watch)));
    set.join_next()
        .await
        .expect("at least one manager should exist")
        .expect("a leader should be elected")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_managers_survive_leader_partition() {
    let dir = TempDir::new("three");
    let (rafts, channels) = start_three_managers(&dir).await;
    let leader = leader_among(&rafts).await;
    let follower = (leader + 1) % 3;
    for number in 1..30 {
        rafts[leader]
            .propose(put(number))
            .await
            .expect("transaction should commit");
    }
    let known = wait(&rafts[follower], |state| state.leader.is_some())
        .await
        .leader;
    let refused = rafts[follower]
        .propose(put(99))
        .await
        .expect_err("a follower should reject proposals");
    assert!(matches!(refused, ProposeError::NotLeader { leader } if leader == known));
    assert!(
        has(&rafts[follower].read().await.expect("read should succeed"), 29),
        "a read on a follower should include acknowledged writes"
    );

    *channels.cut.lock() = Some(u64::try_from(leader).expect("value should fit the integer type") + 1);
    let (lost, stale) = tokio::join!(rafts[leader].propose(put(50)), rafts[leader].read());
    assert!(
        lost.expect_err("a partitioned leader should not commit")
            .is_outcome_unknown()
    );
    assert!(
        matches!(stale, Err(ReadError::Timeout { .. })),
        "a leader without a quorum should not serve reads"
    );
    let others: Vec<Raft> = (0..3)
        .filter(|at| *at != leader)
        .map(|at| rafts[at].clone())
        .collect();
    let next = leader_among(&others).await;
    others[next]
        .propose(put(51))
        .await
        .expect("the remaining managers should commit");

    *channels.cut.lock() = None;
    let store = rafts[leader]
        .read()
        .await
        .expect("read should succeed after the partition heals");
    assert!(has(&store, 51) && !has(&store, 50));
    for raft in &rafts {
        raft.shutdown().await;
    }
    channels.peers.write().clear();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_when_snapshot_does_not_fit_on_disk() {
    let channels = Channels::default();
    let mut rafts = Vec::new();
    let mut disks = Vec::new();
    for node in 1..=3 {
        let mut config = RaftConfig::new("/nonexistent/no-room", node, 77 + node);
        config.voters = vec![1, 2, 3];
        config.replica.compaction.snapshot_interval = 10;
        config.transport = Arc::new(channels.clone());
        let (raft, disk) = on_shared_disk(config).await;
        channels.peers.write().insert(node, raft.clone());
        rafts.push(raft);
        disks.push(disk);
    }
    let at = leader_among(&rafts).await;
    disks[at].is_nearly_full.store(true, Ordering::Relaxed);
    let leader = rafts.remove(at);
    for number in 1..20 {
        // Ignore errors, because proposals fail once the leader has started to transfer its leadership.
        let _ = leader.propose(put(number)).await;
    }
    let next = leader_among(&rafts).await;
    rafts[next]
        .propose(put(20))
        .await
        .expect("transaction should commit");
    assert!(has(
        &leader.read().await.expect("the former leader should serve reads"),
        20
    ));
    channels.peers.write().clear();
}
