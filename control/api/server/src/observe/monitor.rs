//! The leader's periodic check for problems, which also notifies the webhook and requests the heartbeat URL.
//!
//! [`mesh_problems::incidents`] makes the decisions. The check and the two receivers run concurrently, so a receiver that
//! hangs delays only its own next request.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mesh_api::status::{Problem, ProblemKind, Severity};
use mesh_core::object::{Cluster, Monitoring};
use mesh_core::store::{Store, Transaction, Write};
use mesh_core::time::Timestamp;
use mesh_problems::incidents::{Message, Tracker};
use mesh_raft::transact;
use mesh_rpc::clock::now;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::ObserveApi;
use super::diagnostics::{self, Depth, compute, monitoring};
use super::notifications::{Failure, ReceiverKind, Target};
use crate::error::ApiError;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two successful requests for the heartbeat URL. The next check after it makes the request.
const HEARTBEAT_PAUSE: Duration = Duration::from_secs(55);
/// Minimum time between two tests of the gateways' ports, while they are reachable.
const PORT_TEST_PAUSE: Duration = Duration::from_secs(25);
/// Time between two messages to the webhook. Slack accepts one per second.
const MESSAGE_PAUSE: Duration = Duration::from_secs(2);

/// The results of this node's periodic checks. They are empty unless the node is the leader.
#[derive(Debug, Default)]
pub struct Monitor(Mutex<Results>);

#[derive(Debug, Default)]
struct Results {
    tracker: Tracker,
    last_check: Option<Check>,
    /// The failure of the last request to a receiver, and its time.
    failures: BTreeMap<ReceiverKind, (Failure, Instant)>,
    /// The problems that the last test of the gateways' ports has found.
    blocked_ports: Vec<Problem>,
}

/// The result of one check.
#[derive(Debug, Clone)]
pub struct Check {
    pub at: Timestamp,
    pub problems: Vec<Problem>,
}

impl Monitor {
    fn lock(&self) -> MutexGuard<'_, Results> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn tracker(&self) -> Tracker {
        self.lock().tracker.clone()
    }

    pub(super) fn last_check(&self) -> Option<Check> {
        self.lock().last_check.clone()
    }

    pub(super) fn failure(&self, kind: ReceiverKind) -> Option<Failure> {
        self.lock().failures.get(&kind).map(|(failure, _)| failure.clone())
    }

    pub(super) fn set_failure(&self, kind: ReceiverKind, failure: Option<Failure>) {
        let failures = &mut self.lock().failures;
        failures.remove(&kind);
        failures.extend(failure.map(|failure| (kind, (failure, Instant::now()))));
    }

    /// Returns whether the pause that the receiver has requested still lasts.
    fn is_paused(&self, kind: ReceiverKind) -> bool {
        self.lock().failures.get(&kind).is_some_and(|(failure, at)| Some(at.elapsed()) < failure.pause)
    }

    pub(super) fn set_blocked_ports(&self, problems: Vec<Problem>) {
        self.lock().blocked_ports = problems;
    }

    /// Returns a problem for each receiver whose last request has failed, and for each blocked port of a gateway.
    pub(super) fn observed_problems(&self) -> Vec<Problem> {
        let problem = |(receiver, (failure, _)): (&ReceiverKind, &(Failure, Instant))| {
            let (kind, effect) = match receiver {
                ReceiverKind::Webhook => (ProblemKind::Webhook, "notifications are not delivered"),
                ReceiverKind::Heartbeat => (ProblemKind::Heartbeat, "the heartbeat is not delivered"),
            };
            let cause = format!("{effect}: {}", failure.summary);
            let next = format!("meshctl notify test {receiver}");
            Problem { detail: failure.reason.clone(), ..Problem::new(kind, Severity::Warning, cause, next) }
        };
        let results = self.lock();
        results.failures.iter().map(problem).chain(results.blocked_ports.iter().cloned()).collect()
    }
}

/// Checks the cluster whenever this node is the leader. Never returns.
pub(crate) async fn run(api: ObserveApi) {
    let checked = watch::Sender::new(());
    tokio::join!(
        keep_checking(&api, &checked),
        keep_notifying(&api, checked.subscribe()),
        keep_beating(&api, checked.subscribe()),
        keep_probing(&api, checked.subscribe())
    );
}

async fn keep_checking(api: &ObserveApi, checked: &watch::Sender<()>) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if api.cluster.leader_store().is_none() {
            *api.backend.monitor().lock() = Results::default();
        } else if let Err(error) = check(api).await {
            tracing::warn!(%error, "cannot check the cluster for problems");
        } else {
            checked.send_replace(());
        }
    }
}

async fn check(api: &ObserveApi) -> Result<(), ApiError> {
    // The time of the tick is regular, unlike that of the nodes' responses.
    let at = now();
    let facts = diagnostics::gather(api, Depth::Passive).await?;
    let stored = monitoring(&facts.store);
    let problems = compute(move || mesh_problems::list(&facts)).await?;
    let tracker = {
        let mut results = api.backend.monitor().lock();
        results.tracker.observe(&problems, &stored, at);
        results.last_check = Some(Check { at, problems: problems.clone() });
        results.tracker.clone()
    };
    if tracker.advance(&problems, &stored, at) != stored {
        update(api, |stored| tracker.advance(&problems, stored, at)).await;
    }
    Ok(())
}

/// Returns the transaction that replaces the cluster's monitoring with `next`. It is empty if nothing changes.
pub(super) fn replacement(cluster: &Cluster, next: Monitoring) -> Transaction {
    let changed = (next != cluster.monitoring).then(|| Cluster { monitoring: next, ..cluster.clone() });
    Transaction { at: now(), writes: Vec::from_iter(changed.map(|it| Write::update(it.into()))) }
}

/// Commits a change to the incidents. Returns whether that has succeeded; the next check tries again otherwise.
async fn update(api: &ObserveApi, change: impl Fn(&Monitoring) -> Monitoring) -> bool {
    let Ok(manager) = api.cluster.manager() else { return false };
    let decide = |store: &Store| {
        let transaction = store.cluster().map(|it| replacement(it, change(&it.monitoring)));
        Ok::<_, Infallible>(((), transaction.filter(|it| !it.writes.is_empty())))
    };
    let result = transact(manager.as_ref(), decide).await;
    result.inspect_err(|error| tracing::warn!(%error, "cannot record the cluster's incidents")).is_ok()
}

/// Sends `text` to the stored receiver, and records the outcome. Returns whether the receiver has accepted it.
async fn deliver(api: &ObserveApi, kind: ReceiverKind, stored: &Monitoring, text: &str) -> bool {
    let monitor = api.backend.monitor();
    if monitor.is_paused(kind) || api.cluster.leader_store().is_none_or(|store| store.is_rehearsal()) {
        return false;
    }
    let Some(target) = Target::stored(kind, stored) else { return false };
    let failure = target.send(&api.cluster.info().hostname, text).await.err();
    // A user may have replaced the URL during the request.
    if api.cluster.leader_store().and_then(|store| Target::stored(kind, &monitoring(&store))) != Some(target)
    {
        return false;
    }
    if let Some(error) = &failure
        && monitor.failure(kind).is_none_or(|last| last.summary != error.summary)
    {
        tracing::warn!(receiver = %kind, %error, "cannot deliver a notification; retrying");
    }
    let is_delivered = failure.is_none();
    monitor.set_failure(kind, failure);
    is_delivered
}

async fn keep_notifying(api: &ObserveApi, mut checked: watch::Receiver<()>) {
    while checked.changed().await.is_ok() {
        while let Some(stored) = api.cluster.leader_store().map(|store| monitoring(&store))
            && let Some(message) = Message::due(&stored)
            && deliver(api, ReceiverKind::Webhook, &stored, &message.text).await
            && update(api, |stored| message.delivered(stored)).await
        {
            sleep(MESSAGE_PAUSE).await;
        }
    }
}

/// Requests the heartbeat URL after a successful check, so that the request proves that problems would be noticed.
async fn keep_beating(api: &ObserveApi, mut checked: watch::Receiver<()>) {
    let mut due = Instant::now();
    while checked.changed().await.is_ok() {
        if let Some(store) = api.cluster.leader_store().filter(|_| due <= Instant::now())
            && deliver(api, ReceiverKind::Heartbeat, &monitoring(&store), "").await
        {
            due = Instant::now() + HEARTBEAT_PAUSE;
        }
    }
}

/// Runs the active tests whose results the next check sees.
///
/// The nodes test their paths when requests begin to fail without a known cause. They do so only once a minute otherwise,
/// so a broken network would be reported as a failing service first.
async fn keep_probing(api: &ObserveApi, mut checked: watch::Receiver<()>) {
    let (mut failing, mut ports_due) = (BTreeSet::new(), Instant::now());
    while checked.changed().await.is_ok() {
        let problems = api.backend.monitor().last_check().map(|it| it.problems).unwrap_or_default();
        if ports_due <= Instant::now() || problems.iter().any(|it| it.kind == ProblemKind::Gateway) {
            ports_due = Instant::now() + PORT_TEST_PAUSE;
            diagnostics::test_gateway_ports(api).await;
        }
        let unexplained = problems
            .into_iter()
            .filter(|it| it.kind == ProblemKind::RequestsFailing && it.severity > Severity::Advice);
        let earlier = std::mem::replace(&mut failing, unexplained.map(|it| it.subject).collect());
        if !failing.is_subset(&earlier) {
            drop(diagnostics::gather(api, Depth::Active).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn receiver_is_paused_for_as_long_as_it_requests() {
        let monitor = Monitor::default();
        let pause = Duration::from_mins(10);
        monitor.set_failure(ReceiverKind::Heartbeat, Some(Failure::default()));
        monitor
            .set_failure(ReceiverKind::Webhook, Some(Failure { pause: Some(pause), ..Failure::default() }));
        assert!(!monitor.is_paused(ReceiverKind::Heartbeat));
        sleep(pause / 2).await;
        assert!(monitor.is_paused(ReceiverKind::Webhook));
        sleep(pause / 2).await;
        assert!(!monitor.is_paused(ReceiverKind::Webhook));
    }
}
