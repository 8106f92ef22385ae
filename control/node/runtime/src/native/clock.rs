//! The time of day, for what users are told.

use std::time::{SystemTime, UNIX_EPOCH};

use mesh_core::time::Timestamp;

/// The time now.
pub fn now() -> Timestamp {
    Timestamp::ZERO + SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
