//! The flows of this node.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mesh_api::mesh::Flow;
use mesh_core::store::Store;
use mesh_dataplane::{Dataplane, DataplaneError, FlowRecord};
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::{Instant, sleep_until};

use super::query::FlowQuery;
use super::warning;
use crate::observe::view::{LatestNames, Names};

/// Events that one follower is told in each [`PERIOD`]; the others are counted.
pub(super) const EVENTS_MAX: usize = 1_000;
pub(super) const PERIOD: Duration = Duration::from_secs(1);

/// The flows that are remembered, and a warning when there are more. Reads whole maps: not for a tokio worker.
pub fn list(dataplane: &Dataplane, query: &FlowQuery, names: &Names) -> Result<Vec<Flow>, DataplaneError> {
    let found = dataplane.flows_where(query.limit + 1, |flow| query.wants_flow(flow))?;
    let more = (found.len() > query.limit)
        .then(|| warning(format!("only {} of its flows are listed: narrow them with a filter", query.limit)));
    Ok(found.into_iter().take(query.limit).map(|flow| names.live_flow(flow)).chain(more).collect())
}

/// Events from now on, until the node leaves its cluster, with the names that `store` has for their tasks.
pub async fn follow(
    dataplane: &Arc<Dataplane>,
    query: FlowQuery,
    store: impl Fn() -> Option<Store> + Send + 'static,
) -> BoxStream<'static, Flow> {
    let follower = Follower::new(dataplane.flows(), Arc::downgrade(dataplane), query).await;
    let told =
        stream::unfold(follower, |mut follower| async move { Some((follower.next().await?, follower)) });
    let mut names = LatestNames::default();
    let show = move |told| match told {
        Told::Event(record) => names.of(store().as_ref()).flow_event(record),
        Told::Lost(count) => warning(format!("{count} events were left out: they came too fast")),
    };
    told.map(show).boxed()
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Told {
    Event(FlowRecord),
    /// So many are missing. Those that were lost before the filters saw them count, too.
    Lost(u64),
}

pub(super) struct Follower {
    records: broadcast::Receiver<FlowRecord>,
    /// Weak, because a node that leaves waits for it.
    dataplane: Weak<Dataplane>,
    query: FlowQuery,
    period_ends: Instant,
    told: usize,
    lost: u64,
    /// What the programs' counter of lost records said last.
    lost_in_kernel: Option<u64>,
}

impl Follower {
    pub async fn new(
        records: broadcast::Receiver<FlowRecord>,
        dataplane: Weak<Dataplane>,
        query: FlowQuery,
    ) -> Self {
        let period_ends = Instant::now();
        let mut follower =
            Self { records, dataplane, query, period_ends, told: 0, lost: 0, lost_in_kernel: None };
        follower.begin_period().await;
        follower
    }

    pub async fn next(&mut self) -> Option<Told> {
        loop {
            tokio::select! {
                biased;
                () = sleep_until(self.period_ends) => match self.begin_period().await {
                    0 => {}
                    lost => return Some(Told::Lost(lost)),
                },
                record = self.records.recv() => match record {
                    Ok(record) if !self.query.wants_event(&record) => {}
                    Ok(record) if self.told < EVENTS_MAX => {
                        self.told += 1;
                        return Some(Told::Event(record));
                    }
                    Ok(_) => self.lost += 1,
                    Err(RecvError::Lagged(count)) => self.lost += count,
                    Err(RecvError::Closed) => return None,
                },
            }
        }
    }

    /// Gives how many events were lost in the last one.
    async fn begin_period(&mut self) -> u64 {
        if let Some(dataplane) = self.dataplane.upgrade()
            && let Ok(counters) = dataplane.counters().await
        {
            let now = counters.records_lost();
            self.lost += self.lost_in_kernel.replace(now).map_or(0, |before| now.saturating_sub(before));
        }
        (self.period_ends, self.told) = (Instant::now() + PERIOD, 0);
        std::mem::take(&mut self.lost)
    }
}
