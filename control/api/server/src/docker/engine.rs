//! Proxies requests to the Docker Engine on a node that uses the Docker runtime.
//!
//! The engine handles what the mesh does not manage, such as builds, most image operations and containers that are not
//! tasks. Most requests are forwarded unchanged, including connection upgrades. Requests that create or prune
//! containers may be rewritten first.
//!
//! Access to the mesh's socket therefore grants the same privileges as access to Docker's socket, which is equivalent
//! to root.

mod attachments;
mod connection;
mod networks;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use mesh_api::engine::filter::Filters;
use mesh_api::percent_encode;
use mesh_core::store::LookupError;
use mesh_model::object::ObjectKind;
use mesh_runtime::docker::LABEL_OWNER;
use mesh_standalone::SharedNetwork;
use serde_json::Value;

use self::connection::container_name;
pub use self::connection::{ClientUri, Engine};
use super::DockerApi;
use crate::error::ApiError;
use crate::http::body::read_for_forwarding;
use crate::http::extract::{Params, RawPath};
use crate::http::next::Next;

/// Sends a request either to the node's Docker Engine or to meshd's own handler `next`, according to the route's
/// [`EngineRule`]. Without an engine, every request goes to `next`.
pub(crate) async fn pass_to_engine(
    api: &DockerApi,
    rule: EngineRule,
    request: Request,
    next: Next<'_>,
) -> Result<Response, ApiError> {
    let engine = if rule == EngineRule::Never {
        None
    } else {
        api.backend.engine()
    };
    let Some(engine) = engine else {
        return Ok(next.run(request).await);
    };
    let name = RawPath::of(request.extensions());
    let is_foreign = |container: Option<Value>| container.is_some_and(|container| !is_task(&container));
    let belongs_to_engine = match rule {
        EngineRule::Never => false,
        EngineRule::Always => true,
        EngineRule::IfContainer => is_foreign(find_container(api, &engine, name).await?),
        EngineRule::IfExec => is_foreign(container_of_exec(&engine, name).await),
        // A request with `scope=swarm` refers to a cluster network. Do not forward it to the Docker Engine, even if the
        // engine has a network with the same name, such as `host`.
        EngineRule::IfNetwork if Params::of(request.uri()).text("scope") == "swarm" => false,
        EngineRule::IfNetwork => networks::belongs_to_engine(api, &engine, name).await,
        EngineRule::IfPull => Params::of(request.uri()).text("fromSrc") != "-",
        EngineRule::IfLocalDriver => return networks::create(api, &engine, request, next).await,
        EngineRule::AddVersions => return Ok(engine.add_version_headers(next.run(request).await).await),
        EngineRule::CreateContainer => return create(api, &engine, request).await,
        EngineRule::PruneContainers => return prune(api, &engine, request).await,
        EngineRule::ListNetworks => return networks::list(&engine, request, next).await,
        EngineRule::PruneNetworks => return networks::prune(api, &engine, request, next).await,
    };
    if belongs_to_engine {
        engine.proxy(request, &api.closing).await
    } else {
        Ok(next.run(request).await)
    }
}

/// Returns the container in which the Docker Engine's exec session `id` runs.
async fn container_of_exec(engine: &Engine, id: &str) -> Option<Value> {
    let exec = engine.inspect(&format!("/exec/{id}/json")).await?;
    engine
        .inspect(&format!("/containers/{}/json", exec["ContainerID"].as_str()?))
        .await
}

fn is_task(container: &Value) -> bool {
    container["Config"]["Labels"].get(LABEL_OWNER).is_some()
}

/// Looks up a container in the engine. Fails if `name` is an ID prefix that matches several containers or tasks in the
/// cluster.
async fn find_container(api: &DockerApi, engine: &Engine, name: &str) -> Result<Option<Value>, ApiError> {
    let found = engine.container(name).await;
    let mut names = match &found {
        Ok(None) => return Ok(None),
        Ok(Some(it)) if is_task(it) || it["Id"] == name || container_name(&it["Name"]) == name => {
            return Ok(found.unwrap_or_default());
        }
        Ok(Some(it)) => vec![container_name(&it["Name"])],
        Err(several) => several.clone(),
    };
    let store = api.cluster.manager().map(|replicated| replicated.store());
    match store.as_ref().map(|store| store.find_container(name)) {
        Ok(Ok(task)) => names.push(task.name()),
        Ok(Err(LookupError::Ambiguous { ids, .. })) => names.extend(ids),
        Ok(Err(LookupError::NotFound { .. })) | Err(_) => {}
    }
    names.sort_unstable();
    // Remove duplicates from the list of matching containers. A task on this node is found twice: once in the Docker
    // Engine and once in the cluster's store.
    names.dedup();
    let found = found.unwrap_or_default().filter(|_| names.len() == 1);
    let several = LookupError::Ambiguous {
        kind: ObjectKind::Container,
        text: name.to_owned(),
        ids: names,
    };
    found
        .map(Some)
        .ok_or_else(|| ApiError::no_container(name, several))
}

/// Handles `POST /containers/create` through the Docker Engine. If the container uses overlay networks, first creates a
/// sandbox task on those networks. The container then shares that task's network namespace.
async fn create(api: &DockerApi, engine: &Engine, request: Request) -> Result<Response, ApiError> {
    let name = Params::of(request.uri()).text("name").to_owned();
    let (mut parts, body) = request.into_parts();
    let body = read_for_forwarding(body).await?;
    // A body that is not JSON is forwarded unchanged, and the engine rejects it.
    let mut container: Value = serde_json::from_slice(&body).unwrap_or_default();
    let shared = match attachments::attach_request(&container, &name) {
        Some(wanted) => api.backend.attach(wanted).await?,
        None => None,
    };
    let Some(SharedNetwork {
        container: sandbox,
        user,
    }) = shared
    else {
        return engine
            .proxy(Request::from_parts(parts, Body::from(body)), &api.closing)
            .await;
    };
    attachments::share_network_namespace(&mut container, &sandbox)?;
    parts.headers.remove(CONTENT_LENGTH);
    let request = Request::from_parts(parts, Body::from(container.to_string()));
    let (parts, body) = engine.proxy(request, &api.closing).await?.into_parts();
    let body = read_for_forwarding(body).await?;
    let created: Value = serde_json::from_slice(&body).unwrap_or_default();
    if let Some(id) = created["Id"].as_str() {
        // The new container uses the network namespace of a helper task (the sandbox). Send the container's ID to a
        // background watcher, which stops the sandbox once the container is removed. Ignore a send error, which means
        // that the watcher no longer waits for the ID.
        let _ = user.send(id.to_owned());
    }
    Ok(Response::from_parts(parts, Body::from(body)))
}

/// Handles `POST /containers/prune` through the Docker Engine. The containers of ended tasks are not pruned, because
/// meshd removes them itself.
async fn prune(api: &DockerApi, engine: &Engine, mut request: Request) -> Result<Response, ApiError> {
    let text = Params::of(request.uri()).text("filters").to_owned();
    let mut filters = Filters::parse(&text)?;
    if filters.get("label!").is_some() {
        // Reject the client's `label!` filter, because it would defeat the one added below, which protects the
        // containers of service tasks. Given two `label!` filters, the Docker Engine keeps only the containers that
        // have both labels.
        return Err(ApiError::unsupported(
            "pruning containers with a `label!=` filter",
            "select the containers to remove with a label= filter instead",
        ));
    }
    filters.add("label!", LABEL_OWNER);
    let target = format!("/containers/prune?filters={}", percent_encode(&filters.to_json()));
    *request.uri_mut() = target.parse().map_err(|_| ApiError::field("filters", text))?;
    request.extensions_mut().remove::<ClientUri>();
    engine.proxy(request, &api.closing).await
}

/// The rule that decides whether a request goes to the node's Docker Engine, if the node has one. The rule is applied
/// before the request is routed to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EngineRule {
    /// The request never goes to the Docker Engine.
    Never,
    /// The Docker Engine always serves the request.
    Always,
    /// The Docker Engine serves the request if the path refers to a Docker container that is not a cluster task.
    IfContainer,
    /// The Docker Engine serves the request if the path refers to an exec session and the session's container is not a
    /// cluster task.
    IfExec,
    /// The Docker Engine serves the request if the path refers to one of the engine's own networks.
    IfNetwork,
    /// The Docker Engine serves the request if it pulls an image. If the request imports an image, meshd serves it,
    /// because meshd supports more `docker import --change` instructions than the engine does.
    IfPull,
    /// The Docker Engine serves the request if it creates a network whose driver is not `overlay`.
    IfLocalDriver,
    /// meshd serves the request and adds the Docker Engine's builder version to the response. If the engine's API
    /// version is older than meshd's, the response reports the engine's version.
    AddVersions,
    /// The engine creates the container, after meshd has attached it to the requested overlay networks.
    CreateContainer,
    /// The Docker Engine prunes its containers, except those that belong to cluster tasks.
    PruneContainers,
    /// meshd serves the request. The response lists both the overlay networks and the Docker Engine's networks.
    ListNetworks,
    /// meshd prunes the overlay networks, and the engine prunes its own networks.
    PruneNetworks,
}
