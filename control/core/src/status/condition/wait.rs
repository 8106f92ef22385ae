//! Finds the reasons for which a task does not serve yet, or is not replaced yet.

use mesh_model::label::ATTACHMENT;
use mesh_model::object::{Network, Node, Task, TaskState, VolumeSet};

use crate::features::data::{self, PinWait, VolumeObstacle, must_leave_node};
use crate::leader::allocate::{next_address, task_networks};
use crate::leader::orchestrate::outdated::{is_held_back, is_task_outdated, misses_gateway, misses_ingress};
use crate::leader::orchestrate::recovery::{possible_twin_node, waits_for_node_recovery};
use crate::leader::orchestrate::stale_nodes::stale_backend;
use crate::leader::orchestrate::task_facts::is_unschedulable;
use crate::store::Store;

/// A reason why a task does not serve yet, or is not replaced yet.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Wait<'a> {
    /// The task connects a standalone container to networks, and the container's node is down.
    AttachedContainer,
    /// The named volume cannot be used.
    Volume(&'a str, VolumeObstacle),
    /// The replica has written to directories on one node.
    PinnedDirectory(PinWait<'a>),
    /// The task's directories may be on another node than its volumes.
    Directory,
    /// The task belongs to a job that must not run twice, and its node is down.
    JobResult,
    /// The replica must not run twice, and this task may still run on this node, which is down.
    OwnNode(&'a Node),
    /// The replica must not run twice, and this silent node may still run another of its tasks.
    Twin(&'a Node),
    /// The node that holds the task's data is down.
    DataNode,
    /// A replacement could not reach this task of another service, because its node is stale.
    StaleBackend(&'a Task),
    /// The task has to leave its node, but the move of its volumes has failed with this error.
    FailedMove(&'a str),
    /// The task's volumes are moving to another node.
    Move(&'a VolumeSet),
    /// The scheduler has found no node. The task's status has the scheduler's explanation.
    Placement(Binding),
    /// The task is outdated, but its replacement must run on a node that accepts no new tasks.
    UpdatePostponed,
    /// The task's node is down.
    NodeDown(&'a Node),
    /// The task serves, but has no address yet for its service's first published port.
    IngressAddress,
    /// The task serves, but has no address yet for its service's first route.
    GatewayAddress,
    /// The task needs an address in this network, which has no free one.
    Address(&'a Network),
    /// The task has failed its last health check, but has retries left.
    HealthCheck,
    /// The task cannot be prepared. Its status has the error.
    Preparation,
}

/// The data that restricts a pending task to one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Binding {
    None,
    Directories,
    Volumes,
}

impl<'a> Wait<'a> {
    /// Returns everything that `task` waits for, the most informative reason first.
    pub fn all(store: &'a Store, task: &'a Task) -> Vec<Self> {
        if !task.may_run() {
            return Vec::new();
        }
        let is_ready = task.accepts_connections();
        let awaits_node = waits_for_node_recovery(store, task);
        let is_attachment = awaits_node && task.spec.container.labels.contains_key(ATTACHMENT);
        let is_postponed = is_held_back(store, task);
        let needs_volumes = !is_ready || awaits_node || is_postponed;
        let reasons = [
            is_attachment.then_some(Self::AttachedContainer),
            needs_volumes.then(|| volume(store, task)).flatten(),
            data::pin_wait(store, task).map(Self::PinnedDirectory),
            data::awaits_directories(store, task).then_some(Self::Directory),
            if awaits_node {
                Some(recovery(store, task))
            } else {
                twin(store, task).or_else(|| stale_node(store, task))
            },
            volume_move(store, task),
            placement(store, task),
            is_postponed.then_some(Self::UpdatePostponed),
            store.down_node(task).map(|node| Self::NodeDown(node)),
            (is_ready && misses_ingress(store, task)).then_some(Self::IngressAddress),
            (is_ready && misses_gateway(store, task)).then_some(Self::GatewayAddress),
            address(store, task).or_else(|| preparation(task)),
            task.is_failing().then_some(Self::HealthCheck),
        ];
        reasons.into_iter().flatten().collect()
    }

    /// Returns whether the task cannot count towards a rollout, even if it serves.
    pub(crate) fn holds_up_rollout(&self) -> bool {
        match self {
            Self::JobResult
            | Self::OwnNode(_)
            | Self::DataNode
            | Self::StaleBackend(_)
            | Self::UpdatePostponed
            | Self::IngressAddress
            | Self::GatewayAddress => true,
            Self::AttachedContainer
            | Self::Volume(..)
            | Self::PinnedDirectory(_)
            | Self::Directory
            | Self::Twin(_)
            | Self::FailedMove(_)
            | Self::Move(_)
            | Self::Placement(_)
            | Self::NodeDown(_)
            | Self::Address(_)
            | Self::HealthCheck
            | Self::Preparation => false,
        }
    }
}

fn volume<'a>(store: &'a Store, task: &'a Task) -> Option<Wait<'a>> {
    let (name, obstacle) = data::task_obstacle(store, task)?;
    obstacle.name().map(|_| Wait::Volume(name, obstacle))
}

/// Returns the reason why `task` waits for its node, which is down, instead of being replaced.
fn recovery<'a>(store: &'a Store, task: &Task) -> Wait<'a> {
    match store.down_node(task) {
        _ if task.runs_at_most_once() => Wait::JobResult,
        Some(node) if task.restart_labels.at_most_once => Wait::OwnNode(node),
        _ => Wait::DataNode,
    }
}

fn twin<'a>(store: &'a Store, task: &Task) -> Option<Wait<'a>> {
    if task.desired_state != TaskState::Ready {
        return None;
    }
    possible_twin_node(store, task).map(|node| Wait::Twin(node))
}

/// Returns the backend for whose sake `task` keeps running, although it has to be replaced.
fn stale_node<'a>(store: &'a Store, task: &Task) -> Option<Wait<'a>> {
    if task.job_iteration.is_some() {
        return None;
    }
    let backend = stale_backend(store, task)?;
    let needs_replacement =
        is_task_outdated(store, task) || must_leave_node(store, task) || store.down_node(task).is_some();
    needs_replacement.then_some(Wait::StaleBackend(backend))
}

fn volume_move<'a>(store: &'a Store, task: &Task) -> Option<Wait<'a>> {
    let set = data::volumes_of(store, task)?;
    match &set.error {
        Some(error) if must_leave_node(store, task) => Some(Wait::FailedMove(error)),
        _ => set.transfer.as_ref().map(|_| Wait::Move(set)),
    }
}

fn placement<'a>(store: &Store, task: &Task) -> Option<Wait<'a>> {
    if !is_unschedulable(task) {
        return None;
    }
    // A pending task of a replicated service has a node only if its data is there.
    let binding = if task.slot == 0 || task.node.is_none() {
        Binding::None
    } else if data::directory_pin(store, task).is_some() {
        Binding::Directories
    } else {
        Binding::Volumes
    };
    Some(Wait::Placement(binding))
}

/// Returns the first full network in which `task` lacks an address, once the allocator has had its turn.
fn address<'a>(store: &'a Store, task: &Task) -> Option<Wait<'a>> {
    let was_refused = task.status.state == TaskState::New && task.status.has_error();
    if !was_refused && !misses_ingress(store, task) && !misses_gateway(store, task) {
        return None;
    }
    task_networks(store, task)
        .into_iter()
        .filter(|network| task.endpoints.iter().all(|it| it.network != *network))
        .filter_map(|network| store.network(network))
        .find(|network| next_address(store, network, task.service).is_none())
        .map(|network| Wait::Address(network))
}

fn preparation<'a>(task: &Task) -> Option<Wait<'a>> {
    let is_stuck =
        task.status.state < TaskState::Starting && task.status.has_error() && !is_unschedulable(task);
    is_stuck.then_some(Wait::Preparation)
}
