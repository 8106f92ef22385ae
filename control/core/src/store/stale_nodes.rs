//! Finds the tasks that must not be replaced while a node is [stale](crate::object::NodeStatus::is_stale).
//!
//! A stale node drops the packets of every task that it has not learned of. If the node has the only backends of a
//! service, a working task in the same network would therefore be replaced by one that cannot reach that service.

use std::sync::Arc;

use super::Store;
use crate::label::IGNORE_IF_STALE;
use crate::name::is_sandbox;
use crate::object::{Node, NodeState, Service, Silence, Task};

impl Store {
    pub(super) fn index_stale_node(&mut self, old: Option<&Node>, new: Option<&Node>) {
        let [old, new] = [old, new].map(|node| {
            node.filter(|it| it.status.is_stale() && !it.spec.labels.parsed().ignore_if_stale).map(|it| it.id)
        });
        if old != new {
            old.map(|node| self.stale_nodes.remove(&node));
            self.stale_nodes.extend(new);
        }
    }

    /// Returns the task's node if that node is down.
    pub fn down_node(&self, task: &Task) -> Option<&Arc<Node>> {
        self.node(task.node?).filter(|node| node.status.state == NodeState::Down)
    }

    /// Returns a backend on a stale node that the working `task` can reach, but that its replacement could not.
    pub(crate) fn stale_backend(&self, task: &Task) -> Option<&Arc<Task>> {
        if self.stale_nodes.is_empty() || !self.is_working(task) {
            return None;
        }
        let is_neighbour = |other: &Task| {
            let joins = |network| other.spec.networks.iter().any(|it| it.network == network);
            other.service != task.service && task.spec.networks.iter().any(|it| joins(it.network))
        };
        let is_backend = |other: &Task| {
            other.accepts_connections()
                && other.job_iteration.is_none()
                && !is_sandbox(other.service_name.as_str())
        };
        let has_substitute = |other: &Task| {
            let is_current = |it: &Task| it.node.is_some_and(|node| !self.stale_nodes.contains(&node));
            self.service_tasks(other.service).any(|it| self.is_working(it) && is_current(it))
        };
        let mut stale = self.stale_nodes.iter().flat_map(|node| self.node_tasks(*node));
        stale.find(|other| is_neighbour(other) && is_backend(other) && !has_substitute(other))
    }

    /// Returns whether the task serves, on a node that is up or that other nodes reach.
    fn is_working(&self, task: &Task) -> bool {
        task.accepts_connections()
            && task.node.and_then(|node| self.member(node)).is_some_and(|node| {
                node.status.state != NodeState::Down || node.status.silence == Silence::DaemonOnly
            })
    }

    /// Returns a warning if a change from `old` to `new` concerns ports or `mesh.*` options, and some nodes do not receive
    /// it. Such a node can still admit the clients that the change shuts out.
    pub fn undelivered_change_warning(&self, old: &Service, new: &Service) -> Option<String> {
        if old.spec.labels.parsed() == new.spec.labels.parsed() && old.endpoint.ports == new.endpoint.ports {
            return None;
        }
        let absent = self.nodes().filter(|it| it.status.state == NodeState::Down || it.status.is_stale());
        let mut names: Vec<_> = absent.map(|it| it.description.hostname.as_str()).collect();
        names.sort_unstable();
        (!names.is_empty()).then(|| {
            format!(
                "warning: meshd is not connected on {}. A node that still runs keeps the old ports, routes and access \
                 rules of service {} until its meshd reconnects",
                names.join(", "),
                new.spec.name
            )
        })
    }

    /// Explains why `task` cannot be replaced now, and what the user can do. Returns `None` if no stale node prevents it.
    pub(crate) fn describe_stale_backend(&self, task: &Task) -> Option<String> {
        let backend = self.stale_backend(task)?;
        let (node, service) = (self.hostname(backend.node?), &backend.service_name);
        Some(format!(
            "waiting for meshd on node {node}, because a new task could not reach service {service} there; restart \
             meshd on {node}, or accept that outage with `meshctl node update --label-add {IGNORE_IF_STALE}=on {node}`"
        ))
    }
}
