//! Tests of the leader's batching and session handling, and helpers shared by the submodules.

mod clock_skew;
mod encryption;
mod history;
mod hung_nodes;
mod leave_cluster;
mod liveness;
mod registration;
mod removed_networks;
mod reports;
mod resume;
mod task_departure;

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_model::assignment::AssignmentUpdate;
use mesh_model::id::{NetworkId, TaskId};
use mesh_model::object::{NodeState, Task, TaskState};
use mesh_model::spec::{NetworkAttachment, ServiceMode};

use super::liveness::{RESTART_GRACE, TAKEOVER_GRACE};
use super::*;
use crate::command;
use crate::store::Transaction;
use crate::testing::{
    Behaviour, Seeded, VirtualCluster, init_request, join_request, network_spec, service_spec,
};

const SOON: Duration = Duration::from_secs(2);
const HEARTBEAT: Duration = Duration::from_secs(1);

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn node(number: u128) -> NodeId {
    NodeId::from_bits(number)
}

fn state(cluster: &VirtualCluster, number: u128) -> NodeState {
    cluster.node(node(number)).status.state
}

fn attachment(network: NetworkId) -> NetworkAttachment {
    NetworkAttachment {
        network,
        aliases: Vec::new(),
    }
}

/// Runs the cluster until node `number` is in state `wanted`. Returns the elapsed time, or `None` after 120 s.
fn until(cluster: &mut VirtualCluster, number: u128, wanted: NodeState) -> Option<Duration> {
    cluster.run_until(secs(120), |cluster| state(cluster, number) == wanted)
}

/// Returns an idle leader of a one-node cluster. The node's session ID is 7.
fn single_node_leader() -> (Leader, Store, Seeded, Timestamp) {
    let (mut store, mut entropy, now) = (Store::default(), Seeded(1), Timestamp(1));
    let begin = command::init_cluster(&store, init_request(), now, &mut entropy).unwrap();
    store.apply(1, &begin).unwrap();
    let mut leader = Leader::new(&store, History::new(&store), now);
    let opened = leader.step(opened(1, 7), now, &mut entropy);
    assert!(
        matches!(opened.send.as_slice(), [(session, AssignmentUpdate::Full { .. })] if *session == SessionId::from_bits(7))
    );
    settle(&mut leader, &mut store, opened, now, &mut entropy);
    (leader, store, entropy, now)
}

fn opened(number: u32, session: u128) -> Event {
    let join = join_request(number);
    Event::SessionOpened {
        node: join.id,
        session: SessionId::from_bits(session),
        description: Box::new(join.description),
        addr: join.addr,
        data_path_addr: join.data_path_addr,
        source: Some(Source::direct(join.addr)),
        held: None,
    }
}

/// Applies the leader's proposals, including follow-up proposals, until there are none left.
fn settle(leader: &mut Leader, store: &mut Store, actions: Actions, now: Timestamp, entropy: &mut Seeded) {
    let mut queue = std::collections::VecDeque::from(actions.propose);
    while let Some(transaction) = queue.pop_front() {
        let index = store.index() + 1;
        let settled = match store.apply(index, &transaction) {
            Ok(changes) => {
                queue.extend(
                    leader
                        .step(Event::Committed { index, changes }, now, entropy)
                        .propose,
                );
                Some(index)
            }
            Err(_) => None,
        };
        queue.extend(
            leader
                .step(Event::ProposalDone { index: settled }, now, entropy)
                .propose,
        );
    }
}

/// Applies a user's transaction to `store`, passes the changes to the leader and returns its actions.
fn commit(
    leader: &mut Leader,
    store: &mut Store,
    transaction: &Transaction,
    now: Timestamp,
    entropy: &mut Seeded,
) -> Actions {
    let index = store.index() + 1;
    let changes = store.apply(index, transaction).unwrap();
    leader.step(Event::Committed { index, changes }, now, entropy)
}

#[test]
fn leader_proposes_one_batch_of_writes_at_a_time() {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let (first, made) = command::create_service(&store, service_spec("first", 3), now, &mut entropy).unwrap();
    let batch = commit(&mut leader, &mut store, &made, now, &mut entropy);
    assert_eq!(batch.propose.len(), 1);
    assert_eq!(batch.propose[0].writes.len(), 3);
    let (_, made) = command::create_service(&store, service_spec("second", 3), now, &mut entropy).unwrap();
    let second = commit(&mut leader, &mut store, &made, now, &mut entropy);
    assert!(second.propose.is_empty(), "the first batch is still in flight");
    let index = store.index() + 1;
    let changes = store.apply(index, &batch.propose[0]).unwrap();
    // The leader may learn that its proposal is done (`ProposalDone`) before it receives the committed changes
    // (`Committed`). It must wait for both events before it proposes the next batch.
    let settled = leader.step(Event::ProposalDone { index: Some(index) }, now, &mut entropy);
    assert!(settled.propose.is_empty());
    let committed = leader.step(Event::Committed { index, changes }, now, &mut entropy);
    assert_eq!(
        committed.propose.iter().map(|it| it.writes.len()).sum::<usize>(),
        3
    );
    settle(&mut leader, &mut store, committed, now, &mut entropy);
    assert_eq!(
        store.service_tasks(first).count(),
        3,
        "no task should be created twice"
    );
    assert_eq!(leader.store().digest(), store.digest());
}

#[test]
fn uncommitted_tasks_are_discarded_when_their_service_is_removed() {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let (service, made) = command::create_service(&store, service_spec("web", 2), now, &mut entropy).unwrap();
    let batch = commit(&mut leader, &mut store, &made, now, &mut entropy);
    // The user removes the service while the batch that creates its tasks is in flight.
    let gone = command::remove_service(&store, service, now).unwrap();
    commit(&mut leader, &mut store, &gone, now, &mut entropy);
    assert!(store.apply(store.index() + 1, &batch.propose[0]).is_err());
    let after = leader.step(Event::ProposalDone { index: None }, now, &mut entropy);
    assert!(
        after.propose.is_empty(),
        "expected no proposals: {:?}",
        after.propose
    );
    settle(&mut leader, &mut store, after, now, &mut entropy);
    assert_eq!(store.task_count(), 0);
}

#[test]
fn leader_retries_lost_proposal_after_backoff() {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let (service, made) = command::create_service(&store, service_spec("web", 2), now, &mut entropy).unwrap();
    let batch = commit(&mut leader, &mut store, &made, now, &mut entropy);
    assert_eq!(batch.propose.len(), 1);
    let lost = leader.step(Event::ProposalDone { index: None }, now, &mut entropy);
    assert!(lost.propose.is_empty(), "an immediate retry would busy-loop");
    let later = lost.wake_at.unwrap();
    assert!(later.since(now) <= Duration::from_millis(100));
    let again = leader.step(Event::Wake, later, &mut entropy);
    assert_eq!(again.propose[0].writes.len(), 2);
    settle(&mut leader, &mut store, again, later, &mut entropy);
    let tasks: Vec<_> = store.service_tasks(service).collect();
    assert!(
        tasks.len() == 2 && tasks.iter().all(|task| task.status.state == TaskState::Assigned),
        "{tasks:?}"
    );
}

#[test]
fn missing_tasks_are_created_after_batch_is_only_partly_committed() {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let (service, made) =
        command::create_service(&store, service_spec("web", 1200), now, &mut entropy).unwrap();
    let batch = commit(&mut leader, &mut store, &made, now, &mut entropy).propose;
    assert_eq!(
        batch
            .iter()
            .map(|transaction| transaction.writes.len())
            .collect::<Vec<_>>(),
        [500, 500, 200]
    );
    let index = store.index() + 1;
    let changes = store.apply(index, &batch[1]).unwrap();
    leader.step(Event::ProposalDone { index: None }, now, &mut entropy);
    leader.step(Event::Committed { index, changes }, now, &mut entropy);
    leader.step(Event::ProposalDone { index: Some(index) }, now, &mut entropy);
    let rest = leader.step(Event::ProposalDone { index: None }, now, &mut entropy);
    settle(&mut leader, &mut store, rest, now, &mut entropy);
    let slots: std::collections::BTreeSet<_> = store.service_tasks(service).map(|task| task.slot).collect();
    assert_eq!((store.service_tasks(service).count(), slots.len()), (1200, 1200));
    assert_eq!((slots.first(), slots.last()), (Some(&1), Some(&1200)));
}

#[test]
fn tasks_with_large_specs_are_created_in_several_transactions() {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let mut spec = service_spec("web", 20);
    spec.task.container.env = vec![format!("A={}", "x".repeat(200_000))];
    let (_, made) = command::create_service(&store, spec, now, &mut entropy).unwrap();
    let batch = commit(&mut leader, &mut store, &made, now, &mut entropy).propose;
    assert_eq!(batch.len(), 4);
    for transaction in batch {
        assert!(transaction.to_bytes().len() < 2 << 20);
    }
}

#[test]
fn leader_is_deterministic() {
    let run = || {
        let mut cluster = VirtualCluster::new(5, 42);
        let service = cluster.create_service(service_spec("web", 9)).unwrap();
        cluster.run_for(SOON);
        cluster.silence(node(3));
        cluster.run_for(secs(9));
        cluster
            .update_service(service, |spec| {
                spec.mode = ServiceMode::Replicated { replicas: 4 }
            })
            .unwrap();
        cluster.run_for(SOON);
        (cluster.store.digest(), cluster.applied)
    };
    assert_eq!(run(), run());
}

/// Returns an idle leader of a one-node cluster, like `single_node_leader`, together with a task that is assigned to
/// the node.
fn with_task() -> (Leader, Store, Seeded, Timestamp, Task) {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let (service, made) = command::create_service(&store, service_spec("web", 1), now, &mut entropy).unwrap();
    let batch = commit(&mut leader, &mut store, &made, now, &mut entropy);
    settle(&mut leader, &mut store, batch, now, &mut entropy);
    let task = Task::clone(store.service_tasks(service).next().unwrap());
    (leader, store, entropy, now, task)
}

fn report(task: &Task, session: u128, state: TaskState, message: &str) -> Event {
    let mut status = task.status.clone();
    (status.state, status.message) = (state, message.to_owned());
    Event::Statuses {
        node: node(1),
        session: SessionId::from_bits(session),
        number: 1,
        statuses: vec![(task.id, status)],
    }
}

#[test]
fn new_session_closes_previous_session() {
    let (mut leader, _, mut entropy, now) = single_node_leader();
    let second = leader.step(opened(1, 8), now, &mut entropy);
    assert_eq!(second.close, [(SessionId::from_bits(7), SessionEnd::Replaced)]);
    assert_eq!(second.send.len(), 1);
    let beat = |session| Event::Heartbeat {
        node: node(1),
        session: SessionId::from_bits(session),
    };
    let stale = leader.step(beat(7), now, &mut entropy);
    assert_eq!(stale.close, [(SessionId::from_bits(7), SessionEnd::Unknown)]);
    assert!(leader.step(beat(8), now, &mut entropy).close.is_empty());
    let late = Event::SessionClosed {
        node: node(1),
        session: SessionId::from_bits(7),
    };
    leader.step(late, now, &mut entropy);
    assert!(
        leader.step(beat(8), now, &mut entropy).close.is_empty(),
        "closing the old session must not close the new one"
    );
}

#[test]
fn session_is_refused_if_node_is_unknown_or_description_invalid() {
    let (mut leader, _, mut entropy, now) = single_node_leader();
    let unknown_node = leader.step(opened(9, 9), now, &mut entropy);
    assert_eq!(
        (unknown_node.close, unknown_node.send),
        (vec![(SessionId::from_bits(9), SessionEnd::Removed)], vec![])
    );
    let Event::SessionOpened {
        node,
        session,
        mut description,
        addr,
        data_path_addr,
        source,
        held,
    } = opened(1, 8)
    else {
        unreachable!()
    };
    description.hostname.clear();
    let invalid = Event::SessionOpened {
        node,
        session,
        description,
        addr,
        data_path_addr,
        source,
        held,
    };
    let refused = leader.step(invalid, now, &mut entropy).close;
    assert!(
        matches!(refused[..], [(_, SessionEnd::Description(_))]),
        "{refused:?}"
    );
}

#[test]
fn change_to_node_description_does_not_resend_task_assignments() {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let Event::SessionOpened {
        node,
        session,
        mut description,
        addr,
        data_path_addr,
        source,
        held,
    } = opened(1, 7)
    else {
        unreachable!()
    };
    description.hostname = "renamed".to_owned();
    let again = Event::SessionOpened {
        node,
        session,
        description,
        addr,
        data_path_addr,
        source,
        held,
    };
    let actions = leader.step(again, now, &mut entropy);
    assert_eq!((actions.send.len(), actions.close.len()), (0, 0));
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    assert_eq!(store.node(node).unwrap().description.hostname, "renamed");
}

#[test]
fn removed_node_does_not_reappear() {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.remove_node(node(2), true).unwrap();
    cluster.run_for(secs(10));
    assert!(
        cluster.store.node(node(2)).is_none(),
        "the removed node must not reappear"
    );
    cluster.check_assignments();
}

#[test]
fn node_description_is_written_only_when_changed() {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.describe(node(2), |node| node.hostname = "renamed".to_owned());
    cluster.run_for(SOON);
    assert_eq!(cluster.node(node(2)).description.hostname, "renamed");
    let version = cluster.node(node(2)).meta.version;
    cluster.describe(node(2), |_| {});
    cluster.run_for(SOON);
    assert_eq!(
        cluster.node(node(2)).meta.version,
        version,
        "an identical description must not be written"
    );
}

#[test]
fn idle_leader_sleeps_until_heartbeat_deadline() {
    let (mut leader, _, mut entropy, now) = single_node_leader();
    let idle = leader.step(Event::Wake, now, &mut entropy);
    assert_eq!((idle.propose.len(), idle.send.len()), (0, 0));
    assert!(idle.wake_at.unwrap().since(now) >= HEARTBEAT * 3);
}
