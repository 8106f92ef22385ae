//! Decides when a simulated link delivers a packet. [`crate::link`] moves the packets.

use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// Maximum time that a packet waits for a link with a rate limit. Packets that would wait longer are dropped.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of packets in flight in one direction, which bounds the emulator's memory.
const MAX_PACKETS: usize = 65_536;

/// Number of bytes before the IP packet in a frame from a TAP device: `virtio_net_hdr` and the Ethernet header.
const HEADERS: usize = 10 + 14;

/// The properties of a node's link. Each property applies to both directions separately.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkConditions {
    pub delay_ms: Option<u16>,
    /// Number of packets dropped per 1,000.
    pub loss_permille: Option<u32>,
    /// Size of the largest IP packet that passes, in bytes.
    pub mtu: Option<u16>,
    /// Bandwidth in Mbit/s, which must not be zero.
    pub rate_mbit: Option<u16>,
}

impl fmt::Display for LinkConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            self.delay_ms.map(|delay| format!("delay {delay}ms")),
            self.loss_permille
                .map(|loss| format!("loss {}%", f64::from(loss) / 10.0)),
            self.mtu.map(|mtu| format!("mtu {mtu}")),
            self.rate_mbit.map(|rate| format!("rate {rate}mbit")),
        ];
        f.pad(&parts.into_iter().flatten().collect::<Vec<_>>().join(", "))
    }
}

/// The frames in flight in one direction of a link. Frames are never reordered.
#[derive(Debug, Default)]
pub struct Direction {
    /// The frames with their delivery times.
    frames: VecDeque<(Instant, Vec<u8>)>,
    /// The time at which the link finishes transmitting the last frame.
    busy_until: Option<Instant>,
}

impl Direction {
    /// Queues or drops a frame. `random` is a uniformly distributed number that decides on packet loss.
    pub fn push(&mut self, frame: &[u8], conditions: LinkConditions, now: Instant, random: u64) {
        let size = frame.len().saturating_sub(HEADERS) as u64;
        let start = self.busy_until.map_or(now, |busy| busy.max(now));
        if conditions.mtu.is_some_and(|mtu| size > mtu.into())
            || conditions
                .loss_permille
                .is_some_and(|loss| random % 1000 < loss.into())
            || start > now + MAX_QUEUE_DELAY
            || self.frames.len() >= MAX_PACKETS
        {
            return;
        }
        let sent = start
            + Duration::from_nanos(
                conditions
                    .rate_mbit
                    .map_or(0, |rate| size * 8000 / u64::from(rate)),
            );
        self.busy_until = Some(sent);
        let delay = Duration::from_millis(conditions.delay_ms.unwrap_or(0).into());
        self.frames.push_back((sent + delay, frame.to_vec()));
    }

    /// Returns the delivery time of the next frame.
    pub fn next_delivery(&self) -> Option<Instant> {
        self.frames.front().map(|(due, _)| *due)
    }

    /// Removes and returns the next frame if it is due.
    pub fn pop(&mut self, now: Instant) -> Option<Vec<u8>> {
        self.next_delivery().filter(|due| *due <= now)?;
        self.frames.pop_front().map(|(_, frame)| frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends 1,000 packets of 1,250 bytes at once, and returns how many have arrived after `millis` milliseconds.
    fn delivered(conditions: LinkConditions, millis: u64) -> usize {
        let (mut direction, now) = (Direction::default(), Instant::now());
        for random in 0..1000 {
            direction.push(&[0; HEADERS + 1250], conditions, now, random);
        }
        std::iter::from_fn(|| direction.pop(now + Duration::from_millis(millis))).count()
    }

    #[test]
    fn link_applies_delay_loss_mtu_and_rate() {
        let ideal = LinkConditions::default();
        assert_eq!(
            [24, 25].map(|at| delivered(
                LinkConditions {
                    delay_ms: Some(25),
                    ..ideal
                },
                at
            )),
            [0, 1000]
        );
        assert_eq!(
            delivered(
                LinkConditions {
                    loss_permille: Some(10),
                    ..ideal
                },
                0
            ),
            990
        );
        assert_eq!(
            [1249, 1250].map(|mtu| delivered(
                LinkConditions {
                    mtu: Some(mtu),
                    ..ideal
                },
                0
            )),
            [0, 1000]
        );
        assert_eq!(
            [50, 999].map(|at| delivered(
                LinkConditions {
                    rate_mbit: Some(10),
                    ..ideal
                },
                at
            )),
            [50, 101]
        );
    }
}
