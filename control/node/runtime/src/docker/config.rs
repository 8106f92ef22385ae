//! Settings of the Docker runtime, and the labels that identify its containers.

use std::path::PathBuf;

/// Label that holds the task ID, as in Swarm.
pub const LABEL_TASK: &str = "com.docker.swarm.task.id";
pub use mesh_model::label::DATA_DIR as LABEL_OWNER;

/// The Docker Engine's socket and the directories that the Docker runtime uses.
#[derive(Debug, Clone)]
pub struct DockerConfig {
    /// Socket of the engine (`/var/run/docker.sock`).
    pub socket: PathBuf,
    /// Directory for state that does not survive a reboot (`/run/mesh`). The runtime uses only its `netns/`
    /// subdirectory.
    pub run_dir: PathBuf,
    /// Directory for files that are mounted into containers (`/run/mesh/docker`). The engine must see it at the same
    /// path.
    pub shared_dir: PathBuf,
    /// Directory for persistent runtime data (`/var/lib/mesh/docker`). It holds the logs of removed tasks, staged
    /// images and the helper binary that is mounted into containers.
    ///
    /// The directory must not be mounted `noexec`, and the Docker Engine must see it at the same path. The path is also
    /// the value of [`LABEL_OWNER`].
    pub data_dir: PathBuf,
    /// Parent cgroup of the containers: an absolute path or the name of a systemd slice. `None` selects the engine's
    /// default.
    pub cgroup_parent: Option<String>,
    /// Prefix of this node's volume names in the engine. It separates nodes that share an engine.
    pub volume_prefix: String,
    /// Socket of the node's API. A task that bind-mounts the Docker socket gets this socket instead.
    pub api_socket: PathBuf,
    /// Binary that runs as each container's first process. It delays the task's program until the task's network is set
    /// up. The built-in images also run this binary. meshd passes `/proc/self/exe`.
    pub exe: PathBuf,
}

impl DockerConfig {
    /// Returns the value of the label [`LABEL_OWNER`] for this node's Docker objects, which is the path in `data_dir`.
    pub(super) fn owner(&self) -> String {
        self.data_dir.display().to_string()
    }

    /// Returns the staging directory for received and imported images that are not yet loaded into the engine.
    pub(super) fn received(&self) -> PathBuf {
        self.data_dir.join("received")
    }
}
