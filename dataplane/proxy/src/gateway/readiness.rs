//! The readiness URL, which load balancers check. The agent decides its state (`network/readiness.rs` in `mesh_agent`).

use std::time::Duration;

use hyper::StatusCode;
use hyper::header::{CACHE_CONTROL, HeaderValue};
use mesh_route::READINESS_NOTICE;
use minicbor::{Decode, Encode};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::serve::response::{self, Response};

/// The reason why a node should get no new connections. The message is public.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, thiserror::Error)]
#[cbor(index_only)]
pub enum Unready {
    #[n(0)]
    #[error("the node is drained")]
    Drained,
    #[n(1)]
    #[error("the node is shutting down")]
    ShuttingDown,
    #[n(2)]
    #[error("the node reaches no task")]
    Isolated,
    #[n(3)]
    #[error("the node cannot configure its network")]
    Network,
    #[n(4)]
    #[error("the gateway is not running")]
    GatewayFailed,
    #[n(5)]
    #[error("the gateway has not received its keys")]
    NoKeys,
    #[n(6)]
    #[error("the gateway is stopping")]
    GatewayStopping,
    #[n(7)]
    #[error("the gateway is stale and reaches no task")]
    Stale,
}

/// The time of the last successful check.
#[derive(Default)]
pub struct Checks(Mutex<Option<Instant>>);

impl Checks {
    pub fn respond(&self, unready: Option<Unready>) -> Response {
        let mut response =
            response::text(unready.map_or_else(|| "ready\n".to_owned(), |it| format!("{it}\n")));
        response
            .headers_mut()
            .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        match unready {
            Some(_) => *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE,
            None => *self.0.lock() = Some(Instant::now()),
        }
        response
    }

    /// Returns the time for which a load balancer may still consider the node ready.
    pub fn notice(&self) -> Duration {
        self.0
            .lock()
            .map_or(Duration::ZERO, |at| READINESS_NOTICE.saturating_sub(at.elapsed()))
    }
}
