//! Interprets the gRPC status of a failed call to a node.

use std::fmt;

use mesh_rpc::node_status;
use tonic::Status;

use super::NodeRequestError;

/// A call that a node has rejected, or that has failed in transport. It is displayed as the node's own error text.
#[derive(Debug)]
pub struct CallFailure(pub Status);

impl CallFailure {
    /// Returns whether the node could not be reached, or is still starting.
    pub fn is_unavailable(&self) -> bool {
        node_status::is_unavailable(&self.0)
    }

    /// Describes the failure without the node's own error text, which could contain terminal escape sequences.
    pub fn summary(&self) -> String {
        match NodeRequestError::of(&self.0) {
            Some(error) => error.to_string(),
            None => format!("the node responded with {}", node_status::http_status(&self.0)),
        }
    }
}

impl fmt::Display for CallFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(node_status::message(&self.0))
    }
}

impl std::error::Error for CallFailure {}
