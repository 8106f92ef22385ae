//! The thread and its handle.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::task::{Context, Waker};
use std::time::Duration;

use mesh_core::store::{Conflict, Transaction};
use raft::eraftpb::{Message, MessageType};

use crate::disk::{Disk, DiskError, MemoryDisk, WriteBatch};
use crate::testing::{TempDir, first_disk, has, put, tick_fast};
use crate::{Alarm, OpenError, ProposeError, Raft, RaftConfig, RaftRole, RaftStatus, ReadError, Transport};

/// A disk that the test holds too, and can break.
#[derive(Clone)]
struct Shared {
    disk: Arc<Mutex<MemoryDisk>>,
    fails: Arc<AtomicBool>,
    /// There is room for entries and none for a snapshot.
    is_nearly_full: Arc<AtomicBool>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, MemoryDisk> {
        self.disk.lock().expect("no panic")
    }

    /// From now on every write fails.
    fn fail(&self) {
        self.fails.store(true, Ordering::Relaxed);
    }
}

impl Disk for Shared {
    fn append(&mut self, write: &WriteBatch) -> Result<(), DiskError> {
        if self.fails.load(Ordering::Relaxed) {
            // As of a disk that is broken, or was mounted anew to be read alone.
            let error = std::io::Error::from_raw_os_error(nix::libc::EIO);
            return Err(DiskError::io(std::path::Path::new("memory"), "write", error));
        }
        if write.snapshot.is_some() && self.is_nearly_full.load(Ordering::Relaxed) {
            return Err(DiskError::Full { path: "memory".into() });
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

async fn on_shared_disk(config: RaftConfig) -> (Raft, Shared) {
    let disk = Shared {
        disk: Arc::new(Mutex::new(MemoryDisk::create(first_disk(config.raft_id, &config.voters)))),
        fails: Arc::default(),
        is_nearly_full: Arc::default(),
    };
    let held = disk.clone();
    let open = move |_: &RaftConfig| {
        let saved = disk.lock().crash();
        Ok((disk, saved))
    };
    (Raft::start(config, open).await.expect("starts"), held)
}

async fn wait(raft: &Raft, wanted: impl FnMut(&RaftStatus) -> bool) -> RaftStatus {
    let mut role = raft.status();
    tokio::time::timeout(Duration::from_secs(20), role.wait_for(wanted))
        .await
        .expect("within 20 s")
        .expect("the thread tells")
        .clone()
}

#[tokio::test]
async fn a_manager_that_is_alone_writes_restarts_and_has_it_all() {
    let dir = TempDir::new("restart");
    let raft = Raft::bootstrap(RaftConfig::new(dir.file(), 1, 1), put(0)).await.expect("made");
    assert!(raft.status().borrow().is_leader());
    let mut changes = raft.commits();
    for number in 1..20 {
        let committed = raft.propose(put(number)).await.expect("committed");
        assert_eq!(changes.recv().await.expect("told").index, committed.index);
        assert!(has(&raft.store(), number), "acknowledged means applied");
    }
    assert!(has(&raft.read().await.expect("answered"), 19));
    let digest = raft.store().digest();
    raft.shutdown().await;
    assert!(matches!(raft.propose(put(99)).await, Err(ProposeError::ReadOnly(Alarm::Stopped { .. }))));
    assert!(matches!(raft.read().await, Err(ReadError::Alarm(Alarm::Stopped { .. }))));
    assert!(changes.recv().await.is_err(), "the stream ends with the thread");

    let raft = Raft::open(RaftConfig::new(dir.file(), 1, 2)).await.expect("opens");
    assert_eq!(raft.store().digest(), digest);
    raft.propose(put(20)).await.expect("it goes on");
}

#[tokio::test]
async fn a_group_begins_once_and_whole_or_not_at_all() {
    let dir = TempDir::new("begin");
    let config = || RaftConfig::new(dir.file(), 1, 1);
    assert!(matches!(Raft::open(config()).await, Err(OpenError::Disk(DiskError::Missing { .. }))));
    let twice = Transaction { writes: [put(0).writes, put(0).writes].concat(), ..put(0) };
    assert!(matches!(Raft::bootstrap(config(), twice).await, Err(OpenError::First(Conflict::Exists { .. }))));
    assert!(!dir.file().exists());
    let raft = Raft::bootstrap(config(), put(0)).await.expect("made");
    assert!(matches!(Raft::open(config()).await, Err(OpenError::Disk(DiskError::InUse { .. }))));
    raft.shutdown().await;
    let again = Raft::bootstrap(config(), put(1)).await;
    assert!(matches!(again, Err(OpenError::Disk(DiskError::Exists { .. }))));
    let mut other = config();
    other.raft_id = 2;
    assert!(matches!(Raft::open(other).await, Err(OpenError::OtherNode { found: 1, wanted: 2, .. })));
    assert!(has(&Raft::open(config()).await.expect("opens").store(), 0));
}

#[tokio::test]
async fn a_conflict_changes_nothing_and_is_told() {
    let dir = TempDir::new("conflict");
    let raft = Raft::bootstrap(RaftConfig::new(dir.file(), 1, 1), put(0)).await.expect("made");
    let digest = raft.store().digest();
    let refused = raft.propose(put(0)).await.expect_err("it is there already");
    assert!(matches!(refused, ProposeError::Conflict(Conflict::Exists { .. })));
    assert!(!refused.is_outcome_unknown());
    assert_eq!(raft.store().digest(), digest);
}

#[tokio::test]
async fn concurrent_proposals_share_syncs() {
    let (raft, disk) = on_shared_disk(config("batch")).await;
    let mut proposals: Vec<_> = (0..200).map(|number| Box::pin(raft.propose(put(number)))).collect();
    // The first poll queues a proposal. The lock stalls the disk until all of them are queued.
    let before = {
        let stalled = disk.lock();
        for proposal in &mut proposals {
            assert!(proposal.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        stalled.syncs()
    };
    for proposal in proposals {
        proposal.await.expect("committed");
    }
    let syncs = disk.lock().syncs() - before;
    assert!(syncs <= 4, "{syncs} syncs for 200 concurrent proposals");
    assert_eq!(raft.store().nodes().count(), 200);
}

#[tokio::test]
async fn a_full_disk_makes_it_read_only_until_there_is_space() {
    let (raft, disk) = on_shared_disk(config("full")).await;
    raft.propose(put(1)).await.expect("committed");
    disk.lock().limit_appends(Some(0));
    let unknown = raft.propose(put(2)).await.expect_err("no space");
    assert!(matches!(unknown, ProposeError::Interrupted { .. }) && unknown.is_outcome_unknown(), "{unknown}");
    let state = wait(&raft, |state| state.alarm.is_some()).await;
    assert!(matches!(state.alarm, Some(Alarm::DiskFull { .. })) && !state.is_leader());
    assert!(matches!(raft.propose(put(3)).await, Err(ProposeError::ReadOnly(Alarm::DiskFull { .. }))));
    assert!(has(&raft.read().await.expect("an only voter needs no disk for it"), 1));

    disk.lock().limit_appends(None);
    wait(&raft, RaftStatus::is_leader).await;
    raft.propose(put(4)).await.expect("it goes on");
    assert!(has(&raft.store(), 2) && !has(&raft.store(), 3));
    raft.shutdown().await;
    assert!(disk.lock().crash().entries.len() >= 3);
}

/// Else nothing could be removed to make the snapshot smaller.
#[tokio::test]
async fn a_snapshot_that_has_no_room_is_put_off_and_writes_go_on() {
    let mut config = config("nearly-full");
    config.tick = Duration::from_millis(1);
    config.replica.compaction.snapshot_interval = 5;
    let (raft, disk) = on_shared_disk(config).await;
    let snapshot = || disk.lock().crash().snapshot.get_metadata().index;
    let before = snapshot();
    disk.is_nearly_full.store(true, Ordering::Relaxed);
    for number in 1..20 {
        raft.propose(put(number)).await.expect("committed");
    }
    assert_eq!(snapshot(), before);

    let syncs = disk.lock().syncs();
    disk.is_nearly_full.store(false, Ordering::Relaxed);
    let written = async {
        while disk.lock().syncs() == syncs {
            raft.read().await.expect("answered");
        }
    };
    tokio::time::timeout(Duration::from_secs(20), written).await.expect("it is tried again");
    raft.shutdown().await;
    assert!(snapshot() > before);
}

#[tokio::test]
async fn an_only_manager_whose_disk_fails_serves_reads_and_takes_no_writes() {
    let (raft, disk) = on_shared_disk(config("fails")).await;
    raft.propose(put(1)).await.expect("committed");
    disk.fail();
    let unknown = raft.propose(put(2)).await.expect_err("it is not written");
    assert!(unknown.is_outcome_unknown(), "{unknown}");
    let state = wait(&raft, |state| state.alarm.is_some()).await;
    assert!(
        matches!(state.alarm, Some(Alarm::DiskFails { .. })) && state.role == RaftRole::Leader,
        "{state:?}"
    );
    assert!(matches!(raft.propose(put(3)).await, Err(ProposeError::ReadOnly(Alarm::DiskFails { .. }))));
    assert!(has(&raft.read().await.expect("an only voter needs no disk for it"), 1));
    raft.shutdown().await;
}

/// Two peers: one grants its vote, and then the disk is full, or fails; the other is silent.
#[derive(Clone, Default)]
struct LastVote {
    /// The disk fails.
    fails: bool,
    elected: Arc<Mutex<Option<(Raft, Shared)>>>,
    /// Who was told to lead at once.
    successor: Arc<AtomicU64>,
}

impl Transport for LastVote {
    fn send(&self, messages: Vec<Message>) {
        let resigned = messages.iter().find(|message| message.get_msg_type() == MessageType::MsgTimeoutNow);
        if let Some(message) = resigned {
            self.successor.store(message.to, Ordering::Relaxed);
        }
        let held = self.elected.lock().expect("no panic");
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
            let mut vote = Message { from: 2, to: 1, term: message.term, ..Message::default() };
            vote.set_msg_type(answer);
            raft.receive(vote);
        }
    }
}

#[tokio::test]
async fn a_leader_whose_disk_is_full_waits_for_nobody() {
    elected_without_a_disk(LastVote::default()).await;
}

#[tokio::test]
async fn a_leader_whose_disk_fails_waits_for_nobody_and_hears_who_leads() {
    elected_without_a_disk(LastVote { fails: true, ..LastVote::default() }).await;
}

async fn elected_without_a_disk(wires: LastVote) {
    let mut config = config("elected");
    tick_fast(&mut config);
    config.voters = vec![1, 2, 3];
    config.transport = Arc::new(wires.clone());
    let (raft, disk) = on_shared_disk(config).await;
    *wires.elected.lock().expect("no panic") = Some((raft.clone(), disk));
    let state = wait(&raft, |state| state.alarm.is_some()).await;
    assert_eq!((state.role, state.leader), (RaftRole::Candidate, None), "others may lead by now");
    assert_eq!(wires.successor.load(Ordering::Relaxed), 2, "it does not wait until it is missed");
    let answering = tokio::time::timeout(Duration::from_secs(5), raft.reachable_managers()).await;
    assert_eq!(answering.expect("it takes no ticks that could be waited for"), [2].into());
    raft.hear_of_leader(2);
    // So the node passes on to that one what it is asked.
    wait(&raft, |state| (state.role, state.leader) == (RaftRole::Follower, Some(2))).await;
    wires.elected.lock().expect("no panic").take();
}

/// A disk whose driver has a fault.
struct Panics;

impl Disk for Panics {
    fn append(&mut self, _write: &WriteBatch) -> Result<(), DiskError> {
        Ok(())
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        if std::thread::panicking() { Ok(()) } else { self.recover() }
    }

    fn recover(&mut self) -> Result<(), DiskError> {
        static SYNCS: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        // The election goes through.
        assert!(SYNCS.fetch_add(1, std::sync::atomic::Ordering::Relaxed) < 1, "planted");
        Ok(())
    }
}

#[tokio::test]
async fn a_panic_of_the_thread_is_an_error_of_the_handle() {
    let open = |config: &RaftConfig| Ok((Panics, first_disk(config.raft_id, &config.voters)));
    let raft = Raft::start(config("panic"), open).await.expect("starts");
    let interrupted = raft.propose(put(1)).await.expect_err("the thread panics");
    assert!(matches!(&interrupted, ProposeError::Interrupted { reason } if reason.contains("planted")));
    let state = wait(&raft, |state| state.role == RaftRole::Stopped).await;
    assert!(matches!(state.alarm, Some(Alarm::Stopped { reason }) if reason.contains("planted")));
    assert!(matches!(raft.propose(put(2)).await, Err(ProposeError::ReadOnly(Alarm::Stopped { .. }))));
    raft.shutdown().await;
}

/// A network of channels: every manager reaches every other, but for those cut off.
#[derive(Clone, Default)]
struct Channels {
    peers: Arc<RwLock<BTreeMap<u64, Raft>>>,
    cut: Arc<Mutex<Option<u64>>>,
}

impl Transport for Channels {
    fn send(&self, messages: Vec<Message>) {
        let cut = *self.cut.lock().expect("no panic");
        let peers = self.peers.read().expect("no panic");
        for message in messages {
            let (from, to) = (message.from, message.to);
            if cut.is_some_and(|cut| cut == from || cut == to) {
                continue;
            }
            let bytes = crate::wire::encode(&message).expect("encodes");
            if let Some(peer) = peers.get(&to) {
                peer.receive(crate::wire::decode(&bytes).expect("decodes"));
            }
        }
    }
}

async fn three(dir: &TempDir) -> (Vec<Raft>, Channels) {
    let channels = Channels::default();
    let mut rafts = Vec::new();
    for node in 1..=3 {
        let mut config = RaftConfig::new(dir.path().join(format!("{node}.redb")), node, 77 + node);
        config.voters = vec![1, 2, 3];
        tick_fast(&mut config);
        config.propose_deadline = Duration::from_millis(1_500);
        config.read_deadline = Duration::from_millis(1_500);
        config.transport = Arc::new(channels.clone());
        let raft = Raft::bootstrap(config, put(0)).await.expect("made");
        channels.peers.write().expect("no panic").insert(node, raft.clone());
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
    set.join_next().await.expect("some").expect("a leader")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_managers_over_channels() {
    let dir = TempDir::new("three");
    let (rafts, channels) = three(&dir).await;
    let leader = leader_among(&rafts).await;
    let follower = (leader + 1) % 3;
    for number in 1..30 {
        rafts[leader].propose(put(number)).await.expect("committed");
    }
    let known = wait(&rafts[follower], |state| state.leader.is_some()).await.leader;
    let refused = rafts[follower].propose(put(99)).await.expect_err("it follows");
    assert!(matches!(refused, ProposeError::NotLeader { leader } if leader == known));
    assert!(
        has(&rafts[follower].read().await.expect("answered"), 29),
        "a follower reads what was acknowledged"
    );

    *channels.cut.lock().expect("no panic") = Some(u64::try_from(leader).expect("small") + 1);
    let (lost, stale) = tokio::join!(rafts[leader].propose(put(50)), rafts[leader].read());
    assert!(lost.expect_err("nobody hears it").is_outcome_unknown());
    assert!(matches!(stale, Err(ReadError::Timeout { .. })), "a leader without a quorum answers nothing");
    let others: Vec<Raft> = (0..3).filter(|at| *at != leader).map(|at| rafts[at].clone()).collect();
    let next = leader_among(&others).await;
    others[next].propose(put(51)).await.expect("the others go on");

    *channels.cut.lock().expect("no panic") = None;
    let store = rafts[leader].read().await.expect("it is back");
    assert!(has(&store, 51) && !has(&store, 50));
    for raft in &rafts {
        raft.shutdown().await;
    }
    channels.peers.write().expect("no panic").clear();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_has_no_room_for_a_snapshot_hands_over() {
    let channels = Channels::default();
    let (mut rafts, mut disks) = (Vec::new(), Vec::new());
    for node in 1..=3 {
        let mut config = RaftConfig::new("/nonexistent/no-room", node, 77 + node);
        config.voters = vec![1, 2, 3];
        config.replica.compaction.snapshot_interval = 10;
        config.transport = Arc::new(channels.clone());
        let (raft, disk) = on_shared_disk(config).await;
        channels.peers.write().expect("no panic").insert(node, raft.clone());
        rafts.push(raft);
        disks.push(disk);
    }
    let at = leader_among(&rafts).await;
    disks[at].is_nearly_full.store(true, Ordering::Relaxed);
    let leader = rafts.remove(at);
    for number in 1..20 {
        // Once it hands over, it takes none.
        let _ = leader.propose(put(number)).await;
    }
    let next = leader_among(&rafts).await;
    rafts[next].propose(put(20)).await.expect("committed");
    assert!(has(&leader.read().await.expect("it follows"), 20));
    channels.peers.write().expect("no panic").clear();
}
