//! Handlers for flow listings and flow events. `cluster` collects the flows of all nodes.

pub(crate) mod cluster;
#[cfg(test)]
mod tests;

use axum::extract::State;
use axum::response::Response;
use mesh_api::engine::filter::Filters;
use mesh_node_service::network::flows::local;
use mesh_node_service::network::flows::query::{FlowMode, FlowQuery};

use self::cluster::gather;
use super::ObserveApi;
use super::nodes::Nodes;
use crate::error::ApiError;
use crate::http::extract::Params;
use crate::http::response::json_lines_stream;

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
    Ok(json_lines_stream(
        &api.closing,
        local(&*api.backend, query_of(&params)?).await?,
    ))
}

/// Handles `GET /mesh/v1/cluster/flows`.
///
/// Lists the flows of all nodes, as one `Flow` per line.
///
/// - `follow`, `since`, `until`, `rtt`, `limit`: as for `/mesh/v1/flows`.
/// - `filters`: as for `/mesh/v1/flows`. The additional filter `node` selects nodes by hostname or ID.
pub(crate) async fn of_cluster(State(api): State<ObserveApi>, params: Params) -> Result<Response, ApiError> {
    Ok(json_lines_stream(
        &api.closing,
        gather(Nodes::of(&api)?, query_of(&params)?)?,
    ))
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
    Ok(json_lines_stream(
        &api.closing,
        local(&*api.backend, query).await?,
    ))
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

fn query_of(params: &Params) -> Result<FlowQuery, ApiError> {
    let (since, until, rtt) = (params.time("since")?, params.time("until")?, params.flag("rtt"));
    if until.is_some() && since.is_none_or(|since| until < Some(since)) {
        return Err(ApiError::field(
            "until",
            "requires a `since` time that is not later",
        ));
    }
    let mode = match (params.flag("follow"), since, rtt) {
        (false, None, rtt) => FlowMode::Tracked { rtt },
        (false, Some(since), false) => FlowMode::Past { since, until },
        (true, None, false) => FlowMode::Follow,
        _ => {
            return Err(ApiError::field(
                "follow, since, rtt",
                "set at most one of these parameters",
            ));
        }
    };
    Ok(FlowQuery::new(
        Filters::parse(params.text("filters"))?,
        mode,
        params.number("limit")?,
    )?)
}
