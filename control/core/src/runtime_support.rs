//! Describes which container options a node's runtime supports.
//!
//! Each node reports its support in three engine labels, which are key-value pairs in the node's description. Their
//! values are comma-separated lists. The scheduler does not place a task on a node that lacks a feature that the task
//! needs. A missing label imposes no restriction.

use std::borrow::Borrow;

use crate::label::Labels;
use crate::spec::{ContainerOptions, LogDriver, MountSource};

/// Engine label that lists the node's log drivers.
pub const LOG_DRIVERS: &str = "log-drivers";
/// Engine label that lists the node's volume drivers.
pub const VOLUME_DRIVERS: &str = "volume-drivers";
/// Engine label that lists the [names](Feature::name) of the features that the node lacks.
pub const UNSUPPORTED: &str = "unsupported-options";

/// A container feature that some tasks require and that not every runtime supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// Support for the log driver that the task uses.
    LogDriver,
    /// Support for every volume driver that the task uses.
    VolumeDriver,
    /// Support for all options of the `journald` and `syslog` log drivers. Without this feature, a task can set `tag`,
    /// `syslog-facility` and a local or UDP `syslog-address`, but no other option.
    ExtendedLogOptions,
    /// Mounting a path inside a volume.
    VolumeSubpath,
    /// Running in the node's network namespace.
    HostNetwork,
    /// Applying an AppArmor profile.
    AppArmor,
}

impl Feature {
    const ALL: [Self; 6] = [
        Self::LogDriver,
        Self::VolumeDriver,
        Self::ExtendedLogOptions,
        Self::VolumeSubpath,
        Self::HostNetwork,
        Self::AppArmor,
    ];

    /// Returns the feature's name. A node's [`UNSUPPORTED`] engine label identifies features by these names.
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
            Self::AppArmor => {
                options.security.apparmor_profile.as_ref().is_some_and(|name| name != "unconfined")
            }
        }
    }

    fn is_missing(self, labels: &Labels, options: &ContainerOptions) -> bool {
        let lists = |label: &str, item: &str| {
            // Match a driver name with or without the suffix `:latest`, because users may omit that default tag from a
            // plugin's name.
            let matches = |entry: &str| entry == item || entry.strip_suffix(":latest") == Some(item);
            labels.get(label).map(|list| list.split(',').any(matches))
        };
        let lacks_driver = |label, name: &str| !name.is_empty() && lists(label, name) == Some(false);
        match self {
            Self::LogDriver => options.log_driver.iter().any(|log| lacks_driver(LOG_DRIVERS, &log.name)),
            Self::VolumeDriver => options.mounts.iter().any(|mount| match &mount.source {
                MountSource::Volume { driver, .. } => lacks_driver(VOLUME_DRIVERS, driver),
                MountSource::Bind { .. } | MountSource::Tmpfs { .. } => false,
            }),
            _ => self.is_needed(options) && lists(UNSUPPORTED, self.name()) == Some(true),
        }
    }
}

/// Returns the first runtime feature that `options` require but a node does not support. `engine_labels` are that
/// node's engine labels, which describe what its runtime supports.
pub fn missing_feature(engine_labels: &Labels, options: &ContainerOptions) -> Option<Feature> {
    Feature::ALL.into_iter().find(|feature| feature.is_missing(engine_labels, options))
}

/// Builds the engine labels that advertise a runtime's log drivers, volume drivers and unsupported features. `features`
/// pairs each optional feature with whether the runtime supports it.
pub fn labels<S: Borrow<str>>(
    log_drivers: &[S],
    volume_drivers: &[S],
    features: &[(Feature, bool)],
) -> Labels {
    let unsupported = features.iter().filter(|(_, supported)| !supported).map(|(feature, _)| feature.name());
    Labels::from([
        (LOG_DRIVERS.to_owned(), log_drivers.join(",")),
        (VOLUME_DRIVERS.to_owned(), volume_drivers.join(",")),
        (UNSUPPORTED.to_owned(), unsupported.collect::<Vec<_>>().join(",")),
    ])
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
