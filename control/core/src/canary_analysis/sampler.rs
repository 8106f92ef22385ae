//! Converts the nodes' cumulative counters for one service into the traffic of each polling round.

use std::collections::{BTreeMap, BTreeSet};

use mesh_traffic::{Counts, Edge, Party, VersionReport};

use super::Outcomes;
use crate::id::NodeId;

/// A sender of requests: an edge, and the client group if its caller is outside the cluster.
pub(super) type Source = (Edge, u64);

/// The traffic to both versions in the same period.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    pub canary: Counts,
    pub baseline: Counts,
    /// Whether the edge has ever carried an HTTP/1 response.
    pub is_http: bool,
}

impl Traffic {
    pub(super) fn add(&mut self, other: &Self) {
        self.canary.add(&other.canary);
        self.baseline.add(&other.baseline);
        self.is_http |= other.is_http;
    }

    /// Returns the outcomes on the canary and on the old version.
    pub(super) fn outcomes(&self) -> [Outcomes; 2] {
        [&self.canary, &self.baseline].map(|counts| Outcomes::of(counts, self.is_http))
    }
}

/// The counters that each node reported in the previous round, by source and spec version.
#[derive(Debug, Default)]
pub(super) struct Sampler(BTreeMap<NodeId, BTreeMap<(Source, u64), Counts>>);

impl Sampler {
    /// Returns the traffic since the previous round. A node's traffic counts only if it has reported in both rounds.
    pub(super) fn sample(
        &mut self,
        canary_version: u64,
        round: impl IntoIterator<Item = (NodeId, Vec<VersionReport>)>,
    ) -> BTreeMap<Source, Traffic> {
        let previous = std::mem::take(&mut self.0);
        for (node, reports) in round {
            let totals = self.0.entry(node).or_default();
            for VersionReport { edge, version, client, mut counts } in reports {
                // Anyone can send SYNs with a spoofed source and a wrong checksum, which no task answers.
                if edge.caller == Party::Outside {
                    counts.unanswered = 0;
                }
                // The gateway balances each request, so a request is as independent as a connection.
                if matches!(edge.caller, Party::Route(_)) {
                    let (requests, failed) = counts.outcomes(true);
                    counts.opened = counts.opened.max(requests.saturating_sub(counts.unopened()));
                    counts.failed_connections = failed.saturating_sub(counts.unopened());
                }
                totals.entry(((edge, client), version)).or_default().add(&counts);
            }
        }
        let answered = self.0.values().flatten().filter(|(_, counts)| counts.response_count() != 0);
        let http: BTreeSet<_> = answered.map(|(((edge, _), _), _)| edge).collect();
        let mut sources = BTreeMap::<_, Traffic>::new();
        for (totals, before) in self.0.iter().filter_map(|(node, it)| Some((it, previous.get(node)?))) {
            for (key @ (source, version), counts) in totals {
                let traffic = sources.entry(source.clone()).or_default();
                traffic.is_http = http.contains(&source.0);
                let sum =
                    if *version == canary_version { &mut traffic.canary } else { &mut traffic.baseline };
                sum.add(&counts.since(before.get(key).unwrap_or(&Counts::default())));
            }
        }
        sources
    }

    /// Returns each edge's total traffic to the old version, including the traffic before the analysis. If several
    /// earlier versions have served an edge, takes the fastest, so that a slow release cannot excuse a slow canary.
    pub(super) fn history(&self, canary_version: u64) -> BTreeMap<Edge, Counts> {
        let mut versions = BTreeMap::<_, BTreeMap<_, Counts>>::new();
        for (((edge, _), version), counts) in self.0.values().flatten() {
            if *version != canary_version && counts.latency.count() != 0 {
                versions.entry(edge).or_default().entry(version).or_default().add(counts);
            }
        }
        let fastest = versions.into_iter().filter_map(|(edge, totals)| {
            Some((edge.clone(), totals.into_values().min_by_key(|it| it.latency.percentile(50))?))
        });
        fastest.collect()
    }

    /// Returns the number of sources that the service has served in the last hour. A client of several routes counts
    /// once.
    pub(super) fn source_count(&self) -> usize {
        let served = self.0.values().flatten().filter(|(_, counts)| counts.is_answered(false));
        let sources = served.map(|(((edge, client), _), _)| {
            ((!matches!(edge.caller, Party::Route(_))).then_some(edge), client)
        });
        sources.collect::<BTreeSet<_>>().len()
    }
}
