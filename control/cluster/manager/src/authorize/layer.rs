//! The middleware that authorizes every RPC to a manager. It also ends a streaming RPC if the caller loses access while
//! the stream is open.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;
use futures_util::Stream;
use hyper::body::Frame;
use mesh_core::store::{Change, Delta};
use mesh_identity::UnixSeconds;
use mesh_model::id::ClusterId;
use mesh_raft::Raft;
use mesh_rpc::listener::Peer;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use super::{Authorized, Call, Denied, View, admit, is_manager};
use crate::forward::{API_PREFIX, ON_BEHALF_OF};

/// The state of the [`authorize`] middleware. Clones share it.
#[derive(Clone)]
pub struct Authorizer {
    cluster: ClusterId,
    raft: Raft,
    /// A channel that receives a notification whenever a node is removed or stops being a manager.
    departures: watch::Receiver<()>,
}

impl Authorizer {
    /// Creates the authorizer for a manager of `cluster`.
    pub fn new(cluster: ClusterId, raft: Raft) -> Self {
        let departures = raft.watch_changes(is_removal_or_demotion);
        Self {
            cluster,
            raft,
            departures,
        }
    }

    fn admit(&self, request: &Request) -> Result<Authorized, Denied> {
        let peer = request.extensions().get::<Peer>();
        let call = Call {
            path: request.uri().path(),
            certificate: peer.and_then(|peer| peer.identity.as_ref()),
            on_behalf: request.headers().get(ON_BEHALF_OF),
        };
        let (store, leader) = (self.raft.store(), self.raft.status().borrow().leader);
        let view = View {
            cluster: self.cluster,
            store: &store,
            leader,
        };
        admit(view, call, UnixSeconds::from(SystemTime::now()))
    }

    fn guard(&self, admitted: Arc<Authorized>) -> CallGuard {
        let departures = WatchStream::from_changes(self.departures.clone());
        CallGuard {
            admitted,
            raft: self.raft.clone(),
            departures,
        }
    }
}

fn is_removal_or_demotion(change: &Change) -> bool {
    match change {
        Change::Node(Delta { old: Some(old), new }) => {
            new.as_ref().is_none_or(|new| is_manager(old) && !is_manager(new))
        }
        _ => false,
    }
}

/// Authorizes a request and passes it to `next`, or responds with a gRPC error status.
pub async fn authorize(State(authorizer): State<Authorizer>, mut request: Request, next: Next) -> Response {
    let admitted = match authorizer.admit(&request) {
        Ok(admitted) => Arc::new(admitted),
        Err(denied) => {
            let peer = request.extensions().get::<Peer>().map(|peer| peer.addr);
            tracing::info!(?peer, path = request.uri().path(), %denied, "rejected unauthorized call");
            return Status::from(denied).into_http();
        }
    };
    if !admitted.forwarded {
        request.headers_mut().remove(ON_BEHALF_OF);
    }
    if let Some(caller) = admitted.caller {
        request.extensions_mut().insert(caller);
    }
    let abort_mode = if request.uri().path().starts_with(API_PREFIX) {
        AbortMode::BodyError
    } else {
        AbortMode::Trailers
    };
    let (request_guard, response_guard) = (
        authorizer.guard(Arc::clone(&admitted)),
        authorizer.guard(admitted),
    );
    let request = request.map(|body| Body::new(GuardedBody::new(body, request_guard, AbortMode::BodyError)));
    next.run(request)
        .await
        .map(|body| Body::new(GuardedBody::new(body, response_guard, abort_mode)))
}

/// A guard that rechecks the authorization of a running RPC whenever a node is removed or demoted.
struct CallGuard {
    admitted: Arc<Authorized>,
    raft: Raft,
    departures: WatchStream<()>,
}

impl CallGuard {
    /// Polls whether the caller of this RPC has lost its authorization. If so, returns `Ready` with the reason for the
    /// denial.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Denied> {
        loop {
            if ready!(Pin::new(&mut self.departures).poll_next(context)).is_none() {
                return Poll::Pending;
            }
            if let Err(denied) = self.admitted.recheck(&self.raft.store()) {
                return Poll::Ready(denied);
            }
        }
    }
}

/// The method used to abort an RPC's HTTP body when the caller is no longer authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AbortMode {
    /// Ends the body with trailers that carry a gRPC error status.
    Trailers,
    /// Makes the HTTP body yield an error instead of its next frame.
    BodyError,
}

/// The request or response body of an RPC. The body ends early if the caller loses authorization.
struct GuardedBody {
    body: Body,
    guard: Option<CallGuard>,
    abort_mode: AbortMode,
}

impl GuardedBody {
    fn new(body: Body, guard: CallGuard, abort_mode: AbortMode) -> Self {
        let guard = (!guard.admitted.requirements.is_empty()).then_some(guard);
        Self {
            body,
            guard,
            abort_mode,
        }
    }

    fn ended(&mut self, denied: Denied) -> Result<Frame<Bytes>, axum::Error> {
        self.guard = None;
        self.body = Body::empty();
        tracing::info!(%denied, "terminated a gRPC call because the caller is no longer authorized");
        let status = Status::from(denied);
        let mut trailers = HeaderMap::new();
        if self.abort_mode == AbortMode::Trailers && status.add_header(&mut trailers).is_ok() {
            return Ok(Frame::trailers(trailers));
        }
        Err(axum::Error::new(status))
    }
}

impl HttpBody for GuardedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Some(guard) = &mut self.guard
            && let Poll::Ready(denied) = guard.poll(context)
        {
            return Poll::Ready(Some(self.ended(denied)));
        }
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> hyper::body::SizeHint {
        self.body.size_hint()
    }
}
