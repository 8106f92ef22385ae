//! Converts the nodes' cumulative counters for one service into the traffic of each polling round.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::canary_analysis::{Outcomes, Symptom};
use mesh_model::id::NodeId;
use mesh_traffic::{Counts, Edge, GrpcStatus, Party, VersionReport};

use super::symptoms::Tally;

/// A sender of requests: an edge, and the client group if its caller is outside the cluster.
pub(super) type Source = (Edge, u64);

/// The traffic to both versions in the same period.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    pub canary: Counts,
    pub baseline: Counts,
    /// Whether the edge has ever carried a measured request.
    pub is_http: bool,
}

impl Traffic {
    pub(super) fn add(&mut self, other: &Self) {
        self.canary.add(&other.canary);
        self.baseline.add(&other.baseline);
        self.is_http |= other.is_http;
    }

    /// Returns the gRPC status that contributes the most to the canary's `symptom`.
    pub(super) fn grpc_status(&self, symptom: Symptom) -> Option<GrpcStatus> {
        let class = match symptom {
            Symptom::Failures => 5,
            Symptom::ClientErrors => 4,
            Symptom::Latency | Symptom::Hanging => return None,
        };
        let excess = |status: GrpcStatus| {
            let count = |counts: &Counts| (counts.response_count(), counts.grpc_calls(status));
            Tally::new(count(&self.canary), count(&self.baseline)).excess()
        };
        let statuses = self
            .canary
            .grpc
            .keys()
            .copied()
            .filter(|it| it.http() / 100 == class && excess(*it) > 0.0);
        statuses.max_by(|one, other| excess(*one).total_cmp(&excess(*other)))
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
            for VersionReport {
                edge,
                version,
                client,
                mut counts,
            } in reports
            {
                // Anyone can send SYNs with a spoofed source and a wrong checksum, which no task answers.
                if edge.caller == Party::Outside {
                    counts.unanswered = 0;
                }
                // A proxied request can reach the canary just as a new connection can.
                counts.opened = counts.opened.saturating_add(counts.proxied);
                totals.entry(((edge, client), version)).or_default().add(&counts);
            }
        }
        let answered = self.0.values().flatten().filter(|(_, counts)| counts.is_http());
        let http: BTreeSet<_> = answered.map(|(((edge, _), _), _)| edge).collect();
        let mut sources = BTreeMap::<_, Traffic>::new();
        for (totals, before) in self
            .0
            .iter()
            .filter_map(|(node, it)| Some((it, previous.get(node)?)))
        {
            for (key @ (source, version), counts) in totals {
                let traffic = sources.entry(source.clone()).or_default();
                traffic.is_http = http.contains(&source.0);
                let sum = if *version == canary_version {
                    &mut traffic.canary
                } else {
                    &mut traffic.baseline
                };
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
                versions
                    .entry(edge)
                    .or_default()
                    .entry(version)
                    .or_default()
                    .add(counts);
            }
        }
        let fastest = versions.into_iter().filter_map(|(edge, totals)| {
            Some((
                edge.clone(),
                totals.into_values().min_by_key(|it| it.latency.percentile(50))?,
            ))
        });
        fastest.collect()
    }

    /// Returns the number of sources that the service has served in the last hour. A client of several routes counts
    /// once.
    pub(super) fn source_count(&self) -> usize {
        let served = self
            .0
            .values()
            .flatten()
            .filter(|(_, counts)| counts.is_answered(false));
        let sources = served.map(|(((edge, client), _), _)| {
            ((!matches!(edge.caller, Party::Route(_))).then_some(edge), client)
        });
        sources.collect::<BTreeSet<_>>().len()
    }
}
