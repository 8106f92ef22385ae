//! The record of how a service got its current spec, for its dependents and for the rollback of its stack.

use minicbor::{Decode, Encode};

use crate::port::PublishedPort;
use crate::spec::ServiceSpec;

/// The origin of a service's spec. All numbers are indexes of the Raft log, and 0 means never.
#[derive(Debug, Clone, Default, PartialEq, Encode, Decode)]
pub struct Release {
    /// The index at which the stack deployment began that last changed the service.
    #[n(0)]
    pub deployment: u64,
    /// The spec that the deployment replaced. `None` if it created the service or has been rolled back.
    #[n(1)]
    pub before: Option<Box<ServiceSpec>>,
    /// The last change of the tasks that was not part of a stack deployment.
    #[n(2)]
    pub edited_at: u64,
    /// The index at which the current spec was deployed, unless that spec is known to have run. The spec waits for the
    /// versions that its dependencies had then, or for their successors.
    #[n(3)]
    pub awaits_since: Option<u64>,
    /// The rollback that restored the current spec.
    #[n(4)]
    pub rolled_back_at: u64,
    /// The earlier deployment that failed to release the service, if `deployment` is another attempt.
    #[n(5)]
    pub retries: Option<u64>,
    /// The last change, other than of the tasks, that was not part of a stack deployment.
    #[n(6)]
    pub amended_at: Option<u64>,
    /// The loopback-only ports that earlier specs published and the current spec does not. They are private again when
    /// a later spec publishes them.
    #[cbor(n(7), skip_if = "mesh_encoding::is_default")]
    pub dropped_private_ports: Vec<PublishedPort>,
}
