//! Questions that people ask the server in the name of a task, with answers that say where they come from, and those that
//! tasks have asked.

use std::net::{IpAddr, SocketAddr};

use hickory_proto::rr::{Name, RecordType};
use serde::{Deserialize, Serialize};

/// A question.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// Id of the task that asks; `None`: one in every network that this node knows.
    pub task: Option<String>,
    /// What is asked for, in text.
    pub name: String,
    /// Type of the records (RFC 1035 section 3.2.2).
    pub kind: u16,
}

/// What is asked for cannot be asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QuestionError {
    /// The name is none.
    #[error("{0:?} is no DNS name")]
    Name(String),
    /// The type is unknown.
    #[error("{0:?} is no type of records, such as A, AAAA, PTR or SRV")]
    Kind(String),
}

impl Question {
    /// Reads a question. An address stands for its reverse name; without a type that is PTR, and A for any other name.
    pub fn parse(task: Option<String>, name: &str, kind: &str) -> Result<Self, QuestionError> {
        let address = name.parse::<IpAddr>().ok();
        let read = address.map_or_else(|| Name::from_ascii(name), |address| Ok(address.into()));
        let named = read.map_err(|_| QuestionError::Name(name.to_owned()))?;
        let kind = match (kind, address) {
            ("", Some(_)) => RecordType::PTR,
            ("", None) => RecordType::A,
            (text, _) => {
                text.to_ascii_uppercase().parse().map_err(|_| QuestionError::Kind(text.to_owned()))?
            }
        };
        Ok(Self { task, name: named.to_ascii(), kind: kind.into() })
    }
}

/// An answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// `NOERROR`, `NXDOMAIN` and so on.
    pub code: String,
    /// The records, as in a zone file.
    pub records: Vec<String>,
    /// Where the answer comes from.
    pub source: AnswerSource,
    /// Why it is so.
    pub reason: String,
}

/// Where an answer comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AnswerSource {
    /// The node's own names.
    Table,
    /// An upstream, some time ago.
    Cache,
    /// An upstream, just now.
    Upstream(SocketAddr),
    /// No upstream has answered.
    Nobody,
}

/// A question that was answered, for one who watches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnsweredQuestion {
    /// Id of the task that asked; empty for a process of the node, and for one that nobody knows.
    pub task: String,
    /// The name as it was asked for; empty when it could not be read.
    pub name: String,
    /// `A`, `AAAA` and so on.
    pub kind: String,
    /// `NOERROR`, `NXDOMAIN` and so on.
    pub code: String,
    /// What the records of the answer say.
    pub answers: Vec<String>,
    /// Questions before this one that are not told of, because there were too many.
    pub left_out: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_addresses_and_types() {
        let read = |name, kind| Question::parse(None, name, kind).map(|asked| (asked.name, asked.kind));
        assert_eq!(read("web", ""), Ok(("web".to_owned(), 1)));
        assert_eq!(read("_80._tcp.web", "srv"), Ok(("_80._tcp.web".to_owned(), 33)));
        assert_eq!(read("10.0.1.2", ""), Ok(("2.1.0.10.in-addr.arpa.".to_owned(), 12)));
        assert_eq!(read("a..b", ""), Err(QuestionError::Name("a..b".to_owned())));
        assert_eq!(read("web", "nope"), Err(QuestionError::Kind("nope".to_owned())));
    }
}
