//! Serves HTTP to whoever connects to a socket of this node: connections are bounded in number, and closed when a
//! request's head does not come or nobody reads the answer.

mod listener;
mod patient_stream;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use hyper::body::Body as _;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError};
use tokio::time::sleep;
use tower::{Service, ServiceExt};

use mesh_rpc::descriptors::is_one_of_the_last;

pub use listener::Listener;
use patient_stream::PatientStream;

/// The time in which the head of a request has to arrive. A connection without one is closed after it, too.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The time in which the client has to read some of what it is sent.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The largest head, in bytes: the credentials of a registry travel in it.
const HEAD_MAX: usize = 128 << 10;

/// Connections that one address may have at once.
const SHARE: usize = 4;

/// The places of each address that has any connections.
#[derive(Default)]
struct Shares(BTreeMap<IpAddr, Arc<Semaphore>>);

impl Shares {
    fn take(&mut self, source: IpAddr) -> Result<OwnedSemaphorePermit, TryAcquireError> {
        self.0.retain(|_, share| share.available_permits() < SHARE);
        Arc::clone(self.0.entry(source).or_insert_with(|| Arc::new(Semaphore::new(SHARE))))
            .try_acquire_owned()
    }
}

/// Serves `service` until `shutdown` resolves; requests under way are answered first. At most `connections` are open at
/// once; more wait in the socket's queue.
pub async fn serve<L, S>(
    listener: L,
    connections: usize,
    service: S,
    shutdown: impl Future<Output = ()> + Send,
) where
    L: Listener,
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    let places = Arc::new(Semaphore::new(connections));
    let mut shares = Shares::default();
    let open = GracefulShutdown::new();
    let mut shutdown = std::pin::pin!(shutdown);
    loop {
        let (stream, place) = tokio::select! {
            () = &mut shutdown => break,
            accepted = accept(&listener, &places) => accepted,
        };
        let Ok(share) = L::source(&stream).map(|source| shares.take(source)).transpose() else { continue };
        let (stream, patience) = PatientStream::new(stream, WRITE_TIMEOUT);
        let service = service
            .clone()
            .map_request(|request: hyper::Request<Incoming>| request.map(Body::new))
            .map_response(move |response: Response| {
                // A stream that has no end by itself is read as its user likes: he may look at it page by page. So is what a
                // connection turns into.
                let is_stream = response.body().size_hint().exact().is_none();
                let turns = response.status() == StatusCode::SWITCHING_PROTOCOLS;
                patience.store(is_stream || turns, Ordering::Relaxed);
                response
            });
        let mut server = auto::Builder::new(TokioExecutor::new()).http1_only();
        server.http1().timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_MAX);
        let connection =
            server.serve_connection_with_upgrades(TokioIo::new(stream), TowerToHyperService::new(service));
        let connection = open.watch(connection.into_owned());
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a client's connection broke");
            }
            drop((place, share));
        });
    }
    open.shutdown().await;
}

async fn accept<L: Listener>(
    listener: &L,
    places: &Arc<Semaphore>,
) -> (L::Stream, Option<OwnedSemaphorePermit>) {
    // The semaphore is never closed.
    let place = Arc::clone(places).acquire_owned().await.ok();
    loop {
        match listener.accept().await {
            Ok(stream) if is_one_of_the_last(&stream) => {
                tracing::warn!("too few descriptors are left for a client's connection");
                drop(stream);
                sleep(Duration::from_secs(1)).await;
            }
            Ok(stream) => return (stream, place),
            Err(error) => {
                // Out of file descriptors, most likely: others may be closed meanwhile.
                tracing::warn!(%error, "cannot accept a client's connection");
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{UnixListener, UnixStream};

    use super::*;

    /// Serves a long answer, to so many clients at once, and connects.
    async fn connect(dir: &tempfile::TempDir, connections: usize) -> UnixStream {
        let path = dir.path().join("server.sock");
        let router = Router::new().route("/", get(async || "x".repeat(4 << 20)));
        let listener = UnixListener::bind(&path).unwrap();
        tokio::spawn(serve(listener, connections, router, std::future::pending()));
        UnixStream::connect(path).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_never_ends_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let mut client = connect(&dir, 1).await;
        client.write_all(b"POST / HTTP/1.1\r\nhost: x\r\n").await.unwrap();
        let begun = tokio::time::Instant::now();
        let mut answer = Vec::new();
        client.read_to_end(&mut answer).await.unwrap();
        assert!(begun.elapsed() <= HEAD_TIMEOUT + Duration::from_secs(1), "{:?}", begun.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_reads_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let mut client = connect(&dir, 1).await;
        client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        sleep(WRITE_TIMEOUT * 2).await;
        let mut answer = Vec::new();
        let _ = client.read_to_end(&mut answer).await;
        assert!(answer.len() < 4 << 20, "the rest was not kept for it");
    }

    #[tokio::test(start_paused = true)]
    async fn one_client_too_many_waits_until_another_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let first = connect(&dir, 1).await;
        let mut second = UnixStream::connect(dir.path().join("server.sock")).await.unwrap();
        second.write_all(b"HEAD / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let mut answer = [0; 12];
        let early = tokio::time::timeout(HEAD_TIMEOUT / 2, second.read_exact(&mut answer)).await;
        assert!(early.is_err(), "it is served beside the first");
        drop(first);
        second.read_exact(&mut answer).await.unwrap();
        assert_eq!(&answer, b"HTTP/1.1 200");
    }
}
