//! Relays one TCP connection of `meshctl port-forward` to the node of a task.

use axum::Extension;
use axum::body::Body;
use mesh_api::engine::container::Container;
use mesh_node_service::containers::port_forward::port;
use mesh_node_service::wire::decode;
use mesh_rpc::proto::ForwardPortRequest;
use tokio_stream::{Stream, StreamExt};

use crate::cluster::target::Target;
use crate::error::{ApiError, conflict};
use crate::http::extract::Params;

/// Handles `POST /mesh/v1/containers/ID/port-forward`.
///
/// Opens a TCP connection inside the task, or fails with status 502. The client upgrades its connection as for Docker's
/// `attach`. Both directions then have the multiplexed format of Docker's logs. Standard output carries the data, and an
/// empty frame there marks its end. Empty frames on standard error are meshd's heartbeats.
///
/// - `port`: the task's TCP port.
/// - `dryRun`: if true, only checks that the container runs, and that the client can reach it.
pub async fn open(
    Extension(mut target): Extension<Target>,
    params: Params,
    body: Body,
) -> Result<Body, ApiError> {
    let port = port(params.number("port")?.unwrap_or(0))?.into();
    if params.flag("dryRun") {
        let found = target.node.inspect(target.request()).await?;
        if !decode::<Container>(found.get_ref())?.state.running {
            return Err(conflict(format!("Container {} is not running", target.name)));
        }
        return Ok(Body::empty());
    }
    let first = ForwardPortRequest {
        container: target.name,
        port,
        data: Vec::new(),
    };
    let output = target
        .node
        .forward_port(messages(first, body))
        .await?
        .into_inner();
    Ok(Body::from_stream(
        output.map(|piece| piece.map(|piece| piece.data)),
    ))
}

fn messages(first: ForwardPortRequest, body: Body) -> impl Stream<Item = ForwardPortRequest> + Send {
    let data = body.into_data_stream().map_while(Result::ok);
    let rest = data.map(|data| ForwardPortRequest {
        data: data.into(),
        ..ForwardPortRequest::default()
    });
    tokio_stream::once(first).chain(rest)
}
