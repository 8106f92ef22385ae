//! Tests how a follower connects to the leader in order to forward requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::Request;
use futures_util::FutureExt;
use mesh_manager::forward::{LeaderClient, TrafficClass};
use tokio::time::{Instant, sleep};

use crate::group::{Group, TEST_TIMEOUT};

/// A TLS key log that records only whether a client has completed a handshake.
#[derive(Debug, Default)]
struct HandshakeCompleted(AtomicBool);

impl rustls::KeyLog for HandshakeCompleted {
    fn log(&self, label: &str, _: &[u8], _: &[u8]) {
        self.0
            .fetch_or(label == "CLIENT_TRAFFIC_SECRET_0", Ordering::Relaxed);
    }
}

/// Runs on a single thread, so that the leader cannot complete the handshake while a request is being polled.
#[tokio::test]
async fn follower_connects_to_leader_even_if_every_request_is_cancelled() {
    let group = Group::start(3).await;
    let follower = group.leader().await % 3 + 1;
    let completed = Arc::new(HandshakeCompleted::default());
    let mut tls = group.client_config(follower);
    tls.key_log = Arc::clone(&completed) as _;
    let client = LeaderClient::new(group.raft(follower), Arc::new(tls));
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !completed.0.load(Ordering::Relaxed) {
        assert!(
            Instant::now() < deadline,
            "no TLS handshake with the leader was completed"
        );
        // Poll the request once and then cancel it.
        drop(
            client
                .forward(TrafficClass::Users, Request::default(), None)
                .now_or_never(),
        );
        sleep(Duration::from_millis(20)).await;
    }
}
