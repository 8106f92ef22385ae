//! Questions that people ask a node's DNS server in the name of a container.

use axum::Json as Answer;
use axum::extract::State;
use mesh_api::mesh::NameAnswer;
use mesh_dns::question::{AnswerSource, Question, QuestionError};

use super::find;
use crate::Api;
use crate::error::ApiError;
use crate::extract::{Params, Path};

/// `GET /containers/ID/dns?name=web&type=A`: what the container would be answered
pub async fn of_container(
    State(api): State<Api>,
    Path(id): Path,
    params: Params,
) -> Result<Answer<NameAnswer>, ApiError> {
    let (_, found) = find(&api, &id).await?;
    ask(&api, Some(found.launch.id.to_string()), &params).await
}

/// `GET /mesh/v1/dns?name=web&type=A`: as of a container in every network that this node knows
pub async fn of_node(State(api): State<Api>, params: Params) -> Result<Answer<NameAnswer>, ApiError> {
    ask(&api, None, &params).await
}

async fn ask(api: &Api, task: Option<String>, params: &Params) -> Result<Answer<NameAnswer>, ApiError> {
    let question = Question::parse(task, params.text("name"), params.text("type"));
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
    Ok(Answer(NameAnswer {
        code: found.code,
        records: found.records,
        source: source.to_owned(),
        server,
        reason: found.reason,
    }))
}
