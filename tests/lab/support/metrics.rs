//! Reads a node's metrics and counters.

use crate::support::harness::Lab;

/// The port on which lab nodes serve metrics.
pub const PORT: u16 = 9323;

/// Returns the value of a series. `series` is the name and labels exactly as they appear in `text`.
pub fn value(text: &str, series: &str) -> Option<f64> {
    text.lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

/// Returns the number of packets that a node has dropped for `reason`.
pub fn drops(lab: &Lab, node: u8, reason: &str) -> u64 {
    lab.api(node, "/mesh/v1/counters")["Drops"][reason]
        .as_u64()
        .unwrap_or_default()
}
