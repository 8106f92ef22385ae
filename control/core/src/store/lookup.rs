//! Resolves user input to an object by ID, name or ID prefix, as Docker does.

use std::sync::Arc;

use mesh_model::id::{ID_LEN, Id};
use mesh_model::object::{Network, Node, NodeState, ObjectKind, Service, Task};

use super::Store;

/// The error returned when a name or ID does not match exactly one object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// No object matches.
    #[error("{kind} {text} not found")]
    NotFound {
        kind: ObjectKind,
        /// The user's input.
        text: String,
    },
    /// Several objects match.
    #[error("{kind} {text} is ambiguous ({} matches found: {})", ids.len(), ids.join(", "))]
    Ambiguous {
        kind: ObjectKind,
        /// The user's input.
        text: String,
        /// The IDs or names of up to 10 matching objects.
        ids: Vec<String>,
    },
}

impl Store {
    /// Finds a node by ID, host name or ID prefix. Fails if no node or several nodes match.
    ///
    /// If several nodes have the host name, those that have not left the cluster take precedence.
    pub fn find_node(&self, text: &str) -> Result<&Arc<Node>, LookupError> {
        let is_there = |node: &Node| node.status.state != NodeState::Disconnected;
        let mut named = self
            .nodes
            .values()
            .filter(|node| node.description.hostname == text)
            .collect::<Vec<_>>();
        if named.iter().any(|node| is_there(node)) {
            named.retain(|node| is_there(node));
        }
        let named = named.into_iter();
        pick(ObjectKind::Node, text, &self.nodes, named, |node| {
            node.id.to_string()
        })
    }

    /// Finds a network by ID, name or ID prefix. Fails if no network or several networks match.
    pub fn find_network(&self, text: &str) -> Result<&Arc<Network>, LookupError> {
        let named = self.network_by_name(text).into_iter();
        let found = pick(ObjectKind::Network, text, &self.networks, named, |network| {
            network.id.to_string()
        })?;
        if !found.is_visible() {
            return Err(LookupError::NotFound {
                kind: ObjectKind::Network,
                text: text.chars().take(128).collect(),
            });
        }
        Ok(found)
    }

    /// Finds a service by ID, name or ID prefix. Fails if no service or several services match.
    pub fn find_service(&self, text: &str) -> Result<&Arc<Service>, LookupError> {
        let named = self.service_by_name(text).into_iter();
        pick(ObjectKind::Service, text, &self.services, named, |service| {
            service.id.to_string()
        })
    }

    /// Finds a task by ID, name (`SERVICE.SLOT.TASKID`) or ID prefix. Fails if no task or several tasks match.
    pub fn find_task(&self, text: &str) -> Result<&Arc<Task>, LookupError> {
        let named = self.task_by_id_or_name(text);
        pick(ObjectKind::Task, text, &self.tasks, named.into_iter(), |task| {
            task.id.to_string()
        })
    }

    /// Finds the task that a container reference identifies. Fails if no task or several tasks match.
    ///
    /// The reference can be:
    ///
    /// - A replica: `SERVICE.SLOT`, or for a global service `SERVICE.NODEID` or `SERVICE.HOSTNAME`. This selects the
    ///   replica's newest running task. If none is running, it selects the newest task that has a container.
    /// - A task's ID or name.
    /// - A container ID.
    /// - A unique prefix of a task ID or container ID.
    pub fn find_container(&self, text: &str) -> Result<&Arc<Task>, LookupError> {
        let whole = self.last_in_slot(text).or_else(|| self.task_by_id_or_name(text));
        let on_host = if whole.is_none() {
            self.last_on_host(text)
        } else {
            Vec::new()
        };
        let has_container = |task: &&Arc<Task>| {
            let container = task.status.container.as_ref();
            !text.is_empty() && container.is_some_and(|container| container.container_id.starts_with(text))
        };
        let by_prefix = move || {
            let by_task = with_id_prefix(&self.tasks, text).filter(move |task| !has_container(task));
            by_task.chain(self.tasks().filter(has_container))
        };
        pick_one(
            ObjectKind::Container,
            text,
            whole.into_iter().chain(on_host),
            by_prefix,
            |task| task.name(),
        )
    }

    /// Returns the task with exactly this ID or name.
    fn task_by_id_or_name(&self, text: &str) -> Option<&Arc<Task>> {
        let id = text.rsplit('.').next()?;
        self.task(id.parse().ok()?)
            .filter(|task| id == text || task.name() == text)
    }

    /// Resolves a reference of the form `SERVICE.HOSTNAME` to the task of a global service on that host. Several nodes
    /// may have the same host name, so the result contains one task for each matching node.
    fn last_on_host(&self, text: &str) -> Vec<&Arc<Task>> {
        let Some((service, hostname)) = text.split_once('.') else {
            return Vec::new();
        };
        let nodes = self
            .nodes
            .values()
            .filter(|node| node.description.hostname == hostname);
        nodes
            .filter_map(|node| self.last_in_slot(&format!("{service}.{}", node.id)))
            .collect()
    }

    /// Resolves a reference of the form `SERVICE.SLOT`, such as `web.2`, to that replica's newest running task. If none
    /// is running, returns the replica's newest task that has a container.
    fn last_in_slot(&self, text: &str) -> Option<&Arc<Task>> {
        let service = self.service_by_name(text.rsplit_once('.')?.0)?;
        let there = self.service_tasks(service.id).filter_map(|task| {
            let runs = task.status.container.as_ref()?.pid != 0;
            let is_there = task.name().rsplit_once('.').is_some_and(|(slot, _)| slot == text);
            is_there.then_some(((runs, task.meta.created_version, task.id), task))
        });
        there.max_by_key(|(order, _)| *order).map(|(_, task)| task)
    }
}

/// Finds an object by exact ID, then by name, then by ID prefix.
pub(super) fn pick<'a, K: Ord, T>(
    kind: ObjectKind,
    text: &str,
    all: &'a imbl::OrdMap<Id<K>, Arc<T>>,
    named: impl Iterator<Item = &'a Arc<T>>,
    id_of: impl Fn(&T) -> String,
) -> Result<&'a Arc<T>, LookupError> {
    if let Some(found) = text.parse().ok().and_then(|id: Id<K>| all.get(&id)) {
        return Ok(found);
    }
    pick_one(
        kind,
        text,
        named,
        || with_id_prefix(all, text),
        |object| id_of(object),
    )
}

/// Selects the single object that `text` identifies. Fails if there is no match or more than one.
///
/// `by_name` contains the exact matches. If it is empty, `by_prefix` is called to find matches by ID prefix. `name_of`
/// formats the candidates for an ambiguity error.
pub fn pick_one<T, B: IntoIterator<Item = T>>(
    kind: ObjectKind,
    text: &str,
    by_name: impl IntoIterator<Item = T>,
    by_prefix: impl FnOnce() -> B,
    name_of: impl Fn(&T) -> String,
) -> Result<T, LookupError> {
    let mut found: Vec<T> = by_name.into_iter().take(MATCHES_SHOWN).collect();
    if found.is_empty() {
        found = by_prefix().into_iter().take(MATCHES_SHOWN).collect();
    }
    let shown = || text.chars().take(128).collect();
    match found.pop() {
        Some(one) if found.is_empty() => Ok(one),
        Some(last) => {
            let ids = found.iter().chain([&last]).map(name_of).collect();
            Err(LookupError::Ambiguous {
                kind,
                text: shown(),
                ids,
            })
        }
        None => Err(LookupError::NotFound { kind, text: shown() }),
    }
}

/// Returns the objects whose ID starts with `text`.
fn with_id_prefix<'a, K: Ord, T>(
    all: &'a imbl::OrdMap<Id<K>, Arc<T>>,
    text: &str,
) -> impl Iterator<Item = &'a Arc<T>> + use<'a, K, T> {
    prefix_range(text)
        .into_iter()
        .flat_map(|range| all.range(range))
        .map(|(_, object)| object)
}

/// Maximum number of candidates that an ambiguity error lists.
const MATCHES_SHOWN: usize = 10;

/// Returns the range of IDs that start with `prefix`, or `None` if `prefix` is empty or no ID can start with it.
fn prefix_range<K>(prefix: &str) -> Option<std::ops::RangeInclusive<Id<K>>> {
    if prefix.is_empty() || prefix.len() > ID_LEN {
        return None;
    }
    let low = format!("{prefix:0<ID_LEN$}").parse::<Id<K>>().ok()?;
    let high = format!("{prefix:z<ID_LEN$}")
        .parse()
        .unwrap_or(Id::from_bits(u128::MAX));
    Some(low..=high)
}
