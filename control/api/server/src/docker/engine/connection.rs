//! The client for the Docker Engine's socket. Each request uses a new connection, which streams in both directions and
//! supports upgrades.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, Response, StatusCode, Uri};
use hyper::body::Body as _;
use hyper::client::conn::http1;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use mesh_api::API_VERSION;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::copy_bidirectional;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::error::ApiError;
use crate::http::response::until_closed;
use crate::http::version::{split_version, version_number};

/// Timeout for a ping, an inspect request or the start of an event stream.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for listing containers.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a successful ping is cached.
const PING_CACHE_TIME: Duration = Duration::from_secs(10);
/// Timeout for a ping after the previous ping has failed.
const PING_RETRY_TIMEOUT: Duration = Duration::from_millis(250);
/// Delay before retrying a request that the engine did not complete.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum size of a buffered response, in bytes.
const RESPONSE_MAX: usize = 64 << 20;

/// Part of Docker's error message for an ID prefix that matches several containers.
const AMBIGUOUS_ID_MESSAGE: &str = "IDs found with provided prefix";

/// The response header with the newest API version that the server supports.
const API_VERSION_HEADER: &str = "api-version";
/// The response header with the version of the engine's image builder.
const BUILDER_VERSION_HEADER: &str = "builder-version";

/// The request URI as the client sent it, including the API version prefix.
#[derive(Debug, Clone)]
pub struct ClientUri(pub Uri);

/// A client for the Docker Engine that runs this node's tasks. Clones share the cached ping result.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: PathBuf,
    last_ping: Arc<Mutex<Option<Ping>>>,
}

/// The result of a ping to the engine.
#[derive(Debug, Clone)]
struct Ping {
    at: Instant,
    /// The error message, if the ping failed.
    error: Option<String>,
    /// The response headers of the last successful ping, which describe the engine's capabilities.
    headers: HeaderMap,
}

impl Engine {
    /// Creates a client for the engine at `socket`, without connecting to it.
    pub fn at(socket: PathBuf) -> Self {
        Self {
            socket,
            last_ping: Arc::default(),
        }
    }

    /// Forwards a request to the Docker Engine and returns its response. If the response is an HTTP upgrade, bytes are
    /// then relayed in both directions. A streaming response ends when this server shuts down. Fails with 503 if the
    /// engine does not respond.
    pub async fn proxy(
        &self,
        mut request: Request,
        closing: &watch::Receiver<bool>,
    ) -> Result<Response<Body>, ApiError> {
        let ping = self.ping().await;
        if let Some(message) = ping.error {
            return Err(ApiError::Cluster { message, retry: true });
        }
        let upgrade = request.extensions_mut().remove::<OnUpgrade>();
        if let Some(ClientUri(requested)) = request.extensions_mut().remove()
            && ping.supports_version(requested.path())
        {
            *request.uri_mut() = requested;
        }
        let mut response = self.send(request).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let engines = hyper::upgrade::on(&mut response);
            tokio::spawn(async move {
                let Some(upgrade) = upgrade else { return };
                match tokio::try_join!(upgrade, engines) {
                    Ok((client, engine)) => relay(client, engine).await,
                    Err(error) => {
                        tracing::debug!(%error, "failed to upgrade a connection to the Docker Engine");
                    }
                }
            });
            return Ok(response);
        }
        if response.body().size_hint().exact().is_some() {
            return Ok(response);
        }
        let (parts, body) = response.into_parts();
        let chunks = futures_util::StreamExt::map(body.into_data_stream(), |chunk| {
            chunk.map_err(std::io::Error::other)
        });
        Ok(Response::from_parts(parts, until_closed(closing, chunks)))
    }

    /// Pings the Docker Engine, unless a recent successful result is cached. After a failed ping, later pings use a
    /// short timeout, so that a hung engine does not delay every request for the full timeout.
    async fn ping(&self) -> Ping {
        let last = self.last_ping.lock().clone();
        let limit = match &last {
            Some(ping) if ping.error.is_some() => PING_RETRY_TIMEOUT,
            Some(ping) if ping.at.elapsed() < PING_CACHE_TIME => return ping.clone(),
            _ => REQUEST_TIMEOUT,
        };
        let (error, headers) = match self.get_buffered("/_ping", limit).await {
            Ok(response) => (None, response.headers().clone()),
            Err(error) => (Some(error.to_string()), last.map_or_default(|ping| ping.headers)),
        };
        let ping = Ping {
            at: Instant::now(),
            error,
            headers,
        };
        *self.last_ping.lock() = Some(ping.clone());
        ping
    }

    /// Copies the Docker Engine's `Builder-Version` header into a `/_ping` response. Also copies its `API-Version`
    /// header if that version is older than meshd's. Clients select their image builder and API version from these
    /// headers.
    pub async fn add_version_headers(&self, mut response: Response<Body>) -> Response<Body> {
        let ping = self.ping().await;
        if let Some(builder) = ping.headers.get(BUILDER_VERSION_HEADER) {
            response
                .headers_mut()
                .insert(BUILDER_VERSION_HEADER, builder.clone());
        }
        let version = ping
            .version()
            .filter(|it| version_number(it) < version_number(API_VERSION));
        if let Some(version) = version.and_then(|version| version.parse().ok()) {
            response.headers_mut().insert(API_VERSION_HEADER, version);
        }
        response
    }

    /// Lists the engine's containers with the given query string. Returns `None` if the engine does not respond.
    pub async fn containers(&self, query: &str) -> Option<Response<Bytes>> {
        self.get_if_alive(&format!("/containers/json?{query}"), LIST_TIMEOUT)
            .await
    }

    /// Opens the engine's event stream, which has one JSON line per event. Returns `None` if the engine does not
    /// respond or rejects the query.
    pub async fn events(&self, query: &str) -> Option<Body> {
        if self.ping().await.error.is_some() {
            return None;
        }
        let request = Request::get(format!("/events?{query}")).header("host", "docker");
        let response = timeout(REQUEST_TIMEOUT, self.send(request.body(Body::empty()).ok()?))
            .await
            .ok()?
            .ok()?;
        (response.status() == StatusCode::OK).then(|| response.into_body())
    }

    /// Fetches the JSON document at `path`. Returns `None` if the engine does not respond with status 200.
    pub async fn inspect(&self, path: &str) -> Option<Value> {
        let response = self
            .get_if_alive(path, REQUEST_TIMEOUT)
            .await
            .filter(|response| response.status() == StatusCode::OK)?;
        serde_json::from_slice(response.body()).ok()
    }

    /// Inspects a container by name, ID or unique ID prefix. If the prefix is ambiguous, fails with the names of the
    /// matching containers.
    pub async fn container(&self, name: &str) -> Result<Option<Value>, Vec<String>> {
        let Some(response) = self
            .get_if_alive(&format!("/containers/{name}/json"), REQUEST_TIMEOUT)
            .await
        else {
            return Ok(None);
        };
        if response.status() == StatusCode::OK {
            return Ok(serde_json::from_slice(response.body()).ok());
        }
        if !String::from_utf8_lossy(response.body()).contains(AMBIGUOUS_ID_MESSAGE) {
            return Ok(None);
        }
        let all = self
            .inspect("/containers/json?all=true")
            .await
            .unwrap_or_default();
        let has_prefix = |found: &&Value| found["Id"].as_str().is_some_and(|id| id.starts_with(name));
        let matching = all.as_array().into_iter().flatten().filter(has_prefix);
        Err(matching.map(|found| container_name(&found["Names"][0])).collect())
    }

    /// Sends a `GET` request if the engine responds to pings. Returns `None` on any failure.
    async fn get_if_alive(&self, path: &str, limit: Duration) -> Option<Response<Bytes>> {
        if self.ping().await.error.is_some() {
            return None;
        }
        self.get_buffered(path, limit).await.ok()
    }

    /// Sends a `GET` request and buffers the response. Fails if that takes longer than `limit`.
    async fn get_buffered(&self, path: &str, limit: Duration) -> Result<Response<Bytes>, ApiError> {
        let request = Request::get(path).header("host", "docker").body(Body::empty());
        let request = request.map_err(|error| ApiError::field("the path", error.to_string()))?;
        let requested = async {
            let (parts, body) = self.send(request).await?.into_parts();
            let body = to_bytes(body, RESPONSE_MAX)
                .await
                .map_err(|error| self.not_responding(&error.to_string()))?;
            Ok(Response::from_parts(parts, body))
        };
        let response = timeout(limit, requested).await;
        response.unwrap_or_else(|_| Err(self.not_responding(&format!("timed out after {limit:?}"))))
    }

    /// Waits until a container has been removed, retrying across engine restarts.
    pub async fn wait_removed(&self, container: &str) {
        let path = format!("/containers/{container}/wait?condition=removed");
        while let Ok(request) = Request::post(&path).header("host", "docker").body(Body::empty()) {
            let is_removed = match self.send(request).await {
                Ok(response) if response.status() == StatusCode::OK => {
                    to_bytes(response.into_body(), RESPONSE_MAX).await.is_ok()
                }
                response => response.is_ok_and(|response| response.status() == StatusCode::NOT_FOUND),
            };
            if is_removed {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn send(&self, request: Request) -> Result<Response<Body>, ApiError> {
        let not_responding = |error: &dyn std::error::Error| self.not_responding(&error.to_string());
        let stream = UnixStream::connect(&self.socket)
            .await
            .map_err(|error| not_responding(&error))?;
        let handshake_result = http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = handshake_result.map_err(|error| not_responding(&error))?;
        // Drive the connection in the background. Its result can be ignored, because a connection error also fails the
        // request below or its response body.
        tokio::spawn(connection.with_upgrades());
        let response = sender
            .send_request(request)
            .await
            .map_err(|error| not_responding(&error))?;
        Ok(response.map(Body::new))
    }

    fn not_responding(&self, reason: &str) -> ApiError {
        let message = format!(
            "the Docker Engine at {} is not responding: {reason}",
            self.socket.display()
        );
        ApiError::Cluster { message, retry: true }
    }
}

impl Ping {
    fn version(&self) -> Option<&str> {
        self.headers.get(API_VERSION_HEADER)?.to_str().ok()
    }

    /// Returns whether the Docker Engine supports the API version at the start of `path`, such as `/v1.47`. If the
    /// version is not supported, the caller removes it from the path. The engine then uses its newest API version.
    fn supports_version(&self, path: &str) -> bool {
        let Some((requested, _)) = split_version(path) else {
            return false;
        };
        self.version()
            .is_none_or(|newest| version_number(requested) <= version_number(newest))
    }
}

/// Returns a container name without the leading slash that the engine adds.
pub fn container_name(name: &Value) -> String {
    name.as_str()
        .unwrap_or_default()
        .trim_start_matches('/')
        .to_owned()
}

/// Copies bytes in both directions with backpressure. Each direction can be closed independently.
async fn relay(client: Upgraded, engine: Upgraded) {
    // Ignore errors, because either side can disconnect at any time.
    let _ = copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(engine)).await;
}
