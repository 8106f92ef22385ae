//! Tests the Raft transport over real TLS on the loopback interface: replication, snapshots, sender authorization, and
//! peers that crash, freeze or change address.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod forwarding;
mod group;

use std::time::Duration;

use mesh_model::id::NodeId;
use mesh_model::spec::Role;
use mesh_raft::{MemberChange, Message, MessageType, wire};
use mesh_rpc::proto::{RaftHello, RaftMessages, RaftPart};
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use group::{Group, TEST_TIMEOUT, bind};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_and_leader_catch_up_after_restart() {
    let mut group = Group::start(3).await;
    let first = group.put(10).await;
    for id in 1..=3 {
        group.wait_for_object(id, first).await;
    }
    let away = group.kill_follower().await;
    let second = group.put(10).await;
    group.restart(away).await;
    group.wait_for_object(away, second).await;

    let leader = group.leader().await;
    group.kill(leader).await;
    let third = group.put(10).await;
    assert_ne!(group.leader().await, leader);
    group.restart(leader).await;
    group.wait_for_object(leader, third).await;
    let [one, two, three] = [1, 2, 3].map(|id| group.raft(id).store().digest());
    assert!(one == two && two == three);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_catches_up_from_snapshot_and_then_votes() {
    let mut group = Group::start(3).await;
    let mut last = group.put(10).await;
    for _ in 0..20 {
        last = group.put(300 << 10).await;
    }
    group.enter(4).await;
    let mut changes = group.raft(4).commits();
    group
        .change(MemberChange::AddLearner {
            id: 4,
            addr: group.addr(4),
        })
        .await;
    group.wait_for_object(4, last).await;
    assert!(
        changes.recv().await.unwrap().replaced,
        "the log is compacted, so the learner must receive a snapshot"
    );
    group.change(MemberChange::Promote { id: 4 }).await;

    // Kill one of the three original managers. A quorum is now three of four voters, so the next write needs the newly
    // promoted manager 4.
    let leader = group.leader().await;
    let other = (1..=3).find(|id| *id != leader).unwrap();
    group.kill(other).await;
    let after = group.put(10).await;
    group.wait_for_object(4, after).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_catches_up_after_address_change() {
    let mut group = Group::start(3).await;
    let mover = group.kill_follower().await;
    let addr = group.restart_elsewhere(mover).await;
    let first = group.put(10).await;
    group.wait_for_object(mover, first).await;
    group
        .change(MemberChange::UpdateAddress { id: mover, addr })
        .await;
    let second = group.put(10).await;
    group.wait_for_object(mover, second).await;
    assert_eq!(
        group.raft(mover).members().borrow().get(mover).unwrap().addr,
        Some(addr)
    );
}

/// Manager 4 joins and becomes the leader while a follower is down. When the follower restarts, it does not know
/// manager 4. It can learn the new leader's address only from the hello message at the start of the leader's Raft
/// stream.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_follower_accepts_leader_that_joined_while_follower_was_down() {
    let mut group = Group::start(3).await;
    let away = group.kill_follower().await;
    group.enter(4).await;
    group
        .change(MemberChange::AddLearner {
            id: 4,
            addr: group.addr(4),
        })
        .await;
    group.change(MemberChange::Promote { id: 4 }).await;
    group
        .raft(group.leader().await)
        .transfer_leadership(Some(4))
        .await
        .unwrap();
    let written = group.put(10).await;
    group.restart(away).await;
    group.wait_for_object(away, written).await;
}

/// Simulates a peer whose process is suspended. The kernel still accepts its TCP connections, but the TLS handshake
/// never completes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_with_hung_handshake_does_not_block_writes() {
    let mut group = Group::start(3).await;
    let frozen = group.kill_follower().await;
    let listener = bind(group.addr(frozen)).await;
    // Each of the two running managers connects to the frozen peer. A third connection therefore proves that one of
    // them retried after its handshake timed out.
    for _ in 0..3 {
        let (mut hung, _) = timeout(TEST_TIMEOUT, listener.accept())
            .await
            .expect("a manager should connect")
            .unwrap();
        for _ in 0..3 {
            commit_write(&group).await;
        }
        let closed = timeout(TEST_TIMEOUT, hung.read_to_end(&mut Vec::new())).await;
        closed.expect("the manager should abort the handshake").unwrap();
    }
    drop(listener);
    group.restart(frozen).await;
    group.wait_for_object(frozen, commit_write(&group).await).await;
}

/// Simulates a peer that accepts the Raft message stream and then hangs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_reconnects_to_stalled_follower_and_keeps_committing_writes() {
    let mut group = Group::start(3).await;
    let frozen = group.kill_follower().await;
    for _ in 0..10 {
        // Commit about 1 MB in total while the follower is down. Replicating this backlog to the stalled follower will
        // fill the Raft stream's flow control window.
        commit_write(&group).await;
    }
    let mut stalled = group.serve_stalled(frozen).await;
    while *stalled.streams.borrow() < 2 {
        let write = commit_write(&group);
        tokio::select! {
            _ = write => {}
            changed = stalled.streams.changed() => changed.unwrap(),
        }
    }
    stalled.end();
    group.restart(frozen).await;
    group.wait_for_object(frozen, commit_write(&group).await).await;
}

/// Commits a 100 KiB write to the Raft group. Panics if the write is not committed within a quarter of `TEST_TIMEOUT`.
async fn commit_write(group: &Group) -> NodeId {
    let put = timeout(TEST_TIMEOUT / 4, group.put(100 << 10)).await;
    put.expect("the two responsive managers should commit the write")
}

fn hello(from: u64, to: u64) -> RaftMessages {
    let addr = "127.0.0.1:9".to_owned();
    RaftMessages {
        messages: Vec::new(),
        hello: Some(RaftHello { from, to, addr }),
    }
}

/// Returns a heartbeat with a high term, which would make its receiver a follower of `from`.
fn high_term_heartbeat(from: u64, to: u64) -> RaftMessages {
    message(
        MessageType::MsgHeartbeat,
        Message {
            from,
            to,
            term: 1_000,
            ..Message::default()
        },
    )
}

fn heartbeat_response(from: u64, to: u64) -> RaftMessages {
    message(
        MessageType::MsgHeartbeatResponse,
        Message {
            from,
            to,
            term: 1,
            ..Message::default()
        },
    )
}

fn message(kind: MessageType, mut message: Message) -> RaftMessages {
    message.set_msg_type(kind);
    RaftMessages {
        messages: vec![wire::encode(&message).unwrap()],
        hello: None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_messages_are_rejected_unless_sender_is_manager_using_its_own_id() {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    let other = (1..=3).find(|id| *id != leader).unwrap();
    let third = 6 - leader - other;
    let term = group.raft(leader).status().borrow().term;
    let lost = RaftHello {
        from: other,
        to: leader,
        addr: "nowhere".to_owned(),
    };
    let lost = RaftMessages {
        messages: Vec::new(),
        hello: Some(lost),
    };
    let streams = [
        (
            group.as_manager(other, leader).await,
            vec![lost],
            Code::InvalidArgument,
        ),
        (
            group.as_unknown_node(Role::Worker, leader).await,
            vec![hello(other, leader)],
            Code::PermissionDenied,
        ),
        (
            group.as_unknown_node(Role::Manager, leader).await,
            vec![hello(9, leader)],
            Code::PermissionDenied,
        ),
        (
            group.as_unknown_node(Role::Manager, leader).await,
            vec![hello(other, leader)],
            Code::PermissionDenied,
        ),
        (
            group.as_manager(other, leader).await,
            vec![hello(third, leader)],
            Code::PermissionDenied,
        ),
        (
            group.as_manager(other, leader).await,
            vec![hello(leader, leader)],
            Code::FailedPrecondition,
        ),
        (
            group.as_manager(other, leader).await,
            vec![hello(other, third)],
            Code::FailedPrecondition,
        ),
        (
            group.as_manager(other, leader).await,
            vec![hello(0, leader)],
            Code::FailedPrecondition,
        ),
        (
            group.as_manager(other, leader).await,
            vec![high_term_heartbeat(other, leader)],
            Code::InvalidArgument,
        ),
        (
            group.as_manager(other, leader).await,
            vec![],
            Code::InvalidArgument,
        ),
    ];
    for (number, (mut client, messages, code)) in streams.into_iter().enumerate() {
        let response = client.messages(tokio_stream::iter(messages)).await;
        assert_eq!(response.unwrap_err().code(), code, "stream {number}");
    }
    // Send one Raft heartbeat with a wrong sender and another with a wrong recipient. The leader must ignore both and
    // keep the stream open.
    let mut client = group.as_manager(other, leader).await;
    let batches = [
        hello(other, leader),
        high_term_heartbeat(third, leader),
        high_term_heartbeat(other, third),
    ];
    client.messages(tokio_stream::iter(batches)).await.unwrap();
    let state = group.raft(leader).status().borrow().clone();
    assert_eq!(
        (state.term, state.leader),
        (term, Some(leader)),
        "no rejected message should reach Raft"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_or_unauthorized_snapshots_are_rejected() {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let parts = |mut message: Message| -> Vec<RaftPart> {
        message.mut_snapshot().data = vec![7; 3 << 20].into();
        wire::chunks::split(&message, 1)
            .unwrap()
            .map(|part| RaftPart { part })
            .collect()
    };
    let message = Message {
        from: leader,
        to: follower,
        ..Message::default()
    };
    let mut snapshot = message.clone();
    snapshot.set_msg_type(MessageType::MsgSnapshot);
    let elsewhere = Message {
        to: leader,
        ..snapshot.clone()
    };
    let short = parts(snapshot.clone()).into_iter().take(2).collect();
    for (sent, code) in [
        (parts(message), Code::InvalidArgument),
        (short, Code::InvalidArgument),
        (vec![RaftPart { part: vec![0xff; 9] }], Code::InvalidArgument),
        (parts(elsewhere), Code::FailedPrecondition),
    ] {
        let mut client = group.as_manager(leader, follower).await;
        let response = client.snapshot(tokio_stream::iter(sent)).await;
        assert_eq!(response.unwrap_err().code(), code);
    }
    let mut worker = group.as_unknown_node(Role::Worker, follower).await;
    let response = worker.snapshot(tokio_stream::iter(parts(snapshot))).await;
    assert_eq!(response.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(group.raft(follower).status().borrow().leader, Some(leader));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_stream_is_closed_when_sender_reconnects_or_is_removed() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    let gone = (1..=3).find(|id| *id != leader).unwrap();
    group.kill(gone).await;
    // Wait until the killed manager counts as inactive. Its next activity then proves that the first stream is open.
    let mut active = group.raft(leader).active_peers();
    drop(
        timeout(TEST_TIMEOUT, active.wait_for(|peers| !peers.contains(&gone)))
            .await
            .unwrap()
            .unwrap(),
    );
    let (first, first_ended) = open_stream(&group, gone, leader).await;
    let become_active = async {
        while !active.borrow().contains(&gone) {
            first.send(heartbeat_response(gone, leader)).await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TEST_TIMEOUT, become_active).await.unwrap();
    let (second, second_ended) = open_stream(&group, gone, leader).await;
    let ended = timeout(TEST_TIMEOUT, first_ended).await.unwrap().unwrap();
    assert_eq!(ended, Code::Cancelled);
    group.change(MemberChange::Remove { id: gone }).await;
    let ended = timeout(TEST_TIMEOUT, second_ended).await.unwrap().unwrap();
    assert_eq!(ended, Code::PermissionDenied);
    drop((first, second));

    let mut client = group.as_manager(gone, leader).await;
    let response = client.messages(tokio_stream::iter([hello(gone, leader)])).await;
    assert_eq!(
        response.unwrap_err().code(),
        Code::PermissionDenied,
        "a removed manager must not be able to reconnect"
    );
}

/// Opens a message stream from manager `from` to manager `to`. Returns the sender that keeps the stream open, and a
/// Tokio task that yields the stream's final status code.
async fn open_stream(
    group: &Group,
    from: u64,
    to: u64,
) -> (mpsc::Sender<RaftMessages>, tokio::task::JoinHandle<Code>) {
    let mut client = group.as_manager(from, to).await;
    let (batches, stream) = mpsc::channel(1);
    batches.send(hello(from, to)).await.unwrap();
    let call = tokio::spawn(async move {
        let response = client.messages(ReceiverStream::new(stream)).await;
        response.unwrap_err().code()
    });
    (batches, call)
}
