//! Detects symptoms that persist over several windows of time, however few connections carry the requests.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_model::canary_analysis::{SLOW_FACTOR, Symptom};
use mesh_model::time::Timestamp;
use mesh_traffic::{Counts, Edge};

use super::sampler::Traffic;

/// Minimum length of a window.
const WINDOW: Duration = Duration::from_secs(1);
/// Number of requests to the canary that end a window. The same number to the old version makes a new reference.
const WINDOW_REQUESTS: u64 = 20;
/// Length of a window with fewer requests.
const SPARSE_WINDOW: Duration = Duration::from_secs(5);
/// Number of windows that a symptom must last to count, and that must have been judged before a promotion.
pub(super) const WINDOWS_MIN: u32 = 3;

/// A response is slow if it takes [`SLOW_FACTOR`] times the old version's median, plus this many microseconds.
const SLOW_MARGIN_MICROS: u64 = 2_000;

/// Minimum number of affected requests, beyond those that chance explains, for a difference to be significant.
const EXCESS_MIN: f64 = 5.0;

/// Returns the fraction of the requests by which the canary may exceed the old version.
fn tolerance(symptom: Symptom) -> f64 {
    match symptom {
        Symptom::Failures => 0.03,
        Symptom::ClientErrors | Symptom::Hanging => 0.1,
        Symptom::Latency => 0.25,
    }
}

/// Compares `counts` with `reference`, which is traffic to the old version on the same edge.
fn tally(symptom: Symptom, counts: &Counts, reference: &Counts, is_http: bool) -> Tally {
    let count = |counts: &Counts| match (symptom, reference.latency.percentile(50)) {
        (Symptom::Failures, _) => counts.outcomes(is_http),
        (Symptom::ClientErrors, _) => (counts.response_count(), counts.responses[3]),
        (Symptom::Latency, Some(median)) => {
            let fast = counts
                .latency
                .count_below(SLOW_FACTOR * median + SLOW_MARGIN_MICROS);
            (counts.latency.count(), counts.latency.count() - fast)
        }
        (Symptom::Latency | Symptom::Hanging, _) => (0, 0),
    };
    Tally::new(count(counts), count(reference))
}

/// The number of requests that have a symptom.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tally {
    pub requests: u64,
    pub affected: u64,
    /// The number that would be affected at the old version's rate.
    pub expected: f64,
}

impl Tally {
    /// Creates a tally from two pairs of all requests and affected requests.
    pub(super) fn new((requests, affected): (u64, u64), reference: (u64, u64)) -> Self {
        Self {
            requests,
            affected,
            expected: requests as f64 * reference.1 as f64 / reference.0.max(1) as f64,
        }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            requests: self.requests.saturating_add(other.requests),
            affected: self.affected.saturating_add(other.affected),
            expected: self.expected + other.expected,
        }
    }

    pub(super) fn excess(self) -> f64 {
        self.affected as f64 - self.expected
    }

    /// Returns whether the excess is beyond the tolerance for `symptom` by two standard deviations.
    pub(super) fn exceeds(self, symptom: Symptom) -> bool {
        self.excess() > tolerance(symptom) * self.requests as f64 + 2.0 * self.expected.sqrt()
    }

    pub(super) fn is_significant(self) -> bool {
        self.excess() >= EXCESS_MIN + 4.0 * self.expected.sqrt()
    }
}

/// The results of all windows for one symptom.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Record {
    windows: u32,
    bad_windows: u32,
    /// The number of bad windows since the last good one, and their sum.
    pub streak: (u32, Tally),
}

impl Record {
    fn add(&mut self, tally: Tally, is_bad: bool) {
        self.windows += 1;
        self.bad_windows += u32::from(is_bad);
        self.streak = if is_bad {
            (self.streak.0 + 1, self.streak.1.plus(tally))
        } else {
            Default::default()
        };
    }

    /// Returns whether the symptom is absent, apart from short bursts.
    pub(super) fn is_clear(self) -> bool {
        self.windows >= WINDOWS_MIN && self.streak.0 == 0 && self.bad_windows <= self.windows / 4
    }

    pub(super) fn is_mostly_bad(self) -> bool {
        self.bad_windows > self.windows / 2
    }
}

/// The open window, and the results of the earlier ones.
///
/// The versions are compared separately for each edge. In a comparison of totals, the canary could look worse only
/// because it serves a different mix of callers.
#[derive(Debug, Default)]
pub(super) struct Windows {
    opened_at: Timestamp,
    current: BTreeMap<Edge, Traffic>,
    /// The latest traffic to the old version. A caller with one connection never uses both versions at once.
    reference: BTreeMap<Edge, Counts>,
    /// The latency reference for edges on which the old version has not responded during the analysis.
    pub history: BTreeMap<Edge, Counts>,
    /// The results, in the order of [`Symptom::COUNTED`].
    pub records: [Record; 3],
}

impl Windows {
    pub(super) fn add(&mut self, edge: &Edge, traffic: &Traffic) {
        self.current.entry(edge.clone()).or_default().add(traffic);
    }

    /// Judges the open window if it is complete, and returns the number of failures that the old version would have had
    /// with the canary's requests. Latency counts only in windows that begin after `warm_at`.
    pub(super) fn close(&mut self, warm_at: Option<Timestamp>, now: Timestamp) -> f64 {
        let requests = self
            .current
            .values()
            .map(|it| it.outcomes()[0].requests)
            .fold(0, u64::saturating_add);
        let length = if requests < WINDOW_REQUESTS {
            SPARSE_WINDOW
        } else {
            WINDOW
        };
        if requests != 0 && now.since(self.opened_at) < length {
            return 0.0;
        }
        for (edge, traffic) in &self.current {
            let reference = self.reference.entry(edge.clone()).or_default();
            if traffic.outcomes()[1].requests >= WINDOW_REQUESTS {
                *reference = Counts::default();
            }
            reference.add(&traffic.baseline);
        }
        let tallies = Symptom::COUNTED.map(|symptom| self.tally(symptom, |it| &it.canary));
        let is_warm = warm_at.is_some_and(|at| at <= self.opened_at);
        for ((symptom, tally), record) in Symptom::COUNTED.into_iter().zip(tallies).zip(&mut self.records) {
            if tally.requests != 0 && (is_warm || symptom != Symptom::Latency) {
                record.add(tally, tally.exceeds(symptom));
            }
        }
        (self.opened_at, self.current) = (now, BTreeMap::new());
        tallies[0].expected
    }

    /// Compares one `version` in the open window with the old version's reference.
    pub(super) fn tally(&self, symptom: Symptom, version: fn(&Traffic) -> &Counts) -> Tally {
        let none = Counts::default();
        let tallies = self.current.iter().map(|(edge, traffic)| {
            let mut reference = self.reference.get(edge).unwrap_or(&none);
            if symptom == Symptom::Latency && reference.latency.count() == 0 {
                reference = self.history.get(edge).unwrap_or(&none);
            }
            tally(symptom, version(traffic), reference, traffic.is_http)
        });
        tallies.fold(Tally::default(), Tally::plus)
    }
}
