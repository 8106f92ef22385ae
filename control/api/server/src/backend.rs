//! The traits through which the API server accesses the daemon, and the types in their signatures.
//!
//! Each group of handlers declares its own trait. The daemon implements them in its `daemon/backend.rs`.

pub use crate::admin::AdminBackend;
pub use crate::admin::requests::{InitRequest, JoinRequest, JoinTokens, RestoreRequest, RuntimeChoice};
pub use crate::cluster::{ClusterBackend, LocalState, NodeInfo};
pub use crate::docker::DockerBackend;
pub use crate::observe::ObserveBackend;

/// A daemon that can serve the whole API. The server splits it into its parts at startup, so no handler receives it.
pub trait Backend: ClusterBackend + AdminBackend + DockerBackend + ObserveBackend {}

impl<T: ClusterBackend + AdminBackend + DockerBackend + ObserveBackend> Backend for T {}
