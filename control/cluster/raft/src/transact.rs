//! Changing the replicated store by what it says: decided anew whenever the store has moved on in between.

use async_trait::async_trait;
use mesh_core::store::{Conflict, Store, Transaction};

use crate::{ProposeError, Raft, ReadError};

/// How often a change is decided before it is given up. Each time somebody else got further, so this many in a row
/// mean that something is wrong.
const ATTEMPTS: usize = 64;

/// A replicated store that can be read and changed. [`Raft`] is one; tests have one in memory.
#[async_trait]
pub trait StoreAccess: Send + Sync {
    /// The store, with everything that was acknowledged before this call.
    async fn read(&self) -> Result<Store, ReadError>;

    /// The store as it is applied here, without asking anybody.
    fn store(&self) -> Store;

    /// Commits a transaction; returns its log index once it is durable and applied here.
    async fn propose(&self, transaction: Transaction) -> Result<u64, ProposeError>;
}

/// Why a change was not made.
#[derive(Debug, thiserror::Error)]
pub enum TransactError<E> {
    /// The decision was to refuse it, on the newest store.
    #[error("{0}")]
    Refused(E),
    /// Others changed the same objects first, each time; the last conflict.
    #[error("others changed the same objects ({0}): try again")]
    Conflict(Conflict),
    /// No quorum confirmed that the store is the newest.
    #[error(transparent)]
    Read(ReadError),
    /// Raft did not take the change, or does not say.
    #[error(transparent)]
    Propose(ProposeError),
}

/// Commits what `decide` makes of the store (`None`: nothing is to be done), and returns what it gave beside it.
///
/// The first decision rests on the store as it is applied here, which costs nothing: what was decided on an older store
/// conflicts. A refusal and "nothing" have no such check, so they only count on a store that a quorum says is the newest.
pub async fn transact<T, E>(
    access: &(impl StoreAccess + ?Sized),
    mut decide: impl FnMut(&Store) -> Result<(T, Option<Transaction>), E>,
) -> Result<T, TransactError<E>> {
    let mut attempt = 1;
    let mut decided = decide(&access.store()).ok().filter(|(_, transaction)| transaction.is_some());
    loop {
        let (value, transaction) = if let Some(decided) = decided.take() {
            decided
        } else {
            let newest = access.read().await.map_err(TransactError::Read)?;
            decide(&newest).map_err(TransactError::Refused)?
        };
        let Some(transaction) = transaction else { return Ok(value) };
        match access.propose(transaction).await {
            Ok(_) => return Ok(value),
            Err(ProposeError::Conflict(_)) if attempt < ATTEMPTS => attempt += 1,
            Err(ProposeError::Conflict(conflict)) => return Err(TransactError::Conflict(conflict)),
            Err(error) => return Err(TransactError::Propose(error)),
        }
    }
}

impl Raft {
    /// [`transact`] for a change that gives nothing back.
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
        Raft::propose(self, transaction).await.map(|committed| committed.index)
    }
}
