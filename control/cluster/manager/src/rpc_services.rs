//! The gRPC services that nodes and other managers call. All but [`raft`] are answered by the manager that leads.

pub mod attachments;
pub mod certificates;
pub mod dispatcher;
pub mod images;
pub mod join;
pub mod managers;
pub mod node_requests;
pub mod raft;

use mesh_raft::TransactError;
use tonic::Status;

/// How a change that was not made is told to the node that asked for it.
fn not_changed(error: TransactError<Status>) -> Status {
    match error {
        TransactError::Refused(status) => status,
        error => Status::unavailable(error.to_string()),
    }
}
