//! Types for `meshctl dns query`, which resolves a name on behalf of a task, and for the query log of
//! `meshctl dns watch`.

use std::net::{IpAddr, SocketAddr};

use hickory_proto::rr::{Name, RecordType};
use minicbor::{Decode, Encode};

/// A diagnostic DNS query on behalf of a task.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Question {
    /// ID of the task on whose behalf the name is resolved. `None` simulates a client that is attached to all of the
    /// networks that this node knows.
    #[n(0)]
    pub task: Option<String>,
    /// The name to resolve, in dotted notation.
    #[n(1)]
    pub name: String,
    /// The numeric record type (RFC 1035 section 3.2.2).
    #[n(2)]
    pub kind: u16,
}

/// An invalid name or record type in a `meshctl dns query` request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QuestionError {
    /// The name is not a valid DNS name.
    #[error("{0:?} is not a valid DNS name")]
    Name(String),
    /// The record type is unknown.
    #[error("{0:?} is not a DNS record type; use A, AAAA, PTR or SRV, for example")]
    Kind(String),
}

impl Question {
    /// Builds a diagnostic query from a DNS name and a record type (`kind`). If `name` is an IP address, it is
    /// converted to its reverse lookup name. An empty `kind` defaults to PTR for an IP address and to A otherwise.
    /// Fails if the name or the type is invalid.
    pub fn parse(task: Option<String>, name: &str, kind: &str) -> Result<Self, QuestionError> {
        let address = name.parse::<IpAddr>().ok();
        let read = address.map_or_else(|| Name::from_ascii(name), |address| Ok(address.into()));
        let named = read.map_err(|_| QuestionError::Name(name.to_owned()))?;
        let kind = match (kind, address) {
            ("", Some(_)) => RecordType::PTR,
            ("", None) => RecordType::A,
            (text, _) => text
                .to_ascii_uppercase()
                .parse()
                .map_err(|_| QuestionError::Kind(text.to_owned()))?,
        };
        Ok(Self {
            task,
            name: named.to_ascii(),
            kind: kind.into(),
        })
    }
}

/// The answer to a diagnostic DNS query. It includes where the records came from and why the server answered this way.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Explanation {
    /// The response code, such as `NOERROR` or `NXDOMAIN`.
    #[n(0)]
    pub code: String,
    /// The answer records in zone file format.
    #[n(1)]
    pub records: Vec<String>,
    #[n(2)]
    pub source: AnswerSource,
    /// A human-readable reason for the answer.
    #[n(3)]
    pub reason: String,
}

/// The source of the answer to a diagnostic query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum AnswerSource {
    /// The node's DNS table. The DNS server's own error responses have this source too.
    #[n(0)]
    Table,
    /// The cache of upstream responses.
    #[n(1)]
    Cache,
    /// The upstream resolver at this address.
    #[n(2)]
    Upstream(#[n(0)] SocketAddr),
    /// No source: all upstream resolvers failed, or none is configured.
    #[n(3)]
    Nobody,
    /// The service's network policy (`mesh.egress`), which denied the query.
    #[n(4)]
    Policy,
}

/// An entry of the query log: a query and the response that the server sent.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct AnsweredQuery {
    /// ID of the task that sent the query. Empty for host processes and unknown clients.
    #[n(0)]
    pub task: String,
    /// The queried name as the client spelled it. Empty if the query was malformed.
    #[n(1)]
    pub name: String,
    /// The record type, such as `A` or `AAAA`.
    #[n(2)]
    pub kind: String,
    /// The response code, such as `NOERROR` or `NXDOMAIN`.
    #[n(3)]
    pub code: String,
    /// The data of each answer record, as text.
    #[n(4)]
    pub answers: Vec<String>,
    /// Number of queries since the previous log entry that were not logged because of the rate limit.
    #[n(5)]
    pub left_out: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn question_parser_infers_record_type_and_rejects_invalid_input() {
        let read = |name, kind| Question::parse(None, name, kind).map(|asked| (asked.name, asked.kind));
        assert_eq!(read("web", ""), Ok(("web".to_owned(), 1)));
        assert_eq!(read("_80._tcp.web", "srv"), Ok(("_80._tcp.web".to_owned(), 33)));
        assert_eq!(
            read("10.0.1.2", ""),
            Ok(("2.1.0.10.in-addr.arpa.".to_owned(), 12))
        );
        assert_eq!(read("a..b", ""), Err(QuestionError::Name("a..b".to_owned())));
        assert_eq!(read("web", "nope"), Err(QuestionError::Kind("nope".to_owned())));
    }
}
