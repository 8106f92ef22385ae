//! Interprets the responses of other nodes, which are not trusted.

use std::time::Duration;

use mesh_manager::node_clients::{NodeRequestError, RESPONSE_TIMEOUT};
use mesh_rpc::proto::Document;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use crate::error::ApiError;

/// The reason why a node's part of a cluster-wide response is missing.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("the node is down")]
    Down,
    #[error("the node did not respond within {} s", limit.as_secs())]
    TimedOut { limit: Duration },
    #[error("the node sent an invalid response")]
    InvalidResponse,
    #[error("the node closed the stream")]
    Ended,
    #[error("the log stream stalled")]
    LogStalled,
    #[error("this client is reading too many logs from the node")]
    TooManyLogs,
    #[error("the connection to the node was lost")]
    ConnectionLost,
    #[error("its meshd runs with --traffic-metrics off")]
    TrafficMetricsOff,
    #[error("{}", describe(.0))]
    Call(Status),
    #[error(transparent)]
    Api(#[from] ApiError),
}

/// Describes a failed gRPC call to a node. The node's own error text is omitted, because it could contain terminal
/// escape sequences.
fn describe(status: &Status) -> String {
    match NodeRequestError::of(status) {
        Some(error) => error.to_string(),
        None => format!("the node responded with {}", ApiError::from(status.clone()).status()),
    }
}

/// Decodes the JSON in a message from another node.
pub fn decode<T: DeserializeOwned>(document: &Document) -> Result<T, ApiError> {
    let message = "another node sent an invalid message".to_owned();
    serde_json::from_slice(&document.json).map_err(|_| ApiError::Cluster { message, retry: false })
}

/// Returns the next message of a stream. Fails if the stream ends or stalls for [`RESPONSE_TIMEOUT`].
pub async fn expect_message<T>(messages: &mut Streaming<T>) -> Result<T, ApiError> {
    let message = timeout(RESPONSE_TIMEOUT, messages.message()).await.unwrap_or(Ok(None))?;
    let missing = "the other node closed the connection or did not send data in time; try again";
    message.ok_or_else(|| ApiError::Cluster { message: missing.to_owned(), retry: true })
}
