use mesh_model::object::Monitoring;
use mesh_model::secret::SecretString;

use super::*;
use crate::incidents::{Message, Tracker};
use crate::ledger::Ledger;

/// A leader that checks every 10 seconds, on a disk that can stop working.
#[derive(Default)]
struct Leader {
    tracker: Tracker,
    ledger: Ledger,
    stored: Monitoring,
    now: Timestamp,
    is_disk_hung: bool,
    /// The first write that the hung disk has swallowed.
    pending: Option<Monitoring>,
    commits: usize,
}

impl Leader {
    fn with_webhook() -> Self {
        let mut leader = Self::default();
        leader.stored.webhook = Some(SecretString::new("url"));
        leader
    }

    /// Finds `problems` in `count` checks, and returns the number of messages that are delivered meanwhile.
    fn check(&mut self, count: usize, problems: &[Problem]) -> usize {
        let mut messages = 0;
        for _ in 0..count {
            self.now = self.now + seconds(10);
            let current = self.ledger.current(&self.stored);
            self.tracker.observe(problems, &current, self.now);
            self.ledger
                .update(&self.stored, |it| self.tracker.advance(problems, it, self.now));
            self.write();
            while let Some(message) = Message::due(&self.ledger.current(&self.stored)) {
                messages += 1;
                self.ledger.update(&self.stored, |it| message.delivered(it));
                self.write();
            }
        }
        messages
    }

    fn write(&mut self) {
        if !self.ledger.is_write_due(&self.stored, self.now) {
            return;
        }
        let next = self.ledger.current(&self.stored);
        if self.is_disk_hung {
            self.pending = self.pending.take().or(Some(next).filter(|it| *it != self.stored));
            self.ledger.record_failure(&Store::default(), "hung".to_owned());
        } else {
            self.commits += 1;
            self.stored = next;
            self.ledger.record_commit(&self.stored, self.now);
        }
    }

    fn repair_disk(&mut self) {
        self.is_disk_hung = false;
        self.stored = self.pending.take().unwrap();
    }
}

fn stale() -> [Problem; 1] {
    [stale_view::problem("n1", "hung")]
}

#[test]
fn unstored_incident_is_sent_once() {
    let mut leader = Leader::with_webhook();
    leader.is_disk_hung = true;
    assert_eq!(leader.check(20, &stale()), 1);
    leader.repair_disk();
    assert_eq!(leader.check(5, &stale()), 0);
    leader.ledger = Ledger::default();
    assert_eq!(leader.check(5, &stale()), 0, "the next leader finds it reported");
    assert_eq!(leader.check(20, &[]), 1);
}

#[test]
fn late_commit_does_not_revive_ended_incident() {
    let mut leader = Leader::with_webhook();
    leader.is_disk_hung = true;
    assert_eq!(leader.check(5, &stale()) + leader.check(5, &[]), 2);
    leader.repair_disk();
    assert_eq!(leader.check(20, &[]), 0);
    assert_eq!(leader.stored.incidents, []);
}

#[test]
fn new_webhook_receives_unstored_incident() {
    let mut leader = Leader::with_webhook();
    leader.is_disk_hung = true;
    leader.check(5, &stale());
    leader.repair_disk();
    leader.stored.webhook = Some(SecretString::new("other"));
    assert_eq!(leader.check(5, &stale()), 1);
}

#[test]
fn idle_cluster_writes_rarely_and_only_for_a_receiver() {
    for (mut leader, commits) in [(Leader::default(), 0), (Leader::with_webhook(), 20)] {
        leader.check(60, &[]);
        assert_eq!(leader.commits, commits);
    }
}

#[test]
fn heartbeat_needs_recent_commit() {
    let mut leader = Leader::with_webhook();
    for _ in 0..7 {
        leader.check(1, &[]);
        assert!(leader.ledger.has_proof(leader.now));
    }
    assert!(
        !leader.ledger.has_proof(Timestamp::ZERO),
        "the clock has stepped back"
    );
    leader.is_disk_hung = true;
    leader.check(3, &[]);
    assert!(!leader.ledger.has_proof(leader.now));
    assert!(leader.ledger.failure(&Store::default()).is_some());
    assert_eq!(leader.ledger.failure(&VirtualCluster::new(1, 1).store), None);
}

#[test]
fn stale_view_is_one_critical_problem() {
    let mut facts = facts(&VirtualCluster::new(2, 1));
    let fault = Problem::new(ProblemKind::NodeFault, Severity::Warning, "hung", "look");
    report(&mut facts, 1).problems.push(fault);
    facts.observed.extend(stale());
    assert_eq!(outline(&list(&facts)), ["critical node n1 stale-view > node n1"]);
    facts.reachable_managers = None;
    assert_eq!(
        outline(&list(&facts)),
        ["critical node n1 stale-view > cluster > node n1"]
    );
}
