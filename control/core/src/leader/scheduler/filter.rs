//! The filters that decide whether a node can run a task.
//!
//! If no node passes, the task's "no suitable node" error shows how many nodes each filter rejected. A node that fails
//! several filters counts only for the first.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use mesh_model::image::architecture;
use mesh_model::object::{AllocatedPort, Node, Task, TaskState};
use mesh_model::runtime_support::Feature;
use mesh_model::spec::{Placement, Platform, Resources, TaskSpec};

use super::generic;
use super::load::{NodeLoad, NodeLoads, takes_tasks};
use crate::store::Store;

/// A scheduling filter. The variants are in evaluation order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Filter {
    Ready,
    Resources,
    Platform,
    Constraints,
    Runtime(Feature),
    HostPort,
    MaxReplicas,
}

/// The number of nodes that each filter rejected. Displays as Swarm's "no suitable node" error.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Explanation {
    failures: BTreeMap<Filter, u32>,
}

impl Filter {
    fn explain(self, nodes: u32) -> String {
        let on = |what: &str| match nodes {
            1 => format!("{what} on 1 node"),
            _ => format!("{what} on {nodes} nodes"),
        };
        match self {
            Self::Ready if nodes == 1 => "1 node not available for new tasks".to_owned(),
            Self::Ready => format!("{nodes} nodes not available for new tasks"),
            Self::Resources => on("insufficient resources"),
            Self::Platform => on("unsupported platform"),
            Self::Constraints => on("scheduling constraints not satisfied"),
            Self::Runtime(feature) => on(feature.reason()),
            Self::HostPort => on("host-mode port already in use"),
            Self::MaxReplicas => on("max replicas per node limit exceeded"),
        }
    }
}

/// Returns the first filter that the node fails, or `None` if it can run the task.
pub(super) fn failed_filter(node: &Node, load: &NodeLoad, task: &Task) -> Option<Filter> {
    #[cfg(test)]
    crate::testing::count_work();
    let placement = &task.spec.placement;
    let is_taken = |port: &AllocatedPort| {
        let key = (port.published, port.protocol);
        load.holds_port(key) || node.description.listening.contains(&key)
    };
    let limit = placement.max_replicas_per_node;
    if !takes_tasks(node) {
        Some(Filter::Ready)
    } else if !has_resources(node, load, task) {
        Some(Filter::Resources)
    } else if !is_supported(node, placement) {
        Some(Filter::Platform)
    } else if !placement.admits(node) {
        Some(Filter::Constraints)
    } else if let Some(feature) = missing_runtime_feature(node, &task.spec) {
        Some(Filter::Runtime(feature))
    } else if task.host_ports.iter().any(is_taken) {
        Some(Filter::HostPort)
    } else {
        (limit != 0 && u64::from(load.of_service(task.service)) >= limit).then_some(Filter::MaxReplicas)
    }
}

/// Returns whether the node accepts tasks and can run this spec, regardless of its current load.
pub(crate) fn is_suitable(node: &Node, spec: &TaskSpec) -> bool {
    takes_tasks(node)
        && is_supported(node, &spec.placement)
        && spec.placement.admits(node)
        && missing_runtime_feature(node, spec).is_none()
}

/// Returns whether `task` fits on the node of `other` only if `other` does not run there.
pub(crate) fn needs_place_of(store: &Store, task: &Task, other: &Task) -> bool {
    let node = other
        .node
        .filter(|node| task.node.is_none_or(|bound| bound == *node));
    let Some(node) = node else {
        return false;
    };
    if task.host_ports.is_empty() && task.spec.resources == Resources::default() {
        return false;
    }
    let mut loads = NodeLoads::of_node_without(store, node, &[task.id, other.id]);
    let fits = |loads: &NodeLoads| {
        loads
            .iter()
            .any(|(node, load)| failed_filter(node, load, task).is_none())
    };
    let fits_alone = fits(&loads);
    // An outgoing task holds its resources, but does not count towards the limit of replicas on a node.
    let mut outgoing = other.clone();
    outgoing.status.state = TaskState::Running;
    outgoing.desired_state = TaskState::Shutdown;
    loads.set_task(other.id, Some(&Arc::new(outgoing)));
    fits_alone && !fits(&loads)
}

fn missing_runtime_feature(node: &Node, spec: &TaskSpec) -> Option<Feature> {
    node.description
        .engine
        .support
        .missing_feature(&spec.container.options)
}

fn is_supported(node: &Node, placement: &Placement) -> bool {
    placement.platforms.is_empty()
        || placement
            .platforms
            .iter()
            .any(|platform| matches_platform(node, platform))
}

/// Returns whether the node has enough unreserved CPU, memory and generic resources for the task.
fn has_resources(node: &Node, load: &NodeLoad, task: &Task) -> bool {
    let (has, used) = (node.description.resources, load.reserved);
    let wants = &task.spec.resources;
    let fits = |has: u64, used: u64, wants: u64| wants == 0 || has.saturating_sub(used) >= wants;
    fits(has.nano_cpus, used.nano_cpus, wants.reservations.nano_cpus)
        && fits(
            has.memory_bytes,
            used.memory_bytes,
            wants.reservations.memory_bytes,
        )
        && (!wants.reserves_generic() || generic::claim(node, &load.generic, task).is_some())
}

/// Returns whether the node's OS and architecture match `platform`. An empty field matches anything.
fn matches_platform(node: &Node, platform: &Platform) -> bool {
    let same = |wanted: &str, has: &str| wanted.is_empty() || architecture(wanted) == architecture(has);
    same(&platform.os, &node.description.os) && same(&platform.arch, &node.description.arch)
}

impl Explanation {
    /// Checks every node against the scheduling filters for `task`, and counts how many nodes each filter rejects.
    pub(super) fn of(loads: &NodeLoads, task: &Task) -> Self {
        let mut explanation = Self::default();
        for (node, load) in loads.iter() {
            explanation.change(None, failed_filter(node, load, task));
        }
        explanation
    }

    /// Updates the number of rejected nodes per filter after one node has changed. `old` is the filter that rejected
    /// the node before, and `new` is the filter that rejects it now. `None` means that the node passes all filters or
    /// is not in the cluster.
    pub(super) fn change(&mut self, old: Option<Filter>, new: Option<Filter>) {
        if let Some(count) = self.count(old) {
            *count = count.saturating_sub(1);
        }
        if let Some(count) = self.count(new) {
            *count += 1;
        }
    }

    fn count(&mut self, failed_filter: Option<Filter>) -> Option<&mut u32> {
        Some(self.failures.entry(failed_filter?).or_default())
    }
}

impl fmt::Display for Explanation {
    /// Writes, for example, `no suitable node (2 nodes not available for new tasks; …)`, with the most common reason
    /// first.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut failed: Vec<_> = self
            .failures
            .clone()
            .into_iter()
            .filter(|(_, nodes)| *nodes > 0)
            .collect();
        failed.sort_by_key(|(filter, nodes)| (std::cmp::Reverse(*nodes), *filter));
        let reasons: Vec<_> = failed
            .into_iter()
            .map(|(filter, nodes)| filter.explain(nodes))
            .collect();
        match reasons.as_slice() {
            [] => f.write_str("no suitable node"),
            _ => write!(f, "no suitable node ({})", reasons.join("; ")),
        }
    }
}
