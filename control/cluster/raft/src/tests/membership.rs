//! Tests for membership changes and leadership transfers through the [`Raft`] handle.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use raft::eraftpb::Message;
use tokio::sync::watch;

use crate::testing::{TempDir, has, put, tick_fast};
use crate::{
    ChangeRejected, MemberChange, MemberChangeError, MemberChangeOptions, Members, ProposeError, Raft,
    RaftConfig, RaftRole, TransferError, Transport,
};

/// An in-process transport that delivers messages to every registered manager.
#[derive(Clone, Default)]
struct LocalTransport(Arc<RwLock<BTreeMap<u64, Raft>>>);

impl Transport for LocalTransport {
    fn send(&self, messages: Vec<Message>) {
        let peers = self.0.read();
        for message in messages {
            if let Some(peer) = peers.get(&message.to) {
                peer.receive(message);
            }
        }
    }
}

impl LocalTransport {
    fn connect(&self, id: u64, raft: &Raft) {
        self.0.write().insert(id, raft.clone());
    }

    fn disconnect(&self, id: u64) {
        self.0.write().remove(&id);
    }
}

/// A group of in-process managers whose state files share a temporary directory.
pub(super) struct TestCluster {
    dir: TempDir,
    transport: LocalTransport,
    pub rafts: BTreeMap<u64, Raft>,
}

fn addr(id: u64) -> SocketAddr {
    SocketAddr::from((
        [
            192,
            0,
            2,
            u8::try_from(id).expect("value should fit the integer type"),
        ],
        2377,
    ))
}

pub(super) fn add(id: u64) -> MemberChange {
    MemberChange::AddLearner { id, addr: addr(id) }
}

impl TestCluster {
    pub async fn new(name: &str) -> Self {
        let mut cluster = Self {
            dir: TempDir::new(name),
            transport: LocalTransport::default(),
            rafts: BTreeMap::new(),
        };
        let raft = Raft::bootstrap(cluster.config(1), put(0))
            .await
            .expect("state should be created");
        cluster.connect(1, raft);
        cluster
    }

    pub fn config(&self, id: u64) -> RaftConfig {
        let mut config = RaftConfig::new(self.dir.path().join(format!("{id}.redb")), id, 100 + id);
        config.voters = vec![1];
        config.addrs = [(1, addr(1))].into();
        tick_fast(&mut config);
        config.transport = Arc::new(self.transport.clone());
        config
    }

    pub fn connect(&mut self, id: u64, raft: Raft) {
        self.transport.connect(id, &raft);
        self.rafts.insert(id, raft);
    }

    /// Starts manager `id`, adds it as a learner and promotes it to a voter.
    pub async fn add_voter(&mut self, id: u64) -> Members {
        let raft = Raft::join(self.config(id))
            .await
            .expect("state should be created");
        self.connect(id, raft);
        self.rafts[&1]
            .change_members(add(id))
            .await
            .expect("learner should be added");
        self.rafts[&1]
            .change_members(MemberChange::Promote { id })
            .await
            .expect("learner should be promoted after catching up")
    }

    /// Shuts down a manager and keeps its state file.
    pub async fn stop(&mut self, id: u64) {
        self.transport.disconnect(id);
        self.rafts
            .remove(&id)
            .expect("manager should exist")
            .shutdown()
            .await;
    }

    /// Waits for a leader and returns its handle.
    pub async fn leader(&self) -> Raft {
        let any = self.rafts.values().next().expect("manager should exist");
        let led = |state: &crate::RaftStatus| {
            state
                .leader
                .and_then(|leader| self.rafts.get(&leader))
                .is_some_and(|raft| raft.status().borrow().is_leader())
        };
        loop {
            let known = wait(any.status(), |state| {
                state.leader.is_some_and(|id| self.rafts.contains_key(&id))
            })
            .await;
            let leader = &self.rafts[&known.leader.expect("the leader should be known")];
            if led(&known) {
                return leader.clone();
            }
            wait(leader.status(), |state| {
                state.is_leader() || state.leader != known.leader
            })
            .await;
        }
    }

    pub async fn end(self) {
        for raft in self.rafts.values() {
            raft.shutdown().await;
        }
        self.transport.0.write().clear();
    }
}

pub(super) async fn wait<T: Clone>(mut seen: watch::Receiver<T>, wanted: impl FnMut(&T) -> bool) -> T {
    tokio::time::timeout(Duration::from_secs(20), seen.wait_for(wanted))
        .await
        .expect("condition should hold within 20 s")
        .expect("watch channel should stay open")
        .clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_group_grows_to_three_members_and_shrinks_to_two() {
    let mut cluster = TestCluster::new("grow").await;
    for number in 1..30 {
        cluster.rafts[&1]
            .propose(put(number))
            .await
            .expect("transaction should commit");
    }
    cluster.add_voter(2).await;
    let members = cluster.add_voter(3).await;
    assert_eq!(members.voters(), BTreeSet::from([1, 2, 3]));
    let seen = wait(cluster.rafts[&3].members(), |members| {
        members.voters().len() == 3 && !members.is_joint()
    })
    .await;
    assert_eq!(seen.get(1).and_then(|member| member.addr), Some(addr(1)));
    assert!(has(
        &cluster.rafts[&3].read().await.expect("read should succeed"),
        29
    ));
    assert_eq!(
        wait(cluster.rafts[&1].active_peers(), |heard| heard.len() == 2).await,
        BTreeSet::from([2, 3])
    );

    let members = cluster.rafts[&1]
        .change_members(MemberChange::Remove { id: 2 })
        .await
        .expect("member should be removed");
    assert_eq!(members.voters(), BTreeSet::from([1, 3]));
    let again = cluster.rafts[&1].change_members(add(2)).await;
    assert_eq!(
        again,
        Err(MemberChangeError::Rejected(ChangeRejected::IdReused { id: 2 }))
    );
    cluster.rafts[&1]
        .propose(put(50))
        .await
        .expect("transaction should commit");

    cluster.rafts[&3].shutdown().await;
    let raft = Raft::open(cluster.config(3)).await.expect("file should open");
    assert_eq!(
        raft.members().borrow().voters(),
        BTreeSet::from([1, 3]),
        "the membership should survive a restart"
    );
    cluster.connect(3, raft);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impossible_membership_changes_are_rejected_instead_of_timing_out() {
    let mut cluster = TestCluster::new("refused").await;
    let leader = cluster.rafts[&1].clone();
    let last = leader.change_members(MemberChange::Remove { id: 1 }).await;
    assert_eq!(
        last,
        Err(MemberChangeError::Rejected(ChangeRejected::LastVoter { id: 1 }))
    );
    leader
        .change_members(add(2))
        .await
        .expect("an unreachable learner should be added");
    // Try to promote node 2 to a voter. The node never catches up with the Raft log, so the leader rejects the
    // promotion when 90% of `deadline` has passed. Use a long deadline, so that the remaining 10% is enough to deliver
    // the rejection on a busy machine.
    let soon = MemberChangeOptions {
        deadline: Duration::from_secs(3),
        ..MemberChangeOptions::default()
    };
    let behind = leader
        .change_members_with(MemberChange::Promote { id: 2 }, soon)
        .await;
    assert_eq!(
        behind,
        Err(MemberChangeError::Rejected(ChangeRejected::NotCaughtUp { id: 2 }))
    );
    assert_eq!(
        leader.transfer_leadership(None).await,
        Err(TransferError::NoTarget)
    );
    cluster.add_voter(3).await;
    // Concurrent changes are queued and applied one at a time.
    let (fourth, fifth) = tokio::join!(leader.change_members(add(4)), leader.change_members(add(5)));
    assert!(fourth.is_ok() && fifth.is_ok(), "{fourth:?} {fifth:?}");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_before_its_removal() {
    let mut cluster = TestCluster::new("hand-over").await;
    cluster.add_voter(2).await;
    cluster.add_voter(3).await;
    assert_eq!(cluster.rafts[&1].transfer_leadership(Some(2)).await, Ok(2));
    wait(cluster.rafts[&2].status(), crate::RaftStatus::is_leader).await;
    let refused = cluster.rafts[&1].transfer_leadership(None).await;
    assert_eq!(refused, Err(TransferError::NotLeader { leader: Some(2) }));

    let own = cluster.rafts[&2]
        .change_members(MemberChange::Remove { id: 2 })
        .await;
    let Err(MemberChangeError::Rejected(ChangeRejected::NotLeader { leader: Some(next) })) = own else {
        panic!("{own:?}");
    };
    wait(cluster.rafts[&next].status(), crate::RaftStatus::is_leader).await;
    let members = cluster.rafts[&next]
        .change_members(MemberChange::Remove { id: 2 })
        .await
        .expect("member should be removed");
    assert_eq!(members.voters(), BTreeSet::from([1, 3]));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_on_shutdown() {
    let mut cluster = TestCluster::new("farewell").await;
    cluster.add_voter(2).await;
    cluster.add_voter(3).await;
    let term = cluster.rafts[&1].status().borrow().term;
    cluster.rafts[&1].shutdown().await;
    assert_eq!(cluster.rafts[&1].status().borrow().role, RaftRole::Stopped);
    assert!(matches!(
        cluster.rafts[&1].propose(put(9)).await,
        Err(ProposeError::ReadOnly(_))
    ));
    cluster.transport.disconnect(1);
    let known = wait(cluster.rafts[&2].status(), |state| {
        state.leader.is_some_and(|leader| leader != 1)
    })
    .await;
    assert_eq!(
        known.term,
        term + 1,
        "the transfer should take exactly one election"
    );
    let next = known.leader.expect("the leader should be known");
    wait(cluster.rafts[&next].status(), crate::RaftStatus::is_leader).await;
    cluster.rafts[&next]
        .propose(put(10))
        .await
        .expect("transaction should commit");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_keeps_data_and_lets_new_managers_join() {
    let mut cluster = TestCluster::new("forced").await;
    cluster.add_voter(2).await;
    cluster.add_voter(3).await;
    for number in 1..20 {
        cluster.rafts[&1]
            .propose(put(number))
            .await
            .expect("transaction should commit");
    }
    cluster.rafts[&3]
        .read()
        .await
        .expect("the follower should catch up");
    for id in [1, 2, 3] {
        cluster.transport.disconnect(id);
        cluster
            .rafts
            .remove(&id)
            .expect("manager should exist")
            .shutdown()
            .await;
    }

    let alone = cluster.config(3);
    let report = Raft::preview_new_cluster(alone.clone())
        .await
        .expect("preview should succeed");
    assert_eq!(
        report.dropped,
        BTreeMap::from([(1, Some(addr(1))), (2, Some(addr(2)))])
    );
    assert!(has(&report.store, 19) && report.raft_id == 3);
    let (raft, forced) = Raft::force_new_cluster(alone.clone())
        .await
        .expect("forcing a new cluster should succeed");
    assert_eq!(
        (forced.last, forced.store.digest()),
        (report.last, report.store.digest()),
        "the result should match the preview"
    );
    assert!(raft.status().borrow().is_leader());
    assert_eq!(raft.members().borrow().voters(), BTreeSet::from([3]));
    assert_eq!(
        raft.members().borrow().get(3).and_then(|member| member.addr),
        Some(addr(3))
    );
    assert_eq!(raft.store().digest(), forced.store.digest());
    raft.propose(put(20)).await.expect("transaction should commit");
    raft.shutdown().await;

    let raft = Raft::open(alone)
        .await
        .expect("the forced cluster should reopen normally");
    assert!(has(&raft.store(), 20));
    cluster.connect(3, raft.clone());
    let used = raft.change_members(add(2)).await;
    assert_eq!(
        used,
        Err(MemberChangeError::Rejected(ChangeRejected::IdReused { id: 2 }))
    );
    let mut config = cluster.config(4);
    config.voters = vec![3];
    let fourth = Raft::join(config).await.expect("state should be created");
    cluster.connect(4, fourth);
    raft.change_members(add(4))
        .await
        .expect("learner should be added");
    let members = raft
        .change_members(MemberChange::Promote { id: 4 })
        .await
        .expect("learner should be promoted");
    assert_eq!(members.voters(), BTreeSet::from([3, 4]));
    assert!(has(
        &cluster.rafts[&4].read().await.expect("read should succeed"),
        20
    ));
    cluster.end().await;
}

#[tokio::test]
async fn force_new_cluster_rejects_manager_that_never_joined() {
    let cluster = TestCluster::new("empty").await;
    let raft = Raft::join(cluster.config(2))
        .await
        .expect("state should be created");
    raft.shutdown().await;
    let refused = Raft::preview_new_cluster(cluster.config(2))
        .await
        .expect_err("a manager that never joined should be rejected");
    assert!(refused.to_string().contains("never joined"), "{refused}");
    cluster.end().await;
}
