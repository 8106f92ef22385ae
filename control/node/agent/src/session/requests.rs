//! Answers what managers ask of this node, for as long as one session lasts.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_rpc::backoff::Backoff;
use mesh_rpc::byte_stream;
use mesh_rpc::proto::node_requests_client::NodeRequestsClient;
use tokio::io::DuplexStream;
use tokio::time::sleep;
use tonic::transport::Channel;

/// Answers the requests that come on an HTTP/2 connection, until it ends.
pub type RequestServer = Arc<dyn Fn(DuplexStream) -> BoxFuture<'static, ()> + Send + Sync>;

/// Has the managers ask `server` over this channel, until this is dropped.
pub async fn answer(channel: Channel, server: RequestServer) {
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    loop {
        let (connection, pieces, incoming) = byte_stream::connection();
        match NodeRequestsClient::new(channel.clone()).serve(pieces).await {
            Ok(call) => {
                backoff.reset();
                tokio::select! {
                    () = server(connection) => {}
                    () = incoming.feed(call.into_inner()) => {}
                }
            }
            Err(error) => tracing::debug!(%error, "managers cannot ask this node"),
        }
        sleep(backoff.next_wait()).await;
    }
}
