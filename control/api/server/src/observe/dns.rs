//! Endpoints for debugging DNS. They query a node's DNS server on behalf of a container, or stream its queries.

use axum::extract::State;
use axum::response::Response;
use axum::{Extension, Json as JsonResponse};
use mesh_api::mesh::DnsLookup;
use mesh_node_service::network::dns::resolve_name;
use mesh_rpc::proto::ResolveRequest;

use super::ObserveApi;
use crate::cluster::target::{Target, document};
use crate::error::ApiError;
use crate::http::extract::Params;
use crate::http::response::json_lines_stream;

/// Handles `GET /containers/ID/dns`.
///
/// Resolves a name as the container would, and returns a `DnsLookup`.
///
/// - `name`: the name to resolve, or an IP address for a reverse lookup.
/// - `type`: the record type. The default is `A`, or `PTR` for an IP address.
pub async fn of_container(
    Extension(mut target): Extension<Target>,
    params: Params,
) -> Result<Response, ApiError> {
    let (name, record_type) = (params.text("name").to_owned(), params.text("type").to_owned());
    Ok(document(
        target
            .node
            .resolve(ResolveRequest {
                container: target.name,
                name,
                record_type,
            })
            .await?,
    ))
}

/// Handles `GET /mesh/v1/dns`.
///
/// Resolves a name and returns a `DnsLookup`. The query behaves as if it came from a container that is attached to
/// every network that the node knows.
///
/// - `name`: the name to resolve, or an IP address for a reverse lookup.
/// - `type`: the record type. The default is `A`, or `PTR` for an IP address.
pub async fn of_node(
    State(api): State<ObserveApi>,
    params: Params,
) -> Result<JsonResponse<DnsLookup>, ApiError> {
    Ok(JsonResponse(
        resolve_name(&*api.backend, None, params.text("name"), params.text("type")).await?,
    ))
}

/// Handles `GET /mesh/v1/dns/questions`.
///
/// Streams the queries that the node's DNS server answers from now on, as one `DnsQueryRecord` per line.
pub async fn dns_queries(State(api): State<ObserveApi>) -> Result<Response, ApiError> {
    Ok(json_lines_stream(
        &api.closing,
        api.backend.follow_dns_queries().await?,
    ))
}
