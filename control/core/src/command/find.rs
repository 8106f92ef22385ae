//! Store lookups that return a [`Refusal`] if the object does not exist.

use std::sync::Arc;

use mesh_model::content::Content;
use mesh_model::id::{Id, NodeId, ServiceId};
use mesh_model::object::{Cluster, Node, ObjectKind, Service};

use crate::command::refusal::Refusal;
use crate::store::{ContentKind, LookupError, Store};

/// Returns the cluster object. Fails if the cluster has not been initialised.
pub(super) fn cluster(store: &Store) -> Result<&Arc<Cluster>, Refusal> {
    store.cluster().ok_or(Refusal::NoCluster)
}

pub(super) fn node(store: &Store, id: NodeId) -> Result<&Arc<Node>, Refusal> {
    store.node(id).ok_or_else(|| missing(ObjectKind::Node, id))
}

pub(super) fn service(store: &Store, id: ServiceId) -> Result<&Arc<Service>, Refusal> {
    store.service(id).ok_or_else(|| missing(ObjectKind::Service, id))
}

pub(super) fn content<K: ContentKind>(store: &Store, id: Id<K>) -> Result<&Arc<Content<K>>, Refusal> {
    K::table(store).get(id).ok_or_else(|| missing(K::KIND, id))
}

pub(super) fn missing<K: Copy>(kind: ObjectKind, id: Id<K>) -> Refusal {
    LookupError::NotFound {
        kind,
        text: id.to_string(),
    }
    .into()
}
