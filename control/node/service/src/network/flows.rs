//! Lists the network flows that this node tracks or has recorded, and streams events about them.

pub mod query;
pub mod requests;
#[cfg(test)]
mod tests;
mod view;

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mesh_api::mesh::Flow;
use mesh_convert::time_text;
use mesh_dataplane::{Dataplane, DataplaneError, FlowEvent, FlowRecord, HistoryGap, HistoryQuery, LiveFlow};
use mesh_model::time::Timestamp;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::{Instant, sleep_until};

use self::query::{FlowMode, FlowQuery};
use crate::{NetworkBackend, ServiceError};

/// Maximum number of events that one client receives per [`PERIOD`]. Further events are counted as lost.
pub const EVENTS_MAX: usize = 1_000;
pub const PERIOD: Duration = Duration::from_secs(1);

/// Maximum size of one JSON-encoded flow, in bytes.
pub const FLOW_MAX: usize = 2_048;

/// Returns a `Flow` that describes no traffic and only carries a warning about missing data.
pub fn warning(text: String) -> Flow {
    Flow {
        warning: text,
        ..Flow::default()
    }
}

/// Returns the flows or flow events of this node.
pub async fn local(
    node: &dyn NetworkBackend,
    query: FlowQuery,
) -> Result<BoxStream<'static, Flow>, ServiceError> {
    query.check_nodes(&[])?;
    if query.mode == FlowMode::Follow {
        return node.follow_flows(query).await;
    }
    Ok(stream::iter(node.flows(query).await?).boxed())
}

/// Returns the tracked flows or past events that match `query`, followed by warnings if the list is incomplete. Fails
/// if the eBPF maps cannot be read. `has_restarted` is whether the node was in the cluster before its history began.
///
/// This function blocks, so it must not run on a tokio worker thread.
pub fn list(
    dataplane: &Dataplane,
    query: &FlowQuery,
    has_restarted: bool,
) -> Result<Vec<Flow>, DataplaneError> {
    let limit = query.limit;
    let wanted = |flow: &LiveFlow| query.wants_flow(flow);
    let boot = view::boot_time();
    let found = match query.mode {
        FlowMode::Past { since, until } => {
            let monotonic = |time: Timestamp| time.0.saturating_sub(boot.0);
            let period = monotonic(since)..=until.map_or(u64::MAX, monotonic);
            let successes = query.wants_successes();
            let failures = query.wants_failures();
            let selected = HistoryQuery {
                period,
                successes,
                failures,
                limit,
            };
            let (records, gaps) = dataplane.past_flows(&selected, |record| query.wants_event(record))?;
            let gaps = gaps
                .into_iter()
                .filter(|gap| has_restarted || !matches!(gap, HistoryGap::Started(_)));
            let warnings = gaps.map(|gap| describe(gap, limit, boot));
            return Ok(records
                .into_iter()
                .map(|record| view::flow_event(record, boot))
                .chain(warnings)
                .collect());
        }
        FlowMode::Tracked { rtt: true } => dataplane.flows_with_sockets(limit + 1, wanted)?,
        FlowMode::Tracked { rtt: false } | FlowMode::Follow => dataplane.flows_where(limit + 1, wanted)?,
    };
    let more = (found.len() > limit).then(|| describe(HistoryGap::Truncated, limit, boot));
    Ok(found
        .into_iter()
        .take(limit)
        .map(view::live_flow)
        .chain(more)
        .collect())
}

/// Returns the warning for `gap`. Its time is rounded up to a whole second. Only the warning about a restart has
/// [`Flow::time`], by which the leader recognises it.
fn describe(gap: HistoryGap, limit: usize, boot: Timestamp) -> Flow {
    let time = |at| {
        time_text(Timestamp(
            boot.0.saturating_add(at).next_multiple_of(1_000_000_000),
        ))
    };
    warning(match gap {
        HistoryGap::Started(at) => {
            let text = format!(
                "flows before {} may be missing, because meshd has restarted",
                time(at)
            );
            return Flow {
                time: time(at),
                ..warning(text)
            };
        }
        HistoryGap::SuccessesOverwritten(at) => {
            format!("some successful flows before {} have been overwritten", time(at))
        }
        HistoryGap::FailuresOverwritten(at) => {
            format!("some failures before {} have been overwritten", time(at))
        }
        HistoryGap::RateLimited(at) => {
            format!(
                "only some of the packets that were dropped in floods before {} are recorded",
                time(at)
            )
        }
        HistoryGap::RingFull(at) => {
            format!(
                "some flows before {} may be missing, because they arrived too fast",
                time(at)
            )
        }
        HistoryGap::Truncated => {
            format!(
                "the list is limited to {limit} of this node's flows; raise --limit or use a filter to see the others"
            )
        }
    })
}

/// Streams flow events until the node leaves its cluster.
pub async fn follow(dataplane: &Arc<Dataplane>, query: FlowQuery) -> BoxStream<'static, Flow> {
    let follower = Follower::new(dataplane.flows(), Arc::downgrade(dataplane), query).await;
    let items = stream::unfold(follower, |mut follower| async move {
        Some((follower.next().await?, follower))
    });
    let show = |item| match item {
        FollowerItem::Event(record) => view::flow_event(record, view::boot_time()),
        FollowerItem::Lost(count) => warning(format!(
            "{count} flow events were dropped because they arrived too fast"
        )),
        FollowerItem::Flood => {
            warning("packets are dropped in a flood, and only some of them are shown".to_owned())
        }
    };
    items.map(show).boxed()
}

#[derive(Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "almost all items are events")]
enum FollowerItem {
    Event(FlowRecord),
    /// Number of flow events that were dropped. The count can include events that would not have matched the client's
    /// filters.
    Lost(u64),
    /// A sender has begun to reach the rate limit for the events of dropped packets.
    Flood,
}

struct Follower {
    records: broadcast::Receiver<FlowRecord>,
    /// The node's eBPF dataplane. The reference is weak because a node cannot finish leaving the cluster until the
    /// dataplane has been dropped.
    dataplane: Weak<Dataplane>,
    query: FlowQuery,
    period_end: Instant,
    sent: usize,
    lost: u64,
    /// The value that the eBPF counter of lost flow events had when it was last read.
    lost_in_kernel: Option<u64>,
    /// The time of this period's first dropped or audited packet, in nanoseconds of `CLOCK_MONOTONIC`.
    first_drop: Option<u64>,
    /// Whether the previous period had a flood.
    is_flooded: bool,
    /// Whether the client has yet to receive [`FollowerItem::Flood`].
    has_new_flood: bool,
}

impl Follower {
    pub async fn new(
        records: broadcast::Receiver<FlowRecord>,
        dataplane: Weak<Dataplane>,
        query: FlowQuery,
    ) -> Self {
        let period_end = Instant::now();
        let mut follower = Self {
            records,
            dataplane,
            query,
            period_end,
            sent: 0,
            lost: 0,
            lost_in_kernel: None,
            first_drop: None,
            is_flooded: false,
            has_new_flood: false,
        };
        follower.begin_period().await;
        follower
    }

    pub async fn next(&mut self) -> Option<FollowerItem> {
        loop {
            if std::mem::take(&mut self.has_new_flood) {
                return Some(FollowerItem::Flood);
            }
            tokio::select! {
                biased;
                () = sleep_until(self.period_end) => match self.begin_period().await {
                    0 => {}
                    lost => return Some(FollowerItem::Lost(lost)),
                },
                record = self.records.recv() => match record.inspect(|it| self.note_drop(it)) {
                    Ok(record) if !self.query.wants_event(&record) => {}
                    Ok(record) if self.sent < EVENTS_MAX => {
                        self.sent += 1;
                        return Some(FollowerItem::Event(record));
                    }
                    Ok(_) => self.lost += 1,
                    Err(RecvError::Lagged(count)) => self.lost += count,
                    Err(RecvError::Closed) => return None,
                },
            }
        }
    }

    fn note_drop(&mut self, record: &FlowRecord) {
        if matches!(record.event, FlowEvent::Dropped(_) | FlowEvent::Audited(_)) {
            self.first_drop.get_or_insert(record.at);
        }
    }

    /// Returns whether a sender has reached the rate limit for dropped packets in this period. Only the history has
    /// that information.
    async fn has_flood(&mut self) -> bool {
        let since = self.first_drop.take().filter(|_| self.query.wants_failures());
        let Some((since, dataplane)) = since.zip(self.dataplane.upgrade()) else {
            return false;
        };
        let query = HistoryQuery {
            period: since..=u64::MAX,
            successes: false,
            failures: true,
            limit: 0,
        };
        let found = tokio::task::spawn_blocking(move || dataplane.past_flows(&query, |_| false)).await;
        let Ok(Ok((_, gaps))) = found else { return false };
        gaps.iter().any(|gap| matches!(gap, HistoryGap::RateLimited(_)))
    }

    /// Starts a new period of the rate limit for flow events. Returns the number of flow events that were lost during
    /// the previous period.
    async fn begin_period(&mut self) -> u64 {
        if let Some(dataplane) = self.dataplane.upgrade()
            && let Ok(counters) = dataplane.counters().await
        {
            let now = counters.records_lost();
            self.lost += self
                .lost_in_kernel
                .replace(now)
                .map_or(0, |before| now.saturating_sub(before));
        }
        let is_flooded = self.has_flood().await;
        self.has_new_flood = is_flooded && !self.is_flooded;
        self.is_flooded = is_flooded;
        self.period_end = Instant::now() + PERIOD;
        self.sent = 0;
        std::mem::take(&mut self.lost)
    }
}
