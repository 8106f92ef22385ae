//! Load-balancing options of a service.
//!
//! The options are service labels, so changing them does not replace any task. They reach the nodes in
//! [`ServiceView`](crate::assignment::ServiceView), and `control/node/agent/src/network/desired_network.rs` passes them
//! to the dataplane.

use minicbor::{Decode, Encode};

pub use crate::label::Method;
use crate::label::{Locality, ServiceValues};

/// The load-balancing options parsed from a service's labels.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Balancing {
    /// The load-balancing algorithm. `None` lets the dataplane choose.
    #[n(0)]
    pub method: Option<Method>,
    /// Whether all flows from one client IP address go to the same task.
    #[n(1)]
    pub affinity: bool,
    /// Whether a node sends the service's traffic only to tasks on that node, as long as one of those tasks is healthy.
    #[n(2)]
    pub prefer_local: bool,
    /// Whether the service has opted out of preferring the caller's zone.
    #[cbor(n(3), skip_if = "mesh_encoding::is_default")]
    pub ignores_zones: bool,
}

impl Balancing {
    /// Returns the options that a service's labels select.
    pub fn of(labels: &ServiceValues) -> Self {
        Self {
            method: labels.method,
            affinity: labels.affinity,
            prefer_local: labels.locality == Locality::Node,
            ignores_zones: labels.locality == Locality::Any,
        }
    }

    /// Returns whether new connections prefer the caller's zone. For a `canary`, affinity and Maglev, all nodes must
    /// choose from the same tasks.
    pub fn prefers_zone(self, canary: Option<Canary>) -> bool {
        !self.ignores_zones && !self.affinity && self.method != Some(Method::Maglev) && canary.is_none()
    }
}

/// The share of traffic that the new version of a service receives during a canary update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Canary {
    /// Version number of the service's new spec. Tasks with this `spec_version` are the canary tasks.
    #[n(0)]
    pub spec_version: u64,
    /// The percentage of new flows that go to the new version, from 1 to 99. It is 0 while a version that has failed
    /// its analysis is being rolled back.
    #[n(1)]
    pub percent: u8,
}
