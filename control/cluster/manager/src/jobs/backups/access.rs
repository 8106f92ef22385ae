//! The store and the nodes, as a backup or a restore reaches them.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::store::{Store, Transaction};
use mesh_model::id::NodeId;
use mesh_raft::{StoreAccess, TransactError, transact};

use super::error::BackupError;
use crate::commit::{Audit, CommitError};
use crate::node_clients::{NodeClient, NodeClients, check_node_is_up};

/// The leader's access to the cluster, on behalf of the job or of an API client.
#[derive(Clone)]
pub struct ClusterAccess {
    pub store: Arc<dyn StoreAccess>,
    pub nodes: NodeClients,
    /// The function that records each change, and who has caused it, in the audit trail.
    pub audit: Audit,
}

impl ClusterAccess {
    /// Returns the store with all acknowledged writes.
    pub(super) async fn read(&self) -> Result<Store, BackupError> {
        Ok(self.store.read().await.map_err(CommitError::Read)?)
    }

    /// Commits the transaction that `decide` builds, with its audit records. Calls `decide` again after a conflict.
    pub(super) async fn commit<T>(
        &self,
        mut decide: impl FnMut(&Store) -> Result<(T, Transaction), BackupError> + Send,
    ) -> Result<T, BackupError> {
        let committed = transact(&*self.store, |store| {
            let (value, mut transaction) = decide(store)?;
            (self.audit)(store, &mut transaction);
            let has_writes = !transaction.writes.is_empty();
            Ok((value, has_writes.then_some(transaction)))
        });
        committed.await.map_err(|error| match error {
            TransactError::Refused(error) => error,
            TransactError::Read(error) => CommitError::Read(error).into(),
            TransactError::Propose(error) => CommitError::Propose(error).into(),
            TransactError::Conflict(conflict) => CommitError::Conflict(conflict).into(),
        })
    }

    /// Returns a client for `node` with the response timeout `limit`. Fails if the node is down.
    pub(super) fn node_client(
        &self,
        store: &Store,
        node: NodeId,
        limit: Duration,
    ) -> Result<NodeClient, BackupError> {
        check_node_is_up(store, node)?;
        Ok(self.nodes.client(node, limit))
    }
}
