//! Test helpers. Each test gets a node with its own directories, but several tests may share one Docker Engine.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use mesh_model::id::TaskId;
use mesh_model::port::Port;
use mesh_runtime::Runtime;
use mesh_runtime::docker::{DockerConfig, DockerRuntime};
use mesh_runtime::exec::{ExecCommand, ExecSession};
use mesh_runtime::health::Probe;
use mesh_runtime::task::{RunState, RuntimeEvent, TaskLaunch};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::engine::Engine;

/// Timeout for waits that are expected to succeed. It only stops a test that would otherwise hang.
pub const TEST_TIMEOUT: Duration = Duration::from_mins(1);

pub struct Node {
    pub engine: Arc<Engine>,
    pub config: DockerConfig,
    dir: PathBuf,
}

impl Node {
    pub fn new(engine: Arc<Engine>, name: &str) -> Self {
        let dir = engine.dir.join(name);
        let config = DockerConfig {
            socket: engine.socket(),
            run_dir: dir.join("run"),
            shared_dir: dir.join("shared"),
            data_dir: dir.join("data"),
            cgroup_parent: None,
            volume_prefix: format!("{name}-"),
            api_socket: dir.join("run/api.sock"),
            exe: PathBuf::from(env!("CARGO_BIN_EXE_runtime-shim")),
        };
        Self { engine, config, dir }
    }

    pub async fn open(&self) -> DockerRuntime {
        DockerRuntime::open(self.config.clone()).await.expect("open")
    }

    /// Returns the files, mounts, containers and volumes that this node's tasks have left behind.
    pub fn leftovers(&self) -> Vec<String> {
        let mut leftovers: Vec<String> = Vec::new();
        for dir in [self.config.run_dir.join("netns"), self.config.shared_dir.clone()] {
            let files = fs::read_dir(dir).expect("directory").flatten();
            leftovers.extend(files.map(|entry| entry.path().display().to_string()));
        }
        let mounts = fs::read_to_string("/proc/self/mountinfo").expect("mountinfo");
        let own = self.dir.display().to_string();
        leftovers.extend(
            mounts
                .lines()
                .filter(|line| line.contains(&own))
                .map(str::to_owned),
        );
        let label = format!("label=mesh.data-dir={}", self.config.data_dir.display());
        leftovers.extend(
            self.engine
                .docker(&["ps", "-aq", "--filter", &label])
                .lines()
                .map(str::to_owned),
        );
        let volumes = self.engine.docker(&["volume", "ls", "-q"]);
        leftovers.extend(
            volumes
                .lines()
                .filter(|name| name.starts_with(&self.config.volume_prefix))
                .map(str::to_owned),
        );
        leftovers
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        for file in fs::read_dir(self.config.run_dir.join("netns"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let _gone = nix::mount::umount2(&file.path(), nix::mount::MntFlags::MNT_DETACH);
        }
    }
}

pub fn launch(bits: u128) -> TaskLaunch {
    let id = TaskId::from_bits(bits);
    TaskLaunch {
        id,
        name: format!("web.1.{id}"),
        image: "mesh/whoami:1".to_owned(),
        command: Vec::new(),
        args: Vec::new(),
        env: vec![format!("MESH_TASK_ID={id}"), "MESH_SERVICE_NAME=web".to_owned()],
        labels: [("com.docker.swarm.service.name".to_owned(), "web".to_owned())].into(),
        hostname: None,
        address: None,
        dir: None,
        user: None,
        resources: mesh_model::spec::Resources::default(),
        stop_signal: None,
        stop_grace_period: Duration::from_secs(10),
        read_only: false,
        health: mesh_model::spec::HealthConfig::default(),
        resolv_conf: vec!["nameserver 169.254.53.53".to_owned()],
        hosts: vec!["10.0.0.9\tdb".to_owned()],
        options: mesh_model::spec::ContainerOptions::default(),
        networks: Vec::new(),
        host_ports: Vec::new(),
        standalone: None,
        stamps: [].into(),
        volume_creator: None,
        files: Vec::new(),
    }
}

/// Prepares and starts a task, waits until it serves HTTP, and returns its process ID.
pub async fn running(runtime: &DockerRuntime, launch: &TaskLaunch) -> u32 {
    runtime.prepare(launch).await.expect("prepare");
    let pid = runtime.start(&launch.id).await.expect("start");
    wait_serving(runtime, launch.id).await;
    pid
}

/// Polls the task's `/healthz` endpoint until the check passes.
pub async fn wait_serving(runtime: &DockerRuntime, task: TaskId) {
    let probe = Probe::Http {
        port: Port::new(80).expect("port"),
        path: "/healthz".to_owned(),
    };
    let serving = async {
        while !runtime
            .probe(&task, &probe, TEST_TIMEOUT)
            .await
            .expect("probe")
            .is_healthy()
        {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, serving)
        .await
        .expect("the task serves HTTP in time");
}

pub fn words(text: &str) -> Vec<String> {
    text.split(' ').map(str::to_owned).collect()
}

/// Starts the space-separated command `line` in a task, with the other settings from `options`.
pub async fn start(runtime: &DockerRuntime, task: TaskId, line: &str, options: ExecCommand) -> ExecSession {
    runtime
        .exec(
            &task,
            &ExecCommand {
                argv: words(line),
                ..options
            },
        )
        .await
        .expect("exec")
}

/// Runs a command in a task, and returns its exit status and output.
pub async fn exec(runtime: &DockerRuntime, task: TaskId, line: &str) -> (i32, String) {
    finish(start(runtime, task, line, ExecCommand::default()).await).await
}

/// Waits for a command to exit, and returns its exit status and output.
pub async fn finish(session: ExecSession) -> (i32, String) {
    let output = session
        .output
        .map(|piece| piece.expect("output").1)
        .collect::<Vec<_>>();
    let (output, code) = timeout(TEST_TIMEOUT, async { tokio::join!(output, session.exit) })
        .await
        .expect("in time");
    (
        code.expect("exit status"),
        String::from_utf8(output.concat()).expect("text"),
    )
}

/// Returns a path through which the host can access `path` in the file system of the process `pid`.
pub fn inside(pid: u32, path: &str) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}/root{path}"))
}

pub async fn state(runtime: &DockerRuntime, task: TaskId) -> Option<RunState> {
    let found = runtime.list().await;
    found
        .into_iter()
        .find(|found| found.launch.id == task)
        .map(|found| found.state)
}

pub async fn next(events: &mut mpsc::Receiver<RuntimeEvent>) -> RuntimeEvent {
    timeout(TEST_TIMEOUT, events.recv())
        .await
        .expect("an event in time")
        .expect("an event")
}

/// Waits for the next `Exited` event, and returns its task and exit status. Skips other events.
pub async fn next_exit(events: &mut mpsc::Receiver<RuntimeEvent>) -> (TaskId, i32) {
    loop {
        if let RuntimeEvent::Exited { task, code } = next(events).await {
            return (task, code);
        }
    }
}
