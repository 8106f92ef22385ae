//! Measures the data that a backup saves.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::features::data::Piece;
use mesh_core::store::Store;
use mesh_model::id::NodeId;
use mesh_model::object::Item;
use mesh_rpc::envelope::open;
use mesh_rpc::proto::VolumeNames;
use tokio::time::timeout;

use super::access::ClusterAccess;

/// Returns the sizes of `pieces` in bytes. Omits those whose nodes have not measured them within `limit`.
pub async fn measure(
    cluster: &ClusterAccess,
    store: &Store,
    pieces: &[Piece],
    limit: Duration,
) -> BTreeMap<Item, u64> {
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for piece in pieces {
        if let Some(node) = piece.node {
            by_node.entry(node).or_default().push(&piece.item);
        }
    }
    let mut measurements = Vec::new();
    for (node, items) in by_node {
        measurements.push(measure_on(cluster, store, node, items, limit));
    }
    join_all(measurements)
        .await
        .into_iter()
        .flatten()
        .flatten()
        .collect()
}

async fn measure_on(
    cluster: &ClusterAccess,
    store: &Store,
    node: NodeId,
    items: Vec<&Item>,
    limit: Duration,
) -> Option<Vec<(Item, u64)>> {
    let names = items
        .iter()
        .filter_map(|item| item.place())
        .map(str::to_owned)
        .collect();
    let mut client = cluster.node_client(store, node, limit).ok()?;
    let response = timeout(limit, client.measure_places(VolumeNames { names }))
        .await
        .ok()?
        .ok()?;
    let sizes: BTreeMap<String, u64> = open("the sizes", Some(response.get_ref())).ok()?;
    let measured = items
        .into_iter()
        .filter_map(|item| Some((item.clone(), *sizes.get(item.place()?)?)));
    Some(measured.collect())
}
