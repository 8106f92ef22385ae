//! The HTTP server for this node's sockets, and helpers for requests and responses. Nothing here accesses the daemon.
//!
//! The server limits the connections of each client. It closes a connection if the client takes too long to send its request
//! headers, or stops reading a response that is not a stream.

pub mod body;
pub mod extract;
mod listener;
pub mod next;
pub mod response;
pub mod socket;
pub mod version;
mod write_timeout;

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use mesh_rpc::descriptors::is_in_fd_reserve;
use mesh_shares::{Permit, Shares};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tower::{Service, ServiceExt};

pub use self::listener::{Credential, Listener, PeerUid};
use self::write_timeout::WriteTimeoutStream;

/// Timeout for receiving the request line and headers of an HTTP request. Idle connections are also closed after this
/// time.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time for which writing a response may block because the client is not reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a request head, in bytes. The head can carry registry credentials.
const HEAD_MAX: usize = 128 << 10;

/// The response on a connection that exceeds its client's share.
const REFUSAL: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nconnection: close\r\n\r\n\
    {\"message\":\"this client has too many open connections to meshd: close some and try again\"}\n";

/// Maximum time for sending [`REFUSAL`], which fits into the empty buffer of a new socket.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(100);

/// Serves `service` until `shutdown` resolves and the requests in progress have finished. The clients get [`Shares`] of
/// `connections` connections. A connection stops counting when it is upgraded.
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
    let shares = Shares::with_owner_max(connections, L::CONNECTIONS_PER_OWNER);
    let open = watch::Sender::new(());
    let mut shutdown = std::pin::pin!(shutdown);
    loop {
        let (stream, permit) = tokio::select! {
            () = &mut shutdown => break,
            accepted = accept(&listener, &shares) => accepted,
        };
        let (uid, owner) = (L::peer_uid(&stream), permit.owner().clone());
        let service = service.clone().map_request(move |mut request: Request| {
            if let Some(uid) = uid {
                request.extensions_mut().insert(uid);
            }
            request.extensions_mut().insert(owner.clone());
            request
        });
        let connection = serve_connection(stream, service, open.subscribe());
        tokio::spawn(async move {
            connection.await;
            drop(permit);
        });
    }
    open.send_replace(());
    open.closed().await;
}

/// Serves `service` on one connection until the connection is closed or upgraded. A change of `shutdown` closes the
/// connection after the current request.
pub async fn serve_connection<S>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    service: S,
    mut shutdown: watch::Receiver<()>,
) where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    let (stream, timeout_disabled) = WriteTimeoutStream::new(stream, WRITE_TIMEOUT);
    let service = service
        .map_request(|request: hyper::Request<Incoming>| request.map(Body::new))
        .map_response(move |response: Response| {
            // Disable the write timeout for streamed responses and upgraded connections. The user may be reading
            // the output slowly in a pager.
            let is_stream = response.body().size_hint().exact().is_none();
            let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
            timeout_disabled.store(is_stream || is_upgrade, Ordering::Relaxed);
            response
        });
    // hyper-util's `auto::Builder` ignores `http1_only` if upgrades are enabled, and these limits do not cover HTTP/2.
    let mut server = http1::Builder::new();
    server
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_MAX);
    let connection = server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service));
    let mut connection = std::pin::pin!(connection.with_upgrades());
    let result = tokio::select! {
        result = &mut connection => result,
        _ = shutdown.changed() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "HTTP client connection failed");
    }
}

/// Waits for a connection that is within its client's share. Further connections of the operator wait. Those of other
/// clients are refused, because they would block the listen backlog.
async fn accept<L: Listener>(listener: &L, shares: &Shares) -> (L::Stream, Permit) {
    loop {
        let mut stream = next_connection(listener).await;
        let owner = L::owner(&stream);
        match shares.try_take(&owner) {
            Some(permit) => return (stream, permit),
            None if owner.is_operator() => return (stream, shares.take(&owner).await),
            // Ignore the result, because the connection is closed in any case.
            None => drop(timeout(REFUSAL_TIMEOUT, stream.write_all(REFUSAL)).await),
        }
    }
}

/// Waits for a connection. Logs errors and retries.
pub async fn next_connection<L: Listener>(listener: &L) -> L::Stream {
    loop {
        match listener.accept().await {
            Ok(stream) if is_in_fd_reserve(&stream) => {
                tracing::warn!("rejected an HTTP client connection: too few file descriptors are left");
                drop(stream);
                sleep(Duration::from_secs(1)).await;
            }
            Ok(stream) => return stream,
            Err(error) => {
                // Sleep before accepting again. The process has probably run out of file descriptors and must wait for
                // some to be closed.
                tracing::warn!(%error, "failed to accept an HTTP client connection");
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;
    use tokio::io::AsyncReadExt;
    use tokio::net::{UnixListener, UnixStream};

    use super::*;

    /// Starts an HTTP server and returns a client connection to it. The server allows at most `connections` concurrent
    /// connections, and responds to `GET /` with 4 MiB of data.
    async fn connect(dir: &tempfile::TempDir, connections: usize) -> UnixStream {
        let path = dir.path().join("server.sock");
        let router = Router::new().route("/", get(async || "x".repeat(4 << 20)));
        let listener = UnixListener::bind(&path).unwrap();
        tokio::spawn(serve(listener, connections, router, std::future::pending()));
        UnixStream::connect(path).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_request_head_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let mut client = connect(&dir, 1).await;
        client.write_all(b"POST / HTTP/1.1\r\nhost: x\r\n").await.unwrap();
        let started = tokio::time::Instant::now();
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert!(
            started.elapsed() <= HEAD_TIMEOUT + Duration::from_secs(1),
            "{:?}",
            started.elapsed()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn silent_and_http2_connections_are_closed() {
        for sent in ["", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"] {
            let dir = tempfile::tempdir().unwrap();
            let mut client = connect(&dir, 1).await;
            client.write_all(sent.as_bytes()).await.unwrap();
            assert!(
                timeout(4 * HEAD_TIMEOUT, client.read_u8())
                    .await
                    .unwrap()
                    .is_err(),
                "{sent:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connection_closes_when_client_stops_reading() {
        let dir = tempfile::tempdir().unwrap();
        let mut client = connect(&dir, 1).await;
        client
            .write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
            .await
            .unwrap();
        sleep(WRITE_TIMEOUT * 2).await;
        let mut received = Vec::new();
        let _ = client.read_to_end(&mut received).await;
        assert!(received.len() < 4 << 20, "the response should be cut off");
    }

    #[tokio::test(start_paused = true)]
    async fn new_client_waits_while_connection_limit_is_reached() {
        let dir = tempfile::tempdir().unwrap();
        let first = connect(&dir, 1).await;
        let mut second = UnixStream::connect(dir.path().join("server.sock")).await.unwrap();
        second
            .write_all(b"HEAD / HTTP/1.1\r\nhost: x\r\n\r\n")
            .await
            .unwrap();
        let mut received = [0; 12];
        let early = tokio::time::timeout(HEAD_TIMEOUT / 2, second.read_exact(&mut received)).await;
        assert!(early.is_err(), "the second client must wait for the first");
        drop(first);
        second.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"HTTP/1.1 200");
    }
}
