//! Endpoints for debugging DNS. They query a node's DNS server on behalf of a container, or stream its queries.

use axum::extract::State;
use axum::response::Response;
use axum::{Extension, Json as JsonResponse};
use mesh_api::mesh::DnsLookup;
use mesh_dns::question::{AnswerSource, Question, QuestionError};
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
    Ok(document(target.node.resolve(ResolveRequest { container: target.name, name, record_type }).await?))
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
    Ok(JsonResponse(resolve_name(&api, None, params.text("name"), params.text("type")).await?))
}

/// Queries this node's DNS server on behalf of `task`. If `task` is `None`, the name is resolved as if the client were
/// attached to all networks.
pub async fn resolve_name(
    api: &ObserveApi,
    task: Option<String>,
    name: &str,
    kind: &str,
) -> Result<DnsLookup, ApiError> {
    let question = Question::parse(task, name, kind);
    let question = question.map_err(|error| match error {
        QuestionError::Name(_) => ApiError::field("name", error.to_string()),
        QuestionError::Kind(_) => ApiError::field("type", error.to_string()),
    })?;
    let found = api.backend.explain_dns_query(&question).await?;
    let (source, server) = match found.source {
        AnswerSource::Table => ("table", String::new()),
        AnswerSource::Cache => ("cache", String::new()),
        AnswerSource::Upstream(server) => ("upstream", server.to_string()),
        AnswerSource::Nobody => ("nobody", String::new()),
        AnswerSource::Policy => ("policy", String::new()),
    };
    Ok(DnsLookup {
        code: found.code,
        records: found.records,
        source: source.to_owned(),
        server,
        reason: found.reason,
    })
}

/// Handles `GET /mesh/v1/dns/questions`.
///
/// Streams the queries that the node's DNS server answers from now on, as one `DnsQueryRecord` per line.
pub async fn dns_queries(State(api): State<ObserveApi>) -> Result<Response, ApiError> {
    Ok(json_lines_stream(&api.closing, api.backend.follow_dns_queries().await?))
}
