//! The wall clock, for timestamps that are shown to users.

use std::time::{SystemTime, UNIX_EPOCH};

use mesh_model::time::Timestamp;

/// Returns the current wall-clock time.
pub fn now() -> Timestamp {
    Timestamp::ZERO + SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
