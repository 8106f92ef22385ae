//! Tests of query decoding and response encoding.

use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record};
use proptest::prelude::*;

use super::*;

fn query(name: &str) -> Message {
    let mut message = Message::new(0x1234, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    message
}

fn edns(payload: u16, version: u8) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(payload).set_version(version);
    edns
}

fn decode(packet: &[u8]) -> Result<Request, Option<Vec<u8>>> {
    Request::decode(packet, [127, 0, 0, 1].into(), Transport::Udp)
}

fn request(message: &Message, transport: Transport) -> Request {
    Request::decode(&message.to_vec().unwrap(), [127, 0, 0, 1].into(), transport).unwrap()
}

/// Returns the response code with which a query is rejected, or `None` if it is dropped without a response.
fn refusal(message: &Message) -> Option<u16> {
    let reply = Message::from_vec(&decode(&message.to_vec().unwrap()).unwrap_err()?).unwrap();
    assert_eq!(reply.metadata.id, 0x1234);
    assert_eq!(reply.metadata.message_type, MessageType::Response);
    Some(reply.metadata.response_code.into())
}

fn records(count: u8) -> Vec<Record> {
    let record = |last| {
        Record::from_rdata(
            Name::from_ascii("web.").unwrap(),
            1,
            RData::A(A([10, 0, 0, last].into())),
        )
    };
    (0..count).map(record).collect()
}

fn answer(answers: Vec<Record>) -> Message {
    let mut answer = empty_answer(ResponseCode::NoError);
    answer.metadata.authoritative = true;
    answer.answers = answers;
    answer
}

fn encoded(request: &Request, count: u8) -> (usize, Message) {
    let out = request.respond(&answer(records(count)));
    (out.len(), Message::from_vec(&out).unwrap())
}

#[test]
fn unsupported_queries_are_rejected_with_correct_response_codes() {
    let change = |change: &dyn Fn(&mut Message)| {
        let mut message = query("web.");
        change(&mut message);
        refusal(&message)
    };
    // Compare response codes as numbers. The `BADVERS` and `BADSIG` variants share the value 16, so a decoded response
    // may contain either variant.
    let code = |code: ResponseCode| Some(u16::from(code));
    assert_eq!(
        change(&|m| m.metadata.op_code = OpCode::Status),
        code(ResponseCode::NotImp)
    );
    assert_eq!(
        change(&|m| m.metadata.op_code = OpCode::Notify),
        code(ResponseCode::NotImp)
    );
    assert_eq!(change(&|m| m.queries.clear()), code(ResponseCode::FormErr));
    assert_eq!(
        change(&|m| m.queries.push(m.queries[0].clone())),
        code(ResponseCode::FormErr)
    );
    assert_eq!(change(&|m| m.answers = records(1)), code(ResponseCode::FormErr));
    assert_eq!(
        change(&|m| m.additionals = records(3)),
        code(ResponseCode::FormErr)
    );
    assert_eq!(
        change(&|m| m.queries[0].query_class = DNSClass::CH),
        code(ResponseCode::Refused)
    );
    assert_eq!(
        change(&|m| m.queries[0].query_type = RecordType::AXFR),
        code(ResponseCode::NotImp)
    );
    assert_eq!(
        change(&|m| m.queries[0].query_type = RecordType::OPT),
        code(ResponseCode::FormErr)
    );
    assert_eq!(
        change(&|m| m.edns = Some(edns(1232, 1))),
        code(ResponseCode::BADVERS)
    );
    assert_eq!(change(&|m| m.metadata.message_type = MessageType::Response), None);
    assert!(matches!(decode(&[0; 11]), Err(None)));
    let cut = query("web.").to_vec().unwrap();
    assert!(matches!(decode(&cut[..cut.len() - 1]), Err(Some(_))));
    let pointer_into_header = [&cut[..HEADER_LENGTH], &[0xc0, 4, 0, 1, 0, 1]].concat();
    assert_eq!(
        decode(&pointer_into_header).unwrap_err().unwrap()[3] & 0x0f,
        ResponseCode::FormErr.low()
    );
}

#[test]
fn response_echoes_question_and_flags() {
    let request = decode(&query("WeB.").to_vec().unwrap()).unwrap();
    let (_, reply) = encoded(&request, 2);
    assert_eq!(reply.queries[0].name.to_ascii(), "WeB.");
    assert!(reply.metadata.recursion_desired && reply.metadata.recursion_available);
    assert!(reply.metadata.authoritative && !reply.metadata.truncation);
    assert_eq!(
        (reply.metadata.id, reply.answers.len(), reply.edns),
        (0x1234, 2, None)
    );
}

#[test]
fn responses_respect_client_size_limit() {
    let mut signed = query("web.");
    signed.edns = Some(edns(1232, 0));
    for dnssec_ok in [false, true] {
        signed.edns.as_mut().unwrap().set_dnssec_ok(dnssec_ok);
        let (_, reply) = encoded(&request(&signed, Transport::Udp), 1);
        assert_eq!(reply.edns.unwrap().flags().dnssec_ok, dnssec_ok);
    }
    for (payload, limit) in [
        (None, 512),
        (Some(100), 512),
        (Some(900), 900),
        (Some(65_000), 1232),
    ] {
        let mut message = query("web.");
        message.edns = payload.map(|payload| edns(payload, 0));
        let (length, reply) = encoded(&request(&message, Transport::Udp), 200);
        // Compute the expected response size: 12 bytes of header, 9 for the question, 16 per answer record, and 11 for
        // the EDNS OPT record.
        let expected = 12 + 9 + 16 * reply.answers.len() + if payload.is_some() { 11 } else { 0 };
        assert_eq!(length, expected, "the response must not contain a partial record");
        assert!(length <= limit, "{length} > {limit}");
        assert!(
            length + 16 > limit,
            "another record would fit: {length} of {limit} bytes used"
        );
        assert!(reply.metadata.truncation);
        assert_eq!(reply.edns.is_some(), payload.is_some());
        let (_, whole) = encoded(&request(&message, Transport::Tcp), 200);
        assert!(!whole.metadata.truncation);
        assert_eq!(whole.answers.len(), 200);
    }
}

#[test]
fn names_in_answer_records_are_compressed() {
    let name = format!("{}.{}.", "a".repeat(60), "b".repeat(26));
    let request = decode(&query(&name).to_vec().unwrap()).unwrap();
    let record = Record::from_rdata(
        Name::from_ascii(&name).unwrap(),
        1,
        RData::A(A([10, 0, 0, 1].into())),
    );
    let out = request.respond(&answer(vec![record; 25]));
    let reply = Message::from_vec(&out).unwrap();
    assert_eq!(
        (out.len(), reply.answers.len(), reply.metadata.truncation),
        (505, 25, false)
    );
}

#[test]
fn dropping_additional_records_does_not_set_truncation_flag() {
    let request = decode(&query("web.").to_vec().unwrap()).unwrap();
    let cut = |change: &dyn Fn(&mut Message)| {
        let mut answer = answer(records(1));
        change(&mut answer);
        Message::from_vec(&request.respond(&answer))
            .unwrap()
            .metadata
            .truncation
    };
    assert!(!cut(&|answer| answer.additionals = records(200)));
    assert!(cut(&|answer| answer.authorities = records(200)));
    assert!(
        cut(&|answer| answer.metadata.truncation = true),
        "the upstream's TC bit is preserved"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    #[test]
    fn query_of_random_bytes_never_causes_invalid_dns_response(bytes in prop::collection::vec(any::<u8>(), 0..128)) {
        check(&bytes)?;
        // Also try a message that consists of a valid DNS header followed by the random bytes. A random header is
        // almost always rejected before the rest of the message is parsed.
        check(&[&query("web.").to_vec().unwrap()[..HEADER_LENGTH], &bytes].concat())?;
    }

    /// Slightly corrupted queries exercise more of the parser than random bytes do.
    #[test]
    fn corrupted_queries_get_valid_response_or_none(
        damage in prop::collection::vec((0_usize..64, any::<u8>()), 1..6),
        cut in 0_usize..64,
    ) {
        let mut message = query("tasks.web.");
        message.edns = Some(edns(1232, 0));
        let mut bytes = message.to_vec().unwrap();
        for (at, value) in damage {
            let at = at % bytes.len();
            bytes[at] = value;
        }
        bytes.truncate(bytes.len().saturating_sub(cut / 8));
        check(&bytes)?;
    }
}

/// Returns an upstream response that has records in every section.
fn upstream_answer() -> Message {
    use hickory_proto::rr::rdata::{CNAME, MX, NULL, SOA, TXT};
    let name = |text| Name::from_ascii(text).unwrap();
    let record = |data| Record::from_rdata(name("tasks.web."), 60, data);
    let mut message = query("tasks.web.");
    message.metadata.message_type = MessageType::Response;
    message.add_answers([
        record(RData::CNAME(CNAME(name("alias.example.")))),
        record(RData::MX(MX::new(10, name("mail.alias.example.")))),
        record(RData::TXT(TXT::try_from("some text".to_owned()).unwrap())),
        record(RData::Unknown {
            code: RecordType::Unknown(65280),
            rdata: NULL::with(vec![1, 2, 3]),
        }),
    ]);
    message.add_answers(records(3));
    let soa = SOA::new(name("ns.example."), name("host.example."), 1, 2, 3, 4, 60);
    message.add_authority(record(RData::SOA(soa)));
    message.add_additionals(records(2));
    message.set_edns(edns(1232, 0));
    message
}

#[test]
fn upstream_response_is_relayed_with_all_sections() {
    let request = decode(&query("tasks.web.").to_vec().unwrap()).unwrap();
    let upstream = Message::from_vec(&upstream_answer().to_vec().unwrap()).unwrap();
    let sent = Message::from_vec(&request.respond(&upstream)).unwrap();
    assert_eq!(sent.answers, upstream.answers);
    assert_eq!(
        (sent.authorities, sent.additionals),
        (upstream.authorities, upstream.additionals)
    );
    assert_eq!((sent.edns, sent.metadata.authoritative), (None, false));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    #[test]
    fn relayed_response_fits_size_limit_even_if_upstream_data_is_corrupt(
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
    ) {
        let mut bytes = upstream_answer().to_vec().unwrap();
        for (at, value) in damage {
            *at.get_mut(&mut bytes) = value;
        }
        if let Ok(message) = Message::from_vec(&bytes) {
            let request = decode(&query("tasks.web.").to_vec().unwrap()).unwrap();
            let out = request.respond(&message);
            prop_assert!(out.len() <= 512 && out[2] & 0x80 != 0);
        }
    }
}

/// Checks that any response to `bytes` is well formed and has the QR bit and the query's ID.
fn check(bytes: &[u8]) -> Result<(), TestCaseError> {
    let out = match decode(bytes) {
        Ok(request) => request.respond(&empty_answer(ResponseCode::ServFail)),
        Err(Some(response)) => response,
        Err(None) => return Ok(()),
    };
    prop_assert_eq!(&out[..2], &bytes[..2]);
    prop_assert!(out[2] & 0x80 != 0);
    prop_assert!(Message::from_vec(&out).is_ok());
    Ok(())
}
