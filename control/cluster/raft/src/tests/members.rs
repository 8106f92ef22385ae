//! Tests for membership changes, using replicas on a simulated network.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::members::{ChangeOutcome, ChangeRejected, MemberChange, MemberKind};
use crate::raft_node::Input;
use crate::replica::{CompactionPolicy, ReplicaConfig, joiner_state};
use crate::testing::{Group, has, put};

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

fn add(id: u64) -> MemberChange {
    MemberChange::AddLearner { id, addr: addr(id) }
}

fn small_logs() -> ReplicaConfig {
    ReplicaConfig {
        compaction: CompactionPolicy {
            snapshot_interval: 20,
            entries_kept: 5,
            ..CompactionPolicy::default()
        },
        ..ReplicaConfig::default()
    }
}

/// Starts a replica with the Raft ID `id` that the leader has not yet added to the group.
fn start_joiner(group: &mut Group, id: u64) {
    let voters: Vec<u64> = group.members.keys().copied().collect();
    group.start(joiner_state(id, &voters, &BTreeMap::new()));
}

fn add_voter(group: &mut Group, leader: u64, id: u64) {
    start_joiner(group, id);
    group.commit_change(leader, add(id));
    group.tick(30);
    group.commit_change(leader, MemberChange::Promote { id });
}

fn voters(group: &mut Group, at: u64) -> Vec<u64> {
    group
        .member(at)
        .replica()
        .members()
        .voters()
        .into_iter()
        .collect()
}

#[test]
fn member_addresses_replicate_and_survive_restart() {
    let mut group = Group::new(&[1], small_logs());
    (0..30).for_each(|number| group.commit(1, &put(number)));
    add_voter(&mut group, 1, 2);
    add_voter(&mut group, 1, 3);
    group.tick(5);
    group.assert_equal();
    for id in [1, 2, 3] {
        let members = group.member(id).replica().members().clone();
        assert!(!members.is_joint());
        assert_eq!(members.voters().into_iter().collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!(members.get(3).and_then(|member| member.addr), Some(addr(3)));
    }
    (30..60).for_each(|number| group.commit(1, &put(number)));
    let snapshot = group.member(2).disk.crash().snapshot.get_metadata().index;
    assert!(
        snapshot > 40,
        "the snapshot at index {snapshot} should include the membership changes"
    );
    group.restart(2);
    let members = group.member(2).replica().members().clone();
    assert_eq!(members.get(2).and_then(|member| member.addr), Some(addr(2)));
    group.commit_change(1, MemberChange::UpdateAddress { id: 2, addr: addr(9) });
    assert_eq!(
        group
            .member(1)
            .replica()
            .members()
            .get(2)
            .and_then(|member| member.addr),
        Some(addr(9))
    );
    assert_eq!(voters(&mut group, 1), [1, 2, 3]);
}

#[test]
fn lagging_learner_cannot_be_promoted() {
    let mut group = Group::new(&[1], ReplicaConfig::default());
    assert_eq!(
        group.change(1, MemberChange::Promote { id: 2 }, false),
        Err(ChangeRejected::NotMember { id: 2 })
    );
    start_joiner(&mut group, 2);
    group.isolated.insert(2);
    group.commit_change(1, add(2));
    let member = group
        .member(1)
        .replica()
        .members()
        .get(2)
        .expect("member should exist");
    assert_eq!((member.kind, member.addr), (MemberKind::Learner, Some(addr(2))));
    let promote = MemberChange::Promote { id: 2 };
    for force in [false, true] {
        assert_eq!(
            group.change(1, promote, force),
            Err(ChangeRejected::NotCaughtUp { id: 2 })
        );
    }
    group.isolated.clear();
    group.tick(30);
    group.commit_change(1, promote);
    assert_eq!(
        group.change(1, promote, false),
        Err(ChangeRejected::AlreadyVoter { id: 2 })
    );
    assert_eq!(
        group.change(1, add(2), false),
        Err(ChangeRejected::AlreadyMember { id: 2 })
    );
}

#[test]
fn membership_change_is_rejected_on_follower_or_if_earlier_change_is_pending() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let leader = group.elect();
    let follower = leader % 3 + 1;
    let refused = ChangeRejected::NotLeader { leader: Some(leader) };
    assert_eq!(group.change(follower, add(4), false), Err(refused));
    group
        .change(leader, add(4), false)
        .expect("input should be accepted");
    assert_eq!(group.change(leader, add(5), false), Err(ChangeRejected::Pending));
    group.deliver();
    group.commit_change(leader, add(5));
    let own = MemberChange::Remove { id: leader };
    assert_eq!(
        group.change(leader, own, true),
        Err(ChangeRejected::IsLeader { id: leader })
    );
}

#[test]
fn removal_that_would_lose_quorum_is_rejected() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let leader = group.elect();
    let (dead, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    group.isolated.insert(dead);
    group.tick(15);
    let remove = MemberChange::Remove { id: other };
    let refused = ChangeRejected::NoQuorum { voters: 2, active: 1 };
    assert_eq!(group.change(leader, remove, false), Err(refused));
    group.commit_change(leader, MemberChange::Remove { id: dead });
    assert_eq!(voters(&mut group, leader).len(), 2);
    assert_eq!(
        group.change(leader, add(dead), true),
        Err(ChangeRejected::IdReused { id: dead })
    );
    group.isolated.insert(other);
    group.tick(9);
    group.isolated.remove(&other);
    group.tick(5);
    group.commit_change(leader, remove);
    let last = MemberChange::Remove { id: leader };
    assert_eq!(
        group.change(leader, last, true),
        Err(ChangeRejected::LastVoter { id: leader })
    );
}

#[test]
fn new_leader_cannot_remove_members_until_peers_have_had_time_to_respond() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let old = group.elect();
    group.tick(30);
    group.isolated.insert(old);
    let new = group.elect();
    let other = 6 - old - new;
    let remove = MemberChange::Remove { id: other };
    assert_eq!(
        group.change(new, remove, false),
        Err(ChangeRejected::LeaderTooNew),
        "the previous leader may still respond"
    );
    group.tick(10);
    let refused = ChangeRejected::NoQuorum { voters: 2, active: 1 };
    assert_eq!(group.change(new, remove, false), Err(refused));
    group.isolated.clear();
    group.tick(5);
    group.isolated.insert(new);
    let next = group.elect();
    group.isolated.clear();
    group.tick(2);
    let away = 6 - next - new;
    group.commit_change(next, MemberChange::Remove { id: away });
}

#[test]
fn forced_removal_skips_quorum_check() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let leader = group.elect();
    let (dead, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    group.isolated.insert(dead);
    group.tick(15);
    let id = group
        .change(leader, MemberChange::Remove { id: other }, true)
        .expect("a forced change should be accepted");
    group.deliver();
    // Check that the member removal has not completed. Leaving Raft's joint configuration needs an acknowledgement from
    // both remaining voters, and one of them is down.
    assert!(
        !group
            .member(leader)
            .seen
            .changes
            .contains(&(id, ChangeOutcome::Applied))
    );
    group.isolated.clear();
    group.tick(60);
    let next = group.elect();
    assert!(!group.member(next).replica().members().is_joint());
    assert!(!voters(&mut group, next).contains(&other));
}

#[test]
fn former_leader_can_be_removed_after_leadership_transfer() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let old = group.elect();
    group.commit(old, &put(1));
    let target = group
        .member(old)
        .replica()
        .node()
        .transfer_target()
        .expect("an active peer should exist");
    group
        .member(old)
        .driver
        .replica_mut()
        .step(Input::Transfer(target))
        .expect("input should be accepted");
    group.deliver();
    assert!(
        group.member(target).replica().is_leader(),
        "the target should become leader without an election timeout"
    );
    group.commit_change(target, MemberChange::Remove { id: old });
    group.commit(target, &put(2));
    // The old leader has been removed and no longer receives heartbeats. Advance time and check that it does not
    // disrupt the new leader.
    group.tick(100);
    assert!(group.member(target).replica().is_leader());
    assert!(!has(group.member(old).replica().store(), 2) && !voters(&mut group, target).contains(&old));
}

#[test]
fn leader_steps_down_when_removed() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let first = group.elect();
    let second = first % 3 + 1;
    group
        .change(first, MemberChange::Remove { id: second }, false)
        .expect("input should be accepted");
    // Deliver only two messages. The followers then store the log entry that removes member `second`, but do not learn
    // that the entry is committed. Next, make member `second` start an election.
    group.deliver_some(2);
    group
        .member(second)
        .driver
        .replica_mut()
        .step(Input::Campaign)
        .expect("input should be accepted");
    group.isolated.insert(first);
    group.tick(60);
    group.isolated.clear();
    let leader = group.elect();
    group.tick(60);
    let leader = if group.member(leader).replica().is_leader() {
        leader
    } else {
        group.elect()
    };
    assert_ne!(leader, second);
    assert!(!voters(&mut group, leader).contains(&second));
    assert!(!group.member(second).replica().is_leader());
}

/// Asserts that a membership change has finished. The group must have left Raft's joint configuration, agree on its
/// members and be able to commit a write.
fn assert_settled(group: &mut Group, number: u128, case: &str) {
    let leader = group.elect();
    group.tick(40);
    let leader = if group.member(leader).replica().is_leader() {
        leader
    } else {
        group.elect()
    };
    let members = group.member(leader).replica().members().clone();
    assert!(
        !members.is_joint(),
        "{case}: the group is stuck in a joint configuration"
    );
    group.commit(leader, &put(number));
    group.tick(20);
    for id in members.voters() {
        if let Some(member) = group.members.get(&id) {
            assert_eq!(member.replica().members(), &members, "{case}: at {id}");
            assert!(has(member.replica().store(), number), "{case}: {id} is behind");
        }
    }
}

#[test]
fn group_recovers_from_leader_crash_during_membership_change() {
    for (name, promotes) in [("promote", true), ("remove", false)] {
        for crash in 0..30 {
            for stays_away in [false, true] {
                let case = format!("{name}, crash after {crash} messages, away: {stays_away}");
                let settings = ReplicaConfig {
                    seed: crash,
                    ..small_logs()
                };
                let mut group = Group::new(&[1, 2, 3], settings);
                let leader = group.elect();
                start_joiner(&mut group, 4);
                group.commit_change(leader, add(4));
                group.tick(30);
                if !promotes {
                    // The code below removes a voter and then crashes the leader. Promote member 4 to a voter first, so
                    // that the remaining members still have a quorum.
                    group.commit_change(leader, MemberChange::Promote { id: 4 });
                }
                let removed = leader % 3 + 1;
                let change = if promotes {
                    MemberChange::Promote { id: 4 }
                } else {
                    MemberChange::Remove { id: removed }
                };
                group
                    .change(leader, change, false)
                    .expect("input should be accepted");
                group.deliver_some(usize::try_from(crash).expect("value should fit the integer type"));
                let mut dead = group.members.remove(&leader).expect("member should exist");
                if !stays_away {
                    group.start(dead.disk.crash());
                }
                assert_settled(&mut group, 1_000, &case);
                if stays_away {
                    group.start(dead.disk.crash());
                    group.tick(60);
                    assert_settled(&mut group, 1_001, &case);
                }
            }
        }
    }
}
