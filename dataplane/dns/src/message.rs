//! Questions from the wire and answers to it, on top of hickory's encoding. Nothing that arrives panics: what
//! cannot be read is answered FORMERR when there is somebody to answer, and dropped when there is not.

use std::net::IpAddr;

use hickory_proto::ProtoError;
use hickory_proto::op::{
    Edns, Header, HeaderCounts, Message, MessageType, Metadata, OpCode, Query, ResponseCode,
};
use hickory_proto::rr::{DNSClass, Name, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};
use mesh_abi::dns::TTL;

use crate::name_key::NameKey;

/// The longest answer over UDP.
pub use mesh_abi::dns::UDP_MAX;

/// The longest answer over UDP to one who does not speak EDNS (RFC 1035 section 2.3.4).
const PLAIN_MAX: u16 = 512;

/// Bytes of an OPT record without options.
const OPT_LENGTH: u16 = 11;

/// The first of the types that ask for transfers and other things that are no records (RFC 6895), after
/// which only ANY is a question that we answer.
const META_TYPES: std::ops::RangeInclusive<u16> = 249..=254;

/// Most further records in a question: OPT, and a signature. Each may take thousands of steps to decompress.
const ADDITIONALS_MAX: u16 = 2;

/// One question of a client.
#[derive(Debug, Clone)]
pub struct Request {
    /// Identifier, opcode and flags as they came.
    pub metadata: Metadata,
    /// The question, its name in the client's spelling.
    pub query: Query,
    /// The name to look up.
    pub key: NameKey,
    /// What the client said of EDNS.
    pub edns: Option<RequestEdns>,
}

/// The parts of a client's OPT record (RFC 6891) that answers depend on.
#[derive(Debug, Clone, Copy)]
pub struct RequestEdns {
    /// Bytes of UDP that the client takes.
    pub payload: u16,
    /// It wants DNSSEC records too.
    pub dnssec_ok: bool,
}

impl From<&Edns> for RequestEdns {
    fn from(edns: &Edns) -> Self {
        Self { payload: edns.max_payload(), dnssec_ok: edns.flags().dnssec_ok }
    }
}

/// Why a packet is no question that is looked up.
#[derive(Debug)]
pub enum Rejected {
    /// Nothing to answer to: too short, or itself an answer.
    Silent,
    /// Answered with this code.
    Reply(Box<Refusal>),
}

/// An answer that holds nothing but a code.
#[derive(Debug)]
pub struct Refusal {
    /// Identifier, opcode and flags as they came.
    pub metadata: Metadata,
    /// The question, when it could be read.
    pub query: Option<Query>,
    /// The code.
    pub code: ResponseCode,
    /// What the client said of EDNS.
    pub edns: Option<RequestEdns>,
}

impl Request {
    /// Reads a packet.
    pub fn parse(packet: &[u8]) -> Result<Self, Rejected> {
        let mut decoder = BinDecoder::new(packet);
        let Header { metadata, counts } = Header::read(&mut decoder).map_err(|_| Rejected::Silent)?;
        if metadata.message_type == MessageType::Response {
            return Err(Rejected::Silent);
        }
        if metadata.op_code != OpCode::Query {
            return Err(refuse(metadata, None, ResponseCode::NotImp, None));
        }
        let form_error = || refuse(metadata, None, ResponseCode::FormErr, None);
        if counts.queries != 1
            || counts.answers != 0
            || counts.authorities != 0
            || counts.additionals > ADDITIONALS_MAX
        {
            return Err(form_error());
        }
        let query = Query::read(&mut decoder).map_err(|_| form_error())?;
        let key = NameKey::of(&query.name).ok_or_else(form_error)?;
        let edns = read_edns(&mut decoder, counts.additionals).ok_or_else(form_error)?;
        let code = unsupported(&query, edns.as_ref());
        let edns = edns.as_ref().map(RequestEdns::from);
        match code {
            Some(code) => Err(refuse(metadata, Some(query), code, edns)),
            None => Ok(Self { metadata, query, key, edns }),
        }
    }

    /// The same question about the name in a domain; `None` when that is too long.
    pub fn in_domain(&self, domain: &Name) -> Option<Self> {
        let name = self.query.name.clone().append_domain(domain).ok()?;
        let key = NameKey::of(&name)?;
        Some(Self { query: Query::query(name, self.query.query_type), key, ..self.clone() })
    }

    /// The longest answer that the client takes over UDP.
    pub fn udp_limit(&self) -> u16 {
        self.edns.map_or(PLAIN_MAX, |edns| edns.payload.clamp(PLAIN_MAX, UDP_MAX))
    }
}

fn refuse(
    metadata: Metadata,
    query: Option<Query>,
    code: ResponseCode,
    edns: Option<RequestEdns>,
) -> Rejected {
    Rejected::Reply(Box::new(Refusal { metadata, query, code, edns }))
}

/// `None`: malformed. `Some(None)`: the client does not speak EDNS.
#[allow(clippy::option_option)]
fn read_edns(decoder: &mut BinDecoder<'_>, additionals: u16) -> Option<Option<Edns>> {
    if additionals == 0 {
        return Some(None);
    }
    let (_, edns, _) = Message::read_records(decoder, usize::from(additionals), true, OpCode::Query).ok()?;
    Some(edns)
}

fn unsupported(query: &Query, edns: Option<&Edns>) -> Option<ResponseCode> {
    if edns.is_some_and(|edns| edns.version() > 0) {
        Some(ResponseCode::BADVERS)
    } else if query.query_class != DNSClass::IN {
        Some(ResponseCode::Refused)
    } else if META_TYPES.contains(&u16::from(query.query_type)) {
        Some(ResponseCode::NotImp)
    } else if query.query_type == RecordType::OPT {
        Some(ResponseCode::FormErr)
    } else {
        None
    }
}

/// What an answer says, apart from the question.
#[derive(Debug, Clone, Copy, Default)]
pub struct Body<'a> {
    /// Code of the answer.
    pub code: ResponseCode,
    /// It comes from our own table.
    pub authoritative: bool,
    /// An upstream has validated it.
    pub authentic: bool,
    /// It was cut before it came here.
    pub truncated: bool,
    /// Answer section.
    pub answers: &'a [Record],
    /// Authority section.
    pub authorities: &'a [Record],
    /// Additional section, without the OPT record.
    pub additionals: &'a [Record],
}

impl Body<'_> {
    /// An answer without records.
    pub fn code(code: ResponseCode) -> Self {
        Self { code, ..Self::default() }
    }
}

/// Writes an answer into `out`, at most `limit` bytes of it. What does not fit is left out from the end, and
/// the TC bit says so.
pub fn encode(request: &Request, body: Body<'_>, limit: u16, out: &mut Vec<u8>) {
    let mut metadata = answer_to(&request.metadata, body.code);
    metadata.authoritative = body.authoritative;
    metadata.authentic_data = body.authentic;
    metadata.truncation = body.truncated;
    write_or_fail(metadata, Some(&request.query), body, request.edns, limit, out);
}

/// Writes what nearly all answers are, the IPv4 addresses of an own name: the same bytes as [`encode`], in a tenth of its
/// time. `false` when it is something else, or does not fit.
pub fn encode_addresses(
    request: &Request,
    addresses: impl Iterator<Item = IpAddr>,
    limit: u16,
    out: &mut Vec<u8>,
) -> bool {
    let Metadata { id, recursion_desired, checking_disabled, .. } = request.metadata;
    let flags = [0x84 | u8::from(recursion_desired), 0x80 | u8::from(checking_disabled) << 4];
    out.clear();
    out.extend(id.to_be_bytes());
    out.extend(flags);
    out.extend([0, 1, 0, 0, 0, 0, 0, u8::from(request.edns.is_some())]);
    for label in &request.query.name {
        out.extend(u8::try_from(label.len()));
        out.extend(label);
    }
    out.push(0);
    out.extend(u16::from(request.query.query_type).to_be_bytes());
    out.extend(u16::from(request.query.query_class).to_be_bytes());
    let (mut count, room) = (0_u16, usize::from(limit - OPT_LENGTH));
    for address in addresses {
        let IpAddr::V4(address) = address else { return false };
        // The name is the question's, at byte 12 (RFC 1035 section 4.1.4).
        out.extend([0xc0, 12, 0, 1, 0, 1]);
        out.extend(TTL.to_be_bytes());
        out.extend([0, 4]);
        out.extend(address.octets());
        count += 1;
        if out.len() > room {
            return false;
        }
    }
    out[6..8].copy_from_slice(&count.to_be_bytes());
    if let Some(edns) = request.edns {
        let [high, low] = UDP_MAX.to_be_bytes();
        out.extend([0, 0, 41, high, low, 0, 0, u8::from(edns.dnssec_ok) << 7, 0, 0, 0]);
    }
    true
}

/// Writes an answer that holds nothing but a code.
pub fn encode_refusal(refusal: &Refusal, out: &mut Vec<u8>) {
    let metadata = answer_to(&refusal.metadata, refusal.code);
    let body = Body::code(refusal.code);
    write_or_fail(metadata, refusal.query.as_ref(), body, refusal.edns, PLAIN_MAX, out);
}

fn answer_to(question: &Metadata, code: ResponseCode) -> Metadata {
    let mut metadata = Metadata::response_from_request(question);
    metadata.recursion_available = true;
    metadata.response_code = code;
    metadata
}

fn write_or_fail(
    metadata: Metadata,
    query: Option<&Query>,
    body: Body<'_>,
    edns: Option<RequestEdns>,
    limit: u16,
    out: &mut Vec<u8>,
) {
    out.clear();
    if let Err(error) = write(metadata, query, body, edns, limit, out) {
        tracing::warn!(%error, id = metadata.id, "an answer cannot be encoded");
        out.clear();
        out.extend(metadata.id.to_be_bytes());
        out.extend([0x80, 0x80 | ResponseCode::ServFail.low(), 0, 0, 0, 0, 0, 0, 0, 0]);
    }
}

fn write(
    mut metadata: Metadata,
    query: Option<&Query>,
    body: Body<'_>,
    edns: Option<RequestEdns>,
    limit: u16,
    out: &mut Vec<u8>,
) -> Result<(), ProtoError> {
    let mut encoder = BinEncoder::new(out);
    let place = encoder.place::<Header>()?;
    query.map_or(Ok(()), |query| query.emit(&mut encoder))?;
    // The OPT record's room is kept, so that a cut answer still says that we speak EDNS.
    let room = usize::from(if edns.is_some() { limit.saturating_sub(OPT_LENGTH) } else { limit });
    let (answers, answers_cut) = emit_section(&mut encoder, body.answers, room)?;
    let (authorities, cut) =
        if answers_cut { (0, true) } else { emit_section(&mut encoder, body.authorities, room)? };
    metadata.truncation |= cut;
    // What is additional may be left out without a word (RFC 2181 section 9).
    let (additionals, _) = if cut { (0, true) } else { emit_section(&mut encoder, body.additionals, room)? };
    if let Some(edns) = edns {
        opt(body.code, edns).emit(&mut encoder)?;
    }
    let counts = HeaderCounts {
        queries: u16::from(query.is_some()),
        answers,
        authorities,
        additionals: additionals + u16::from(edns.is_some()),
    };
    place.replace(&mut encoder, Header { metadata, counts })
}

/// Writes as many of the records as fit into a message of `room` bytes; returns how many these are, and whether some were
/// left out.
fn emit_section(
    encoder: &mut BinEncoder<'_>,
    records: &[Record],
    room: usize,
) -> Result<(u16, bool), ProtoError> {
    for (written, record) in (0..).zip(records) {
        let end = encoder.offset();
        // What counts is the length afterwards: names are written whole before they are shortened.
        let fits = match record.emit(encoder) {
            Ok(()) => encoder.offset() <= room,
            Err(ProtoError::MaxBufferSizeExceeded(_)) => false,
            Err(error) => return Err(error),
        };
        if !fits {
            encoder.set_offset(end);
            encoder.trim();
            return Ok((written, true));
        }
    }
    let written = u16::try_from(records.len());
    Ok((written.map_err(|_| ProtoError::Message("more than 65,535 records in a section"))?, false))
}

/// A code as people know it from dig.
pub fn code_text(code: ResponseCode) -> String {
    match code {
        ResponseCode::NXDomain => "NXDOMAIN".to_owned(),
        // 16 has two names (RFC 6895 section 2.3), and signatures are not served.
        ResponseCode::BADSIG | ResponseCode::BADVERS => "BADVERS".to_owned(),
        other => format!("{other:?}").to_ascii_uppercase(),
    }
}

/// The DO bit is copied (RFC 3225 section 3).
fn opt(code: ResponseCode, client: RequestEdns) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_MAX).set_rcode_high(code.high()).set_dnssec_ok(client.dnssec_ok);
    edns
}

#[cfg(test)]
#[path = "message_tests.rs"]
mod tests;
