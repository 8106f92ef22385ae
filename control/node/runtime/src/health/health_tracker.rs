//! A pure state machine that schedules a task's health checks and derives its health from their results.
//!
//! The first check runs as soon as the task starts. The task is `Starting` until a check passes, and is checked at the
//! start interval until then. Its failures count only after the start period, and only once in each regular interval.
//! One failure makes a healthy task `Failing`, which removes it from the load balancers.
//! `retries` consecutive failures make a task `Unhealthy`, and the agent then stops it.
//!
//! While its node is starved, the timeouts of a task that has served make it `Failing`, but do not count for up to
//! [`STARVATION_GRACE`]. A replacement would be just as slow, and its start would add to the load.

use std::time::Duration;

use mesh_model::object::Health;

use super::{HealthCheck, ProbeOutcome, Verdict};
use crate::starvation::Resource;

/// Maximum time for which a task's timeouts do not count because its node is starved. A passing check renews the time.
pub const STARVATION_GRACE: Duration = Duration::from_mins(10);

/// Time after a task starts during which a failed health check is not reported. The delay applies only within the
/// health check's start period. Most tasks fail their first check and pass the next. Reporting that first failure would
/// cause a needless write to the replicated store.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(2);
/// Initial minimum time between two health reports that differ only in the check's output. The time doubles after each
/// such report.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Upper limit for the interval between health reports that differ only in the check's output. The interval starts at
/// [`REPORT_INTERVAL`] and doubles after each report.
const REPORT_INTERVAL_MAX: Duration = Duration::from_mins(5);

/// The health state of one task. All times are measured from the task's start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthTracker {
    check: HealthCheck,
    health: Health,
    /// Number of consecutive failures. Failures in the start period do not count unless a check has already passed.
    failures: u32,
    /// Time from which the next failure of a starting task counts.
    counts_from: Duration,
    /// Start of the first check that timed out on a starved node since a check last passed.
    starved_since: Option<Duration>,
    /// Output of the last check, if the check failed.
    output: Option<String>,
    /// The status that was last reported: the task's health, whether `failures` was above 0, and the output of the
    /// latest check if that check had failed.
    reported: (Health, bool, Option<String>),
    /// Earliest time for the next report if only the health check's output has changed. A status change is reported
    /// immediately.
    next_report: Duration,
    report_interval: Duration,
}

impl HealthTracker {
    /// Creates a tracker that continues from the task's last known health. `Health::None` becomes `Starting`.
    pub fn new(check: HealthCheck, known: Health) -> Self {
        let health = if known == Health::None {
            Health::Starting
        } else {
            known
        };
        let is_failing = health == Health::Failing;
        Self {
            counts_from: check.start_period,
            check,
            health,
            failures: is_failing.into(),
            starved_since: None,
            output: None,
            reported: (known, is_failing, None),
            next_report: FIRST_REPORT_DELAY,
            report_interval: REPORT_INTERVAL,
        }
    }

    /// Returns the number of consecutive failures. Failures in the start period do not count unless a check has already
    /// passed.
    pub fn failing_streak(&self) -> u32 {
        self.failures
    }

    fn has_status_changed(&self) -> bool {
        (self.health, self.failures > 0) != (self.reported.0, self.reported.1)
    }

    /// Returns the time from `now` until [`Self::take_report`] should be called. Returns `None` if the health status
    /// and the check's output are unchanged since the last report.
    pub fn next_report_in(&self, now: Duration) -> Option<Duration> {
        if self.has_status_changed() {
            return Some(Duration::ZERO);
        }
        (self.output != self.reported.2).then(|| self.next_report.saturating_sub(now))
    }

    /// Returns the task's health and, if the last check failed, the output of that check. Marks these values as
    /// reported.
    pub fn take_report(&mut self, now: Duration) -> (Health, Option<String>) {
        if self.has_status_changed() {
            self.report_interval = REPORT_INTERVAL;
        }
        self.next_report = now + self.report_interval;
        self.report_interval = REPORT_INTERVAL_MAX.min(self.report_interval * 2);
        self.reported = (self.health, self.failures > 0, self.output.clone());
        (self.health, self.output.clone())
    }

    /// Returns the task's health check settings.
    pub fn check(&self) -> &HealthCheck {
        &self.check
    }

    /// Returns whether `outcome` is a timeout that stops a serving task, unless it has an excuse.
    pub fn needs_excuse(&self, outcome: &ProbeOutcome) -> bool {
        self.is_excusable(outcome) && self.failures.saturating_add(1) >= self.check.retries
    }

    fn is_excusable(&self, outcome: &ProbeOutcome) -> bool {
        outcome.verdict == Verdict::TimedOut && matches!(self.health, Health::Healthy | Health::Failing)
    }

    /// Records the result of a check that ran from `begun` to `ended`, and returns the task's new health.
    ///
    /// `excuse` is called only if a serving task's check has timed out. It returns the resource of which the task is
    /// starved through no fault of its own, if any.
    pub fn record(
        &mut self,
        begun: Duration,
        ended: Duration,
        outcome: &ProbeOutcome,
        excuse: impl FnOnce() -> Option<Resource>,
    ) -> Health {
        if self.is_excusable(outcome)
            && let Some(resource) = excuse()
            && ended < *self.starved_since.get_or_insert(begun) + STARVATION_GRACE
        {
            self.output = Some(format!(
                "{} while the node is starved of {resource}",
                outcome.output
            ));
            self.health = Health::Failing;
            return self.health;
        }
        let early = self.health == Health::Starting && begun < self.counts_from;
        self.output = (!outcome.is_healthy()).then(|| outcome.output.clone());
        match (outcome.is_healthy(), early) {
            (true, _) => {
                self.failures = 0;
                self.starved_since = None;
                self.health = Health::Healthy;
            }
            (false, true) => {}
            (false, false) => {
                self.failures = self.failures.saturating_add(1);
                self.counts_from = ended + self.check.interval;
                self.health = self.failing();
            }
        }
        self.health
    }

    fn failing(&self) -> Health {
        match self.health {
            _ if self.failures >= self.check.retries => Health::Unhealthy,
            Health::Starting => Health::Starting,
            _ => Health::Failing,
        }
    }

    /// Returns the delay before the next check, given that the last one ended at `now`. Returns `None` once the task is
    /// unhealthy.
    pub fn next_probe_in(&self, now: Duration) -> Option<Duration> {
        match self.health {
            Health::Unhealthy => None,
            // The extra checks do not postpone the next check that counts.
            Health::Starting => {
                let until_counted = self.counts_from.checked_sub(now).filter(|it| !it.is_zero());
                Some(
                    self.check
                        .start_interval
                        .min(until_counted.unwrap_or(self.check.interval)),
                )
            }
            _ => Some(self.check.interval),
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_model::spec::{HealthConfig, HealthTest};

    use super::*;
    use crate::health::Probe;

    fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Returns a check with a 1 s interval, a 1 s start period, a 100 ms start interval and three retries.
    fn check() -> HealthCheck {
        HealthCheck {
            probe: Probe::Exec(vec!["x".to_owned()]),
            interval: millis(1000),
            timeout: millis(500),
            start_period: millis(1000),
            start_interval: millis(100),
            retries: 3,
        }
    }

    /// Simulates health checks from time 0 to time `until`. All times are in milliseconds, and each check takes 10 ms.
    /// The callback `healthy` receives the start time of a check and returns whether the check passes. Returns every
    /// change of the health status, with its time.
    fn simulate(mut tracker: HealthTracker, until: u64, healthy: impl Fn(u64) -> bool) -> Vec<(u64, Health)> {
        let (mut now, mut changes, mut known) = (0, Vec::new(), tracker.health);
        while now <= until {
            let outcome = ProbeOutcome::exited(i32::from(!healthy(now)), String::new());
            let health = tracker.record(millis(now), millis(now + 10), &outcome, || None);
            now += 10;
            if health != known {
                changes.push((now, health));
                known = health;
            }
            let Some(wait) = tracker.next_probe_in(millis(now)) else {
                break;
            };
            assert!(!wait.is_zero(), "the delay between checks is never zero");
            now += u64::try_from(wait.as_millis()).unwrap();
        }
        changes
    }

    /// Simulates one health check per second for an hour, all within the start period. `outcome` returns the result of
    /// the check for a given second. Returns the health reports that the tracker produces, each as its time in seconds
    /// and the check's output.
    fn reports(outcome: impl Fn(u64) -> ProbeOutcome) -> Vec<(u64, Option<String>)> {
        let check = HealthCheck {
            start_period: Duration::from_hours(2),
            ..check()
        };
        let mut tracker = HealthTracker::new(check, Health::Starting);
        let report = |second| {
            let now = Duration::from_secs(second);
            tracker.record(now, now, &outcome(second), || None);
            tracker
                .next_report_in(now)?
                .is_zero()
                .then(|| (second, tracker.take_report(now).1))
        };
        (0..3600).filter_map(report).collect()
    }

    #[test]
    fn failed_health_checks_are_not_reported_in_first_two_seconds() {
        assert_eq!(
            reports(|second| ProbeOutcome::exited(i32::from(second < 2), String::new())),
            [(2, None)]
        );
    }

    #[test]
    fn failed_health_check_is_reported_again_only_if_its_output_differs() {
        let output = |second| if second < 100 { "refused" } else { "503" }.to_owned();
        let expected = [(2, Some(output(2))), (100, Some(output(100)))];
        assert_eq!(
            reports(|second| ProbeOutcome::exited(1, output(second))),
            expected
        );
    }

    #[test]
    fn health_reports_back_off_while_check_output_keeps_changing() {
        let reports = reports(|second| ProbeOutcome::exited(1, second.to_string()));
        let times: Vec<_> = reports.iter().map(|(second, _)| *second).take(9).collect();
        assert_eq!(times, [2, 7, 17, 37, 77, 157, 317, 617, 917]);
        assert!(
            reports
                .iter()
                .all(|(second, output)| *output == Some(second.to_string())),
            "{reports:?}"
        );
    }

    #[test]
    fn first_passing_check_makes_task_healthy() {
        assert_eq!(
            simulate(HealthTracker::new(check(), Health::None), 60_000, |_| true),
            [(10, Health::Healthy)]
        );
    }

    #[test]
    fn start_interval_is_used_for_health_checks_during_start_period() {
        let changes = simulate(HealthTracker::new(check(), Health::None), 60_000, |now| {
            now >= 500
        });
        assert_eq!(changes, [(560, Health::Healthy)]);
    }

    #[test]
    fn failed_health_checks_are_counted_only_after_start_period() {
        let changes = simulate(HealthTracker::new(check(), Health::None), 60_000, |_| false);
        // A failed health check is counted only after the start period. The first three counted checks begin at 1100,
        // 2110 and 3120 ms, and each takes 10 ms.
        assert_eq!(changes, [(3130, Health::Unhealthy)]);
        let no_start_period = HealthCheck {
            start_period: Duration::ZERO,
            ..check()
        };
        let changes = simulate(HealthTracker::new(no_start_period, Health::None), 60_000, |_| {
            false
        });
        assert_eq!(changes, [(2030, Health::Unhealthy)]);
    }

    #[test]
    fn task_becomes_healthy_when_check_passes_after_start_period() {
        let changes = simulate(HealthTracker::new(check(), Health::None), 60_000, |now| {
            now > 2000
        });
        assert_eq!(changes, [(2100, Health::Healthy)]);
    }

    #[test]
    fn starting_task_is_checked_often_without_extra_failures() {
        let config = HealthConfig {
            test: HealthTest::Shell("x".to_owned()),
            ..HealthConfig::default()
        };
        let tracker = || HealthTracker::new(HealthCheck::resolve(&config, &config).unwrap(), Health::None);
        assert_eq!(
            simulate(tracker(), 100_000, |now| now > 3000),
            [(3040, Health::Healthy)]
        );
        assert_eq!(
            simulate(tracker(), 100_000, |_| false),
            [(60_030, Health::Unhealthy)]
        );
    }

    #[test]
    fn first_passing_health_check_ends_the_start_period() {
        let long = HealthCheck {
            start_period: millis(3_600_000),
            ..check()
        };
        let changes = simulate(HealthTracker::new(long, Health::None), 60_000, |now| now == 0);
        assert_eq!(
            changes,
            [
                (10, Health::Healthy),
                (1020, Health::Failing),
                (3040, Health::Unhealthy)
            ]
        );
    }

    #[test]
    fn failure_count_is_reset_when_health_check_passes() {
        // Every third check passes, so the task never reaches three consecutive failures.
        let changes = simulate(HealthTracker::new(check(), Health::None), 10_000, |now| {
            (now / 1000).is_multiple_of(3)
        });
        let states: Vec<_> = changes.iter().map(|(_, health)| *health).collect();
        assert!(states.len() >= 5, "{changes:?}");
        for pair in states.chunks(2) {
            assert!(
                pair.starts_with(&[Health::Healthy]) && !pair.contains(&Health::Unhealthy),
                "{changes:?}"
            );
        }
    }

    #[test]
    fn first_failure_makes_task_unhealthy_if_retries_is_one() {
        let strict = HealthCheck {
            retries: 1,
            ..check()
        };
        let changes = simulate(HealthTracker::new(strict, Health::Healthy), 60_000, |now| {
            now < 2000
        });
        assert_eq!(changes, [(2030, Health::Unhealthy)]);
    }

    #[test]
    fn adopted_task_keeps_its_last_known_health() {
        let adopted =
            |known, healthy: bool| simulate(HealthTracker::new(check(), known), 60_000, move |_| healthy);
        assert_eq!(adopted(Health::Healthy, true), []);
        assert_eq!(adopted(Health::Failing, true), [(10, Health::Healthy)]);
        assert_eq!(
            adopted(Health::Failing, false),
            [(1020, Health::Unhealthy)],
            "a failing task is adopted with one failure"
        );
        assert_eq!(
            adopted(Health::Healthy, false),
            [(10, Health::Failing), (2030, Health::Unhealthy)]
        );
    }

    /// Records one check per second for an hour. Returns the second in which the task becomes unhealthy.
    fn unhealthy_at(
        known: Health,
        outcome: impl Fn(u64) -> ProbeOutcome,
        is_starved: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        let mut tracker = HealthTracker::new(check(), known);
        (0..3600).find(|second| {
            let now = Duration::from_secs(*second);
            let excuse = || is_starved(*second).then_some(Resource::Cpu);
            let outcome = outcome(*second);
            let health = tracker.record(now, now, &outcome, excuse);
            assert_eq!(health.serves(), outcome.is_healthy());
            health == Health::Unhealthy
        })
    }

    fn timeout(_second: u64) -> ProbeOutcome {
        ProbeOutcome::timed_out(check().timeout)
    }

    #[test]
    fn timeouts_on_starved_node_count_after_ten_minutes() {
        assert_eq!(unhealthy_at(Health::Healthy, timeout, |_| false), Some(2));
        assert_eq!(unhealthy_at(Health::Healthy, timeout, |_| true), Some(602));
    }

    #[test]
    fn task_keeps_its_retries_until_starvation_ends() {
        assert_eq!(
            unhealthy_at(Health::Healthy, timeout, |second| second < 100),
            Some(102)
        );
    }

    #[test]
    fn only_passing_check_renews_starvation_grace() {
        assert_eq!(
            unhealthy_at(Health::Healthy, timeout, |second| second != 300),
            Some(601)
        );
        let passes_once = |second| match second {
            300 => ProbeOutcome::exited(0, String::new()),
            _ => timeout(second),
        };
        assert_eq!(unhealthy_at(Health::Healthy, passes_once, |_| true), Some(903));
    }

    #[test]
    fn starvation_excuses_neither_failures_nor_starting_tasks() {
        let failure = |_| ProbeOutcome::exited(1, String::new());
        assert_eq!(unhealthy_at(Health::Healthy, failure, |_| true), Some(2));
        assert_eq!(unhealthy_at(Health::Starting, timeout, |_| true), Some(3));
    }

    #[test]
    fn start_grace_spares_slow_starter_until_its_deadline() {
        let tracker = || HealthTracker::new(check().with_start_grace(Some(millis(30_000))), Health::None);
        assert!(matches!(
            simulate(tracker(), 60_000, |now| now > 20_000)[..],
            [(_, Health::Healthy)]
        ));
        assert!(matches!(
            simulate(tracker(), 60_000, |_| false)[..],
            [(30_000.., Health::Unhealthy)]
        ));
    }
}
