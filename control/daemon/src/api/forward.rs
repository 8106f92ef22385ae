//! Requests that only the manager that leads can answer: passed on to it by the others, and answered there for
//! them.
//!
//! A manager that does not lead passes on what concerns the cluster and answers itself what concerns the node.
//! The leader answers it under [`API_PREFIX`] on its endpoint for nodes, to managers alone.

use std::convert::Infallible;
use std::sync::{Arc, PoisonError, RwLock};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::{Router, http};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_agent::session::RequestServer;
use mesh_api::decode::decode;
use mesh_api::engine::service::ServiceSpec;
use mesh_manager::forward::{API_PREFIX, ForwardError, Forwarded, LeaderClient, TrafficClass};
use mesh_manager::node_clients::{CONNECTION_WINDOW, REQUESTS_MAX, STREAM_WINDOW};
use tower::ServiceExt;

use super::Api;
use super::body::BODY_MAX;
use super::containers::remote::is_about_container;
use super::error::ApiError;
use super::paths::is_under;

/// Paths under which the cluster answers. Events are not among them: every manager tells them from its own store,
/// so that they go on when the leader changes;
const CLUSTERS: [&str; 9] = [
    "/services",
    "/tasks",
    "/nodes",
    "/networks",
    "/secrets",
    "/configs",
    "/swarm",
    "/distribution",
    "/mesh/v1",
];

/// but for these, which are about a node and its dataplane.
const OWN: [&str; 9] = [
    "/swarm/init",
    "/swarm/join",
    "/swarm/leave",
    "/swarm/unlock",
    "/mesh/v1/vips",
    "/mesh/v1/flows",
    "/mesh/v1/checkup",
    "/mesh/v1/counters",
    "/mesh/v1/dns",
];

/// Whether a path (without a version in front) is for the manager that leads.
fn is_clusters(path: &str) -> bool {
    let under = |prefix: &&str| is_under(path, prefix);
    CLUSTERS.iter().any(under) && !OWN.iter().any(under)
}

/// Whether a manager hands a request to the one that leads. It shows a network itself, with the containers of its own node.
fn is_for_leader(method: &Method, path: &str) -> bool {
    is_clusters(path) && !(method == Method::GET && path.starts_with("/networks/"))
}

/// Whether a request that may have been done can be asked again: names are taken once, and versions change. A service that is
/// given no name gets another one each time, and would be there twice.
fn is_done_once(path: &str, body: &[u8]) -> bool {
    path != "/services/create" || decode::<ServiceSpec>(body).is_ok_and(|spec| !spec.name.is_empty())
}

/// The layer before the API of this node's socket.
pub async fn pass_on(State(api): State<Api>, mut request: Request, next: Next) -> Response {
    let leader_client = api.backend.leader_client();
    let leader_client = leader_client.filter(|_| is_for_leader(request.method(), request.uri().path()));
    let Some(leader_client) = leader_client else { return next.run(request).await };
    let safe = matches!(*request.method(), Method::GET | Method::HEAD);
    let Some(target) = prefixed(request.uri()) else { return next.run(request).await };
    let asked = std::mem::replace(request.uri_mut(), target);
    let (first, second) = match twice(request, asked.path()).await {
        Ok(both) => both,
        Err(error) => return error.into_response(),
    };
    let answer = pass_once(&leader_client, first, asked.clone(), next.clone()).await;
    let second = match (answer, second) {
        (Err(ForwardError::Broken), Some(second)) => second,
        (answer, _) => return answer.unwrap_or_else(|error| refused(&error, safe).into_response()),
    };
    // The next leader may know of the change already: then it refuses it, and what the client asked for may be done.
    match pass_once(&leader_client, second, asked, next).await {
        Ok(answer) if safe || answer.status().is_success() || answer.status() == StatusCode::BAD_REQUEST => {
            answer
        }
        Ok(_) => refused(&ForwardError::Broken, safe).into_response(),
        Err(error) => refused(&error, safe).into_response(),
    }
}

/// The request for `path`, whose body was read whole, two times if it can be asked again.
async fn twice(request: Request, path: &str) -> Result<(Request, Option<Request>), ApiError> {
    let (parts, body) = request.into_parts();
    let body = axum::body::to_bytes(body, BODY_MAX)
        .await
        .map_err(|error| ApiError::BrokenBody { reason: error.to_string() })?;
    let again = is_done_once(path, &body);
    let again = again.then(|| Request::from_parts(parts.clone(), Body::from(body.clone())));
    Ok((Request::from_parts(parts, Body::from(body)), again))
}

/// Has a request answered by the manager that leads, or by `next` when this one does, where it has the target `asked`.
async fn pass_once(
    leader_client: &LeaderClient,
    request: Request,
    asked: Uri,
    next: Next,
) -> Result<Response, ForwardError> {
    match leader_client.pass(TrafficClass::Users, without_connection(request), None).await? {
        Forwarded::Local(mut request) => {
            *request.uri_mut() = asked;
            Ok(next.run(request).await)
        }
        Forwarded::Answered(mut response) => {
            if let Some(denied) = denial(&response) {
                // The connection may be from before this node's certificate said that it is a manager.
                leader_client.disconnect(TrafficClass::Users).await;
                return Ok(denied.into_response());
            }
            *response.version_mut() = http::Version::HTTP_11;
            Ok(response)
        }
    }
}

/// The request without what concerns the client's connection alone; the other one has its own.
pub fn without_connection(mut request: Request) -> Request {
    for name in [header::HOST, header::CONNECTION, header::TRANSFER_ENCODING, header::UPGRADE, header::EXPECT]
    {
        request.headers_mut().remove(name);
    }
    request
}

/// The target of a request as the leader's endpoint for managers has it.
pub fn prefixed(uri: &Uri) -> Option<Uri> {
    let target = uri.path_and_query().map_or("/", http::uri::PathAndQuery::as_str);
    format!("{API_PREFIX}{target}").parse().ok()
}

/// What the client is told of a request that the leader did not answer; a `safe` one can be asked again.
pub fn refused(error: &ForwardError, safe: bool) -> ApiError {
    let message = match error {
        ForwardError::Broken if safe => {
            "the manager that leads went away before it answered: try again".to_owned()
        }
        other => other.to_string(),
    };
    ApiError::Cluster { message, retry: true }
}

/// The leader's gate refuses this manager in gRPC's manner, which is status 200 in HTTP's: nothing was done.
fn denial(response: &Response) -> Option<ApiError> {
    let status = tonic::Status::from_header_map(response.headers())?;
    let message = format!("the manager that leads does not serve this one ({}): try again", status.message());
    Some(ApiError::Cluster { message, retry: true })
}

/// What is answered to managers.
#[derive(Clone)]
pub struct RemoteRouters {
    /// For the cluster, by the leader.
    pub cluster: Router,
    /// For this node, by itself.
    pub node: Router,
}

/// The API as managers ask it: on a manager's endpoint, and on the call that each node holds with the leader. It is
/// there before the API is: until that is put in, requests are asked to come again. Clones share it.
#[derive(Clone, Default)]
pub struct RemoteApi {
    routers: Arc<RwLock<Option<RemoteRouters>>>,
}

impl RemoteApi {
    /// Serves these from now on; `None`: nothing any more.
    pub fn set(&self, routers: Option<RemoteRouters>) {
        *self.routers.write().unwrap_or_else(PoisonError::into_inner) = routers;
    }

    fn routers(&self) -> Option<RemoteRouters> {
        self.routers.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// What answers managers for this node.
    pub fn request_server(&self) -> RequestServer {
        let api = self.clone();
        Arc::new(move |connection| {
            let api = api.clone();
            let answer = service_fn(move |request: hyper::Request<Incoming>| {
                let router = api.routers().map(|routers| routers.node);
                async move {
                    Ok::<_, Infallible>(match router {
                        Some(router) => router.oneshot(request.map(Body::new)).await.into_response(),
                        None => ApiError::Cluster {
                            message: "this node comes up: try again".to_owned(),
                            retry: true,
                        }
                        .into_response(),
                    })
                }
            });
            let serving = http2::Builder::new(TokioExecutor::new())
                .max_concurrent_streams(REQUESTS_MAX)
                .initial_stream_window_size(STREAM_WINDOW)
                .initial_connection_window_size(CONNECTION_WINDOW)
                .serve_connection(TokioIo::new(connection), answer);
            Box::pin(async move {
                if let Err(error) = serving.await {
                    tracing::debug!(%error, "the managers' connection to this node has ended");
                }
            })
        })
    }

    /// What is under [`API_PREFIX`]. `leader_client` tells whether this manager leads.
    pub fn routes(&self, leader_client: LeaderClient) -> Router {
        let api = self.clone();
        let serve = move |request: Request| {
            let (api, leader_client) = (api.clone(), leader_client.clone());
            async move { api.answer(&leader_client, request).await }
        };
        Router::new().nest_service(
            API_PREFIX,
            tower::service_fn(move |request| {
                let answer = serve(request);
                async move { Ok::<_, Infallible>(answer.await) }
            }),
        )
    }

    async fn answer(&self, leader_client: &LeaderClient, request: Request<Body>) -> Response {
        let (method, path) = (request.method().to_string(), request.uri().path().to_owned());
        if !is_clusters(&path) && !is_about_container(&path) {
            return ApiError::NoEndpoint { method, path }.into_response();
        }
        // It has just won, or the manager that passed this on is behind the times.
        if !leader_client.leads_here().await {
            return refused(&ForwardError::NoLeader, false).into_response();
        }
        match self.routers() {
            Some(routers) => routers.cluster.oneshot(request).await.into_response(),
            None => refused(&ForwardError::NoLeader, false).into_response(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::body::Bytes;
    use axum::routing::get;
    use mesh_core::id::NodeId;
    use mesh_manager::node_clients::{NodeClients, NodeRequestError};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_answers_however_many_logs_are_followed_there() {
        let endless = async || {
            let never = futures_util::stream::pending::<Result<Bytes, Infallible>>();
            Response::new(Body::from_stream(never))
        };
        let silent = async || std::future::pending::<StatusCode>().await;
        let node = Router::new()
            .route("/log", get(endless))
            .route("/silent", get(silent))
            .route("/json", get(async || StatusCode::OK));
        let (api, clients, id) = (RemoteApi::default(), NodeClients::default(), NodeId::from_bits(1));
        api.set(Some(RemoteRouters { cluster: Router::new(), node }));
        let (ours, theirs) = tokio::io::duplex(64 << 10);
        tokio::spawn(api.request_server()(theirs));
        tokio::spawn(clients.clone().serve(id, ours));
        let ask = async |path| clients.send(id, Request::get(path).body(Body::empty()).unwrap()).await;
        while ask("/json").await.is_err() {
            tokio::task::yield_now().await;
        }
        let mut followed = Vec::new();
        for _ in 1..REQUESTS_MAX {
            followed.push(ask("/log").await.unwrap());
        }
        assert_eq!(ask("/json").await.unwrap().status(), StatusCode::OK);
        let unanswered = tokio::time::timeout(Duration::from_mins(1), ask("/silent")).await;
        assert!(matches!(unanswered.unwrap(), Err(NodeRequestError::Silent { .. })));
        followed.push(ask("/log").await.unwrap());
        assert!(matches!(ask("/json").await, Err(NodeRequestError::Busy { .. })));
        followed.pop();
        assert_eq!(ask("/json").await.unwrap().status(), StatusCode::OK);
    }

    #[test]
    fn what_concerns_the_cluster_is_for_the_leader_and_what_concerns_the_node_is_not() {
        for path in [
            "/services",
            "/services/create",
            "/services/web/update",
            "/tasks/x",
            "/nodes/n/update",
            "/networks",
            "/secrets/create",
            "/configs",
            "/swarm",
            "/swarm/update",
            "/swarm/unlockkey",
            "/mesh/v1/digest",
            "/mesh/v1/convergence",
            "/mesh/v1/watch",
        ] {
            assert!(is_clusters(path), "{path}");
        }
        for path in [
            "/_ping",
            "/version",
            "/info",
            "/events",
            "/swarm/init",
            "/swarm/join",
            "/swarm/leave",
            "/swarm/unlock",
            "/mesh/v1/vips",
            "/mesh/v1/flows",
            "/mesh/v1/counters",
            "/servicesx",
            "/containers/json",
            "/",
        ] {
            assert!(!is_clusters(path), "{path}");
        }
    }

    #[test]
    fn a_network_is_shown_by_the_manager_that_was_asked() {
        assert!(!is_for_leader(&Method::GET, "/networks/app"));
        for (method, path) in [
            (Method::GET, "/networks"),
            (Method::DELETE, "/networks/app"),
            (Method::POST, "/networks/create"),
        ] {
            assert!(is_for_leader(&method, path), "{method} {path}");
        }
    }

    #[test]
    fn a_service_without_a_name_is_not_asked_for_twice() {
        for (path, body, once) in [
            ("/services/create", r#"{"Name":"web"}"#, true),
            ("/services/create", r#"{"name":"web"}"#, true),
            ("/services/create", r#"{"Name":""}"#, false),
            ("/services/create", "{}", false),
            ("/services/web/update", "{}", true),
            ("/networks/create", r#"{"Name":"app"}"#, true),
        ] {
            assert_eq!(is_done_once(path, body.as_bytes()), once, "{path} {body}");
        }
    }

    #[test]
    fn a_target_keeps_its_query() {
        let uri: Uri = "/tasks?filters=%7B%7D".parse().unwrap();
        assert_eq!(prefixed(&uri).unwrap().to_string(), "/mesh.api/tasks?filters=%7B%7D");
    }

    #[test]
    fn a_refusal_at_the_leaders_gate_is_no_success() {
        let refused = tonic::Status::permission_denied("node x is a manager no longer").into_http::<Body>();
        assert_eq!(refused.status(), 200, "gRPC's manner");
        let error = denial(&refused).unwrap();
        assert_eq!(error.status(), 503);
        assert!(error.to_string().contains("node x is a manager no longer"), "{error}");
        assert!(denial(&Response::new(Body::empty())).is_none());
    }

    #[test]
    fn only_a_change_may_have_been_made() {
        assert!(refused(&ForwardError::Broken, false).to_string().contains("not known whether"));
        assert!(refused(&ForwardError::Broken, true).to_string().contains("try again"));
        assert_eq!(refused(&ForwardError::NoLeader, false).status(), 503);
    }
}
