//! A balancer's opinion of one task: its speed, its failures and its ejection.
//!
//! tower's peak EWMA is not used, because it turns differences of a fraction of a millisecond into very uneven shares.

use std::time::Duration;

use tokio::time::Instant;

/// Time in which a new or returning task reaches its full weight.
pub const SLOW_START: Duration = Duration::from_secs(10);
/// The fraction of its weight with which a task starts.
const WARMTH_MIN: f64 = 0.1;
/// The time that is added to each latency, so that a local task is not preferred for its shorter path.
const LATENCY_FLOOR: Duration = Duration::from_millis(1);
/// Number of responses over which the latency is averaged.
const LATENCY_SAMPLES: u8 = 8;
/// The number that is added to the requests in flight, so that a few streams do not count as overload.
const LOAD_FLOOR: f64 = 3.0;
/// The factor by which a task must be worse than another task to lose its turn.
const TOLERANCE: f64 = 2.0;
/// Maximum number of turns that a slow task loses before its latency is measured again.
const LOST_TURNS_MAX: u8 = 32;
/// Maximum number of lost turns that a task gets back once it has recovered. Brief stalls then leave the shares even.
const TURNS_OWED_MAX: i16 = 128;
/// Number of outcomes at which the counts are halved.
const WINDOW: u8 = 40;
/// Minimum number of recent failures for an ejection.
const FAILURES_MIN: u8 = 5;
/// The first and the longest duration of an ejection. The duration doubles while the task keeps failing.
const EJECTION: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(30));
/// Time for which a task gets no retries after [`FAILURES_MIN`] consecutive [`Outcome::Unavailable`].
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The result of one attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Success,
    /// An error of the server that is never retried.
    Failure,
    /// A broken connection, or a status that `mesh.retry` repeats.
    Unavailable,
}

pub struct Health {
    /// Number of requests that wait for the headers of their response.
    pub waiting: u32,
    /// The end of the slow start. The task is ejected until the slow start begins.
    warm_at: Instant,
    /// The moving average of the latency's logarithm, which a single slow request hardly changes.
    log_latency: f64,
    samples: u8,
    /// Number of turns that the task has lost since its latest request.
    lost_turns: u8,
    /// Number of turns lost, minus those taken from other tasks.
    turns_owed: i16,
    /// Number of turns that the task loses before it gets a request anyway.
    probe_interval: u8,
    outcomes: u8,
    failures: u8,
    /// The time of the latest outcome, if that outcome was not a success.
    failed_at: Option<Instant>,
    /// Number of consecutive [`Outcome::Unavailable`].
    unavailable: u8,
    next_ejection: Duration,
}

impl Health {
    pub fn new(warm_at: Instant) -> Self {
        Self {
            waiting: 0,
            warm_at,
            log_latency: 0.0,
            samples: 0,
            lost_turns: 0,
            turns_owed: 0,
            probe_interval: 1,
            outcomes: 0,
            failures: 0,
            failed_at: None,
            unavailable: 0,
            next_ejection: EJECTION.0,
        }
    }

    /// Returns the fraction of its weight that the task has reached.
    pub fn warmth(&self, now: Instant) -> f64 {
        (1.0 - (self.warm_at - now).div_duration_f64(SLOW_START)).max(WARMTH_MIN)
    }

    pub fn is_ejected(&self, now: Instant) -> bool {
        self.warm_at - now > SLOW_START
    }

    pub fn accepts_retries(&self, now: Instant) -> bool {
        self.unavailable < FAILURES_MIN || self.failed_at.is_none_or(|at| now - at > RETRY_PAUSE)
    }

    /// Returns whether the latest request has succeeded.
    pub fn is_working(&self) -> bool {
        self.outcomes > 0 && self.failed_at.is_none()
    }

    pub fn failure_rate(&self) -> f64 {
        f64::from(self.failures) / f64::from(self.outcomes.max(1))
    }

    /// Records the time to a response. A request that failed or was cancelled `is_lower_bound`, and never makes the task
    /// look faster.
    pub fn record_latency(&mut self, latency: Duration, is_lower_bound: bool) {
        let change = (latency + LATENCY_FLOOR).div_duration_f64(LATENCY_FLOOR).ln() - self.log_latency;
        if is_lower_bound && (change < 0.0 || self.samples == 0) {
            return;
        }
        self.samples = LATENCY_SAMPLES.min(self.samples + 1);
        // Probes are rare, so each must count for more.
        self.log_latency += change / f64::from(if self.probe_interval > 1 { 2 } else { self.samples });
    }

    /// Decides whether `rival` gets this task's turn. `relative_weight` is this task's weight divided by the rival's.
    pub fn loses_turn(&mut self, rival: &mut Self, relative_weight: f64) -> bool {
        let is_measured = self.samples.min(rival.samples) == LATENCY_SAMPLES;
        let slowness = if is_measured {
            (self.log_latency - rival.log_latency).exp()
        } else {
            1.0
        };
        let load = (f64::from(self.waiting) / relative_weight.max(1.0) + LOAD_FLOOR)
            / (f64::from(rival.waiting) * relative_weight.min(1.0) + LOAD_FLOOR);
        // A task that fails quickly looks fast and idle.
        let cost = if rival.failed_at.is_some() {
            0.0
        } else {
            slowness * load
        };
        let loses = if cost <= TOLERANCE {
            (self.lost_turns, self.probe_interval) = (0, 1);
            cost * TOLERANCE >= 1.0 && rival.turns_owed > self.turns_owed + 1
        } else if self.lost_turns >= self.probe_interval && load <= TOLERANCE {
            (self.lost_turns, self.probe_interval) = (0, LOST_TURNS_MAX.min(2 * self.probe_interval));
            false
        } else {
            self.lost_turns = self.lost_turns.saturating_add(1);
            true
        };
        self.turns_owed = (self.turns_owed + i16::from(loses)).min(TURNS_OWED_MAX);
        rival.turns_owed = (rival.turns_owed - i16::from(loses)).max(-TURNS_OWED_MAX);
        loses
    }

    /// Records an outcome, and returns whether the task has to be [compared with its peers](Self::eject_if_outlier). The
    /// counts survive an ejection, so one failure after the task's return ejects it again.
    pub fn record(&mut self, outcome: Outcome, now: Instant) -> bool {
        let has_failed = outcome != Outcome::Success;
        if self.outcomes == WINDOW {
            (self.outcomes, self.failures) = (self.outcomes / 2, self.failures / 2);
        }
        self.outcomes += 1;
        self.failures += u8::from(has_failed);
        self.failed_at = has_failed.then_some(now);
        self.unavailable = if outcome == Outcome::Unavailable {
            self.unavailable.saturating_add(1)
        } else {
            0
        };
        if self.failures < FAILURES_MIN {
            self.next_ejection = EJECTION.0;
        }
        has_failed && self.failures >= FAILURES_MIN && !self.is_ejected(now)
    }

    /// Ejects the task if its failure rate is at least 20 percentage points above twice the `usual` rate.
    pub fn eject_if_outlier(&mut self, usual: f64, now: Instant) -> bool {
        let is_outlier = self.failure_rate() >= 0.2 + 2.0 * usual;
        if is_outlier {
            self.warm_at = now + self.next_ejection + SLOW_START;
            self.next_ejection = EJECTION.1.min(2 * self.next_ejection);
        }
        is_outlier
    }

    pub fn end_ejection(&mut self, now: Instant) {
        self.warm_at = now + SLOW_START;
    }
}
