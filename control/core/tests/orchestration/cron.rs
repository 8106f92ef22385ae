//! Tests of scheduled jobs.

use std::time::Duration;

use mesh_core::command::{self, Refusal};
use mesh_core::status;
use mesh_core::testing::{Behaviour, VirtualCluster, init_request, service_spec, volume};
use mesh_model::id::ServiceId;
use mesh_model::label::{
    DEPENDS_ON, SCHEDULE, SCHEDULE_MISSED, SCHEDULE_OVERLAP, SCHEDULE_TIMEOUT, SCHEDULE_TIMEZONE,
};
use mesh_model::object::{ScheduleStatus, TaskState};
use mesh_model::spec::{Availability, ServiceMode, ServiceSpec};
use mesh_model::time::Timestamp;

/// 2027-01-01T00:00:00Z.
pub const NEW_YEAR: Timestamp = Timestamp(1_798_761_600_000_000_000);

fn minutes(count: u64) -> Duration {
    Duration::from_mins(count)
}

pub fn ending(seconds: u64, state: TaskState) -> Behaviour {
    Behaviour {
        ends: Some((Duration::from_secs(seconds), state)),
        ..Behaviour::default()
    }
}

/// Returns a cluster at [`NEW_YEAR`] whose tasks complete after a second. Heartbeats are rare, to save time.
pub fn cluster(seed: u64) -> VirtualCluster {
    let mut cluster = VirtualCluster::new(2, seed);
    cluster
        .update_cluster(|spec| (spec.heartbeat, spec.replace_after) = (minutes(60), minutes(180)))
        .unwrap();
    cluster.new_leader_at(NEW_YEAR);
    cluster.run_for(Duration::from_secs(1));
    cluster.set_behaviour(ending(1, TaskState::Complete));
    cluster
}

pub fn spec(schedule: &str, labels: &[(&str, &str)]) -> ServiceSpec {
    let labels = labels.iter().copied().chain([(SCHEDULE, schedule)]);
    ServiceSpec {
        mode: ServiceMode::ReplicatedJob {
            max_concurrent: 1,
            total_completions: 1,
        },
        labels: labels
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        ..service_spec("job", 0)
    }
}

pub fn status(cluster: &VirtualCluster, id: ServiceId) -> &ScheduleStatus {
    cluster.store.service(id).unwrap().schedule.as_ref().unwrap()
}

fn hourly(labels: &[(&str, &str)]) -> (VirtualCluster, ServiceId) {
    let mut cluster = cluster(1);
    let id = cluster.create_service(spec("@hourly", labels)).unwrap();
    (cluster, id)
}

/// Runs the cluster for `span` minutes, and returns the total numbers of started, failed and skipped runs.
fn runs_after(cluster: &mut VirtualCluster, id: ServiceId, span: u64) -> [u64; 3] {
    cluster.run_for(minutes(span));
    let status = status(cluster, id);
    [
        cluster.store.service(id).unwrap().job.unwrap().iteration,
        status.failures,
        status.skips,
    ]
}

fn error(cluster: &VirtualCluster, id: ServiceId) -> Option<&str> {
    status(cluster, id).last_run.as_ref().unwrap().error.as_deref()
}

fn run_now(cluster: &mut VirtualCluster, id: ServiceId) -> Result<(), Refusal> {
    command::run_job(&cluster.store, id, cluster.now).map(|(_, change)| cluster.commit(&change).unwrap())
}

#[test]
fn invalid_schedules_are_refused() {
    for (spec, expected) in [
        (spec("0 25 * * *", &[]), "not a valid schedule"),
        (spec("0 3 30 2 *", &[]), "no date matches"),
        (
            spec("* * 2 25-31 3 +0", &[(SCHEDULE_TIMEZONE, "Europe/Berlin")]),
            "no date matches",
        ),
        (
            spec("@daily", &[(SCHEDULE_TIMEZONE, "Berlin")]),
            "not a valid time zone",
        ),
        (
            ServiceSpec {
                mode: ServiceMode::Global,
                ..spec("@daily", &[])
            },
            "only a job",
        ),
        (
            ServiceSpec {
                labels: [(SCHEDULE_TIMEOUT.into(), "1h".into())].into(),
                ..spec("", &[])
            },
            "requires",
        ),
    ] {
        let error = cluster(1).create_service(spec).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn changes_neither_start_nor_interrupt_runs() {
    let (mut cluster, id) = hourly(&[]);
    cluster.set_behaviour(ending(600, TaskState::Complete));
    for runs in 0..2 {
        cluster
            .update_service(id, |spec| spec.task.force_update += 1)
            .unwrap();
        cluster.run_for(minutes(1));
        cluster.rollback_service(id).unwrap();
        cluster
            .update_service(id, |spec| spec.labels = [].into())
            .unwrap();
        cluster.run_for(minutes(1));
        cluster.rollback_service(id).unwrap();
        assert_eq!(runs_after(&mut cluster, id, 50), [runs, 0, 0]);
        assert_eq!(cluster.store.task_count() as u64, runs);
        cluster.run_for(minutes(9));
    }
}

#[test]
fn stack_rollback_restores_job_without_running_it() {
    let (mut cluster, id) = hourly(&[]);
    let options = command::stack::Options {
        stack: "shop".to_owned(),
        ..Default::default()
    };
    let deploy = |cluster: &mut VirtualCluster, spec| {
        let members = vec![mesh_model::object::Member {
            spec,
            keeps_scale: false,
        }];
        cluster
            .change_stack(&options, |it| it.deploy(members, String::new()))
            .unwrap();
    };
    let first = cluster.store.service(id).unwrap().spec.clone();
    cluster.remove_service(id).unwrap();
    deploy(&mut cluster, first);
    let old = cluster.store.services().next().unwrap().clone();
    let id = old.id;
    let mut new = spec("@daily", &[]);
    new.task.force_update = 1;
    deploy(&mut cluster, new);
    cluster.change_stack(&options, |it| it.roll_back(None)).unwrap();
    assert_eq!(cluster.store.service(id).unwrap().spec, old.spec);
    assert_eq!(runs_after(&mut cluster, id, 61), [1, 0, 0]);
}

#[test]
fn long_runs_follow_overlap_and_timeout_labels() {
    for (label, expected) in [
        ((SCHEDULE_OVERLAP, "wait"), [2, 0, 1]),
        ((SCHEDULE_OVERLAP, "skip"), [1, 0, 2]),
        ((SCHEDULE_OVERLAP, "replace"), [3, 2, 0]),
        ((SCHEDULE_TIMEOUT, "10m"), [3, 3, 0]),
    ] {
        let (mut cluster, id) = hourly(&[label]);
        cluster.set_behaviour(ending(130 * 60, TaskState::Complete));
        assert_eq!(runs_after(&mut cluster, id, 200), expected, "{label:?}");
        assert_eq!(cluster.running(id), usize::from(status(&cluster, id).is_running));
    }
}

#[test]
fn missed_runs_are_made_up_once() {
    for (missed, expected) in [("run-once", [2, 0, 3]), ("skip", [1, 0, 4])] {
        // The first run ends during the outage, so it has not timed out.
        let (mut cluster, id) = hourly(&[(SCHEDULE_MISSED, missed), (SCHEDULE_TIMEOUT, "10m")]);
        cluster.run_until(minutes(61), |it| it.running(id) == 1).unwrap();
        cluster.new_leader_at(NEW_YEAR + minutes(330));
        assert_eq!(runs_after(&mut cluster, id, 5), expected);
    }
}

#[test]
fn schedule_continues_after_clock_was_years_off() {
    for wrong in [NEW_YEAR + minutes(6_000_030), NEW_YEAR - minutes(6_000_030)] {
        let (mut cluster, id) = hourly(&[]);
        cluster.run_for(minutes(61));
        cluster.new_leader_at(wrong);
        let [runs, ..] = runs_after(&mut cluster, id, 1);
        cluster.new_leader_at(NEW_YEAR + minutes(62));
        assert_eq!(runs_after(&mut cluster, id, 50)[0], runs);
        assert_eq!(runs_after(&mut cluster, id, 10)[0], runs + 1);
    }
}

#[test]
fn failed_run_is_retried_only_on_request() {
    for attempts in [0, 2] {
        let (mut cluster, id) = hourly(&[]);
        cluster
            .update_service(id, |spec| spec.task.restart.max_attempts = attempts)
            .unwrap();
        cluster.set_behaviour(ending(1, TaskState::Failed));
        assert_eq!(runs_after(&mut cluster, id, 70), [1, 1, 0]);
        assert_eq!(cluster.store.task_count() as u64, attempts + 1);
        assert_eq!(
            status::obstacle(&cluster.store, cluster.store.service(id).unwrap()),
            None
        );
    }
}

#[test]
fn results_do_not_depend_on_task_history() {
    for mode in [
        ServiceMode::GlobalJob,
        ServiceMode::ReplicatedJob {
            max_concurrent: 1,
            total_completions: 2,
        },
    ] {
        let mut cluster = cluster(1);
        cluster
            .update_cluster(|spec| spec.task_history_limit = 0)
            .unwrap();
        let id = cluster
            .create_service(ServiceSpec {
                mode,
                ..spec("@hourly", &[])
            })
            .unwrap();
        assert_eq!(runs_after(&mut cluster, id, 190), [3, 0, 0]);
        assert_eq!(cluster.store.task_count(), 2);
        cluster.set_behaviour(ending(1, TaskState::Failed));
        assert_eq!(runs_after(&mut cluster, id, 120), [5, 2, 0]);
    }
}

#[test]
fn scaling_to_zero_cancels_and_suspends_runs() {
    let (mut cluster, id) = hourly(&[]);
    cluster.set_behaviour(Behaviour::default());
    run_now(&mut cluster, id).unwrap();
    run_now(&mut cluster, id).unwrap_err();
    cluster.run_for(minutes(1));
    cluster.scale_service(id, 0).unwrap();
    assert_eq!(runs_after(&mut cluster, id, 130), [1, 1, 0]);
    run_now(&mut cluster, id).unwrap_err();
    cluster.scale_service(id, 1).unwrap();
    assert_eq!(
        (runs_after(&mut cluster, id, 1), cluster.running(id)),
        ([1, 1, 0], 0)
    );
    assert_eq!(runs_after(&mut cluster, id, 60), [2, 1, 0]);
}

#[test]
fn lost_node_does_not_block_later_runs() {
    let (mut cluster, id) = hourly(&[]);
    cluster.run_until(minutes(61), |it| it.running(id) == 1).unwrap();
    cluster.silence(cluster.live(id)[0].node.unwrap());
    assert_eq!(runs_after(&mut cluster, id, 610)[1], 1);
    assert_eq!(error(&cluster, id), None);
}

#[test]
fn lost_node_does_not_block_requested_run() {
    let mut cluster = cluster(1);
    let id = cluster.create_service(spec("manual", &[])).unwrap();
    run_now(&mut cluster, id).unwrap();
    cluster.run_until(minutes(61), |it| it.running(id) == 1).unwrap();
    cluster.silence(cluster.live(id)[0].node.unwrap());
    cluster.run_for(minutes(610));
    run_now(&mut cluster, id).unwrap();
    assert!(error(&cluster, id).unwrap().contains("may still be running"));
    assert_eq!(
        (runs_after(&mut cluster, id, 20), error(&cluster, id)),
        ([2, 1, 0], None)
    );
}

#[test]
fn restartable_global_run_fails_when_its_node_is_lost() {
    let mut cluster = cluster(1);
    cluster.set_behaviour(Behaviour::default());
    let mut spec = ServiceSpec {
        mode: ServiceMode::GlobalJob,
        ..spec("manual", &[])
    };
    spec.task.restart.condition = mesh_model::spec::RestartCondition::OnFailure;
    cluster
        .update_node(mesh_model::id::NodeId::from_bits(1), |it| {
            it.availability = Availability::Drain;
        })
        .unwrap();
    let id = cluster.create_service(spec).unwrap();
    run_now(&mut cluster, id).unwrap();
    cluster.run_until(minutes(61), |it| it.running(id) == 1).unwrap();
    cluster.silence(cluster.live(id)[0].node.unwrap());
    cluster.run_for(minutes(610));
    assert!(error(&cluster, id).unwrap().contains("may still be running"));
}

#[test]
fn update_corrects_pending_run() {
    let (mut cluster, id) = hourly(&[]);
    cluster
        .update_service(id, |spec| spec.task.resources.reservations.memory_bytes = 1 << 50)
        .unwrap();
    cluster.run_for(minutes(61));
    cluster.rollback_service(id).unwrap();
    assert_eq!(
        (runs_after(&mut cluster, id, 1), error(&cluster, id)),
        ([1, 0, 0], None)
    );
}

#[test]
fn dependencies_apply_to_each_run() {
    let (mut cluster, id) = hourly(&[(DEPENDS_ON, "db:started")]);
    let labels = [(DEPENDS_ON.into(), "job:completed".into())].into();
    let dependent = cluster
        .create_service(ServiceSpec {
            labels,
            ..service_spec("app", 1)
        })
        .unwrap();
    cluster.run_for(minutes(61));
    assert_eq!(
        (error(&cluster, id), cluster.store.task_count()),
        (Some("dependency db does not exist"), 0)
    );
    cluster.create_service(service_spec("db", 1)).unwrap();
    run_now(&mut cluster, id).unwrap();
    cluster
        .run_until(minutes(1), |it| it.running(dependent) == 1)
        .unwrap();
    assert_eq!(error(&cluster, id), None);
}

#[test]
fn runs_follow_their_volume_from_drained_node() {
    let (mut cluster, id) = hourly(&[]);
    cluster.moves_volumes = true;
    cluster
        .update_service(id, |spec| {
            spec.task.container.options.mounts.push(volume("dumps"));
        })
        .unwrap();
    cluster.run_for(minutes(61));
    let first = cluster.live(id)[0].node.unwrap();
    cluster
        .update_node(first, |spec| spec.availability = Availability::Drain)
        .unwrap();
    // The second run starts the move, and finishes on the drained node.
    assert_eq!(runs_after(&mut cluster, id, 130), [3, 0, 0]);
    assert!(!status(&cluster, id).is_running, "{:?}", cluster.live(id));
    assert_eq!(
        cluster.live(id)[0].node,
        cluster.store.volume_location("dumps").map(|set| set.node)
    );
    assert_ne!(cluster.live(id)[0].node, Some(first));
}

#[test]
fn restored_cluster_does_not_repeat_runs() {
    let (mut cluster, id) = hourly(&[]);
    run_now(&mut cluster, id).unwrap();
    cluster.new_leader_at(NEW_YEAR + minutes(150));
    let restore = command::restore_cluster(&cluster.store, init_request().node, &[], cluster.now).unwrap();
    cluster.commit(&restore).unwrap();
    assert_eq!(
        (runs_after(&mut cluster, id, 10), cluster.store.task_count()),
        ([1, 1, 2], 0)
    );
    assert_eq!(runs_after(&mut cluster, id, 30), [2, 1, 2]);
}
