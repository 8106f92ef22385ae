//! Tests that a corrupt state file is rejected, and that the cluster can recover from the loss of that file.

use std::fs;
use std::path::Path;

use crate::disk::{DiskError, HEADER_BYTES, RedbDisk};
use crate::members::MemberChange;
use crate::testing::{has, put};
use crate::{OpenError, Raft, RaftConfig};

use super::membership::{TestCluster, add, wait};

/// Flips a bit in the state file, trying offsets until opening the file reports corruption.
fn corrupt(path: &Path) {
    let bytes = fs::read(path).expect("read should succeed");
    for at in (HEADER_BYTES + 4_096..bytes.len()).step_by(1_024) {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x10;
        fs::write(path, &damaged).expect("write should succeed");
        if matches!(RedbDisk::open(path), Err(DiskError::Corrupt { .. })) {
            return;
        }
    }
    panic!("no bit flip in the {}-byte file was detected", bytes.len());
}

async fn assert_refused(config: RaftConfig) {
    let path = config.path.clone();
    let before = fs::read(&path).expect("read should succeed");
    let refused = Raft::open(config)
        .await
        .err()
        .expect("a corrupt file should be rejected");
    assert!(
        matches!(refused, OpenError::Disk(DiskError::Corrupt { .. })),
        "{refused}"
    );
    assert!(
        refused
            .to_string()
            .contains(path.to_str().expect("path should be UTF-8")),
        "{refused}"
    );
    assert!(
        fs::read(&path).expect("read should succeed") == before,
        "the corrupt file should not be modified"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_with_corrupt_state_file_rejoins_with_new_raft_id() {
    let mut cluster = TestCluster::new("damaged-one").await;
    cluster.add_voter(2).await;
    cluster.add_voter(3).await;
    for number in 1..40 {
        cluster.rafts[&1]
            .propose(put(number))
            .await
            .expect("transaction should commit");
    }
    cluster.stop(2).await;
    corrupt(&cluster.config(2).path);
    assert_refused(cluster.config(2)).await;

    let leader = cluster.leader().await;
    leader
        .propose(put(40))
        .await
        .expect("the remaining managers should commit");
    leader
        .change_members(MemberChange::Remove { id: 2 })
        .await
        .expect("member should be removed");
    fs::remove_file(cluster.config(2).path).expect("state file should be removed");
    let raft = Raft::join(cluster.config(4))
        .await
        .expect("state should be created");
    cluster.connect(4, raft.clone());
    let leader = cluster.leader().await;
    leader
        .change_members(add(4))
        .await
        .expect("learner should be added");
    leader
        .change_members(MemberChange::Promote { id: 4 })
        .await
        .expect("learner should be promoted");
    let store = raft.read().await.expect("read should succeed");
    assert!(
        (1..=40).all(|number| has(&store, number)),
        "the rejoined manager should have every write"
    );
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_intact_manager_restores_data_by_forcing_new_cluster() {
    let mut cluster = TestCluster::new("damaged-two").await;
    cluster.add_voter(2).await;
    cluster.add_voter(3).await;
    for number in 1..40 {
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
        cluster.stop(id).await;
    }
    for id in [1, 2] {
        corrupt(&cluster.config(id).path);
        assert_refused(cluster.config(id)).await;
    }
    let (raft, _) = Raft::force_new_cluster(cluster.config(3))
        .await
        .expect("forcing a new cluster should succeed");
    cluster.connect(3, raft.clone());
    assert!(
        (1..40).all(|number| has(&raft.store(), number)),
        "the recovered store should have every write"
    );
    fs::remove_file(cluster.config(1).path).expect("state file should be removed");
    let mut config = cluster.config(4);
    config.voters = vec![3];
    let fourth = Raft::join(config).await.expect("state should be created");
    cluster.connect(4, fourth.clone());
    raft.change_members(add(4))
        .await
        .expect("learner should be added");
    raft.change_members(MemberChange::Promote { id: 4 })
        .await
        .expect("learner should be promoted");
    wait(fourth.members(), |members| members.voters().len() == 2).await;
    assert!(has(&fourth.read().await.expect("read should succeed"), 39));
    cluster.end().await;
}
