//! The TCP listener from which a remote Prometheus server scrapes the metrics.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::header::{CONNECTION, CONTENT_TYPE};
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::get;
use bytes::Bytes;
use prometheus_client::encoding::prometheus_text::CONTENT_TYPE as TEXT;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// Maximum number of concurrent connections.
const CONNECTIONS_MAX: usize = 32;

/// Time for which a scrape is cached, so that frequent requests cannot overload the node.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// Delay between attempts to bind the address.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Serves the output of `scrape` at `GET /metrics` on `addr` until `stop` is cancelled.
///
/// If the address is in use or not configured yet, binding is retried forever, because the node works without metrics.
pub async fn serve<F: Future<Output = String> + Send + 'static>(
    addr: SocketAddr,
    scrape: impl Fn() -> F + Send + Sync + 'static,
    stop: CancellationToken,
) {
    if !addr.ip().is_loopback() {
        tracing::warn!(%addr, "metrics are served without authentication on a non-loopback address");
    }
    let Some(listener) = stop.run_until_cancelled(listen(addr)).await else {
        return;
    };
    let cache = Arc::new(ScrapeCache {
        scrape,
        last: Mutex::default(),
    });
    let handler = async move || ([(CONTENT_TYPE, TEXT)], cache.text().await);
    // Serve one request per connection, which limits the bytes that a client can send.
    let close = async |response: Response| ([(CONNECTION, "close")], response);
    let router = Router::new()
        .route("/metrics", get(handler))
        .layer(map_response(close));
    crate::http::serve(listener, CONNECTIONS_MAX, router, stop.cancelled_owned()).await;
}

async fn listen(addr: SocketAddr) -> TcpListener {
    let mut is_logged = false;
    loop {
        match TcpListener::bind(addr).await {
            Ok(listener) => return listener,
            Err(error) if !is_logged => {
                tracing::error!(%addr, %error, "failed to bind the metrics address; retrying");
            }
            Err(_) => {}
        }
        is_logged = true;
        sleep(RETRY_DELAY).await;
    }
}

/// A function that collects the metrics, together with its cached last result.
struct ScrapeCache<S> {
    scrape: S,
    last: Mutex<Option<(Instant, Bytes)>>,
}

impl<F: Future<Output = String>, S: Fn() -> F> ScrapeCache<S> {
    async fn text(&self) -> Bytes {
        let mut last = self.last.lock().await;
        match &*last {
            Some((at, text)) if at.elapsed() < CACHE_TIME => text.clone(),
            _ => {
                let text = Bytes::from((self.scrape)().await);
                *last = Some((Instant::now(), text.clone()));
                text
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpSocket, TcpStream};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn metrics_listener_retries_failed_bind_and_caches_responses() {
        let holder = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let listening = tokio::spawn(listen(holder.local_addr().unwrap()));
        sleep(2 * RETRY_DELAY).await;
        assert!(!listening.is_finished());
        drop(holder);
        listening.await.unwrap();
        let scrapes = AtomicUsize::new(0);
        let scrape = || std::future::ready(scrapes.fetch_add(1, Ordering::Relaxed).to_string());
        let cache = ScrapeCache {
            scrape,
            last: Mutex::default(),
        };
        assert_eq!([cache.text().await, cache.text().await], ["0", "0"]);
        sleep(CACHE_TIME).await;
        assert_eq!(cache.text().await, "1");
    }

    #[tokio::test]
    async fn idle_connections_from_one_address_do_not_block_other_clients() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(crate::http::serve(
            listener,
            CONNECTIONS_MAX,
            Router::new(),
            std::future::pending(),
        ));
        let mut idle = Vec::new();
        for _ in 0..2 * CONNECTIONS_MAX {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 66], 0).into()).unwrap();
            idle.push(socket.connect(addr).await.unwrap());
        }
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        let first_byte = tokio::time::timeout(Duration::from_secs(20), stream.read_u8()).await;
        assert_eq!(first_byte.unwrap().unwrap(), b'H');
    }
}
