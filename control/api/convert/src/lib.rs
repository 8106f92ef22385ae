//! Converts between the Docker Engine API types in `mesh_api` and the validated types in `mesh_core`.
//!
//! The API server (`control/api/server`) calls this crate for each request and response. Functions such as
//! [`service::spec`] validate a request and return a [`ConvertError`] that names the invalid or unsupported field. The
//! `show` functions convert in the other direction. A client can read a spec from the API and send it back
//! unchanged.
//!
//! # Examples
//!
//! ```
//! use mesh_api::engine::node::NodeSpec;
//!
//! let wire = NodeSpec { role: "king".to_owned(), ..NodeSpec::default() };
//! let error = mesh_convert::node::spec(&wire).unwrap_err();
//! assert_eq!(error.to_string(), r#"invalid value for Role: "king": expected worker or manager"#);
//! ```

pub mod audit;
pub mod cluster;
pub mod container;
pub mod container_options;
pub mod content;
mod error;
pub mod event;
pub mod force_new_cluster;
pub mod generic;
pub mod health;
pub mod mode;
mod mount;
pub mod network;
pub mod node;
pub mod peers;
pub mod placement;
pub mod policy;
mod privileges;
pub mod service;
pub mod service_status;
pub mod standalone;
pub mod task;
pub mod tls;

use std::time::Duration;

use mesh_api::container_labels;
use mesh_core::spec::Labels;
use mesh_core::time::Timestamp;
use mesh_core::{balancing, label};

pub use self::error::ConvertError;

/// Prefix of the labels that are reserved for this orchestrator's own settings.
const OPTION_PREFIX: &str = "mesh.";

/// Formats a time as RFC 3339 with up to nine fractional digits. Trailing zeros are omitted, as in Go's `RFC3339Nano`.
pub fn time_text(time: Timestamp) -> String {
    let nanos = i128::from(time.0);
    jiff::Timestamp::from_nanosecond(nanos)
        .map_or_else(|_| "0001-01-01T00:00:00Z".to_owned(), |stamp| stamp.to_string())
}

/// Formats a time as `SECONDS.NANOSECONDS` since the Unix epoch, the format of Docker's `since` and `until` parameters.
pub fn seconds_text(time: Timestamp) -> String {
    format!("{}.{:09}", time.0 / 1_000_000_000, time.0 % 1_000_000_000)
}

/// Formats a time as RFC 3339 with all nine fractional digits, as used for log timestamps.
pub fn nano_time_text(time: Timestamp) -> String {
    let stamp = jiff::Timestamp::from_nanosecond(i128::from(time.0)).unwrap_or(jiff::Timestamp::MAX);
    format!("{stamp:.9}")
}

/// Converts a duration to nanoseconds, saturating at `i64::MAX`.
pub fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

/// Converts nanoseconds to a duration. Returns an error for `field` if the value is negative.
pub fn duration_from_nanos(field: &str, nanos: i64) -> Result<Duration, ConvertError> {
    u64::try_from(nanos)
        .map(Duration::from_nanos)
        .map_err(|_| ConvertError::field(field, format!("a duration cannot be negative ({nanos} ns)")))
}

/// Validates labels. Fails if a key is blank or starts with `mesh.`.
pub fn labels(field: &str, labels: &mesh_api::engine::Map) -> Result<Labels, ConvertError> {
    labels_with(field, labels, &[])
}

/// Validates labels. Fails if a key is blank, or if it has the reserved prefix `mesh.` and is not listed in `options`.
/// The values of the listed labels are not checked.
pub fn labels_with(
    field: &str,
    labels: &mesh_api::engine::Map,
    options: &[&str],
) -> Result<Labels, ConvertError> {
    for key in labels.keys() {
        if key.trim().is_empty() {
            return Err(ConvertError::field(field, "a label key must not be empty"));
        }
        if key.starts_with(OPTION_PREFIX) && !options.contains(&key.as_str()) {
            return Err(ConvertError::unsupported(format!("{field}[{key}]"), option_hint(key)));
        }
    }
    Ok(labels.clone())
}

/// The `mesh.*` labels that are allowed on a service.
const SERVICE_OPTIONS: [&str; 16] = [
    balancing::METHOD,
    balancing::AFFINITY,
    balancing::PREFER,
    label::ALLOW,
    label::CLIENTS,
    label::DEPENDS_ON,
    label::DRAIN,
    label::EGRESS,
    label::KEEP_ADDRESS,
    label::LOOPBACK_PORTS,
    label::MOVE_WITHOUT_DATA,
    label::POLICY,
    label::PUBLISH_NOT_READY,
    label::SOCKET_LB,
    label::UPDATE_CANARY,
    label::UPDATE_CANARY_AUTO,
];

/// Returns the error hint for a rejected `mesh.*` label. For a known label, the hint names the kind of object that
/// accepts it. For an unknown label, the hint lists the known labels.
fn option_hint(key: &str) -> String {
    if SERVICE_OPTIONS.contains(&key) {
        "this key is a service label; set it with --label, or under deploy.labels in a Compose file"
            .to_owned()
    } else if container_labels::ALL.contains(&key) {
        "this key is a container label; set it with --container-label, or under labels in a Compose file"
            .to_owned()
    } else if key == label::WEIGHT {
        "this key is a node label; set it with `node update --label-add`".to_owned()
    } else {
        let (services, nodes) = (SERVICE_OPTIONS.join(", "), label::WEIGHT);
        let containers = container_labels::ALL.join(", ");
        format!(
            "the prefix \"mesh.\" is reserved; valid service labels: {services}; valid container labels: \
             {containers}; valid node labels: {nodes}"
        )
    }
}

/// Returns an error for `field` if `text` contains a NUL byte, which cannot be passed to a process.
pub fn reject_nul(field: &str, text: &str) -> Result<(), ConvertError> {
    if text.contains('\0') {
        return Err(ConvertError::field(field, "must not contain a NUL byte"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_as_rfc_3339() {
        assert_eq!(time_text(Timestamp(1_700_000_000_123_456_789)), "2023-11-14T22:13:20.123456789Z");
        assert_eq!(time_text(Timestamp::ZERO), "1970-01-01T00:00:00Z");
    }

    #[test]
    fn error_for_negative_duration_includes_field_name() {
        let error = duration_from_nanos("RestartPolicy.Delay", -1).unwrap_err();
        assert_eq!(
            error.to_string(),
            "invalid value for RestartPolicy.Delay: a duration cannot be negative (-1 ns)"
        );
    }

    #[test]
    fn mesh_labels_are_rejected_where_they_are_unsupported() {
        let given = mesh_api::engine::Map::from([("mesh.lb".to_owned(), "least".to_owned())]);
        assert!(
            labels("Labels", &given).unwrap_err().to_string().starts_with("Labels[mesh.lb] is not supported")
        );
        let given = mesh_api::engine::Map::from([("meshed".to_owned(), String::new())]);
        assert!(labels("Labels", &given).is_ok());
        let drain = mesh_api::engine::Map::from([("mesh.drain".to_owned(), "1s".to_owned())]);
        assert!(labels("Labels", &drain).is_err() && labels_with("Labels", &drain, &["mesh.drain"]).is_ok());
        assert!(labels("Labels", &drain).unwrap_err().to_string().contains("deploy.labels"));
    }
}
