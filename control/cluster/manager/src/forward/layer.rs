//! The layer before the services that only the leader has.

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use tonic::Status;

use super::{Forwarded, LeaderClient, ON_BEHALF_OF, TrafficClass, caller_header};
use crate::authorize::Caller;

/// Answers a call here when this manager leads, and has the leader answer it otherwise.
pub async fn pass_on(State(leader_client): State<LeaderClient>, request: Request, next: Next) -> Response {
    if request.headers().contains_key(ON_BEHALF_OF) {
        // It has just won, or the manager that passed this on is behind the times.
        return if leader_client.leads_here().await {
            next.run(request).await
        } else {
            unavailable("this manager does not lead: try again")
        };
    }
    let caller = caller_header(request.extensions().get::<Caller>().map(|caller| caller.node));
    let class = TrafficClass::of_call(request.uri().path());
    match leader_client.pass(class, request, Some(caller)).await {
        Ok(Forwarded::Local(request)) => next.run(request).await,
        Ok(Forwarded::Answered(response)) => response,
        Err(error) => unavailable(&error.to_string()),
    }
}

fn unavailable(why: &str) -> Response {
    Status::unavailable(why).into_http()
}
