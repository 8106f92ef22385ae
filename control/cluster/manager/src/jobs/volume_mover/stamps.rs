//! Sends nodes the requests that create, stamp and mark their copies of volumes with cluster scope.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use mesh_core::command::record_stamp_error;
use mesh_core::features::data;
use mesh_core::features::data::StampOrder;
use mesh_core::store::{Change, Store};
use mesh_model::id::NodeId;
use mesh_rpc::clock::now;
use mesh_rpc::envelope::seal;
use mesh_rpc::proto::{VolumeInfo, VolumeRequest};
use tokio::time::sleep;

use super::{CallError, RETRY_DELAY, VolumeMover};
use crate::node_clients::RESPONSE_TIMEOUT;

/// Delay before a request that a node has rejected is repeated.
const REJECTION_DELAY: Duration = Duration::from_secs(5);

impl VolumeMover {
    /// Repeats each of the store's [`StampOrder`]s until the node's report makes it obsolete.
    pub(super) async fn follow_stamp_orders(&self) {
        let mut changes = self.raft.watch_changes(|change: &Change| match change {
            Change::Volume(_) | Change::VolumeSet(_) => true,
            Change::Node(delta) => delta
                .old
                .iter()
                .chain(&delta.new)
                .any(|node| node.description.volumes.is_some()),
            _ => false,
        });
        let mut running = FuturesUnordered::new();
        let mut sent: BTreeMap<(NodeId, String), StampOrder> = BTreeMap::new();
        loop {
            let store = self.raft.store();
            for order in store
                .volumes()
                .flat_map(|volume| data::stamp_orders(&store, volume))
            {
                if sent
                    .insert((order.node, order.name.clone()), order.clone())
                    .as_ref()
                    != Some(&order)
                {
                    running.push(self.repeat_order(order));
                }
            }
            tokio::select! {
                result = changes.changed() => if result.is_err() { return },
                Some(order) = running.next() => sent.retain(|_, other| *other != order),
            }
        }
    }

    /// Sends `order` for as long as the store calls for it, and then returns it.
    async fn repeat_order(&self, order: StampOrder) -> StampOrder {
        let is_wanted = |store: &Store| {
            store
                .volume(&order.name)
                .is_some_and(|it| data::stamp_orders(store, it).contains(&order))
        };
        while is_wanted(&self.raft.store()) {
            let labels = data::volume_labels(&self.raft.store(), &order.name)
                .into_iter()
                .collect();
            let request = VolumeRequest {
                volume: Some(VolumeInfo {
                    name: order.name.clone(),
                    labels,
                    ..VolumeInfo::default()
                }),
                stamp: Some(seal(&order.stamp)),
                action: Some(seal(&order.action)),
                ..VolumeRequest::default()
            };
            let sent = self
                .nodes
                .client(order.node, RESPONSE_TIMEOUT)
                .stamp_volume(request)
                .await;
            match sent.map_err(|status| CallError(order.node, status)) {
                Err(error) if error.is_rejection() => {
                    let message = error.message();
                    let record = |store: &Store| {
                        Ok::<_, Infallible>(record_stamp_error(store, &order, &message, now()))
                    };
                    // The next attempt records the error if Raft is unavailable now.
                    drop(self.raft.transact(record).await);
                    sleep(REJECTION_DELAY).await;
                }
                Ok(_) | Err(_) => sleep(RETRY_DELAY).await,
            }
        }
        order
    }
}
