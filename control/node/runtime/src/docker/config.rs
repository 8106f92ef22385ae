//! Settings of the Docker runtime, and the labels that identify its containers.

use std::path::PathBuf;

/// Label with the task's id, as Swarm has it.
pub const LABEL_TASK: &str = "com.docker.swarm.task.id";
/// Label of every container of this runtime: the data directory of the node that it belongs to. It stays the same
/// when the node joins another cluster, and several nodes of one machine differ in it.
pub const LABEL_OWNER: &str = "mesh.data-dir";

/// Where the engine is, and where the runtime keeps things.
#[derive(Debug, Clone)]
pub struct DockerConfig {
    /// Socket of the engine (`/var/run/docker.sock`).
    pub socket: PathBuf,
    /// For what is gone after a reboot (`/run/mesh`). Shared with others; the runtime uses `netns/` in it.
    pub run_dir: PathBuf,
    /// For the files that containers see: a directory that the engine has at the same path (`/run/mesh/docker`).
    pub shared_dir: PathBuf,
    /// For the gate's binary, which must be on a file system that allows programs (`/var/lib/mesh/docker`), and for the
    /// logs of removed tasks. The engine has it at the same path; its containers are labelled with it.
    pub data_dir: PathBuf,
    /// Parent cgroup of the containers, as the engine takes it: a path from `/`, or the name of a slice; `None`: its own.
    pub cgroup_parent: Option<String>,
    /// What the engine's names of this node's volumes begin with, where it has several nodes.
    pub volume_prefix: String,
    /// Socket of the node's API, which a task gets that binds Docker's.
    pub api_socket: PathBuf,
    /// The binary that is the gate and that the built-in images contain; `/proc/self/exe` in the daemon.
    pub exe: PathBuf,
}

impl DockerConfig {
    /// Value of [`LABEL_OWNER`].
    pub(super) fn owner(&self) -> String {
        self.data_dir.display().to_string()
    }

    /// For images from other nodes, until the engine has them.
    pub(super) fn received(&self) -> PathBuf {
        self.data_dir.join("received")
    }
}
