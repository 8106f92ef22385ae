//! Describes the state of the store's objects to users, for example why a task waits.
//!
//! The API's responses (`mesh-convert`), the list of problems (`mesh-problems`) and the leader's jobs (`mesh-manager`)
//! share these descriptions. The crate does no I/O and does not depend on a container runtime.

pub mod backup;
pub mod encryption;
pub mod service;
pub mod task;

use mesh_model::time::Timestamp;

/// Formats a time as RFC 3339 with up to nine fractional digits. Trailing zeros are omitted, as in Go's `RFC3339Nano`.
pub fn time_text(time: Timestamp) -> String {
    let nanos = i128::from(time.0);
    jiff::Timestamp::from_nanosecond(nanos)
        .map_or_else(|_| "0001-01-01T00:00:00Z".to_owned(), |stamp| stamp.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_as_rfc_3339() {
        assert_eq!(
            time_text(Timestamp(1_700_000_000_123_456_789)),
            "2023-11-14T22:13:20.123456789Z"
        );
        assert_eq!(time_text(Timestamp::ZERO), "1970-01-01T00:00:00Z");
    }
}
