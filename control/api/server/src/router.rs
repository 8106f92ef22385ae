//! Looks up each request in the route table and sends it to the node that serves it.

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};

use crate::access::{RedactionLimit, authorize};
use crate::body::{LargeBodies, discard_body, read_body};
use crate::containers::remote;
use crate::engine::{ClientUri, pass_to_engine};
use crate::error::ApiError;
use crate::extract::RawPath;
use crate::route::{Route, ServedBy};
use crate::standalone::handlers as standalone;
use crate::streams::{Streams, limit_streams};
use crate::version::{check_version, split_version};
use crate::{Api, audit, forward, routes, system};

/// Returns a router for the requests of API clients. Each request must carry a
/// [`Credential`](crate::access::Credential). Each router has its own limits on streams and large bodies.
///
/// The middleware layer that is added last runs first.
pub fn for_clients(api: Api) -> Router {
    Router::new()
        .fallback(dispatch)
        .layer(from_fn_with_state(LargeBodies::default(), read_body))
        .layer(from_fn_with_state(api.clone(), pass_to_engine))
        .layer(from_fn_with_state(Streams::default(), limit_streams))
        .layer(from_fn_with_state((api.clone(), RedactionLimit::default()), authorize))
        .layer(from_fn(find_route))
        .layer(from_fn(strip_version))
        .layer(map_response(system::add_headers))
        .with_state(api)
}

/// Returns the router with which the leader serves API requests that other managers have forwarded.
pub fn for_managers(api: Api) -> Router {
    Router::new()
        .fallback(dispatch_forwarded)
        .layer(from_fn_with_state(LargeBodies::default(), read_body))
        .layer(from_fn(audit::with_caller))
        .layer(from_fn(find_route))
        .with_state(api)
}

async fn dispatch(
    State(api): State<Api>,
    Extension(route): Extension<&'static Route>,
    request: Request,
) -> Result<Response, ApiError> {
    api.backend.wait_for_promotion().await;
    match route.served_by {
        ServedBy::ThisNode | ServedBy::Engine => Ok((route.handler)(request, api).await),
        ServedBy::Leader => forward::to_leader(api, route, request).await,
        ServedBy::TaskNode(operation) => {
            let name = RawPath::decode(request.extensions())?;
            match standalone::find(&api, &name).await? {
                Some(container) => Ok(standalone::serve(api, route, container, request).await),
                None => remote::route_to_task_node(api, operation, &route.handler, request).await,
            }
        }
    }
}

async fn dispatch_forwarded(
    State(api): State<Api>,
    Extension(route): Extension<&'static Route>,
    request: Request,
) -> Result<Response, ApiError> {
    match route.served_by {
        ServedBy::TaskNode(operation) => {
            remote::handle_on_leader(api, operation, &route.handler, request).await
        }
        _ => Ok((route.handler)(request, api).await),
    }
}

/// Stores the request's [`Route`] and [`RawPath`] in its extensions, where the inner layers and the handler read them.
async fn find_route(mut request: Request, next: Next) -> Response {
    let (route, parameter) = routes::find(request.method(), request.uri().path());
    let parameter = RawPath(parameter.to_owned());
    request.extensions_mut().insert(route);
    request.extensions_mut().insert(parameter);
    next.run(request).await
}

/// Removes `/v1.NN` from the path and rejects unsupported versions. [`ClientUri`] keeps the original URI.
async fn strip_version(mut request: Request, next: Next) -> Response {
    let asked = request.uri().clone();
    if let Some((version, path)) = split_version(asked.path()) {
        if let Err(message) = check_version(version) {
            discard_body(request.into_body()).await;
            return ApiError::ApiVersion(message).into_response();
        }
        let query = asked.query().map(|query| format!("?{query}")).unwrap_or_default();
        if let Ok(uri) = format!("{path}{query}").parse() {
            *request.uri_mut() = uri;
        }
    }
    request.extensions_mut().insert(ClientUri(asked));
    next.run(request).await
}
