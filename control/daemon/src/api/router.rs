//! Which path is answered by whom, with and without a version in front (`/v1.41/services`).

use axum::Router;
use axum::extract::Request;
use axum::http::Uri;
use axum::middleware::{from_fn_with_state, map_response};
use axum::routing::{any, delete, get, post};
use mesh_core::id::{ConfigKind, SecretKind};
use tower::Layer;
use tower::util::{MapRequest, MapRequestLayer};

use super::body::{LargeBodies, read_body};
use super::containers::remote::{at_leader, pass_to_node};
use super::containers::service_logs;
use super::engine::{AskedUri, pass_to_engine};
use super::error::ApiError;
use super::forward::pass_on;
use super::paths::{check_version, is_under, split_version};
use super::streams::{Streams, limit_streams};
use super::{
    Api, checkup, containers, contents, disk_usage, events, flows, images, mesh, metrics, networks, nodes,
    prune, registries, services, swarm, system, tasks, volumes, watch,
};

/// The router behind the rewriting of versioned paths.
pub type Service = MapRequest<Router, fn(Request) -> Request>;

/// The whole API.
pub fn service(api: Api) -> Service {
    let strip: fn(Request) -> Request = strip_version;
    let passing = from_fn_with_state(api.clone(), pass_on);
    let to_nodes = from_fn_with_state(api.clone(), pass_to_node);
    let reading = from_fn_with_state(LargeBodies::default(), read_body);
    let to_engine = from_fn_with_state(api.clone(), pass_to_engine);
    let router = router(api).layer(passing).layer(to_nodes).layer(reading).layer(to_engine);
    let router = router.layer(from_fn_with_state(Streams::default(), limit_streams));
    let router = router.layer(map_response(system::add_headers));
    MapRequestLayer::new(strip).layer(router)
}

/// What other managers are answered.
pub fn remote(api: Api) -> Router {
    let cluster = router(api.clone()).layer(from_fn_with_state(LargeBodies::default(), read_body));
    let containers = Router::new()
        .route("/containers/{id}", any(at_leader))
        .route("/containers/{id}/{*rest}", any(at_leader))
        .route("/exec/{id}/{*rest}", any(at_leader))
        .with_state(api);
    containers.fallback_service(cluster)
}

/// What managers are answered for this node.
pub fn node(api: Api) -> Router {
    let images =
        Router::new().route("/images/get", get(images::save)).route("/images/{*name}", get(images::read));
    containers::routes()
        .merge(images)
        .route("/mesh/v1/flows", get(flows::of_node))
        .route("/mesh/v1/checkup", get(checkup::of_node))
        .fallback(unknown)
        .with_state(api)
}

fn router(api: Api) -> Router {
    let engine = Router::new()
        .route("/_ping", get(system::ping))
        .route("/version", get(system::version))
        .route("/info", get(system::info))
        .route("/swarm", get(swarm::inspect))
        .route("/swarm/init", post(swarm::init))
        .route("/swarm/join", post(swarm::join))
        .route("/swarm/leave", post(swarm::leave))
        .route("/swarm/update", post(swarm::update))
        .route("/swarm/unlock", post(swarm::unlock))
        .route("/swarm/unlockkey", get(swarm::unlock_key))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{id}", get(nodes::inspect))
        .route("/nodes/{id}", delete(nodes::remove))
        .route("/nodes/{id}/update", post(nodes::update))
        .route("/services", get(services::list))
        .route("/services/create", post(services::create))
        .route("/services/{id}", get(services::inspect))
        .route("/services/{id}", delete(services::remove))
        .route("/services/{id}/update", post(services::update))
        .route("/events", get(events::events))
        .route("/tasks", get(tasks::list))
        .route("/tasks/{id}", get(tasks::inspect))
        .route("/services/{id}/logs", get(service_logs::of_service))
        .route("/tasks/{id}/logs", get(service_logs::of_task))
        .route("/networks", get(networks::list))
        .route("/networks/create", post(networks::create))
        .route("/networks/prune", post(prune::networks))
        .route("/networks/{id}", get(networks::inspect))
        .route("/networks/{id}", delete(networks::remove))
        .route("/containers/prune", post(prune::containers))
        .route("/build/prune", post(prune::builds))
        .route("/volumes", get(volumes::list))
        .route("/volumes/create", post(volumes::create))
        .route("/volumes/prune", post(volumes::prune))
        .route("/volumes/{name}", get(volumes::inspect))
        .route("/volumes/{name}", delete(volumes::remove))
        .route("/images/json", get(images::list))
        .route("/images/get", get(images::save))
        .route("/images/load", post(images::load))
        .route("/images/create", post(images::create))
        .route("/images/prune", post(images::prune))
        .route("/images/{*name}", get(images::read).post(images::tag).delete(images::remove))
        .route("/distribution/{*name}", get(registries::look_up))
        .route("/auth", post(registries::check_login))
        .route("/plugins", get(disk_usage::plugins))
        .route("/plugins/{name}/json", get(disk_usage::plugin))
        .route("/system/df", get(disk_usage::of_node));
    let own = Router::new()
        .route("/metrics", get(metrics::metrics))
        .route("/mesh/v1/vips", get(mesh::vips))
        .route("/mesh/v1/flows", get(flows::of_node))
        .route("/mesh/v1/checkup", get(checkup::of_node))
        .route("/mesh/v1/cluster/flows", get(flows::of_cluster))
        .route("/mesh/v1/cluster/checkup", get(checkup::of_cluster))
        .route("/mesh/v1/counters", get(mesh::counters))
        .route("/mesh/v1/dns", get(containers::dns::of_node))
        .route("/mesh/v1/dns/questions", get(mesh::questions))
        .route("/mesh/v1/digest", get(mesh::digest))
        .route("/mesh/v1/convergence", get(mesh::convergence))
        .route("/mesh/v1/services/{id}/rebalance", post(services::rebalance))
        .route("/mesh/v1/watch", get(watch::watch));
    let engine = engine
        .merge(containers::routes())
        .merge(contents::routes::<SecretKind>("/secrets"))
        .merge(contents::routes::<ConfigKind>("/configs"));
    engine.merge(own).method_not_allowed_fallback(unknown).fallback(unknown).with_state(api)
}

/// Parts of Docker's API that need its engine, with what to do on a node without one; the rest of what is unknown is no
/// part of it.
const NOT_ANSWERED: [(&str, &str); 8] = [
    (
        "/containers/create",
        "running a container outside of services needs a Docker Engine, which this node does not use: create a service \
         (`meshctl service create IMAGE`), or ask a node with Docker",
    ),
    (
        "/containers",
        "a task's container is started and changed by its service alone; one outside of services needs a node with a Docker \
         Engine",
    ),
    ("/images", images::NEEDS_ENGINE),
    ("/plugins", "plugins need a Docker Engine, which this node does not use"),
    ("/build", BUILD),
    ("/session", BUILD),
    ("/grpc", BUILD),
    (
        "/commit",
        "making an image of a container needs a Docker Engine, which this node does not use: `meshctl image import` makes \
         one of an archive",
    ),
];

const BUILD: &str = "building images needs a Docker Engine, which this node does not use: build with Docker itself, then \
                     bring the image to any node with `docker save IMAGE | meshctl image load`";

const READING: &str = "what a task has changed in its file system is told by none: look with `docker exec`, or copy it with \
                       `docker cp TASK:/PATH .`";

const JOINING: &str = "changing the networks of a container that is there (it joins them when it is made, with \
                       `docker run --network NAME`, and leaves them when it is removed)";

async fn unknown(request: Request) -> ApiError {
    if let Some(VersionRefused(message)) = request.extensions().get() {
        return ApiError::ApiVersion(message.clone());
    }
    let (method, path) = (request.method(), request.uri().path());
    let joining = path.starts_with("/networks/") && path.ends_with("connect");
    let reads = path.starts_with("/containers/") && (path.ends_with("/changes") || path.ends_with("/export"));
    let known = NOT_ANSWERED.iter().find(|(prefix, _)| is_under(path, prefix)).map(|(_, what)| *what);
    match known {
        Some(_) if reads => ApiError::NoEngine { reason: READING },
        Some(reason) => ApiError::NoEngine { reason },
        None if joining => ApiError::NotImplemented { what: JOINING.to_owned() },
        None => ApiError::NoEndpoint { method: method.to_string(), path: path.to_owned() },
    }
}

/// Marks a request whose version is not spoken here; no route matches it.
#[derive(Debug, Clone)]
struct VersionRefused(String);

/// Takes `/v1.NN` off the path; [`AskedUri`] keeps it.
fn strip_version(mut request: Request) -> Request {
    let asked = AskedUri(request.uri().clone());
    request.extensions_mut().insert(asked);
    let path = request.uri().path();
    let Some((version, rest)) = split_version(path) else { return request };
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let target = match check_version(version) {
        Ok(()) => format!("{rest}{query}"),
        Err(message) => {
            request.extensions_mut().insert(VersionRefused(message));
            "/version-refused".to_owned()
        }
    };
    if let Ok(uri) = target.parse::<Uri>() {
        *request.uri_mut() = uri;
    }
    request
}
