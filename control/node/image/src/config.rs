//! The image configuration, which is the JSON document whose digest is the image ID.
//!
//! The format is <https://github.com/opencontainers/image-spec/blob/main/config.md>, extended with Docker's
//! `Healthcheck`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize};

use crate::digest::Digest;

/// An image's defaults for running a container. Unset fields are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageConfig {
    /// The program and its first arguments.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub entrypoint: Vec<String>,
    /// Default arguments, which a task can override.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub cmd: Vec<String>,
    /// Environment variables, as `KEY=value`.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<String>,
    /// User and optional group, as `uid[:gid]` or as names from the image's passwd and group files. Empty means root.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// Working directory, empty for `/`.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    /// Name or number of the signal that stops the process.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    /// Directories that are mounted as volumes.
    #[serde(with = "keys", skip_serializing_if = "BTreeSet::is_empty")]
    pub volumes: BTreeSet<String>,
    /// Ports that the program listens on, such as `80/tcp`.
    #[serde(with = "keys", skip_serializing_if = "BTreeSet::is_empty")]
    pub exposed_ports: BTreeSet<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Default health check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<Healthcheck>,
}

/// Serde adapter for a set that is encoded as the keys of a JSON object, such as `{"/data": {}}`.
mod keys {
    use std::collections::{BTreeMap, BTreeSet};

    use serde::{Deserializer, Serializer};
    use serde_json::Value;

    pub fn serialize<S: Serializer>(set: &BTreeSet<String>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(set.iter().map(|key| (key, serde_json::json!({}))))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeSet<String>, D::Error> {
        let map: BTreeMap<String, Value> = super::nullable(from)?;
        Ok(map.into_keys().collect())
    }
}

/// An image's health check. Durations are in nanoseconds, and 0 means unset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Healthcheck {
    /// The check to run: `["NONE"]`, `["CMD", program, arguments...]` or `["CMD-SHELL", command]`. Empty if the image
    /// specifies no check.
    #[serde(deserialize_with = "nullable")]
    pub test: Vec<String>,
    /// Interval between health checks, in nanoseconds.
    #[serde(skip_serializing_if = "is_zero")]
    pub interval: u64,
    /// Maximum duration of a health check, in nanoseconds. A check that runs longer counts as failed.
    #[serde(skip_serializing_if = "is_zero")]
    pub timeout: u64,
    /// Time after the container's start during which failed health checks are not counted, in nanoseconds.
    #[serde(skip_serializing_if = "is_zero")]
    pub start_period: u64,
    /// Interval between checks during the start period.
    #[serde(skip_serializing_if = "is_zero")]
    pub start_interval: u64,
    /// Number of consecutive failed health checks after which the task is unhealthy.
    #[serde(skip_serializing_if = "is_zero")]
    pub retries: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// The fields of the image configuration that this node's image store uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    /// CPU architecture, such as `amd64`.
    #[serde(default, deserialize_with = "nullable")]
    pub architecture: String,
    /// Operating system, such as `linux`.
    #[serde(default, deserialize_with = "nullable")]
    pub os: String,
    /// Creation time, in RFC 3339 format.
    #[serde(default, deserialize_with = "nullable")]
    pub created: String,
    /// Defaults for running a container.
    #[serde(default, deserialize_with = "in_any_case")]
    pub config: ImageConfig,
    pub rootfs: RootFs,
    /// Build history, with one entry per step.
    #[serde(default, deserialize_with = "nullable")]
    pub history: Vec<History>,
}

/// The layers of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootFs {
    /// Always `layers`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Digests of the uncompressed layers, lowest layer first.
    #[serde(default, deserialize_with = "nullable")]
    pub diff_ids: Vec<Digest>,
}

/// One step in an image's build history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// Time of the step, in RFC 3339 format.
    #[serde(deserialize_with = "nullable")]
    pub created: String,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub comment: String,
}

/// Deserializes `null` as the default value, because Go encodes nil slices and maps as `null`.
pub fn nullable<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Deserializes an [`ImageConfig`] whose keys can be in any case, as Go does. Nix, for example, writes the keys as its
/// user has spelled them.
fn in_any_case<'de, D: Deserializer<'de>>(from: D) -> Result<ImageConfig, D::Error> {
    const KEYS: [&str; 10] = [
        "Entrypoint",
        "Cmd",
        "Env",
        "User",
        "WorkingDir",
        "StopSignal",
        "Volumes",
        "ExposedPorts",
        "Labels",
        "Healthcheck",
    ];
    let mut fields: serde_json::Map<String, serde_json::Value> = nullable(from)?;
    for key in KEYS {
        let found = fields
            .iter()
            .find(|(name, value)| name.eq_ignore_ascii_case(key) && !value.is_null());
        if let Some((_, value)) = found {
            fields.insert(key.to_owned(), value.clone());
        }
    }
    serde_json::from_value(fields.into()).map_err(serde::de::Error::custom)
}

/// Returns this machine's CPU architecture under its OCI name, such as `amd64`.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_keys_match_in_any_case() {
        let text = r#"{"rootfs": {"type": "layers"}, "config": {"Cmd": null, "cmd": ["app"], "workingDir": "/srv"}}"#;
        let config = serde_json::from_str::<Document>(text).unwrap().config;
        assert_eq!(config.cmd, ["app"]);
        assert_eq!(config.working_dir, "/srv");
    }
}
