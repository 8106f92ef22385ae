//! The recent flow events of a node, for `meshctl flow ls --since`.
//!
//! Every connection adds two records, so a record is stored as the eBPF programs wrote it, and decoded only for a
//! query. Failures have their own log, in which successful connections cannot displace them.

mod log;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::RangeInclusive;

use mesh_abi::ipv6::Settings;
use mesh_abi::record::{Event, FlowRecord as Raw, RATE_LIMITED, RING_FULL};

use self::log::Log;
use super::{FlowRecord, record};
use crate::desired::{Endpoint, EndpointId};
use crate::reconciler::Applied;

/// Maximum number of events of new and closed flows. Each takes 128 bytes.
const SUCCESSES_MAX: usize = 32_768;
/// Maximum number of events of refused, dropped and audited flows.
const FAILURES_MAX: usize = 16_384;
/// Maximum number of endpoints, and of services, whose names are kept.
const NAMES_MAX: usize = 4_096;

/// The part of a node's flow history that a query reads.
#[derive(Debug, Clone)]
pub struct HistoryQuery {
    /// The times of the events, in nanoseconds of `CLOCK_MONOTONIC`.
    pub period: RangeInclusive<u64>,
    /// Whether to read the events of new and closed flows.
    pub successes: bool,
    /// Whether to read the events of refused, dropped and audited flows.
    pub failures: bool,
    /// Maximum number of events. Failures take precedence, and then newer events.
    pub limit: usize,
}

/// A reason why the result of a [`HistoryQuery`] may lack events. Times are in nanoseconds of `CLOCK_MONOTONIC`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryGap {
    /// The history began at this time, which is after the start of the period.
    Started(u64),
    /// Some events of new and closed flows up to this time have been overwritten.
    SuccessesOverwritten(u64),
    /// Some failures up to this time have been overwritten.
    FailuresOverwritten(u64),
    /// A sender last reached the rate limit for dropped packets at this time.
    RateLimited(u64),
    /// The ring buffer was last full, or nearly full, at this time.
    RingFull(u64),
    /// More events match than the query's limit allows.
    Truncated,
}

/// A stored flow event.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stored {
    pub raw: Raw,
    /// ID of the destination's endpoint, or 0.
    pub target: EndpointId,
    /// The hash of the service against whose share of the log the event counts.
    owner: u8,
}

/// A bounded history of flow events, with the names that their IDs had at the time.
#[derive(Debug, Clone)]
pub(crate) struct History {
    started: u64,
    successes: Log<Stored>,
    failures: Log<Stored>,
    /// The endpoints that the events refer to, each with its [`Stored::owner`].
    endpoints: Names<(Endpoint, u8)>,
    services: Names<String>,
    /// The settings at the last time at which IPv6 was on.
    ipv6: Settings,
}

impl log::Entry for Stored {
    fn at(&self) -> u64 {
        self.raw.at
    }

    fn owner(&self) -> u8 {
        self.owner
    }
}

impl History {
    pub(super) fn new(started: u64) -> Self {
        let (successes, failures) = (Log::new(SUCCESSES_MAX), Log::new(FAILURES_MAX));
        Self {
            started,
            successes,
            failures,
            endpoints: Names::default(),
            services: Names::default(),
            ipv6: Settings::default(),
        }
    }

    /// Remembers the IPv6 settings, which are needed for events from before they were applied or after they are gone.
    pub(super) fn follow_settings(&mut self, applied: &Applied) {
        self.ipv6 = Some(applied.ipv6_settings())
            .filter(Settings::is_enabled)
            .unwrap_or(self.ipv6);
    }

    /// Stores an event. Its owner is the caller's service, or the called service if the caller is not a task.
    pub(super) fn push(&mut self, raw: Raw, target: EndpointId, applied: &Applied) -> Stored {
        let endpoint = |id| {
            let endpoint = applied.state.as_ref()?.endpoints.get(&id)?;
            let mut hasher = DefaultHasher::new();
            endpoint.service.hash(&mut hasher);
            Some((endpoint.clone(), hasher.finish().to_le_bytes()[0]))
        };
        self.services.keep(raw.service, raw.at, |number| {
            applied.services.name(number).map(str::to_owned)
        });
        self.endpoints.keep(target, raw.at, endpoint);
        let caller = self.endpoints.keep(raw.opener, raw.at, endpoint);
        let owner = caller.map_or(raw.service.to_le_bytes()[0], |(_, owner)| *owner);
        let is_success = raw.event == Event::New as u8 || raw.event == Event::Closed as u8;
        let stored = Stored { raw, target, owner };
        if is_success {
            &mut self.successes
        } else {
            &mut self.failures
        }
        .push(stored);
        stored
    }

    /// Decodes an event and adds its names. Returns `None` if the event is not meant to be shown.
    pub(super) fn decode(&self, stored: &Stored) -> Option<FlowRecord> {
        let endpoint = |id| self.endpoints.get(id).map(|(endpoint, _)| endpoint);
        let decode = |settings| {
            record::decode(
                stored,
                settings,
                self.services.get(stored.raw.service).cloned(),
                endpoint,
            )
        };
        // While IPv6 is off, the programs compute the short forms of a dropped packet with the default settings.
        decode(self.ipv6).or_else(|| decode(Settings::default()))
    }

    /// Returns the events for which `wanted` returns `true`, oldest first, and the reasons why some may be missing.
    pub(crate) fn find(
        &self,
        query: &HistoryQuery,
        wanted: impl Fn(&FlowRecord) -> bool,
    ) -> (Vec<FlowRecord>, Vec<HistoryGap>) {
        let failures = query.failures.then_some(&self.failures);
        let successes = query.successes.then_some(&self.successes);
        let in_period = || {
            let newest_first = failures
                .into_iter()
                .chain(successes)
                .flat_map(|log| log.iter().rev());
            newest_first.filter(|stored| query.period.contains(&stored.raw.at))
        };
        let mut matching = in_period()
            .filter_map(|stored| self.decode(stored))
            .filter(wanted);
        let mut records: Vec<_> = matching.by_ref().take(query.limit).collect();
        // The clock is coarse, so the reversal is needed to keep simultaneous events in order.
        records.reverse();
        records.sort_by_key(|record| record.at);
        let since = *query.period.start();
        let overwritten = |log: Option<&Log<_>>| log?.overwritten_until().filter(|until| *until >= since);
        let flagged = |flag| {
            in_period()
                .filter(|it| it.raw.flags & flag != 0)
                .map(|it| it.raw.at)
                .max()
        };
        let gaps = [
            (since < self.started).then_some(HistoryGap::Started(self.started)),
            overwritten(successes).map(HistoryGap::SuccessesOverwritten),
            overwritten(failures).map(HistoryGap::FailuresOverwritten),
            flagged(RATE_LIMITED).map(HistoryGap::RateLimited),
            flagged(RING_FULL).map(HistoryGap::RingFull),
            matching.next().map(|_| HistoryGap::Truncated),
        ];
        (records, gaps.into_iter().flatten().collect())
    }
}

/// The values of numeric IDs, each with the time of its last use. They outlast the tasks and services that they name.
#[derive(Debug, Clone)]
struct Names<T>(BTreeMap<u32, (u64, T)>);

impl<T> Default for Names<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> Names<T> {
    fn get(&self, id: u32) -> Option<&T> {
        self.0.get(&id).map(|(_, value)| value)
    }

    /// Marks `id` as used at the time `at`, and returns its value. Calls `look_up` if the ID is new. A full table first
    /// forgets its least recently used quarter.
    fn keep(&mut self, id: u32, at: u64, look_up: impl FnOnce(u32) -> Option<T>) -> Option<&T> {
        use std::collections::btree_map::Entry;
        if id == 0 {
            return None;
        }
        if self.0.len() >= NAMES_MAX {
            let mut uses: Vec<_> = self.0.iter().map(|(id, (at, _))| (*at, *id)).collect();
            let (_, &mut oldest_kept, _) = uses.select_nth_unstable(NAMES_MAX / 4);
            self.0.retain(|id, (at, _)| (*at, *id) >= oldest_kept);
        }
        let (used, value) = match self.0.entry(id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert((at, look_up(id)?)),
        };
        *used = at;
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh_abi::conntrack::{Kind, TCP};
    use mesh_abi::drop::DropReason;

    use super::*;
    use crate::FlowEvent;
    use crate::desired::DesiredState;

    const ALL: HistoryQuery = HistoryQuery {
        period: 1..=u64::MAX,
        successes: true,
        failures: true,
        limit: 3,
    };

    fn raw(at: u64, event: Event) -> Raw {
        let reason = DropReason::PolicyAllow as u8;
        Raw {
            at,
            event: event as u8,
            reason,
            protocol: TCP,
            kind: Kind::Vip as u8,
            ..Raw::default()
        }
    }

    fn times(history: &History, query: &HistoryQuery) -> (Vec<u64>, Vec<HistoryGap>) {
        let (records, gaps) = history.find(query, |_| true);
        (records.iter().map(|record| record.at).collect(), gaps)
    }

    #[test]
    fn failure_outlasts_and_outranks_many_successes() {
        let mut history = History::new(1);
        history.push(raw(1, Event::Dropped), 0, &Applied::default());
        for at in 2..=200_000 {
            history.push(raw(at, Event::New), 0, &Applied::default());
        }
        let (found, gaps) = times(&history, &ALL);
        assert_eq!(found, [1, 199_999, 200_000]);
        let [HistoryGap::SuccessesOverwritten(until), HistoryGap::Truncated] = gaps[..] else {
            panic!("{gaps:?}")
        };
        let period = until..=until + 1;
        assert_eq!(
            times(&history, &HistoryQuery { period, ..ALL }),
            (vec![until + 1], vec![gaps[0]])
        );
        assert_eq!(
            times(
                &history,
                &HistoryQuery {
                    period: until + 1..=until + 1,
                    ..ALL
                }
            )
            .1,
            []
        );
        assert_eq!(
            times(
                &history,
                &HistoryQuery {
                    successes: false,
                    ..ALL
                }
            ),
            (vec![1], vec![])
        );
        assert!((SUCCESSES_MAX + FAILURES_MAX) * size_of::<Stored>() < 6_400_000);
    }

    #[test]
    fn omissions_are_reported_only_for_their_period() {
        let mut history = History::new(5);
        for (at, flags) in [(6, RATE_LIMITED), (7, RING_FULL), (8, 0)] {
            history.push(
                Raw {
                    flags,
                    ..raw(at, Event::Dropped)
                },
                0,
                &Applied::default(),
            );
        }
        let gaps = [
            HistoryGap::Started(5),
            HistoryGap::RateLimited(6),
            HistoryGap::RingFull(7),
        ];
        assert_eq!(times(&history, &ALL).1, gaps);
        assert_eq!(
            times(&history, &HistoryQuery { period: 8..=9, ..ALL }),
            (vec![8], vec![])
        );
    }

    #[test]
    fn events_keep_names_of_removed_tasks() {
        let endpoint = serde_json::json!({
            "vni": 1, "address": "10.0.0.2", "location": {"Remote": "192.0.2.12"}, "service": "app", "task": "app.1.x"
        });
        let mut state: DesiredState = serde_json::from_str(include_str!("../plan/golden/web.json")).unwrap();
        state
            .endpoints
            .insert(7, serde_json::from_value(endpoint).unwrap());
        let applied = Applied {
            state: Some(Arc::new(state)),
            ..Applied::default()
        };
        let mut history = History::new(0);
        history.push(
            Raw {
                opener: 7,
                ..raw(1, Event::Dropped)
            },
            0,
            &applied,
        );
        history.push(raw(2, Event::New), 7, &Applied::default());
        let (records, _) = history.find(&ALL, |_| true);
        assert_eq!(records[0].event, FlowEvent::Dropped("policy-allow"));
        assert_eq!(records[0].path.caller_task.as_deref(), Some("app.1.x"));
        assert_eq!(records[1].path.service.as_deref(), Some("app"));
    }

    #[test]
    fn least_recently_used_names_are_forgotten() {
        let mut names = Names::default();
        for id in 2..20_000 {
            names.keep(id, id.into(), Some);
            names.keep(1, id.into(), |_| (id == 2).then_some(1));
        }
        assert!(names.0.len() <= NAMES_MAX);
        assert_eq!(
            [1, 2, 19_999].map(|id| names.get(id).is_some()),
            [true, false, true]
        );
    }
}
