//! The gRPC services that nodes and other managers call. Every manager handles [`raft`] calls itself. The other
//! services in this module run on the leader. Every manager also serves [`mesh_rpc::rediscovery`] itself.

pub mod attachments;
pub mod certificates;
pub mod dispatcher;
pub mod images;
pub mod join;
pub mod managers;
pub mod node_requests;
pub mod raft;
pub mod volumes;

use mesh_raft::TransactError;
use tonic::Status;

/// Converts the error of a failed transaction to the gRPC status for the caller.
fn transact_status(error: TransactError<Status>) -> Status {
    match error {
        TransactError::Refused(status) => status,
        error => Status::unavailable(error.to_string()),
    }
}
