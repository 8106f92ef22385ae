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
pub mod backup;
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
pub mod rollout;
pub mod service;
pub mod service_status;
mod spelling;
pub mod stack;
pub mod standalone;
pub mod task;
pub mod tls;

use std::time::Duration;

use mesh_model::label::{self, Declared, LabelError, Parsed, Problem};
use mesh_model::time::Timestamp;
pub use mesh_status::{encryption, time_text};

pub use self::error::ConvertError;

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

/// Parses the labels of a request. Fails if a key is blank, or if a `mesh.*` label is not declared in `T` or has an
/// invalid value. The commands in `mesh_core` check the cluster version.
pub fn labels<T: Declared>(field: &str, labels: &mesh_api::engine::Map) -> Result<Parsed<T>, ConvertError> {
    if labels.keys().any(|key| key.trim().is_empty()) {
        return Err(ConvertError::field(field, "a label key must not be empty"));
    }
    let labels = Parsed::from(labels.clone());
    labels
        .check_request()
        .map_err(|Problem { key, error }| match error {
            LabelError::Unknown(scope) => {
                ConvertError::unsupported(format!("{field}[{key}]"), label::hint(scope, &key))
            }
            _ => ConvertError::field(format!("{field}[{key}]"), error.to_string()),
        })?;
    Ok(labels)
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
    fn error_for_negative_duration_includes_field_name() {
        let error = duration_from_nanos("RestartPolicy.Delay", -1).unwrap_err();
        assert_eq!(
            error.to_string(),
            "invalid value for RestartPolicy.Delay: a duration cannot be negative (-1 ns)"
        );
    }

    #[test]
    fn mesh_labels_are_rejected_where_they_are_unsupported() {
        let (of_service, labels) = (labels::<label::ServiceValues>, labels::<label::NetworkValues>);
        let given = mesh_api::engine::Map::from([("mesh.lb".to_owned(), "least".to_owned())]);
        assert!(
            labels("Labels", &given)
                .unwrap_err()
                .to_string()
                .starts_with("Labels[mesh.lb] is not supported")
        );
        let given = mesh_api::engine::Map::from([("meshed".to_owned(), String::new())]);
        assert!(labels("Labels", &given).is_ok());
        let drain = mesh_api::engine::Map::from([("mesh.drain".to_owned(), "1s".to_owned())]);
        assert!(labels("Labels", &drain).is_err() && of_service("Labels", &drain).is_ok());
        assert!(
            labels("Labels", &drain)
                .unwrap_err()
                .to_string()
                .contains("deploy.labels")
        );
    }
}
