//! Docker's filters for `GET /containers/json`, applied to tasks.
//!
//! meshd evaluates the filters itself even on a node with a Docker Engine, because the engine does not know the
//! networks, health checks and ports of tasks.

use std::ops::RangeInclusive;

use mesh_api::engine::container::ContainerSummary;
use mesh_api::engine::filter::Filters;
use mesh_convert::event::health_name;
use mesh_model::image::matches_reference;
use mesh_model::object::Health;
use mesh_model::time::Timestamp;
use mesh_node_service::containers::{select_task, show};
use mesh_runtime::task::{ExistingTask, RunState};

use crate::docker::DockerApi;
use crate::error::ApiError;
use crate::http::extract::Params;

const FILTERS: [&str; 15] = [
    "ancestor",
    "before",
    "exited",
    "expose",
    "health",
    "id",
    "is-task",
    "isolation",
    "label",
    "name",
    "network",
    "publish",
    "since",
    "status",
    "volume",
];
const STATES: [&str; 7] = [
    "created",
    "dead",
    "exited",
    "paused",
    "removing",
    "restarting",
    "running",
];
const HEALTH: [&str; 4] = ["healthy", "none", "starting", "unhealthy"];

/// The parsed filters and options of a container list request.
pub struct ContainerFilter {
    /// The filters as the client sent them.
    filters: Filters,
    /// Whether to include containers that are not running.
    pub all: bool,
    /// Maximum number of containers to list. The newest are kept.
    pub limit: usize,
    before: Option<ReferenceContainer>,
    since: Option<ReferenceContainer>,
}

/// The ID and creation time of the container that is specified in a `before` or `since` filter.
struct ReferenceContainer {
    container: String,
    created: Timestamp,
}

impl ContainerFilter {
    /// Parses the parameters of a request. `tasks` are this node's tasks. Fails if a filter is invalid or names an
    /// unknown container.
    pub async fn read(api: &DockerApi, params: &Params, tasks: &[ExistingTask]) -> Result<Self, ApiError> {
        let filters = params.filters(&FILTERS)?;
        filters.check_values("status", &STATES)?;
        filters.check_values("health", &HEALTH)?;
        filters.check_each("exited", |text| text.parse::<i32>().is_ok())?;
        for name in ["expose", "publish"] {
            filters.check_each(name, |text| port_range(text).is_some())?;
        }
        let limit = params.limit("limit")?;
        Ok(Self {
            all: params.flag("all") || limit.is_some() || filters.get("status").is_some(),
            limit: limit.unwrap_or(usize::MAX),
            before: resolve_reference(api, &filters, "before", tasks).await?,
            since: resolve_reference(api, &filters, "since", tasks).await?,
            filters,
        })
    }

    /// Returns whether the container list should include containers that are not Swarm tasks.
    pub fn includes_non_tasks(&self) -> bool {
        self.filters.allows("is-task", false)
    }

    /// Returns the filters to send to the Docker Engine. Removes `is-task`, and replaces the values of `before` and
    /// `since` with container IDs.
    pub fn for_engine(&self) -> Filters {
        let mut filters = self.filters.clone();
        filters.remove("is-task");
        for (name, bound) in [("before", &self.before), ("since", &self.since)] {
            if let Some(bound) = bound {
                filters.remove(name);
                filters.add(name, &bound.container);
            }
        }
        filters
    }

    /// Returns whether a task with the given health status passes all filters.
    pub fn matches(&self, task: &ExistingTask, health: Health) -> bool {
        let filters = &self.filters;
        let runs = matches!(task.state, RunState::Running { .. });
        let exited = |code: &String| matches!(task.state, RunState::Exited { code: found } if code.parse() == Ok(found));
        (self.all || runs)
            && self.before.as_ref().is_none_or(|it| task.created < it.created)
            && self.since.as_ref().is_none_or(|it| task.created > it.created)
            && filters.allows("is-task", true)
            && filters.any("exited", exited)
            && filters.any("status", |status| status == show::state_name(&task.state))
            && filters.any("health", |wanted| wanted == health_name(health))
            && filters.any("isolation", |wanted| wanted == "default")
            && filters.any("ancestor", |image| uses_image(task, image))
            && self.matches_summary(&show::summary(task, health))
    }

    fn matches_summary(&self, shown: &ContainerSummary) -> bool {
        let filters = &self.filters;
        let named = shown.names.iter().any(|name| {
            filters.matches("name", name) || filters.matches("name", name.trim_start_matches('/'))
        });
        let joins = |wanted: &String| {
            let mut networks = shown.network_settings.networks.iter();
            networks.any(|(name, joined)| name == wanted || joined.network_id.starts_with(wanted.as_str()))
        };
        let mounts = |wanted: &String| {
            let mut mounts = shown.mounts.iter();
            mounts.any(|mount| [&mount.name, &mount.source, &mount.destination].contains(&wanted))
        };
        let port = |wanted: &String, is_published: bool| {
            let Some((range, protocol)) = port_range(wanted) else {
                return false;
            };
            shown.ports.iter().any(|port| {
                range.contains(&port.private_port)
                    && port.protocol == protocol
                    && (!is_published || port.public_port != 0)
            })
        };
        named
            && filters.matches("id", &shown.id)
            && filters.labels("label", &shown.labels)
            && filters.any("network", joins)
            && filters.any("volume", mounts)
            && filters.any("expose", |wanted| port(wanted, false))
            && filters.any("publish", |wanted| port(wanted, true))
    }
}

/// Finds the container that a `before` or `since` filter specifies. `name` is the name of the filter. Searches `tasks`
/// first, and then the Docker Engine.
///
/// Returns `None` if the filter is not set. Fails if the container cannot be found.
async fn resolve_reference(
    api: &DockerApi,
    filters: &Filters,
    name: &str,
    tasks: &[ExistingTask],
) -> Result<Option<ReferenceContainer>, ApiError> {
    let Some(reference) = filters.get(name).and_then(|values| values.first()) else {
        return Ok(None);
    };
    let missing = match select_task(tasks.to_vec(), reference) {
        Ok(task) => {
            return Ok(Some(ReferenceContainer {
                container: task.prepared.container_id,
                created: task.created,
            }));
        }
        Err(error) => ApiError::from(error),
    };
    let found = match api.backend.engine() {
        Some(engine) => engine.container(reference).await.ok().flatten(),
        None => None,
    };
    let resolved = found.and_then(|found| {
        let created: jiff::Timestamp = found["Created"].as_str()?.parse().ok()?;
        let created = Timestamp(u64::try_from(created.as_nanosecond()).ok()?);
        Some(ReferenceContainer {
            container: found["Id"].as_str()?.to_owned(),
            created,
        })
    });
    resolved.map(Some).ok_or(missing)
}

/// Returns whether a task uses `image`, which is an image name or ID.
pub fn uses_image(task: &ExistingTask, image: &str) -> bool {
    matches_reference(&task.launch.image, image)
        || task
            .image
            .id
            .is_some_and(|id| matches_reference(&format!("@{id}"), image))
}

/// Parses a port range and protocol, such as `80`, `80/udp` or `8000-8080/tcp`.
fn port_range(text: &str) -> Option<(RangeInclusive<u16>, &str)> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    Some((first.parse().ok()?..=last.parse().ok()?, protocol))
}
