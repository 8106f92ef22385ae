//! What a node's answers and silence mean. Pure, and counted in rounds instead of by the clock: time in which this node did
//! not probe is nobody's silence.

use std::time::Duration;

/// Least time from one round to the next.
pub const ROUND: Duration = Duration::from_millis(100);

/// Rounds without an answer after which a node is lost.
const LOST_AFTER: u32 = 6;

/// Rounds for which a node that was lost has to answer until that says something of its tasks: it may have been rebooted.
const TRUSTED_AFTER: u32 = 100;

/// Probes in a round to a node whose answer is overdue, so that a path which loses packets loses no node.
const INSISTING: usize = 4;

/// What probes tell of another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reachability {
    /// Its dataplane answers.
    Reachable,
    /// It did, and has ceased to.
    Lost,
}

/// Follows one node.
#[derive(Debug, Default)]
pub struct Detector {
    /// Rounds since its last answer; `None` before the first. A firewall may keep all probes from a node that is well.
    silent: Option<u32>,
    /// Rounds until it is trusted again.
    distrusted: u32,
}

impl Detector {
    /// Takes in whether the node has answered since the last round.
    pub fn end_round(&mut self, answered: bool) {
        self.silent = if answered { Some(0) } else { self.silent.map(|rounds| rounds.saturating_add(1)) };
        let is_lost = self.reachability() == Some(Reachability::Lost);
        self.distrusted = if is_lost { TRUSTED_AFTER } else { self.distrusted.saturating_sub(1) };
    }

    /// How many probes it gets in the next round.
    pub fn probes(&self) -> usize {
        match self.silent {
            Some(0) => 0,
            Some(2..LOST_AFTER) => INSISTING,
            _ => 1,
        }
    }

    /// `None` while probes tell nothing.
    pub fn reachability(&self) -> Option<Reachability> {
        match self.silent? {
            LOST_AFTER.. => Some(Reachability::Lost),
            _ => (self.distrusted == 0).then_some(Reachability::Reachable),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives the number of probes that were sent.
    fn run(detector: &mut Detector, rounds: u32, answers: bool) -> usize {
        let round = |_| {
            let probes = detector.probes();
            detector.end_round(answers && probes > 0);
            probes
        };
        (0..rounds).map(round).sum()
    }

    #[test]
    fn a_node_that_never_answered_is_not_lost() {
        let mut detector = Detector::default();
        run(&mut detector, 1000, false);
        assert_eq!(detector.reachability(), None);
    }

    #[test]
    fn a_node_is_lost_within_a_second_and_not_by_a_few_lost_packets() {
        let mut detector = Detector::default();
        assert_eq!(run(&mut detector, 9, true), 5, "five probes a second");
        assert_eq!(run(&mut detector, 5, false), 13);
        assert_eq!(detector.reachability(), Some(Reachability::Reachable));
        run(&mut detector, 1, false);
        assert_eq!(detector.reachability(), Some(Reachability::Lost));
    }

    #[test]
    fn a_node_that_returns_is_not_lost_at_once_and_trusted_later() {
        let mut detector = Detector::default();
        run(&mut detector, 1, true);
        run(&mut detector, 50, false);
        run(&mut detector, 1, true);
        assert_eq!(detector.reachability(), None);
        run(&mut detector, TRUSTED_AFTER, true);
        assert_eq!(detector.reachability(), Some(Reachability::Reachable));
    }
}
