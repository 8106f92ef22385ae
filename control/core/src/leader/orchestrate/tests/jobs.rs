//! Tests of replicated and global jobs.

use mesh_model::spec::ServiceSpec;

use super::*;

fn job(max_concurrent: u32, total_completions: u32) -> ServiceSpec {
    let mode = ServiceMode::ReplicatedJob {
        max_concurrent,
        total_completions,
    };
    ServiceSpec {
        mode,
        ..service_spec("job", 0)
    }
}

fn global_job() -> ServiceSpec {
    ServiceSpec {
        mode: ServiceMode::GlobalJob,
        ..service_spec("job", 0)
    }
}

/// Returns settings for the fake agents that make every task end in `state` after running for one second.
fn ending(state: TaskState) -> Behaviour {
    Behaviour {
        ends: Some((secs(1), state)),
        ..Behaviour::default()
    }
}

fn completed(cluster: &VirtualCluster, service: ServiceId) -> usize {
    cluster
        .store
        .service_tasks(service)
        .filter(|task| task.status.state == TaskState::Complete)
        .count()
}

/// Returns the tasks of `service` that are meant to run and are not yet in a final state.
fn unfinished(cluster: &VirtualCluster, service: ServiceId) -> Vec<Task> {
    let mut tasks = cluster.live(service);
    tasks.retain(|task| !task.status.state.is_final());
    tasks
}

#[test]
fn job_honours_total_completions_and_concurrency() {
    for (most, total) in [(1, 0), (0, 0), (1, 1), (1, 3), (2, 5), (5, 5), (9, 4)] {
        let mut cluster = VirtualCluster::new(3, 5);
        cluster.set_behaviour(ending(TaskState::Complete));
        let service = cluster.create_service(job(most, total)).unwrap();
        let mut peak = 0;
        for _ in 0..600 {
            cluster.run_for(Duration::from_millis(10));
            peak = peak.max(unfinished(&cluster, service).len());
        }
        assert_eq!(peak, most.min(total) as usize, "{most} of {total}");
        assert_eq!(completed(&cluster, service), total as usize);
        let mut slots: Vec<_> = cluster
            .store
            .service_tasks(service)
            .map(|task| task.slot)
            .collect();
        slots.sort_unstable();
        assert_eq!(
            slots,
            (1..=total).collect::<Vec<_>>(),
            "each completion has a slot of its own"
        );
        let at_rest = cluster.applied;
        cluster.new_leader();
        cluster.run_for(secs(60));
        assert!(
            cluster
                .store
                .service_tasks(service)
                .all(|task| task.job_iteration == Some(0))
        );
        assert_eq!(
            cluster.applied, at_rest,
            "a finished job should cause no more writes"
        );
    }
}

#[test]
fn failed_job_task_restarts_in_same_slot_after_delay() {
    let mut cluster = VirtualCluster::new(2, 5);
    cluster.set_behaviour(ending(TaskState::Failed));
    let mut spec = job(2, 3);
    spec.task.restart.delay = secs(5);
    let service = cluster.create_service(spec).unwrap();
    let mut peak = 0;
    for _ in 0..2000 {
        cluster.run_for(Duration::from_millis(10));
        peak = peak.max(unfinished(&cluster, service).len());
    }
    assert_eq!(
        (peak, completed(&cluster, service)),
        (2, 0),
        "a slot waiting to restart should count against the concurrency limit"
    );
    let failed = cluster
        .store
        .service_tasks(service)
        .filter(|task| task.status.state == TaskState::Failed);
    assert_eq!(
        failed.filter(|task| task.slot == 1).count(),
        4,
        "each attempt takes 1 s of running plus a 5 s delay"
    );
    cluster.set_behaviour(ending(TaskState::Complete));
    cluster.run_for(secs(20));
    assert_eq!(
        (completed(&cluster, service), unfinished(&cluster, service).len()),
        (3, 0)
    );
}

#[test]
fn job_restart_attempts_are_counted_per_slot() {
    let mut cluster = VirtualCluster::new(1, 5);
    cluster.set_behaviour(ending(TaskState::Failed));
    let mut spec = job(2, 4);
    spec.task.restart.max_attempts = 2;
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(secs(60));
    let tasks: Vec<_> = cluster.store.service_tasks(service).cloned().collect();
    assert!(tasks.iter().all(|task| task.desired_state == TaskState::Shutdown));
    assert_eq!(
        tasks.len(),
        12,
        "expected one attempt and two restarts in each of four slots"
    );
    cluster.new_leader();
    cluster.run_for(secs(60));
    assert_eq!(cluster.store.service_tasks(service).count(), 12);
}

#[test]
fn job_task_is_not_restarted_after_success_or_when_restarts_are_disabled() {
    let cases = [
        (RestartCondition::None, TaskState::Failed, 0),
        (RestartCondition::None, TaskState::Complete, 3),
        (RestartCondition::OnFailure, TaskState::Complete, 3),
        (RestartCondition::Any, TaskState::Complete, 3),
    ];
    for (condition, state, completions) in cases {
        let mut cluster = VirtualCluster::new(1, 5);
        cluster.set_behaviour(ending(state));
        let mut spec = job(1, 3);
        spec.task.restart.condition = condition;
        let service = cluster.create_service(spec).unwrap();
        cluster.run_for(secs(20));
        assert_eq!(
            completed(&cluster, service),
            completions,
            "{condition:?} after {state}"
        );
        assert_eq!(
            cluster.store.service_tasks(service).count(),
            3,
            "each slot should have one attempt"
        );
        assert!(unfinished(&cluster, service).is_empty());
    }
}

#[test]
fn completed_tasks_are_kept_when_job_is_scaled() {
    let mut cluster = VirtualCluster::new(2, 5);
    cluster.set_behaviour(ending(TaskState::Complete));
    let service = cluster.create_service(job(3, 3)).unwrap();
    cluster.run_for(secs(3));
    assert_eq!(completed(&cluster, service), 3);
    cluster.set_behaviour(Behaviour::default());
    cluster.scale_service(service, 6).unwrap();
    cluster.run_for(secs(1));
    let (tasks, complete) = (unfinished(&cluster, service), completed(&cluster, service));
    assert_eq!(
        (tasks.iter().map(|task| task.slot).collect::<Vec<_>>(), complete),
        (vec![4, 5, 6], 3)
    );
    cluster.scale_service(service, 4).unwrap();
    cluster.run_for(secs(1));
    let slots: Vec<_> = unfinished(&cluster, service)
        .iter()
        .map(|task| task.slot)
        .collect();
    assert_eq!(
        (slots, cluster.store.service_tasks(service).count()),
        (vec![4], 4)
    );
    cluster.scale_service(service, 2).unwrap();
    cluster.run_for(secs(1));
    assert_eq!(
        (unfinished(&cluster, service).len(), completed(&cluster, service)),
        (0, 3)
    );
}

#[test]
fn job_task_moves_off_drained_or_down_node() {
    let mut cluster = VirtualCluster::new(3, 5);
    let mut spec = job(3, 3);
    spec.task.restart.delay = secs(600);
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(secs(1));
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.silence(node(3));
    cluster.run_for(secs(10));
    let tasks = unfinished(&cluster, service);
    assert_eq!(
        (tasks.len(), cluster.running(service)),
        (3, 3),
        "moved tasks should skip the restart delay"
    );
    assert!(tasks.iter().all(|task| task.node == Some(node(1))));
}

#[test]
fn completed_job_tasks_are_kept_after_node_drain_or_removal() {
    let mut cluster = VirtualCluster::new(3, 5);
    cluster.set_behaviour(ending(TaskState::Complete));
    let service = cluster.create_service(job(3, 3)).unwrap();
    cluster.run_for(secs(3));
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.remove_node(node(3), true).unwrap();
    cluster.run_for(secs(10));
    assert_eq!(
        (
            completed(&cluster, service),
            cluster.store.service_tasks(service).count()
        ),
        (3, 3)
    );
}

#[test]
fn job_completes_across_leader_changes() {
    let mut cluster = VirtualCluster::new(3, 5);
    cluster.set_behaviour(ending(TaskState::Complete));
    let service = cluster.create_service(job(2, 20)).unwrap();
    for _ in 0..60 {
        let pause = Duration::from_millis(cluster.below(900));
        cluster.run_for(pause);
        assert!(unfinished(&cluster, service).len() <= 2);
        cluster.new_leader();
    }
    cluster.run_for(secs(30));
    assert_eq!(
        (
            completed(&cluster, service),
            cluster.store.service_tasks(service).count()
        ),
        (20, 20)
    );
}

#[test]
fn removing_job_removes_all_tasks() {
    let mut cluster = VirtualCluster::new(2, 5);
    cluster.set_behaviour(ending(TaskState::Complete));
    let service = cluster.create_service(job(2, 6)).unwrap();
    cluster.run_for(Duration::from_millis(1500));
    cluster.remove_service(service).unwrap();
    cluster.run_for(secs(1));
    assert_eq!(cluster.store.task_count(), 0);
}

#[test]
fn global_job_runs_once_per_matching_node() {
    let mut cluster = VirtualCluster::new(3, 5);
    cluster.set_behaviour(ending(TaskState::Complete));
    let mut spec = global_job();
    spec.task.placement.constraints = vec!["node.hostname != n2".parse().unwrap()];
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(secs(3));
    let nodes = |cluster: &VirtualCluster| {
        let mut nodes: Vec<_> = cluster
            .store
            .service_tasks(service)
            .map(|task| task.node.unwrap())
            .collect();
        nodes.sort_unstable();
        nodes
    };
    assert_eq!(
        (nodes(&cluster), completed(&cluster, service)),
        (vec![node(1), node(3)], 2)
    );
    cluster.join(join_request(4)).unwrap();
    cluster.set_behaviour(ending(TaskState::Complete));
    cluster.run_for(secs(3));
    assert_eq!(
        (nodes(&cluster), completed(&cluster, service)),
        (vec![node(1), node(3), node(4)], 3)
    );
    cluster.silence(node(3));
    cluster.run_for(secs(10));
    cluster.resume(node(3));
    cluster.run_for(secs(10));
    assert_eq!(
        cluster.store.service_tasks(service).count(),
        3,
        "a returning node should not run the job again"
    );
}

#[test]
fn global_job_reruns_when_drained_node_becomes_active_again() {
    let mut cluster = VirtualCluster::new(2, 5);
    let service = cluster.create_service(global_job()).unwrap();
    cluster.run_for(secs(1));
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.run_for(secs(1));
    assert_eq!(unfinished(&cluster, service).len(), 1);
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Active)
        .unwrap();
    cluster.run_for(secs(3));
    assert_eq!(
        (completed(&cluster, service), unfinished(&cluster, service).len()),
        (0, 2)
    );
    for task in unfinished(&cluster, service) {
        end(&mut cluster, &task, TaskState::Complete);
    }
    cluster.run_for(secs(1));
    assert_eq!(
        (completed(&cluster, service), unfinished(&cluster, service).len()),
        (2, 0)
    );
}

#[test]
fn global_job_waits_for_paused_node() {
    let mut cluster = VirtualCluster::new(2, 5);
    cluster.set_behaviour(ending(TaskState::Complete));
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Pause)
        .unwrap();
    let service = cluster.create_service(global_job()).unwrap();
    cluster.run_for(secs(3));
    assert_eq!(completed(&cluster, service), 1);
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Active)
        .unwrap();
    cluster.run_for(secs(3));
    assert_eq!(completed(&cluster, service), 2);
}

#[test]
fn invalid_job_specs_are_rejected() {
    let mut cluster = VirtualCluster::new(1, 5);
    let updated = |config: fn(&mut ServiceSpec)| {
        let mut spec = job(1, 1);
        config(&mut spec);
        spec
    };
    let cases = [
        (job(0, 1), "max concurrent"),
        (job(1, 100_001), "total completions"),
        (job(100_001, 1), "max concurrent"),
        (
            updated(|spec| spec.update.parallelism = 2),
            "Jobs may not have an update config",
        ),
        (
            updated(|spec| spec.rollback.parallelism = 2),
            "Jobs may not have an update config",
        ),
    ];
    for (spec, reason) in cases {
        let refusal = cluster.create_service(spec).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn leader_does_not_rescan_large_job_whenever_a_task_completes() {
    let mut cluster = VirtualCluster::new(10, 5);
    cluster.set_behaviour(Behaviour {
        ends: Some((Duration::from_millis(50), TaskState::Complete)),
        ..Behaviour::default()
    });
    let service = cluster.create_service(job(200, 5000)).unwrap();
    let done = |cluster: &VirtualCluster| completed(cluster, service) == 5000;
    for _ in 0..100 {
        cluster.run_for(Duration::from_millis(200));
    }
    assert!(done(&cluster), "{} are complete", completed(&cluster, service));
    // Check that the leader does not rescan all of the job's tasks whenever one completes. Rescanning would raise the
    // `leader_work` counter by thousands of steps per task.
    let per_task = cluster.leader_work / 5000;
    assert!(per_task <= 600, "{per_task} steps per task");
}

fn force(cluster: &mut VirtualCluster, service: ServiceId) {
    cluster
        .update_service(service, |spec| spec.task.force_update += 1)
        .unwrap();
}

fn iterations(cluster: &VirtualCluster, service: ServiceId) -> BTreeMap<u64, usize> {
    let mut runs = BTreeMap::new();
    for task in cluster.store.service_tasks(service) {
        *runs.entry(task.job_iteration.unwrap()).or_default() += 1;
    }
    runs
}

#[test]
fn forced_update_reruns_job() {
    let mut cluster = VirtualCluster::new(2, 5);
    cluster.set_behaviour(ending(TaskState::Complete));
    let service = cluster.create_service(job(2, 3)).unwrap();
    cluster.run_for(secs(5));
    let first = cluster.store.service(service).unwrap().job.unwrap();
    force(&mut cluster, service);
    let mut peak = 0;
    for _ in 0..500 {
        cluster.run_for(Duration::from_millis(10));
        peak = peak.max(unfinished(&cluster, service).len());
    }
    let known = cluster.store.service(service).unwrap();
    let again = known.job.unwrap();
    assert_eq!((first.iteration, again.iteration, peak), (0, 1, 2));
    assert!(again.last_execution > first.last_execution && known.update.is_none());
    assert_eq!(
        iterations(&cluster, service),
        [(0, 3), (1, 3)].into(),
        "the first run should remain as history"
    );
    for _ in 0..6 {
        force(&mut cluster, service);
        cluster.run_for(secs(5));
    }
    assert_eq!(
        iterations(&cluster, service).values().sum::<usize>(),
        15,
        "each slot should keep five tasks"
    );
    assert_eq!(iterations(&cluster, service).get(&7), Some(&3));
}

#[test]
fn unfinished_tasks_are_removed_when_job_is_run_again() {
    let mut cluster = VirtualCluster::new(2, 5);
    let service = cluster.create_service(job(3, 5)).unwrap();
    cluster.run_for(secs(1));
    assert_eq!(cluster.running(service), 3);
    cluster
        .update_service(service, |spec| {
            spec.task.container.image = "mesh/whoami:2".to_owned();
        })
        .unwrap();
    cluster.run_for(secs(1));
    assert_eq!(
        iterations(&cluster, service),
        [(1, 3)].into(),
        "unfinished tasks of the first run should be removed"
    );
    let tasks = cluster.live(service);
    assert!(
        tasks
            .iter()
            .all(|task| task.spec.container.image == "mesh/whoami:2")
    );
    assert_eq!(cluster.running(service), 3);
    cluster.scale_service(service, 2).unwrap();
    cluster.run_for(secs(1));
    assert_eq!(iterations(&cluster, service), [(1, 2)].into());
}

#[test]
fn rerunning_job_with_fewer_completions_removes_surplus_slots() {
    let mut cluster = VirtualCluster::new(2, 5);
    cluster.set_behaviour(ending(TaskState::Complete));
    let service = cluster.create_service(job(5, 5)).unwrap();
    cluster.run_for(secs(3));
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::ReplicatedJob {
                max_concurrent: 5,
                total_completions: 2,
            };
            spec.task.force_update += 1;
        })
        .unwrap();
    cluster.run_for(secs(3));
    assert_eq!(iterations(&cluster, service), [(0, 2), (1, 2)].into());
}

#[test]
fn label_or_scale_change_does_not_rerun_job() {
    let mut cluster = VirtualCluster::new(2, 5);
    cluster.set_behaviour(ending(TaskState::Complete));
    let service = cluster.create_service(job(2, 2)).unwrap();
    cluster.run_for(secs(3));
    cluster
        .update_service(service, |spec| {
            spec.labels = [("a".to_owned(), "b".to_owned())].into();
        })
        .unwrap();
    cluster.scale_service(service, 3).unwrap();
    cluster.run_for(secs(3));
    assert_eq!(iterations(&cluster, service), [(0, 3)].into());
}

#[test]
fn new_job_run_resets_restart_attempts() {
    let mut cluster = VirtualCluster::new(1, 5);
    cluster.set_behaviour(ending(TaskState::Failed));
    let mut spec = job(1, 1);
    spec.task.restart.max_attempts = 1;
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(secs(10));
    assert_eq!(iterations(&cluster, service), [(0, 2)].into());
    force(&mut cluster, service);
    cluster.run_for(secs(10));
    assert_eq!(iterations(&cluster, service), [(0, 2), (1, 2)].into());
}

#[test]
fn forced_update_reruns_global_job_everywhere() {
    let mut cluster = VirtualCluster::new(3, 5);
    cluster.set_behaviour(ending(TaskState::Complete));
    let service = cluster.create_service(global_job()).unwrap();
    cluster.run_for(secs(3));
    cluster.set_behaviour(Behaviour::default());
    force(&mut cluster, service);
    cluster.run_for(secs(1));
    assert_eq!(cluster.running(service), 3);
    cluster.set_behaviour(ending(TaskState::Complete));
    force(&mut cluster, service);
    cluster.run_for(secs(3));
    assert_eq!(iterations(&cluster, service), [(0, 3), (2, 3)].into());
    assert_eq!(
        (completed(&cluster, service), unfinished(&cluster, service).len()),
        (6, 0)
    );
}

#[test]
fn job_task_is_not_rerun_if_it_completes_during_shutdown() {
    for limit in [0, 5] {
        let mut init = crate::testing::init_request();
        init.spec.task_history_limit = limit;
        let mut cluster = VirtualCluster::with(init, 2, 5);
        let service = cluster.create_service(job(1, 1)).unwrap();
        cluster.run_for(secs(1));
        let task = unfinished(&cluster, service)[0].clone();
        cluster.set_behaviour(Behaviour {
            stop: secs(60),
            ..Behaviour::default()
        });
        cluster
            .update_node(task.node.unwrap(), |spec| spec.availability = Availability::Drain)
            .unwrap();
        cluster.run_for(secs(1));
        end(&mut cluster, &task, TaskState::Complete);
        cluster.run_for(secs(120));
        force_reconcile(&mut cluster, service);
        assert_eq!(
            (completed(&cluster, service), unfinished(&cluster, service).len()),
            (1, 0),
            "{limit}"
        );
    }
}

/// Makes the orchestrator re-examine all tasks of the service, by changing a service label and then replacing the
/// leader.
fn force_reconcile(cluster: &mut VirtualCluster, service: ServiceId) {
    cluster
        .update_service(service, |spec| {
            spec.labels = [("a".to_owned(), "b".to_owned())].into();
        })
        .unwrap();
    cluster.new_leader();
    cluster.run_for(SOON);
}

#[test]
fn evicted_job_task_is_replaced_although_it_has_not_failed() {
    for drains in [false, true] {
        let mut cluster = VirtualCluster::new(3, 5);
        let mut spec = job(1, 3);
        spec.task.restart.condition = RestartCondition::OnFailure;
        let service = cluster.create_service(spec).unwrap();
        cluster.run_for(secs(1));
        let on = unfinished(&cluster, service)[0].node.unwrap();
        if drains {
            cluster
                .update_node(on, |spec| spec.availability = Availability::Drain)
                .unwrap();
        } else {
            cluster.silence(on);
        }
        cluster.run_for(secs(10));
        cluster.set_behaviour(ending(TaskState::Complete));
        for _ in 0..10 {
            for task in unfinished(&cluster, service)
                .into_iter()
                .filter(|task| task.node != Some(on))
            {
                if task.status.state == TaskState::Running {
                    end(&mut cluster, &task, TaskState::Complete);
                }
            }
            cluster.run_for(secs(2));
        }
        assert_eq!(completed(&cluster, service), 3, "drains: {drains}");
    }
}

#[test]
fn job_without_restarts_runs_once_when_its_node_is_cut_off_or_drained() {
    for drains in [false, true] {
        let mut cluster = VirtualCluster::new(3, 5);
        let mut spec = job(1, 1);
        spec.task.restart.condition = RestartCondition::None;
        let service = cluster.create_service(spec).unwrap();
        converge(&mut cluster, service, 1);
        let task = cluster.live(service)[0].clone();
        let on = task.node.unwrap();
        if drains {
            cluster
                .update_node(on, |spec| spec.availability = Availability::Drain)
                .unwrap();
        } else {
            cluster.silence(on);
        }
        cluster.run_for(secs(120));
        assert_eq!(ids(&cluster.live(service)), [task.id], "drains: {drains}");
        end(&mut cluster, &task, TaskState::Complete);
        cluster.resume(on);
        cluster.run_for(secs(10));
        let runs = cluster.store.service_tasks(service).count();
        assert_eq!((completed(&cluster, service), runs), (1, 1), "drains: {drains}");
    }
}
