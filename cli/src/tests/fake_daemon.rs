//! A fake daemon that returns canned responses and records the requests it receives.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::UnixListener;

use super::SharedBuffer;
use crate::cli::{self, Cli};
use crate::error::CliError;
use crate::output::Output;

/// A queue of responses (status and body) for each `METHOD PATH`, where the path has no query string. The last response
/// in a queue is repeated.
type Responses = BTreeMap<String, VecDeque<(u16, String)>>;

/// A fake daemon that listens on a socket in a temporary directory.
pub struct FakeDaemon {
    dir: TempDir,
    responses: Arc<Mutex<Responses>>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl FakeDaemon {
    /// Starts a fake daemon that serves canned responses. Each tuple holds the request to match (`METHOD PATH`), the
    /// HTTP status and the response body.
    pub fn new(responses: &[(&str, u16, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("sock")).unwrap();
        let fake = Self {
            dir,
            responses: Arc::default(),
            requests: Arc::default(),
        };
        for (key, status, body) in responses {
            fake.add(key, *status, body);
        }
        let (responses, requests) = (fake.responses.clone(), fake.requests.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (responses, requests) = (responses.clone(), requests.clone());
                let service =
                    service_fn(move |request| respond(request, responses.clone(), requests.clone()));
                let connection = hyper::server::conn::http1::Builder::new();
                tokio::spawn(connection.serve_connection(TokioIo::new(stream), service));
            }
        });
        fake
    }

    /// Appends a response to the queue for `key` (`METHOD PATH`).
    pub fn add(&self, key: &str, status: u16, body: &str) {
        let mut responses = self.responses.lock();
        responses
            .entry(key.to_owned())
            .or_default()
            .push_back((status, body.to_owned()));
    }

    /// Replaces all queued responses for `key` (`METHOD PATH`) with this response.
    pub fn set(&self, key: &str, status: u16, body: &str) {
        self.responses.lock().remove(key);
        self.add(key, status, body);
    }

    /// Returns the socket address in the `unix:///PATH` format of `--host`.
    pub fn host(&self) -> String {
        format!("unix://{}", self.dir.path().join("sock").display())
    }

    /// Runs `meshctl` in-process against this daemon. Returns the combined standard output and standard error, followed
    /// by the error message if the command fails.
    pub async fn meshctl(&self, arguments: &[&str]) -> String {
        let host = self.host();
        let line = ["meshctl", "-H", &host]
            .into_iter()
            .chain(arguments.iter().copied());
        let cli = match crate::bool_flags::parse::<Cli>(line) {
            Ok(cli) => cli,
            Err(error) => return error.to_string(),
        };
        let buffer = SharedBuffer::default();
        let mut output = Output::to(buffer.clone(), buffer.clone());
        match cli::run_async(cli, &mut output).await {
            Ok(()) | Err(CliError::AlreadyReported) => {}
            Err(error) => output.note(&error.to_string()),
        }
        buffer.text()
    }

    /// Runs Docker's CLI against this daemon. Panics if Docker is not installed.
    pub async fn docker(&self, arguments: &[impl AsRef<std::ffi::OsStr>]) -> std::process::Output {
        let mut command = tokio::process::Command::new("docker");
        command
            .args(arguments)
            .env("DOCKER_HOST", self.host())
            .env("DOCKER_API_VERSION", "1.50");
        let ran = command.env("DOCKER_CONFIG", self.dir.path()).output().await;
        ran.expect("this test needs the Docker CLI; `.ci/setup check` installs it")
    }

    /// Deletes the socket file, so that further connection attempts fail.
    pub fn remove_socket(&self) {
        std::fs::remove_file(self.dir.path().join("sock")).unwrap();
    }

    /// Returns the requests received since the last call, each as `METHOD PATH BODY`. Omits GET requests and stack dry
    /// runs.
    pub fn changes(&self) -> Vec<String> {
        let mut requests = std::mem::take(&mut *self.requests.lock());
        requests
            .retain(|line| !line.starts_with("GET ") && !line.starts_with("POST /mesh/v1/stacks/shop/plan "));
        requests
    }
}

async fn respond(
    request: Request<Incoming>,
    responses: Arc<Mutex<Responses>>,
    requests: Arc<Mutex<Vec<String>>>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let target = request
        .uri()
        .path_and_query()
        .map_or("", |target| target.as_str())
        .to_owned();
    let target = unversioned(&target).to_owned();
    let method = request.method().to_string();
    let body = request.into_body().collect().await.unwrap().to_bytes();
    requests
        .lock()
        .push(format!("{method} {target} {}", String::from_utf8_lossy(&body)));
    let key = format!("{method} {}", target.split('?').next().unwrap_or_default());
    let (status, text) = next(&mut responses.lock(), &key);
    Ok(Response::builder()
        .status(status)
        .body(Full::new(text.into()))
        .unwrap())
}

fn next(responses: &mut Responses, key: &str) -> (u16, String) {
    match responses.get_mut(key) {
        Some(list) if list.len() > 1 => list.pop_front().unwrap(),
        Some(list) => list[0].clone(),
        None => (
            404,
            format!(r#"{{"message":"the test has no response to {key}"}}"#),
        ),
    }
}

/// Strips the API version prefix (`/v1.NN`) from a request target.
fn unversioned(target: &str) -> &str {
    match target.strip_prefix("/v").and_then(|rest| rest.split_once('/')) {
        Some((version, _)) if version.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') => {
            &target[version.len() + 2..]
        }
        _ => target,
    }
}
