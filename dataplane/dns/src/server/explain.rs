//! Resolves diagnostic queries on behalf of a task and reports where each answer came from.

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};

use super::resolver::Resolver;
use crate::answer::authoritative;
use crate::index::{Answer, Index};
use crate::message::{Request, Transport, code_text};
use crate::question::{AnswerSource, Explanation, Question};
use crate::table::{Client, NODE};

impl Resolver {
    /// Resolves the DNS query `question` as if the task named in `question.task` had sent it. Returns the answer, where
    /// the answer came from, and a human-readable reason.
    pub async fn explain(&self, question: &Question) -> Explanation {
        let Some(request) = request(question) else {
            return from_table(
                ResponseCode::FormErr,
                &[],
                "the query is malformed or its type is not supported",
            );
        };
        let published = self.published.load_full();
        let Some((table, forwarder)) = published.as_deref() else {
            return from_table(
                ResponseCode::ServFail,
                &[],
                "the DNS server has not received a DNS table yet",
            );
        };
        let client = match &question.task {
            Some(task) => table.client_of_task(task).cloned(),
            None => Some(table.client_in_all_networks()),
        };
        let Some(client) = client else {
            return from_table(
                ResponseCode::Refused,
                &[],
                "the task is not in this node's DNS table",
            );
        };
        let answer = table.lookup(&client, &request.key, request.query.query_type);
        if let Some(own) = authoritative(&answer, &request.query.name) {
            return from_table(
                own.metadata.response_code,
                &own.answers,
                &reason(table, &client, &request, &answer),
            );
        }
        let (policy, name) = (client.egress_policy, &request.query.name);
        let upstreams = table.upstreams_for(&client, &request.key, request.query.query_type);
        let Ok((checked, Some(upstreams))) = self.egress.restrict(policy, name, upstreams) else {
            return denied();
        };
        let cached = forwarder.cached(&request, &upstreams);
        let (answer, is_cached) = match cached {
            Some(answer) => (answer, true),
            None => (
                forwarder.query(&client.service, &request, &upstreams).await,
                false,
            ),
        };
        if answer.code() == ResponseCode::NXDomain && checked.is_denied() {
            return denied();
        }
        let names = upstreams.answered_names(name, &answer.message);
        // Record the resolved addresses as a real query would, because `meshctl explain` next checks whether network
        // policy allows connections to them.
        if let Err(error) = names
            .iter()
            .try_for_each(|name| self.egress.record(policy, name, &answer.message))
        {
            return from_table(
                ResponseCode::ServFail,
                &[],
                &format!("cannot record the addresses for network policy: {error}"),
            );
        }
        let (source, reason) = match answer.from {
            None if upstreams.servers.is_empty() => (
                AnswerSource::Nobody,
                "no upstream resolver is configured".to_owned(),
            ),
            None => {
                let tried: Vec<_> = upstreams
                    .servers
                    .iter()
                    .map(|server| server.ip().to_string())
                    .collect();
                (
                    AnswerSource::Nobody,
                    format!("all upstream resolvers failed ({})", tried.join(", ")),
                )
            }
            Some(from) if is_cached => (AnswerSource::Cache, format!("cached response from {from}")),
            Some(from) => (
                AnswerSource::Upstream(from),
                "not a cluster name, so the query was forwarded".to_owned(),
            ),
        };
        let reason = match table.owner(&table.client_in_all_networks(), &request.key) {
            Some((kind, network)) => {
                format!("{kind} in network {network}, which the task is not attached to")
            }
            None if answer.from.is_none() => format!("name not found in the task's networks, and {reason}"),
            None => reason,
        };
        let records = texts(&answer.message.answers);
        Explanation {
            code: code_text(answer.code()),
            records,
            source,
            reason,
        }
    }
}

fn request(question: &Question) -> Option<Request> {
    let mut message = Message::new(0, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    let name = Name::from_ascii(&question.name).ok()?;
    message.add_query(Query::query(name, RecordType::from(question.kind)));
    Request::decode(&message.to_vec().ok()?, NODE.into(), Transport::Tcp).ok()
}

fn from_table(code: ResponseCode, answers: &[Record], reason: &str) -> Explanation {
    let (code, records) = (code_text(code), texts(answers));
    Explanation {
        code,
        records,
        source: AnswerSource::Table,
        reason: reason.to_owned(),
    }
}

/// Explains in human-readable text why `table` produced `answer` for the DNS query `request`.
fn reason(table: &Index, client: &Client, request: &Request, answer: &Answer<'_>) -> String {
    if let Answer::Absent(absence) = answer {
        return absence.to_string();
    }
    let empty = if matches!(answer, Answer::Empty) {
        ", but there is no record of the requested type"
    } else {
        ""
    };
    match table.owner(client, &request.key) {
        Some((kind, network)) => format!("{kind} in network {network}{empty}"),
        None => format!("the queried name or address is internal to the cluster{empty}"),
    }
}

fn denied() -> Explanation {
    let reason = "the label mesh.egress of the task's service does not allow the name";
    Explanation {
        source: AnswerSource::Policy,
        ..from_table(ResponseCode::NXDomain, &[], reason)
    }
}

fn texts(records: &[Record]) -> Vec<String> {
    records.iter().map(ToString::to_string).collect()
}
