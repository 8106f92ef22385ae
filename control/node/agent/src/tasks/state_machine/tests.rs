//! Table-driven tests of the task state machine, and tests of complete task lifecycles.

use std::path::PathBuf;

use mesh_model::spec::{HealthConfig, HealthTest};

use super::*;

fn report_failure(cause: TaskCause, err: &str) -> Step {
    Step::Report(Report {
        state: TaskState::Failed,
        message: "started",
        err: err.to_owned(),
        cause: Some(cause),
    })
}

fn eviction() -> Interruption {
    Interruption::Eviction {
        error: "evicted".to_owned(),
    }
}

fn prepared() -> PreparedTask {
    PreparedTask {
        netns: PathBuf::from("/run/mesh/netns/t"),
        container_id: "c".repeat(64),
        health: None,
        local_data: mesh_model::object::LocalData::default(),
    }
}

/// Returns a prepared task that has a health check.
fn probed() -> PreparedTask {
    let test = HealthTest::Exec(vec!["x".to_owned()]);
    let config = HealthConfig {
        test,
        ..HealthConfig::default()
    };
    PreparedTask {
        health: HealthCheck::resolve(&config, &HealthConfig::default()),
        ..prepared()
    }
}

/// Returns a task whose process is running and whose health status is `health`.
fn with_health(state: TaskState, health: Health, wanted: Wanted) -> TaskRun {
    let process = Process::Running { pid: 7 };
    let health_error = "health check failed: x".to_owned();
    TaskRun {
        prepared: Some(probed()),
        process,
        health,
        health_error,
        ..live(state, wanted)
    }
}

/// Docker can be slow to report an exit code. An unhealthy task must keep its health check error in the meantime,
/// instead of reporting that the exit code is unknown.
#[test]
fn unhealthy_task_keeps_its_error_while_exit_code_is_unknown() {
    let complaint_of = |health| {
        let mut run = with_health(TaskState::Running, health, Wanted::Running);
        run.mark_process_gone();
        run.health_error
    };
    assert_eq!(complaint_of(Health::Unhealthy), "health check failed: x");
    assert_eq!(
        complaint_of(Health::Healthy),
        "the process has exited; its exit code is not known yet"
    );
}

#[test]
fn oom_kill_is_reported_in_task_error() {
    let killed = TaskRun {
        process: Process::Exited { code: 137 },
        out_of_memory: true,
        ..live(TaskState::Running, Wanted::Running)
    };
    let why = "task: non-zero exit (137): out of memory; consider raising --limit-memory";
    assert_eq!(next(&killed), report_failure(TaskCause::Exited, why));
}

#[test]
fn evicted_task_fails_only_after_its_process_has_exited() {
    let evicted = TaskRun {
        ended_by: Some(eviction()),
        ..live(TaskState::Running, Wanted::Running)
    };
    assert_eq!(next(&evicted), Step::Wait);
    let killed = TaskRun {
        process: Process::Exited { code: KILLED },
        ..evicted
    };
    assert_eq!(
        next(&killed),
        report(TaskState::Failed, "started", "evicted".to_owned())
    );
}

#[test]
fn next_step_of_task_depends_on_its_health_status() {
    use TaskState::{Running, Starting};
    let run = |state, health| with_health(state, health, Wanted::Running);
    let withdrawn = |run: TaskRun| TaskRun {
        endpoint_phase: EndpointPhase::Draining,
        ..run
    };
    let with_exit = |run: TaskRun, code| TaskRun {
        process: Process::Exited { code },
        ..run
    };
    let flushed = |run: TaskRun| TaskRun { flushed: true, ..run };
    let failed_report = |code: &str| {
        report_failure(
            TaskCause::Unhealthy,
            &format!("task: {code}unhealthy container (health check failed: x)"),
        )
    };
    let cases = [
        ("not healthy yet", run(Starting, Health::Starting), Step::Wait),
        (
            "healthy",
            run(Starting, Health::Healthy),
            report_state(Running, "started"),
        ),
        (
            "never healthy",
            run(Starting, Health::Unhealthy),
            Step::Place(EndpointPhase::Draining),
        ),
        (
            "never healthy, withdrawn",
            withdrawn(run(Starting, Health::Unhealthy)),
            Step::Run(Operation::Stop),
        ),
        (
            "never healthy, stopped",
            with_exit(withdrawn(run(Starting, Health::Unhealthy)), 0),
            failed_report(""),
        ),
        ("failing", run(Running, Health::Failing), Step::Wait),
        ("healthy again", run(Running, Health::Healthy), Step::Wait),
        (
            "unhealthy: removed from load balancers first",
            run(Running, Health::Unhealthy),
            Step::Place(EndpointPhase::Draining),
        ),
        (
            "unhealthy: waiting for the load balancer update",
            TaskRun {
                settled: false,
                ..withdrawn(run(Running, Health::Unhealthy))
            },
            Step::Wait,
        ),
        (
            "unhealthy: then signalled",
            withdrawn(run(Running, Health::Unhealthy)),
            Step::Run(Operation::Stop),
        ),
        (
            "unhealthy: exited",
            with_exit(withdrawn(run(Running, Health::Unhealthy)), 143),
            failed_report("non-zero exit (143): "),
        ),
        (
            "failing, and exited by itself",
            with_exit(run(Running, Health::Failing), 1),
            report_failure(TaskCause::Exited, "task: non-zero exit (1)"),
        ),
        (
            "unhealthy, and asked to stop",
            flushed(with_exit(
                with_health(Running, Health::Unhealthy, Wanted::Stopped),
                143,
            )),
            report_state(TaskState::Shutdown, "shutdown"),
        ),
    ];
    for (name, run, step) in cases {
        assert_eq!(next(&run), step, "{name}");
    }
}

#[test]
fn health_status_is_starting_after_task_is_recovered() {
    let run = TaskRun::adopted(
        Wanted::Running,
        TaskState::Ready,
        Some((probed(), RunState::Prepared)),
    );
    assert_eq!(run.health, Health::Starting);
    let run = TaskRun::adopted(
        Wanted::Running,
        TaskState::Ready,
        Some((prepared(), RunState::Prepared)),
    );
    assert_eq!(run.health, Health::None);
}

#[test]
fn health_checks_run_only_for_starting_or_running_tasks() {
    use TaskState::{Failed, Ready, Running, Starting};
    let cases = [
        (
            "starting",
            with_health(Starting, Health::Starting, Wanted::Running),
            true,
        ),
        (
            "running",
            with_health(Running, Health::Failing, Wanted::Running),
            true,
        ),
        (
            "unhealthy",
            with_health(Running, Health::Unhealthy, Wanted::Running),
            false,
        ),
        (
            "stopping",
            with_health(Running, Health::Healthy, Wanted::Stopped),
            false,
        ),
        (
            "finished",
            with_health(Failed, Health::Healthy, Wanted::Running),
            false,
        ),
        (
            "not started",
            TaskRun {
                prepared: Some(probed()),
                ..run(Ready, Wanted::Running)
            },
            false,
        ),
        ("without a health check", live(Running, Wanted::Running), false),
    ];
    for (name, run, probes) in cases {
        assert_eq!(run.check().is_some(), probes, "{name}");
    }
}

#[test]
fn task_with_health_check_receives_traffic_only_while_healthy() {
    for (health, serves) in [
        (Health::None, true),
        (Health::Starting, false),
        (Health::Healthy, true),
        (Health::Failing, false),
        (Health::Unhealthy, false),
    ] {
        let run = with_health(TaskState::Running, health, Wanted::Running);
        assert_eq!((run.serves(), run.container().unwrap().health), (serves, health));
    }
}

fn run(state: TaskState, wanted: Wanted) -> TaskRun {
    TaskRun {
        state,
        ..TaskRun::new(wanted)
    }
}

/// Returns a task in the given `state`. The task has been prepared, and its network endpoints are attached. If `state`
/// is `Running` or later, the task also has a running process.
fn live(state: TaskState, wanted: Wanted) -> TaskRun {
    let process = if state >= TaskState::Running {
        Process::Running { pid: 7 }
    } else {
        Process::None
    };
    TaskRun {
        prepared: Some(prepared()),
        endpoint_phase: EndpointPhase::Attached,
        process,
        ..run(state, wanted)
    }
}

/// Returns a stopping task that has been removed from the load balancers of all nodes.
fn cleared(state: TaskState) -> TaskRun {
    let endpoint_phase = EndpointPhase::Draining;
    TaskRun {
        endpoint_phase,
        departure: DeparturePhase::Draining,
        ..live(state, Wanted::Stopped)
    }
}

fn failure(error: &str, origin: Origin) -> Failure {
    Failure {
        error: error.to_owned(),
        origin,
    }
}

#[test]
fn each_task_state_has_expected_next_step() {
    use TaskState::{
        Accepted, Assigned, Complete, Failed, Preparing, Ready, Rejected, Running, Shutdown, Starting,
    };
    let exited = |code| Process::Exited { code };
    let cases: Vec<(&str, TaskRun, Step)> = vec![
        (
            "new",
            run(Assigned, Wanted::Running),
            report_state(Accepted, "accepted"),
        ),
        (
            "accepted",
            run(Accepted, Wanted::Ready),
            report_state(Preparing, "preparing"),
        ),
        (
            "unprepared",
            run(Preparing, Wanted::Ready),
            Step::Run(Operation::Prepare),
        ),
        (
            "prepared",
            TaskRun {
                endpoint_phase: EndpointPhase::Detached,
                ..live(Preparing, Wanted::Ready)
            },
            Step::Place(EndpointPhase::Attached),
        ),
        (
            "not yet attached",
            TaskRun {
                settled: false,
                ..live(Preparing, Wanted::Ready)
            },
            Step::Wait,
        ),
        (
            "attached",
            live(Preparing, Wanted::Running),
            report_state(Ready, "prepared"),
        ),
        (
            "ready waits for its desired state",
            live(Ready, Wanted::Ready),
            Step::Wait,
        ),
        (
            "ready starts",
            live(Ready, Wanted::Running),
            report_state(Starting, "starting"),
        ),
        (
            "starting",
            live(Starting, Wanted::Running),
            Step::Run(Operation::Start),
        ),
        (
            "started",
            TaskRun {
                process: Process::Running { pid: 7 },
                ..live(Starting, Wanted::Running)
            },
            report_state(Running, "started"),
        ),
        ("running", live(Running, Wanted::Running), Step::Wait),
        (
            "killed",
            TaskRun {
                process: exited(137),
                ..live(Running, Wanted::Running)
            },
            report_failure(TaskCause::Exited, "task: non-zero exit (137)"),
        ),
        (
            "exited with code 0",
            TaskRun {
                process: exited(0),
                ..live(Running, Wanted::Running)
            },
            report_state(Complete, "finished"),
        ),
        (
            "ended before it was seen running",
            TaskRun {
                process: exited(1),
                ..live(Starting, Wanted::Running)
            },
            report_failure(TaskCause::Exited, "task: non-zero exit (1)"),
        ),
        (
            "stop: drained first",
            live(Running, Wanted::Stopped),
            Step::Place(EndpointPhase::Draining),
        ),
        (
            "stop: waiting for the load balancer update",
            TaskRun {
                endpoint_phase: EndpointPhase::Draining,
                settled: false,
                ..live(Running, Wanted::Stopped)
            },
            Step::Wait,
        ),
        (
            "stop: then signalled",
            TaskRun {
                endpoint_phase: EndpointPhase::Draining,
                ..live(Running, Wanted::Stopped)
            },
            Step::Run(Operation::Stop),
        ),
        (
            "stopped",
            TaskRun {
                process: exited(143),
                flushed: true,
                ..live(Running, Wanted::Stopped)
            },
            report_state(Shutdown, "shutdown"),
        ),
        (
            "stopped before it ran",
            live(Ready, Wanted::Stopped),
            report_state(Shutdown, "shutdown"),
        ),
        (
            "unassigned early",
            run(Assigned, Wanted::Gone),
            report_state(Shutdown, "shutdown"),
        ),
        (
            "no such image",
            TaskRun {
                failure: Some(failure("No such image", Origin::Spec)),
                ..run(Preparing, Wanted::Running)
            },
            report(Rejected, "failed", "No such image".into()),
        ),
        (
            "failed to start",
            TaskRun {
                failure: Some(failure("exec", Origin::Task)),
                ..live(Starting, Wanted::Running)
            },
            report(Failed, "failed", "exec".into()),
        ),
        (
            "finished: detached from the network",
            TaskRun {
                process: exited(1),
                flushed: true,
                ..live(Failed, Wanted::Running)
            },
            Step::Place(EndpointPhase::Detached),
        ),
        (
            "finished: removed from the runtime",
            TaskRun {
                endpoint_phase: EndpointPhase::Detached,
                ..live(Failed, Wanted::Running)
            },
            Step::Run(Operation::Remove),
        ),
        (
            "finished: kept while assigned",
            TaskRun {
                removed: true,
                ..run(Failed, Wanted::Running)
            },
            Step::Wait,
        ),
        (
            "finished: forgotten",
            TaskRun {
                removed: true,
                ..run(Failed, Wanted::Gone)
            },
            Step::Forget,
        ),
        (
            "busy",
            TaskRun {
                busy: Some(Operation::Stop),
                ..live(Running, Wanted::Running)
            },
            Step::Wait,
        ),
    ];
    for (name, run, step) in cases {
        assert_eq!(next(&run), step, "{name}");
    }
}

#[test]
fn task_is_deregistered_and_drained_before_it_is_stopped() {
    use TaskState::{Failed, Running};
    let exited = |code| Process::Exited { code };
    let cases: Vec<(&str, TaskRun, Step)> = vec![
        (
            "stopping: keeps serving until deregistered",
            TaskRun {
                departure: DeparturePhase::Deregistering,
                ..live(Running, Wanted::Stopped)
            },
            Step::Wait,
        ),
        (
            "stopping: removed from local load balancers",
            TaskRun {
                departure: DeparturePhase::Draining,
                ..live(Running, Wanted::Stopped)
            },
            Step::Place(EndpointPhase::Draining),
        ),
        (
            "stopping: connections are drained",
            cleared(Running),
            Step::Run(Operation::Drain),
        ),
        (
            "stopping: then signalled",
            TaskRun {
                departure: DeparturePhase::Drained,
                ..cleared(Running)
            },
            Step::Run(Operation::Stop),
        ),
        (
            "exited during deregistration",
            TaskRun {
                departure: DeparturePhase::Deregistering,
                process: exited(1),
                ..live(Running, Wanted::Stopped)
            },
            Step::Run(Operation::Flush),
        ),
        (
            "stopped: data is flushed",
            TaskRun {
                process: exited(143),
                ..live(Running, Wanted::Stopped)
            },
            Step::Run(Operation::Flush),
        ),
        (
            "finished: data is flushed",
            TaskRun {
                process: exited(1),
                ..live(Failed, Wanted::Running)
            },
            Step::Run(Operation::Flush),
        ),
    ];
    for (name, run, step) in cases {
        assert_eq!(next(&run), step, "{name}");
    }
}

#[test]
fn desired_state_maps_to_ready_running_or_stopped() {
    for (desired, wanted) in [
        (TaskState::Ready, Wanted::Ready),
        (TaskState::Running, Wanted::Running),
        (TaskState::Complete, Wanted::Running),
        (TaskState::Shutdown, Wanted::Stopped),
        (TaskState::Remove, Wanted::Stopped),
    ] {
        assert_eq!(Wanted::of(desired), wanted, "{desired:?}");
    }
}

#[test]
fn recovered_task_resumes_from_state_reported_by_runtime() {
    use TaskState::{Complete, Preparing, Ready, Running, Starting};
    let found = |state| Some((prepared(), state));
    let up = RunState::Running { pid: 7 };
    let lost = Step::Report(Interruption::Lost.report(false));
    let cases = [
        ("still running", Running, found(up.clone()), Step::Wait),
        ("started, unreported", Starting, found(up.clone()), Step::Wait),
        (
            "exited while the daemon was down",
            Running,
            found(RunState::Exited { code: 3 }),
            report_failure(TaskCause::Exited, "task: non-zero exit (3)"),
        ),
        ("vanished", Running, None, lost.clone()),
        ("vanished while starting", Starting, None, lost),
        ("not started", Preparing, None, Step::Run(Operation::Prepare)),
        (
            "prepared, then lost its namespace",
            Ready,
            None,
            Step::Run(Operation::Prepare),
        ),
        (
            "finished, not removed",
            Complete,
            found(RunState::Exited { code: 0 }),
            Step::Run(Operation::Remove),
        ),
        ("finished", Complete, None, Step::Wait),
    ];
    for (name, state, found, step) in cases {
        assert_eq!(
            next(&TaskRun::adopted(Wanted::Running, state, found)),
            step,
            "{name}"
        );
    }
}

/// Runs the state machine until it waits or forgets the task, with every operation succeeding. Returns the steps taken.
fn run_until_idle(run: &mut TaskRun) -> Vec<Step> {
    let mut steps = Vec::new();
    loop {
        let step = next(run);
        match &step {
            Step::Wait | Step::Forget => return steps,
            Step::Report(report) => {
                assert!(
                    report.state > run.state,
                    "{:?} after {:?}",
                    report.state,
                    run.state
                );
                run.state = report.state;
            }
            Step::Place(endpoint_phase) => run.endpoint_phase = *endpoint_phase,
            Step::Run(Operation::Prepare) => run.prepared = Some(prepared()),
            Step::Run(Operation::Start) => run.process = Process::Running { pid: 7 },
            Step::Run(Operation::Drain) => run.departure = DeparturePhase::Drained,
            Step::Run(Operation::Stop) => run.process = Process::Exited { code: 143 },
            Step::Run(Operation::Flush) => run.flushed = true,
            Step::Run(Operation::Remove) => {
                run.prepared = None;
                run.removed = true;
            }
        }
        steps.push(step);
        assert!(
            steps.len() < 50,
            "the state machine does not terminate: {steps:?}"
        );
    }
}

#[test]
fn task_always_ends_up_in_its_desired_state() {
    for wanted in [Wanted::Ready, Wanted::Running, Wanted::Stopped, Wanted::Gone] {
        for later in [Wanted::Ready, Wanted::Running, Wanted::Stopped, Wanted::Gone] {
            let mut run = TaskRun::new(wanted);
            run_until_idle(&mut run);
            run.wanted = run.wanted.max(later);
            run_until_idle(&mut run);
            let expected = match run.wanted {
                Wanted::Ready => TaskState::Ready,
                Wanted::Running => TaskState::Running,
                Wanted::Stopped | Wanted::Gone => TaskState::Shutdown,
            };
            assert_eq!(run.state, expected, "{wanted:?} then {later:?}");
        }
    }
}

#[test]
fn task_is_drained_then_stopped_then_removed_on_shutdown() {
    let mut run = TaskRun {
        departure: DeparturePhase::Draining,
        ..live(TaskState::Running, Wanted::Gone)
    };
    let steps = run_until_idle(&mut run);
    assert_eq!(
        steps,
        [
            Step::Place(EndpointPhase::Draining),
            Step::Run(Operation::Drain),
            Step::Run(Operation::Stop),
            Step::Run(Operation::Flush),
            report_state(TaskState::Shutdown, "shutdown"),
            Step::Place(EndpointPhase::Detached),
            Step::Run(Operation::Remove),
        ]
    );
}

#[test]
fn reboot_and_eviction_shut_down_task_that_runs_until_exit() {
    let exited = |code| TaskRun {
        process: Process::Exited { code },
        until_exit: true,
        ..live(TaskState::Running, Wanted::Running)
    };
    for (run, state) in [
        (exited(0), TaskState::Complete),
        (exited(KILLED), TaskState::Failed),
        (
            TaskRun {
                ended_by: Some(Interruption::HostShutdown),
                ..exited(0)
            },
            TaskState::Shutdown,
        ),
        (
            TaskRun {
                ended_by: Some(eviction()),
                ..exited(KILLED)
            },
            TaskState::Shutdown,
        ),
    ] {
        assert!(
            matches!(next(&run), Step::Report(report) if report.state == state),
            "{run:?}"
        );
    }
}

/// Returns the final state and cause of a running task that exits with `code` after `interruptions`.
fn end_after(interruptions: &[Interruption], health: Health, code: i32) -> (TaskState, Option<TaskCause>) {
    let mut run = with_health(TaskState::Running, health, Wanted::Running);
    run.process = Process::Exited { code };
    for interruption in interruptions {
        run.interrupt(interruption.clone());
    }
    match next(&run) {
        Step::Report(report) => (report.state, report.cause),
        step => panic!("{step:?}"),
    }
}

#[test]
fn lost_task_neither_fails_nor_completes() {
    for code in [0, 1, KILLED] {
        assert_eq!(
            end_after(&[Interruption::Lost], Health::Healthy, code),
            (TaskState::Shutdown, Some(TaskCause::Exited))
        );
    }
}

#[test]
fn order_of_interruptions_does_not_matter() {
    let ascending = [
        Interruption::Runtime,
        eviction(),
        Interruption::Lost,
        Interruption::HostShutdown,
    ];
    for (index, higher) in ascending.iter().enumerate() {
        let expected = higher.report(false);
        for lower in &ascending[..index] {
            for pair in [[lower.clone(), higher.clone()], [higher.clone(), lower.clone()]] {
                assert_eq!(
                    end_after(&pair, Health::Healthy, KILLED),
                    (expected.state, expected.cause)
                );
            }
        }
    }
}

#[test]
fn interruption_does_not_hide_own_end_of_task() {
    assert_eq!(
        end_after(&[Interruption::Runtime], Health::Unhealthy, 0),
        (TaskState::Failed, Some(TaskCause::Unhealthy))
    );
    assert_eq!(
        end_after(&[eviction()], Health::Healthy, 0),
        (TaskState::Complete, None)
    );
}
