//! Flow listings and flow events. [`query`] parses the filters, [`node`] reads this node's flows, and `cluster`
//! collects the flows of all nodes.

pub(crate) mod cluster;
pub mod node;
pub mod query;
pub mod requests;
#[cfg(test)]
mod tests;

use axum::extract::State;
use axum::response::Response;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mesh_api::engine::filter::Filters;
use mesh_api::mesh::Flow;

use self::cluster::gather;
use self::query::{FlowMode, FlowQuery};
use super::ObserveApi;
use super::nodes::Nodes;
use crate::error::ApiError;
use crate::http::extract::Params;
use crate::http::response::json_lines_stream;

/// Returns a `Flow` that describes no traffic and only carries a warning about missing data.
fn warning(text: String) -> Flow {
    Flow { warning: text, ..Flow::default() }
}

/// Handles `GET /mesh/v1/flows`.
///
/// Lists the flows that the node tracks, as one `Flow` per line. Open flows come first.
///
/// - `follow`: if true, streams flow events from now on instead.
/// - `since`, `until`: lists the flow events of this period instead, oldest first. The times are Unix times in seconds,
///   with an optional fraction. Warnings report the parts of the period for which the history is incomplete.
/// - `rtt`: if true, adds the round-trip time and retransmissions to the tracked TCP flows.
/// - `limit`: the maximum number of flows to list. The default and the maximum are 20,000. Open flows take precedence
///   over closed ones, and failures over other events.
/// - `filters`: filters in Docker's JSON format, such as `{"service":["web"]}`. The filters are `service` (either end),
///   `caller`, `target`, `kind`, `protocol`, `address` and `port`, as well as `state` for tracked flows, or `event` and
///   `reason` for events.
pub(crate) async fn of_node(State(api): State<ObserveApi>, params: Params) -> Result<Response, ApiError> {
    Ok(json_lines_stream(&api.closing, local(&api, query_of(&params)?).await?))
}

/// Handles `GET /mesh/v1/cluster/flows`.
///
/// Lists the flows of all nodes, as one `Flow` per line.
///
/// - `follow`, `since`, `until`, `rtt`, `limit`: as for `/mesh/v1/flows`.
/// - `filters`: as for `/mesh/v1/flows`. The additional filter `node` selects nodes by hostname or ID.
pub(crate) async fn of_cluster(State(api): State<ObserveApi>, params: Params) -> Result<Response, ApiError> {
    Ok(json_lines_stream(&api.closing, gather(Nodes::of(&api)?, query_of(&params)?)?))
}

/// Handles `GET /mesh/v1/requests`.
///
/// Streams the requests that end at the node's gateway and request proxy from now on, as one `Flow` per line.
///
/// - `filters`: `service` (either end), `caller`, `target` and `port`, in Docker's JSON format.
pub(crate) async fn requests_of_node(
    State(api): State<ObserveApi>,
    params: Params,
) -> Result<Response, ApiError> {
    let query = FlowQuery::of_requests(Filters::parse(params.text("filters"))?)?;
    Ok(json_lines_stream(&api.closing, local(&api, query).await?))
}

/// Handles `GET /mesh/v1/cluster/requests`.
///
/// Streams the requests of all nodes, as one `Flow` per line.
///
/// - `filters`: as for `/mesh/v1/requests`. The additional filter `node` selects nodes by hostname or ID.
pub(crate) async fn requests_of_cluster(
    State(api): State<ObserveApi>,
    params: Params,
) -> Result<Response, ApiError> {
    let query = FlowQuery::of_requests(Filters::parse(params.text("filters"))?)?;
    Ok(json_lines_stream(&api.closing, gather(Nodes::of(&api)?, query)?))
}

/// Returns the flows or flow events of this node.
pub(crate) async fn local(api: &ObserveApi, query: FlowQuery) -> Result<BoxStream<'static, Flow>, ApiError> {
    query.check_nodes(&[])?;
    if query.mode == FlowMode::Follow {
        return api.backend.follow_flows(query).await;
    }
    Ok(stream::iter(api.backend.flows(query).await?).boxed())
}

fn query_of(params: &Params) -> Result<FlowQuery, ApiError> {
    let (since, until, rtt) = (params.time("since")?, params.time("until")?, params.flag("rtt"));
    if until.is_some() && since.is_none_or(|since| until < Some(since)) {
        return Err(ApiError::field("until", "requires a `since` time that is not later"));
    }
    let mode = match (params.flag("follow"), since, rtt) {
        (false, None, rtt) => FlowMode::Tracked { rtt },
        (false, Some(since), false) => FlowMode::Past { since, until },
        (true, None, false) => FlowMode::Follow,
        _ => return Err(ApiError::field("follow, since, rtt", "set at most one of these parameters")),
    };
    Ok(FlowQuery::new(Filters::parse(params.text("filters"))?, mode, params.number("limit")?)?)
}
