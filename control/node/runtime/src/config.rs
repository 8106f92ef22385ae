//! The available runtimes and their settings. meshd selects one in `control/daemon/src/runtime_choice.rs`.

use std::path::Path;
use std::sync::Arc;

use mesh_model::runtime_support::{Feature, RuntimeSupport};

use crate::blocking::blocking;
use crate::docker::{self, DockerConfig, DockerImages, DockerRuntime, DockerVolumes};
use crate::error::RuntimeError;
use crate::images::Images;
use crate::native::{NativeConfig, NativeImages, NativeRuntime, VolumeStore, provisioner};
use crate::runtime::Runtime;
use crate::volume::Volumes;

/// The runtime of a node, with its settings.
///
/// To add a runtime, add a variant here and a name in `control/daemon/src/runtime_choice.rs`.
///
/// # Examples
///
/// ```no_run
/// use mesh_runtime::RuntimeConfig;
/// use mesh_runtime::native::NativeConfig;
///
/// # async fn example() -> Result<(), mesh_runtime::error::RuntimeError> {
/// let config = RuntimeConfig::Native(NativeConfig {
///     run_dir: "/run/mesh".into(),
///     data_dir: "/var/lib/mesh/native".into(),
///     cgroup_prefix: "mesh".to_owned(),
///     exe: "/proc/self/exe".into(),
///     oci_runtime: "runc".into(),
///     api_socket: "/run/mesh/api.sock".into(),
/// });
/// let runtime = config.open().await?;
/// println!("adopted {} tasks", runtime.list().await.len());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub enum RuntimeConfig {
    /// The native runtime, which runs tasks with an OCI runtime such as runc.
    Native(NativeConfig),
    /// The Docker runtime, which runs tasks as containers of a Docker Engine.
    Docker(DockerConfig),
}

impl RuntimeConfig {
    /// Returns the runtime's image store. It can be used without opening the runtime, even before the node joins a
    /// cluster.
    pub fn images(&self) -> Arc<dyn Images> {
        match self {
            Self::Native(config) => Arc::new(NativeImages::new(config.clone())),
            Self::Docker(config) => Arc::new(DockerImages::new(config)),
        }
    }

    /// Returns the runtime's volume store. It can be used without opening the runtime.
    pub fn volumes(&self) -> Arc<dyn Volumes> {
        match self {
            Self::Native(config) => Arc::new(VolumeStore::new(config)),
            Self::Docker(config) => Arc::new(DockerVolumes::new(config)),
        }
    }

    /// Returns this runtime's drivers and unsupported features. Fails if the Docker Engine does not respond.
    pub async fn support(&self) -> Result<RuntimeSupport, RuntimeError> {
        if let Self::Docker(config) = self {
            return docker::support::query(config).await;
        }
        let mut log_drivers = vec!["json-file", "local", "none", "syslog"];
        log_drivers.extend(
            Path::new("/run/systemd/journal/socket")
                .exists()
                .then_some("journald"),
        );
        let apparmor =
            std::fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|on| on.starts_with(b"Y"));
        let features = [
            (Feature::ExtendedLogOptions, false),
            (Feature::AppArmor, apparmor),
        ];
        Ok(RuntimeSupport::new(&log_drivers, &["local"], &features))
    }

    /// Kills all tasks and removes their cgroups or containers, but not their files. Reads no state file, so it also
    /// works if the runtime cannot be opened. Continues after errors and returns all of them.
    pub async fn destroy_tasks(self) -> Vec<RuntimeError> {
        let destroyed = match self {
            Self::Native(config) => blocking(move || provisioner::destroy_tasks(&config)).await,
            Self::Docker(config) => docker::destroy_tasks(&config).await,
        };
        destroyed.unwrap_or_else(|error| vec![error])
    }

    /// Opens the runtime and adopts the tasks that an earlier daemon left.
    ///
    /// Fails if the runtime's directories cannot be created or its state files cannot be read. Also fails if a task's
    /// process cannot be opened or its network namespace cannot be mounted again. The native runtime also fails if the
    /// cgroup prefix is invalid or no cgroup v2 hierarchy is mounted.
    pub async fn open(self) -> Result<Arc<dyn Runtime>, RuntimeError> {
        match self {
            Self::Native(config) => Ok(Arc::new(NativeRuntime::open(config).await?)),
            Self::Docker(config) => Ok(Arc::new(DockerRuntime::open(config).await?)),
        }
    }
}
