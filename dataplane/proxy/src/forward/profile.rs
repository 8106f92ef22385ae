//! The differences between serving the internet and serving the node's own tasks.

use std::time::Duration;

use super::STREAM_WINDOW;

/// The limits of a proxy's clients.
pub(crate) struct Profile {
    /// Whether messages keep their HTTP version and their request trailers, get no `Date`, and may pause for any time.
    pub is_transparent: bool,
    /// Maximum number of concurrent streams on an HTTP/2 connection (RFC 9113, section 6.5.2).
    pub streams: u32,
    /// The flow control window of each of a client's HTTP/2 streams, in bytes.
    pub stream_window: u32,
    /// Maximum number of requests that one client has in flight or has recently cancelled.
    pub requests: usize,
    /// Number of a client's cancelled requests that are forgotten each second. A task may still work on such a request.
    pub cancellations_per_second: usize,
    /// Maximum time from a new connection to the end of its first request's headers.
    pub first_request_timeout: Duration,
    /// Maximum time that a connection waits for the client to send a request or to read a response.
    pub idle_timeout: Duration,
}

impl Profile {
    pub const GATEWAY: &Self = &Self {
        is_transparent: false,
        streams: 128,
        stream_window: STREAM_WINDOW,
        requests: 4096,
        cancellations_per_second: 100,
        first_request_timeout: Duration::from_secs(10),
        idle_timeout: Duration::from_mins(3),
    };

    /// One channel carries all calls of an application, and pools connect long before their first request.
    pub const REQUEST_PROXY: &Self = &Self {
        is_transparent: true,
        streams: 4096,
        // The callers are on the same node, so a round trip is short.
        stream_window: 64 << 10,
        requests: 16_384,
        cancellations_per_second: 8192,
        first_request_timeout: Duration::from_hours(1),
        idle_timeout: Duration::from_hours(1),
    };
}
