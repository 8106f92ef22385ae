//! Adds audit records for requests that access data without changing the store, such as `exec`.
//!
//! The manager that receives such a request sends the record to the leader. The request is served even if that fails,
//! because operators need `exec` and `cp` to repair a cluster that has no quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{self, HeaderValue, StatusCode};
use axum::response::Response;
use mesh_api::percent_encode;
use mesh_core::store::{AuditRecord, Transaction};
use mesh_manager::forward::Forwarded;
use mesh_rpc::clock::now;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};

use super::forward;
use super::route::Route;
use super::state::Api;
use crate::cluster::{audit, change};
use crate::error::ApiError;
use crate::http::extract::{Params, RawPath};
use crate::http::next::Next;

/// The path at which the leader accepts records. It is not in the route table, so only managers can call it.
pub const RECORD_PATH: &str = "/audit-record";

/// Maximum time for which a request waits for its record. The attempt to commit the record continues afterwards.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of characters of an object's name that are recorded.
const NAME_MAX: usize = 255;

/// Time for which one record covers a user's further connections to the same task and port. A record for each
/// connection would displace the user's other records.
const TUNNEL_RECORD_INTERVAL: Duration = Duration::from_mins(1);

/// The URI of a record and the user whom it names.
type RecordKey = (String, Option<HeaderValue>);

/// The forwarded connections that were recorded within the last [`TUNNEL_RECORD_INTERVAL`].
#[derive(Default)]
pub struct RecentTunnels(Mutex<BTreeMap<RecordKey, Instant>>);

impl RecentTunnels {
    fn current(&self) -> MutexGuard<'_, BTreeMap<RecordKey, Instant>> {
        let mut recent = self.0.lock();
        recent.retain(|_, recorded| recorded.elapsed() < TUNNEL_RECORD_INTERVAL);
        recent
    }
}

/// Serves a request, and records it first if its route is audited. A cluster restore is recorded afterwards, because
/// the node has no store until then.
pub async fn serve(
    api: &Api,
    tunnels: &RecentTunnels,
    route: &Route,
    request: Request,
    next: Next<'_>,
) -> Response {
    let Some((action, kind)) = route.audited else {
        return next.run(request).await;
    };
    let port = Params::of(request.uri())
        .number("port")
        .ok()
        .flatten()
        .filter(|_| route.is_tunnel);
    let port = port.map_or_default(|port| format!(":{port}"));
    let name = percent_encode(&(object_name(kind, &request) + &port));
    let uri = format!("{RECORD_PATH}?action={action}&kind={kind}&name={name}");
    let caller = request.headers().get(audit::CALLER_HEADER).cloned();
    if api.cluster.manager().is_ok() {
        let key = (uri.clone(), caller.clone());
        let is_covered = tunnels.current().contains_key(&key);
        if !is_covered && record(api.clone(), uri, caller).await && route.is_tunnel {
            tunnels.current().insert(key, Instant::now());
        }
        return next.run(request).await;
    }
    let response = next.run(request).await;
    if response.status().is_success() {
        record(api.clone(), uri, caller).await;
    }
    response
}

/// Returns the name of the requested object as the client wrote it, truncated and with control characters escaped.
fn object_name(kind: &str, request: &Request) -> String {
    let name = match RawPath::decode(request.extensions()) {
        _ if kind == "cluster" => "default".to_owned(),
        Ok(name) if !name.is_empty() => name,
        // `POST /commit` names its container in the query.
        _ => Params::of(request.uri()).text(kind).to_owned(),
    };
    name.escape_default().take(NAME_MAX).collect()
}

/// Records the access that `uri` describes, and logs a failure. Does nothing unless this node is a manager. Returns
/// whether the record was committed in time.
async fn record(api: Api, uri: String, caller: Option<HeaderValue>) -> bool {
    if api.cluster.manager().is_err() {
        return false;
    }
    let sending = change::detach(async move {
        let result = send_record(&api, uri, caller).await;
        result.inspect_err(|error| tracing::warn!(%error, "failed to add the request to the audit trail"))
    });
    matches!(timeout(RECORD_TIMEOUT, sending).await, Ok(Ok(())))
}

/// Sends a record to the leader, which can be this node. Fails unless the leader confirms the commit.
async fn send_record(api: &Api, uri: String, caller: Option<HeaderValue>) -> Result<(), ApiError> {
    let failed = |message: String| ApiError::Cluster { message, retry: true };
    let mut request = http::Request::post(uri)
        .body(Body::empty())
        .map_err(|error| failed(error.to_string()))?;
    if let Some(caller) = caller {
        request.headers_mut().insert(audit::CALLER_HEADER, caller);
    }
    let Some(leader) = api.cluster.leader_client() else {
        return commit_record(api, request).await.map(drop);
    };
    let forwarded = forward::send(&leader, request)
        .await
        .map_err(|error| forward::refused(&error, false))?;
    let status = match forwarded {
        Forwarded::Local(request) => commit_record(api, request).await?,
        Forwarded::Answered(response) => response.status(),
    };
    if status.is_success() {
        Ok(())
    } else {
        Err(failed(format!("the leader responded with {status}")))
    }
}

/// Commits the record in the query of a request for [`RECORD_PATH`]. Fails if Raft cannot commit the record.
pub async fn commit_record(api: &Api, request: Request) -> Result<StatusCode, ApiError> {
    let params = Params::of(request.uri());
    let [action, kind, name] = ["action", "kind", "name"].map(|key| params.text(key).to_owned());
    let at = now();
    let record = AuditRecord {
        at,
        action,
        kind,
        id: name.clone(),
        name,
        ..AuditRecord::default()
    };
    let transaction = Transaction {
        at,
        writes: vec![audit::attributed(record)],
    };
    let manager = api.cluster.manager()?;
    change::commit(&*manager, |_, _| {
        Ok((StatusCode::NO_CONTENT, transaction.clone()))
    })
    .await
}
