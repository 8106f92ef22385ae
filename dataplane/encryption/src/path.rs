//! Decides from probes through the tunnel whether a peer is reachable, and which packet size reaches it (as in
//! RFC 8899). Performs no I/O.
//!
//! The state counts rounds instead of measuring time, so a pause of this process does not make a peer look dead. Probes
//! do not wait for earlier replies, so a long round trip does not either.

use crate::framing::MTU_MIN;

/// Number of rounds without a reply after which the peer is unreachable.
const LOST_AFTER: u8 = 4;

/// Number of probes per round while a reply is overdue. The extra probes prevent false alarms on lossy paths.
const PROBES_WHEN_OVERDUE: usize = 4;

/// Number of rounds for which sizes are probed after a large message has been sent.
const BUSY_ROUNDS: u8 = 20;

/// The sizes to try if a probe of the full size is lost, in bytes.
const SIZES: [u16; 8] = [4000, 1500, 1450, 1400, 1350, 1280, 1000, MTU_MIN];

/// The probe results for one peer.
#[derive(Debug, Default)]
pub struct Path {
    /// The path MTU that meshd has configured.
    pub limit: u16,
    /// Number of rounds since the last reply, or `None` if the peer has never replied.
    silence: Option<u8>,
    /// Number of further rounds in which sizes are probed.
    busy: u8,
    /// The largest size that was confirmed in each of the last busy rounds, newest first.
    confirmed: [u16; 4],
    /// The largest size that has recently arrived, if that is less than `limit`.
    reduced: Option<u16>,
}

impl Path {
    pub fn is_up(&self) -> bool {
        self.silence.is_some_and(|rounds| rounds <= LOST_AFTER)
    }

    /// Returns the size of the largest IP packet to send, in bytes.
    pub fn mtu(&self) -> u16 {
        self.reduced.unwrap_or(u16::MAX).min(self.limit)
    }

    /// Records that a message of `length` bytes has been sent.
    pub fn sent(&mut self, length: usize) {
        if length > usize::from(MTU_MIN) / 2 {
            self.busy = BUSY_ROUNDS;
        }
    }

    /// Records the reply to a probe of `size` bytes.
    pub fn replied(&mut self, size: u16) {
        self.silence = Some(0);
        self.confirmed[0] = self.confirmed[0].max(size);
    }

    /// Starts a round, and returns the sizes of its probes. The size 0 stands for the smallest probe.
    pub fn round(&mut self) -> Vec<u16> {
        let is_overdue = matches!(self.silence, Some(1..LOST_AFTER));
        let mut sizes = vec![0; if is_overdue { PROBES_WHEN_OVERDUE } else { 1 }];
        self.silence = self.silence.map(|rounds| rounds.saturating_add(1));
        if self.busy > 0 && self.is_up() {
            self.busy -= 1;
            if let Some(largest @ MTU_MIN..) = self.confirmed.into_iter().max() {
                self.reduced = (largest < self.limit).then_some(largest);
            }
            sizes.push(self.limit);
            if self.confirmed[0] < self.limit {
                sizes.extend(SIZES.into_iter().filter(|size| *size < self.limit));
            }
            self.confirmed.rotate_right(1);
            self.confirmed[0] = 0;
        }
        sizes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs busy rounds on a network that carries packets below `too_large`, and returns the state after them.
    fn run(path: &mut Path, rounds: usize, too_large: u16) -> (bool, u16) {
        for _ in 0..rounds {
            path.sent(1400);
            path.round().into_iter().filter(|size| *size < too_large).for_each(|size| path.replied(size));
        }
        (path.is_up(), path.mtu())
    }

    #[test]
    fn path_follows_lasting_changes_only() {
        let mut path = Path { limit: 1500, ..Path::default() };
        assert_eq!(run(&mut path, 1, 0), (false, 1500));
        assert_eq!(run(&mut path, 5, 9000), (true, 1500));
        assert_eq!(run(&mut path, 3, 1300), (true, 1500));
        assert_eq!(run(&mut path, 2, 1300), (true, 1280));
        assert_eq!(run(&mut path, 2, 9000), (true, 1500));
        assert_eq!(run(&mut path, 4, 0), (true, 1500));
        assert!(!run(&mut path, 1, 0).0);
    }

    #[test]
    fn idle_path_gets_one_small_probe() {
        let mut path = Path { limit: 1500, ..Path::default() };
        path.replied(0);
        assert_eq!(path.round(), [0]);
    }
}
