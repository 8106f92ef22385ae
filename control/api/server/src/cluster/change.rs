//! Commits API changes as Raft transactions.

use axum::http::StatusCode;
use mesh_core::store::{Object, Store, Transaction, Write};
use mesh_manager::commit::CommitError;
use mesh_model::id::Entropy;
use mesh_raft::proposal::ProposalEncodeError;
use mesh_raft::{ProposeError, ReadError, StoreAccess, TransactError, transact};
use mesh_rpc::entropy::SystemEntropy;
use tracing::Instrument;

use super::audit;
use crate::error::ApiError;

/// Calls `decide` to build a transaction, and commits the transaction with its audit records. Retries after conflicts,
/// as [`transact`] does.
///
/// Fails if `decide` rejects the request or Raft cannot commit the change. This function does not check the object
/// version that the client sent, so `decide` must reject a stale version itself.
pub async fn commit<T>(
    store: &(impl StoreAccess + ?Sized),
    mut decide: impl FnMut(&Store, &mut dyn Entropy) -> Result<(T, Transaction), ApiError> + Send,
) -> Result<T, ApiError> {
    let decided = transact(store, |store| {
        let (value, mut transaction) = decide(store, &mut SystemEntropy)?;
        check_own_certificates(store, store, &transaction)?;
        audit::add_records(store, &mut transaction);
        Ok((value, Some(transaction).filter(|it| !it.writes.is_empty())))
    });
    decided.await.map_err(|error| match error {
        TransactError::Refused(refusal) => refusal,
        TransactError::Read(error) => error.into(),
        TransactError::Propose(error) => error.into(),
        TransactError::Conflict(conflict) => CommitError::Conflict(conflict).into(),
    })
}

/// Fails if a service starts to use a certificate that cannot be served. `mesh-core` cannot parse certificates.
///
/// The certificates of the current and the previous spec are not checked, so an expired one never blocks a rollback.
/// The store `secrets` also has those that the transaction creates.
pub fn check_own_certificates(
    store: &Store,
    secrets: &Store,
    transaction: &Transaction,
) -> Result<(), ApiError> {
    for write in &transaction.writes {
        let Write::Put {
            object: Object::Service(new),
            ..
        } = write
        else {
            continue;
        };
        for (host, name) in &new.spec.labels.parsed().routes.certificates {
            let mut known = store
                .service(new.id)
                .into_iter()
                .flat_map(|old| [&old.spec].into_iter().chain(old.previous_spec.as_deref()));
            if !known.any(|spec| spec.labels.parsed().routes.certificates.get(host) == Some(name))
                && let Some(secret) = secrets.secrets().by_name(name)
                && let Err(error) = mesh_identity::https::import(secret, host, transaction.at)
            {
                let reason = format!("secret {name}: {error}; it must hold the host's chain and key");
                return Err(ApiError::field(mesh_model::label::CERTIFICATE, reason));
            }
        }
    }
    Ok(())
}

/// Runs `work` to completion, even if the returned future is dropped because the client has disconnected.
pub fn detach<T: Send + 'static, E: Into<ApiError> + Send + 'static>(
    work: impl Future<Output = Result<T, E>> + Send + 'static,
) -> impl Future<Output = Result<T, ApiError>> {
    let work = tokio::spawn(audit::with_current_caller(work).in_current_span());
    async {
        work.await
            .map_err(|error| ApiError::Cluster {
                message: error.to_string(),
                retry: true,
            })?
            .map_err(Into::into)
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        CommitError::Read(error).into()
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        CommitError::Propose(error).into()
    }
}

impl From<CommitError> for ApiError {
    fn from(error: CommitError) -> Self {
        let message = error.to_string();
        match error {
            CommitError::Propose(ProposeError::Encode(ProposalEncodeError::Version(_))) => Self::Refused {
                status: StatusCode::BAD_REQUEST,
                message,
            },
            _ => Self::Cluster {
                message,
                retry: error.is_retryable(),
            },
        }
    }
}
