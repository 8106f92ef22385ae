//! Secrets and configs, which share the same JSON types.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Map, Version};
use crate::blank;

/// A secret or config, as returned by the API.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Content {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    pub spec: ContentSpec,
}

/// The user-defined part of a secret or config.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContentSpec {
    pub name: String,
    pub labels: Map,
    /// The payload. Responses never include it for a secret.
    #[serde(skip_serializing_if = "blank")]
    pub data: Option<Base64>,
    /// External secret driver. This is not supported.
    #[serde(skip_serializing_if = "blank")]
    pub driver: Option<Value>,
    /// Template driver that renders the data. Only `golang` is supported.
    #[serde(skip_serializing_if = "blank")]
    pub templating: Option<Value>,
}

/// Padded base64 data (RFC 4648, section 4), as Go encodes byte slices. The `Debug` output hides the data.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Base64(pub String);

impl fmt::Debug for Base64 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Base64(…)")
    }
}

/// A service's reference to a secret.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SecretReference {
    /// The path, owner and mode of the secret's file in the container.
    #[serde(skip_serializing_if = "blank")]
    pub file: Option<FileTarget>,
    #[serde(rename = "SecretID")]
    pub secret_id: String,
    pub secret_name: String,
}

/// A service's reference to a config.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfigReference {
    /// The path, owner and mode of the config's file in the container.
    #[serde(skip_serializing_if = "blank")]
    pub file: Option<FileTarget>,
    /// Marker for a config that the runtime uses instead of mounting it (Windows only). This is not supported.
    #[serde(skip_serializing_if = "blank")]
    pub runtime: Option<Value>,
    #[serde(rename = "ConfigID")]
    pub config_id: String,
    pub config_name: String,
}

/// The path, owner and mode of a secret or config file in a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FileTarget {
    /// File path. For a secret, a relative path is resolved against `/run/secrets`.
    pub name: String,
    #[serde(rename = "UID")]
    pub uid: String,
    #[serde(rename = "GID")]
    pub gid: String,
    /// Permission bits.
    pub mode: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_hides_secret_data() {
        let spec = ContentSpec {
            data: Some(Base64("aHVudGVyMg==".to_owned())),
            ..ContentSpec::default()
        };
        assert!(!format!("{spec:?}").contains("aHVu"));
        assert_eq!(serde_json::to_value(&spec).unwrap()["Data"], "aHVudGVyMg==");
    }
}
