//! Describes which container options a node's runtime supports.
//!
//! Each node reports its support in its [`EngineInfo`](crate::engine_info::EngineInfo). The scheduler does not place a
//! task on a node that lacks a feature that the task needs.

use minicbor::{Decode, Encode};

use crate::spec::{ContainerOptions, LogDriver, MountSource};

/// A container feature that some tasks require and that not every runtime supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Feature {
    /// Support for the log driver that the task uses.
    #[n(0)]
    LogDriver,
    /// Support for every volume driver that the task uses.
    #[n(1)]
    VolumeDriver,
    /// Support for all options of the `journald` and `syslog` log drivers. Without this feature, a task can set `tag`,
    /// `syslog-facility` and a local or UDP `syslog-address`, but no other option.
    #[n(2)]
    ExtendedLogOptions,
    /// Mounting a path inside a volume.
    #[n(3)]
    VolumeSubpath,
    /// Running in the node's network namespace.
    #[n(4)]
    HostNetwork,
    /// Applying an AppArmor profile.
    #[n(5)]
    AppArmor,
}

impl Feature {
    pub const ALL: [Self; 6] = [
        Self::LogDriver,
        Self::VolumeDriver,
        Self::ExtendedLogOptions,
        Self::VolumeSubpath,
        Self::HostNetwork,
        Self::AppArmor,
    ];

    /// Returns the feature's name. A node's engine labels identify features by these names.
    pub fn name(self) -> &'static str {
        match self {
            Self::LogDriver => "log-driver",
            Self::VolumeDriver => "volume-driver",
            Self::ExtendedLogOptions => "extended-log-options",
            Self::VolumeSubpath => "volume-subpath",
            Self::HostNetwork => "host-network",
            Self::AppArmor => "apparmor",
        }
    }

    /// Returns the reason that users see when a node lacks the feature.
    pub fn reason(self) -> &'static str {
        match self {
            Self::LogDriver => "missing log driver",
            Self::VolumeDriver => "missing volume driver",
            Self::ExtendedLogOptions => "the task's log options require the Docker runtime",
            Self::VolumeSubpath => "volume-subpath needs Docker Engine 26 or newer",
            Self::HostNetwork => "host networking requires that dockerd and meshd share a network namespace",
            Self::AppArmor => "AppArmor is not enabled",
        }
    }

    /// Returns whether a task with these options uses the feature.
    pub fn is_needed(self, options: &ContainerOptions) -> bool {
        let mut sources = options.mounts.iter().map(|mount| &mount.source);
        match self {
            Self::LogDriver => options.log_driver.is_some(),
            Self::VolumeDriver => sources.any(|source| matches!(source, MountSource::Volume { .. })),
            Self::ExtendedLogOptions => options.log_driver.as_ref().is_some_and(has_extended_options),
            Self::VolumeSubpath => {
                sources.any(|source| matches!(source, MountSource::Volume { subpath: Some(_), .. }))
            }
            Self::HostNetwork => options.host_network,
            Self::AppArmor => options
                .security
                .apparmor_profile
                .as_ref()
                .is_some_and(|name| name != "unconfined"),
        }
    }
}

/// The drivers and features of a node's runtime. An empty list imposes no restriction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct RuntimeSupport {
    #[n(0)]
    pub log_drivers: Vec<String>,
    #[n(1)]
    pub volume_drivers: Vec<String>,
    #[n(2)]
    pub unsupported: Vec<Feature>,
}

impl RuntimeSupport {
    /// Describes a runtime. `features` pairs each optional feature with whether the runtime supports it.
    pub fn new<S: ToString>(log_drivers: &[S], volume_drivers: &[S], features: &[(Feature, bool)]) -> Self {
        Self {
            log_drivers: log_drivers.iter().map(S::to_string).collect(),
            volume_drivers: volume_drivers.iter().map(S::to_string).collect(),
            unsupported: features
                .iter()
                .filter(|(_, supported)| !supported)
                .map(|(feature, _)| *feature)
                .collect(),
        }
    }

    /// Returns the first feature that `options` require but the runtime does not support.
    pub fn missing_feature(&self, options: &ContainerOptions) -> Option<Feature> {
        Feature::ALL.into_iter().find(|feature| match feature {
            Feature::LogDriver => options
                .log_driver
                .iter()
                .any(|log| lacks(&self.log_drivers, &log.name)),
            Feature::VolumeDriver => options.mounts.iter().any(|mount| match &mount.source {
                MountSource::Volume { driver, .. } => lacks(&self.volume_drivers, driver),
                MountSource::Bind { .. } | MountSource::Tmpfs { .. } => false,
            }),
            _ => feature.is_needed(options) && self.unsupported.contains(feature),
        })
    }
}

fn lacks(drivers: &[String], name: &str) -> bool {
    // Users may omit the default tag from a plugin's name.
    let matches = |driver: &String| driver == name || driver.strip_suffix(":latest") == Some(name);
    !name.is_empty() && !drivers.is_empty() && !drivers.iter().any(matches)
}

fn has_extended_options(driver: &LogDriver) -> bool {
    let is_basic = |(name, value): (&String, &String)| match name.as_str() {
        "tag" | "syslog-facility" => true,
        "syslog-address" => {
            value.is_empty() || matches!(value.split_once("://"), Some(("unix" | "unixgram" | "udp", _)))
        }
        _ => false,
    };
    matches!(driver.name.as_str(), "journald" | "syslog") && !driver.options.iter().all(is_basic)
}
