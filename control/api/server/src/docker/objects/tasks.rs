//! Handlers that list and inspect tasks.

use std::collections::BTreeSet;

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::response::Response;
use mesh_api::engine::Map;
use mesh_api::engine::filter::{FilterError, Filters};
use mesh_api::engine::task::Task as WireTask;
use mesh_convert::task;
use mesh_core::command::Refusal;
use mesh_core::status;
use mesh_core::store::Store;
use mesh_model::object::{Task, TaskState};

use crate::cluster::ClusterApi;
use crate::docker::containers::logged_tasks;
use crate::error::ApiError;
use crate::http::extract::{DeployerStacks, Params, Path};
use crate::http::response;

const FILTERS: [&str; 8] = [
    "id",
    "name",
    "label",
    "service",
    "node",
    "desired-state",
    "_up-to-date",
    "runtime",
];

/// Handles `GET /tasks`.
pub async fn list(
    State(api): State<ClusterApi>,
    own: DeployerStacks,
    params: Params,
) -> Result<Response, ApiError> {
    let replicated = api.cluster.manager()?;
    let filters = params.filters(&FILTERS)?;
    let store = replicated.read().await?;
    let wanted = TaskFilter::read(filters, &store)?;
    let found = wanted
        .candidates(&store)
        .into_iter()
        .filter(|task| own.admit(store.service(task.service).and_then(|it| it.spec.stack())))
        .filter(|task| wanted.matches(task, &store));
    response::list(found.map(|found| task::show(found, &store))).await
}

/// Handles `GET /tasks/ID`.
pub async fn inspect(
    State(api): State<ClusterApi>,
    Path(id): Path,
) -> Result<JsonResponse<WireTask>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let logged = logged_tasks::find(&id);
    let found = store
        .find_task(&id)
        .or_else(|error| logged.as_ref().ok_or(error))
        .map_err(Refusal::from)?;
    Ok(JsonResponse(task::show(found, &store)))
}

/// The filters of a task list, with service and node names resolved to IDs.
struct TaskFilter {
    filters: Filters,
    services: Option<BTreeSet<mesh_model::id::ServiceId>>,
    nodes: Option<BTreeSet<mesh_model::id::NodeId>>,
    up_to_date: Option<bool>,
}

impl TaskFilter {
    fn read(filters: Filters, store: &Store) -> Result<Self, ApiError> {
        let refused = |name: &str, value: &str| {
            ApiError::from(FilterError::Value {
                name: name.to_owned(),
                value: value.to_owned(),
            })
        };
        let values = |name: &str| filters.get(name).into_iter().flatten();
        let is_state = |text: &str| {
            TaskState::ALL
                .iter()
                .any(|state| state.as_str().eq_ignore_ascii_case(text))
        };
        if let Some(bad) = values("desired-state").find(|text| !is_state(text)) {
            return Err(refused("desired-state", bad));
        }
        let mut up_to_date = None;
        for value in values("_up-to-date") {
            up_to_date = Some(value.parse().map_err(|_| refused("_up-to-date", value))?);
        }
        let service = |text: &String| store.find_service(text).map(|found| found.id);
        let node = |text: &String| store.find_node(text).map(|found| found.id);
        let services = filters
            .get("service")
            .map(|texts| texts.iter().map(service).collect());
        let nodes = filters.get("node").map(|texts| texts.iter().map(node).collect());
        Ok(Self {
            services: services.transpose().map_err(Refusal::Lookup)?,
            nodes: nodes.transpose().map_err(Refusal::Lookup)?,
            up_to_date,
            filters,
        })
    }

    /// Returns the tasks that may match the filters. If the filters select services or nodes, uses the store's indexes
    /// to narrow the search.
    fn candidates<'a>(&self, store: &'a Store) -> Vec<&'a Task> {
        let all: Vec<_> = match (&self.services, &self.nodes) {
            (Some(services), _) => services.iter().flat_map(|id| store.service_tasks(*id)).collect(),
            (None, Some(nodes)) => nodes.iter().flat_map(|id| store.node_tasks(*id)).collect(),
            (None, None) => store.tasks().collect(),
        };
        all.into_iter().map(AsRef::as_ref).collect()
    }

    fn matches(&self, found: &Task, store: &Store) -> bool {
        let current = |wanted: bool| status::is_task_outdated(store, found) != wanted;
        let on_node = |nodes: &BTreeSet<_>| found.node.is_some_and(|node| nodes.contains(&node));
        self.nodes.as_ref().is_none_or(on_node)
            && self.up_to_date.is_none_or(current)
            && self
                .filters
                .any("id", |id| found.id.to_string().starts_with(id.as_str()))
            && self
                .filters
                .any("name", |name| found.name().starts_with(name.as_str()))
            && self.filters.any("desired-state", |state| {
                task::desired_state_name(found).eq_ignore_ascii_case(state)
            })
            && self.filters.any("runtime", |runtime| runtime == "container")
            && self.filters.labels("label", &labels(found, store))
    }
}

/// Returns the labels that a `label` filter matches: those of the task's service and those of its container.
fn labels(task: &Task, store: &Store) -> Map {
    let service = store
        .service(task.service)
        .map(|service| service.spec.labels.to_map());
    service
        .unwrap_or_default()
        .into_iter()
        .chain(task.spec.container.labels.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use mesh_agent::samples;

    fn wanted(state: &str) -> Result<TaskFilter, ApiError> {
        let mut filters = Filters::default();
        filters.add("desired-state", state);
        TaskFilter::read(filters, &Store::default())
    }

    #[test]
    fn desired_state_filter_is_case_insensitive() {
        for state in TaskState::ALL {
            let task = Task {
                desired_state: state,
                ..samples::task(1, 1)
            };
            for word in [state.as_str().to_owned(), state.as_str().to_uppercase()] {
                assert!(wanted(&word).unwrap().matches(&task, &Store::default()), "{word}");
            }
            let other = if state == TaskState::Running {
                "shutdown"
            } else {
                "Running"
            };
            assert!(
                !wanted(other).unwrap().matches(&task, &Store::default()),
                "{state}"
            );
        }
        let run = Task {
            job_iteration: Some(1),
            ..samples::task(1, 1)
        };
        assert!(
            wanted("Complete").unwrap().matches(&run, &Store::default()),
            "a job's task should match the desired state Complete"
        );
        for word in ["", "run", "runnings"] {
            assert!(wanted(word).is_err(), "{word:?}");
        }
    }
}
