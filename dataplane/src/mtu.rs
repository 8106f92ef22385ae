//! MTU calculation for the overlay.

use crate::desired::VXLAN_OVERHEAD;

/// Returns the overlay MTU for an underlay MTU of `path_mtu`, by subtracting [`VXLAN_OVERHEAD`].
pub const fn overlay_mtu(path_mtu: u16) -> u16 {
    path_mtu.saturating_sub(VXLAN_OVERHEAD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlay_mtu_subtracts_vxlan_overhead() {
        assert_eq!(
            (overlay_mtu(1500), overlay_mtu(9000), overlay_mtu(40)),
            (1450, 8950, 0)
        );
    }
}
