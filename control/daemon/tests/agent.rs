//! Tests of an agent without a manager. Each test sends the assignments directly.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_agent::agent;
use mesh_agent::handle::{AgentHandle, Event, channel};
use mesh_agent::saved_state::SavedStateFile;
use mesh_agent::tasks::image_fetcher::ImageFetcher;
use mesh_model::assignment::{AssignmentDigest, AssignmentSet, AssignmentUpdate};
use mesh_model::id::{NodeId, TaskId};
use mesh_model::object::{Health, Task, TaskDeparture, TaskState, TaskStatus};
use mesh_model::spec::{ContainerOptions, HealthConfig, HealthTest, Resources};
use mesh_runtime::Runtime;
use mesh_runtime::health::HealthCheck;
use mesh_runtime::health::health_tracker::HealthTracker;
use mesh_runtime::health::log::HealthLog;
use mesh_runtime::health::prober::Prober;
use mesh_runtime::images::ImageError;
use mesh_runtime::starvation::Starvation;
use mesh_runtime::task::TaskLaunch;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::common::fakes::{FakeNetwork, FakeRuntime, Fault};
use crate::common::images::{FakeImages, FakeManager};

/// An agent with a fake network and no saved state.
struct Agent {
    handle: AgentHandle,
    network: FakeNetwork,
    /// Guard that stops the agent when dropped.
    _stop: DropGuard,
    dir: TempDir,
}

impl Agent {
    async fn start(runtime: &FakeRuntime) -> Self {
        Self::start_with(runtime, None).await
    }

    async fn start_with(runtime: &FakeRuntime, images: Option<ImageFetcher>) -> Self {
        let images = images.map(Arc::new);
        let dir = crate::common::memory_dir();
        let facts = crate::common::facts(NodeId::from_bits(1), "w1", [192, 0, 2, 11].into());
        let network = FakeNetwork::new(runtime.journal());
        let file = SavedStateFile::new(dir.path().join("view"));
        let (handle, inbox) = channel();
        let stop = CancellationToken::new();
        agent::start(
            facts,
            Arc::new(runtime.clone()),
            images,
            network.clone(),
            file,
            inbox,
            stop.clone(),
        )
        .await
        .unwrap();
        Self {
            handle,
            network,
            _stop: stop.drop_guard(),
            dir,
        }
    }

    /// Sends a full assignment set that contains only `task`.
    fn assign(&self, task: &Task) {
        self.assign_set(AssignmentSet {
            tasks: [(task.id, task.clone())].into(),
            ..AssignmentSet::default()
        });
    }

    fn assign_set(&self, set: AssignmentSet) {
        let update = AssignmentUpdate::Full {
            version: 1,
            set: Box::new(set),
        };
        self.handle.events.send(Event::Update(update)).unwrap();
    }

    /// Simulates a hung disk. The agent's attempts to save its state block until the returned guard is dropped.
    fn hang_disk(&self) -> HungDisk {
        let path = self.dir.path().join("view.increment.new");
        // Retry `mkfifo` until the path is free. The agent may be writing a temporary file at the same path.
        while nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).is_err() {}
        HungDisk(path)
    }

    /// Calls `select` on the statuses that the agent reports for `task`. Waits until `select` returns a value, and
    /// returns that value.
    async fn reported<T>(&self, task: TaskId, select: impl Fn(&TaskStatus) -> Option<T>) -> T {
        let reported = async {
            loop {
                let report = self
                    .handle
                    .outbox
                    .report()
                    .map_or_default(|(_, statuses)| statuses);
                let found = report
                    .iter()
                    .find_map(|(id, status)| (*id == task).then(|| select(status)).flatten());
                match found {
                    Some(found) => return found,
                    None => self.handle.outbox.changed().await,
                }
            }
        };
        tokio::time::timeout(Duration::from_mins(2), reported)
            .await
            .expect("expected a task report")
    }

    /// Returns the digest of the agent's assignments, after the agent has processed all earlier events.
    async fn assignment_digest(&self) -> Option<AssignmentDigest> {
        let (reply, held) = oneshot::channel();
        self.handle.events.send(Event::GetDigest(reply)).unwrap();
        held.await.unwrap()
    }

    /// Sends an empty assignment set.
    fn assign_nothing(&self) {
        let set = Box::new(AssignmentSet::default());
        self.handle
            .events
            .send(Event::Update(AssignmentUpdate::Full { version: 1, set }))
            .unwrap();
    }

    /// Waits until the agent has no tasks left.
    async fn wait_until_empty(&self) {
        let mut state = self.handle.state.clone();
        let rid = state.wait_for(|state| state.present == 0 && state.running == 0);
        drop(
            tokio::time::timeout(crate::common::TEST_TIMEOUT, rid)
                .await
                .unwrap()
                .unwrap(),
        );
    }
}

/// A FIFO in place of a file. Opening it for writing blocks until this guard is dropped, which simulates a hung disk.
struct HungDisk(PathBuf);

impl Drop for HungDisk {
    fn drop(&mut self) {
        // Rename the FIFO before unblocking the writer, because the writer then fails and deletes the original path.
        let moved = self.0.with_extension("fifo");
        std::fs::rename(&self.0, &moved).unwrap();
        File::options()
            .read(true)
            .custom_flags(nix::libc::O_NONBLOCK)
            .open(moved)
            .unwrap();
    }
}

/// Returns a fake runtime with one task that a previous daemon left behind. The task is running if `runs` is true.
/// Otherwise it is prepared but not started.
async fn with_task(runs: bool) -> (FakeRuntime, TaskId) {
    let (runtime, id) = (FakeRuntime::default(), TaskId::from_bits(7));
    let launch = TaskLaunch {
        id,
        name: format!("web.1.{id}"),
        image: "mesh/whoami:1".into(),
        command: Vec::new(),
        args: Vec::new(),
        env: Vec::new(),
        labels: BTreeMap::new(),
        hostname: None,
        address: None,
        dir: None,
        user: None,
        resources: Resources::default(),
        stop_signal: None,
        stop_grace_period: Duration::from_secs(10),
        read_only: false,
        health: HealthConfig::default(),
        resolv_conf: Vec::new(),
        hosts: Vec::new(),
        options: ContainerOptions::default(),
        networks: Vec::new(),
        host_ports: Vec::new(),
        standalone: None,
        stamps: [].into(),
        volume_creator: None,
        files: Vec::new(),
    };
    runtime.prepare(&launch).await.unwrap();
    if runs {
        runtime.start(&id).await.unwrap();
    }
    (runtime, id)
}

#[tokio::test]
async fn leftover_task_is_removed_only_after_first_assignments_arrive() {
    for (runs, log) in [
        (true, ["prepare", "start", "stop", "remove"].as_slice()),
        (false, ["prepare", "remove"].as_slice()),
    ] {
        let (runtime, id) = with_task(runs).await;
        let agent = Agent::start(&runtime).await;
        assert_eq!(agent.assignment_digest().await, None);
        assert_eq!(
            runtime.list().await.len(),
            1,
            "the task must be kept until the first assignment set arrives"
        );
        agent.assign_nothing();
        runtime.wait_for(id, "remove").await;
        agent.wait_until_empty().await;
        assert_eq!(runtime.log(id), log);
    }
}

#[tokio::test]
async fn restarted_agent_removes_exited_task_that_is_no_longer_assigned() {
    let (runtime, id) = with_task(true).await;
    let agent = Agent::start(&runtime).await;
    runtime.kill(id, 1).await;
    agent.assign_nothing();
    runtime.wait_for(id, "remove").await;
    agent.wait_until_empty().await;
    assert!(runtime.list().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn failed_task_removal_is_retried_after_delay() {
    let (runtime, id) = with_task(true).await;
    let agent = Agent::start(&runtime).await;
    runtime.fail_removals(1);
    let begin = Instant::now();
    agent.assign_nothing();
    runtime.wait_for(id, "remove").await;
    agent.wait_until_empty().await;
    assert!(runtime.list().await.is_empty());
    assert_eq!(runtime.log(id), ["prepare", "start", "stop", "remove", "remove"]);
    assert!(begin.elapsed() >= Duration::from_secs(5));
}

/// Returns an assigned task that has no endpoints and whose desired state is `Running`.
fn assigned_task() -> Task {
    let mut task = mesh_agent::samples::task(7, 1);
    task.endpoints.clear();
    (task.status.state, task.desired_state) = (TaskState::Assigned, TaskState::Running);
    task
}

#[tokio::test(start_paused = true)]
async fn task_start_is_retried_when_node_has_no_file_descriptors() {
    let (runtime, task) = (FakeRuntime::default(), assigned_task());
    runtime.set_fault(Some(Fault::NoDescriptors));
    let agent = Agent::start(&runtime).await;
    agent.assign(&task);
    let error = agent
        .reported(task.id, |status| {
            Some(status.err.clone()).filter(|err| !err.is_empty())
        })
        .await;
    assert!(
        error.contains("this node cannot start the task right now") && error.contains("/dev/urandom"),
        "{error}"
    );
    let end = agent
        .reported(task.id, |status| status.state.is_final().then(|| status.clone()))
        .await;
    assert_eq!(end.state, TaskState::Shutdown, "{end:?}");
    assert!(
        runtime
            .log(task.id)
            .iter()
            .filter(|what| **what == "prepare")
            .count()
            > 3
    );

    // Simulate a node that temporarily runs out of file descriptors. The shortage ends while the agent is still
    // retrying, so the task must start.
    let (runtime, task) = (FakeRuntime::default(), assigned_task());
    runtime.set_fault(Some(Fault::NoDescriptors));
    let agent = Agent::start(&runtime).await;
    agent.assign(&task);
    runtime.wait_for(task.id, "prepare").await;
    runtime.set_fault(None);
    agent
        .reported(task.id, |status| {
            (status.state == TaskState::Running).then_some(())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn task_is_drained_and_stopped_when_node_runs_out_of_file_descriptors() {
    let (runtime, mut task) = (FakeRuntime::default(), assigned_task());
    let agent = Agent::start(&runtime).await;
    agent.assign(&task);
    agent
        .reported(task.id, |status| {
            (status.state == TaskState::Running).then_some(())
        })
        .await;
    runtime.set_fault(Some(Fault::NoDescriptors));
    let (begin, drain) = (Instant::now(), Duration::from_secs(10));
    task.desired_state = TaskState::Shutdown;
    task.departure = Some(TaskDeparture {
        drain,
        deregistered: true,
    });
    agent.assign(&task);
    runtime.wait_for(task.id, "stop").await;
    assert!(
        begin.elapsed() > drain / 2,
        "the task must drain when its connections cannot be counted"
    );
    runtime.set_fault(None);
    let end = agent
        .reported(task.id, |status| status.state.is_final().then_some(status.state))
        .await;
    assert_eq!(end, TaskState::Shutdown);
    runtime.wait_for(task.id, "remove").await;
    assert_eq!(
        runtime.log(task.id),
        ["prepare", "start", "stop", "stop", "remove"]
    );
}

#[tokio::test(start_paused = true)]
async fn task_is_not_marked_failed_if_disk_is_full_or_download_is_interrupted() {
    let (runtime, task) = (FakeRuntime::default(), assigned_task());
    runtime.set_fault(Some(Fault::NoImage));
    let no_space = || ImageError::Full {
        path: PathBuf::from("/images"),
        free_mb: 1,
        reserve_mb: 1,
    };
    let full = FakeImages {
        runtime: runtime.clone(),
        rejection: Some(no_space),
    };
    let agent = Agent::start_with(&runtime, Some(full.fetched_from(FakeManager::default()).await)).await;
    agent.assign(&task);
    let end = agent
        .reported(task.id, |status| status.state.is_final().then(|| status.clone()))
        .await;
    assert_eq!(end.state, TaskState::Shutdown, "{end:?}");
    assert!(end.err.contains("no space left for the image"), "{end:?}");

    // Interrupt the image download three times, so that the agent uses up its immediate retries. The agent must try
    // again later and then start the task.
    let runtime = FakeRuntime::default();
    runtime.set_fault(Some(Fault::NoImage));
    let images = FakeImages {
        runtime: runtime.clone(),
        rejection: None,
    };
    let agent = Agent::start_with(
        &runtime,
        Some(images.fetched_from(FakeManager::with_interruptions(3)).await),
    )
    .await;
    agent.assign(&task);
    let error = agent
        .reported(task.id, |status| {
            Some(status.err.clone()).filter(|err| !err.is_empty())
        })
        .await;
    assert!(
        error.contains("this node cannot start the task right now") && error.contains("the leader is gone"),
        "{error}"
    );
    agent
        .reported(task.id, |status| {
            (status.state == TaskState::Running).then_some(())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn task_fails_if_fetched_image_has_invalid_layer() {
    let (runtime, task) = (FakeRuntime::default(), assigned_task());
    runtime.set_fault(Some(Fault::NoImage));
    let broken = || ImageError::Layer {
        path: "a/b".to_owned(),
        reason: "not a directory".to_owned(),
    };
    let images = FakeImages {
        runtime: runtime.clone(),
        rejection: Some(broken),
    };
    let agent = Agent::start_with(&runtime, Some(images.fetched_from(FakeManager::default()).await)).await;
    agent.assign(&task);
    let end = agent
        .reported(task.id, |status| status.state.is_final().then(|| status.clone()))
        .await;
    assert_eq!(
        (end.state, end.err.as_str()),
        (TaskState::Failed, "invalid layer: a/b: not a directory")
    );
}

#[tokio::test(start_paused = true)]
async fn stalled_image_fetch_blocks_neither_other_tasks_nor_shutdown() {
    let (runtime, mut stuck, mut other) = (FakeRuntime::default(), assigned_task(), assigned_task());
    other.id = TaskId::from_bits(8);
    Arc::make_mut(&mut other.spec).container.image = "small:1".to_owned();
    runtime.set_fault(Some(Fault::NoImage));
    let images = FakeImages {
        runtime: runtime.clone(),
        rejection: None,
    };
    let images = images.fetched_from(FakeManager::stuck_with(stuck.id)).await;
    let agent = Agent::start_with(&runtime, Some(images)).await;
    agent.assign(&stuck);
    runtime.wait_for(stuck.id, "prepare").await;
    let assign_both = |stuck: &Task| {
        let tasks = [stuck, &other].map(|task| (task.id, task.clone()));
        agent.assign_set(AssignmentSet {
            tasks: tasks.into(),
            ..AssignmentSet::default()
        });
    };
    assign_both(&stuck);
    agent
        .reported(other.id, |status| {
            (status.state == TaskState::Running).then_some(())
        })
        .await;
    let why = |status: &TaskStatus| {
        (status.state == TaskState::Preparing && !status.err.is_empty()).then(|| status.err.clone())
    };
    assert_eq!(
        agent.reported(stuck.id, why).await,
        "downloading the image to node w1 (2 MB received)"
    );

    stuck.desired_state = TaskState::Shutdown;
    let begin = Instant::now();
    assign_both(&stuck);
    let end = agent
        .reported(stuck.id, |status| status.state.is_final().then_some(status.state))
        .await;
    assert_eq!(end, TaskState::Shutdown);
    assert!(begin.elapsed() < Duration::from_secs(1), "{:?}", begin.elapsed());
    runtime.wait_for(stuck.id, "remove").await;
    assert_eq!(runtime.log(stuck.id), ["prepare", "remove"]);
}

#[tokio::test]
async fn task_is_unhealthy_if_process_disappears_without_exit_code() {
    let (runtime, task) = (FakeRuntime::default(), assigned_task());
    let agent = Agent::start(&runtime).await;
    agent.assign(&task);
    agent
        .reported(task.id, |status| {
            (status.state == TaskState::Running).then_some(())
        })
        .await;
    runtime.lose(task.id).await;
    let health = |status: &TaskStatus| {
        let health = status.container.as_ref()?.health;
        (health == Health::Failing).then_some(status.state)
    };
    assert_eq!(agent.reported(task.id, health).await, TaskState::Running);
    runtime.kill(task.id, 0).await;
    let end = agent
        .reported(task.id, |status| status.state.is_final().then_some(status.state))
        .await;
    assert_eq!(end, TaskState::Complete);
}

#[tokio::test(start_paused = true)]
async fn lost_task_is_reported_as_interrupted_with_exit_code() {
    let agent = Agent::start(&FakeRuntime::default()).await;
    let mut task = assigned_task();
    task.status.state = TaskState::Running;
    agent.assign(&task);
    let end = agent
        .reported(task.id, |status| status.state.is_final().then(|| status.clone()))
        .await;
    assert!(end.is_interrupted(), "{end:?}");
    // A leader of release 0.4.0 needs the exit code to know that the task may have run.
    assert_eq!(end.container.unwrap().exit_code, Some(137));
}

#[tokio::test(start_paused = true)]
async fn task_stays_healthy_when_node_cannot_run_health_check() {
    let (runtime, id) = with_task(true).await;
    runtime.set_healthy(true);
    let test = HealthTest::Exec(vec!["true".to_owned()]);
    let second = Duration::from_secs(1);
    let config = HealthConfig {
        test,
        interval: Some(second),
        timeout: Some(second),
        retries: Some(1),
        ..HealthConfig::default()
    };
    let check = HealthCheck::resolve(&config, &HealthConfig::default()).unwrap();
    let (sender, mut changes) = tokio::sync::mpsc::unbounded_channel();
    let report = move |health, _| sender.send(health).unwrap();
    let probed = Arc::new(runtime.clone());
    let _prober = Prober::start(
        probed,
        id,
        HealthTracker::new(check, Health::Healthy),
        Duration::from_hours(1),
        Starvation::default(),
        HealthLog::default(),
        report,
    );
    for fault in [Fault::NoDescriptors, Fault::Stall] {
        runtime.set_fault(Some(fault));
        tokio::time::sleep(Duration::from_mins(1)).await;
        runtime.set_fault(None);
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(
            changes.try_recv().is_err(),
            "{fault:?} must not change the task's health"
        );
    }
    runtime.set_healthy(false);
    assert_eq!(changes.recv().await, Some(Health::Unhealthy));
}

#[tokio::test(start_paused = true)]
async fn failing_health_check_in_start_period_is_reported_once() {
    let (runtime, task) = (FakeRuntime::default(), assigned_task());
    let test = HealthTest::Exec(vec!["false".to_owned()]);
    let config = HealthConfig {
        test,
        start_period: Some(Duration::from_hours(1)),
        ..HealthConfig::default()
    };
    *runtime.check.lock().unwrap() = HealthCheck::resolve(&config, &HealthConfig::default());
    let agent = Agent::start(&runtime).await;
    agent.assign(&task);
    let status = agent
        .reported(task.id, |status| (!status.err.is_empty()).then(|| status.clone()))
        .await;
    assert_eq!(
        (status.state, status.err.as_str()),
        (TaskState::Starting, "health check failed: false")
    );

    tokio::time::sleep(Duration::from_mins(10)).await;
    assert_eq!(agent.handle.outbox.report(), None);
    let history = agent.handle.outbox.health_history(task.id);
    assert_eq!((history.results.len(), history.failing_streak), (5, 0));

    runtime.set_healthy(true);
    let running = |status: &TaskStatus| (status.state == TaskState::Running).then(|| status.err.clone());
    assert_eq!(agent.reported(task.id, running).await, "");
}

#[tokio::test]
async fn agent_acknowledges_assignments_even_if_one_endpoint_is_not_configured() {
    let runtime = FakeRuntime::default();
    let agent = Agent::start(&runtime).await;
    agent.network.leave_out(&[99]);
    agent.assign(&assigned_task());
    let applied = async {
        while agent.handle.outbox.take_applied() != Some(1) {
            agent.handle.outbox.changed().await;
        }
    };
    tokio::time::timeout(crate::common::TEST_TIMEOUT, applied)
        .await
        .expect("timed out waiting for the agent's report");
}

#[tokio::test(start_paused = true)]
async fn hung_disk_makes_node_unschedulable_without_blocking_network_updates() {
    let (runtime, task) = (FakeRuntime::default(), TaskId::from_bits(2));
    let agent = Agent::start(&runtime).await;
    agent.assign_set(mesh_agent::samples::set());
    agent
        .reported(task, |status| (status.state == TaskState::Running).then_some(()))
        .await;
    agent.network.wait_for(|network| network.serves(task)).await;
    let disk = agent.hang_disk();
    // Advance the paused clock manually. Tokio does not auto-advance it while a blocking task runs, and the hung write
    // is a blocking task.
    tokio::spawn(async {
        loop {
            tokio::time::advance(Duration::from_millis(1)).await;
        }
    });
    runtime.kill(task, 1).await;
    let begin = Instant::now();
    agent.network.wait_for(|network| !network.serves(task)).await;
    assert!(begin.elapsed() < Duration::from_secs(2), "{:?}", begin.elapsed());
    let reason = next_unschedulable_reason(&agent).await;
    assert!(reason.contains("is not responding"), "{reason}");
    runtime.wait_for(task, "remove").await;
    drop(disk);
}

#[tokio::test(start_paused = true)]
async fn hung_disk_gives_up_task_that_waits_to_start() {
    let agent = Agent::start(&FakeRuntime::default()).await;
    let disk = agent.hang_disk();
    tokio::spawn(async {
        loop {
            tokio::time::advance(Duration::from_millis(1)).await;
        }
    });
    agent.assign_set(mesh_agent::samples::set());
    let final_state = |status: &TaskStatus| Some(status.state).filter(|it| it.is_final());
    assert_eq!(
        agent.reported(TaskId::from_bits(2), final_state).await,
        TaskState::Shutdown
    );
    drop(disk);
}

#[tokio::test]
async fn pinging_the_agent_does_not_recompute_network_configuration() {
    let agent = Agent::start(&FakeRuntime::default()).await;
    let rebuilds = || agent.handle.state.borrow().network_rebuilds;
    agent.assign_nothing();
    agent.assignment_digest().await;
    let before = rebuilds();
    for _ in 0..10 {
        let (reply, response) = oneshot::channel();
        agent.handle.events.send(Event::Ping(reply)).unwrap();
        response.await.unwrap();
    }
    assert_eq!(rebuilds(), before);
    agent.assign_nothing();
    agent.assignment_digest().await;
    assert_eq!(rebuilds(), before + 1);
}

/// Waits for the agent's next report of why the node is unschedulable. An empty string means that it is schedulable
/// again.
async fn next_unschedulable_reason(agent: &Agent) -> String {
    let next_report = async {
        loop {
            match agent.handle.outbox.take_unschedulable_reason() {
                Some(reason) => return reason,
                None => agent.handle.outbox.changed().await,
            }
        }
    };
    tokio::time::timeout(crate::common::TEST_TIMEOUT, next_report)
        .await
        .expect("timed out waiting for the agent's report")
}

#[tokio::test]
async fn network_failure_marks_node_unschedulable_until_fixed() {
    let runtime = FakeRuntime::default();
    let agent = Agent::start(&runtime).await;
    agent.network.fail_with(Some("UDP port 4789 is in use"));
    agent.assign(&assigned_task());
    assert_eq!(next_unschedulable_reason(&agent).await, "UDP port 4789 is in use");
    agent.network.fail_with(None);
    assert_eq!(next_unschedulable_reason(&agent).await, "");
}
