//! Sends a request to one of a service's tasks, and repeats it on another task if that is safe.

mod balance;
mod caller;
pub(crate) mod headers;
mod pool;
mod tls;
mod upload;

use std::error::Error as _;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use hyper::Response;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use mesh_route::BackendProtocol;
use tokio::net::TcpStream;

pub use self::balance::{Backend, Role};
pub(crate) use self::balance::{Balancer, Method};
pub(crate) use self::caller::Caller;
pub(crate) use self::pool::{Lease, Task};
pub(crate) use self::upload::{Upload, UploadError};
use crate::lock;

/// Maximum number of tasks that are tried for one request.
const ATTEMPTS_MAX: usize = 3;
/// Maximum size of a message's headers, and of each buffer of a connection or stream, in bytes.
pub(crate) const BUFFER_MAX: u32 = 64 << 10;
/// The HTTP/2 flow control window of each stream, in bytes. It allows 20 MB/s at a round-trip time of 25 ms.
pub(crate) const STREAM_WINDOW: u32 = 512 << 10;
/// Maximum number of concurrent streams on an HTTP/2 connection (RFC 9113, section 6.5.2).
pub(crate) const STREAMS_MAX: u32 = 128;

/// The reason why a request got no response from a task.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the service has no healthy task")]
    NoTask,
    #[error("cannot connect to the task: {0}")]
    Connect(#[from] io::Error),
    #[error("the task has become unreachable")]
    Gone,
    #[error("the task did not send a valid response: {0}")]
    Exchange(#[from] hyper::Error),
    #[error(transparent)]
    Upload(#[from] UploadError),
}

impl Error {
    /// Returns whether the task has provably not processed the request (RFC 9113, section 8.7).
    pub fn is_unprocessed(&self) -> bool {
        let is_refusal = |error: &h2::Error| {
            let reason = if error.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
            error.is_remote() && error.reason() == Some(reason)
        };
        match self {
            Self::NoTask | Self::Connect(_) => true,
            Self::Exchange(error) => error.source().and_then(|it| it.downcast_ref()).is_some_and(is_refusal),
            Self::Gone | Self::Upload(_) => false,
        }
    }
}

/// The destination of a request within a service.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub caller: &'a Caller,
    pub port: u16,
    pub protocol: BackendProtocol,
    pub client: IpAddr,
    /// The [`Task::id`] of the task to use, unless that task is draining.
    pub sticky: Option<u64>,
    /// Whether an HTTP/1 connection closes after any request with a body. A task that ignores a body would read it as a
    /// further request, to which no access rule was applied.
    pub isolates_body: bool,
}

impl<'a> Target<'a> {
    pub fn new(caller: &'a Caller, client: IpAddr, port: u16) -> Self {
        Self { caller, port, protocol: BackendProtocol::Http, client, sticky: None, isolates_body: false }
    }
}

/// An event of a request's first attempt.
pub(crate) enum Attempt<'a> {
    Started(&'a Arc<Task>),
    Failed(&'a Error),
    /// The attempt has failed in a way that the client can provoke from any task.
    Provoked,
}

/// Sends a request whose hop-by-hop headers have been [removed](headers::prepare_request). The caller must keep the lease
/// until it has read the response's body. Fails with the error of the last attempt.
pub(crate) async fn send(
    balancer: &Balancer,
    target: Target<'_>,
    head: &Parts,
    upload: &Upload,
    mut observe: impl FnMut(Attempt<'_>),
) -> Result<(Response<Incoming>, Lease), Error> {
    let (mut task, mut tried) = (balancer.choose(target, &[]).ok_or(Error::NoTask)?, Vec::new());
    observe(Attempt::Started(&task));
    let assumes_grpc = target.protocol != BackendProtocol::H2c && headers::is_grpc(head);
    loop {
        let error = match task.exchange(target, head, upload).await {
            Ok(response) => {
                if assumes_grpc {
                    lock(&balancer.grpc_ports).insert(target.port);
                }
                return Ok(response);
            }
            Err(error) => upload.error().map_or(error, Error::Upload),
        };
        if tried.is_empty() {
            let is_provoked = matches!(error, Error::Upload(_))
                || (assumes_grpc && !lock(&balancer.grpc_ports).contains(&target.port));
            observe(if is_provoked { Attempt::Provoked } else { Attempt::Failed(&error) });
        }
        tried.push(task.id);
        let is_safe = error.is_unprocessed() || head.method.is_idempotent();
        if !is_safe || tried.len() == ATTEMPTS_MAX || !upload.rewind() {
            return Err(error);
        }
        // The only task gets a second attempt, because it may just have closed a pooled connection.
        let again = (tried.len() == 1 && matches!(error, Error::Exchange(_))).then_some(task);
        task = balancer.choose(target, &tried).or(again).ok_or(error)?;
    }
}

/// Opens a TCP connection to one of the tasks. Returns `None` if no attempt succeeds.
pub(crate) async fn connect(balancer: &Balancer, target: Target<'_>) -> Option<(TcpStream, Arc<Task>)> {
    let mut tried = Vec::new();
    while tried.len() < ATTEMPTS_MAX {
        let task = balancer.choose(target, &tried)?;
        if let Ok(stream) = task.connect(target.port).await {
            return Some((stream, task));
        }
        tried.push(task.id);
    }
    None
}

/// Reduces an address to 32 bits. An IPv6 address counts as its /64 prefix, because hosts rotate the rest (RFC 8981).
pub(crate) fn fold(address: IpAddr) -> u32 {
    match address {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => {
            address.segments()[..4].iter().fold(0, |hash, it| mesh_abi::balancing::mix(hash ^ u32::from(*it)))
        }
    }
}
