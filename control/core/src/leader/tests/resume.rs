//! Tests how an agent resumes its session with the leader. A reconnecting agent receives only the changes to its
//! assignments (an increment). It receives all of its assignments (the full set) if the leader cannot reconstruct what
//! the agent had before.

use mesh_model::assignment::AssignmentChanges;

use super::*;
use crate::store::HISTORY_CHANGES;
use crate::testing::Sent;

/// Drops the node's connection and runs the cluster until its agent has reconnected.
fn reconnect(cluster: &mut VirtualCluster, number: u128) {
    cluster.describe(node(number), |_| {});
    cluster.run_for(SOON);
}

/// Runs `act` and returns how many full and incremental assignment updates the leader sent meanwhile.
fn sent_by(cluster: &mut VirtualCluster, act: impl FnOnce(&mut VirtualCluster)) -> Sent {
    let before = cluster.sent;
    act(cluster);
    let now = cluster.sent;
    Sent {
        full: now.full - before.full,
        increments: now.increments - before.increments,
        ..Sent::default()
    }
}

/// Returns a two-node cluster with tasks on both nodes.
fn busy() -> VirtualCluster {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.create_service(service_spec("web", 4)).unwrap();
    cluster.run_for(SOON);
    cluster
}

#[test]
fn reconnecting_agent_receives_incremental_update() {
    let mut cluster = busy();
    let resumed = sent_by(&mut cluster, |cluster| reconnect(cluster, 2));
    assert_eq!(
        resumed,
        Sent {
            full: 0,
            increments: 1,
            ..Sent::default()
        },
        "an empty increment should open the session"
    );
    cluster.silence(node(2));
    let missed = sent_by(&mut cluster, |cluster| {
        cluster.join(join_request(3)).unwrap();
        cluster.create_service(service_spec("other", 6)).unwrap();
        cluster.run_for(SOON);
    });
    assert!(
        missed.increments > 1,
        "other nodes should receive increments: {missed:?}"
    );
    let resumed = sent_by(&mut cluster, |cluster| {
        cluster.resume(node(2));
        cluster.run_for(Duration::from_millis(1));
    });
    assert_eq!(
        resumed,
        Sent {
            full: 0,
            increments: 1,
            ..Sent::default()
        }
    );
    cluster.check_assignments();
    cluster.run_for(SOON);
    cluster.check_assignments();
}

#[test]
fn new_leader_sends_only_changed_assignments_to_agent_that_fell_behind() {
    let mut cluster = busy();
    cluster.silence(node(2));
    cluster.create_service(service_spec("other", 3)).unwrap();
    cluster.run_for(SOON);
    cluster.resume(node(2));
    let resumed = sent_by(&mut cluster, |cluster| {
        cluster.new_leader();
        cluster.run_for(SOON);
    });
    assert_eq!(resumed.full, 0, "{resumed:?}");
    cluster.check_assignments();
}

#[test]
fn only_outdated_agents_get_full_resync_if_new_leader_has_no_history() {
    let mut cluster = busy();
    cluster.silence(node(2));
    // A third node joins, which changes the other nodes' assignments. Node 1 receives the change. Node 2 is
    // disconnected and misses it.
    cluster.join(join_request(3)).unwrap();
    cluster.run_for(Duration::from_millis(10));
    let resumed = sent_by(&mut cluster, |cluster| {
        cluster.new_leader_with(History::default());
        cluster.run_for(Duration::from_millis(500));
    });
    assert_eq!(resumed.full, 0, "{resumed:?}");
    let resync = sent_by(&mut cluster, |cluster| {
        cluster.resume(node(2));
        cluster.run_for(Duration::from_millis(1));
    });
    assert_eq!(
        resync,
        Sent {
            full: 1,
            increments: 0,
            ..Sent::default()
        }
    );
    cluster.run_for(SOON);
    cluster.check_assignments();
}

#[test]
fn agent_that_reconnects_with_corrupt_or_lost_assignments_gets_full_resync() {
    let mut cluster = busy();
    cluster.agent(node(2)).corrupt();
    let resync = sent_by(&mut cluster, |cluster| reconnect(cluster, 2));
    assert_eq!(resync.full, 1, "{resync:?}");
    cluster.check_assignments();
    cluster.agent(node(2)).forget();
    let resync = sent_by(&mut cluster, |cluster| reconnect(cluster, 2));
    assert_eq!(resync.full, 1, "{resync:?}");
    cluster.check_assignments();
}

#[test]
fn corrupt_assignments_are_repaired_when_digests_are_next_compared() {
    let mut cluster = busy();
    let calm = sent_by(&mut cluster, |cluster| cluster.run_for(secs(60)));
    assert_eq!(
        calm,
        Sent::default(),
        "nothing should be sent while the digests match"
    );
    cluster.agent(node(2)).corrupt();
    let repaired = sent_by(&mut cluster, |cluster| cluster.run_for(secs(60)));
    assert_eq!(
        repaired,
        Sent {
            full: 1,
            increments: 0,
            ..Sent::default()
        }
    );
    cluster.check_assignments();
}

/// Creates the leader of a one-node cluster and opens a session for node 1. The last element of the result holds the
/// version and digest of the assignments that node 1 received.
fn held() -> (Leader, Store, Seeded, Timestamp, AssignmentDigest) {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let actions = leader.step(opened(1, 8), now, &mut entropy);
    let [(_, AssignmentUpdate::Full { version, set })] = actions.send.as_slice() else {
        panic!("{actions:?}")
    };
    let held = AssignmentDigest {
        version: *version,
        digest: set.digest(),
    };
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    (leader, store, entropy, now, held)
}

/// Opens a new session for the agent of node 1 and returns the first assignment update that the leader sends. `held` is
/// the version and digest of the assignments that the agent claims to have.
fn resumed(leader: &mut Leader, held: AssignmentDigest, now: Timestamp) -> AssignmentUpdate {
    let seed = leader.store().index() << 32 | held.version << 8 | u64::from(held.digest[0]);
    let Event::SessionOpened {
        node,
        description,
        addr,
        data_path_addr,
        source,
        ..
    } = opened(1, 0)
    else {
        unreachable!()
    };
    let (session, held) = (SessionId::new(&mut Seeded(seed)), Some(held));
    let event = Event::SessionOpened {
        node,
        session,
        description,
        addr,
        data_path_addr,
        source,
        held,
    };
    leader.step(event, now, &mut Seeded(1)).send.remove(0).1
}

fn join(leader: &mut Leader, store: &mut Store, number: u32, now: Timestamp) {
    let joined = command::join_node(store, join_request(number), now).unwrap();
    commit(leader, store, &joined, now, &mut Seeded(1));
}

#[test]
fn incremental_update_contains_all_changes_that_agent_missed() {
    let (mut leader, mut store, _, now, held) = held();
    let nothing = AssignmentUpdate::Increment {
        from: held.version,
        to: store.index(),
        changes: Box::new(AssignmentChanges::default()),
    };
    assert_eq!(resumed(&mut leader, held, now), nothing);
    join(&mut leader, &mut store, 2, now);
    join(&mut leader, &mut store, 3, now);
    let AssignmentUpdate::Increment { from, to, changes } = resumed(&mut leader, held, now) else {
        panic!("expected an increment, got a full set")
    };
    assert_eq!((from, to), (held.version, store.index()));
    assert_eq!(
        changes.peers.keys().copied().collect::<Vec<_>>(),
        [node(2), node(3)]
    );
    let rest = AssignmentChanges {
        peers: std::collections::BTreeMap::new(),
        ..*changes
    };
    assert!(rest.is_empty(), "{rest:?}");
    // Add another node to trigger a second incremental update. Its `from` version must equal the first update's `to`
    // version.
    let joined = command::join_node(&store, join_request(4), now).unwrap();
    let next = commit(&mut leader, &mut store, &joined, now, &mut Seeded(1));
    assert!(
        matches!(next.send.as_slice(), [(_, AssignmentUpdate::Increment { from, .. })] if *from == to),
        "{:?}",
        next.send
    );
}

#[test]
fn agent_with_unknown_version_or_digest_receives_all_assignments() {
    let (mut leader, store, _, now, held) = held();
    let ahead = AssignmentDigest {
        version: store.index() + 1,
        ..held
    };
    assert!(matches!(
        resumed(&mut leader, ahead, now),
        AssignmentUpdate::Full { .. }
    ));
    let wrong = AssignmentDigest {
        digest: [0; 32],
        ..held
    };
    assert!(matches!(
        resumed(&mut leader, wrong, now),
        AssignmentUpdate::Full { .. }
    ));
    let ancient = AssignmentDigest {
        version: 0,
        digest: [0; 32],
    };
    assert!(matches!(
        resumed(&mut leader, ancient, now),
        AssignmentUpdate::Full { .. }
    ));
}

#[test]
fn agent_receives_all_assignments_if_change_history_is_too_short() {
    let (mut leader, mut store, _, now, held) = held();
    join(&mut leader, &mut store, 2, now);
    for _ in 0..HISTORY_CHANGES - 1 {
        commit_unrelated_change(&mut leader, &mut store, now);
    }
    assert!(matches!(
        resumed(&mut leader, held, now),
        AssignmentUpdate::Increment { .. }
    ));
    commit_unrelated_change(&mut leader, &mut store, now);
    assert!(matches!(
        resumed(&mut leader, held, now),
        AssignmentUpdate::Full { .. }
    ));
}

/// Commits a cluster label change, which affects no agent's assignments.
fn commit_unrelated_change(leader: &mut Leader, store: &mut Store, now: Timestamp) {
    let cluster = store.cluster().unwrap();
    let mut spec = cluster.spec.clone();
    spec.labels.insert("n".to_owned(), store.index().to_string());
    let request = command::UpdateCluster {
        version: cluster.meta.version,
        spec: Some(spec),
        ..command::UpdateCluster::default()
    };
    let made = command::update_cluster(store, request, now).unwrap();
    let actions = commit(leader, store, &made, now, &mut Seeded(1));
    assert_eq!(actions.send, []);
}

#[test]
fn assignment_digest_is_not_checked_while_update_is_in_flight() {
    let (mut leader, mut store, mut entropy, now, held) = held();
    let session = SessionId::from_bits(8);
    let mut check = |leader: &mut Leader, held: AssignmentDigest| {
        leader
            .step(
                Event::DigestReported {
                    node: node(1),
                    session,
                    held,
                },
                now,
                &mut entropy,
            )
            .send
    };
    assert_eq!(check(&mut leader, held), []);
    join(&mut leader, &mut store, 2, now);
    let behind = AssignmentDigest {
        digest: [0; 32],
        ..held
    };
    assert_eq!(check(&mut leader, behind), [], "an increment is still in flight");
    let current = AssignmentDigest {
        version: store.index(),
        digest: leader.assignments(node(1)).digest(),
    };
    assert_eq!(check(&mut leader, current), []);
    for wrong in [
        AssignmentDigest {
            digest: [0; 32],
            ..current
        },
        AssignmentDigest {
            version: current.version + 5,
            ..current
        },
    ] {
        let resync = check(&mut leader, wrong);
        assert!(
            matches!(resync.as_slice(), [(to, AssignmentUpdate::Full { .. })] if *to == session),
            "{wrong:?}: {resync:?}"
        );
    }
    let unknown_session = Event::DigestReported {
        node: node(1),
        session: SessionId::from_bits(77),
        held: behind,
    };
    let refused = leader.step(unknown_session, now, &mut Seeded(1));
    assert_eq!(
        (refused.send, refused.close),
        (vec![], vec![(SessionId::from_bits(77), SessionEnd::Unknown)])
    );
}

#[test]
fn leader_treats_assignment_digest_from_agent_as_heartbeat() {
    let (mut leader, _, mut entropy, now, held) = held();
    let event = Event::DigestReported {
        node: node(1),
        session: SessionId::from_bits(8),
        held,
    };
    let later = now + secs(3);
    let actions = leader.step(event, later, &mut entropy);
    assert!(actions.wake_at.unwrap().since(later) >= HEARTBEAT * 3);
}
