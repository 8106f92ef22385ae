//! Tests for elections, replication and snapshots, using replicas on a simulated network.

use mesh_core::command::init_cluster;
use mesh_core::store::Store;
use mesh_core::testing::{Seeded, init_request};
use mesh_model::spec::RaftTicks;
use mesh_model::time::Timestamp;
use raft::StateRole;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, Message, MessageType,
};

use crate::disk::{Disk as _, PersistentState, SyncFault};
use crate::proposal::{self, ProposalDecodeError, ProposalId};
use crate::raft_node::{Input, StepError};
use crate::replica::{CompactionPolicy, FlushError, Outcome, ReplicaConfig, ReplicaError};
use crate::testing::{Group, has, initial_test_state, put};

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

#[test]
fn sole_voter_becomes_leader_immediately() {
    let mut group = Group::new(&[1], ReplicaConfig::default());
    assert!(group.member(1).replica().is_leader());
    group.commit(1, &put(7));
    assert!(has(group.member(1).replica().store(), 7));
}

#[test]
fn three_voters_elect_leader_and_converge() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let leader = group.elect();
    (0..50).for_each(|number| group.commit(leader, &put(number)));
    group.tick(4);
    group.assert_equal();
    assert_eq!(group.member(leader).replica().store().nodes().count(), 50);
}

/// Creates a group of three voters and commits `ticks` as the cluster's Raft timing. Returns the group and its leader's
/// Raft ID.
fn group_with(ticks: RaftTicks) -> (Group, u64) {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let leader = group.elect();
    let mut request = init_request();
    request.spec.raft_ticks = ticks;
    let init = init_cluster(&Store::default(), request, Timestamp(1), &mut Seeded(1));
    group.commit(leader, &init.expect("the cluster should initialize"));
    group.tick(4);
    (group, leader)
}

#[test]
fn election_tick_setting_lengthens_election_timeout() {
    let (mut group, leader) = group_with(RaftTicks {
        election: 50,
        heartbeat: 1,
    });
    let has_successor = |group: &Group| (1..=3).any(|id| id != leader && group.role(id) == StateRole::Leader);
    group.isolated.insert(leader);
    group.tick(40);
    assert!(!has_successor(&group));
    group.tick(160);
    assert!(has_successor(&group));
}

#[test]
fn heartbeat_tick_setting_determines_heartbeat_interval() {
    for (heartbeat, expected) in [(1, 50..=55), (5, 10..=15), (10, 5..=5)] {
        let (mut group, leader) = group_with(RaftTicks {
            election: 100,
            heartbeat,
        });
        let member = group.member(leader);
        for _ in 0..100 {
            member
                .driver
                .replica_mut()
                .step(Input::Tick)
                .expect("tick should be accepted");
            member.flush().expect("disk should be healthy");
        }
        let is_counted =
            |sent: &&Message| sent.get_msg_type() == MessageType::MsgHeartbeat && sent.to == leader % 3 + 1;
        let sent = member.seen.messages.iter().filter(is_counted).count();
        assert!(
            expected.contains(&sent),
            "{sent} heartbeats with a setting of {heartbeat}"
        );
    }
}

#[test]
fn log_is_compacted_when_it_exceeds_byte_limit() {
    let mut config = ReplicaConfig::default();
    config.compaction.max_log_bytes = 16 << 10;
    let mut group = Group::new(&[1], config);
    let mut snapshots = std::collections::BTreeSet::new();
    for number in 0..400 {
        group.commit(1, &put(number));
        let node = group.member(1).replica().node();
        let limit = node.snapshot_bytes().max(config.compaction.max_log_bytes);
        assert!(
            node.log_bytes() <= limit,
            "{} bytes after {number} entries",
            node.log_bytes()
        );
        snapshots.insert(node.snapshot_position().index);
    }
    assert!(
        (2..10).contains(&snapshots.len()),
        "snapshots should become less frequent as the store grows: {snapshots:?}"
    );
}

#[test]
fn same_seed_reproduces_message_trace() {
    let run = |seed| {
        let mut group = Group::new(
            &[1, 2, 3],
            ReplicaConfig {
                seed,
                ..ReplicaConfig::default()
            },
        );
        let leader = group.elect();
        group.commit(leader, &put(1));
        group.isolated.insert(leader);
        let next = group.elect();
        group.isolated.clear();
        group.commit(next, &put(2));
        group.tick(40);
        group.trace
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

#[test]
fn transaction_conflict_is_reported_to_proposer() {
    let mut group = Group::new(&[1], ReplicaConfig::default());
    group.commit(1, &put(7));
    let again = group
        .propose(1, &put(7))
        .expect("the leader should accept the proposal");
    group.deliver();
    assert!(matches!(group.outcome(1, again), Some(Outcome::Conflict(_))));
}

#[test]
fn follower_rejects_proposals() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let leader = group.elect();
    let follower = leader % 3 + 1;
    assert_eq!(group.propose(follower, &put(1)), Err(StepError::NotLeader));
}

#[test]
fn proposal_is_not_applied_if_new_leader_overwrites_its_log_entry() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let old = group.elect();
    group.isolated.insert(old);
    let lost = group
        .propose(old, &put(1))
        .expect("the isolated leader should still accept proposals");
    let new = group.elect();
    group.commit(new, &put(2));
    assert_eq!(group.outcome(old, lost), None);
    group.isolated.clear();
    group.tick(30);
    assert_eq!(group.outcome(old, lost), Some(Outcome::Overwritten));
    group.assert_equal();
    assert!(!has(group.member(old).replica().store(), 1));
}

#[test]
fn suspended_leader_serves_no_stale_read() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let old = group.elect();
    group.commit(old, &put(1));
    // Simulate a suspended leader, which gets no messages and no clock ticks. A leader that relied on a tick-based
    // lease would not notice that it was replaced, and would serve stale reads.
    group.isolated.insert(old);
    for _ in 0..60 {
        for (id, member) in &mut group.members {
            if *id != old {
                member
                    .driver
                    .replica_mut()
                    .step(Input::Tick)
                    .expect("tick should be accepted");
            }
        }
        group.deliver();
    }
    let new = *group
        .members
        .iter()
        .find(|(id, m)| **id != old && m.replica().is_leader())
        .expect("a leader should be elected")
        .0;
    group.commit(new, &put(2));
    assert_eq!(group.role(old), StateRole::Leader);
    let read = group
        .member(old)
        .driver
        .replica_mut()
        .read()
        .expect("read should start");
    group.deliver();
    assert!(!group.member(old).seen.reads.contains(&read));
    group.isolated.clear();
    group.tick(30);
    let read = group
        .member(old)
        .driver
        .replica_mut()
        .read()
        .expect("read should start");
    group.deliver();
    assert!(group.member(old).seen.reads.contains(&read));
    assert!(has(group.member(old).replica().store(), 2));
}

#[test]
fn follower_acknowledges_only_durable_entries() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let leader = group.elect();
    let follower = leader % 3 + 1;
    group.member(follower).disk.limit_appends(Some(0));
    let proposed = group
        .propose(leader, &put(1))
        .expect("the leader should accept the proposal");
    let member = group.member(leader);
    member.flush().expect("disk should be healthy");
    let messages = std::mem::take(&mut member.seen.messages);
    let append = messages
        .into_iter()
        .find(|message| message.to == follower)
        .expect("the leader should send an append message");
    let member = group.member(follower);
    member
        .driver
        .replica_mut()
        .step(Input::Message(Box::new(append)))
        .expect("input should be accepted");
    assert!(matches!(member.flush(), Err(FlushError::Disk(error)) if error.is_full()));
    assert!(
        member.seen.messages.is_empty(),
        "the follower acknowledged an entry that it has not persisted"
    );
    assert_eq!(
        member.driver.replica_mut().step(Input::Tick),
        Err(StepError::AwaitsAdvance)
    );
    member.disk.limit_appends(None);
    member
        .flush()
        .expect("disk should be writable once space is available");
    assert_eq!(member.seen.messages.len(), 1);
    group.deliver();
    assert!(matches!(
        group.outcome(leader, proposed),
        Some(Outcome::Committed(_))
    ));
}

#[test]
fn committed_entry_survives_crash_unless_disk_ignores_fsync() {
    for fault in [None, Some(SyncFault::Ignored)] {
        let mut group = Group::new(&[1], ReplicaConfig::default());
        if let Some(fault) = fault {
            group.member(1).disk.inject(fault);
        }
        group.commit(1, &put(5));
        group.restart(1);
        assert_eq!(has(group.member(1).replica().store(), 5), fault.is_none());
    }
}

#[test]
fn store_is_restored_from_snapshot_and_log_after_restart() {
    let mut group = Group::new(&[1], small_logs());
    for number in 0..73 {
        group.commit(1, &put(number));
    }
    let before = group.member(1).replica().store().digest();
    let PersistentState {
        snapshot,
        entries,
        compacted: truncated,
        ..
    } = group.member(1).disk.crash();
    assert!(
        snapshot.get_metadata().index >= 60,
        "{}",
        snapshot.get_metadata().index
    );
    assert!(entries.len() <= 25 && truncated.index + 5 == snapshot.get_metadata().index);
    group.restart(1);
    assert_eq!(group.member(1).replica().store().digest(), before);
    assert!(group.member(1).replica().is_leader());
}

#[test]
fn lagging_follower_catches_up_after_snapshot_message_is_lost() {
    let mut group = Group::new(&[1, 2, 3], small_logs());
    let leader = group.elect();
    let behind = leader % 3 + 1;
    group.isolated.insert(behind);
    (0..60).for_each(|number| group.commit(leader, &put(number)));
    group.isolated.clear();
    group.lost.push(MessageType::MsgSnapshot);
    group.tick(5);
    assert!(!has(group.member(behind).replica().store(), 59));
    group.lost.clear();
    group.tick(60);
    assert!(
        group
            .member(behind)
            .seen
            .applied
            .iter()
            .any(|(_, replaced)| *replaced)
    );
    group.assert_equal();
    group.restart(behind);
    group.tick(30);
    group.assert_equal();
}

fn change(kind: ConfChangeType, nodes: &[u64]) -> ConfChangeV2 {
    let mut change = ConfChangeV2::default();
    change.set_transition(ConfChangeTransition::Implicit);
    for node in nodes {
        let mut single = ConfChangeSingle {
            node_id: *node,
            ..ConfChangeSingle::default()
        };
        single.set_change_type(kind);
        change.mut_changes().push(single);
    }
    change
}

#[test]
fn group_leaves_joint_consensus_after_voters_are_added() {
    let mut group = Group::new(&[1], small_logs());
    (0..30).for_each(|number| group.commit(1, &put(number)));
    // Start two new members that know only the current list of voters. They will receive the log and the store from the
    // leader.
    for id in [2, 3] {
        group.start(PersistentState {
            raft_id: id,
            ..initial_test_state(1, &[1])
        });
    }
    let added = Input::Change(change(ConfChangeType::AddNode, &[2, 3]));
    group
        .member(1)
        .driver
        .replica_mut()
        .step(added)
        .expect("input should be accepted");
    group.deliver();
    group.tick(60);
    for id in [1, 2, 3] {
        let members = group.member(id).replica().conf_state();
        assert_eq!(
            (members.voters.len(), members.voters_outgoing.len()),
            (3, 0),
            "at {id}"
        );
    }
    group.assert_equal();
    group.restart(2);
    assert_eq!(
        group.member(2).replica().conf_state().voters.len(),
        3,
        "the configuration should survive a restart"
    );
}

#[test]
fn new_leader_finishes_interrupted_membership_change() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let old = group.elect();
    for id in [4, 5] {
        group.start(PersistentState {
            raft_id: id,
            ..initial_test_state(1, &[1, 2, 3])
        });
    }
    // Add two voters. During the change, Raft uses a joint configuration that contains both the old and the new voters.
    // With `ConfChangeTransition::Explicit`, Raft keeps that configuration until `RaftNode::leave_joint` proposes
    // leaving it.
    let mut enter = change(ConfChangeType::AddNode, &[4, 5]);
    enter.set_transition(ConfChangeTransition::Explicit);
    group
        .member(old)
        .driver
        .replica_mut()
        .step(Input::Change(enter))
        .expect("input should be accepted");
    while !group.member(old).replica().members().is_joint() {
        group.deliver_some(1);
    }
    // The leader has now proposed to leave the joint configuration. Isolate the leader before any other member receives
    // that proposal.
    group.isolated.insert(old);
    let leave_index = group.member(old).replica().node().last_index();
    let holders = group
        .members
        .values()
        .filter(|member| member.replica().node().last_index() == leave_index);
    assert_eq!(holders.count(), 1);
    let new = group.elect();
    assert_ne!(new, old);
    group.tick(20);
    assert!(
        group
            .member(new)
            .replica()
            .conf_state()
            .voters_outgoing
            .is_empty()
    );
    group.isolated.clear();
    group.tick(60);
    group.assert_equal();
    assert_eq!(group.member(old).replica().conf_state().voters.len(), 5);
}

#[test]
fn raft_replica_fails_if_log_entry_has_unknown_format_version() {
    let mut group = Group::new(&[1], ReplicaConfig::default());
    let mut entry = proposal::encode(ProposalId(1), &put(1), u16::MAX).expect("encoding should succeed");
    entry[0] = 9;
    group
        .member(1)
        .driver
        .replica_mut()
        .propose(ProposalId(1), entry)
        .expect("input should be accepted");
    let stopped = group.member(1).flush();
    let Err(FlushError::Replica(ReplicaError::Entry { source, .. })) = stopped else {
        panic!("{stopped:?}");
    };
    assert_eq!(source, ProposalDecodeError::UnknownVersion { found: 9 });
}

#[test]
fn replica_rejects_misaddressed_messages_and_internal_message_types() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let mut message = Message {
        from: 2,
        to: 3,
        ..Default::default()
    };
    message.set_msg_type(MessageType::MsgHeartbeat);
    for (from, to, kind) in [
        (2, 3, MessageType::MsgHeartbeat),
        (1, 1, MessageType::MsgHeartbeat),
        (2, 1, MessageType::MsgPropose),
        (2, 1, MessageType::MsgHup),
    ] {
        (message.from, message.to) = (from, to);
        message.set_msg_type(kind);
        let taken = group
            .member(1)
            .driver
            .replica_mut()
            .step(Input::Message(Box::new(message.clone())));
        assert_eq!(taken, Err(StepError::Misdelivered { kind, from, to }));
    }
}

/// Restores two of three voters from older copies of their state, as a VM snapshot rollback would. Neither may become
/// leader, even if they exchange votes before the up-to-date voter responds.
#[test]
fn voters_with_stale_logs_cannot_win_election() {
    for (seed, is_far) in (0..20).flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut group = Group::new(
            &[1, 2, 3],
            ReplicaConfig {
                seed,
                ..ReplicaConfig::default()
            },
        );
        let leader = group.elect();
        group.commit(leader, &put(1));
        group.tick(5);
        let others = [1, 2, 3].into_iter().filter(|id| *id != leader);
        let old: Vec<_> = others.map(|id| group.member(id).disk.crash()).collect();
        group.commit(leader, &put(2));
        group.tick(5);
        group.far.extend(is_far.then_some(leader));
        for saved in old {
            group.start(saved);
        }
        // The other two voters now have stale logs, so only the leader has the latest write. Restart the leader with a
        // clean shutdown, so that it persists its commit index.
        let member = group.member(leader);
        let last = member.replica().shutdown_write();
        member
            .disk
            .append(&last)
            .and_then(|()| member.disk.sync())
            .expect("disk should be healthy");
        group.restart(leader);
        let next = group.elect();
        assert!(
            has(group.members[&next].replica().store(), 2),
            "seed {seed}: {next} leads, not {leader}"
        );
    }
}

/// A voter that rejects a pre-vote must include its commit index in the response. Otherwise a candidate whose log lacks
/// committed entries could be elected by other voters that lack them too.
#[test]
fn pre_vote_rejection_carries_commit_index() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let old = group.elect();
    (0..5).for_each(|number| group.commit(old, &put(number)));
    group.tick(5);
    group.isolated.insert(old);
    // Elect a new leader while the old leader is isolated. `voter` is the third node, which is neither the old nor the
    // new leader. The test sends it a pre-vote request below.
    let leader = group.elect();
    let voter = 6 - old - leader;
    group.isolated.insert(leader);
    group.tick(60);
    let member = group.member(voter);
    let term = member.replica().status().term + 1;
    let mut request = Message {
        from: old,
        to: voter,
        term,
        index: 1,
        log_term: 1,
        ..Message::default()
    };
    request.set_msg_type(MessageType::MsgRequestPreVote);
    member
        .driver
        .replica_mut()
        .step(Input::Message(Box::new(request)))
        .expect("input should be accepted");
    member.flush().expect("disk should be healthy");
    let responses = std::mem::take(&mut member.seen.messages);
    let refusal = responses
        .iter()
        .find(|message| message.to == old)
        .expect("the voter should respond");
    assert!(refusal.reject && refusal.commit > 5, "{refusal:?}");
}

/// Two voters are restored from older copies and elect a leader while the up-to-date voter is partitioned. When the
/// partition heals, the up-to-date voter must detect that its committed entries differ from the new leader's log. Plain
/// Raft would assume that they match.
#[test]
fn follower_rejects_leader_with_divergent_log() {
    for (config, ahead, written) in [(ReplicaConfig::default(), 1, 1), (small_logs(), 60, 40)] {
        let mut group = Group::new(&[1, 2, 3], config);
        let third = group.elect();
        group.commit(third, &put(0));
        group.tick(5);
        let others = [1, 2, 3].into_iter().filter(|id| *id != third);
        let old: Vec<_> = others.map(|id| group.member(id).disk.crash()).collect();
        (1..=ahead).for_each(|number| group.commit(third, &put(number)));
        group.tick(5);
        group.isolated.insert(third);
        for saved in old {
            group.start(saved);
        }
        let leader = group.elect();
        (1..=written).for_each(|number| group.commit(leader, &put(1_000 + number)));
        group.isolated.clear();
        group.tick(60);
        assert!(
            group
                .refused
                .iter()
                .any(|error| matches!(error, StepError::DivergentLog { .. }))
        );
        assert_eq!(group.member(leader).replica().node().acknowledged()[&third], 0);
        let store = group.member(third).replica().store();
        assert!(
            has(store, ahead) && !has(store, 1_001),
            "the up-to-date voter should keep its own committed entries"
        );
    }
}
