//! Cluster versions, which allow nodes to be upgraded one at a time.
//!
//! Each meshd supports a range of cluster versions, and the cluster runs at one version that all its nodes support.
//! Fields that were added in a newer version stay unset until `mesh_core::command::finalize_upgrade` upgrades the cluster
//! to that version. [`mesh_encoding`] describes how to declare which version a field requires.

use std::fmt;

pub use mesh_encoding::FIRST_VERSION;
use minicbor::{Decode, Encode};

/// A version of the formats that nodes store and exchange.
pub type ClusterVersion = u16;

/// The cluster versions that a meshd binary supports. Both ends are inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct VersionRange {
    #[n(0)]
    pub min: ClusterVersion,
    #[n(1)]
    pub max: ClusterVersion,
}

impl VersionRange {
    /// The versions that this binary supports. Raise `max` in the first release that adds a versioned field.
    pub const SUPPORTED: Self = Self {
        min: FIRST_VERSION,
        max: 5,
    };

    pub fn contains(self, version: ClusterVersion) -> bool {
        (self.min..=self.max).contains(&version)
    }

    /// Fails if the cluster version `cluster` is outside this range of supported versions.
    pub fn check(self, cluster: ClusterVersion) -> Result<(), UnsupportedVersion> {
        if self.contains(cluster) {
            Ok(())
        } else {
            Err(UnsupportedVersion {
                cluster,
                supported: self,
            })
        }
    }
}

impl Default for VersionRange {
    fn default() -> Self {
        Self::SUPPORTED
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { min, max } = self;
        if min == max {
            write!(f, "version {min}")
        } else {
            write!(f, "versions {min} to {max}")
        }
    }
}

/// The error returned when a node's meshd does not support the cluster's version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the cluster runs at cluster version {cluster}, but the node's meshd supports {supported}; {}", self.advice())]
pub struct UnsupportedVersion {
    pub cluster: ClusterVersion,
    pub supported: VersionRange,
}

impl UnsupportedVersion {
    fn advice(self) -> &'static str {
        if self.cluster > self.supported.max {
            "install a newer meshd on the node"
        } else {
            "install an older meshd on the node, and run `meshctl swarm upgrade finalize` before you upgrade again"
        }
    }
}

/// The error returned when a request sets a field that is only available after the cluster version is upgraded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the request uses a feature of cluster version {required}, but the cluster runs at version {cluster}; upgrade \
     meshd on every node, and then run `meshctl swarm upgrade finalize`"
)]
pub struct NeedsUpgrade {
    pub required: ClusterVersion,
    pub cluster: ClusterVersion,
}

impl NeedsUpgrade {
    /// Fails if the value in `encoded` requires a newer cluster version than `cluster`. Returns `Ok` for malformed
    /// data, which is rejected later when it is decoded.
    pub fn check(encoded: &[u8], cluster: ClusterVersion) -> Result<(), Self> {
        match mesh_encoding::required_version(encoded) {
            Ok(required) if required > cluster => Err(Self { required, cluster }),
            _ => Ok(()),
        }
    }
}
