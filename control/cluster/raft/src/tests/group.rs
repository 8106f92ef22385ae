//! Replicas that talk over a queue.

use raft::StateRole;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, Message, MessageType,
};

use crate::disk::{Disk as _, PersistentState, SyncFault};
use crate::proposal::{self, ProposalDecodeError, ProposalId};
use crate::raft_node::{Input, StepError};
use crate::replica::{CompactionPolicy, FlushError, Outcome, ReplicaConfig, ReplicaError};
use crate::testing::{Group, first_disk, has, put};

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
fn a_voter_that_is_alone_leads_at_once() {
    let mut group = Group::new(&[1], ReplicaConfig::default());
    assert!(group.member(1).replica().leads());
    group.commit(1, &put(7));
    assert!(has(group.member(1).replica().store(), 7));
}

#[test]
fn three_voters_elect_one_and_agree() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let leader = group.elect();
    (0..50).for_each(|number| group.commit(leader, &put(number)));
    group.tick(4);
    group.assert_equal();
    assert_eq!(group.member(leader).replica().store().nodes().count(), 50);
}

#[test]
fn the_log_is_bounded_in_bytes_however_many_entries_may_be_kept() {
    let mut config = ReplicaConfig::default();
    config.compaction.max_log_bytes = 16 << 10;
    let mut group = Group::new(&[1], config);
    let mut snapshots = std::collections::BTreeSet::new();
    for number in 0..400 {
        group.commit(1, &put(number));
        let node = group.member(1).replica().node();
        let limit = node.snapshot_bytes().max(config.compaction.max_log_bytes);
        assert!(node.log_bytes() <= limit, "{} bytes after {number} entries", node.log_bytes());
        snapshots.insert(node.snapshot_position().index);
    }
    assert!(
        (2..10).contains(&snapshots.len()),
        "a large store is not written again and again: {snapshots:?}"
    );
}

#[test]
fn one_seed_makes_one_history() {
    let run = |seed| {
        let mut group = Group::new(&[1, 2, 3], ReplicaConfig { seed, ..ReplicaConfig::default() });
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
fn a_conflict_is_the_proposers_to_know() {
    let mut group = Group::new(&[1], ReplicaConfig::default());
    group.commit(1, &put(7));
    let again = group.propose(1, &put(7)).expect("the leader takes it");
    group.deliver();
    assert!(matches!(group.outcome(1, again), Some(Outcome::Conflict(_))));
}

#[test]
fn proposals_are_the_leaders() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let leader = group.elect();
    let follower = leader % 3 + 1;
    assert_eq!(group.propose(follower, &put(1)), Err(StepError::NotLeader));
}

#[test]
fn what_another_leader_replaced_is_lost_and_says_so() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let old = group.elect();
    group.isolated.insert(old);
    let lost = group.propose(old, &put(1)).expect("it still believes that it leads");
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
fn a_leader_that_was_frozen_answers_no_read_with_what_it_had() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let old = group.elect();
    group.commit(old, &put(1));
    // Frozen: no tick reaches it, so by its own count its lease still holds.
    group.isolated.insert(old);
    for _ in 0..60 {
        for (id, member) in &mut group.members {
            if *id != old {
                member.driver.replica_mut().step(Input::Tick).expect("ticks are taken");
            }
        }
        group.deliver();
    }
    let new = *group.members.iter().find(|(id, m)| **id != old && m.replica().leads()).expect("a leader").0;
    group.commit(new, &put(2));
    assert_eq!(group.role(old), StateRole::Leader);
    let read = group.member(old).driver.replica_mut().read().expect("begun");
    group.deliver();
    assert!(!group.member(old).seen.reads.contains(&read));
    group.isolated.clear();
    group.tick(30);
    let read = group.member(old).driver.replica_mut().read().expect("begun");
    group.deliver();
    assert!(group.member(old).seen.reads.contains(&read));
    assert!(has(group.member(old).replica().store(), 2));
}

#[test]
fn nothing_is_told_before_it_is_durable() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let leader = group.elect();
    let follower = leader % 3 + 1;
    group.member(follower).disk.limit_appends(Some(0));
    let proposed = group.propose(leader, &put(1)).expect("the leader takes it");
    let member = group.member(leader);
    member.flush().expect("a sound disk");
    let messages = std::mem::take(&mut member.seen.messages);
    let append = messages.into_iter().find(|message| message.to == follower).expect("an append");
    let member = group.member(follower);
    member.driver.replica_mut().step(Input::Message(Box::new(append))).expect("taken");
    assert!(matches!(member.flush(), Err(FlushError::Disk(error)) if error.is_full()));
    assert!(member.seen.messages.is_empty(), "it acknowledged what it does not have");
    assert_eq!(member.driver.replica_mut().step(Input::Tick), Err(StepError::AwaitsAdvance));
    member.disk.limit_appends(None);
    member.flush().expect("there is space again");
    assert_eq!(member.seen.messages.len(), 1);
    group.deliver();
    assert!(matches!(group.outcome(leader, proposed), Some(Outcome::Committed(_))));
}

#[test]
fn a_crash_forgets_nothing_that_was_acknowledged_unless_the_disk_lies() {
    for lie in [None, Some(SyncFault::Ignored)] {
        let mut group = Group::new(&[1], ReplicaConfig::default());
        if let Some(lie) = lie {
            group.member(1).disk.inject(lie);
        }
        group.commit(1, &put(5));
        group.restart(1);
        assert_eq!(has(group.member(1).replica().store(), 5), lie.is_none());
    }
}

#[test]
fn a_restart_replays_to_the_same_digest_across_snapshots() {
    let mut group = Group::new(&[1], small_logs());
    for number in 0..73 {
        group.commit(1, &put(number));
    }
    let before = group.member(1).replica().store().digest();
    let PersistentState { snapshot, entries, compacted: truncated, .. } = group.member(1).disk.crash();
    assert!(snapshot.get_metadata().index >= 60, "{}", snapshot.get_metadata().index);
    assert!(entries.len() <= 25 && truncated.index + 5 == snapshot.get_metadata().index);
    group.restart(1);
    assert_eq!(group.member(1).replica().store().digest(), before);
    assert!(group.member(1).replica().leads());
}

#[test]
fn a_follower_far_behind_catches_up_by_snapshot_even_when_the_first_is_lost() {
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
    assert!(group.member(behind).seen.applied.iter().any(|(_, replaced)| *replaced));
    group.assert_equal();
    group.restart(behind);
    group.tick(30);
    group.assert_equal();
}

fn change(kind: ConfChangeType, nodes: &[u64]) -> ConfChangeV2 {
    let mut change = ConfChangeV2::default();
    change.set_transition(ConfChangeTransition::Implicit);
    for node in nodes {
        let mut single = ConfChangeSingle { node_id: *node, ..ConfChangeSingle::default() };
        single.set_change_type(kind);
        change.mut_changes().push(single);
    }
    change
}

#[test]
fn members_come_and_go_and_the_joint_configuration_is_left() {
    let mut group = Group::new(&[1], small_logs());
    (0..30).for_each(|number| group.commit(1, &put(number)));
    // A joiner begins with the configuration that there is, and hears the rest.
    for id in [2, 3] {
        group.start(PersistentState { raft_id: id, ..first_disk(1, &[1]) });
    }
    let added = Input::Change(change(ConfChangeType::AddNode, &[2, 3]));
    group.member(1).driver.replica_mut().step(added).expect("taken");
    group.deliver();
    group.tick(60);
    for id in [1, 2, 3] {
        let members = group.member(id).replica().conf_state();
        assert_eq!((members.voters.len(), members.voters_outgoing.len()), (3, 0), "at {id}");
    }
    group.assert_equal();
    group.restart(2);
    assert_eq!(group.member(2).replica().conf_state().voters.len(), 3, "kept over a restart");
}

#[test]
fn a_new_leader_leaves_the_joint_configuration_that_it_finds() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let old = group.elect();
    for id in [4, 5] {
        group.start(PersistentState { raft_id: id, ..first_disk(1, &[1, 2, 3]) });
    }
    // Explicit: nobody leaves by itself, as after a leader that died in between.
    let mut enter = change(ConfChangeType::AddNode, &[4, 5]);
    enter.set_transition(ConfChangeTransition::Explicit);
    group.member(old).driver.replica_mut().step(Input::Change(enter)).expect("taken");
    let node = group.member(old);
    node.flush().expect("a sound disk");
    group.deliver();
    group.isolated.insert(old);
    let new = group.elect();
    assert_ne!(new, old);
    group.tick(20);
    assert!(group.member(new).replica().conf_state().voters_outgoing.is_empty());
    group.isolated.clear();
    group.tick(60);
    group.assert_equal();
    assert_eq!(group.member(old).replica().conf_state().voters.len(), 5);
}

#[test]
fn an_entry_of_a_newer_meshd_stops_the_node_with_its_version() {
    let mut group = Group::new(&[1], ReplicaConfig::default());
    let mut entry = proposal::encode(ProposalId(1), &put(1)).expect("encodes");
    entry[0] = 9;
    group.member(1).driver.replica_mut().propose(ProposalId(1), entry).expect("taken");
    let stopped = group.member(1).flush();
    let Err(FlushError::Replica(ReplicaError::Entry { source, .. })) = stopped else {
        panic!("{stopped:?}");
    };
    assert_eq!(source, ProposalDecodeError::UnknownVersion { found: 9 });
}

#[test]
fn messages_that_belong_elsewhere_are_refused() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let mut message = Message { from: 2, to: 3, ..Default::default() };
    message.set_msg_type(MessageType::MsgHeartbeat);
    for (from, to, kind) in [
        (2, 3, MessageType::MsgHeartbeat),
        (1, 1, MessageType::MsgHeartbeat),
        (2, 1, MessageType::MsgPropose),
        (2, 1, MessageType::MsgHup),
    ] {
        (message.from, message.to) = (from, to);
        message.set_msg_type(kind);
        let taken = group.member(1).driver.replica_mut().step(Input::Message(Box::new(message.clone())));
        assert_eq!(taken, Err(StepError::Misdelivered { kind, from, to }));
    }
}

/// As when machines are set back to an earlier snapshot, however near they are to each other: only the others know what was
/// acknowledged since.
#[test]
fn old_logs_do_not_elect_one_of_themselves() {
    for (seed, is_far) in (0..20).flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut group = Group::new(&[1, 2, 3], ReplicaConfig { seed, ..ReplicaConfig::default() });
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
        // The third was stopped as a daemon is.
        let member = group.member(leader);
        let last = member.replica().shutdown_write();
        member.disk.append(&last).and_then(|()| member.disk.sync()).expect("a sound disk");
        group.restart(leader);
        let next = group.elect();
        assert!(has(group.members[&next].replica().store(), 2), "seed {seed}: {next} leads, not {leader}");
    }
}

/// Whoever hears nothing may be elected by others that know as little.
#[test]
fn a_voter_refuses_an_old_log_and_says_how_far_it_is_committed() {
    let mut group = Group::new(&[1, 2, 3], ReplicaConfig::default());
    let old = group.elect();
    (0..5).for_each(|number| group.commit(old, &put(number)));
    group.tick(5);
    group.isolated.insert(old);
    // It hears from whom it votes for.
    let leader = group.elect();
    let voter = 6 - old - leader;
    group.isolated.insert(leader);
    group.tick(60);
    let member = group.member(voter);
    let term = member.replica().status().term + 1;
    let mut request = Message { from: old, to: voter, term, index: 1, log_term: 1, ..Message::default() };
    request.set_msg_type(MessageType::MsgRequestPreVote);
    member.driver.replica_mut().step(Input::Message(Box::new(request))).expect("taken");
    member.flush().expect("a sound disk");
    let answers = std::mem::take(&mut member.seen.messages);
    let refusal = answers.iter().find(|message| message.to == old).expect("an answer");
    assert!(refusal.reject && refusal.commit > 5, "{refusal:?}");
}

/// Nobody who could tell was there when old logs elected one of themselves. Raft alone would count what the third has as a copy
/// of the leader's log.
#[test]
fn who_has_committed_more_does_not_follow_an_old_log() {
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
        assert!(group.refused.iter().any(|error| matches!(error, StepError::OtherHistory { .. })));
        assert_eq!(group.member(leader).replica().node().acknowledged()[&third], 0);
        let store = group.member(third).replica().store();
        assert!(has(store, ahead) && !has(store, 1_001), "it keeps what it has");
    }
}
