//! The HTTP client for the daemon.

mod connections;
pub mod upload;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use mesh_api::decode::{decode, decode_up_to};
use mesh_api::engine::ErrorResponse;
use mesh_api::engine::frames::{Decoder, FrameKind};
use mesh_api::engine::image::Progress;
use mesh_login::Login;
use serde::de::DeserializeOwned;

use self::connections::{Connection, Connections, RequestBody};
use self::upload::Source;
use crate::endpoint::Endpoint;
use crate::error::CliError;

const JSON: (&str, &str) = ("content-type", "application/json");

/// Maximum duration of a request that is made through [`HttpClient::with_timeout`]. This includes every non-streaming
/// GET request.
const TIMEOUT: Duration = Duration::from_mins(2);

/// An HTTP/1.1 client for the daemon.
#[derive(Debug, Clone)]
pub struct HttpClient {
    endpoint: Endpoint,
    connections: Connections,
    has_seen_stale_view: Arc<AtomicBool>,
}

impl HttpClient {
    /// Creates a client without connecting.
    pub fn new(endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            connections: Connections::default(),
            has_seen_stale_view: Arc::default(),
        }
    }

    /// Returns whether a successful response has come from a manager that cannot store changes.
    pub fn has_seen_stale_view(&self) -> bool {
        self.has_seen_stale_view.load(Ordering::Relaxed)
    }

    /// Returns a client with the same connections, whose [`Self::has_seen_stale_view`] covers only its own responses.
    pub fn with_own_view(&self) -> Self {
        Self {
            has_seen_stale_view: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns the daemon's address in the format of `--host`.
    pub fn host(&self) -> &str {
        self.endpoint.host()
    }

    /// Awaits `request`, and fails if it takes longer than [`TIMEOUT`].
    pub async fn with_timeout<T>(
        &self,
        request: impl Future<Output = Result<T, CliError>>,
    ) -> Result<T, CliError> {
        tokio::time::timeout(TIMEOUT, request).await.unwrap_or_else(|_| {
            let reason = format!("no response within {} s", TIMEOUT.as_secs());
            Err(CliError::ConnectionLost {
                host: self.host().to_owned(),
                reason,
            })
        })
    }

    /// Sends a GET request and decodes the JSON response.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        let bytes = self.with_timeout(self.send(Method::GET, path)).await?;
        self.decode(&bytes)
    }

    /// Sends a POST request with a JSON body and decodes the JSON response.
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl serde::Serialize,
    ) -> Result<T, CliError> {
        self.post_with_login(path, body, None).await
    }

    /// Sends a POST request with a JSON body and optional registry credentials, and decodes the JSON response.
    pub async fn post_with_login<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl serde::Serialize,
        login: Option<&Login>,
    ) -> Result<T, CliError> {
        let body = serde_json::to_vec(body).map_err(|error| self.invalid_response(&error))?;
        let response = self.send_with_login(path, body.into(), login).await?;
        self.decode_or_empty(&self.collect(response).await?)
    }

    /// Sends a POST request with a JSON body and returns the binary response. Fails if the response is truncated.
    pub async fn post_for_bytes(&self, path: &str, body: &impl serde::Serialize) -> Result<Bytes, CliError> {
        let body = serde_json::to_vec(body).map_err(|error| self.invalid_response(&error))?;
        self.collect(self.send_with_login(path, body.into(), None).await?)
            .await
    }

    /// Sends a POST request with an empty body and optional registry credentials, and returns the response as a stream
    /// of JSON lines.
    pub async fn post_for_lines(&self, path: &str, login: Option<&Login>) -> Result<JsonLines, CliError> {
        let response = self.send_with_login(path, Bytes::new(), login).await?;
        Ok(self.lines(response))
    }

    /// Sends a POST request with a JSON body, and returns the response as a stream of JSON lines.
    pub async fn post_json_for_lines(
        &self,
        path: &str,
        body: &impl serde::Serialize,
    ) -> Result<JsonLines, CliError> {
        let body = serde_json::to_vec(body).map_err(|error| self.invalid_response(&error))?;
        Ok(self.lines(self.send_with_login(path, body.into(), None).await?))
    }

    async fn send_with_login(
        &self,
        path: &str,
        body: Bytes,
        login: Option<&Login>,
    ) -> Result<Response<Incoming>, CliError> {
        let login = login.map(Login::to_header);
        let login = login.as_ref().map(|login| (mesh_login::HEADER, login.as_str()));
        let headers: Vec<_> = [JSON].into_iter().chain(login).collect();
        self.check_status(
            self.request_with(Method::POST, path, Full::new(body), &headers)
                .await?,
        )
        .await
    }

    /// Sends a GET request and returns the response as a stream of Docker's multiplexed stdout and stderr frames.
    pub async fn frames(&self, path: &str) -> Result<Frames, CliError> {
        let response = self.request(Method::GET, path).await?;
        Ok(Frames {
            http: self.clone(),
            body: response.into_body(),
            decoder: Decoder::default(),
        })
    }

    /// Sends a POST request with a JSON body and upgrades the connection to a raw stream, as `exec` requires. Fails
    /// unless the daemon responds with 101.
    pub async fn upgrade(&self, path: &str, body: &impl serde::Serialize) -> Result<Upgraded, CliError> {
        let body = serde_json::to_vec(body).map_err(|error| self.invalid_response(&error))?;
        self.upgrade_with(path, body.into()).await
    }

    /// Sends a POST request without a body and upgrades the connection to a raw stream, as attaching to a container
    /// requires.
    pub async fn attach(&self, path: &str) -> Result<Upgraded, CliError> {
        self.upgrade_with(path, Bytes::new()).await
    }

    async fn upgrade_with(&self, path: &str, body: Bytes) -> Result<Upgraded, CliError> {
        let headers = [JSON, ("connection", "Upgrade"), ("upgrade", "tcp")];
        let response = self
            .request_with(Method::POST, path, Full::new(body), &headers)
            .await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(self.error_response(response).await);
        }
        hyper::upgrade::on(response)
            .await
            .map_err(|error| self.connection_lost(&error))
    }

    /// Sends a GET request and returns the response as a stream of JSON lines.
    pub async fn json_lines(&self, path: &str) -> Result<JsonLines, CliError> {
        let response = self.request(Method::GET, path).await?;
        Ok(self.lines(response))
    }

    /// Sends a HEAD request and returns the value of `header`, or an empty string if the response lacks it.
    pub async fn head(&self, path: &str, header: &str) -> Result<String, CliError> {
        let response = self.request(Method::HEAD, path).await?;
        let value = response
            .headers()
            .get(header)
            .and_then(|value| value.to_str().ok());
        Ok(value.unwrap_or_default().to_owned())
    }

    /// Streams `archive`, which is a tar archive or a cluster backup, as the request body and decodes the JSON
    /// response.
    pub async fn upload<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        archive: Source,
    ) -> Result<T, CliError> {
        self.decode_or_empty(
            &self
                .collect(self.send_archive(method, path, archive).await?)
                .await?,
        )
    }

    /// Posts an archive of images or of a root file system, and returns the progress messages of the response. Fails if
    /// a message reports an error, which a Docker Engine does with the status 200.
    pub async fn upload_image(&self, path: &str, archive: Source) -> Result<Vec<Progress>, CliError> {
        let mut lines = self.lines(self.send_archive(Method::POST, path, archive).await?);
        let mut steps = Vec::new();
        while let Some(step) = lines.next::<Progress>().await? {
            if !step.error.is_empty() {
                return Err(CliError::Daemon {
                    status: 500,
                    code: None,
                    message: step.error,
                });
            }
            steps.push(step);
        }
        Ok(steps)
    }

    fn lines(&self, response: Response<Incoming>) -> JsonLines {
        JsonLines {
            http: self.clone(),
            body: response.into_body(),
            buffer: Vec::new(),
        }
    }

    async fn send_archive(
        &self,
        method: Method,
        path: &str,
        archive: Source,
    ) -> Result<Response<Incoming>, CliError> {
        let (body, mut failure) = archive.into_body();
        let response = self
            .request_with(method, path, body, &[("content-type", "application/x-tar")])
            .await;
        // If reading the archive failed, report that error instead of the request error that it caused.
        if let Ok(error) = failure.try_recv() {
            return Err(error);
        }
        self.check_status(response?).await
    }

    /// Sends a GET request and passes each chunk of the response body to `write` as it arrives.
    pub async fn download(
        &self,
        path: &str,
        mut write: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), CliError> {
        let response = self.request(Method::GET, path).await?;
        let mut body = response.into_body();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| self.connection_lost(&error))?;
            if let Ok(data) = frame.into_data() {
                write(&data)?;
            }
        }
        Ok(())
    }

    /// Sends a DELETE request and decodes the JSON response. There is no time limit, because deleting a large image
    /// can take minutes.
    pub async fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        self.decode_or_empty(&self.send(Method::DELETE, path).await?)
    }

    async fn send(&self, method: Method, path: &str) -> Result<Bytes, CliError> {
        self.collect(self.request(method, path).await?).await
    }

    /// Sends a request without a body. Fails unless the response has a success status.
    async fn request(&self, method: Method, path: &str) -> Result<Response<Incoming>, CliError> {
        self.check_status(
            self.request_with(method, path, Full::new(Bytes::new()), &[JSON])
                .await?,
        )
        .await
    }

    async fn check_status(&self, response: Response<Incoming>) -> Result<Response<Incoming>, CliError> {
        if response.status().is_success() {
            let is_stale = response.headers().contains_key(mesh_api::STALE_VIEW_HEADER);
            self.has_seen_stale_view.fetch_or(is_stale, Ordering::Relaxed);
            Ok(response)
        } else {
            Err(self.error_response(response).await)
        }
    }

    async fn request_with<B>(
        &self,
        method: Method,
        path: &str,
        body: B,
        headers: &[(&str, &str)],
    ) -> Result<Response<Incoming>, CliError>
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let without_query = path.split_once('?').map_or(path, |(it, _)| it);
        if without_query.split('/').skip(1).any(str::is_empty) {
            return Err(CliError::Usage("a name must not be empty".to_owned()));
        }
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "meshd");
        let request = headers
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, *value))
            .body(body.map_err(Into::into).boxed_unsync())
            .map_err(|error| self.connection_lost(&error))?;
        let mut connection = match self.connections.take().await {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let response = connection
            .send_request(request)
            .await
            .map_err(|error| self.connection_lost(&error))?;
        if self.endpoint.is_remote() {
            self.connections.put(connection);
        }
        Ok(response)
    }

    async fn connect(&self) -> Result<Connection, CliError> {
        let stream = TokioIo::new(self.endpoint.connect().await?);
        let handshake = hyper::client::conn::http1::handshake(stream).await;
        let (mut connection, driver) = handshake.map_err(|error| self.connection_lost(&error))?;
        // Drive the connection in a background task. Its result can be ignored, because a connection error also fails
        // the request.
        tokio::spawn(driver.with_upgrades());
        if self.endpoint.is_remote() {
            self.ping(&mut connection).await?;
        }
        Ok(connection)
    }

    /// Sends `GET /_ping` to verify a new connection before its first real request. Without this check, a failed SSH
    /// login or a rejected certificate would be reported as a connection that was lost during the request.
    async fn ping(&self, connection: &mut Connection) -> Result<(), CliError> {
        let unreachable = |error: hyper::Error| {
            let cause =
                std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
            CliError::Unreachable {
                host: self.host().to_owned(),
                reason: io::Error::other(cause),
            }
        };
        let ping = Request::get("/_ping")
            .header("host", "meshd")
            .body(RequestBody::default());
        let response = connection
            .send_request(ping.map_err(|error| self.connection_lost(&error))?)
            .await;
        self.collect(self.check_status(response.map_err(unreachable)?).await?)
            .await?;
        connection.ready().await.map_err(unreachable)
    }

    async fn collect(&self, response: Response<Incoming>) -> Result<Bytes, CliError> {
        Ok(response
            .into_body()
            .collect()
            .await
            .map_err(|error| self.connection_lost(&error))?
            .to_bytes())
    }

    async fn error_response(&self, response: Response<Incoming>) -> CliError {
        let status = response.status().as_u16();
        match self.collect(response).await {
            Ok(bytes) => {
                let ErrorResponse { message, code } = decode(&bytes).unwrap_or_default();
                let message = if message.is_empty() {
                    format!("HTTP status {status}")
                } else {
                    message
                };
                CliError::Daemon {
                    status,
                    code,
                    message,
                }
            }
            Err(error) => error,
        }
    }

    /// Decodes a JSON response by Go's rules, because meshd forwards responses of a Docker Engine, which writes `null`
    /// for empty lists and maps. The limit on the values of a request does not apply, because lists can be long.
    fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, CliError> {
        decode_up_to(bytes, usize::MAX).map_err(|error| self.invalid_response(&error))
    }

    /// Decodes a JSON response, treating an empty body as an empty object.
    fn decode_or_empty<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, CliError> {
        self.decode(if bytes.is_empty() { b"{}" } else { bytes })
    }

    fn connection_lost(&self, error: &dyn std::error::Error) -> CliError {
        CliError::ConnectionLost {
            host: self.host().to_owned(),
            reason: error.to_string(),
        }
    }

    /// Wraps a decoding error in [`CliError::InvalidResponse`].
    pub fn invalid_response(&self, error: &dyn std::error::Error) -> CliError {
        CliError::InvalidResponse {
            host: self.host().to_owned(),
            reason: error.to_string(),
        }
    }
}

/// A response body in Docker's multiplexed stream format.
pub struct Frames {
    http: HttpClient,
    body: Incoming,
    decoder: Decoder,
}

impl Frames {
    /// Returns the kind and payload of the next frame, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<(FrameKind, Vec<u8>)>, CliError> {
        loop {
            let frame = self
                .decoder
                .next_frame()
                .map_err(|error| self.http.invalid_response(&error))?;
            if frame.is_some() {
                return Ok(frame);
            }
            match self.body.frame().await {
                Some(Ok(piece)) => {
                    if let Some(piece) = piece.data_ref() {
                        self.decoder.push(piece);
                    }
                }
                Some(Err(error)) => return Err(self.http.connection_lost(&error)),
                None => return Ok(None),
            }
        }
    }
}

/// A response body of newline-delimited JSON.
pub struct JsonLines {
    http: HttpClient,
    body: Incoming,
    /// Received bytes that have not been decoded yet.
    buffer: Vec<u8>,
}

impl JsonLines {
    /// Decodes the next line. Returns `None` at the end of the stream.
    pub async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>, CliError> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return self.http.decode(&line).map(Some);
            }
            match self.body.frame().await {
                Some(Ok(frame)) => self.buffer.extend(frame.into_data().unwrap_or_default()),
                Some(Err(error)) => return Err(self.http.connection_lost(&error)),
                None if self.buffer.is_empty() => return Ok(None),
                // The last message may lack its newline.
                None => self.buffer.push(b'\n'),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::VALUES_MAX;
    use mesh_api::engine::volume::Volume;

    use super::*;

    #[test]
    fn long_response_with_null_fields_is_decoded() {
        let http = HttpClient::new(Endpoint::new("unix:///nonexistent.sock", None).unwrap());
        let text = format!(
            "[{}]",
            vec![r#"{"Name":"data","Labels":null}"#; VALUES_MAX].join(",")
        );
        let volumes: Vec<Volume> = http.decode(text.as_bytes()).unwrap();
        assert_eq!(volumes.len(), VALUES_MAX);
    }
}
