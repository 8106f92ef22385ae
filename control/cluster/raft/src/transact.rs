//! Optimistic read-modify-write transactions on the replicated store, retried on conflict.

use async_trait::async_trait;
use mesh_core::store::{Conflict, Store, Transaction};

use crate::{ProposeError, Raft, ReadError};

/// Maximum number of attempts for a transaction that keeps conflicting with concurrent writes. Each conflict means that
/// another writer succeeded, so reaching this limit is not expected in normal operation.
const MAX_ATTEMPTS: usize = 64;

/// Read and write access to the replicated store. [`Raft`] implements it, and tests use in-memory implementations.
#[async_trait]
pub trait StoreAccess: Send + Sync {
    /// Performs a linearizable read, which includes every write acknowledged before this call.
    async fn read(&self) -> Result<Store, ReadError>;

    /// Returns the locally applied store, which may be stale.
    fn store(&self) -> Store;

    /// Commits a transaction and returns its log index once it is durable and applied locally.
    async fn propose(&self, transaction: Transaction) -> Result<u64, ProposeError>;
}

/// An error returned by [`transact`].
#[derive(Debug, thiserror::Error)]
pub enum TransactError<E> {
    /// The caller's `decide` callback, which builds the transaction, returned an error. The callback was given an
    /// up-to-date store, so the error is not caused by stale data.
    #[error("{0}")]
    Refused(E),
    /// Every attempt conflicted with a concurrent write. Contains the last conflict.
    #[error("conflict with concurrent updates ({0}); try again")]
    Conflict(Conflict),
    /// The linearizable read failed.
    #[error(transparent)]
    Read(ReadError),
    /// The proposal failed or its outcome is unknown.
    #[error(transparent)]
    Propose(ProposeError),
}

/// Runs a read-modify-write transaction. `decide` reads the store and returns a value and an optional transaction. This
/// function commits the transaction and returns the value. On a conflict, `decide` is called again with an up-to-date
/// store.
///
/// The first call uses the local store, which may be stale, to avoid a quorum round trip. This is safe because a
/// transaction based on stale data fails with a conflict. If the first call returns an error or no transaction, no
/// conflict can reveal stale data, so `decide` is called again after a linearizable read.
pub async fn transact<T, E>(
    access: &(impl StoreAccess + ?Sized),
    mut decide: impl FnMut(&Store) -> Result<(T, Option<Transaction>), E>,
) -> Result<T, TransactError<E>> {
    let mut attempt = 1;
    let mut decided = decide(&access.store())
        .ok()
        .filter(|(_, transaction)| transaction.is_some());
    loop {
        let (value, transaction) = if let Some(decided) = decided.take() {
            decided
        } else {
            let newest = access.read().await.map_err(TransactError::Read)?;
            decide(&newest).map_err(TransactError::Refused)?
        };
        let Some(transaction) = transaction else {
            return Ok(value);
        };
        match access.propose(transaction).await {
            Ok(_) => return Ok(value),
            Err(ProposeError::Conflict(_)) if attempt < MAX_ATTEMPTS => attempt += 1,
            Err(ProposeError::Conflict(conflict)) => return Err(TransactError::Conflict(conflict)),
            Err(error) => return Err(TransactError::Propose(error)),
        }
    }
}

impl Raft {
    /// Runs a read-modify-write transaction, like the free function [`transact`]. Here, `decide` returns only the
    /// transaction to commit, or `None` if there is nothing to write.
    pub async fn transact<E>(
        &self,
        mut decide: impl FnMut(&Store) -> Result<Option<Transaction>, E>,
    ) -> Result<(), TransactError<E>> {
        transact(self, |store| decide(store).map(|transaction| ((), transaction))).await
    }
}

#[async_trait]
impl StoreAccess for Raft {
    async fn read(&self) -> Result<Store, ReadError> {
        Raft::read(self).await
    }

    fn store(&self) -> Store {
        Raft::store(self)
    }

    async fn propose(&self, transaction: Transaction) -> Result<u64, ProposeError> {
        Raft::propose(self, transaction)
            .await
            .map(|committed| committed.index)
    }
}
