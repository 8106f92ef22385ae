//! The types that describe local data: named volumes, anonymous volumes and directories of nodes.
//!
//! [`crate::object`] exports the stored types of `records`, `volume` and `volume_set`. `mesh_core::features::data` makes
//! the decisions.

mod anonymous;
mod directory;
mod mounts;
pub(crate) mod records;
pub(crate) mod volume;
pub(crate) mod volume_set;

pub use self::anonymous::anonymous_name;
pub use self::directory::{is_system_directory, origin};
pub use self::mounts::{Backing, is_same_place};
use crate::version::ClusterVersion;

/// The cluster version from which nodes are searched for directories, and anonymous volumes are kept.
pub const INVENTORY_SINCE: ClusterVersion = 5;
