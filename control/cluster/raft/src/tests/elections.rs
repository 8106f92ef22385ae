//! Tests for elections in which several voters compete.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use crate::raft_node::Input;
use crate::replica::ReplicaConfig;
use crate::testing::{Group, put};

/// Elects a leader among `voters`, and returns the group, the leader and the followers in ascending order.
fn elected_group(voters: &[u64], seed: u64) -> (Group, u64, Vec<u64>) {
    let mut group = Group::new(
        voters,
        ReplicaConfig {
            seed,
            ..ReplicaConfig::default()
        },
    );
    let leader = group.elect();
    group.tick(2);
    (
        group,
        leader,
        voters.iter().copied().filter(|id| *id != leader).collect(),
    )
}

fn step(group: &mut Group, id: u64, input: Input) {
    group
        .member(id)
        .driver
        .replica_mut()
        .step(input)
        .expect("the input should be accepted");
}

/// All members tick at the same time, so members with equal election timeouts start competing elections.
#[test]
fn failover_takes_one_election_round() {
    for voters in [&[1, 2, 3][..], &[1, 2, 3, 4, 5]] {
        let needs_second_round = |seed: &u64| {
            let (mut group, leader, followers) = elected_group(voters, *seed);
            group.isolated.insert(leader);
            let term = group.member(leader).replica().status().term;
            group.tick(2 * group.settings.raft.election_ticks);
            let won = |id| {
                group.role(id) == StateRole::Leader && group.members[&id].replica().status().term == term + 1
            };
            !followers.into_iter().any(won)
        };
        let seeds: Vec<u64> = (0..200).filter(needs_second_round).collect();
        assert!(
            seeds.is_empty(),
            "voters {voters:?} had a split vote with the seeds {seeds:?}"
        );
    }
}

#[test]
fn longer_log_wins_against_higher_raft_id() {
    let (mut group, leader, followers) = elected_group(&[1, 2, 3], 0);
    group.isolated = [followers[1]].into();
    group.commit(leader, &put(1));
    group.isolated = [leader].into();
    for id in &followers {
        step(&mut group, *id, Input::Campaign);
    }
    group.deliver();
    assert_eq!(group.role(followers[0]), StateRole::Leader);
}

/// Starts a pre-vote round on `to`, and delivers a competing request from `from`, whose log is identical. Returns
/// whether `to` withdraws.
fn withdraws(group: &mut Group, to: u64, from: u64) -> bool {
    let node = group.member(to).replica().node();
    let (term, index) = (node.status().term, node.last_index());
    let mut request = Message {
        from,
        to,
        term: term + 1,
        log_term: term,
        index,
        ..Message::default()
    };
    request.set_msg_type(MessageType::MsgRequestPreVote);
    step(group, to, Input::Campaign);
    step(group, to, Input::Message(Box::new(request)));
    group.role(to) == StateRole::Follower
}

/// A rival that can send messages but not receive them requests pre-votes forever. It must not block every election.
#[test]
fn pre_candidate_withdraws_only_once_per_term() {
    let (mut group, _, followers) = elected_group(&[1, 2, 3], 0);
    assert!(withdraws(&mut group, followers[0], followers[1]));
    assert!(!withdraws(&mut group, followers[0], followers[1]));
}

#[test]
fn pre_candidate_does_not_withdraw_for_non_voter() {
    let (mut group, _, followers) = elected_group(&[1, 2, 3], 0);
    assert!(!withdraws(&mut group, followers[0], 4));
}

#[test]
fn pre_candidate_does_not_withdraw_from_first_election() {
    let (mut group, _, followers) = elected_group(&[1, 2, 3], 0);
    group.restart(followers[0]);
    assert!(!withdraws(&mut group, followers[0], followers[1]));
}
