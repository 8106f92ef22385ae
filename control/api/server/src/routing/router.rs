//! Looks up each request in the route table and sends it to the node that serves it.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use tracing::{Instrument, Span};

use super::access::{RedactionLimit, authorize};
use super::route::{Route, ServedBy};
use super::state::Api;
use super::streams::{Streams, limit_streams};
use super::{data_access, exec_relay, forward, media_types, older_versions, routes, stale_view, task_node};
use crate::cluster::audit;
use crate::docker::engine::{ClientUri, pass_to_engine};
use crate::docker::standalone::handlers as standalone;
use crate::docker::{platform, system};
use crate::error::ApiError;
use crate::http::Credential;
use crate::http::body::{LargeBodies, discard_body, read_body};
use crate::http::extract::RawPath;
use crate::http::next::Next;
use crate::http::version::{ClientVersion, check_version, split_version, version_number};

/// The state of one router. Each router has its own limits.
struct RouterState {
    api: Api,
    large_bodies: LargeBodies,
    streams: Streams,
    redactions: RedactionLimit,
    tunnels: data_access::RecentTunnels,
}

impl RouterState {
    fn new(api: Api) -> Arc<Self> {
        let (large_bodies, streams, redactions, tunnels) = Default::default();
        Arc::new(Self {
            api,
            large_bodies,
            streams,
            redactions,
            tunnels,
        })
    }
}

/// Returns a router for the requests of API clients. Each request must carry a [`Credential`].
pub fn for_clients(api: Api) -> Router {
    let serve = |state, credential, request: Request| {
        let span = request_span(&request);
        serve_client(state, credential, request).instrument(span)
    };
    Router::new().fallback(serve).with_state(RouterState::new(api))
}

/// Returns the router with which the leader serves API requests that other managers have forwarded.
pub fn for_managers(api: Api) -> Router {
    let serve = |state, request: Request| {
        let span = request_span(&request);
        serve_manager(state, request).instrument(span)
    };
    Router::new().fallback(serve).with_state(RouterState::new(api))
}

/// Returns the span in which a request is served. Its level is `ERROR`, so that it is shown at every log level.
///
/// The span omits the query and the headers, because they can contain credentials.
pub fn request_span<B>(request: &Request<B>) -> Span {
    tracing::error_span!("request", method = %request.method(), path = request.uri().path())
}

async fn serve_client(
    State(state): State<Arc<RouterState>>,
    Extension(credential): Extension<Credential>,
    mut request: Request,
) -> Response {
    let RouterState {
        api,
        large_bodies,
        streams,
        redactions,
        tunnels,
    } = &*state;
    if let Err(error) = strip_version(&mut request) {
        discard_body(request.into_body()).await;
        return system::add_headers(error.into_response());
    }
    let route = find_route(&mut request);
    // The stages are listed from last to first.
    let next = Next::new(|request| dispatch(api.clone(), route, request));
    let next = if route.takes_platform {
        Next::new(|request| platform::check(request, next))
    } else {
        next
    };
    let next = Next::new(|request| older_versions::serve(route, request, next));
    let next = if route.streams_body {
        next
    } else {
        Next::new(|request| read_body(large_bodies, route.body_max, request, next))
    };
    let next = Next::new(|request| pass_to_engine(&api.docker, route.engine, request, next));
    let next = Next::new(|request| data_access::serve(api, tunnels, route, request, next));
    let next = Next::new(|request| limit_streams(streams, route, request, next));
    let next = if route.is_tunnel {
        Next::new(|request| exec_relay::tunnel(request, next))
    } else {
        next
    };
    let next = Next::new(|request| authorize(&*api.cluster, redactions, route, credential, request, next));
    system::add_headers(media_types::negotiate(route, request, next).await)
}

async fn serve_manager(State(state): State<Arc<RouterState>>, mut request: Request) -> Response {
    if request.uri().path() == data_access::RECORD_PATH {
        let next = Next::new(|request| data_access::commit_record(&state.api, request));
        return audit::with_caller(request, next).await;
    }
    let route = find_route(&mut request);
    let next = Next::new(|request| dispatch_forwarded(state.api.clone(), route, request));
    let next = if route.streams_body {
        next
    } else {
        Next::new(|request| read_body(&state.large_bodies, route.body_max, request, next))
    };
    audit::with_caller(request, next).await
}

async fn dispatch(api: Api, route: &'static Route, request: Request) -> Result<Response, ApiError> {
    api.cluster.wait_for_promotion().await;
    match route.served_by {
        ServedBy::ThisNode | ServedBy::Engine => Ok((route.handler)(request, api).await),
        ServedBy::Leader => forward::to_leader(api, route, request).await,
        ServedBy::TaskNode(operation) => {
            let name = RawPath::decode(request.extensions())?;
            match standalone::find(&api.docker, &name).await? {
                Some(container) => Ok(task_node::serve_standalone(api, route, container, request).await),
                None => task_node::route_to_task_node(api, operation, &route.handler, request).await,
            }
        }
    }
}

async fn dispatch_forwarded(api: Api, route: &'static Route, request: Request) -> Result<Response, ApiError> {
    match route.served_by {
        ServedBy::TaskNode(operation) => {
            task_node::handle_on_leader(api, operation, &route.handler, request).await
        }
        _ => Ok(stale_view::serve(api, route, request).await),
    }
}

/// Returns the request's route. Also stores the [`RawPath`] in the request's extensions.
fn find_route(request: &mut Request) -> &'static Route {
    let (route, parameter) = routes::find(request.method(), request.uri().path());
    let parameter = RawPath(parameter.to_owned());
    request.extensions_mut().insert(parameter);
    route
}

/// Removes `/v1.NN` from the path and rejects unsupported versions. [`ClientUri`] keeps the original URI.
fn strip_version(request: &mut Request) -> Result<(), ApiError> {
    let asked = request.uri().clone();
    if let Some((version, path)) = split_version(asked.path()) {
        check_version(version)?;
        request
            .extensions_mut()
            .insert(ClientVersion(version_number(version)));
        let query = asked.query().map_or_default(|query| format!("?{query}"));
        if let Ok(uri) = format!("{path}{query}").parse() {
            *request.uri_mut() = uri;
        }
    }
    request.extensions_mut().insert(ClientUri(asked));
    Ok(())
}
