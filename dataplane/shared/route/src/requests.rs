//! The options of a service for balancing by request.

use std::collections::BTreeMap;
use std::time::Duration;

use minicbor::{Decode, Encode};

use crate::Prefix;

/// The labels `mesh.protocol`, `mesh.retry` and `mesh.timeout`. The last two also apply in the gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct RequestOptions {
    /// The TCP ports of the service's VIPs whose connections go through the request proxy.
    #[n(0)]
    pub ports: BTreeMap<u16, AppProtocol>,
    #[n(1)]
    pub retry: Retry,
    /// Maximum time from the end of a request to the headers of its response, including retries.
    #[n(2)]
    pub timeout: Option<Duration>,
}

/// The failed requests that are repeated once although a task may have processed them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub enum Retry {
    #[n(0)]
    Never,
    /// Requests with an idempotent method that got no response.
    #[default]
    #[n(1)]
    Idempotent,
    /// In addition to [`Self::Idempotent`], requests under these paths, even after a response such as 503.
    #[n(2)]
    Paths(#[n(0)] Vec<Prefix>),
}

/// The protocol of a port, without TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum AppProtocol {
    /// HTTP/1 or HTTP/2. A task receives the version that the caller uses.
    #[n(0)]
    Http,
    /// gRPC. In addition to [`Self::Http`], a task that does not speak HTTP/2 counts as failing.
    #[n(1)]
    Grpc,
}
