//! Converts the result of a lookup in the node's table of cluster names into DNS records.

use std::net::IpAddr;
use std::time::Instant;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::{PTR, SRV};
use hickory_proto::rr::{Name, RData, Record};
use mesh_abi::dns;

use crate::index::{Answer, Listener, NxDomainReason};
use crate::message::empty_answer;

/// Builds the authoritative DNS response for `name` from the lookup result `answer`. Returns `None` if the query must
/// be forwarded to an upstream resolver.
pub fn authoritative(answer: &Answer<'_>, name: &Name) -> Option<Message> {
    let record = |name: &Name, data| Record::from_rdata(name.clone(), dns::TTL, data);
    let address = |(name, address): (&Name, IpAddr)| record(name, address.into());
    let mut message = empty_answer(ResponseCode::NoError);
    message.metadata.authoritative = true;
    match answer {
        Answer::Addresses(list) => message.answers.extend(list.iter().map(|ip| address((name, ip)))),
        Answer::Pointer(host) => message
            .answers
            .push(record(name, RData::PTR(PTR(Name::clone(host))))),
        Answer::Listeners(listeners) => {
            // Give every SRV record priority 0 and weight 1, so that clients choose evenly among the targets.
            let data = |at: &Listener<'_>| RData::SRV(SRV::new(0, 1, at.port, at.host.clone()));
            message
                .answers
                .extend(listeners.iter().map(|listener| record(name, data(listener))));
            let mut hosts: Vec<_> = listeners
                .iter()
                .map(|listener| (listener.host, listener.address))
                .collect();
            hosts.dedup();
            message.additionals.extend(hosts.into_iter().map(address));
        }
        Answer::Empty => {}
        Answer::Absent(NxDomainReason::FormerService(ends)) if *ends <= Instant::now() => return None,
        Answer::Absent(_) => message.metadata.response_code = ResponseCode::NXDomain,
        Answer::Forward => return None,
    }
    Some(message)
}
