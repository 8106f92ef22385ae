//! Streams a packet capture from the node of a task.

use axum::Extension;
use axum::body::Body;
use futures_util::TryStreamExt;
use mesh_rpc::proto;

use crate::cluster::target::Target;
use crate::error::ApiError;
use crate::http::extract::Params;

/// Handles `GET /containers/ID/capture`.
///
/// Streams the container's packets in the multiplexed format of Docker's logs. Standard output carries a pcap file, and
/// standard error carries status messages.
///
/// - `port`: captures only TCP and UDP packets from or to this port.
/// - `count`: ends the capture after this number of packets.
/// - `text`: if true, sends one line of text per packet instead of a pcap file.
pub async fn of_container(
    Extension(mut target): Extension<Target>,
    params: Params,
) -> Result<Body, ApiError> {
    let (port, count, text) = (
        params.number("port")?,
        params.number("count")?,
        params.flag("text"),
    );
    let chunks = target
        .node
        .capture(proto::CaptureRequest {
            container: target.name,
            port,
            count,
            text,
        })
        .await?;
    Ok(Body::from_stream(chunks.into_inner().map_ok(|chunk| chunk.data)))
}
