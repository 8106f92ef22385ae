//! Keeps replicas with the data in their bind-mounted directories and anonymous volumes.
//!
//! mesh cannot move either kind. A directory pins its replica to the node. Anonymous volumes only make their node the
//! preferred one.

use super::Store;
use crate::id::NodeId;
use crate::label::{PIN_DIRECTORIES, UpdateSetting};
use crate::object::{AnonymousVolumes, DirectoryPin, LocalData, Service, Task};
use crate::spec::{MountSource, ServiceMode, ServiceSpec, TaskSpec, UpdateOrder};

const ANONYMOUS_LOSS: &str = "the next task starts with empty anonymous volumes; `meshctl volume ls --cluster` lists \
    the old ones. Use a named volume for data that must survive";

/// Returns the index and the source of each writable bind mount.
fn writable_binds(spec: &TaskSpec) -> impl Iterator<Item = (usize, &String)> {
    let mounts = spec.container.options.mounts.iter().enumerate();
    mounts.filter_map(|(index, mount)| match &mount.source {
        MountSource::Bind { path, .. } if !mount.read_only => Some((index, path)),
        _ => None,
    })
}

/// Returns whether `spec` has a writable bind mount of `path`.
fn writes_to(spec: &TaskSpec, path: &str) -> bool {
    writable_binds(spec).any(|(_, other)| other == path)
}

impl Service {
    /// Returns whether a rollback would mount `path` again.
    fn had_directory(&self, path: &str) -> bool {
        self.previous_spec.iter().any(|spec| writes_to(&spec.task, path))
    }

    /// Returns whether directories pin the service's replicas.
    fn pins_directories(&self) -> bool {
        let labels = self.spec.labels.parsed();
        labels.pin_directories
            && !labels.move_without_data
            && matches!(self.spec.mode, ServiceMode::Replicated { .. })
    }
}

impl Store {
    /// Returns the pin that ties `task` to a node. A pin applies while the task or the service's previous spec
    /// mounts one of its directories, so that a rollback finds the data.
    pub fn directory_pin(&self, task: &Task) -> Option<&DirectoryPin> {
        writable_binds(&task.spec).next()?;
        let service = self.service(task.service).filter(|it| it.pins_directories())?;
        let pin = service.directory_pins.get(&task.slot)?;
        pin.paths.iter().any(|path| writes_to(&task.spec, path) || service.had_directory(path)).then_some(pin)
    }

    /// Returns the node to which directories pin `task`, unless that node has left the cluster.
    pub(crate) fn pinned_node(&self, task: &Task) -> Option<NodeId> {
        Some(self.member(self.directory_pin(task)?.node)?.id)
    }

    /// Returns the task's service with a pin for the directories that the task has reported, or `None` if nothing needs
    /// to be recorded. A pin that applies is never moved to another node.
    pub(crate) fn with_directory_pin(&self, task: &Task) -> Option<Service> {
        let mut paths: Vec<_> = task.local_directories().cloned().collect();
        let node = task.node.filter(|_| !paths.is_empty() && task.should_run() && task.slot > 0)?;
        let service = self.service(task.service)?;
        let old = service.directory_pins.get(&task.slot);
        let earlier = old.iter().filter(|old| old.node == node).flat_map(|old| &old.paths);
        paths.extend(earlier.filter(|path| service.had_directory(path)).cloned());
        paths.sort_unstable();
        paths.dedup();
        let pin = DirectoryPin { node, hostname: self.hostname(node), paths };
        let is_taken = self.directory_pin(task).is_some_and(|pin| pin.node != node);
        if is_taken || old == Some(&pin) || service.spec.mode.is_job() {
            return None;
        }
        let mut service = Service::clone(service);
        service.directory_pins.insert(task.slot, pin);
        Some(service)
    }

    /// Explains why a pinned task waits for its node, or stays on a node that it should leave. Returns `None` if the
    /// pin has no such effect.
    pub fn describe_directory_pin(&self, task: &Task) -> Option<String> {
        let pin = self.directory_pin(task).filter(|_| task.should_run())?;
        let node = self.member(pin.node).filter(|node| !node.status.state.is_down_or_left());
        let effect = match node {
            None => "waiting for node",
            Some(node) if task.node.is_some_and(|own| own != node.id) => {
                "waiting for its volumes to be on node"
            }
            Some(node) if !super::volumes::may_stay(node, &self.service(task.service)?.spec.task) => {
                "cannot leave node"
            }
            Some(_) => return None,
        };
        Some(format!("{effect} {}, {}", pin.hostname, describe_pin(pin)))
    }

    /// Returns a note for each task on `node` that has data which a drain cannot move.
    pub fn immovable_data(&self, node: NodeId) -> Vec<String> {
        let host = self.hostname(node);
        let describe = |task: &Task| {
            let effect = match self.directory_pin(task) {
                Some(pin) => format!("stays on {host}, {}", describe_pin(pin)),
                None if self.reuses_anonymous_volumes(task) => format!("leaves {host}, and {ANONYMOUS_LOSS}"),
                None => return None,
            };
            Some(format!("task {} {effect}", task.slot_name()))
        };
        let live = self.node_tasks(node).filter(|task| task.may_run());
        live.filter_map(|task| describe(task)).collect()
    }

    /// Returns a warning if an update to `spec` keeps tasks of `service` from passing on their anonymous volumes.
    pub fn anonymous_volume_warning(&self, service: &Service, spec: &ServiceSpec) -> Option<String> {
        let change = match spec.mode {
            ServiceMode::Replicated { replicas: 0 } => "is scaled to 0",
            _ if spec.update.order == UpdateOrder::StartFirst
                && !spec.labels.parsed().if_stateless.contains(&UpdateSetting::Order)
                && !spec.task.is_equivalent(&service.spec.task) =>
            {
                "is updated start-first"
            }
            _ => return None,
        };
        let mut live = self.service_tasks(service.id).filter(|task| task.should_run());
        live.any(|task| self.reuses_anonymous_volumes(task))
            .then(|| format!("service {} {change}, so {ANONYMOUS_LOSS}", spec.name))
    }

    fn reuses_anonymous_volumes(&self, task: &Task) -> bool {
        task.bequest().is_some()
            && self.service(task.service).is_some_and(|it| it.spec.labels.parsed().reuse_anonymous_volumes)
    }
}

fn describe_pin(pin: &DirectoryPin) -> String {
    format!(
        "which has the directory {}; to run elsewhere, copy the directory and set the service label \
         {PIN_DIRECTORIES}=off",
        pin.paths.join(", ")
    )
}

impl Task {
    /// Returns the sources of the writable bind mounts that the task's node has reported as directories on a local disk.
    pub fn local_directories(&self) -> impl Iterator<Item = &String> {
        let reported = self.local_data().directories;
        writable_binds(&self.spec)
            .filter(move |(index, _)| reported & LocalData::bit(*index) != 0)
            .map(|(_, path)| path)
    }

    /// Returns the anonymous volumes for the task that replaces this one. A task that never started passes on what it
    /// has inherited.
    pub(crate) fn bequest(&self) -> Option<AnonymousVolumes> {
        let node = self.node.filter(|_| self.local_data().has_anonymous_volumes);
        let own = node.map(|node| AnonymousVolumes { node, creator: self.anonymous_volume_creator() });
        own.or(self.inherited)
    }
}
