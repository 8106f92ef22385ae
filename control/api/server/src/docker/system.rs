//! Handlers for `/_ping`, `/version` and `/info`.

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use mesh_api::engine::system::{
    Component, PlatformName, Plugins, RemoteManager, SwarmInfo, SystemInfo, VersionResponse,
};
use mesh_api::{API_VERSION, MIN_API_VERSION};
use mesh_convert::{cluster, time_text};
use mesh_core::store::Store;
use mesh_model::image::architecture;
use mesh_model::object::NodeDescription;
use mesh_model::spec::Role;
use mesh_runtime::task::{ExistingTask, RunState};
use mesh_runtime::volume::LOCAL;
use serde_json::Value;

use super::{DockerApi, containers};
use crate::cluster::{LocalState, NodeInfo};

/// The server version that is reported to clients, which compare it with Docker's releases. It is the Docker release
/// that introduced [`API_VERSION`], with meshd's own version as build metadata.
const VERSION: &str = concat!("29.2.0+mesh.", env!("CARGO_PKG_VERSION"));

/// Handles `GET /_ping` and `HEAD /_ping`.
pub async fn ping(State(api): State<DockerApi>) -> Response {
    let info = api.cluster.info();
    let swarm = match (&info.state, info.role) {
        (LocalState::Active, Some(Role::Manager)) => "active/manager",
        (LocalState::Active, _) => "active/worker",
        (LocalState::Inactive, _) => "inactive",
        (LocalState::Pending { .. }, _) => "pending",
        (LocalState::Locked, _) => "locked",
        (LocalState::Error { .. }, _) => "error",
    };
    let headers = [
        (
            header::CACHE_CONTROL.as_str(),
            "no-cache, no-store, must-revalidate",
        ),
        (header::PRAGMA.as_str(), "no-cache"),
        (header::CONTENT_TYPE.as_str(), "text/plain; charset=utf-8"),
        ("swarm", swarm),
    ];
    (headers, "OK").into_response()
}

/// Adds the headers that Docker sets on every response.
pub fn add_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (name, value) in [
        ("api-version", API_VERSION),
        ("docker-experimental", "false"),
        ("ostype", "linux"),
        ("server", concat!("meshd/", env!("CARGO_PKG_VERSION"), " (linux)")),
    ] {
        // Do not overwrite a header that the Docker Engine has set on a proxied response.
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// Handles `GET /version`.
pub async fn version() -> Json<VersionResponse> {
    // Copy the top-level version fields into the `Components` section of the response, because `docker version`
    // displays that section.
    let details = [
        ("ApiVersion", API_VERSION.to_owned()),
        ("MinAPIVersion", MIN_API_VERSION.to_owned()),
        ("Os", "linux".to_owned()),
        ("Arch", architecture(std::env::consts::ARCH).to_owned()),
        ("KernelVersion", kernel()),
        ("Experimental", "false".to_owned()),
    ];
    let engine = Component {
        name: "Engine".to_owned(),
        version: VERSION.to_owned(),
        details: details
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect(),
    };
    Json(VersionResponse {
        platform: PlatformName {
            name: "meshd".to_owned(),
        },
        components: vec![engine],
        version: VERSION.to_owned(),
        api_version: API_VERSION.to_owned(),
        min_api_version: MIN_API_VERSION.to_owned(),
        git_commit: String::new(),
        go_version: "rust".to_owned(),
        os: "linux".to_owned(),
        arch: architecture(std::env::consts::ARCH).to_owned(),
        kernel_version: kernel(),
        build_time: String::new(),
    })
}

/// Handles `GET /info`.
pub async fn info(State(api): State<DockerApi>) -> Json<SystemInfo> {
    let node = api.cluster.info();
    let replicated = api.cluster.manager().ok();
    let store = replicated.as_ref().map(|replicated| replicated.store());
    let alarm = replicated.and_then(|replicated| replicated.alarm());
    let warnings = warnings(alarm, store.as_ref());
    let mut info = SystemInfo {
        warnings,
        ..describe(&node, &api.backend.description(), store.as_ref())
    };
    info.dataplane = api.backend.map_usage();
    match api.backend.engine() {
        Some(engine) => add_engine_info(&mut info, &engine.inspect("/info").await.unwrap_or_default()),
        None => add_native_info(&mut info, &api).await,
    }
    Json(info)
}

/// Fills in the container counts, image count, storage driver and plugins. This function is for nodes that use the
/// native runtime.
async fn add_native_info(info: &mut SystemInfo, api: &DockerApi) {
    let tasks = containers::all(api).await;
    let runs = |task: &&ExistingTask| matches!(task.state, RunState::Running { .. });
    info.containers = tasks.len() as u64;
    info.containers_running = tasks.iter().filter(runs).count() as u64;
    info.containers_stopped = info.containers - info.containers_running;
    info.images = api
        .backend
        .images()
        .list()
        .await
        .map_or(0, |images| images.len() as u64);
    "overlayfs".clone_into(&mut info.driver);
    info.docker_root_dir = api.backend.data_dir().display().to_string();
    info.plugins.volume = vec![LOCAL.to_owned()];
    info.plugins.log = ["json-file", "local", "none"].map(str::to_owned).to_vec();
}

/// Copies the container counts, image count, storage driver and plugins from the Docker Engine's `/info`. The counts
/// include tasks.
fn add_engine_info(info: &mut SystemInfo, engine_info: &Value) {
    let count = |field: &str| engine_info[field].as_u64().unwrap_or(0);
    let names = |kind: &str| {
        let names = engine_info["Plugins"][kind]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        names.map(str::to_owned).collect()
    };
    info.containers = count("Containers");
    info.containers_running = count("ContainersRunning");
    info.containers_paused = count("ContainersPaused");
    info.containers_stopped = count("ContainersStopped");
    info.images = count("Images");
    engine_info["Driver"]
        .as_str()
        .unwrap_or_default()
        .clone_into(&mut info.driver);
    info.driver_status = serde_json::from_value(engine_info["DriverStatus"].clone()).unwrap_or_default();
    engine_info["DockerRootDir"]
        .as_str()
        .unwrap_or_default()
        .clone_into(&mut info.docker_root_dir);
    (info.plugins.volume, info.plugins.log) = (names("Volume"), names("Log"));
}

/// Returns the warnings for `docker info`. Each includes the `WARNING:` prefix, because the Docker CLI does not add it.
fn warnings(alarm: Option<String>, store: Option<&Store>) -> Vec<String> {
    let alarm = alarm.map(|alarm| format!("this manager cannot accept writes: {alarm}"));
    let two = store.is_some_and(|store| managers(store) == 2).then(|| {
        "Running Swarm in a two-manager configuration. This configuration provides no fault tolerance, and poses a \
         high risk to lose control over the cluster."
            .to_owned()
    });
    alarm
        .into_iter()
        .chain(two)
        .map(|message| format!("WARNING: {message}"))
        .collect()
}

fn managers(store: &Store) -> u64 {
    store.nodes().filter(|node| node.manager.is_some()).count() as u64
}

fn describe(node: &NodeInfo, described: &NodeDescription, store: Option<&Store>) -> SystemInfo {
    let runtime = described.engine.runtime.as_deref().unwrap_or("native");
    SystemInfo {
        id: node.node.map_or_default(|id| id.to_string()),
        plugins: Plugins {
            network: vec!["overlay".to_owned()],
            ..Plugins::default()
        },
        memory_limit: true,
        cpu_cfs_period: true,
        cpu_cfs_quota: true,
        pids_limit: true,
        ipv4_forwarding: true,
        cgroup_driver: "cgroupfs".to_owned(),
        cgroup_version: cgroup_version().to_owned(),
        kernel_version: kernel(),
        operating_system: os_release("PRETTY_NAME"),
        os_version: os_release("VERSION_ID"),
        os_type: "linux".to_owned(),
        architecture: described.arch.clone(),
        ncpu: described.resources.nano_cpus / 1_000_000_000,
        mem_total: described.resources.memory_bytes,
        name: described.hostname.clone(),
        labels: described
            .engine
            .labels()
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect(),
        server_version: VERSION.to_owned(),
        runtimes: [(runtime.to_owned(), serde_json::json!({}))].into(),
        default_runtime: runtime.to_owned(),
        swarm: describe_swarm(node, store),
        security_options: vec!["name=seccomp,profile=builtin".to_owned()],
        system_time: time_text(mesh_rpc::clock::now()),
        ..SystemInfo::default()
    }
}

fn describe_swarm(node: &NodeInfo, store: Option<&Store>) -> SwarmInfo {
    let (state, error) = match &node.state {
        LocalState::Inactive => ("inactive", String::new()),
        LocalState::Pending { error } => ("pending", error.clone()),
        LocalState::Active => ("active", String::new()),
        LocalState::Locked => ("locked", String::new()),
        LocalState::Error { error } => ("error", error.clone()),
    };
    let remote = remote_managers(node, store);
    SwarmInfo {
        node_id: node.node.map_or_default(|id| id.to_string()),
        node_addr: node.addr.map_or_default(|addr| addr.to_string()),
        local_node_state: state.to_owned(),
        control_available: store.is_some(),
        error,
        remote_managers: (!remote.is_empty()).then_some(remote),
        nodes: store.map_or(0, |store| store.nodes().count() as u64),
        managers: store.map_or(0, managers),
        cluster: store
            .and_then(Store::cluster)
            .map(|found| cluster::show(found, None)),
    }
}

fn remote_managers(node: &NodeInfo, store: Option<&Store>) -> Vec<RemoteManager> {
    let id_of = |addr: &std::net::SocketAddr| {
        let holds = |node: &&std::sync::Arc<mesh_model::object::Node>| {
            node.manager.as_ref().is_some_and(|manager| manager.addr == *addr)
        };
        store
            .and_then(|store| store.nodes().find(holds))
            .map_or_default(|node| node.id.to_string())
    };
    node.managers
        .iter()
        .map(|addr| RemoteManager {
            node_id: id_of(addr),
            addr: addr.to_string(),
        })
        .collect()
}

fn kernel() -> String {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    release.trim().to_owned()
}

fn cgroup_version() -> &'static str {
    if std::path::Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        "2"
    } else {
        "1"
    }
}

/// Returns a value from os-release(5), or an empty string if it is missing.
fn os_release(key: &str) -> String {
    let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    text.lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
        .map_or_default(|value| value.trim_matches('"').to_owned())
}
