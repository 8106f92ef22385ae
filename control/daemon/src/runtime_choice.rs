//! Selects the container runtime for a node's tasks: the built-in runtime or a Docker Engine. The choice is made when
//! the node creates or joins a cluster. It can change later only if all of the node's tasks have exited.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_agent::host::node_description::Describer;
use mesh_api_server::backend::RuntimeChoice;
use mesh_model::runtime_support::RuntimeSupport;
use mesh_process::essential;
use mesh_runtime::RuntimeConfig;
use mesh_runtime::docker::DockerConfig;
use mesh_runtime::native::NativeConfig;
use mesh_runtime::task::RunState;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::error::DaemonError;
use crate::state::{Membership, StateDir};

/// Interval at which the daemon queries the container runtime for the features that it supports. The features can
/// change when a plugin is installed or the Docker Engine is upgraded.
const SUPPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum time that a starting node waits for the container runtime to report which features it supports.
const FIRST_SUPPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The runtime that runs a node's tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeRuntime {
    /// The built-in runtime, which starts containers with an OCI runtime such as runc.
    #[default]
    Native,
    /// The local Docker Engine.
    Docker,
}

impl NodeRuntime {
    /// Returns the name used by `--runtime`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Native => "native",
            Self::Docker => "docker",
        }
    }

    /// Selects the runtime for an init or join: the requested runtime, or else the configured one.
    /// [`crate::preflight`] checks that it is available.
    pub fn select(requested: Option<RuntimeChoice>, config: &Config) -> Self {
        Self::preferred(requested.unwrap_or(config.runtime), config)
    }

    /// Maps `choice` to a runtime. `Auto` selects Docker if the engine's socket accepts connections.
    pub fn preferred(choice: RuntimeChoice, config: &Config) -> Self {
        match choice {
            RuntimeChoice::Docker => Self::Docker,
            RuntimeChoice::Auto if has_engine(config) => Self::Docker,
            RuntimeChoice::Auto | RuntimeChoice::Native => Self::Native,
        }
    }

    /// Builds this runtime's configuration from the daemon's configuration.
    pub fn config(self, config: &Config) -> RuntimeConfig {
        let exe = PathBuf::from("/proc/self/exe");
        match self {
            Self::Native => RuntimeConfig::Native(NativeConfig {
                run_dir: config.run_dir.clone(),
                data_dir: config.data_dir.join("native"),
                cgroup_prefix: config.cgroup_parent.clone(),
                exe,
                oci_runtime: config.oci_runtime.clone(),
                api_socket: config.socket.clone(),
            }),
            Self::Docker => RuntimeConfig::Docker(DockerConfig {
                socket: config.docker_socket.clone(),
                run_dir: config.run_dir.clone(),
                shared_dir: config.docker_dir.clone(),
                data_dir: docker_data(config),
                cgroup_parent: config.docker_cgroup.clone(),
                volume_prefix: config.docker_volume_prefix.clone(),
                api_socket: config.socket.clone(),
                exe,
            }),
        }
    }

    /// Returns the container runtimes in which this node may still have tasks. The native runtime is always included.
    /// Docker is included if the node has used it, as shown by a `docker` subdirectory in the data directory.
    pub fn used(config: &Config) -> impl Iterator<Item = Self> {
        let docker = docker_data(config).exists().then_some(Self::Docker);
        [Self::Native].into_iter().chain(docker)
    }
}

fn docker_data(config: &Config) -> PathBuf {
    config.data_dir.join("docker")
}

/// Returns whether a Docker Engine accepts connections at the configured socket.
pub(crate) fn has_engine(config: &Config) -> bool {
    // Check that the Docker socket accepts connections. Also check that its path is not a symlink to this daemon's own
    // socket, so that the daemon does not mistake itself for a Docker Engine.
    let real = |path: &Path| std::fs::canonicalize(path).ok();
    real(&config.docker_socket) != real(&config.socket) && UnixStream::connect(&config.docker_socket).is_ok()
}

/// Switches this node to the runtime named by `--runtime`, and returns the updated membership record. Keeps the current
/// runtime if the setting is `auto`, or if any task on the node has not exited yet.
///
/// Fails if the current runtime cannot be opened or the membership cannot be saved.
pub async fn follow(
    config: &Config,
    state: &StateDir,
    membership: Membership,
) -> Result<Membership, DaemonError> {
    let wanted = NodeRuntime::preferred(config.runtime, config);
    let (wanted_name, present) = (wanted.as_str(), membership.runtime);
    if config.runtime == RuntimeChoice::Auto || wanted == present {
        return Ok(membership);
    }
    let runtime = present
        .config(config)
        .open()
        .await
        .map_err(|error| DaemonError::part("runtime", &error))?;
    let found = runtime.list().await;
    if found
        .iter()
        .any(|task| !matches!(task.state, RunState::Exited { .. }))
    {
        tracing::warn!(
            "ignoring --runtime {wanted_name}: the node still has tasks in the {} runtime; drain the node \
             and restart meshd",
            present.as_str()
        );
        return Ok(membership);
    }
    for task in found {
        // If the task cannot be removed, log the error and continue. The previous runtime may be a Docker Engine that
        // has since been uninstalled.
        if let Err(error) = runtime.remove(&task.launch.id).await {
            tracing::warn!(task = %task.launch.id, %error, "failed to remove exited task from the previous runtime");
        }
    }
    tracing::info!("switched to the {wanted_name} runtime");
    let membership = Membership {
        runtime: wanted,
        ..membership
    };
    state.save(&membership)?;
    Ok(membership)
}

/// Publishes the runtime's drivers and unsupported features in this node's description. A background
/// task keeps the labels current until `stop` is cancelled.
///
/// Waits up to `FIRST_SUPPORT_TIMEOUT` for the runtime's first response, so that the labels are already set when the
/// node registers with a manager.
pub async fn report_support(config: &Config, runtime: NodeRuntime, stop: CancellationToken) {
    let (runtime, describer) = (runtime.config(config), config.describer.clone());
    // The node may have used a different runtime in a previous cluster.
    describer.update(|engine| engine.support = RuntimeSupport::default());
    let _late = timeout(FIRST_SUPPORT_TIMEOUT, update_support(&runtime, &describer)).await;
    essential::spawn(
        "runtime feature watch",
        stop.run_until_cancelled_owned(async move {
            loop {
                sleep(SUPPORT_INTERVAL).await;
                update_support(&runtime, &describer).await;
            }
        }),
    );
}

async fn update_support(runtime: &RuntimeConfig, describer: &Describer) {
    match runtime.support().await {
        Ok(support) => describer.update(|engine| engine.support = support),
        Err(error) => tracing::debug!(%error, "cannot query the runtime's features; keeping the last result"),
    }
}

/// Parses `--docker-host`. Fails unless the value is `unix://` followed by an absolute path, because the engine must
/// share this host's processes and files.
pub fn parse_docker_host(text: &str) -> Result<PathBuf, &'static str> {
    match text.strip_prefix("unix://").map(Path::new) {
        Some(path) if path.is_absolute() => Ok(path.to_owned()),
        _ => Err("expected unix:///PATH, the socket of a Docker Engine on this host"),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;
    use crate::args::Settings;

    #[test]
    fn auto_runtime_selects_docker_when_engine_is_reachable() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let select = |setting: &str, requested: Option<&str>| {
            let host = format!("unix://{}", socket.display());
            let settings = Settings {
                runtime: Some(setting.into()),
                docker_host: Some(host),
                ..Settings::default()
            };
            let requested = requested.map(|requested| requested.parse().unwrap());
            NodeRuntime::select(requested, &Config::new(settings).unwrap())
        };
        assert_eq!(select("auto", None), NodeRuntime::Native);
        assert_eq!(select("auto", Some("docker")), NodeRuntime::Docker);
        let _engine = UnixListener::bind(&socket).unwrap();
        assert_eq!(select("auto", None), NodeRuntime::Docker);
        assert_eq!(select("native", None), NodeRuntime::Native);
        assert_eq!(select("native", Some("auto")), NodeRuntime::Docker);
        assert_eq!(select("auto", Some("native")), NodeRuntime::Native);
    }

    #[test]
    fn docker_host_must_be_unix_url_with_absolute_path() {
        assert_eq!(
            parse_docker_host("unix:///run/docker.sock"),
            Ok("/run/docker.sock".into())
        );
        for host in [
            "tcp://192.0.2.1:2375",
            "unix://docker.sock",
            "/run/docker.sock",
            "",
        ] {
            assert!(parse_docker_host(host).is_err(), "{host}");
        }
    }
}
