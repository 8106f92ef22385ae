//! Answers a packet from the table: the node's own names, and what is refused or left to upstreams.

use std::iter;
use std::net::IpAddr;
use std::time::Instant;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{A, AAAA, PTR, SRV};
use hickory_proto::rr::{Name, RData, Record};
use mesh_abi::dns;

use crate::index::{Absence, Answer, Index, Listener, Upstreams};
use crate::message::{Body, Rejected, Request, encode, encode_addresses, encode_refusal};
use crate::stats::{Counter, Counters};
use crate::table::NODE;

/// Longest answer over TCP.
pub const TCP_MAX: u16 = u16::MAX;

/// How a question came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// In a datagram.
    Udp,
    /// Over a connection.
    Tcp,
}

impl Transport {
    /// The longest answer to this question.
    pub fn limit(self, request: &Request) -> u16 {
        match self {
            Self::Udp => request.udp_limit(),
            Self::Tcp => TCP_MAX,
        }
    }
}

/// What is to be done with a packet.
#[derive(Debug)]
pub enum Outcome {
    /// The answer is in the buffer.
    Reply,
    /// Nothing.
    Drop,
    /// Upstreams have to be asked.
    Forward(Box<Request>, Upstreams),
}

/// Answers a packet from the table, as far as it can. `None` for the table: none was published yet, so
/// clients are unknown; that is SERVFAIL, which resolvers try again, not REFUSED.
pub fn answer_from_table(
    table: Option<&Index>,
    source: IpAddr,
    transport: Transport,
    packet: &[u8],
    counters: &Counters,
    out: &mut Vec<u8>,
) -> Outcome {
    counters.add(Counter::Queries);
    let request = match Request::parse(packet) {
        Ok(request) => request,
        Err(rejected) => return reject(&rejected, counters, out),
    };
    let limit = transport.limit(&request);
    let send = |counter, body: Body<'_>, out: &mut Vec<u8>| {
        counters.add(counter);
        encode(&request, body, limit, out);
        Outcome::Reply
    };
    let Some(table) = table else {
        return send(Counter::Failed, Body::code(ResponseCode::ServFail), out);
    };
    let Some(client) = table.client(source) else {
        return send(Counter::Refused, Body::code(ResponseCode::Refused), out);
    };
    let answer = table.lookup(client, &request.key, request.query.query_type);
    let is_written = match &answer {
        Answer::Addresses(list) => encode_addresses(&request, list.iter(), limit, out),
        Answer::Empty => encode_addresses(&request, iter::empty(), limit, out),
        _ => false,
    };
    if is_written {
        counters.add(Counter::Own);
        return Outcome::Reply;
    }
    let Some(OwnAnswer { code, answers, additionals }) = records(&answer, &request.query.name) else {
        if source == NODE {
            // Its resolver asks the next server. The one that we would ask may be that resolver.
            return send(Counter::Refused, Body::code(ResponseCode::Refused), out);
        }
        let upstreams = table.upstreams_for(client, &request.key, request.query.query_type);
        return Outcome::Forward(Box::new(request), upstreams);
    };
    let counter = if code == ResponseCode::NXDomain { Counter::NxDomain } else { Counter::Own };
    let (answers, additionals) = (&answers[..], &additionals[..]);
    send(counter, Body { code, authoritative: true, answers, additionals, ..Body::default() }, out)
}

fn reject(rejected: &Rejected, counters: &Counters, out: &mut Vec<u8>) -> Outcome {
    counters.add(Counter::Malformed);
    match rejected {
        Rejected::Silent => Outcome::Drop,
        Rejected::Reply(refusal) => {
            encode_refusal(refusal, out);
            Outcome::Reply
        }
    }
}

/// What the table says, as records.
#[derive(Debug, Default)]
pub struct OwnAnswer {
    /// NOERROR or NXDOMAIN.
    pub code: ResponseCode,
    /// Answer section.
    pub answers: Vec<Record>,
    /// Addresses of what the answers name.
    pub additionals: Vec<Record>,
}

/// The records of an answer about `name`; `None` when upstreams have to be asked.
pub fn records(answer: &Answer<'_>, name: &Name) -> Option<OwnAnswer> {
    let record = |data| Record::from_rdata(name.clone(), dns::TTL, data);
    let answers = match answer {
        Answer::Addresses(list) => list.iter().map(|address| record(address_data(address))).collect(),
        Answer::Pointer(host) => vec![record(RData::PTR(PTR(Name::clone(host))))],
        Answer::Listeners(listeners) => {
            // All alike: the first priority, and a weight that is no reason to avoid one.
            let data = |at: &Listener<'_>| RData::SRV(SRV::new(0, 1, at.port, at.host.clone()));
            let answers = listeners.iter().map(|listener| record(data(listener))).collect();
            let mut hosts: Vec<_> =
                listeners.iter().map(|listener| (listener.host, listener.address)).collect();
            hosts.dedup();
            let address = |(host, address): (&Name, _)| {
                Record::from_rdata(host.clone(), dns::TTL, address_data(address))
            };
            let additionals = hosts.into_iter().map(address).collect();
            return Some(OwnAnswer { answers, additionals, ..OwnAnswer::default() });
        }
        Answer::Empty => Vec::new(),
        Answer::Absent(Absence::FormerService(ends)) if *ends <= Instant::now() => return None,
        Answer::Absent(_) => return Some(OwnAnswer { code: ResponseCode::NXDomain, ..OwnAnswer::default() }),
        Answer::Forward => return None,
    };
    Some(OwnAnswer { answers, ..OwnAnswer::default() })
}

fn address_data(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    }
}
