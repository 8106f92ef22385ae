//! Polls the nodes' traffic counters during automatic canary updates. [`mesh_core::features::canary_analysis`] evaluates the
//! counters and produces the verdict.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::command::record_canary_analysis;
use mesh_core::features::canary_analysis::Analyzer;
use mesh_core::store::{Change, Store};
use mesh_model::canary_analysis::{Analysis, Verdict};
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::object::Task;
use mesh_raft::Raft;
use mesh_rpc::clock::now;
use mesh_rpc::proto::VersionTrafficRequest;
use mesh_traffic::VersionReport;
use tokio::time::{sleep, timeout};

use super::driver::Job;
use crate::node_clients::NodeClients;

/// Interval at which the leader polls the nodes for traffic counters during a canary analysis.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Polling interval while every automatic canary update is on hold or has no scheduled canary task. It is longer than
/// usual because this state can last for days.
const HELD_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for reading a node's traffic counters. Counters that arrive later would not cover the same period as those
/// of the other nodes.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The leader's background job that polls the nodes' traffic counters and decides whether each automatic canary update
/// continues or is rolled back.
pub struct CanaryAnalyzer {
    pub raft: Raft,
    pub nodes: NodeClients,
}

impl Job for CanaryAnalyzer {
    const NAME: &'static str = "canary analyzer";

    async fn run(&self) {
        // Wait for a linearizable read, because a new leader may not have applied the last committed evidence yet.
        while self.raft.read().await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
        let mut canaries = BTreeMap::<(ServiceId, u64), Analyzer>::new();
        let mut analyses = self.raft.watch_changes(|change: &Change| match change {
            Change::Service(delta) => delta.new.iter().any(|it| it.running_analysis().is_some()),
            _ => false,
        });
        loop {
            let store = self.raft.store();
            let running: Vec<_> = store
                .services()
                .filter_map(|it| Some((it, it.running_analysis()?)))
                .collect();
            canaries.retain(|key, _| {
                running
                    .iter()
                    .any(|(service, it)| *key == (service.id, it.spec_version))
            });
            if running.is_empty() {
                if analyses.changed().await.is_ok() {
                    continue;
                }
                return;
            }
            let round = self
                .poll(
                    &store,
                    running.iter().map(|(it, _)| it.spec.name.to_string()).collect(),
                )
                .await;
            for (service, analysis) in &running {
                let key = (service.id, analysis.spec_version);
                let analyzer = canaries
                    .entry(key)
                    .or_insert_with(|| Analyzer::new(analysis.clone()));
                let is_own = |report: &&VersionReport| {
                    report.edge.target.service() == Some(service.spec.name.as_str())
                };
                let own = round
                    .iter()
                    .map(|(node, reports)| (*node, reports.iter().filter(is_own).cloned().collect()));
                let monitor = service.spec.update.monitor;
                self.record(
                    service.id,
                    analyzer.add_round(own, analysis.ready_at, monitor, now()),
                )
                .await;
            }
            let is_urgent = running.iter().any(|(service, analysis)| {
                let is_placed = |task: &Task| task.should_run() && task.node.is_some();
                let mut canaries = store
                    .service_tasks(service.id)
                    .filter(|it| it.spec_version == analysis.spec_version);
                analysis.verdict == Verdict::Running && canaries.any(|task| is_placed(task))
            });
            sleep(if is_urgent {
                POLL_INTERVAL
            } else {
                HELD_POLL_INTERVAL
            })
            .await;
        }
    }
}

impl CanaryAnalyzer {
    /// Queries every node that is up for the traffic counters of `services`. Omits nodes that fail to respond in time.
    async fn poll(&self, store: &Store, services: Vec<String>) -> Vec<(NodeId, Vec<VersionReport>)> {
        let request = &VersionTrafficRequest { services };
        let poll = |node| async move {
            let mut client = self.nodes.client(node, NODE_TIMEOUT);
            let response = timeout(NODE_TIMEOUT, client.version_traffic(request.clone())).await;
            let reports = response
                .ok()
                .and_then(Result::ok)
                .and_then(|it| serde_json::from_slice(&it.get_ref().json).ok());
            if reports.is_none() {
                tracing::warn!(%node, "the canary analysis cannot read the traffic counters of a node");
            }
            Some((node, reports?))
        };
        let up = store.nodes().filter(|node| !node.status.state.is_down_or_left());
        join_all(up.map(|node| poll(node.id)))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Commits a canary's statistics and verdict to the store if the verdict has changed or a periodic save is due. A
    /// failed commit is logged and retried after the next poll.
    async fn record(&self, service: ServiceId, analysis: &Analysis) {
        let decide = |store: &Store| record_canary_analysis(store, service, analysis, now());
        // Check the local store first. Even a transaction without writes costs a round trip to the other managers.
        if decide(&self.raft.store()).is_some()
            && let Err(error) = self
                .raft
                .transact(|store| Ok::<_, Infallible>(decide(store)))
                .await
        {
            tracing::warn!(%service, %error, "cannot record the canary analysis");
        }
    }
}
