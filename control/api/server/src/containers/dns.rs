//! Questions that people ask a node's DNS server in the name of a container.

use axum::extract::State;
use axum::response::Response;
use axum::{Extension, Json as Answer};
use mesh_api::mesh::NameAnswer;
use mesh_dns::question::{AnswerSource, Question, QuestionError};
use mesh_rpc::proto::ResolveRequest;

use super::target::{Target, document};
use crate::Api;
use crate::error::ApiError;
use crate::extract::Params;

/// `GET /containers/ID/dns?name=web&type=A`: what the container would be answered
pub async fn of_container(
    Extension(mut target): Extension<Target>,
    params: Params,
) -> Result<Response, ApiError> {
    let (name, record_type) = (params.text("name").to_owned(), params.text("type").to_owned());
    Ok(document(target.node.resolve(ResolveRequest { container: target.name, name, record_type }).await?))
}

/// `GET /mesh/v1/dns?name=web&type=A`: as of a container in every network that this node knows
pub async fn of_node(State(api): State<Api>, params: Params) -> Result<Answer<NameAnswer>, ApiError> {
    Ok(Answer(ask(&api, None, params.text("name"), params.text("type")).await?))
}

/// Queries this node's DNS server on behalf of `task`, or of a container in all networks if `task` is `None`.
pub async fn ask(api: &Api, task: Option<String>, name: &str, kind: &str) -> Result<NameAnswer, ApiError> {
    let question = Question::parse(task, name, kind);
    let question = question.map_err(|error| match error {
        QuestionError::Name(_) => ApiError::field("name", error.to_string()),
        QuestionError::Kind(_) => ApiError::field("type", error.to_string()),
    })?;
    let found = api.backend.ask_name(&question).await?;
    let (source, server) = match found.source {
        AnswerSource::Table => ("table", String::new()),
        AnswerSource::Cache => ("cache", String::new()),
        AnswerSource::Upstream(server) => ("upstream", server.to_string()),
        AnswerSource::Nobody => ("nobody", String::new()),
    };
    Ok(NameAnswer {
        code: found.code,
        records: found.records,
        source: source.to_owned(),
        server,
        reason: found.reason,
    })
}
