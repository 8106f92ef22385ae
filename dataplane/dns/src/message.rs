//! Decodes DNS queries and encodes responses with hickory-server. Rejects unsupported queries and truncates responses
//! to the client's size limit.

use std::iter;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use hickory_proto::ProtoError;
use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinEncodable as _, BinEncoder};
pub use hickory_server::net::xfer::Protocol as Transport;
use hickory_server::zone_handler::MessageResponseBuilder;
use mesh_abi::dns::UDP_MAX;

use crate::name_key::NameKey;

/// Query types that are not served: TKEY, TSIG, zone transfers and mailbox queries (RFC 6895 section 3.1).
const META_TYPES: RangeInclusive<u16> = 249..=254;
/// Maximum number of additional records in a query. It allows for one EDNS (OPT) record and one signature record.
const ADDITIONALS_MAX: u16 = 2;
/// Length of the message header, in bytes.
const HEADER_LENGTH: usize = 12;
/// Number of extra bytes that the encoder may use beyond the response size limit. The encoder needs them temporarily,
/// because it writes each name in full before compressing the name.
const ENCODER_SLACK: u16 = 512;

/// A query that this server can look up.
#[derive(Debug)]
pub struct Request {
    message: hickory_server::server::Request,
    /// The question, with the name as the client spelled it.
    pub query: Query,
    /// The queried name in lower-case wire format, for lookups in the DNS table.
    pub key: NameKey,
}

impl Request {
    /// Decodes a packet.
    ///
    /// Fails if the packet is malformed or is an unsupported kind of query. The error is the response to
    /// send, or `None` if the packet has no header or is itself a response.
    pub fn decode(packet: &[u8], source: IpAddr, transport: Transport) -> Result<Self, Option<Vec<u8>>> {
        let Header { metadata, counts } = Header::from_bytes(packet).map_err(|_| None)?;
        if metadata.message_type == MessageType::Response {
            return Err(None);
        }
        if metadata.op_code != OpCode::Query {
            return Err(Some(header_only(&metadata, ResponseCode::NotImp)));
        }
        let malformed = || Some(header_only(&metadata, ResponseCode::FormErr));
        // Check the header's record counts before hickory decodes the packet, to limit the cost of a malicious query.
        // hickory allocates memory for as many questions as the header announces, and each compressed name can take
        // thousands of steps to decode.
        if (counts.queries, counts.answers, counts.authorities) != (1, 0, 0)
            || counts.additionals > ADDITIONALS_MAX
        {
            return Err(malformed());
        }
        let message =
            hickory_server::server::Request::from_bytes(packet.to_vec(), (source, 0).into(), transport)
                .map_err(|_| malformed())?;
        let query = message
            .queries
            .queries()
            .first()
            .ok_or_else(malformed)?
            .original()
            .clone();
        let key = NameKey::of(&query.name).ok_or_else(malformed)?;
        // Reject a question that uses DNS name compression. Its compression pointer could only point into the query's
        // header. The response repeats the question verbatim after a different header, so the name would change.
        //
        // Detect compression by comparing lengths. An uncompressed question consists of `key` plus 5 bytes for the root
        // label, the type and the class.
        if message.queries.as_bytes().len() != key.as_bytes().len() + 5 {
            return Err(malformed());
        }
        let request = Self { message, query, key };
        match request.unsupported() {
            Some(code) => Err(Some(request.respond(&empty_answer(code)))),
            None => Ok(request),
        }
    }

    fn unsupported(&self) -> Option<ResponseCode> {
        if self.message.version() > 0 {
            Some(ResponseCode::BADVERS)
        } else if self.query.query_class != DNSClass::IN {
            Some(ResponseCode::Refused)
        } else if META_TYPES.contains(&u16::from(self.query.query_type)) {
            Some(ResponseCode::NotImp)
        } else if self.query.query_type == RecordType::OPT {
            Some(ResponseCode::FormErr)
        } else {
            None
        }
    }

    /// Returns the DO bit, with which the client requests DNSSEC records (RFC 3225).
    pub fn dnssec_ok(&self) -> bool {
        self.message
            .edns
            .as_ref()
            .is_some_and(|edns| edns.flags().dnssec_ok)
    }

    /// Returns the CD bit, with which the client accepts records that fail DNSSEC validation (RFC 4035).
    pub fn checking_disabled(&self) -> bool {
        self.message.metadata.checking_disabled
    }

    /// Encodes the response to this query. The response code, the AA, AD and TC bits and the records come from
    /// `answer`.
    ///
    /// Records that exceed the client's size limit are dropped from the end. hickory's own truncation is not used, for
    /// two reasons. It drops the OPT record first, which RFC 6891 section 7 forbids. It also sets TC when only
    /// additional records are missing, which RFC 2181 section 9 advises against.
    pub fn respond(&self, answer: &Message) -> Vec<u8> {
        let total = answer.all_sections().count();
        let response = match self.encode(answer, total) {
            Err(ProtoError::MaxBufferSizeExceeded(_)) => {
                let counts: Vec<usize> = (1..total).collect();
                self.encode(
                    answer,
                    counts.partition_point(|count| self.encode(answer, *count).is_ok()),
                )
            }
            response => response,
        };
        response.unwrap_or_else(|error| {
            tracing::warn!(%error, name = %self.key, "cannot encode DNS response");
            header_only(&self.message.metadata, ResponseCode::ServFail)
        })
    }

    /// Encodes a response with the first `count` records of `answer`. Fails if the response exceeds the client's size
    /// limit.
    fn encode(&self, answer: &Message, count: usize) -> Result<Vec<u8>, ProtoError> {
        let limit = match self.message.protocol() {
            Transport::Udp => self.message.max_payload().min(UDP_MAX),
            _ => u16::MAX,
        };
        let required = answer.answers.len() + answer.authorities.len();
        let mut metadata = response_metadata(&self.message.metadata, answer.metadata.response_code);
        metadata.authoritative = answer.metadata.authoritative;
        metadata.authentic_data = answer.metadata.authentic_data;
        metadata.truncation = answer.metadata.truncation || count < required;
        let mut edns = Edns::new();
        edns.set_max_payload(UDP_MAX).set_dnssec_ok(self.dnssec_ok());
        let edns = self.message.edns.is_some().then_some(&edns);
        let response = MessageResponseBuilder::new(&self.message.queries, edns).build(
            metadata,
            answer.answers.iter().take(count),
            answer
                .authorities
                .iter()
                .take(count.saturating_sub(answer.answers.len())),
            iter::empty(),
            answer.additionals.iter().take(count.saturating_sub(required)),
        );

        let mut bytes = Vec::with_capacity(512);
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_max_size(limit.saturating_add(ENCODER_SLACK));
        // Write the queried name in advance, directly after the header. The encoder then compresses the names in the
        // records into pointers to that name, which the `hickory-server` crate would not do by itself. This makes the
        // response identical to the one that the eBPF DNS responder sends.
        encoder.emit_vec(&[0; HEADER_LENGTH])?;
        self.query.name.emit(&mut encoder)?;
        encoder.set_offset(0);
        let written = response.destructive_emit(&mut encoder)?.counts();
        let written = usize::from(written.answers) + usize::from(written.authorities + written.additionals);
        if written < count + usize::from(edns.is_some()) || bytes.len() > limit.into() {
            return Err(ProtoError::MaxBufferSizeExceeded(limit.into()));
        }
        Ok(bytes)
    }
}

/// Returns a DNS message with the response code `code` and no records.
pub fn empty_answer(code: ResponseCode) -> Message {
    Message::error_msg(0, OpCode::Query, code)
}

fn response_metadata(query: &Metadata, code: ResponseCode) -> Metadata {
    let mut metadata = Metadata::response_from_request(query);
    metadata.recursion_available = true;
    metadata.response_code = code;
    metadata
}

/// Encodes an error response that does not repeat the question.
fn header_only(query: &Metadata, code: ResponseCode) -> Vec<u8> {
    let mut message = empty_answer(code);
    message.metadata = response_metadata(query, code);
    // Encoding a header cannot fail.
    message.to_vec().unwrap_or_default()
}

/// Returns the response code as dig prints it.
pub fn code_text(code: ResponseCode) -> String {
    match code {
        // Code 16 means either BADSIG or BADVERS (RFC 6895 section 2.3). This server does not check signatures, so it
        // can only mean BADVERS.
        ResponseCode::BADSIG | ResponseCode::BADVERS => "BADVERS".to_owned(),
        other => format!("{other:?}").to_ascii_uppercase(),
    }
}

#[cfg(test)]
mod tests;
