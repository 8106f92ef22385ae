//! Queries this node's DNS server.

use mesh_api::mesh::DnsLookup;
use mesh_dns::question::{AnswerSource, Question, QuestionError};

use crate::{NetworkBackend, ServiceError};

/// Queries this node's DNS server on behalf of `task`. If `task` is `None`, the name is resolved as if the client were
/// attached to all networks.
pub async fn resolve_name(
    network: &dyn NetworkBackend,
    task: Option<String>,
    name: &str,
    kind: &str,
) -> Result<DnsLookup, ServiceError> {
    let question = Question::parse(task, name, kind);
    let question = question.map_err(|error| match error {
        QuestionError::Name(_) => ServiceError::field("name", error.to_string()),
        QuestionError::Kind(_) => ServiceError::field("type", error.to_string()),
    })?;
    let found = network.explain_dns_query(&question).await?;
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
