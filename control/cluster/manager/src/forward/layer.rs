//! Middleware that forwards gRPC calls to the leader, for the gRPC services that only the leader implements.

use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::middleware::Next;
use axum::response::Response;
use mesh_core::leader::Source;
use mesh_rpc::listener::Peer;
use tonic::Status;

use super::{Forwarded, LeaderClient, ON_BEHALF_OF, TrafficClass, caller_header};
use crate::authorize::Caller;

/// Header with the original caller's address and port. The first manager that receives a call overwrites it.
const SOURCE: &str = "mesh-source";

/// Returns the address of the original caller of a call that has passed [`forward_to_leader`].
pub(crate) fn source<T>(request: &tonic::Request<T>) -> Option<Source> {
    let peer = Peer {
        identity: None,
        addr: request.metadata().get(SOURCE)?.to_str().ok()?.parse().ok()?,
    };
    Some(Source {
        addr: peer.addr.ip().to_canonical(),
        is_direct: peer.direct_address().is_some(),
    })
}

/// Handles a call locally if this manager is the leader, and forwards it to the leader otherwise.
pub async fn forward_to_leader(
    State(leader_client): State<LeaderClient>,
    mut request: Request,
    next: Next,
) -> Response {
    if request.headers().contains_key(ON_BEHALF_OF) {
        // Another manager has already forwarded this call, so do not forward it again. Handle the call if this manager
        // is the leader, and reject it otherwise.
        return if leader_client.is_local_leader().await {
            next.run(request).await
        } else {
            unavailable("this manager is not the leader; try again")
        };
    }
    let peer = request.extensions().get::<Peer>();
    match peer.and_then(|peer| HeaderValue::try_from(peer.addr.to_string()).ok()) {
        Some(addr) => request.headers_mut().insert(SOURCE, addr),
        None => request.headers_mut().remove(SOURCE),
    };
    let caller = caller_header(request.extensions().get::<Caller>().map(|caller| caller.node));
    let class = TrafficClass::of_call(request.uri().path());
    match leader_client.forward(class, request, Some(caller)).await {
        Ok(Forwarded::Local(request)) => next.run(request).await,
        Ok(Forwarded::Answered(response)) => response,
        Err(error) => unavailable(&error.to_string()),
    }
}

fn unavailable(why: &str) -> Response {
    Status::unavailable(why).into_http()
}
