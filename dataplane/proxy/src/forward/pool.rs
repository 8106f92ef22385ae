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
use hyper_util::rt::TokioIo;
use mesh_route::BackendProtocol;
use ring::digest::{SHA256, digest};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::upload::{Upload, UploadBody};
use super::{BUFFER_MAX, Backend, Error, Role, STREAM_WINDOW, STREAMS_MAX, Target, headers, tls};
use crate::lock;

/// Maximum time for the TCP handshake, and for the TLS handshake. It allows for two lost SYN segments.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(3500);
/// Time for which a connection is reused. A request that meets the server's own idle timeout cannot safely be repeated,
/// and those timeouts start at one second.
const IDLE_TIMEOUT: Duration = Duration::from_millis(750);
/// Time for which the connections to a removed task stay open, in case its node was only briefly unreachable.
const REMOVAL_GRACE: Duration = Duration::from_secs(5);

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
    /// The client of an HTTP/2 connection. A client could make the server close a connection that others are using.
    http2: Option<IpAddr>,
    tls: Option<ServerName<'static>>,
}

enum Sender {
    Http1(http1::SendRequest<UploadBody>),
    /// The number is the server's stream limit. The pool and each stream hold one reference to it.
    Http2(http2::SendRequest<UploadBody>, Arc<AtomicUsize>),
}

impl Sender {
    fn is_ready(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_ready(),
            Self::Http2(sender, limit) => {
                sender.is_ready() && Arc::strong_count(limit) <= limit.load(Relaxed)
            }
        }
    }
}

/// A request in flight. Dropping the lease returns its connection to the pool.
pub(crate) struct Lease {
    pub task: Arc<Task>,
    /// Whether the connection was opened for this request.
    pub is_fresh: bool,
    connection: Option<(Key, Sender, Instant)>,
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.task.in_flight.fetch_sub(1, Relaxed);
        if let Some((key, sender @ Sender::Http1(_), used)) = self.connection.take() {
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
        target: Target,
        head: &Parts,
        upload: &Upload,
    ) -> Result<(Response<Incoming>, Lease), Error> {
        let is_http2 = (target.protocol == BackendProtocol::H2c || headers::is_grpc(head))
            && !head.headers.contains_key(UPGRADE);
        let key = Key {
            port: target.port,
            http2: is_http2.then_some(target.client),
            tls: (target.protocol == BackendProtocol::Https)
                .then(|| tls::server_name(head).unwrap_or(self.address.into())),
        };
        self.in_flight.fetch_add(1, Relaxed);
        let mut lease = Lease { task: Arc::clone(self), is_fresh: false, connection: None };
        loop {
            let mut sender = if let Some(pooled) = self.take(&key) {
                pooled
            } else {
                lease.is_fresh = true;
                Box::pin(self.open(&key)).await?
            };
            if let Sender::Http2(shared, limit) = &sender {
                self.put(key.clone(), Sender::Http2(shared.clone(), Arc::clone(limit)), Instant::now());
            }
            let is_reusable = is_http2 || !headers::taints_connection(head, upload);
            let response = async {
                match &mut sender {
                    Sender::Http1(sender) => {
                        sender.try_send_request(headers::http1(head, upload.body(), is_reusable)).await
                    }
                    Sender::Http2(sender, _) => {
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
                    lease.connection = is_reusable.then(|| (key, sender, Instant::now()));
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

    async fn open(self: &Arc<Self>, key: &Key) -> io::Result<Sender> {
        let (stream, is_http2) = (self.connect(key.port).await?, key.http2.is_some());
        let sender = if let Some(name) = &key.tls {
            let stream = timeout(CONNECT_TIMEOUT, tls::connect(stream, name.clone(), is_http2)).await??;
            self.handshake(Box::new(stream), is_http2).await
        } else {
            self.handshake(stream, is_http2).await
        };
        sender.map_err(io::Error::other)
    }

    async fn handshake(
        self: &Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        is_http2: bool,
    ) -> hyper::Result<Sender> {
        let stream = TokioIo::new(stream);
        if !is_http2 {
            let mut builder = http1::Builder::new();
            let (sender, connection) =
                builder.title_case_headers(true).max_buf_size(BUFFER_MAX as usize).handshake(stream).await?;
            tokio::spawn(Arc::clone(self).while_present(connection.with_upgrades()));
            return Ok(Sender::Http1(sender));
        }
        let (sender, mut connection) = http2::Builder::new(Executor(Arc::clone(self)))
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(STREAM_WINDOW * STREAMS_MAX)
            .max_send_buf_size(BUFFER_MAX as usize)
            .max_header_list_size(BUFFER_MAX)
            .handshake(stream)
            .await?;
        let limit = Arc::new(AtomicUsize::new(1));
        let shared = Arc::downgrade(&limit);
        tokio::spawn(std::future::poll_fn(move |context| {
            if let Some(limit) = shared.upgrade() {
                limit.store(connection.current_max_send_streams().min(STREAMS_MAX as usize), Relaxed);
            }
            Pin::new(&mut connection).poll(context)
        }));
        Ok(Sender::Http2(sender, limit))
    }
}

/// An executor that ends hyper's HTTP/2 tasks together with the [`Task`].
#[derive(Clone)]
struct Executor(Arc<Task>);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, work: F) {
        tokio::spawn(Arc::clone(&self.0).while_present(work));
    }
}
