//! Top-level error types of the dataplane.

use std::io;
use std::net::Ipv4Addr;

use crate::bpf::pins::BpfMapError;
use crate::bpf::programs::LoadError;
use crate::bpf::tcx::TcxError;
use crate::desired::EndpointId;
use crate::devices::DeviceError;
use crate::host::HostError;
use crate::netlink::NetlinkError;
use crate::netns::NetnsError;
use crate::plan::CapacityError;
use crate::sysctl::SysctlError;
use crate::validate::InvalidState;

/// Error from a dataplane operation.
#[derive(Debug, thiserror::Error)]
pub enum DataplaneError {
    /// The desired state is invalid. Nothing was changed.
    #[error("invalid desired state: {0}")]
    Invalid(#[from] InvalidState),
    /// The kernel is too old, or a file system operation failed.
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Netns(#[from] NetnsError),
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    #[error(transparent)]
    Sysctl(#[from] SysctlError),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Map(#[from] BpfMapError),
    /// An eBPF program could not be attached or detached.
    #[error(transparent)]
    Tcx(#[from] TcxError),
    /// A BPF map is full.
    #[error(transparent)]
    Capacity(#[from] CapacityError),
    /// None of the configured uplinks exists. `name` is the first of them.
    #[error("uplink {name} does not exist on this node (use --uplink to select another interface)")]
    NoUplink { name: String },
    /// The node's address for overlay traffic (`--data-path-addr`) is not assigned to any uplink interface.
    #[error(
        "data path address {address} is not assigned to any uplink ({uplinks}); check --data-path-addr \
         and --uplink"
    )]
    NotOnUplink {
        address: Ipv4Addr,
        /// Comma-separated names of the uplinks.
        uplinks: String,
    },
    /// One endpoint could not be set up. Other endpoints are not affected.
    #[error("endpoint {id}: {source}")]
    Endpoint {
        id: EndpointId,
        source: Box<DataplaneError>,
    },
    /// A service's network policy rules could not be written to the kernel.
    #[error("cannot install the network policy of service {service}: {reason}")]
    Policy { service: String, reason: String },
    /// A background task or thread failed or could not be started.
    #[error("cannot run {what}: {source}")]
    Background {
        /// Name of the background tokio task or thread.
        what: &'static str,
        source: io::Error,
    },
}

/// All errors from one dataplane operation, such as applying a desired state, resynchronising or leaving the cluster.
#[derive(Debug, thiserror::Error)]
#[error("{}", errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub struct ApplyErrors {
    /// The errors, in the order in which they occurred.
    pub errors: Vec<DataplaneError>,
    /// The invalid entries of the desired state that were skipped.
    pub left_out: Vec<crate::validate::Problem>,
}

impl ApplyErrors {
    /// Returns `Ok(done)` if `errors` is empty, and otherwise an error that holds all of them.
    pub(crate) fn check<T>(done: T, errors: Vec<DataplaneError>) -> Result<T, Self> {
        if errors.is_empty() {
            Ok(done)
        } else {
            Err(Self {
                errors,
                left_out: Vec::new(),
            })
        }
    }
}

impl<E: Into<DataplaneError>> From<E> for ApplyErrors {
    fn from(error: E) -> Self {
        Self {
            errors: vec![error.into()],
            left_out: Vec::new(),
        }
    }
}
