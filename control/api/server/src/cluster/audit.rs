//! Attributes changes to the client that has requested them.
//!
//! The node that receives a request names the client in [`CALLER_HEADER`], which travels with the request to the
//! leader. The leader adds the audit records to the transaction that makes the change. `GET /events` reports them.
//!
//! Requests that do not change the store, such as `exec`, are recorded by `routing/data_access.rs`.

use axum::extract::Request;
use axum::http::HeaderValue;
use axum::response::Response;
use mesh_api::percent_encode;
use mesh_core::store::{AuditRecord, Store, Transaction, Write};
use mesh_manager::commit::append_audit_records;

use super::ClusterBackend;
use crate::http::next::Next;

/// The header that names a request's client as `USER@NODE`. Any value that the client has sent is replaced.
pub const CALLER_HEADER: &str = "mesh-caller";

tokio::task_local! {
    /// The value of [`CALLER_HEADER`] in the request that the current Tokio task is serving. It is task-local so that
    /// every commit can be audited without each handler having to pass the client's name along.
    static CALLER: String;
}

/// Serves a request and attributes its changes to `user` in the audit trail. Set `is_audited` if the request is
/// recorded even if its method is read-only.
pub async fn serve_as(
    cluster: &dyn ClusterBackend,
    user: &str,
    is_audited: bool,
    mut request: Request,
    next: Next<'_>,
) -> Response {
    request.headers_mut().remove(CALLER_HEADER);
    if request.method().is_safe() && !is_audited {
        return next.run(request).await;
    }
    let node = percent_encode(&cluster.info().hostname);
    if let Ok(caller) = HeaderValue::try_from(format!("{user}@{node}")) {
        request.headers_mut().insert(CALLER_HEADER, caller);
    }
    with_caller(request, next).await
}

/// Reads the client's name from [`CALLER_HEADER`] and makes it available to [`add_records`].
pub async fn with_caller(request: Request, next: Next<'_>) -> Response {
    let caller = request
        .headers()
        .get(CALLER_HEADER)
        .and_then(|caller| caller.to_str().ok());
    CALLER
        .scope(caller.unwrap_or_default().to_owned(), next.run(request))
        .await
}

/// Attributes the changes that `work` makes in another Tokio task to the client of the current request.
pub fn with_current_caller<F: Future>(work: F) -> impl Future<Output = F::Output> {
    CALLER.scope(CALLER.try_with(Clone::clone).unwrap_or_default(), work)
}

/// Appends audit records to `transaction` that describe its changes to `store`.
pub fn add_records(store: &Store, transaction: &mut Transaction) {
    let records = mesh_convert::audit::records(store, transaction);
    append_audit_records(store, transaction, records.into_iter().map(attributed));
}

/// Returns the name of the client of the current request.
pub fn current_user() -> String {
    let caller = CALLER.try_with(Clone::clone).unwrap_or_default();
    caller
        .split_once('@')
        .map_or("unknown", |(user, _)| user)
        .to_owned()
}

/// Returns the write that appends `record` to the audit trail, with the client of the current request as its user.
pub fn attributed(record: AuditRecord) -> Write {
    let caller = CALLER.try_with(Clone::clone).unwrap_or_default();
    let (user, node) = caller.split_once('@').unwrap_or(("unknown", ""));
    Write::Audit(AuditRecord {
        user: user.to_owned(),
        node: node.to_owned(),
        ..record
    })
}
