//! The connections to one task.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::Response;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::header::UPGRADE;
use hyper::http::request::Parts;
use hyper::rt::Executor as _;
use hyper_util::rt::TokioIo;
use mesh_route::BackendProtocol;
use ring::digest::{SHA256, digest};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::upload::{Upload, UploadBody};
use super::{BUFFER_MAX, Backend, Caller, Error, Role, STREAM_WINDOW, STREAMS_MAX, Target, headers, tls};
use crate::lock;

/// Maximum time for the TCP handshake, and for the TLS handshake. It allows for two lost SYN segments.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(3500);
/// Time for which a connection is reused. A request that meets the server's own idle timeout cannot safely be repeated,
/// and those timeouts start at one second.
const IDLE_TIMEOUT: Duration = Duration::from_millis(750);
/// Time for which the connections to a removed task stay open, in case its node was only briefly unreachable.
const REMOVAL_GRACE: Duration = Duration::from_secs(5);
/// Time that an unused connection gets to send its last frames.
const CLOSE_GRACE: Duration = Duration::from_millis(10);

/// A task and its pooled connections.
pub(crate) struct Task {
    /// A hash of the name, which is the same on all nodes.
    pub id: u64,
    pub name: Arc<str>,
    pub version: u64,
    address: IpAddr,
    /// `None` once the task has been removed.
    role: watch::Sender<Option<Role>>,
    in_flight: AtomicUsize,
    /// The reusable connections, each with the time of its last use.
    pool: Mutex<HashMap<Key, Vec<(Sender, Instant)>>>,
}

/// The properties that requests must have in common to share a connection.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    port: u16,
    /// The caller of an HTTP/2 connection. A caller could make the server close a connection that others are using.
    http2: Option<u64>,
    tls: Option<ServerName<'static>>,
}

/// A handle to a connection, which closes when its last handle is dropped.
struct Sender {
    protocol: Protocol,
    shared: Arc<Shared>,
}

enum Protocol {
    Http1(http1::SendRequest<UploadBody>),
    Http2(http2::SendRequest<UploadBody>),
}

/// The state to which the pool and each request on the connection hold one reference.
struct Shared {
    /// Maximum number of concurrent requests.
    limit: AtomicUsize,
    _closes: DropGuard,
}

impl Sender {
    fn is_ready(&self) -> bool {
        Arc::strong_count(&self.shared) <= self.shared.limit.load(Relaxed)
            && match &self.protocol {
                Protocol::Http1(sender) => sender.is_ready(),
                Protocol::Http2(sender) => sender.is_ready(),
            }
    }
}

/// A request in flight. Dropping the lease returns its connection to the pool.
pub(crate) struct Lease {
    pub task: Arc<Task>,
    /// Whether the connection was opened for this request.
    pub is_fresh: bool,
    sender: Option<Sender>,
    /// The pool entry of an HTTP/1 connection that can be reused.
    reuse: Option<(Key, Instant)>,
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.task.in_flight.fetch_sub(1, Relaxed);
        if let Some((sender, (key, used))) = self.sender.take().zip(self.reuse.take()) {
            self.task.put(key, sender, used);
        }
    }
}

impl Task {
    pub(super) fn new(backend: &Backend) -> Self {
        let hash = digest(&SHA256, backend.task.as_bytes());
        Self {
            id: hash.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes),
            name: backend.task.as_str().into(),
            version: backend.version,
            address: backend.address,
            role: watch::Sender::new(Some(backend.role)),
            in_flight: AtomicUsize::new(0),
            pool: Mutex::default(),
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.load(Relaxed)
    }

    pub(super) fn set_role(&self, role: Option<Role>) {
        self.role.send_if_modified(|old| std::mem::replace(old, role) != role);
        if !self.is_serving() {
            lock(&self.pool).clear();
        }
    }

    fn is_serving(&self) -> bool {
        self.role.borrow().is_some_and(|role| role != Role::Draining)
    }

    pub(super) fn close_idle_connections(&self) {
        lock(&self.pool).retain(|_, connections| {
            connections.retain(|(_, used)| used.elapsed() < IDLE_TIMEOUT);
            !connections.is_empty()
        });
    }

    async fn removed(&self) {
        drop(self.role.subscribe().wait_for(Option::is_none).await);
    }

    /// Runs `work`, and cancels it once the task has been absent for [`REMOVAL_GRACE`].
    pub async fn while_present(self: Arc<Self>, work: impl Future) {
        let absent = async {
            self.removed().await;
            while timeout(REMOVAL_GRACE, self.role.subscribe().wait_for(Option::is_some)).await.is_ok() {
                self.removed().await;
            }
        };
        tokio::select! {
            biased;
            _ = work => {}
            () = absent => {}
        }
    }

    /// Sends one request. The task's removal ends the wait at once if another task could take over the request.
    pub(super) async fn exchange(
        self: &Arc<Self>,
        target: Target<'_>,
        head: &Parts,
        upload: &Upload,
    ) -> Result<(Response<Incoming>, Lease), Error> {
        let is_http2 = (target.protocol == BackendProtocol::H2c || headers::is_grpc(head))
            && !head.headers.contains_key(UPGRADE);
        let key = Key {
            port: target.port,
            http2: is_http2.then_some(target.caller.id),
            tls: (target.protocol == BackendProtocol::Https)
                .then(|| tls::server_name(head).unwrap_or(self.address.into())),
        };
        self.in_flight.fetch_add(1, Relaxed);
        let mut lease = Lease { task: Arc::clone(self), is_fresh: false, sender: None, reuse: None };
        loop {
            let mut sender = if let Some(pooled) = self.take(&key) {
                pooled
            } else {
                lease.is_fresh = true;
                Box::pin(self.open(&key, target.caller)).await?
            };
            if let Protocol::Http2(http2) = &sender.protocol {
                let copy =
                    Sender { protocol: Protocol::Http2(http2.clone()), shared: Arc::clone(&sender.shared) };
                self.put(key.clone(), copy, Instant::now());
            }
            let is_reusable = !is_http2 && !headers::taints_connection(head, upload, target.isolates_body);
            let response = async {
                match &mut sender.protocol {
                    Protocol::Http1(sender) => {
                        sender.try_send_request(headers::http1(head, upload.body(), is_reusable)).await
                    }
                    Protocol::Http2(sender) => {
                        sender.try_send_request(headers::http2(head, upload.body(), key.tls.is_some())).await
                    }
                }
            };
            let response = tokio::select! {
                biased;
                response = response => response,
                () = self.removed(), if head.method.is_idempotent() => return Err(Error::Gone),
            };
            match response {
                Ok(response) => {
                    // The server's idle timer can start now, although a slow client reads the body much later.
                    lease.reuse = (is_reusable && upload.is_complete()).then(|| (key, Instant::now()));
                    lease.sender = Some(sender);
                    return Ok((response, lease));
                }
                Err(error) if error.message().is_none() => return Err(error.into_error().into()),
                Err(unsent) if lease.is_fresh => return Err(io::Error::other(unsent.into_error()).into()),
                Err(_unsent) => {}
            }
        }
    }

    fn take(&self, key: &Key) -> Option<Sender> {
        let mut pool = lock(&self.pool);
        let connections = pool.get_mut(key)?;
        let index = connections
            .iter()
            .rposition(|(sender, used)| sender.is_ready() && used.elapsed() < IDLE_TIMEOUT)?;
        Some(connections.remove(index).0)
    }

    fn put(&self, key: Key, sender: Sender, used: Instant) {
        let mut pool = lock(&self.pool);
        if self.is_serving() {
            pool.entry(key).or_default().push((sender, used));
        }
    }

    pub(super) async fn connect(&self, port: u16) -> io::Result<TcpStream> {
        let stream = tokio::select! {
            stream = timeout(CONNECT_TIMEOUT, TcpStream::connect((self.address, port))) => stream??,
            () = self.removed() => return Err(ErrorKind::HostUnreachable.into()),
        };
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    async fn open(self: &Arc<Self>, key: &Key, caller: &Caller) -> io::Result<Sender> {
        let (stream, is_http2) = (self.connect(key.port).await?, key.http2.is_some());
        let sender = if let Some(name) = &key.tls {
            let stream = timeout(CONNECT_TIMEOUT, tls::connect(stream, name.clone(), is_http2)).await??;
            self.handshake(Box::new(stream), is_http2, caller).await
        } else {
            self.handshake(stream, is_http2, caller).await
        };
        sender.map_err(io::Error::other)
    }

    async fn handshake(
        self: &Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        is_http2: bool,
        caller: &Caller,
    ) -> hyper::Result<Sender> {
        let executor = Executor { task: Arc::clone(self), unused: CancellationToken::new() };
        let shared = Arc::new(Shared { limit: 1.into(), _closes: executor.unused.clone().drop_guard() });
        if !is_http2 {
            let mut builder = http1::Builder::new();
            let (sender, connection) = builder
                .title_case_headers(true)
                .max_buf_size(BUFFER_MAX as usize)
                .handshake(TokioIo::new(stream))
                .await?;
            executor.execute(connection.with_upgrades());
            return Ok(Sender { protocol: Protocol::Http1(sender), shared });
        }
        let (sender, mut connection) = http2::Builder::new(executor.clone())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(STREAM_WINDOW * STREAMS_MAX)
            .max_send_buf_size(BUFFER_MAX as usize)
            .max_header_list_size(BUFFER_MAX)
            .handshake(TokioIo::new(caller.meter(stream)))
            .await?;
        let weak = Arc::downgrade(&shared);
        executor.execute(std::future::poll_fn(move |context| {
            if let Some(shared) = weak.upgrade() {
                shared.limit.store(connection.current_max_send_streams().min(STREAMS_MAX as usize), Relaxed);
            }
            Pin::new(&mut connection).poll(context)
        }));
        Ok(Sender { protocol: Protocol::Http2(sender), shared })
    }
}

/// An executor that ends the work of an unused connection. hyper would wait forever for a task that has stopped reading.
#[derive(Clone)]
struct Executor {
    task: Arc<Task>,
    unused: CancellationToken,
}

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, work: F) {
        let (Self { task, unused }, mut work) = (self.clone(), Box::pin(work));
        tokio::spawn(task.while_present(async move {
            if unused.run_until_cancelled(&mut work).await.is_none() {
                drop(timeout(CLOSE_GRACE, work).await);
            }
        }));
    }
}
