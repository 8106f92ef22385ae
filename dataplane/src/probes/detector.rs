//! Detects the failure of one peer node from its replies to liveness probes. Performs no I/O.
//!
//! The detector counts probe rounds instead of measuring time. If the local node stops probing for a while, the peer is
//! therefore not reported as lost.

use std::time::Duration;

/// Minimum interval between probe rounds.
pub const ROUND: Duration = Duration::from_millis(100);

/// Number of probe rounds without a reply after which a node is reported as `Lost`.
const LOST_AFTER: u32 = 6;

/// Delay before a lost node that has started to reply again is reported as reachable, in probe rounds. The node may
/// have rebooted, so a reply does not prove that its tasks are running.
const HOLD_DOWN_ROUNDS: u32 = 100;

/// Number of probes per round while a reply is overdue. The extra probes prevent false alarms on lossy paths.
const PROBES_WHEN_OVERDUE: usize = 4;

/// Reachability of another node according to liveness probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reachability {
    /// The node's dataplane responds to probes.
    Reachable,
    /// The node used to respond and has stopped.
    Lost,
}

/// Failure detector state for one node.
#[derive(Debug, Default)]
pub struct Detector {
    /// Rounds since the last reply, or `None` if the node has never replied. A node that has never replied is not
    /// reported as lost, because a firewall may be blocking the probes.
    rounds_since_reply: Option<u32>,
    /// Rounds remaining until a recovered node is reported as reachable.
    hold_down_rounds: u32,
}

impl Detector {
    /// Ends a probe round. `answered` is whether the probed node replied during the round.
    pub fn end_round(&mut self, answered: bool) {
        self.rounds_since_reply = if answered {
            Some(0)
        } else {
            self.rounds_since_reply.map(|rounds| rounds.saturating_add(1))
        };
        let is_lost = self.reachability() == Some(Reachability::Lost);
        self.hold_down_rounds = if is_lost {
            HOLD_DOWN_ROUNDS
        } else {
            self.hold_down_rounds.saturating_sub(1)
        };
    }

    /// Returns the number of probes to send in the next round.
    pub fn probes(&self) -> usize {
        match self.rounds_since_reply {
            Some(0) => 0,
            Some(2..LOST_AFTER) => PROBES_WHEN_OVERDUE,
            _ => 1,
        }
    }

    /// Returns the state of the probed node: `Reachable` or `Lost`. Returns `None` if the node has never replied, or if
    /// it was lost and has only recently started to reply again.
    pub fn reachability(&self) -> Option<Reachability> {
        match self.rounds_since_reply? {
            LOST_AFTER.. => Some(Reachability::Lost),
            _ => (self.hold_down_rounds == 0).then_some(Reachability::Reachable),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `rounds` rounds of probing and returns the number of probes sent. The probed node replies in every round if
    /// `answers` is `true`, and never otherwise.
    fn run(detector: &mut Detector, rounds: u32, answers: bool) -> usize {
        let round = |_| {
            let probes = detector.probes();
            detector.end_round(answers && probes > 0);
            probes
        };
        (0..rounds).map(round).sum()
    }

    #[test]
    fn node_that_never_replied_is_not_reported_as_lost() {
        let mut detector = Detector::default();
        run(&mut detector, 1000, false);
        assert_eq!(detector.reachability(), None);
    }

    #[test]
    fn node_is_considered_lost_after_six_probe_rounds_without_reply() {
        let mut detector = Detector::default();
        assert_eq!(run(&mut detector, 9, true), 5, "five probes a second");
        assert_eq!(run(&mut detector, 5, false), 13);
        assert_eq!(detector.reachability(), Some(Reachability::Reachable));
        run(&mut detector, 1, false);
        assert_eq!(detector.reachability(), Some(Reachability::Lost));
    }

    #[test]
    fn node_is_not_reported_as_reachable_immediately_after_it_recovers() {
        let mut detector = Detector::default();
        run(&mut detector, 1, true);
        run(&mut detector, 50, false);
        run(&mut detector, 1, true);
        assert_eq!(detector.reachability(), None);
        run(&mut detector, HOLD_DOWN_ROUNDS, true);
        assert_eq!(detector.reachability(), Some(Reachability::Reachable));
    }
}
