//! Statistics and failures of simulation runs.

use std::collections::BTreeMap;
use std::fmt;

use crate::fault::{FAULTS, Fault};
use crate::invariants::Violation;

/// Statistics of one simulation run, or the totals of several runs.
#[derive(Debug, Clone, Default)]
pub struct Report {
    pub trace: u64,
    pub events: u64,
    pub terms: u64,
    pub committed: u64,
    pub conflicts: u64,
    pub lost: u64,
    pub changes: u64,
    pub reads: u64,
    pub snapshots: u64,
    pub crashes: u64,
    pub running: u64,
    /// Number of agent sessions that began with an incremental update instead of the full set of assignments.
    pub resumed: u64,
    pub faults: BTreeMap<Fault, u64>,
}

impl Report {
    pub fn add(&mut self, other: &Self) {
        self.trace ^= other.trace;
        self.events += other.events;
        self.terms += other.terms;
        self.committed += other.committed;
        self.conflicts += other.conflicts;
        self.lost += other.lost;
        self.changes += other.changes;
        self.reads += other.reads;
        self.snapshots += other.snapshots;
        self.crashes += other.crashes;
        self.running += other.running;
        self.resumed += other.resumed;
        for (fault, count) in &other.faults {
            *self.faults.entry(*fault).or_default() += count;
        }
    }

    /// Asserts that the simulation runs injected every kind of fault and produced enough commits, elections and other
    /// events. An idle simulation would find no bugs. Does nothing if `seeds` is less than 20.
    pub fn assert_enough_activity(&self, seeds: u64) {
        if seeds < 20 {
            return;
        }
        for fault in FAULTS.into_iter().chain([Fault::ClockStep]) {
            assert!(self.faults.contains_key(&fault), "{fault:?} was never injected");
        }
        for (what, count, floor) in [
            ("commits", self.committed, 50),
            ("reads", self.reads, 5),
            ("elections", self.terms, 3),
            ("membership changes", self.changes, 1),
            ("crashes", self.crashes, 2),
            ("running tasks", self.running, 3),
            ("resumed sessions", self.resumed, 3),
        ] {
            assert!(count >= floor * seeds, "only {count} {what} in {seeds} seeds");
        }
        assert!(
            self.lost > 0 && self.snapshots > 0 && self.conflicts > 0,
            "{self}"
        );
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} events, {} terms, {} commits, {} conflicts, {} lost proposals, {} membership changes, {} reads, {} snapshots \
             installed, {} crashes, {} sessions resumed, {} tasks running at the end, faults {:?}, trace {:016x}",
            self.events,
            self.terms,
            self.committed,
            self.conflicts,
            self.lost,
            self.changes,
            self.reads,
            self.snapshots,
            self.crashes,
            self.resumed,
            self.running,
            self.faults,
            self.trace
        )
    }
}

/// A run that violated an invariant.
#[derive(Debug)]
pub struct Failure {
    pub violation: Violation,
    /// Hash of all events that the simulation recorded before the invariant was violated.
    pub trace: u64,
    pub events: u64,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} (after {} events, trace {:016x})",
            self.violation, self.events, self.trace
        )
    }
}
