//! Tests of task status reports and their acknowledgement.

use super::*;

#[test]
fn status_report_never_moves_task_state_backwards() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    let cases = [
        (TaskState::Preparing, "pulling", TaskState::Preparing),
        (TaskState::Accepted, "late", TaskState::Preparing),
        (TaskState::Preparing, "pulled", TaskState::Preparing),
        (TaskState::New, "forged", TaskState::Preparing),
        (TaskState::Orphaned, "forged", TaskState::Preparing),
        (TaskState::Remove, "forged", TaskState::Preparing),
        (TaskState::Running, "started", TaskState::Running),
        (TaskState::Starting, "late", TaskState::Running),
        (TaskState::Failed, "crashed", TaskState::Failed),
        (TaskState::Rejected, "late", TaskState::Failed),
        (TaskState::Running, "late", TaskState::Failed),
    ];
    for (reported, message, expected) in cases {
        let actions = leader.step(report(&task, 7, reported, message), now, &mut entropy);
        settle(&mut leader, &mut store, actions, now, &mut entropy);
        let status = store.task(task.id).unwrap().status.clone();
        assert_eq!(status.state, expected, "after {reported} {message}");
        assert_eq!(
            status.message == message,
            !message.starts_with("late") && message != "forged",
            "{message}"
        );
    }
}

#[test]
fn flapping_status_is_postponed_but_new_state_is_not() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    let mut step = |event, now| {
        let actions = leader.step(event, now, &mut entropy);
        let (is_throttled, wake_at) = (actions.throttled.contains(&node(1)), actions.wake_at);
        settle(&mut leader, &mut store, actions, now, &mut entropy);
        (
            is_throttled,
            wake_at,
            store.task(task.id).unwrap().status.message.clone(),
        )
    };
    let running = |message: &str| report(&task, 7, TaskState::Running, message);
    let written = (0..5000)
        .take_while(|number| !step(running(&number.to_string()), now).0)
        .count();
    assert_eq!(written, 1 + 4096);
    let (_, wake_at, stored) = step(running("latest"), now);
    assert_eq!(
        (wake_at, stored.as_str()),
        (Some(now + Duration::from_millis(10)), "4096")
    );
    assert_eq!(step(Event::Wake, wake_at.unwrap()).2, "latest");
    assert_eq!(
        step(report(&task, 7, TaskState::Failed, "crashed"), wake_at.unwrap()).2,
        "crashed"
    );
}

#[test]
fn duplicate_status_report_is_not_written_to_store() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    for _ in 0..3 {
        let actions = leader.step(report(&task, 7, TaskState::Running, "started"), now, &mut entropy);
        settle(&mut leader, &mut store, actions, now, &mut entropy);
    }
    assert_eq!(store.task(task.id).unwrap().meta.version, task.meta.version + 1);
}

#[test]
fn task_status_is_not_proposed_until_previous_proposal_is_committed() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    let batch = leader.step(report(&task, 7, TaskState::Preparing, ""), now, &mut entropy);
    for state in [TaskState::Ready, TaskState::Starting, TaskState::Running] {
        assert!(
            leader
                .step(report(&task, 7, state, ""), now, &mut entropy)
                .propose
                .is_empty()
        );
    }
    settle(&mut leader, &mut store, batch, now, &mut entropy);
    let task = store.task(task.id).unwrap();
    assert_eq!(task.status.state, TaskState::Running);
}

#[test]
fn report_from_wrong_node_or_session_is_ignored() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    let joined = command::join_node(&store, join_request(2), now).unwrap();
    let actions = commit(&mut leader, &mut store, &joined, now, &mut entropy);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    let actions = leader.step(opened(2, 8), now, &mut entropy);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    let Event::Statuses { statuses, .. } = report(&task, 0, TaskState::Failed, "") else {
        unreachable!()
    };
    for (number, session, closed) in [
        (2, 8, false),
        (2, 7, true),
        (1, 8, true),
        (1, 9, true),
        (3, 7, true),
    ] {
        let session = SessionId::from_bits(session);
        let event = Event::Statuses {
            node: node(number),
            session,
            number: 1,
            statuses: statuses.clone(),
        };
        let actions = leader.step(event, now, &mut entropy);
        assert_eq!(
            actions.close == [(session, SessionEnd::Unknown)],
            closed,
            "node {number} over {session}"
        );
        settle(&mut leader, &mut store, actions, now, &mut entropy);
        assert_eq!(store.task(task.id).unwrap().status.state, TaskState::Assigned);
    }
    let unknown = (TaskId::from_bits(404), task.status.clone());
    let event = Event::Statuses {
        node: node(1),
        session: SessionId::from_bits(7),
        number: 1,
        statuses: vec![unknown],
    };
    assert!(leader.step(event, now, &mut entropy).propose.is_empty());
}

#[test]
fn status_message_is_truncated() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    let actions = leader.step(
        report(&task, 7, TaskState::Running, &"é".repeat(2000)),
        now,
        &mut entropy,
    );
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    assert_eq!(store.task(task.id).unwrap().status.message.len(), 1024);
}

#[test]
fn oversized_container_id_does_not_inflate_raft_proposal() {
    let (mut leader, mut store, mut entropy, now) = single_node_leader();
    let (service, made) = command::create_service(&store, service_spec("web", 6), now, &mut entropy).unwrap();
    let batch = commit(&mut leader, &mut store, &made, now, &mut entropy);
    settle(&mut leader, &mut store, batch, now, &mut entropy);
    let running = |task: &std::sync::Arc<Task>| {
        let mut status = task.status.clone();
        status.state = TaskState::Running;
        let container_id = "c".repeat(4 << 20);
        status.container = Some(mesh_model::object::ContainerStatus {
            container_id,
            ..Default::default()
        });
        (task.id, status)
    };
    let statuses = store.service_tasks(service).map(running).collect();
    let event = Event::Statuses {
        node: node(1),
        session: SEVEN,
        number: 1,
        statuses,
    };
    let actions = leader.step(event, now, &mut entropy);
    let bytes = actions
        .propose
        .iter()
        .map(|transaction| transaction.to_bytes().len());
    assert!(bytes.sum::<usize>() < 16 << 10);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    assert!(
        store
            .service_tasks(service)
            .all(|task| task.status.state == TaskState::Running)
    );
}

#[test]
fn status_report_is_proposed_again_after_proposal_is_lost() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    let batch = leader.step(report(&task, 7, TaskState::Running, "started"), now, &mut entropy);
    assert_eq!(batch.propose.len(), 1);
    let lost = leader.step(Event::ProposalDone { index: None }, now, &mut entropy);
    let again = leader.step(Event::Wake, lost.wake_at.unwrap(), &mut entropy);
    settle(&mut leader, &mut store, again, now, &mut entropy);
    assert_eq!(store.task(task.id).unwrap().status.state, TaskState::Running);
}

/// Returns an event in which node 1 reports that `task` is in `state`. `number` is the report's sequence number.
fn numbered(task: &Task, number: u64, state: TaskState) -> Event {
    let Event::Statuses {
        node,
        session,
        statuses,
        ..
    } = report(task, 7, state, "")
    else {
        unreachable!()
    };
    Event::Statuses {
        node,
        session,
        number,
        statuses,
    }
}

const SEVEN: SessionId = SessionId::from_bits(7);

#[test]
fn task_status_is_acknowledged_only_after_it_is_committed() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    let batch = leader.step(numbered(&task, 1, TaskState::Running), now, &mut entropy);
    assert_eq!((batch.propose.len(), batch.acknowledge), (1, vec![]));
    let lost = leader.step(Event::ProposalDone { index: None }, now, &mut entropy);
    assert_eq!(lost.acknowledge, [], "a lost proposal must not be acknowledged");
    let again = leader.step(Event::Wake, lost.wake_at.unwrap(), &mut entropy);
    assert_eq!((again.propose.len(), again.acknowledge), (1, vec![]));
    let index = store.index() + 1;
    let settled = leader.step(Event::ProposalDone { index: Some(index) }, now, &mut entropy);
    assert_eq!(settled.acknowledge, [], "the status is not committed yet");
    let changes = store.apply(index, &again.propose[0]).unwrap();
    let committed = leader.step(Event::Committed { index, changes }, now, &mut entropy);
    assert_eq!(committed.acknowledge, [(SEVEN, 1)]);
    assert_eq!(
        leader.step(Event::Wake, now, &mut entropy).acknowledge,
        [],
        "a report is acknowledged only once"
    );
}

#[test]
fn local_restart_replaces_uncommitted_end() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    leader.step(numbered(&task, 1, TaskState::Failed), now, &mut entropy);
    let lost = leader.step(Event::ProposalDone { index: None }, now, &mut entropy);
    let mut restarted = numbered(&task, 2, TaskState::Running);
    let Event::Statuses { statuses, .. } = &mut restarted else {
        unreachable!()
    };
    statuses[0].1.container.get_or_insert_default().restarts = 1;
    let actions = leader.step(restarted, lost.wake_at.unwrap(), &mut entropy);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    let status = &store.task(task.id).unwrap().status;
    assert_eq!((status.state, status.restarts()), (TaskState::Running, 1));
}

#[test]
fn status_report_that_changes_nothing_is_acknowledged_immediately() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    let actions = leader.step(numbered(&task, 1, TaskState::Running), now, &mut entropy);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    let known = leader.step(numbered(&task, 2, TaskState::Running), now, &mut entropy);
    assert_eq!((known.propose.len(), known.acknowledge), (0, vec![(SEVEN, 2)]));
    let obsolete = leader.step(numbered(&task, 3, TaskState::Preparing), now, &mut entropy);
    assert_eq!(
        (obsolete.propose.len(), obsolete.acknowledge),
        (0, vec![(SEVEN, 3)])
    );
    let mut unknown = task.clone();
    unknown.id = TaskId::from_bits(404);
    let unknown = leader.step(numbered(&unknown, 4, TaskState::Running), now, &mut entropy);
    assert_eq!(
        (unknown.propose.len(), unknown.acknowledge),
        (0, vec![(SEVEN, 4)])
    );
    let nothing = Event::Statuses {
        node: node(1),
        session: SEVEN,
        number: 5,
        statuses: Vec::new(),
    };
    assert_eq!(leader.step(nothing, now, &mut entropy).acknowledge, [(SEVEN, 5)]);
}

#[test]
fn task_status_reports_are_acknowledged_in_order() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    let batch = leader.step(numbered(&task, 1, TaskState::Preparing), now, &mut entropy);
    // Send status reports 2 and 3 while report 1 is still uncommitted. Acknowledgements must stay in order, so the
    // leader must not acknowledge either report yet. This applies even to report 3, which is empty.
    let next = leader.step(numbered(&task, 2, TaskState::Running), now, &mut entropy);
    let nothing = Event::Statuses {
        node: node(1),
        session: SEVEN,
        number: 3,
        statuses: Vec::new(),
    };
    let last = leader.step(nothing, now, &mut entropy);
    assert_eq!((next.acknowledge, last.acknowledge), (vec![], vec![]));
    let mut acknowledged = Vec::new();
    let mut batches = std::collections::VecDeque::from(batch.propose);
    while let Some(transaction) = batches.pop_front() {
        let index = store.index() + 1;
        let changes = store.apply(index, &transaction).unwrap();
        for event in [
            Event::Committed { index, changes },
            Event::ProposalDone { index: Some(index) },
        ] {
            let actions = leader.step(event, now, &mut entropy);
            batches.extend(actions.propose);
            let running = store.task(task.id).unwrap().status.state == TaskState::Running;
            assert!(
                running || actions.acknowledge.iter().all(|(_, number)| *number < 2),
                "{:?}",
                actions.acknowledge
            );
            acknowledged.extend(actions.acknowledge);
        }
    }
    assert_eq!(
        acknowledged,
        [(SEVEN, 3)],
        "one acknowledgement should cover all three reports"
    );
}

#[test]
fn status_report_is_not_acknowledged_after_session_closes() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    let batch = leader.step(numbered(&task, 1, TaskState::Running), now, &mut entropy);
    leader.step(opened(1, 8), now, &mut entropy);
    let index = store.index() + 1;
    let changes = store.apply(index, &batch.propose[0]).unwrap();
    let committed = leader.step(Event::Committed { index, changes }, now, &mut entropy);
    assert_eq!(committed.acknowledge, []);
    assert_eq!(
        store.task(task.id).unwrap().status.state,
        TaskState::Running,
        "the status should still be stored"
    );
}

#[test]
fn agents_resend_status_reports_after_leader_change() {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.set_behaviour(crate::testing::Behaviour {
        step: Duration::from_millis(50),
        ..Default::default()
    });
    let service = cluster.create_service(service_spec("web", 8)).unwrap();
    // Replace the leader eight times, each time before it commits the task status reports that it has received. By the
    // third round, all tasks are running, so the agents have no new status to report. The later rounds therefore pass
    // only if the agents resend their unacknowledged reports.
    for lost in 0..8 {
        let reported = cluster.run_until(SOON, |cluster| cluster.agents_with_pending_reports() > 0);
        reported.unwrap_or_else(|| panic!("no report is outstanding after {lost} leader changes"));
        let before = cluster.store.digest();
        cluster.new_leader();
        cluster.run_for(Duration::from_millis(200));
        assert_eq!(
            cluster.store.digest(),
            before,
            "the report should not have been committed"
        );
    }
    cluster.run_for(SOON);
    assert_eq!(cluster.running(service), 8);
    assert_eq!(cluster.agents_with_pending_reports(), 0);
}

#[test]
fn status_reports_are_stored_despite_lost_raft_proposals() {
    let mut cluster = VirtualCluster::new(3, 4);
    cluster.loss = 60;
    let service = cluster.create_service(service_spec("web", 9)).unwrap();
    for number in [1, 2, 3, 1, 2] {
        cluster.run_for(Duration::from_millis(300));
        cluster.silence(node(number));
        cluster.run_for(Duration::from_millis(300));
        cluster.resume(node(number));
    }
    cluster.loss = 0;
    cluster.run_for(secs(5));
    assert_eq!(cluster.running(service), 9);
    assert_eq!(
        cluster.agents_with_pending_reports(),
        0,
        "all reports should be acknowledged"
    );
}

#[test]
fn exit_code_and_container_id_are_stored() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    let mut status = task.status.clone();
    status.state = TaskState::Failed;
    status.err = "task: non-zero exit (137)".to_owned();
    status.container = Some(mesh_model::object::ContainerStatus {
        listening: (1..=u16::MAX).collect(),
        startup: mesh_model::object::Startup::Done,
        container_id: "c".repeat(64),
        exit_code: Some(137),
        ..mesh_model::object::ContainerStatus::default()
    });
    let session = SessionId::from_bits(7);
    let event = Event::Statuses {
        node: node(1),
        session,
        number: 1,
        statuses: vec![(task.id, status.clone())],
    };
    let actions = leader.step(event, now, &mut entropy);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    status.container.as_mut().unwrap().listening = (1..).take(mesh_model::object::LISTENING_MAX).collect();
    assert_eq!(store.task(task.id).unwrap().status, status);
    assert_eq!(
        store.slot_tasks(task.service, 1).count(),
        2,
        "a replacement task should exist"
    );
}

#[test]
fn most_advanced_state_is_stored_if_report_has_several_states_for_one_task() {
    let (mut leader, mut store, mut entropy, now, task) = with_task();
    let states = [
        TaskState::Running,
        TaskState::Preparing,
        TaskState::Failed,
        TaskState::Running,
    ];
    let statuses = states.map(|state| {
        let mut seen = task.status.clone();
        seen.state = state;
        (task.id, seen)
    });
    let session = SessionId::from_bits(7);
    let event = Event::Statuses {
        node: node(1),
        session,
        number: 1,
        statuses: statuses.to_vec(),
    };
    let actions = leader.step(event, now, &mut entropy);
    settle(&mut leader, &mut store, actions, now, &mut entropy);
    assert_eq!(store.task(task.id).unwrap().status.state, TaskState::Failed);
}
