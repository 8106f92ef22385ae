//! Tests of heartbeats, node states and the replacement of tasks on down nodes.

use mesh_model::label::MOVE_WITHOUT_DATA;

use super::*;
use crate::testing::volume;

#[test]
fn heartbeats_keep_node_ready_without_writing_to_the_store() {
    let mut cluster = VirtualCluster::new(2, 1);
    assert_eq!(
        (state(&cluster, 1), state(&cluster, 2)),
        (NodeState::Ready, NodeState::Ready)
    );
    cluster.run_for(secs(600));
    assert_eq!(
        (state(&cluster, 1), state(&cluster, 2)),
        (NodeState::Ready, NodeState::Ready)
    );
    assert_eq!(
        cluster.node(node(2)).meta.version,
        cluster.node(node(1)).meta.version.max(4),
        "heartbeats must not write to the store"
    );
}

#[test]
fn node_goes_down_after_three_missed_heartbeats() {
    let mut cluster = VirtualCluster::new(2, 1);
    // Stop the heartbeats of node 2. The node must stay ready for three heartbeat intervals, and be marked as down soon
    // afterwards.
    cluster.silence(node(2));
    cluster.run_for(HEARTBEAT * 3);
    assert_eq!(state(&cluster, 2), NodeState::Ready);
    let left = until(&mut cluster, 2, NodeState::Down).unwrap();
    assert!(left <= HEARTBEAT / 10 + Duration::from_millis(2), "{left:?}");
    assert_eq!(cluster.node(node(2)).status.message, "heartbeat failure");
    cluster.resume(node(2));
    let back = until(&mut cluster, 2, NodeState::Ready).unwrap();
    assert!(back < Duration::from_millis(10), "{back:?}");
    assert_eq!(cluster.node(node(2)).status.message, "");
}

#[test]
fn heartbeat_interval_change_applies_to_running_cluster() {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.update_cluster(|spec| spec.heartbeat = secs(5)).unwrap();
    cluster.check_assignments();
    cluster.run_for(secs(20));
    cluster.silence(node(2));
    let took = until(&mut cluster, 2, NodeState::Down).unwrap();
    assert!(took > secs(10) && took <= secs(16), "{took:?}");
}

#[test]
fn node_that_announces_restart_stays_ready_for_thirty_seconds() {
    let mut cluster = VirtualCluster::new(2, 1);
    let service = cluster.create_service(service_spec("web", 2)).unwrap();
    cluster.run_for(SOON);
    let tasks: Vec<_> = cluster.live(service).iter().map(|task| task.id).collect();
    cluster.restart(node(2));
    cluster.run_for(secs(29));
    assert_eq!(state(&cluster, 2), NodeState::Ready);
    cluster.resume(node(2));
    cluster.run_for(secs(10));
    assert_eq!(
        cluster
            .live(service)
            .iter()
            .map(|task| task.id)
            .collect::<Vec<_>>(),
        tasks,
        "nothing was replaced"
    );
    cluster.restart(node(2));
    // Change the leader after the node has announced its restart. The new leader never received the announcement, but
    // must still honour the grace period. This happens in practice when the leader's own node restarts.
    cluster.run_for(secs(1));
    cluster.new_leader();
    let took = until(&mut cluster, 2, NodeState::Down).unwrap() + secs(1);
    assert!(
        took >= RESTART_GRACE && took < RESTART_GRACE + secs(1),
        "{took:?}"
    );
}

#[test]
fn new_leader_waits_full_grace_period_before_marking_node_down() {
    let mut cluster = VirtualCluster::new(3, 1);
    cluster.silence(node(2));
    cluster.run_for(Duration::from_millis(2900));
    cluster.silence(node(3));
    until(&mut cluster, 2, NodeState::Down).unwrap();
    cluster.new_leader();
    let took = until(&mut cluster, 3, NodeState::Down).unwrap();
    assert!(took >= TAKEOVER_GRACE, "{took:?}");
    assert_eq!(
        (state(&cluster, 1), state(&cluster, 2)),
        (NodeState::Ready, NodeState::Down)
    );
}

#[test]
fn frozen_leader_does_not_mark_nodes_down_when_it_resumes() {
    let mut cluster = VirtualCluster::new(3, 1);
    cluster.run_for(SOON);
    // Jump ahead one minute without delivering any event or timer, as if the leader were frozen.
    cluster.now = cluster.now + secs(60);
    cluster.run_for(SOON);
    assert!((1..=3).all(|number| state(&cluster, number) == NodeState::Ready));
    assert!(
        cluster.store.nodes().all(|node| node.meta.version < 10),
        "no node should have been marked down"
    );
}

#[test]
fn leader_outage_does_not_trigger_task_replacement() {
    for is_new in [false, true] {
        let mut cluster = VirtualCluster::new(2, 1);
        let service = cluster.create_service(service_spec("web", 2)).unwrap();
        cluster.run_for(SOON);
        let tasks: Vec<_> = cluster.live(service).iter().map(|task| task.id).collect();
        cluster.silence(node(2));
        until(&mut cluster, 2, NodeState::Down).unwrap();
        cluster.now = cluster.now + secs(20);
        if is_new {
            cluster.new_leader();
        }
        cluster.resume(node(2));
        cluster.run_for(secs(10));
        assert_eq!(
            cluster
                .live(service)
                .iter()
                .map(|task| task.id)
                .collect::<Vec<_>>(),
            tasks
        );
    }
}

#[test]
fn new_node_is_marked_down_if_it_never_connects_to_leader() {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let joined = command::join_node(&store, join_request(2), now).unwrap();
    let mut actions = commit(&mut leader, &mut store, &joined, now, &mut entropy);
    let mut at = now;
    let mut seen = Vec::new();
    for _ in 0..20 {
        let wake_at = actions.wake_at;
        settle(&mut leader, &mut store, actions, at, &mut entropy);
        seen.push((at, store.node(node(2)).unwrap().status.state));
        let Some(next) = wake_at else { break };
        // Advance to the leader's next timer and send a heartbeat from node 1, so that only node 2 times out.
        at = next.max(at);
        let beat = Event::Heartbeat {
            node: node(1),
            session: SessionId::from_bits(7),
        };
        actions = leader.step(beat, at, &mut entropy);
    }
    let (down, _) = seen
        .iter()
        .find(|(_, state)| *state == NodeState::Down)
        .expect("the node should eventually be down");
    assert!(down.since(now) >= TAKEOVER_GRACE, "{seen:?}");
}

#[test]
fn closed_session_marks_node_down_only_after_timeout() {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let ended = Event::SessionClosed {
        node: node(1),
        session: SessionId::from_bits(7),
    };
    let actions = leader.step(ended, now, &mut entropy);
    assert!(actions.propose.is_empty());
    let again = leader.step(opened(1, 8), now + secs(3), &mut entropy);
    assert!(
        again.propose.is_empty(),
        "reconnecting in time should not change the node's state"
    );
    let actions = leader.step(Event::Wake, again.wake_at.unwrap(), &mut entropy);
    assert_eq!(actions.propose.len(), 1);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    assert_eq!(store.node(node(1)).unwrap().status.state, NodeState::Down);
}

#[test]
fn node_that_is_down_becomes_ready_after_heartbeat_on_existing_session() {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let silence = leader.step(Event::Wake, now, &mut entropy).wake_at.unwrap();
    let actions = leader.step(Event::Wake, silence, &mut entropy);
    settle(&mut leader, &mut store, actions, silence, &mut entropy);
    assert_eq!(store.node(node(1)).unwrap().status.state, NodeState::Down);
    let beat = Event::Heartbeat {
        node: node(1),
        session: SessionId::from_bits(7),
    };
    let actions = leader.step(beat, silence + secs(9), &mut entropy);
    assert!(actions.close.is_empty());
    settle(&mut leader, &mut store, actions, silence, &mut entropy);
    assert_eq!(store.node(node(1)).unwrap().status.state, NodeState::Ready);
}

#[test]
fn late_heartbeat_does_not_shorten_grace_period_of_restarting_node() {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let session = SessionId::from_bits(7);
    let actions = leader.step(
        Event::RestartAnnounced {
            node: node(1),
            session,
        },
        now,
        &mut entropy,
    );
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    // Simulate a delayed heartbeat that arrives after node 1 has announced its restart. Then close the node's session.
    leader.step(
        Event::Heartbeat {
            node: node(1),
            session,
        },
        now,
        &mut entropy,
    );
    let actions = leader.step(
        Event::SessionClosed {
            node: node(1),
            session,
        },
        now,
        &mut entropy,
    );
    let due = actions.wake_at.unwrap();
    assert!(due.since(now) >= RESTART_GRACE, "{due:?}");
    let forged = Event::RestartAnnounced {
        node: node(1),
        session: SessionId::from_bits(9),
    };
    assert_eq!(
        leader.step(forged, now + secs(9), &mut entropy).wake_at,
        Some(due),
        "an announcement from another session must be ignored"
    );
    let actions = leader.step(Event::Wake, due, &mut entropy);
    settle(&mut leader, &mut store, actions, due, &mut entropy);
    assert_eq!(store.node(node(1)).unwrap().status.state, NodeState::Down);
}

#[test]
fn mass_node_failure_is_recorded_in_few_raft_entries() {
    let mut cluster = VirtualCluster::new(100, 1);
    let applied = cluster.applied;
    for number in 2..=100 {
        cluster.silence(node(number));
    }
    cluster.run_for(secs(5));
    let down = cluster
        .store
        .nodes()
        .filter(|node| node.status.state == NodeState::Down)
        .count();
    assert_eq!(down, 99);
    assert!(
        cluster.applied - applied <= 20,
        "{} log entries",
        cluster.applied - applied
    );
}

#[test]
fn tasks_on_down_node_are_replaced_after_ten_seconds() {
    let mut cluster = VirtualCluster::new(3, 1);
    let network = cluster.create_network(network_spec("app")).unwrap();
    let mut spec = service_spec("web", 3);
    spec.task.networks = vec![attachment(network)];
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    let tasks = |cluster: &VirtualCluster| -> BTreeSet<TaskId> {
        cluster.live(service).iter().map(|task| task.id).collect()
    };
    let before = tasks(&cluster);
    cluster.silence(node(3));
    until(&mut cluster, 3, NodeState::Down).unwrap();
    cluster.run_for(SOON);
    let sent_to = |cluster: &mut VirtualCluster| {
        let endpoints = cluster.agent(node(1)).set().endpoints.values();
        endpoints.filter(|view| view.active && !view.node_is_away).count()
    };
    assert_eq!(sent_to(&mut cluster), 2, "peers should see the node as away");
    cluster.run_for(secs(4));
    assert_eq!(tasks(&cluster), before, "a short outage must not replace tasks");
    cluster.resume(node(3));
    cluster.run_for(SOON);
    assert_eq!(
        (sent_to(&mut cluster), tasks(&cluster)),
        (3, before.clone()),
        "the original tasks should be backends again"
    );

    cluster.silence(node(3));
    let moved = |cluster: &VirtualCluster| {
        cluster
            .live(service)
            .iter()
            .all(|task| task.node != Some(node(3)))
    };
    let took = cluster.run_until(secs(20), moved).unwrap();
    assert!((secs(9)..secs(11)).contains(&took), "{took:?}");
    cluster.check_assignments();
}

/// Two services each have one task with a local volume, and the node of each task goes down. One service has the
/// `mesh.move-without-data` label, so its task is replaced on another node. The other service's task waits for its node,
/// and does not start elsewhere even if that node is removed from the cluster.
#[test]
fn task_with_volume_is_not_replaced_while_its_node_is_down() {
    let mut cluster = VirtualCluster::new(3, 1);
    let mut create = |name: &str, labels: &[(&str, &str)]| {
        let mut spec = service_spec(name, 1);
        let labels = labels
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        spec.labels.extend(labels);
        spec.task.container.options.mounts = vec![volume(name)];
        spec.task.placement.constraints = vec!["node.role==worker".parse().unwrap()];
        cluster.create_service(spec).unwrap()
    };
    let (stays, moves) = (create("db", &[]), create("cache", &[(MOVE_WITHOUT_DATA, "on")]));
    cluster.run_for(SOON);
    let task = |cluster: &VirtualCluster, service| Task::clone(&cluster.live(service)[0]);
    for (service, waits) in [(stays, true), (moves, false)] {
        let before = task(&cluster, service);
        let home = before.node.unwrap();
        cluster.silence(home);
        cluster.run_for(secs(48 * 3600));
        assert_eq!(task(&cluster, service).id == before.id, waits);
        if waits {
            cluster.resume(home);
            cluster.run_for(secs(5));
            assert_eq!(
                task(&cluster, service).id,
                before.id,
                "the task should survive its node's outage"
            );
            cluster.silence(home);
            cluster.run_for(secs(60));
            cluster.remove_node(home, true).unwrap();
            cluster.run_for(SOON);
            let waiting = task(&cluster, service);
            assert_eq!((waiting.node, waiting.status.state), (None, TaskState::Pending));
            cluster.rejoin(home, crate::testing::join_request(4));
        }
    }
}

#[test]
fn invalid_data_path_address_is_ignored() {
    for wrong in [
        "::1",
        "0.0.0.0",
        "127.0.0.1",
        "255.255.255.255",
        "224.0.0.1",
        "192.0.2.1",
    ] {
        let (mut leader, mut store, mut entropy, now) = single_node_leader();
        let joined = command::join_node(&store, join_request(2), now).unwrap();
        let actions = commit(&mut leader, &mut store, &joined, now, &mut entropy);
        settle(&mut leader, &mut store, actions, now, &mut entropy);
        let good = store.node(node(2)).unwrap().status.data_path_addr;
        let other = store.node(node(1)).unwrap().status.data_path_addr;
        let reported = if wrong == "192.0.2.1" {
            other
        } else {
            wrong.parse().unwrap()
        };
        let Event::SessionOpened {
            description,
            addr,
            held,
            ..
        } = opened(2, 9)
        else {
            unreachable!()
        };
        let event = Event::SessionOpened {
            node: node(2),
            session: SessionId::from_bits(9),
            description,
            addr,
            data_path_addr: reported,
            source: Some(Source::direct(addr)),
            held,
        };
        let actions = leader.step(event, now, &mut entropy);
        assert!(actions.close.is_empty(), "the session should stay open");
        settle(&mut leader, &mut store, actions, now, &mut entropy);
        let status = &store.node(node(2)).unwrap().status;
        assert_eq!(
            (status.state, status.data_path_addr),
            (NodeState::Ready, good),
            "{reported}"
        );
        assert!(status.message.contains("data path address"), "{}", status.message);
    }
}

#[test]
fn tasks_of_global_service_survive_a_short_node_outage() {
    let mut cluster = VirtualCluster::new(3, 1);
    let mut spec = service_spec("web", 1);
    spec.mode = ServiceMode::Global;
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    let tasks = |cluster: &VirtualCluster| {
        cluster
            .live(service)
            .iter()
            .map(|task| task.id)
            .collect::<Vec<_>>()
    };
    let before = tasks(&cluster);
    cluster.silence(node(3));
    until(&mut cluster, 3, NodeState::Down).unwrap();
    cluster.run_for(secs(4));
    assert_eq!(tasks(&cluster), before);
    cluster.resume(node(3));
    cluster.run_for(secs(20));
    assert_eq!((cluster.running(service), tasks(&cluster)), (3, before));
}

#[test]
fn tasks_of_unresponsive_node_are_replaced_after_configured_delay() {
    let mut cluster = VirtualCluster::new(2, 1);
    let service = cluster.create_service(service_spec("web", 2)).unwrap();
    cluster.run_for(SOON);
    cluster
        .update_cluster(|spec| spec.replace_after = secs(30))
        .unwrap();
    cluster.run_for(SOON);
    cluster.silence(node(2));
    let moved = |cluster: &VirtualCluster| {
        cluster
            .live(service)
            .iter()
            .all(|task| task.node == Some(node(1)))
    };
    let took = cluster.run_until(secs(60), moved).unwrap();
    assert!((secs(29)..secs(31)).contains(&took), "{took:?}");
}

#[test]
fn changed_task_replacement_delay_applies_to_already_unresponsive_nodes() {
    for (is_down, new_leader) in [(false, false), (true, false), (true, true)] {
        let mut cluster = VirtualCluster::new(2, 1);
        let service = cluster.create_service(service_spec("web", 2)).unwrap();
        cluster.run_for(SOON);
        cluster.silence(node(2));
        let begun = cluster.now;
        cluster.run_for(secs(if is_down { 5 } else { 1 }));
        assert_eq!(state(&cluster, 2) == NodeState::Down, is_down);
        if new_leader {
            cluster.new_leader();
            cluster.run_for(secs(1));
        }
        let moved = |cluster: &VirtualCluster| {
            cluster
                .live(service)
                .iter()
                .all(|task| task.node == Some(node(1)))
        };
        cluster
            .update_cluster(|spec| spec.replace_after = secs(60))
            .unwrap();
        cluster.run_for((begun + secs(40)).since(cluster.now));
        assert!(!moved(&cluster), "the longer delay should apply");
        cluster
            .update_cluster(|spec| spec.replace_after = secs(45))
            .unwrap();
        let took = cluster.run_until(secs(60), moved).unwrap();
        assert!(
            (secs(4)..secs(6)).contains(&took),
            "{took:?}, {is_down}, {new_leader}"
        );
    }
}

#[test]
fn unschedulable_node_keeps_tasks_but_gets_no_new_ones() {
    let mut cluster = VirtualCluster::new(2, 1);
    let service = cluster.create_service(service_spec("web", 2)).unwrap();
    cluster.run_for(SOON);
    let before = cluster.live(service);
    cluster.report_unschedulable(node(2), "disk is unresponsive");
    cluster.run_for(SOON);
    let status = &cluster.node(node(2)).status;
    assert_eq!(
        (status.state, status.message.as_str()),
        (NodeState::Unknown, "disk is unresponsive")
    );
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 5 }
        })
        .unwrap();
    cluster.run_for(secs(60));
    let there = |cluster: &VirtualCluster| {
        cluster
            .live(service)
            .into_iter()
            .filter(|task| task.node == Some(node(2)))
            .count()
    };
    assert_eq!((cluster.running(service), there(&cluster)), (5, 1));
    assert!(
        before
            .iter()
            .all(|old| cluster.live(service).iter().any(|task| task.id == old.id))
    );
    cluster.report_unschedulable(node(2), "");
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 6 }
        })
        .unwrap();
    cluster.run_for(SOON);
    assert_eq!((state(&cluster, 2), there(&cluster)), (NodeState::Ready, 2));
}

#[test]
fn oversized_route_list_from_node_is_truncated() {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.describe(node(2), |node| {
        let public = (0..5_000_u32).map(|number| format!("20.{}.{}.0/24", number / 250, number % 250));
        node.routes = public
            .chain(["10.0.1.0/24".to_owned()])
            .map(|net| net.parse().unwrap())
            .collect();
    });
    cluster.run_for(secs(30));
    let found = cluster.node(node(2));
    assert_eq!(
        (found.status.state, found.description.routes.len()),
        (NodeState::Ready, 4096)
    );
    assert!(
        found.status.message.contains("more than 4096 routes"),
        "{}",
        found.status.message
    );
    assert!(
        found.description.routes.contains(&"10.0.1.0/24".parse().unwrap()),
        "private routes should be kept first"
    );
}

#[test]
fn task_replacement_is_delayed_if_peer_can_still_reach_down_node() {
    // The leader marks node 3 as down but keeps its tasks, because node 2 can still reach node 3. Twelve seconds later,
    // node 2 sends the new reachability reports listed in `reports`. The leader must then replace the tasks after a
    // delay in the range `expected`, in seconds.
    let (reached, lost) = (&[node(3)][..], &[][..]);
    for (reports, expected) in [(vec![], 14..16), (vec![lost], 0..1), (vec![lost, reached], 0..1)] {
        let mut cluster = VirtualCluster::new(3, 1);
        let service = cluster.create_service(service_spec("web", 3)).unwrap();
        cluster.run_for(SOON);
        cluster.silence(node(3));
        until(&mut cluster, 3, NodeState::Down).unwrap();
        cluster.report_reachable(node(2), reached);
        cluster.run_for(secs(12));
        let moved = |cluster: &VirtualCluster| {
            cluster
                .live(service)
                .iter()
                .all(|task| task.node != Some(node(3)))
        };
        assert!(!moved(&cluster));
        for nodes in &reports {
            cluster.report_reachable(node(2), nodes);
        }
        let took = cluster.run_until(secs(60), moved).unwrap();
        assert!(expected.contains(&took.as_secs()), "{reports:?}: {took:?}");
    }
}

#[test]
fn removing_node_withdraws_its_reachability_reports() {
    let mut cluster = VirtualCluster::new(3, 1);
    let service = cluster.create_service(service_spec("web", 3)).unwrap();
    cluster.run_for(SOON);
    cluster.silence(node(3));
    until(&mut cluster, 3, NodeState::Down).unwrap();
    cluster.report_reachable(node(2), &[node(3)]);
    cluster.run_for(secs(12));
    let moved = |cluster: &VirtualCluster| {
        cluster
            .live(service)
            .iter()
            .all(|task| task.node != Some(node(3)))
    };
    assert!(!moved(&cluster));
    cluster.remove_node(node(2), true).unwrap();
    assert!(cluster.run_until(secs(2), moved).is_some());
}
