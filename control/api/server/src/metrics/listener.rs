//! Metrics over TCP, for a Prometheus elsewhere.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use bytes::Bytes;
use prometheus_client::encoding::prometheus_text::CONTENT_TYPE as TEXT;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// Connections at once.
const CONNECTIONS: usize = 32;

/// Whoever asks again within this time gets the same, so that nobody keeps the node busy by asking.
const FRESH: Duration = Duration::from_secs(1);

/// Pause before an address is tried again that could not be had.
const RETRY: Duration = Duration::from_secs(5);

/// Answers `GET /metrics` at `addr` with what `scrape` gives, until `stop`. An address that is taken, or not there yet, is
/// waited for: nothing else of the node depends on it.
pub async fn serve<F: Future<Output = String> + Send + 'static>(
    addr: SocketAddr,
    scrape: impl Fn() -> F + Send + Sync + 'static,
    stop: CancellationToken,
) {
    if !addr.ip().is_loopback() {
        tracing::warn!(%addr, "whoever reaches this address can read the metrics of this node");
    }
    let Some(listener) = stop.run_until_cancelled(listen(addr)).await else { return };
    let latest = Arc::new(Latest { scrape, last: Mutex::default() });
    let answer = async move || ([(CONTENT_TYPE, TEXT)], latest.text().await);
    let router = Router::new().route("/metrics", get(answer));
    crate::http::serve(listener, CONNECTIONS, router, stop.cancelled_owned()).await;
}

async fn listen(addr: SocketAddr) -> TcpListener {
    let mut is_told = false;
    loop {
        match TcpListener::bind(addr).await {
            Ok(listener) => return listener,
            Err(error) if !is_told => tracing::error!(%addr, %error, "cannot serve metrics yet"),
            Err(_) => {}
        }
        is_told = true;
        sleep(RETRY).await;
    }
}

/// The last scrape, and the way to the next.
struct Latest<S> {
    scrape: S,
    last: Mutex<Option<(Instant, Bytes)>>,
}

impl<F: Future<Output = String>, S: Fn() -> F> Latest<S> {
    async fn text(&self) -> Bytes {
        let mut last = self.last.lock().await;
        match &*last {
            Some((at, text)) if at.elapsed() < FRESH => text.clone(),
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
    async fn a_taken_address_is_waited_for_and_a_scrape_serves_all_who_ask_in_a_second() {
        let holder = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let listening = tokio::spawn(listen(holder.local_addr().unwrap()));
        sleep(2 * RETRY).await;
        assert!(!listening.is_finished());
        drop(holder);
        listening.await.unwrap();
        let scrapes = AtomicUsize::new(0);
        let scrape = || std::future::ready(scrapes.fetch_add(1, Ordering::Relaxed).to_string());
        let latest = Latest { scrape, last: Mutex::default() };
        assert_eq!([latest.text().await, latest.text().await], ["0", "0"]);
        sleep(FRESH).await;
        assert_eq!(latest.text().await, "1");
    }

    #[tokio::test]
    async fn a_stranger_with_idle_connections_keeps_nobody_from_the_metrics() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(crate::http::serve(listener, CONNECTIONS, Router::new(), std::future::pending()));
        let mut idle = Vec::new();
        for _ in 0..2 * CONNECTIONS {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 66], 0).into()).unwrap();
            idle.push(socket.connect(addr).await.unwrap());
        }
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        let answer = tokio::time::timeout(Duration::from_secs(20), stream.read_u8()).await;
        assert_eq!(answer.unwrap().unwrap(), b'H');
    }
}
