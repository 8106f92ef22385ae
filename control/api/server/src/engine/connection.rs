//! The engine's socket: a connection for each request, which streams both ways, and goes on when the request turns it into
//! something else.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, Response, StatusCode, Uri};
use hyper::body::Body as _;
use hyper::client::conn::http1;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use mesh_api::API_VERSION;
use serde_json::Value;
use tokio::io::copy_bidirectional;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::answer::until_closed;
use crate::error::ApiError;
use crate::version::{split_version, version_number};

/// How long the engine may take to say what it knows of a container,
const ANSWER: Duration = Duration::from_secs(5);
/// and of all.
const LIST: Duration = Duration::from_secs(10);
/// How long it is taken for what it said of itself.
const KNOWN: Duration = Duration::from_secs(10);
/// How long one that was silent may take to say that it is back.
const BACK: Duration = Duration::from_millis(250);
/// Pause before an engine that was away is asked again.
const RETRY: Duration = Duration::from_secs(1);
/// Largest answer that is looked at, in bytes.
const ANSWER_MAX: usize = 64 << 20;

/// What Docker says of the beginning of an id that several containers have.
const AMBIGUOUS: &str = "IDs found with provided prefix";

/// The newest version of the API that a server speaks.
const VERSION: &str = "api-version";
/// How it builds images.
const BUILDER: &str = "builder-version";

/// The target of a request as its client wrote it, with the version of the API that it speaks.
#[derive(Debug, Clone)]
pub struct AskedUri(pub Uri);

/// The Docker Engine that runs the tasks of this node; clones are the same.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: PathBuf,
    last_ping: Arc<Mutex<Option<Ping>>>,
}

/// What came of a ping.
#[derive(Debug, Clone)]
struct Ping {
    at: Instant,
    /// Why no answer came, if none did.
    error: Option<String>,
    /// What the engine can, by the last answer that there was.
    headers: HeaderMap,
}

impl Engine {
    /// The engine that listens there.
    pub fn at(socket: PathBuf) -> Self {
        Self { socket, last_ping: Arc::default() }
    }

    /// Has the engine answer, whatever the connection turns into. An answer without an end of its own ends with this
    /// server.
    pub async fn pass(
        &self,
        mut request: Request,
        closing: &watch::Receiver<bool>,
    ) -> Result<Response<Body>, ApiError> {
        let ping = self.ping().await;
        if let Some(message) = ping.error {
            return Err(ApiError::Cluster { message, retry: true });
        }
        let upgrade = request.extensions_mut().remove::<OnUpgrade>();
        if let Some(AskedUri(asked)) = request.extensions_mut().remove()
            && ping.speaks(asked.path())
        {
            *request.uri_mut() = asked;
        }
        let mut answer = self.send(request).await?;
        if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
            let engines = hyper::upgrade::on(&mut answer);
            tokio::spawn(async move {
                let Some(upgrade) = upgrade else { return };
                match tokio::try_join!(upgrade, engines) {
                    Ok((client, engine)) => join(client, engine).await,
                    Err(error) => tracing::debug!(%error, "a connection to the engine was not taken up"),
                }
            });
            return Ok(answer);
        }
        if answer.body().size_hint().exact().is_some() {
            return Ok(answer);
        }
        let (parts, body) = answer.into_parts();
        let pieces = futures_util::StreamExt::map(body.into_data_stream(), |piece| {
            piece.map_err(std::io::Error::other)
        });
        Ok(Response::from_parts(parts, until_closed(closing, pieces)))
    }

    /// Whether the engine answers, and what it can. One that hangs holds up the first request that asks, and hardly a later one.
    async fn ping(&self) -> Ping {
        let known = || self.last_ping.lock().unwrap_or_else(PoisonError::into_inner);
        let last = known().clone();
        let limit = match &last {
            Some(ping) if ping.error.is_some() => BACK,
            Some(ping) if ping.at.elapsed() < KNOWN => return ping.clone(),
            _ => ANSWER,
        };
        let (error, headers) = match self.ask("/_ping", limit).await {
            Ok(answer) => (None, answer.headers().clone()),
            Err(error) => (Some(error.to_string()), last.map(|ping| ping.headers).unwrap_or_default()),
        };
        let ping = Ping { at: Instant::now(), error, headers };
        *known() = Some(ping.clone());
        ping
    }

    /// Tells clients with this answer to a ping what the engine can: they speak its version then, and its way to build.
    pub async fn mark(&self, mut answer: Response<Body>) -> Response<Body> {
        let ping = self.ping().await;
        if let Some(builder) = ping.headers.get(BUILDER) {
            answer.headers_mut().insert(BUILDER, builder.clone());
        }
        let version = ping.version().filter(|it| version_number(it) < version_number(API_VERSION));
        if let Some(version) = version.and_then(|version| version.parse().ok()) {
            answer.headers_mut().insert(VERSION, version);
        }
        answer
    }

    /// The engine's containers, as its users ask for them; `None`: it does not answer.
    pub async fn containers(&self, query: &str) -> Option<Response<Bytes>> {
        self.look(&format!("/containers/json?{query}"), LIST).await
    }

    /// What happens in the engine, a line for each event; `None`: it does not answer, or does not know what it was asked.
    pub async fn events(&self, query: &str) -> Option<Body> {
        if self.ping().await.error.is_some() {
            return None;
        }
        let request = Request::get(format!("/events?{query}")).header("host", "docker");
        let answer = timeout(ANSWER, self.send(request.body(Body::empty()).ok()?)).await.ok()?.ok()?;
        (answer.status() == StatusCode::OK).then(|| answer.into_body())
    }

    /// What the engine says at a path; `None` when it knows nothing there, or does not answer.
    pub async fn inspect(&self, path: &str) -> Option<Value> {
        let answer = self.look(path, ANSWER).await.filter(|answer| answer.status() == StatusCode::OK)?;
        serde_json::from_slice(answer.body()).ok()
    }

    /// The container of a name or id, or of the only id that begins so. An error has the names of several that begin so.
    pub async fn container(&self, name: &str) -> Result<Option<Value>, Vec<String>> {
        let Some(answer) = self.look(&format!("/containers/{name}/json"), ANSWER).await else {
            return Ok(None);
        };
        if answer.status() == StatusCode::OK {
            return Ok(serde_json::from_slice(answer.body()).ok());
        }
        if !String::from_utf8_lossy(answer.body()).contains(AMBIGUOUS) {
            return Ok(None);
        }
        let all = self.inspect("/containers/json?all=true").await.unwrap_or_default();
        let begins = |found: &&Value| found["Id"].as_str().is_some_and(|id| id.starts_with(name));
        let begin = all.as_array().into_iter().flatten().filter(begins);
        Err(begin.map(|found| container_name(&found["Names"][0])).collect())
    }

    /// Asks an engine that answers at all.
    async fn look(&self, path: &str, limit: Duration) -> Option<Response<Bytes>> {
        if self.ping().await.error.is_some() {
            return None;
        }
        self.ask(path, limit).await.ok()
    }

    /// The whole answer at a path, if it comes within `limit`.
    async fn ask(&self, path: &str, limit: Duration) -> Result<Response<Bytes>, ApiError> {
        let request = Request::get(path).header("host", "docker").body(Body::empty());
        let request = request.map_err(|error| ApiError::field("the path", error.to_string()))?;
        let asked = async {
            let (parts, body) = self.send(request).await?.into_parts();
            let body = to_bytes(body, ANSWER_MAX).await.map_err(|error| self.silent(&error.to_string()))?;
            Ok(Response::from_parts(parts, body))
        };
        let answer = timeout(limit, asked).await;
        answer.unwrap_or_else(|_| Err(self.silent(&format!("it takes longer than {limit:?}"))))
    }

    /// Waits until there is no such container any more, however often the engine restarts meanwhile.
    pub async fn wait_removed(&self, container: &str) {
        let path = format!("/containers/{container}/wait?condition=removed");
        while let Ok(request) = Request::post(&path).header("host", "docker").body(Body::empty()) {
            let is_removed = match self.send(request).await {
                Ok(answer) if answer.status() == StatusCode::OK => {
                    to_bytes(answer.into_body(), ANSWER_MAX).await.is_ok()
                }
                answer => answer.is_ok_and(|answer| answer.status() == StatusCode::NOT_FOUND),
            };
            if is_removed {
                return;
            }
            sleep(RETRY).await;
        }
    }

    async fn send(&self, request: Request) -> Result<Response<Body>, ApiError> {
        let silent = |error: &dyn std::error::Error| self.silent(&error.to_string());
        let stream = UnixStream::connect(&self.socket).await.map_err(|error| silent(&error))?;
        let shaken = http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = shaken.map_err(|error| silent(&error))?;
        // When it ends early, so does the answer.
        tokio::spawn(connection.with_upgrades());
        let answer = sender.send_request(request).await.map_err(|error| silent(&error))?;
        Ok(answer.map(Body::new))
    }

    fn silent(&self, reason: &str) -> ApiError {
        let message = format!("the Docker Engine at {} does not answer: {reason}", self.socket.display());
        ApiError::Cluster { message, retry: true }
    }
}

impl Ping {
    fn version(&self) -> Option<&str> {
        self.headers.get(VERSION)?.to_str().ok()
    }

    /// Whether the engine knows the version in this path. Without one it speaks its newest, which is nearest to one that it
    /// does not know yet.
    fn speaks(&self, path: &str) -> bool {
        let Some((asked, _)) = split_version(path) else { return false };
        self.version().is_none_or(|newest| version_number(asked) <= version_number(newest))
    }
}

/// The name of a container, which the engine begins with a slash.
pub fn container_name(name: &Value) -> String {
    name.as_str().unwrap_or_default().trim_start_matches('/').to_owned()
}

/// Carries bytes both ways, as fast as the slower side takes them; each side may end before the other.
async fn join(client: Upgraded, engine: Upgraded) {
    // Either may be gone at any time.
    let _ = copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(engine)).await;
}
