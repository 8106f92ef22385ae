//! The prune endpoints for containers, networks and the build cache. Volume and image pruning also use the filters and
//! rules in this module.
//!
//! On a manager, pruning keeps the networks, images and named volumes that any service uses, even if no task is
//! running. The specs that a rollback can restore count too. Pruning also keeps the networks of stacks that
//! have services.
//!
//! A worker does not know the services, so it keeps all named volumes but may prune an image that a service needs.

use axum::Json as JsonResponse;
use axum::extract::State;
use mesh_api::engine::Map;
use mesh_api::engine::filter::{FilterError, Filters};
use mesh_api::engine::network::NetworksPruned;
use mesh_api::engine::service::NAMESPACE_LABEL;
use mesh_core::command::remove_network;
use mesh_core::store::Store;
use mesh_model::label::duration;
use mesh_model::object::Network;
use mesh_model::spec::{MountSource, TaskSpec};
use mesh_model::template;
use mesh_model::time::Timestamp;
use mesh_node_service::containers::{is_running, show};
use mesh_rpc::clock::now;
use mesh_runtime::images::Summary;
use serde_json::{Value, json};

use super::DockerApi;
use super::containers::all;
use crate::cluster::ClusterApi;
use crate::cluster::change::commit;
use crate::error::ApiError;
use crate::http::extract::Params;

/// The filters of a prune request.
pub struct PruneFilter {
    /// The filters as the client sent them.
    pub filters: Filters,
    /// If set, only objects created before this time are pruned.
    until: Option<Timestamp>,
}

impl PruneFilter {
    /// Parses the filters of a prune request. `known` lists the boolean filters that the endpoint accepts besides
    /// `label`, `label!` and `until`. Fails on any other filter or an invalid value. If `until` has several values,
    /// only the first in lexicographic order is checked and used.
    pub fn read(params: &Params, known: &[&str]) -> Result<Self, ApiError> {
        let filters = params.filters(&[&["label", "label!", "until"], known].concat())?;
        known
            .iter()
            .try_for_each(|name| filters.check_values(name, &["true", "1", "false", "0"]))?;
        let until = filters.get("until").and_then(|times| times.first());
        let refused = |text: &str| FilterError::Value {
            name: "until".to_owned(),
            value: text.to_owned(),
        };
        let until = until
            .map(|text| parse_until(text).ok_or_else(|| refused(text)))
            .transpose()?;
        Ok(Self { filters, until })
    }

    /// Returns whether an object with these labels and this creation time passes the filters.
    pub fn selects(&self, labels: &Map, created: Timestamp) -> bool {
        self.filters.prunes(labels) && self.until.is_none_or(|until| created < until)
    }
}

/// Parses an `until` value: a duration before now, an RFC 3339 time, or a Unix timestamp in seconds.
pub fn parse_until(text: &str) -> Option<Timestamp> {
    if let Ok(ago) = duration(text) {
        return Some(now() - ago);
    }
    let nanos = match text.parse::<jiff::Timestamp>() {
        Ok(time) => u64::try_from(time.as_nanosecond()).ok()?,
        Err(_) => text.parse::<u64>().ok()?.checked_mul(1_000_000_000)?,
    };
    Some(Timestamp(nanos))
}

/// Handles `POST /containers/prune` on a node without a Docker Engine. Removes the containers that are not running and
/// belong to no service.
pub async fn containers(
    State(api): State<DockerApi>,
    params: Params,
) -> Result<JsonResponse<Value>, ApiError> {
    let wanted = PruneFilter::read(&params, &[])?;
    let mut deleted = Vec::new();
    for task in all(&api).await {
        if task.launch.standalone.is_some()
            && !is_running(&task)
            && wanted.selects(&show::labels(&task), task.created)
        {
            api.backend.standalone()?.remove(&task).await?;
            deleted.push(task.prepared.container_id);
        }
    }
    let deleted = Some(deleted).filter(|deleted| !deleted.is_empty());
    Ok(JsonResponse(
        json!({"ContainersDeleted": deleted, "SpaceReclaimed": 0}),
    ))
}

/// Handles `POST /build/prune` on a node without a Docker Engine. Such a node has no build cache.
pub async fn builds() -> JsonResponse<Value> {
    JsonResponse(json!({"CachesDeleted": null, "SpaceReclaimed": 0}))
}

/// Handles `POST /networks/prune`.
pub async fn networks(
    State(api): State<ClusterApi>,
    params: Params,
) -> Result<JsonResponse<NetworksPruned>, ApiError> {
    let wanted = PruneFilter::read(&params, &[])?;
    let mut pruned = NetworksPruned::default();
    let replicated = match api.cluster.manager() {
        // On a node that is not a manager, prune nothing. Only managers can remove overlay networks, and there are no
        // other networks to prune.
        Err(ApiError::NotManager | ApiError::NoCluster) => return Ok(JsonResponse(pruned)),
        replicated => replicated?,
    };
    let store = replicated.read().await?;
    for network in store.networks() {
        if !wanted.selects(&network.spec.labels, network.meta.created_at) || is_needed(network, &store) {
            continue;
        }
        let removed = commit(replicated.as_ref(), |store, _| {
            let unneeded = store
                .network(network.id)
                .filter(|network| !is_needed(network, store));
            // Skip the network if it is now in use or already removed. The `NotFound` error aborts the removal, and the
            // `match` below ignores that error.
            let Some(unneeded) = unneeded else {
                return Err(network_not_found(network));
            };
            Ok((
                (),
                remove_network(store, unneeded.id, now()).map_err(|_| network_not_found(network))?,
            ))
        });
        match removed.await {
            Ok(()) => pruned.networks_deleted.push(network.spec.name.to_string()),
            Err(ApiError::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(JsonResponse(pruned))
}

fn network_not_found(network: &Network) -> ApiError {
    ApiError::NotFound {
        kind: "network",
        reference: network.spec.name.to_string(),
    }
}

fn is_needed(network: &Network, store: &Store) -> bool {
    let stack = network.spec.labels.get(NAMESPACE_LABEL);
    let is_of_stack = |labels: &Map| stack.is_some() && labels.get(NAMESPACE_LABEL) == stack;
    network.spec.ingress
        || store.services().any(|service| is_of_stack(&service.spec.labels))
        || store
            .needed_task_specs()
            .any(|task| task.networks.iter().any(|joined| joined.network == network.id))
}

/// The images and named volumes that the cluster's services reference, whether or not their tasks are running.
#[derive(Default)]
pub struct ServiceNeeds {
    images: Vec<String>,
    volumes: Vec<String>,
    /// Whether it is unknown which images and volumes the services use. This is the case on a worker.
    is_unknown: bool,
}

impl ServiceNeeds {
    /// Returns the images and volumes that services use, according to the store. The result is empty if this node is
    /// not in a cluster. If this node is a worker, `is_unknown` is set in the result. Fails if the store cannot be
    /// read.
    pub async fn read(api: &DockerApi) -> Result<Self, ApiError> {
        match api.cluster.manager() {
            Err(ApiError::NoCluster) => Ok(Self::default()),
            Err(ApiError::NotManager) => Ok(Self {
                is_unknown: true,
                ..Self::default()
            }),
            replicated => Ok(Self::of(&replicated?.read().await?)),
        }
    }

    fn of(store: &Store) -> Self {
        let named = |task: &TaskSpec| {
            let mounts = task.container.options.mounts.iter();
            let names = mounts.filter_map(|mount| match &mount.source {
                MountSource::Volume { name, .. } => name.clone(),
                MountSource::Bind { .. } | MountSource::Tmpfs { .. } => None,
            });
            names.collect::<Vec<_>>()
        };
        let kept = store
            .services()
            .flat_map(|it| &it.kept_volumes)
            .flat_map(mesh_model::object::KeptVolumes::volumes)
            .map(|(name, _)| name);
        Self {
            images: store
                .needed_task_specs()
                .map(|task| task.container.image.clone())
                .collect(),
            volumes: store.needed_task_specs().flat_map(named).chain(kept).collect(),
            is_unknown: false,
        }
    }

    /// Returns whether a service may use the volume `name`. Template placeholders in a service's volume names match any
    /// text. Always returns `true` on a worker, which does not know the services.
    pub fn has_volume(&self, name: &str) -> bool {
        self.is_unknown
            || self
                .volumes
                .iter()
                .any(|wanted| template::matches_rendered(wanted, name))
    }

    /// Returns whether a service or its rollback needs `image`.
    pub fn has_image(&self, image: &Summary) -> bool {
        self.images.iter().any(|wanted| image.is_named(wanted))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn until_filter_accepts_docker_time_formats() {
        assert_eq!(
            parse_until("1700000000"),
            Some(Timestamp(1_700_000_000_000_000_000))
        );
        assert_eq!(parse_until("2023-11-14T22:13:20Z"), parse_until("1700000000"));
        let then = parse_until("24h").unwrap();
        let ago = now().since(then);
        assert!((86_400..86_410).contains(&ago.as_secs()), "{ago:?}");
        assert!(
            parse_until("0").unwrap() > now() - Duration::from_secs(10),
            "0 should parse as a zero duration, not as the epoch"
        );
        assert_eq!(parse_until("yesterday"), None);
    }
}
