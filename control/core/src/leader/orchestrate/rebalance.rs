//! Rebalances a service on request by moving tasks from the nodes with the most replicas to those with the fewest.
//!
//! Once the service is spread evenly, its tasks also move to even out the nodes' totals over all services.
//!
//! Up to `parallelism` tasks move at once, and each new task starts before the old one stops. The scheduler chooses the
//! destination. If a move does not improve the spread, the move is cancelled and the rebalance ends. All other moves
//! reduce the imbalance, so a rebalance always terminates.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::id::{NodeId, TaskId};
use mesh_model::object::{Node, Rebalance, Service, Task, TaskState};
use mesh_model::spec::UpdateOrder;

use super::outdated::is_outdated;
use super::slot::Slot;
use super::slot_operations::{new_task, replace};
use super::stale_nodes::stale_backend;
use super::task_facts::{ended_by_itself, is_moving};
use super::update_status::{is_paused, is_updating};
use crate::features::data::directory_pin;
use crate::leader::draft::Draft;
use crate::leader::scheduler::is_suitable;
use crate::store::Store;

/// The progress of moving one task to another node.
///
/// The variants are ordered from best to worst. The rebalance uses the worst progress among its moves to decide whether
/// to start another move, wait or give up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MoveProgress {
    /// The old task has been marked for shutdown or has ended.
    Done,
    /// The replacement task is starting, and its placement makes the distribution of tasks more even.
    InProgress,
    /// The replacement task has not been assigned to a node yet.
    Unplaced,
    /// Moving the task to another node has failed. The replacement task is gone, cannot be scheduled, or is on a node
    /// where it does not spread the service's tasks more evenly.
    Failed,
}

/// Performs the next step of rebalancing the service's tasks across the nodes. Does nothing if no rebalance was
/// requested.
pub(super) fn plan(draft: &mut Draft<'_>, service: &Service) {
    let Some(rebalance) = &service.rebalance else {
        return;
    };
    let spread = Spread::new(draft.store(), service);
    let moves: Vec<_> = rebalance
        .moving
        .iter()
        .map(|task| (*task, progress(draft.store(), &spread, *task)))
        .collect();
    let mut next = Rebalance::clone(rebalance);
    for (task, _) in moves
        .iter()
        .filter(|(_, progress)| *progress == MoveProgress::Done)
    {
        next.moving.remove(task);
        next.moved = next.moved.saturating_add(1);
    }
    let slowest = moves
        .into_iter()
        .map(|(_, progress)| progress)
        .max()
        .unwrap_or(MoveProgress::Done);
    let over = slowest == MoveProgress::Failed || !begin_move(draft, service, &spread, (&mut next, slowest));
    // Clear `Service::rebalance` when the rebalance is over. If this call has increased the count of moved tasks, leave
    // the clearing to a later call. Clients that watch the service can then see the final count.
    let rebalance = Some(next).filter(|next| !over || next.moved > rebalance.moved);
    draft.put_service(Service {
        rebalance,
        ..Service::clone(service)
    });
}

/// Starts moving another task to a less loaded node, if a move is needed and allowed. Returns `false` if the rebalance
/// is finished.
fn begin_move(
    draft: &mut Draft<'_>,
    service: &Service,
    spread: &Spread,
    (rebalance, slowest): (&mut Rebalance, MoveProgress),
) -> bool {
    let max_moves = usize::try_from(rebalance.parallelism).unwrap_or(usize::MAX);
    if slowest == MoveProgress::Unplaced || rebalance.moving.len() >= max_moves {
        return true;
    }
    let overloaded = spread.overloaded_node();
    // Services take turns to even out the nodes' totals. Otherwise they would all move a task to the same node.
    if overloaded.is_none()
        && draft
            .store()
            .services()
            .any(|it| it.id < service.id && is_rebalancing(it))
    {
        return true;
    }
    let can_spare = |node: NodeId| movable(draft.store(), service, rebalance, node).is_some();
    let Some(node) = overloaded.or_else(|| spread.busiest_node(draft.store(), can_spare)) else {
        return !rebalance.moving.is_empty();
    };
    if is_updating(service) {
        return true;
    }
    let Some(task) = movable(draft.store(), service, rebalance, node) else {
        // No task can move right now. Continue the rebalance if earlier moves are unfinished. Also continue if a task
        // is still starting, because it could be moved later. The exception is a service whose update is paused,
        // because its starting tasks may never run.
        return !rebalance.moving.is_empty()
            || (!is_paused(service) && has_task_to_start(draft.store(), service));
    };
    let slot = Slot::of(&task);
    let successor = new_task(draft, service, slot);
    replace(draft, slot, UpdateOrder::StartFirst, successor);
    rebalance.moving.insert(task.id);
    true
}

/// Returns whether the service has a rebalance that does not wait for an update.
pub(super) fn is_rebalancing(service: &Service) -> bool {
    service.rebalance.is_some() && !is_updating(service)
}

/// Returns whether the service has a task that should run but is not running yet. Once such a task is running,
/// rebalancing may be able to move it to another node.
fn has_task_to_start(store: &Store, service: &Service) -> bool {
    let mut live = store.service_tasks(service.id).filter(|task| task.should_run());
    live.any(|task| task.status.state != TaskState::Running)
}

/// Returns the progress of moving `task` to another node.
fn progress(store: &Store, spread: &Spread, task: TaskId) -> MoveProgress {
    let Some(old) = store.task(task).filter(|task| task.should_run()) else {
        return MoveProgress::Done;
    };
    let Some(successor) = successor(store, old) else {
        return if ended_by_itself(old) {
            MoveProgress::Done
        } else {
            MoveProgress::Failed
        };
    };
    match (successor.node, old.node) {
        (None, _) if successor.status.err.is_empty() => MoveProgress::Unplaced,
        (Some(to), Some(from)) if spread.move_improves_balance(store, from, to) => MoveProgress::InProgress,
        _ => MoveProgress::Failed,
    }
}

/// Returns the task that is replacing `task`, which is the newest task in the same replica slot. Returns `None` if the
/// slot has no newer task. Also returns `None` if the newest task has ended or is not meant to run.
fn successor(store: &Store, task: &Task) -> Option<Arc<Task>> {
    let last = Slot::of(task).tasks(store).pop()?;
    Some(last).filter(|last| last.may_run() && last.age() > task.age())
}

/// Picks a task on `node` that can be moved to another node. The task must be running with the service's current spec,
/// and no volume or directory may pin it to the node. It must also be the only active task of its replica slot.
fn movable(store: &Store, service: &Service, rebalance: &Rebalance, node: NodeId) -> Option<Arc<Task>> {
    let is_only_live_task = |task: &Task| {
        Slot::of(task)
            .tasks(store)
            .iter()
            .filter(|other| other.should_run())
            .count()
            == 1
            && !rebalance.moving.contains(&task.id)
    };
    let here = store
        .node_tasks(node)
        .filter(|task| task.service == service.id && task.should_run());
    let good = here.filter(|task| {
        let is_held = is_outdated(store, service, task)
            || service.spec.is_pinned_by_volumes(&task.spec)
            || service.spec.labels.parsed().at_most_once
            || stale_backend(store, task).is_some()
            || store.has_cluster_volumes(task)
            || directory_pin(store, task).is_some();
        task.status.state == TaskState::Running && !is_held
    });
    good.filter(|task| is_only_live_task(task))
        .max_by_key(|task| task.slot)
        .cloned()
}

/// The distribution of a service's tasks over the nodes.
///
/// The placement preferences group the nodes into a tree, for example by zone, with the nodes as leaves. This type
/// counts the tasks in each branch. A task that is being moved is counted on its destination node.
#[derive(Debug)]
struct Spread {
    /// The position of each eligible node in the tree that the service's placement preferences define. For example,
    /// spreading by zone gives the position `[zone, node ID]`.
    paths: BTreeMap<NodeId, Vec<String>>,
    counts: BTreeMap<Vec<String>, u32>,
}

impl Spread {
    fn new(store: &Store, service: &Service) -> Self {
        let nodes = store.nodes().filter(|node| is_suitable(node, &service.spec.task));
        let paths: BTreeMap<_, _> = nodes.map(|node| (node.id, path(service, node))).collect();
        let mut spread = Self {
            paths,
            counts: BTreeMap::new(),
        };
        let mut slots: BTreeMap<u32, &Arc<Task>> = BTreeMap::new();
        for task in store.service_tasks(service.id).filter(|task| task.should_run()) {
            let slot = slots.entry(task.slot).or_insert(task);
            if task.age() > slot.age() {
                *slot = task;
            }
        }
        slots
            .values()
            .filter_map(|task| task.node)
            .for_each(|node| spread.add(node));
        spread
    }

    fn add(&mut self, node: NodeId) {
        let Some(path) = self.paths.get(&node) else { return };
        for depth in 1..=path.len() {
            *self.counts.entry(path[..depth].to_vec()).or_default() += 1;
        }
    }

    fn count(&self, branch: &[String]) -> u32 {
        self.counts.get(branch).copied().unwrap_or(0)
    }

    /// Returns a node to move a task away from, or `None` if the tasks are evenly distributed.
    ///
    /// Placement preferences group the nodes into a tree, for example by zone. A branch of the tree is overloaded if it
    /// has at least two more tasks than a sibling branch. The result is the fullest node in an overloaded branch.
    fn overloaded_node(&self) -> Option<NodeId> {
        let nodes: Vec<_> = self.paths.keys().copied().collect();
        self.overloaded_node_among(&nodes, 1)
    }

    /// Returns the node with the most tasks of all services from which a task can move without worsening this service's
    /// own spread. The destination must have at least two tasks fewer.
    fn busiest_node(&self, store: &Store, can_spare: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let mut totals: Vec<_> = self
            .paths
            .keys()
            .map(|node| (total_tasks(store, *node), *node))
            .collect();
        totals.sort_unstable();
        totals.iter().rev().find_map(|&(total, from)| {
            let mut emptier = totals.iter().take_while(|(other, _)| other + 1 < total);
            (can_spare(from) && emptier.any(|(_, to)| self.surplus(from, *to) > Some(0))).then_some(from)
        })
    }

    fn overloaded_node_among(&self, nodes: &[NodeId], depth: usize) -> Option<NodeId> {
        let mut branches: BTreeMap<&[String], Vec<NodeId>> = BTreeMap::new();
        for node in nodes {
            let branch = self.paths.get(node)?.get(..depth)?;
            branches.entry(branch).or_default().push(*node);
        }
        let (fullest, inside) = branches.iter().max_by_key(|(branch, _)| self.count(branch))?;
        let least = branches.keys().map(|branch| self.count(branch)).min()?;
        if self.count(fullest) > least + 1 {
            return inside
                .iter()
                .copied()
                .max_by_key(|node| self.counts_towards(*node));
        }
        branches
            .values()
            .find_map(|inside| self.overloaded_node_among(inside, depth + 1))
    }

    /// Returns the task count of each placement group (such as a zone) that contains `node`, from the outermost group
    /// down to the node itself.
    fn counts_towards(&self, node: NodeId) -> Vec<u32> {
        let path = self.paths.get(&node).map_or(&[][..], Vec::as_slice);
        (1..=path.len()).map(|depth| self.count(&path[..depth])).collect()
    }

    /// Returns whether moving a task from node `from` to node `to` makes the distribution more even. The task counts in
    /// `self` must already include the move.
    fn move_improves_balance(&self, store: &Store, from: NodeId, to: NodeId) -> bool {
        self.surplus(from, to)
            .is_some_and(|it| it >= 0 || (it == -1 && total_tasks(store, from) >= total_tasks(store, to)))
    }

    /// Returns how many more tasks of the service `from` has than `to`. If the nodes are in different placement groups
    /// (such as zones), compares the outermost groups that differ. Returns `None` unless they are two eligible nodes.
    fn surplus(&self, from: NodeId, to: NodeId) -> Option<i64> {
        let (from, to) = (self.paths.get(&from)?, self.paths.get(&to)?);
        let fork = from.iter().zip(to).position(|(from, to)| from != to)?;
        Some(i64::from(self.count(&from[..=fork])) - i64::from(self.count(&to[..=fork])))
    }
}

/// Counts the tasks of all services on `node`, except for tasks that are moving away.
fn total_tasks(store: &Store, node: NodeId) -> usize {
    let live = store.node_tasks(node).filter(|task| task.may_run());
    live.filter(|task| {
        store
            .service(task.service)
            .is_some_and(|service| !is_moving(service, task))
    })
    .count()
}

/// Returns the node's position in the hierarchy that the service's placement preferences define: the node's value for
/// each preference or else its zone, followed by the node ID.
fn path(service: &Service, node: &Node) -> Vec<String> {
    let preferences = service.spec.task.placement.preferences.iter();
    let branches = preferences.map(|preference| preference.descriptor.value_of(node).into_owned());
    let zone = node
        .spread_zone(&service.spec.task)
        .unwrap_or_default()
        .to_owned();
    branches.chain([zone, node.id.to_string()]).collect()
}
