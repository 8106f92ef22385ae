//! Searches the nodes for the directories of pending tasks. `features/data/survey.rs` in `mesh-core` uses the results.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::features::data;
use mesh_core::features::data::{may_need_survey, record_survey};
use mesh_core::store::Store;
use mesh_model::id::NodeId;
use mesh_model::object::Finding;
use mesh_rpc::clock::now;
use mesh_rpc::envelope::open;
use mesh_rpc::proto::VolumeNames;
use tokio::time::timeout;

use super::VolumeMover;

/// Time after which a node counts as silent. It exceeds the time for which a node waits for a file system.
const FIND_TIMEOUT: Duration = Duration::from_secs(2);

/// First and longest interval at which the search is repeated for the tasks that still wait.
const REPEAT_MIN: Duration = Duration::from_secs(2);
const REPEAT_MAX: Duration = Duration::from_secs(30);

impl VolumeMover {
    /// Performs the store's survey orders until their tasks are assigned.
    pub(super) async fn follow_survey_orders(&self) {
        let mut changes = self.raft.watch_changes(may_need_survey);
        let mut interval = REPEAT_MIN;
        loop {
            let orders = data::survey_orders(&self.raft.store());
            let pause = if orders.is_some() { interval } else { Duration::MAX };
            if let Some(orders) = orders {
                let searches = orders
                    .into_iter()
                    .map(async |(node, paths)| (node, self.find(node, paths).await));
                let findings = join_all(searches.collect::<Vec<_>>()).await.into_iter().collect();
                let record = |store: &Store| {
                    let transaction = record_survey(store, &findings, now());
                    Ok::<_, Infallible>(Some(transaction).filter(|it| !it.writes.is_empty()))
                };
                // The next round records the findings if Raft is unavailable now.
                drop(self.raft.transact(record).await);
            }
            interval = match timeout(pause, changes.changed()).await {
                Ok(Ok(())) => REPEAT_MIN,
                Ok(Err(_)) => return,
                Err(_) => REPEAT_MAX.min(interval * 2),
            };
        }
    }

    /// Returns a finding for each of `paths` on `node`.
    async fn find(&self, node: NodeId, paths: BTreeSet<String>) -> BTreeMap<String, Finding> {
        let mut client = self.nodes.client(node, FIND_TIMEOUT);
        let response = timeout(
            FIND_TIMEOUT,
            client.find_places(VolumeNames {
                names: paths.iter().cloned().collect(),
            }),
        );
        let envelope = response
            .await
            .ok()
            .and_then(Result::ok)
            .map(tonic::Response::into_inner);
        let found: BTreeMap<String, Finding> = open("the findings", envelope.as_ref()).unwrap_or_default();
        let finding = |path: String| (path.clone(), found.get(&path).copied().unwrap_or(Finding::Silent));
        paths.into_iter().map(finding).collect()
    }
}
