use mesh_api::decode::decode;

use mesh_api::mesh::WatchEvent;

use super::*;

fn put(kind: &str, value: &str, outdated: bool) -> WatchEvent {
    let text = format!(
        r#"{{"Type":"Put","Index":1,"Object":{{"Kind":"{kind}","Value":{value}}},"Outdated":{outdated}}}"#
    );
    decode(text.as_bytes()).unwrap()
}

struct TestTask {
    id: &'static str,
    slot: u64,
    second: u64,
    state: &'static str,
    desired: &'static str,
    error: &'static str,
    outdated: bool,
}

fn test_task(
    id: &'static str,
    slot: u64,
    second: u64,
    state: &'static str,
    desired: &'static str,
) -> TestTask {
    TestTask { id, slot, second, state, desired, error: "", outdated: false }
}

impl TestTask {
    fn event(&self) -> WatchEvent {
        let Self { id, slot, second, state, desired, error, outdated } = self;
        put(
            "task",
            &format!(
                r#"{{"ID":"{id}","Slot":{slot},"NodeID":"node{slot}aaaaaaaaaa","CreatedAt":
                "2026-01-01T00:00:0{second}Z","DesiredState":"{desired}","JobIteration":{{"Index":7}},"Status":
                {{"State":"{state}","Err":"{error}"}}}}"#
            ),
            *outdated,
        )
    }
}

fn synced(present: &[&str]) -> WatchEvent {
    WatchEvent::Synced { index: 1, present: present.iter().map(|&id| id.to_owned()).collect() }
}

const WEB: &str = r#"{"ID":"s","Spec":{"Name":"web","Mode":{"Replicated":{"Replicas":2}},"UpdateConfig":
    {"Monitor":7000000000}}}"#;
const GLOBAL: &str = r#"{"ID":"s","Spec":{"Name":"web","Mode":{"Global":{}}}}"#;
const JOB: &str = r#"{"ID":"s","Spec":{"Name":"job","Mode":{"ReplicatedJob":{"MaxConcurrent":2,
    "TotalCompletions":10}}},"JobStatus":{"JobIteration":{"Index":7}}}"#;
const GLOBAL_JOB: &str =
    r#"{"ID":"s","Spec":{"Name":"job","Mode":{"GlobalJob":{}}},"JobStatus":{"JobIteration":{"Index":7}}}"#;

fn watched(service: &str, tasks: &[TestTask]) -> WatchState {
    let mut state = WatchState::default();
    state.apply(put("service", service, false));
    for task in tasks {
        state.apply(task.event());
    }
    let ids: Vec<_> = tasks.iter().map(|task| task.id).chain(["s"]).collect();
    state.apply(synced(&ids));
    state
}

/// Renders a service's progress as lines of text. The summary comes first, then one `LABEL STATE ERROR` line per task.
/// If the service has converged, the last line is `running` or `complete`.
fn progress_lines(state: &WatchState, update: &UpdateProgress) -> Vec<String> {
    let progress = service_progress(state, update, true).unwrap();
    let line = |line: TaskLine| format!("{} {} {}", line.label, line.state, line.error).trim_end().to_owned();
    let completion = progress.completion.map(|completion| match completion {
        Completion::Running { .. } => "running".to_owned(),
        Completion::NoEligibleNode => "no node".to_owned(),
        Completion::JobComplete => "complete".to_owned(),
        Completion::Scheduled(_) => "scheduled".to_owned(),
    });
    progress
        .view
        .summary
        .into_iter()
        .chain(progress.view.tasks.into_iter().map(line))
        .chain(completion)
        .collect()
}

fn default_lines(state: &WatchState) -> Vec<String> {
    progress_lines(state, &UpdateProgress::default())
}

#[test]
fn progress_is_not_shown_until_initial_state_is_received() {
    let mut state = WatchState::default();
    state.apply(put("service", WEB, false));
    assert!(service_progress(&state, &UpdateProgress::default(), false).is_none());
    state.apply(synced(&["s"]));
    assert_eq!(default_lines(&state), ["overall progress: 0 out of 2 tasks"]);
}

#[test]
fn progress_of_replica_is_taken_from_its_newest_task() {
    let mut state = watched(
        WEB,
        &[
            test_task("a", 1, 1, "failed", "shutdown"),
            test_task("b", 1, 2, "running", "running"),
            test_task("c", 2, 1, "preparing", "running"),
        ],
    );
    assert_eq!(default_lines(&state), ["overall progress: 1 out of 2 tasks", "1/2 running", "2/2 preparing"]);
    state.apply(test_task("d", 2, 3, "running", "running").event());
    assert_eq!(
        default_lines(&state),
        ["overall progress: 2 out of 2 tasks", "1/2 running", "2/2 running", "running"]
    );
    let completion = service_progress(&state, &UpdateProgress::default(), false).unwrap().completion;
    assert_eq!(
        completion,
        Some(Completion::Running { monitor: Some(Duration::from_secs(7)), updated: false })
    );
}

#[test]
fn service_does_not_converge_while_outdated_task_is_running() {
    let old = TestTask { outdated: true, ..test_task("a", 1, 1, "running", "running") };
    let mut state = watched(WEB, &[old, test_task("b", 2, 1, "running", "running")]);
    assert_eq!(default_lines(&state), ["overall progress: 1 out of 2 tasks", "2/2 running"]);
    let paused = UpdateProgress { stopped_earlier: true, ..UpdateProgress::default() };
    assert_eq!(
        progress_lines(&state, &paused),
        ["overall progress: 2 out of 2 tasks", "2/2 running", "running"],
        "outdated tasks must count when an earlier update is paused"
    );
    state.apply(test_task("c", 1, 2, "running", "running").event());
    assert_eq!(
        default_lines(&state).last().unwrap(),
        "2/2 running",
        "must not converge while the outdated task runs"
    );
    state.apply(TestTask { outdated: true, ..test_task("a", 1, 1, "running", "shutdown") }.event());
    assert_eq!(default_lines(&state).last().unwrap(), "running");
}

#[test]
fn service_does_not_converge_while_it_has_surplus_tasks() {
    let state = watched(
        r#"{"ID":"s","Spec":{"Mode":{"Replicated":{"Replicas":1}}}}"#,
        &[test_task("a", 1, 1, "running", "running"), test_task("b", 2, 1, "running", "running")],
    );
    assert!(service_progress(&state, &UpdateProgress::default(), false).unwrap().completion.is_none());
}

#[test]
fn task_error_is_shown_until_task_runs() {
    let pending = TestTask { error: "no suitable node", ..test_task("a", 1, 1, "pending", "running") };
    let crashed = TestTask { error: "task: non-zero exit (1)", ..test_task("b", 2, 1, "failed", "shutdown") };
    let mut state = watched(WEB, &[pending, crashed, test_task("c", 2, 2, "ready", "ready")]);
    assert_eq!(
        default_lines(&state),
        [
            "overall progress: 0 out of 2 tasks",
            "1/2 pending no suitable node",
            "2/2 ready task: non-zero exit (1)"
        ]
    );
    for event in [test_task("a", 1, 1, "running", "running"), test_task("c", 2, 2, "running", "running")] {
        state.apply(event.event());
    }
    assert_eq!(default_lines(&state)[1..], ["1/2 running", "2/2 running", "running"]);
}

#[test]
fn failed_task_shows_its_error_until_replaced() {
    let ended = TestTask { error: "task: non-zero exit (1)", ..test_task("a", 1, 1, "failed", "shutdown") };
    let state = watched(WEB, &[ended, test_task("b", 2, 1, "running", "running")]);
    assert_eq!(
        default_lines(&state),
        ["overall progress: 1 out of 2 tasks", "1/2 failed task: non-zero exit (1)", "2/2 running"]
    );
}

/// A service that runs once, such as a database migration, has converged when its task completes. This does not apply
/// if the restart condition is `any`, because the completed task will then be restarted.
#[test]
fn completed_task_counts_as_converged_unless_it_will_restart() {
    let once = r#"{"ID":"s","Spec":{"Name":"migrate","Mode":{"Replicated":{"Replicas":1}},"TaskTemplate":
        {"RestartPolicy":{"Condition":"CONDITION"}}}}"#;
    for (condition, is_done) in [("none", true), ("on-failure", true), ("any", false)] {
        let service = once.replace("CONDITION", condition);
        let state = watched(&service, &[test_task("a", 1, 1, "complete", "shutdown")]);
        assert_eq!(default_lines(&state).last().unwrap() == "running", is_done, "{condition}");
    }
}

#[test]
fn progress_of_global_service_uses_number_of_existing_tasks_as_total() {
    let mut state = watched(GLOBAL, &[]);
    assert_eq!(default_lines(&state), ["overall progress: waiting for new tasks"]);
    state.apply(test_task("a", 0, 1, "running", "running").event());
    assert_eq!(
        default_lines(&state),
        ["overall progress: 1 out of 1 tasks", "node0aaaaaaa running", "running"]
    );
}

#[test]
fn global_service_waits_for_failed_task_only_while_its_node_is_eligible() {
    let eligible = GLOBAL.replacen('{', r#"{"EligibleNodes":["node2aaaaaaaaaa"],"#, 1);
    let tasks = [test_task("a", 1, 1, "running", "running"), test_task("b", 2, 1, "rejected", "shutdown")];
    assert_eq!(
        default_lines(&watched(&eligible, &tasks)),
        ["overall progress: 1 out of 2 tasks", "node1aaaaaaa running", "node2aaaaaaa rejected"]
    );
    assert_eq!(default_lines(&watched(GLOBAL, &tasks)).last().unwrap(), "running");
    assert_eq!(default_lines(&watched(&eligible, &tasks[..1]))[0], "overall progress: 1 out of 2 tasks");

    let [running, rejected] = tasks;
    let state = watched(&eligible, &[running, TestTask { outdated: true, ..rejected }]);
    let update = UpdateProgress { is_active: true, ..UpdateProgress::default() };
    assert_eq!(progress_lines(&state, &update)[0], "overall progress: 1 out of 2 tasks");
    assert_eq!(default_lines(&state)[0], "overall progress: 1 out of 1 tasks");
}

#[test]
fn rollback_does_not_count_task_that_completed_before_the_update() {
    let service = WEB.replace(r#""Name""#, r#""TaskTemplate":{"RestartPolicy":{"Condition":"none"}},"Name""#);
    let failed = |id, slot| TestTask { outdated: true, ..test_task(id, slot, 2, "failed", "shutdown") };
    let complete = |id, slot, second| test_task(id, slot, second, "complete", "shutdown");
    let state =
        watched(&service, &[failed("a", 1), complete("b", 1, 3), complete("c", 2, 1), failed("d", 2)]);
    let update = UpdateProgress { is_active: true, ..UpdateProgress::default() };
    assert_eq!(progress_lines(&state, &update)[0], "overall progress: 1 out of 2 tasks");
}

#[test]
fn rollback_is_shown_in_summary() {
    let state = watched(WEB, &[test_task("a", 1, 1, "running", "running")]);
    let update = UpdateProgress {
        rolling_back: true,
        message: Some("manually requested rollback".to_owned()),
        ..UpdateProgress::default()
    };
    assert_eq!(
        progress_lines(&state, &update)[..2],
        ["rollback: manually requested rollback", "overall progress: rolling back update: 1 out of 2 tasks"]
    );
}

#[test]
fn only_the_rebalance_command_waits_for_rebalancing_to_finish() {
    let moving = WEB.replacen(r#""ID":"s","#, r#""ID":"s","Rebalance":{"Parallelism":1,"Moved":1},"#, 1);
    let tasks = || [test_task("a", 1, 1, "running", "running"), test_task("b", 2, 1, "running", "running")];
    let state = watched(&moving, &tasks());
    assert!(service_progress(&state, &UpdateProgress::default(), false).unwrap().completion.is_some());
    assert_eq!(
        default_lines(&state),
        [
            "overall progress: 2 out of 2 tasks",
            "rebalance: 1 task moved so far",
            "1/2 running",
            "2/2 running"
        ]
    );
    let mut state = state;
    state.apply(put("service", &moving.replacen(r#""Moved":1"#, r#""Moved":2"#, 1), false));
    state.apply(put("service", WEB, false));
    assert_eq!(
        default_lines(&state),
        [
            "overall progress: 2 out of 2 tasks",
            "rebalance: 2 tasks moved",
            "1/2 running",
            "2/2 running",
            "running"
        ]
    );
}

/// A task's real state is unknown while its node is down. The service therefore does not count as converged, whether or
/// not the task matches the current spec.
#[test]
fn task_on_down_node_blocks_convergence() {
    let reason = "waiting because the node that holds the task's volume is down";
    for outdated in [false, true] {
        let mut state = watched(WEB, &[test_task("a", 1, 1, "running", "running")]);
        let waits = TestTask { error: reason, outdated, ..test_task("b", 2, 1, "running", "running") };
        let WatchEvent::Put { index, object, outdated, .. } = waits.event() else { unreachable!() };
        state.apply(WatchEvent::Put {
            index,
            object,
            outdated,
            waits_for_node: true,
            stopping: false,
            more: false,
        });
        let line = format!("2/2 running {reason}");
        assert_eq!(
            default_lines(&state),
            ["overall progress: 1 out of 2 tasks", "1/2 running", line.as_str()]
        );
        state.apply(test_task("b", 2, 1, "running", "running").event());
        assert_eq!(default_lines(&state).last().unwrap(), "running", "must converge once the node is back");
    }
}

#[test]
fn progress_output_of_job_contains_number_of_completed_tasks() {
    let failed = TestTask { error: "task: non-zero exit (1)", ..test_task("b", 1, 1, "failed", "shutdown") };
    let state = watched(
        JOB,
        &[
            test_task("a", 0, 1, "complete", "complete"),
            failed,
            test_task("c", 1, 2, "preparing", "complete"),
        ],
    );
    assert_eq!(
        default_lines(&state),
        [
            "job progress:  1 out of 10 complete",
            "active tasks: 1 out of 2 tasks",
            " 1/10 complete",
            " 2/10 preparing task: non-zero exit (1)"
        ]
    );
}

#[test]
fn global_job_progress_ignores_tasks_of_earlier_runs() {
    let mut state = watched(GLOBAL_JOB, &[]);
    assert_eq!(default_lines(&state), ["job progress: waiting for tasks"]);
    state.apply(test_task("a", 0, 1, "running", "complete").event());
    assert_eq!(default_lines(&state), ["job progress: 0 out of 1 complete", "node0aaaaaaa running"]);
    state.apply(test_task("a", 0, 1, "complete", "complete").event());
    assert_eq!(
        default_lines(&state),
        ["job progress: 1 out of 1 complete", "node0aaaaaaa complete", "complete"]
    );
    state.apply(put("service", &GLOBAL_JOB.replace('7', "8"), false));
    assert_eq!(
        default_lines(&state),
        ["job progress: waiting for tasks"],
        "tasks of earlier iterations must not count"
    );
}

#[test]
fn service_is_considered_removed_if_snapshot_does_not_contain_it() {
    let mut state = WatchState::default();
    state.apply(put("service", WEB, false));
    state.apply(synced(&[]));
    assert!(state.is_removed());
}
