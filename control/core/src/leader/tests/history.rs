//! Tests of `History`, which reconstructs the cluster store as it was at an earlier Raft log index, and of its size
//! limits.

use super::*;
use crate::store::HISTORY_CHANGES;
use crate::store::Write;

/// Builds a store by applying log entries. `entries` is the number of log entries to apply. Returns the store, and the
/// index and changes of each log entry.
fn store_with_log(entries: u64) -> (Store, Vec<(u64, Vec<Change>)>) {
    let (mut store, mut entropy) = (Store::default(), Seeded(1));
    let begin = command::init_cluster(&store, init_request(), Timestamp(1), &mut entropy).unwrap();
    let mut log = vec![(1, store.apply(1, &begin).unwrap())];
    for number in 2..=entries {
        let join = join_request(u32::try_from(number).unwrap());
        let joined = command::join_node(&store, join, Timestamp(1)).unwrap();
        // Leave gaps in the log indexes. A real log has such gaps where a transaction conflicted and changed nothing.
        let index = number * 2;
        log.push((index, store.apply(index, &joined).unwrap()));
    }
    (store, log)
}

fn replayed(log: &[(u64, Vec<Change>)]) -> History {
    let mut history = History::new(&Store::default());
    for (index, changes) in log {
        history.replay(*index, changes);
    }
    history
}

#[test]
fn history_can_reconstruct_store_at_every_log_index() {
    let (store, log) = store_with_log(10);
    let history = replayed(&log);
    let nodes = |index| history.at(index).map(|store| store.nodes().count());
    assert_eq!((nodes(0), nodes(1), nodes(3)), (Some(0), Some(1), Some(1)));
    assert_eq!((nodes(4), nodes(5), nodes(6)), (Some(2), Some(2), Some(3)));
    assert_eq!(nodes(1000), Some(10));
    assert_eq!(history.newest().unwrap().digest(), store.digest());
    assert!(History::default().at(5).is_none() && History::default().newest().is_none());
}

#[test]
fn store_history_is_unchanged_if_log_entry_is_replayed_again() {
    let (store, log) = store_with_log(5);
    let mut history = replayed(&log);
    history.replay(log[2].0, &log[2].1);
    assert_eq!(history.newest().unwrap().index(), store.index());
    assert_eq!(history.newest().unwrap().digest(), store.digest());
    assert_eq!(history.at(log[1].0).unwrap().nodes().count(), 2);
    let mut nothing = History::default();
    nothing.replay(log[0].0, &log[0].1);
    assert!(
        nothing.newest().is_none(),
        "changes without a base state should be ignored"
    );
}

#[test]
fn history_of_empty_commits_is_bounded() {
    let (store, _) = store_with_log(2);
    let mut history = History::new(&store);
    let first = store.index();
    for index in (first + 1..).take(HISTORY_CHANGES + 1) {
        history.replay(index, &[]);
    }
    assert!(history.at(first).is_none() && history.at(first + 1).is_some());
}

#[test]
fn oldest_history_entries_are_evicted_when_there_are_too_many_changes() {
    let (mut store, _) = store_with_log(2);
    let mut history = History::new(&store);
    let first = store.index();
    let mut push = |history: &mut History, times: usize| {
        let index = store.index() + 1;
        let mut node = mesh_model::object::Node::clone(store.node(node(1)).unwrap());
        node.spec.labels.insert("n".to_owned(), index.to_string());
        let write = Write::Put {
            object: node.into(),
            expect: crate::store::Expect::Any,
        };
        let transaction = Transaction {
            at: Timestamp(1),
            writes: vec![write; times],
        };
        let changes = store.apply(index, &transaction).unwrap();
        history.replay(index, &changes);
        index
    };
    for _ in 0..HISTORY_CHANGES {
        push(&mut history, 1);
    }
    assert!(history.at(first).is_some() && history.at(first - 1).is_none());
    push(&mut history, 1);
    assert!(history.at(first).is_none() && history.at(first + 1).is_some());
    let large = push(&mut history, HISTORY_CHANGES + 1);
    assert!(
        history.at(large).is_some() && history.at(large - 1).is_none(),
        "an oversized entry should evict all older history"
    );
    let small = push(&mut history, 1);
    assert!(history.at(large).is_some() && history.at(small).is_some());
}

#[test]
fn oldest_history_entries_are_evicted_when_byte_limit_is_exceeded() {
    let (mut store, _) = store_with_log(2);
    let mut history = History::new(&store);
    let first = store.index();
    for index in first + 1..=first + 100 {
        let mut node = mesh_model::object::Node::clone(store.node(node(1)).unwrap());
        node.description.engine_version = "x".repeat(1 << 20);
        node.status.message = index.to_string();
        let write = Write::Put {
            object: node.into(),
            expect: crate::store::Expect::Any,
        };
        let changes = store
            .apply(
                index,
                &Transaction {
                    at: Timestamp(1),
                    writes: vec![write],
                },
            )
            .unwrap();
        history.replay(index, &changes);
    }
    assert!(history.at(first + 50).is_none() && history.at(first + 90).is_some());
}

#[test]
fn earlier_states_of_store_are_reconstructed_exactly_from_history() {
    let mut cluster = VirtualCluster::new(3, 8);
    let mut spec = service_spec("web", 5);
    spec.endpoint.ports = vec![mesh_model::port::PublishedPort {
        published: None,
        target: mesh_model::port::Port::new(80).unwrap(),
        protocol: mesh_model::port::Protocol::Tcp,
        mode: mesh_model::port::PublishMode::Ingress,
    }];
    let service = cluster.create_service(spec).unwrap();
    let mut seen = Vec::new();
    for round in 0..6 {
        cluster.run_for(Duration::from_millis(7));
        seen.push(cluster.store.clone());
        match round {
            0 => drop(cluster.create_service(service_spec("other", 4)).unwrap()),
            1 => cluster
                .update_service(service, |spec| spec.endpoint.ports.clear())
                .unwrap(),
            2 => cluster.remove_node(node(3), true).unwrap(),
            3 => drop(cluster.create_network(network_spec("net")).unwrap()),
            4 => cluster.remove_service(service).unwrap(),
            _ => drop(cluster.join(join_request(4)).unwrap()),
        }
    }
    cluster.run_for(SOON);
    for then in seen {
        let back = cluster.history().at(then.index()).unwrap();
        assert_eq!(back.index(), then.index());
        assert!(back.nodes().eq(then.nodes()) && back.networks().eq(then.networks()));
        assert!(back.services().eq(then.services()) && back.tasks().eq(then.tasks()));
        for number in 1..=4 {
            let [back, then] = [&back, &then].map(|store| {
                crate::leader::dispatch::full(
                    store,
                    node(number),
                    &crate::leader::dispatch::NodeDirectory::of(store),
                )
            });
            assert_eq!(back, then, "node {number}");
        }
    }
}

#[test]
fn history_of_new_leader_ends_at_same_raft_index_as_its_store() {
    let (_, log) = store_with_log(8);
    let whole = replayed(&log);
    let first = log[0].0;
    let led = |store: &Store, known: usize| {
        Leader::new(store, replayed(&log[..known]), Timestamp(1))
            .history()
            .clone()
    };
    // Check that a new leader's change history and its store end at the same Raft log index. Each test case has three
    // numbers:
    //
    // - `known`: how many log entries the history contains.
    // - `taken`: how many log entries the store has applied.
    // - `idle`: how many empty entries the store applies afterwards.
    for (known, taken, idle) in [(8, 5, 0), (5, 5, 0), (5, 5, 1), (8, 5, 1)] {
        let mut store = whole.at(log[taken - 1].0).unwrap();
        store.replay(store.index() + idle, &[]);
        let history = led(&store, known);
        assert_eq!(history.newest().unwrap().digest(), store.digest());
        assert_eq!(history.newest().unwrap().index(), store.index());
        assert_eq!(
            history.at(first).unwrap().digest(),
            whole.at(first).unwrap().digest()
        );
    }
    // Check that a new leader discards a change history that lags behind its store. Here, the store has applied eight
    // log entries, but the history contains only the first five.
    let store = whole.at(log[7].0).unwrap();
    let history = led(&store, 5);
    assert_eq!(history.newest().unwrap().digest(), store.digest());
    assert!(history.at(first).is_none());
}
