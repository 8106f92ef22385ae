//! The directories of nodes that tasks mount, and their names in backups.

use std::path::Path;

use crate::data::is_same_place;
use crate::id::NodeId;
use crate::object::{DirectoryPin, Node, Service, Task};
use crate::spec::{ServiceMode, ServiceSpec};

/// The directories that belong to the operating system or a runtime, with everything in them.
const SYSTEM_TREES: [&str; 15] = [
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/lib64",
    "/proc",
    "/sbin",
    "/sys",
    "/usr",
    "/var/cache",
    "/var/lib/containerd",
    "/var/lib/docker",
    "/var/lib/mesh",
    "/var/log",
];

/// The directories that have more in them than one application's data.
const SYSTEM_TOPS: [&str; 9] = [
    "/", "/home", "/opt", "/run", "/tmp", "/var", "/var/lib", "/var/run", "/var/tmp",
];

impl DirectoryPin {
    pub fn has(&self, place: &str) -> bool {
        self.paths.iter().any(|path| is_same_place(path, place))
    }

    /// Returns whether `task` mounts one of the pin's directories.
    pub fn is_mounted_by(&self, task: &Task) -> bool {
        task.spec.written_places().any(|(.., place)| self.has(place))
    }
}

impl Service {
    /// Returns whether a rollback would mount `path` again.
    pub fn had_directory(&self, path: &str) -> bool {
        self.previous_spec
            .iter()
            .any(|spec| spec.task.mount_of(path).is_some())
    }
}

impl ServiceSpec {
    /// Returns whether directories pin the replicas.
    pub fn pins_directories(&self) -> bool {
        let labels = self.labels.parsed();
        labels.pin_directories
            && !labels.move_without_data
            && matches!(self.mode, ServiceMode::Replicated { .. })
    }
}

/// Returns whether `path` belongs to the system, is a user's home, or is a hidden directory in a home.
pub fn is_system_directory(path: &Path) -> bool {
    let in_users_home = path.strip_prefix("/home").ok().map(|rest| rest.iter().nth(1));
    let in_home = in_users_home.or_else(|| Some(path.strip_prefix("/root").ok()?.iter().next()));
    in_home.is_some_and(|first| first.is_none_or(|name| name.as_encoded_bytes().starts_with(b".")))
        || SYSTEM_TREES.iter().any(|tree| path.starts_with(tree))
        || SYSTEM_TOPS.iter().any(|top| path == Path::new(top))
        || path.iter().any(|part| part == "..")
}

/// Returns the [host](Item::host) of the data on a node. It includes the start of the node's ID, because any worker can
/// take the hostname of a removed node, and its backups would displace that node's. A joining node can search for an ID
/// with a chosen start, so the start must be long.
pub fn origin(hostname: &str, node: NodeId) -> String {
    let host = hostname.replace(|it: char| !it.is_ascii_alphanumeric() && !"_.-".contains(it), "_");
    format!("{host}@{:.12}", node.to_string())
}

impl Node {
    /// Returns the [host](Item::host) of the data on this node.
    pub fn origin(&self) -> String {
        origin(&self.description.hostname, self.id)
    }
}
