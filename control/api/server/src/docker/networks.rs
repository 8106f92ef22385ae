//! Handlers that list, create, inspect and delete overlay networks.

mod usage;

use std::collections::BTreeMap;

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::StatusCode;
use ipnet::IpNet;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::network::{HOST_NETWORK, Ipam, Network as WireNetwork, NetworkCreate, NetworkCreated};
use mesh_convert::{network, time_text};
use mesh_core::command::{Refusal, create_network, remove_network, set_attachable, subnet_warning};
use mesh_core::store::Store;
use mesh_model::id::{NetworkId, NodeId};
use mesh_model::object::{Network, ObjectKind, TaskEndpoint, TaskState};
use mesh_model::time::Timestamp;
use mesh_rpc::clock::now;
use mesh_runtime::task::TaskNetwork;
use serde_json::{Value, json};

use super::{DockerApi, containers};
use crate::cluster::ClusterApi;
use crate::cluster::change::commit;
use crate::error::ApiError;
use crate::http::extract::{Json, Params, Path};

const FILTERS: [&str; 7] = ["id", "name", "label", "driver", "scope", "type", "dangling"];

/// Handles `GET /networks`. A worker lists an overlay network only if one of its own containers is attached to it.
pub async fn list(
    State(api): State<DockerApi>,
    params: Params,
) -> Result<JsonResponse<Vec<WireNetwork>>, ApiError> {
    let filters = params.filters(&FILTERS)?;
    filters.check_values("type", &["builtin", "custom"])?;
    filters.check_values("dangling", &["true", "1", "false", "0"])?;
    let mut all: Vec<_> = predefined(&api).map(|found| (found, false)).collect();
    match api.cluster.manager() {
        Err(ApiError::NoCluster) => {}
        Err(ApiError::NotManager) => {
            let attached = attached_networks(&api).await.into_iter();
            all.extend(attached.map(|it| {
                (
                    WireNetwork {
                        containers: BTreeMap::new(),
                        ..it
                    },
                    false,
                )
            }));
        }
        replicated => {
            let store = replicated?.read().await?;
            let is_unused = |found: &Network| store.network_services(found.id).next().is_none();
            all.extend(
                store
                    .networks()
                    .map(|found| (network::show(found), is_unused(found))),
            );
        }
    }
    let wanted = all
        .into_iter()
        .filter(|(found, is_unused)| matches(found, &filters, *is_unused));
    Ok(JsonResponse(wanted.map(|(found, _)| found).collect()))
}

/// Converts the body of a create request to an encoded network spec, for the cluster version check in `forward.rs`.
/// Returns `None` if the body is invalid.
pub fn encode_spec(body: &[u8], _: &Store) -> Option<Vec<u8>> {
    Some(mesh_encoding::encode(
        &network::spec(&mesh_api::decode::decode(body).ok()?).ok()?,
    ))
}

/// Returns Docker's predefined networks (`bridge`, `host` and `none`), which represent the network modes of standalone
/// containers. The result is empty on a node with a Docker Engine, because the engine provides these networks.
fn predefined(api: &DockerApi) -> impl Iterator<Item = WireNetwork> + use<> {
    let is_native = api.backend.engine().is_none();
    let drivers = [("bridge", "bridge"), (HOST_NETWORK, "host"), ("none", "null")];
    drivers
        .into_iter()
        .filter(move |_| is_native)
        .map(|(name, driver)| WireNetwork {
            name: name.to_owned(),
            id: name.to_owned(),
            created: time_text(Timestamp::ZERO),
            scope: "local".to_owned(),
            driver: driver.to_owned(),
            enable_ipv4: true,
            ipam: Ipam {
                driver: "default".to_owned(),
                ..Ipam::default()
            },
            ..WireNetwork::default()
        })
}

fn matches(network: &WireNetwork, filters: &Filters, is_unused: bool) -> bool {
    filters.any("id", |id| network.id.starts_with(id.as_str()))
        && filters.matches("name", &network.name)
        && filters.any("driver", |driver| *driver == network.driver)
        && filters.any("scope", |scope| *scope == network.scope)
        && filters.any("type", |kind| (kind == "builtin") == (network.scope == "local"))
        && filters.allows("dangling", is_unused)
        && filters.labels("label", &network.labels)
}

/// Returns the networks that this node's tasks are attached to, with their containers. A worker knows no other
/// networks.
async fn attached_networks(api: &DockerApi) -> Vec<WireNetwork> {
    let mut found: BTreeMap<NetworkId, WireNetwork> = BTreeMap::new();
    for task in containers::all(api).await {
        for TaskNetwork { endpoint, network } in &task.launch.networks {
            let shown = found.entry(endpoint.network);
            let shown = shown.or_insert_with(|| network::show_view(endpoint.network, network));
            let container = container(&task.launch.name, endpoint, network.subnet);
            shown
                .containers
                .insert(task.prepared.container_id.clone(), container);
        }
    }
    found.into_values().collect()
}

/// Resolves a name or ID to the name of an overlay network. A worker finds only the networks of its own tasks.
pub async fn name_of(api: &DockerApi, reference: &str) -> Option<String> {
    match api.cluster.manager() {
        Ok(replicated) => Some(
            replicated
                .store()
                .find_network(reference)
                .ok()?
                .spec
                .name
                .to_string(),
        ),
        Err(_) => Some(
            attached_networks(api)
                .await
                .into_iter()
                .find(|network| matches_reference(network, reference))?
                .name,
        ),
    }
}

fn matches_reference(network: &WireNetwork, reference: &str) -> bool {
    network.name == reference || network.id.starts_with(reference)
}

/// Handles `POST /networks/create`.
pub async fn create(
    State(api): State<ClusterApi>,
    Json(wanted): Json<NetworkCreate>,
) -> Result<(StatusCode, JsonResponse<NetworkCreated>), ApiError> {
    let replicated = api.cluster.manager()?;
    let spec = network::spec(&wanted)?;
    if spec.name.as_str() == HOST_NETWORK {
        return Err(Refusal::NameTaken {
            kind: ObjectKind::Network,
            name: wanted.name,
        }
        .into());
    }
    let id = commit(replicated.as_ref(), |store, entropy| {
        Ok(create_network(store, spec.clone(), now(), entropy)?)
    })
    .await?;
    let warning = replicated
        .read()
        .await
        .ok()
        .and_then(|store| subnet_warning(&store, id));
    let unused = spec.other_options.keys().map(|key| network::no_effect(key));
    let warning = warning.into_iter().chain(unused).collect::<Vec<_>>().join("; ");
    let created_network = NetworkCreated {
        id: id.to_string(),
        warning,
    };
    Ok((StatusCode::CREATED, JsonResponse(created_network)))
}

/// Handles `GET /networks/ID`.
pub async fn inspect(
    State(api): State<DockerApi>,
    Path(id): Path,
    params: Params,
) -> Result<JsonResponse<WireNetwork>, ApiError> {
    let missing = || ApiError::NotFound {
        kind: "network",
        reference: id.clone(),
    };
    let is_local = |scope: &str| scope == "local" || scope.is_empty() && name_is_free(&api, &id);
    if let Some(found) = predefined(&api).find(|found| found.name == id && is_local(params.text("scope"))) {
        return Ok(JsonResponse(found));
    }
    if !matches!(params.text("scope"), "" | "swarm" | "global") {
        return Err(missing());
    }
    let store = match api.cluster.manager() {
        Err(ApiError::NotManager | ApiError::NoCluster) => {
            let found = attached_networks(&api)
                .await
                .into_iter()
                .find(|network| matches_reference(network, &id));
            return found.map(JsonResponse).ok_or_else(missing);
        }
        replicated => replicated?.read().await?,
    };
    if id == HOST_NETWORK {
        // Return a made-up entry for the predefined `host` network, which is not in the store. Docker's CLI looks up
        // each `--network` before it creates a service, so this lookup must succeed.
        return Ok(JsonResponse(WireNetwork {
            name: id.clone(),
            created: time_text(Timestamp::ZERO),
            scope: "swarm".to_owned(),
            driver: id.clone(),
            id,
            ..WireNetwork::default()
        }));
    }
    let found = store.find_network(&id).map_err(Refusal::from)?;
    let mut shown = network::show(found);
    shown.status = Some(usage::addresses(found, &store));
    if params.flag("verbose") {
        shown.services = usage::services(found, &store);
    }
    if let Some(node) = api.cluster.info().node {
        shown.containers = containers_in(found, node, &store);
    }
    Ok(JsonResponse(shown))
}

/// Returns `true` unless an overlay network is called `name`. Always returns `true` on a node that is not a manager.
fn name_is_free(api: &DockerApi, name: &str) -> bool {
    !api.cluster
        .manager()
        .is_ok_and(|replicated| replicated.store().network_by_name(name).is_some())
}

/// Returns the running tasks on `node` that are attached to `network`, keyed by container ID.
fn containers_in(network: &Network, node: NodeId, store: &Store) -> BTreeMap<String, Value> {
    let here = store
        .node_tasks(node)
        .filter(|task| task.status.state == TaskState::Running);
    here.filter_map(|task| {
        let attachment = task
            .endpoints
            .iter()
            .find(|endpoint| endpoint.network == network.id)?;
        let id = task.status.container.as_ref()?.container_id.clone();
        Some((id, container(&task.name(), attachment, network.subnet)))
    })
    .collect()
}

/// Returns a container's entry in the output of `docker network inspect`.
fn container(name: &str, attachment: &TaskEndpoint, subnet: IpNet) -> Value {
    json!({
        "Name": name,
        "EndpointID": attachment.id.0.to_string(),
        "MacAddress": network::mac(attachment.id),
        "IPv4Address": format!("{}/{}", attachment.address, subnet.prefix_len()),
        "IPv6Address": "",
    })
}

/// Handles `POST /mesh/v1/networks/ID/attachable`.
///
/// Sets whether standalone containers may join the network. Containers that have already joined stay.
///
/// - `value`: the new setting.
pub async fn attachable(
    State(api): State<ClusterApi>,
    Path(id): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    commit(api.cluster.manager()?.as_ref(), |store, _| {
        Ok((
            (),
            set_attachable(
                store.find_network(&id).map_err(Refusal::from)?,
                params.flag("value"),
                now(),
            )?,
        ))
    })
    .await?;
    Ok(StatusCode::OK)
}

/// Handles `DELETE /networks/ID`.
pub async fn remove(State(api): State<ClusterApi>, Path(id): Path) -> Result<StatusCode, ApiError> {
    let replicated = api.cluster.manager()?;
    commit(replicated.as_ref(), |store, _| {
        let found = store.find_network(&id).map_err(Refusal::from)?.id;
        Ok(((), remove_network(store, found, now())?))
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}
