//! The leader's gRPC clients for the `Node` service, which run over the connections that the nodes have opened.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::Body;
use axum::http::uri::{Authority, Scheme};
use axum::http::{HeaderMap, Request, Response, Uri};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http_body_util::BodyExt;
use hyper::body::Frame;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_core::id::NodeId;
use mesh_core::store::Store;
use mesh_rpc::proto::node_client;
use tokio::io::DuplexStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tower::util::BoxCloneSyncService;

/// Requests to one node that may be open at once: each log that is followed is one.
pub const REQUESTS_MAX: u32 = 4096;

/// Bytes of one request or answer that may wait for its reader.
pub const STREAM_WINDOW: u32 = 128 << 10;

/// Bytes of all of them together: never what holds one of them up.
pub const CONNECTION_WINDOW: u32 = 1 << 30;

/// How long a request waits until another one ends, when there are too many.
const TURN: Duration = Duration::from_secs(5);

/// Time within which a node must start its response to a call that changes nothing.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The header that carries the details of a gRPC status, in base64.
const STATUS_DETAILS: &str = "grpc-status-details-bin";

/// A client for the `Node` service of one node. Transport failures are the source of the returned [`tonic::Status`];
/// see [`NodeRequestError::of`].
pub type NodeClient = node_client::NodeClient<
    BoxCloneSyncService<Request<tonic::body::Body>, Response<Body>, NodeRequestError>,
>;

/// A node was not asked, or did not answer.
#[derive(Debug, thiserror::Error)]
pub enum NodeRequestError {
    /// It is down, or has left.
    #[error("node {hostname} is down: try again when it is back")]
    Away {
        /// Its name.
        hostname: String,
    },
    /// The node holds no call with this manager.
    #[error("node {node} is not connected: try again")]
    NotConnected {
        /// The node.
        node: NodeId,
    },
    /// Too many other requests are open there.
    #[error("node {node} has {REQUESTS_MAX} other requests to answer: try again")]
    Busy {
        /// The node.
        node: NodeId,
    },
    /// It is connected, and does not answer.
    #[error("node {node} has not answered within {} s", RESPONSE_TIMEOUT.as_secs())]
    Silent {
        /// The node.
        node: NodeId,
    },
    /// The connection ended before the answer came.
    #[error("node {node} went away before it answered: {reason}")]
    Lost {
        /// The node.
        node: NodeId,
        /// What happened.
        reason: String,
    },
}

impl NodeRequestError {
    /// Returns the transport failure behind `status`, or `None` if the call reached the node.
    pub fn of(status: &tonic::Status) -> Option<&Self> {
        std::error::Error::source(status)?.downcast_ref()
    }
}

/// Clients of the nodes that are connected to this manager, which is the leader. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct NodeClients(Arc<Mutex<HashMap<NodeId, Connection>>>);

#[derive(Debug)]
struct Connection {
    sender: SendRequest<Body>,
    /// Places for requests.
    places: Arc<Semaphore>,
    /// Tells a node's connections apart.
    number: u64,
}

impl NodeClients {
    /// Returns a client for `node`. A call fails if the node does not start its response within `limit`.
    pub fn client(&self, node: NodeId, limit: Duration) -> NodeClient {
        let clients = self.clone();
        let send = move |request: Request<_>| clients.clone().send(node, limit, request.map(Body::new));
        NodeClient::new(BoxCloneSyncService::new(tower::service_fn(send)))
    }

    async fn send(
        self,
        node: NodeId,
        limit: Duration,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, NodeRequestError> {
        let client = self.lock().get(&node).map(|client| (client.sender.clone(), Arc::clone(&client.places)));
        let (mut sender, places) = client.ok_or(NodeRequestError::NotConnected { node })?;
        let place = timeout(TURN, places.acquire_owned()).await.ok().and_then(Result::ok);
        let place = place.ok_or(NodeRequestError::Busy { node })?;
        *request.uri_mut() = absolute(std::mem::take(request.uri_mut()));
        let answered = timeout(limit, sender.send_request(request)).await;
        let lost = |error: hyper::Error| NodeRequestError::Lost { node, reason: error.to_string() };
        let mut response = answered.map_err(|_| NodeRequestError::Silent { node })?.map_err(lost)?;
        remove_malformed_details(response.headers_mut());
        let filter = move |mut frame: Frame<_>| {
            // The request keeps its permit until the response body is dropped.
            let _permit = &place;
            if let Some(trailers) = frame.trailers_mut() {
                remove_malformed_details(trailers);
            }
            frame
        };
        Ok(response.map(|body| Body::new(body.map_frame(filter))))
    }

    /// Asks a node over this connection from now on, until that ends.
    pub async fn serve(self, node: NodeId, connection: DuplexStream) {
        let shaken = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .handshake(TokioIo::new(connection))
            .await;
        let (sender, connection) = match shaken {
            Ok(shaken) => shaken,
            Err(error) => return tracing::debug!(%node, %error, "a node cannot be asked"),
        };
        let number = {
            let mut clients = self.lock();
            let number = clients.get(&node).map_or(0, |client| client.number.wrapping_add(1));
            let places = Arc::new(Semaphore::new(REQUESTS_MAX as usize));
            clients.insert(node, Connection { sender, places, number });
            number
        };
        if let Err(error) = connection.await {
            tracing::debug!(%node, %error, "the connection to a node has ended");
        }
        let mut clients = self.lock();
        if clients.get(&node).is_some_and(|client| client.number == number) {
            clients.remove(&node);
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<NodeId, Connection>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Refuses to wait for a node that cannot answer, as far as the managers know.
pub fn check_is_there(store: &Store, node: NodeId) -> Result<(), NodeRequestError> {
    let node = store.node(node).ok_or(NodeRequestError::NotConnected { node })?;
    if node.status.state.is_away() {
        return Err(NodeRequestError::Away { hostname: node.description.hostname.clone() });
    }
    Ok(())
}

/// Removes status details that are not valid base64, because tonic 0.14 panics on them and a node is not trusted.
fn remove_malformed_details(headers: &mut HeaderMap) {
    if headers.get(STATUS_DETAILS).is_some_and(|value| STANDARD_NO_PAD.decode(value).is_err()) {
        headers.remove(STATUS_DETAILS);
    }
}

/// HTTP/2 requests name a host; which one it is, the connection says.
fn absolute(target: Uri) -> Uri {
    let mut parts = target.into_parts();
    (parts.scheme, parts.authority) = (Some(Scheme::HTTP), Some(Authority::from_static("node")));
    // Only a target without a path has none then.
    Uri::from_parts(parts).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use mesh_core::testing::VirtualCluster;

    use super::*;

    #[tokio::test]
    async fn malformed_status_details_do_not_panic() {
        for in_trailers in [false, true] {
            let respond = move |_| async move {
                let status = [("grpc-status", "5"), (STATUS_DETAILS, "!")];
                let status = status.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
                let status = HeaderMap::from_iter(status);
                let mut response = Response::new(Body::empty());
                if in_trailers {
                    let trailers = std::future::ready(Some(Ok(status)));
                    *response.body_mut() = Body::new(Body::empty().with_trailers(trailers));
                } else {
                    *response.headers_mut() = status;
                }
                Ok::<_, std::convert::Infallible>(response)
            };
            let (ours, theirs) = tokio::io::duplex(1 << 16);
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(theirs), hyper::service::service_fn(respond)));
            let (clients, node) = (NodeClients::default(), NodeId::from_bits(1));
            tokio::spawn(clients.clone().serve(node, ours));
            while !clients.lock().contains_key(&node) {
                tokio::task::yield_now().await;
            }
            let mut client = clients.client(node, RESPONSE_TIMEOUT);
            let status = client.top(mesh_rpc::proto::TopRequest::default()).await.unwrap_err();
            assert_eq!(status.code(), tonic::Code::NotFound, "in trailers: {in_trailers}");
        }
    }

    #[test]
    fn a_node_that_is_lost_is_not_waited_for() {
        let mut cluster = VirtualCluster::new(2, 1);
        cluster.run_for(Duration::from_secs(1));
        let ids: Vec<_> = cluster.store.nodes().map(|node| node.id).collect();
        assert!(ids.iter().all(|id| check_is_there(&cluster.store, *id).is_ok()));
        cluster.silence(ids[1]);
        cluster.run_for(Duration::from_secs(5));
        let refused = check_is_there(&cluster.store, ids[1]);
        assert!(matches!(refused, Err(NodeRequestError::Away { .. })), "{refused:?}");
    }
}
