//! Source ports for egress flows, which are masqueraded (SNAT) with the node's address when they leave the cluster.
//!
//! The dataplane does not track the node's own connections. To avoid collisions with those connections, SNAT stays out
//! of Linux's default ephemeral range (32,768 to 60,999). A port is in use only for one destination address and port.
//!
//! | Ports | Use |
//! |---|---|
//! | A task's own published UDP port | Preserved. A task cannot choose any other port, such as that of a host server. |
//! | 14,000 to 29,999 | The first choice for all other flows ([`node_port`]) |
//! | 1,024 to 29,999 | Used when the first range is nearly full ([`retry_port`]) |
//! | 61,000 to 65,535 | Used last. Each task can use only half of these ports, so one task cannot take all ports. |

use crate::balancing::mix;

/// Lowest source port of the range that SNAT prefers for egress flows.
pub const FIRST_PORT: u16 = 14_000;
/// Number of ports in the preferred range. The range ends at 29,999, below the default range for published ports.
pub const PORTS: u16 = 16_000;
/// First port after the preferred range.
const END: u16 = FIRST_PORT + PORTS;
/// Lowest source port that SNAT assigns when the preferred range is nearly full. Lower ports are privileged.
pub const FIRST_OVERFLOW_PORT: u16 = 1_024;
/// Lowest port of the last-resort SNAT range, which ends at 65,535. Each task can use only half of the ports in this
/// range.
const FIRST_RATIONED_PORT: u16 = 61_000;

/// Maximum number of source ports to try for a new flow. Linux's NAT makes the same number of attempts
/// (`NF_NAT_MAX_ATTEMPTS`) in its first pass.
pub const MAX_PORT_ATTEMPTS: u32 = 128;
/// Number of failed attempts to find a free source port, after which SNAT also tries ports as low as
/// [`FIRST_OVERFLOW_PORT`].
const FIRST_OVERFLOW_ATTEMPT: u32 = 12;
/// Number of failed attempts to find a free source port, after which SNAT tries only the ports from
/// [`FIRST_RATIONED_PORT`] upwards.
const FIRST_RATIONED_ATTEMPT: u32 = 96;

/// Returns the first SNAT port to try for an egress flow that cannot keep its original source port. `endpoint` is the
/// sending task's endpoint ID, and `port` is the original source port.
///
/// The kernel assigns a task's source ports in ascending order. This function preserves that order, which delays the
/// reuse of a port. With random ports, SNAT would soon pick the port of an old connection that is still in TIME-WAIT on
/// the remote host.
#[inline(always)]
#[must_use]
pub const fn node_port(endpoint: u32, port: u16) -> u16 {
    // Ignore the lowest bit of `port`. Linux prefers even source ports for outgoing connections, so using that bit
    // would leave half of the range nearly unused.
    FIRST_PORT + ((port >> 1) + (mix(endpoint) >> 17) as u16) % PORTS
}

/// Returns the next source port to try for an egress flow of the task `endpoint`, after `attempt` ports were found to
/// be in use. `random` is a random number.
#[inline(always)]
#[must_use]
pub const fn retry_port(endpoint: u32, attempt: u32, random: u32) -> u16 {
    if attempt < FIRST_RATIONED_ATTEMPT {
        let first = if attempt < FIRST_OVERFLOW_ATTEMPT {
            FIRST_PORT
        } else {
            FIRST_OVERFLOW_PORT
        };
        return first + below(END - first, random);
    }
    // Group the ports from `FIRST_RATIONED_PORT` upwards in pairs. Each task can use only one port of each pair, so
    // that no single task can exhaust the range.
    let pair = below((u16::MAX - FIRST_RATIONED_PORT).div_ceil(2), random);
    FIRST_RATIONED_PORT + pair * 2 + (mix(mix(endpoint) ^ pair as u32) & 1) as u16
}

/// Reduces `random` to a number that is less than `limit`.
#[inline(always)]
#[expect(
    clippy::cast_possible_truncation,
    reason = "the remainder is less than a `u16`"
)]
const fn below(limit: u16, random: u32) -> u16 {
    (random % limit as u32) as u16
}

/// Returns whether `port` is in one of the ranges from which SNAT assigns source ports. An incoming packet for such a
/// port may be a reply to a task.
#[inline(always)]
#[must_use]
pub const fn is_node_port(port: u16) -> bool {
    (port >= FIRST_OVERFLOW_PORT && port < END) || port >= FIRST_RATIONED_PORT
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Returns every port that the task `endpoint` can get on a retry.
    fn retry_ports(endpoint: u32) -> BTreeSet<u16> {
        let of_attempt = |attempt| (0..END.into()).map(move |random| retry_port(endpoint, attempt, random));
        [1, FIRST_OVERFLOW_ATTEMPT, FIRST_RATIONED_ATTEMPT]
            .into_iter()
            .flat_map(of_attempt)
            .collect()
    }

    #[test]
    fn egress_source_ports_stay_in_range_and_spread_across_it() {
        assert!((0..=u16::MAX).all(|port| (FIRST_PORT..END).contains(&node_port(7, port))));
        assert!(!(0..FIRST_OVERFLOW_PORT).any(is_node_port) && !(END..61_000).any(is_node_port));
        let ephemeral = (32_768..60_999).step_by(2);
        let used: BTreeSet<u16> = ephemeral.clone().map(|port| node_port(7, port)).collect();
        assert_eq!(used.len(), ephemeral.count());
        let retried = retry_ports(7);
        assert!(
            retried
                .iter()
                .all(|port| is_node_port(*port) && *port >= FIRST_OVERFLOW_PORT)
        );
        assert_eq!(retried.len(), 31_244);
    }

    #[test]
    fn one_endpoint_cannot_exhaust_egress_ports() {
        let greedy = retry_ports(1);
        for other in 2..1000 {
            let last_resort = (0..2_268).map(|random| retry_port(other, MAX_PORT_ATTEMPTS - 1, random));
            let left = last_resort
                .filter(|port| !greedy.contains(port) && *port >= END)
                .count();
            assert!(left >= 1_000, "endpoint {other} has {left} ports");
        }
    }
}
