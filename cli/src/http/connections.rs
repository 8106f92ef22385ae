//! HTTP connections to the daemon. Remote connections are reused, because each one costs an SSH login or a TLS
//! handshake.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;

/// Maximum time since its last response for a connection to be reused. meshd closes idle connections after 30 seconds.
const REUSE_TIME: Duration = Duration::from_secs(15);

/// A type-erased HTTP request body.
pub type RequestBody = UnsyncBoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>;

/// The sending half of an HTTP connection.
pub type Connection = SendRequest<RequestBody>;

/// A pool of recently used connections, each with the time of its last response. Clones share the pool.
#[derive(Debug, Clone, Default)]
pub struct Connections(Arc<Mutex<Vec<(Connection, Instant)>>>);

impl Connections {
    /// Removes and returns a connection whose previous response has been read completely.
    pub async fn take(&self) -> Option<Connection> {
        // Yield, so that each connection's background task can finish its response and mark the connection as ready.
        tokio::task::yield_now().await;
        let mut recent = self.0.lock();
        recent.retain(|(connection, used)| !connection.is_closed() && used.elapsed() < REUSE_TIME);
        let index = recent.iter().position(|(connection, _)| connection.is_ready())?;
        Some(recent.swap_remove(index).0)
    }

    /// Adds a connection to the pool. It is not reused until its current response body has been read.
    pub fn put(&self, connection: Connection) {
        self.0.lock().push((connection, Instant::now()));
    }
}
