//! Decides in each polling round whether a canary continues, is withdrawn, fails or passes.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_model::canary_analysis::{Analysis, Evidence, Finding, Outcomes, SUCCESSES_MIN, Symptom, Verdict};
use mesh_model::id::NodeId;
use mesh_model::time::Timestamp;
use mesh_traffic::{Edge, GrpcStatus, VersionReport};

use super::sampler::{Sampler, Source, Traffic};
use super::symptoms::{Tally, WINDOWS_MIN, Windows};
use super::{FAILED_CONNECTIONS_MIN, SCALE, add_scaled};
use crate::features::canary_analysis;

/// Time after which an update is put on hold if the canary has too little traffic. That means fewer than [`RATE_MIN`]
/// successful HTTP requests per second, and fewer than `SUCCESSES_MIN` in total.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(30);
const RATE_MIN: u64 = 2;
/// Maximum time to wait for a verdict after the update's monitor period has ended. The update is then put on hold.
const RESULT_TIMEOUT: Duration = Duration::from_mins(5);

/// Maximum number of polling rounds for which requests to one version are kept while the other version has received
/// none. They are then discarded, because requests that are far apart in time are not comparable.
const PAIRING_ROUNDS: u32 = 8;

/// Number of rounds without a request after which the canary counts as having lost its callers.
const IDLE_ROUNDS: u32 = 5;

/// Time for which the old version is watched after it has taken over the canary's connections.
const CONFIRMATION: Duration = Duration::from_secs(5);
/// Maximum number of times that a withdrawn canary returns. Each withdrawal resets connections.
const RETURNS_MAX: u32 = 3;
/// Factor by which a withdrawn canary's failure rate must exceed the old version's for a rollback.
const CLEARLY_WORSE: f64 = 10.0;
/// Maximum number of rounds with traffic within which steady failures must have withdrawn the canary.
const STEADY_ROUNDS_MAX: usize = 256;

/// Number of sources from which the failures of one outside client no longer suffice for a rollback.
const MANY_SOURCES: usize = 3;
/// Number of requests per new connection from which the callers count as keeping their connections.
const POOLED_REQUESTS: u64 = 10;

/// The state of one canary's analysis on the leader.
#[derive(Debug)]
pub struct Analyzer {
    analysis: Analysis,
    sampler: Sampler,
    trial: Trial,
    returns: u32,
}

/// The observations since the canary last entered the traffic. They do not survive a change of the leader.
#[derive(Debug, Default)]
struct Trial {
    windows: Windows,
    /// The outcomes on edges where only one version has had requests so far, with their age in rounds.
    unpaired: BTreeMap<Edge, ([Outcomes; 2], u32)>,
    /// The outcomes on both versions, by the group of outside clients. Other callers have the group 0.
    clients: BTreeMap<u64, [Outcomes; 2]>,
    /// The canary's outcomes in its first rounds with traffic.
    rounds: Vec<Outcomes>,
    /// The number of rounds since the last request to the canary.
    idle_rounds: u32,
    total: Traffic,
    /// The HTTP requests that are waiting now, on the canary and on the old version, by client group.
    waiting: BTreeMap<u64, [u64; 2]>,
    withdrawal: Option<(Timestamp, Symptom, Tally)>,
}

impl Analyzer {
    /// Continues the stored `analysis`.
    pub fn new(analysis: Analysis) -> Self {
        Self {
            analysis,
            sampler: Sampler::default(),
            trial: Trial::default(),
            returns: 0,
        }
    }

    /// Adds the cumulative counters that the nodes have just reported, and returns the updated analysis.
    ///
    /// `ready_at` is the stored [`Analysis::ready_at`]. The canary may be slow for the `monitor` period from that time,
    /// and cannot pass before the period has ended.
    pub fn add_round(
        &mut self,
        round: impl IntoIterator<Item = (NodeId, Vec<VersionReport>)>,
        ready_at: Option<Timestamp>,
        monitor: Duration,
        now: Timestamp,
    ) -> &Analysis {
        let sources = self.sampler.sample(self.analysis.spec_version, round);
        self.analysis.ready_at = ready_at;
        self.analysis.verdict = match self.analysis.verdict {
            verdict if verdict.is_final() => verdict,
            _ if self.analysis.is_withdrawn() => self.confirm(&sources, now),
            _ => {
                self.trial.windows.history = self.sampler.history(self.analysis.spec_version);
                let (warm_at, evidence) = (ready_at.map(|at| at + monitor), &mut self.analysis.evidence);
                self.trial
                    .add(&sources, warm_at.is_some_and(|at| at <= now), evidence);
                add_scaled(
                    &mut evidence.expected_failures,
                    self.trial.windows.close(warm_at, now),
                );
                self.decide(monitor, now)
            }
        };
        &self.analysis
    }

    fn decide(&mut self, monitor: Duration, now: Timestamp) -> Verdict {
        self.analysis.finding = None;
        self.analysis.evidence.grpc_status = self.trial.total.grpc_status(Symptom::Failures);
        let evidence = &self.analysis.evidence;
        if canary_analysis::is_worse(evidence) && self.is_corroborated() {
            return Verdict::Failed;
        }
        let age = self.analysis.ready_at.map(|at| now.since(at));
        let is_starved = age.is_some_and(|age| {
            age >= TRAFFIC_TIMEOUT
                && evidence.canary.http_successes < SUCCESSES_MIN.min(age.as_secs() * RATE_MIN)
        });
        let is_warm = age >= Some(monitor);
        if let Some((symptom, tally)) = self
            .lasting_symptom()
            .or_else(|| self.stalled(is_warm, is_starved))
        {
            self.trial.withdrawal = Some((now, symptom, tally));
            self.analysis.evidence.grpc_status = self.trial.total.grpc_status(symptom);
            let Tally {
                affected, requests, ..
            } = tally;
            self.analysis.finding = Some(Finding::Withdrawn {
                symptom,
                affected,
                requests,
            });
            return Verdict::Running;
        }
        let ([_, client_errors, latency], hanging) = (self.trial.windows.records, self.hanging(None));
        let is_clear =
            client_errors.is_clear() && latency.is_clear() && hanging.excess() <= hanging.expected.ceil();
        // One client could hide the failures of the others, by making its own requests to the old version fail.
        let is_masked = self
            .trial
            .failures_of_others()
            .any(|it| it.is_significant() && it.exceeds(Symptom::Failures));
        if is_warm && is_clear && !is_masked && canary_analysis::is_as_good(evidence) {
            Verdict::Passed
        } else if is_starved {
            self.analysis.finding = self.trial.starvation();
            Verdict::TooLittleTraffic
        } else if age >= Some(monitor.saturating_add(RESULT_TIMEOUT)) {
            Verdict::Inconclusive
        } else {
            Verdict::Running
        }
    }

    /// Returns a symptom that has lasted long enough to withdraw the canary. Weaker evidence must last twice as long.
    fn lasting_symptom(&self) -> Option<(Symptom, Tally)> {
        Symptom::COUNTED
            .into_iter()
            .zip(self.trial.windows.records)
            .find_map(|(symptom, record)| {
                let (windows, tally) = record.streak;
                let is_strong = || symptom == Symptom::Failures && self.is_corroborated();
                let is_lasting = windows >= 2 * WINDOWS_MIN && record.is_mostly_bad();
                (tally.is_significant() && (is_lasting || (windows >= WINDOWS_MIN && is_strong())))
                    .then_some((symptom, tally))
            })
    }

    /// Returns a symptom that fills no windows, because the callers wait for ever or have moved to the old version.
    fn stalled(&self, is_warm: bool, is_starved: bool) -> Option<(Symptom, Tally)> {
        let (Evidence { canary, baseline, .. }, hanging) = (&self.analysis.evidence, self.hanging(None));
        if is_warm && self.is_hanging(is_starved) {
            return Some((Symptom::Hanging, hanging));
        }
        let mut failures = Tally::new(
            (canary.requests, canary.failed),
            (baseline.requests, baseline.failed),
        );
        // Both versions may have begun to fail at once, which shows when the open window has been judged.
        failures.expected = failures
            .expected
            .max(self.analysis.evidence.expected_failures as f64 / SCALE);
        if self.trial.idle_rounds < IDLE_ROUNDS
            || self
                .trial
                .windows
                .tally(Symptom::Failures, |it| &it.canary)
                .affected
                != 0
        {
            return None;
        }
        let has_lost_callers = self.trial.starvation() == Some(Finding::KeptConnections);
        (is_starved && has_lost_callers && self.is_clearly_worse() && failures.exceeds(Symptom::Failures))
            .then_some((Symptom::Failures, failures))
    }

    /// Returns whether the canary's waiting requests stand out, even without any one outside client if there are many.
    fn is_hanging(&self, is_starved: bool) -> bool {
        let stands_out =
            |tally: Tally| tally.exceeds(Symptom::Hanging) && (is_starved || tally.is_significant());
        let outside = self.trial.waiting.keys().filter(|client| **client != 0);
        let mut others = outside.map(|client| self.hanging(Some(*client)));
        // Do not wait for corroboration for ever if no other caller reaches the canary.
        stands_out(self.hanging(None))
            && (self.sampler.source_count() < MANY_SOURCES
                || others.all(|it| stands_out(it) || (is_starved && it.requests == 0)))
    }

    /// Compares the waiting requests of both versions, ignoring the client group `without`.
    fn hanging(&self, without: Option<u64>) -> Tally {
        let ignored = without
            .and_then(|it| self.trial.clients.get(&it))
            .copied()
            .unwrap_or_default();
        let count = |version: usize, all: Outcomes| {
            let others = self.trial.waiting.iter().filter(|(it, _)| Some(**it) != without);
            let waiting = others.map(|(_, it)| it[version]).fold(0, u64::saturating_add);
            (
                all.requests
                    .saturating_sub(ignored[version].requests)
                    .saturating_add(waiting),
                waiting,
            )
        };
        Tally::new(
            count(0, self.analysis.evidence.canary),
            count(1, self.analysis.evidence.baseline),
        )
    }

    fn is_clearly_worse(&self) -> bool {
        let Evidence { canary, baseline, .. } = &self.analysis.evidence;
        canary.failure_rate() > CLEARLY_WORSE * baseline.failure_rate()
    }

    /// Returns whether the canary's failures stand out even without any one outside client, if the service has many.
    fn is_corroborated(&self) -> bool {
        self.trial.failures(None).affected >= FAILED_CONNECTIONS_MIN
            && (self.sampler.source_count() < MANY_SOURCES
                || self.trial.failures_of_others().all(Tally::is_significant))
    }

    /// Watches whether the symptom of a withdrawn canary follows its connections to the old version.
    fn confirm(&mut self, sources: &BTreeMap<Source, Traffic>, now: Timestamp) -> Verdict {
        let Some((at, symptom, before)) = self.trial.withdrawal else {
            return Verdict::Inconclusive;
        };
        for ((edge, _), traffic) in sources {
            self.trial.windows.add(edge, traffic);
            self.analysis.evidence.baseline.add(traffic.outcomes()[1]);
        }
        if now.since(at) < CONFIRMATION {
            return Verdict::Running;
        }
        self.trial.withdrawal = None;
        let after = self.trial.windows.tally(symptom, |it| &it.baseline);
        let has_followed = after.is_significant()
            && after.excess() >= before.excess() / 2.0
            && (symptom != Symptom::Latency || after.exceeds(symptom));
        let has_ended = !after.is_significant() && after.requests >= before.requests / 4;
        let canary = self.analysis.evidence.canary;
        // One failing connection among many good ones points to its client.
        let is_widespread =
            canary.failed_connections >= FAILED_CONNECTIONS_MIN.min(self.trial.total.canary.opened / 2);
        let is_suspected = symptom == Symptom::Failures
            && before.is_significant()
            && is_widespread
            && self.is_corroborated();
        if is_suspected && has_ended && self.trial.fails_steadily() && self.is_clearly_worse() {
            self.analysis.finding = None;
            return Verdict::Failed;
        }
        // On short connections, a few more failures are enough for a verdict.
        let is_decidable = is_suspected
            && canary.failed_connections > canary.failed / 2
            && self.trial.starvation().is_none();
        if (has_followed || is_decidable) && self.returns < RETURNS_MAX {
            (self.trial, self.returns) = (Trial::default(), self.returns + 1);
            (self.analysis.evidence, self.analysis.finding) = (Evidence::default(), None);
            return Verdict::Running;
        }
        Verdict::Inconclusive
    }
}

impl Trial {
    fn add(&mut self, sources: &BTreeMap<Source, Traffic>, is_warm: bool, evidence: &mut Evidence) {
        let add = |sum: &mut [Outcomes; 2], new: [Outcomes; 2]| {
            sum.iter_mut().zip(new).for_each(|(sum, it)| sum.add(it));
        };
        let (mut round, mut http) = ([Outcomes::default(); 2], BTreeMap::<u64, Traffic>::new());
        for ((edge, client), traffic) in sources {
            let mut outcomes = traffic.outcomes();
            add(&mut round, outcomes);
            add(self.clients.entry(*client).or_default(), outcomes);
            // A version that is still warming up loses a few impatient callers.
            let late = traffic.canary.grpc_calls(GrpcStatus::DEADLINE_EXCEEDED);
            let excused = if is_warm || !traffic.is_http {
                0
            } else {
                traffic.canary.abandoned.saturating_add(late)
            };
            outcomes[0].failed = outcomes[0].failed.saturating_sub(excused);
            add(&mut self.unpaired.entry(edge.clone()).or_default().0, outcomes);
            self.windows.add(edge, traffic);
            self.total.add(traffic);
            if traffic.is_http {
                http.entry(*client).or_default().add(traffic);
            }
        }
        self.waiting = http
            .into_iter()
            .map(|(client, it)| (client, [it.canary.waiting, it.baseline.waiting]))
            .collect();
        self.idle_rounds = if round[0].requests == 0 {
            self.idle_rounds.saturating_add(1)
        } else {
            0
        };
        evidence.canary.add(round[0]);
        evidence.baseline.add(round[1]);
        if round[0].requests != 0 && self.rounds.len() < STEADY_ROUNDS_MAX {
            self.rounds.push(round[0]);
        }
        self.unpaired.retain(|_, ([canary, baseline], rounds)| {
            let is_complete = canary.requests != 0 && baseline.requests != 0;
            if is_complete {
                canary_analysis::compare(evidence, *canary, *baseline);
            }
            *rounds += 1;
            !is_complete && canary.requests.max(baseline.requests) != 0 && *rounds < PAIRING_ROUNDS
        });
    }

    /// Compares the canary's failures with twice the old version's, ignoring the client group `without`.
    fn failures(&self, without: Option<u64>) -> Tally {
        let [mut canary, mut baseline] = [Outcomes::default(); 2];
        for (_, [own, other]) in self.clients.iter().filter(|(it, _)| Some(**it) != without) {
            canary.add(*own);
            baseline.add(*other);
        }
        Tally::new(
            (canary.requests, canary.failed),
            (baseline.requests, baseline.failed.saturating_mul(2)),
        )
    }

    /// Returns, for each group of outside clients, the failures of all other callers.
    fn failures_of_others(&self) -> impl Iterator<Item = Tally> {
        self.clients
            .keys()
            .filter(|client| **client != 0)
            .map(|client| self.failures(Some(*client)))
    }

    /// Returns whether the canary has failed at the same rate from its first request to its last, within three standard
    /// deviations. A burst of errors with another cause begins later or ends earlier.
    fn fails_steadily(&self) -> bool {
        let [mut all, mut first] = [Outcomes::default(); 2];
        self.rounds.iter().for_each(|round| all.add(*round));
        let rate = all.failure_rate();
        self.rounds.len() < STEADY_ROUNDS_MAX
            && self.rounds.iter().all(|round| {
                first.add(*round);
                let (count, share) = (first.requests as f64, first.requests as f64 / all.requests as f64);
                let deviation = (count * (1.0 - share) * rate * (1.0 - rate)).sqrt();
                (first.failed as f64 - count * rate).abs() <= 3.0 * deviation + 0.5
            })
    }

    /// Returns why the canary has too little traffic, unless the whole service has.
    fn starvation(&self) -> Option<Finding> {
        let Traffic {
            canary,
            baseline,
            is_http,
        } = &self.total;
        let connections = baseline.opened.saturating_add(canary.opened);
        if *is_http {
            (baseline.response_count() / POOLED_REQUESTS > connections).then_some(Finding::KeptConnections)
        } else {
            (connections != 0 || baseline.open != 0).then_some(Finding::NotHttp)
        }
    }
}
