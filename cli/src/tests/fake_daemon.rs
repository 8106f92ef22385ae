//! A daemon that returns prepared responses and records the requests that it gets.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use clap::Parser;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tempfile::TempDir;
use tokio::net::UnixListener;

use super::SharedBuffer;
use crate::cli::{self, Cli};
use crate::error::CliError;
use crate::output::Output;

/// Status and body of the responses to each `METHOD PATH` (without its query), in order. The last one is
/// repeated.
type Responses = BTreeMap<String, VecDeque<(u16, String)>>;

/// A fake daemon on a socket of its own.
pub struct FakeDaemon {
    dir: TempDir,
    responses: Arc<Mutex<Responses>>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl FakeDaemon {
    /// Starts a daemon with these responses: `METHOD PATH`, status, body.
    pub fn new(responses: &[(&str, u16, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("sock")).unwrap();
        let fake = Self { dir, responses: Arc::default(), requests: Arc::default() };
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

    /// Adds a response after those that there are.
    pub fn add(&self, key: &str, status: u16, body: &str) {
        let mut responses = self.responses.lock().unwrap();
        responses.entry(key.to_owned()).or_default().push_back((status, body.to_owned()));
    }

    /// Has one response take the place of those that there are.
    pub fn set(&self, key: &str, status: u16, body: &str) {
        self.responses.lock().unwrap().remove(key);
        self.add(key, status, body);
    }

    /// The socket as `--host` takes it.
    pub fn host(&self) -> String {
        format!("unix://{}", self.dir.path().join("sock").display())
    }

    /// Runs `meshctl` with these arguments against the daemon. Returns what it writes to standard output and
    /// standard error, with its error at the end.
    pub async fn meshctl(&self, arguments: &[&str]) -> String {
        let host = self.host();
        let line = ["meshctl", "-H", &host].into_iter().chain(arguments.iter().copied());
        let cli = match Cli::try_parse_from(line) {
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

    /// Runs docker's CLI with these arguments against the daemon. Returns `None` if it is not installed.
    pub async fn docker(&self, arguments: &[impl AsRef<std::ffi::OsStr>]) -> Option<std::process::Output> {
        let mut command = tokio::process::Command::new("docker");
        command.args(arguments).env("DOCKER_HOST", self.host()).env("DOCKER_API_VERSION", "1.50");
        match command.env("DOCKER_CONFIG", self.dir.path()).output().await {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            ran => Some(ran.unwrap()),
        }
    }

    /// Removes the socket.
    pub fn remove_socket(&self) {
        std::fs::remove_file(self.dir.path().join("sock")).unwrap();
    }

    /// The requests other than GET since the last call, as `METHOD PATH BODY`.
    pub fn changes(&self) -> Vec<String> {
        let mut requests = std::mem::take(&mut *self.requests.lock().unwrap());
        requests.retain(|line| !line.starts_with("GET "));
        requests
    }
}

async fn respond(
    request: Request<Incoming>,
    responses: Arc<Mutex<Responses>>,
    requests: Arc<Mutex<Vec<String>>>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let target = request.uri().path_and_query().map_or("", |target| target.as_str()).to_owned();
    let target = unversioned(&target).to_owned();
    let method = request.method().to_string();
    let body = request.into_body().collect().await.unwrap().to_bytes();
    requests.lock().unwrap().push(format!("{method} {target} {}", String::from_utf8_lossy(&body)));
    let key = format!("{method} {}", target.split('?').next().unwrap_or_default());
    let (status, text) = next(&mut responses.lock().unwrap(), &key);
    Ok(Response::builder().status(status).body(Full::new(text.into())).unwrap())
}

fn next(responses: &mut Responses, key: &str) -> (u16, String) {
    match responses.get_mut(key) {
        Some(list) if list.len() > 1 => list.pop_front().unwrap(),
        Some(list) => list[0].clone(),
        None => (404, format!(r#"{{"message":"the test has no response to {key}"}}"#)),
    }
}

/// Returns the target without its version (`/v1.NN`).
fn unversioned(target: &str) -> &str {
    match target.strip_prefix("/v").and_then(|rest| rest.split_once('/')) {
        Some((version, _)) if version.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') => {
            &target[version.len() + 2..]
        }
        _ => target,
    }
}
