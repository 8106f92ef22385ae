//! Compares complete DNS responses with the golden file `conformance.txt`.
//!
//! Each unindented line of the file is a query: client, transport, name, then record type and flags. The indented lines
//! below it show the expected response, without the echoed question. Run the test with `MESH_BLESS=1` to regenerate the
//! responses.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{DNSClass, Name, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};

use crate::index::tests::table;
use crate::message::code_text;
use crate::server::{Action, Resolver, Transport};
use crate::table::{Client, NODE, NODE_ZONE, NameKind, NameTarget, Zone};

const ID: u16 = 0x1234;

fn client(name: &str) -> IpAddr {
    if name == "node" {
        return NODE.into();
    }
    let names = [
        "front", "back", "both", "internal", "nowhere", "ndots", "search", "unknown",
    ];
    let index = names.iter().position(|known| *known == name).unwrap();
    Ipv4Addr::new(198, 18, 0, u8::try_from(index + 1).unwrap()).into()
}

fn question(name: &str, words: &[&str]) -> Message {
    let mut message = Message::new(ID, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    let mut query = Query::query(Name::from_ascii(name).unwrap(), RecordType::A);
    for word in words {
        match *word {
            "CHAOS" => drop(query.set_query_class(DNSClass::CH)),
            "STATUS" => message.metadata.op_code = OpCode::Status,
            "nodnssec" => message.metadata.checking_disabled = true,
            "norecursion" => message.metadata.recursion_desired = false,
            "edns" => drop(message.edns.get_or_insert_default().set_max_payload(1232)),
            "edns1" => drop(message.edns.get_or_insert_default().set_version(1)),
            "dnssec" => drop(message.edns.get_or_insert_default().set_dnssec_ok(true)),
            kind => drop(query.set_query_type(kind.parse().unwrap())),
        }
    }
    message.add_query(query);
    message
}

/// Formats a response as it appears in `conformance.txt`. Asserts that its ID and opcode match the query. If the
/// response contains a question, the question must match too.
fn show(bytes: &[u8], asked: &Message) -> String {
    let mut decoder = BinDecoder::new(bytes);
    let message = Message::read(&mut decoder).unwrap();
    assert!(decoder.is_empty(), "trailing bytes after the message");
    let head = message.metadata;
    assert_eq!(
        (head.id, head.message_type, head.op_code),
        (ID, MessageType::Response, asked.metadata.op_code)
    );
    if let Some(query) = message.queries.first() {
        assert!(
            query == &asked.queries[0] && query.name.eq_case(&asked.queries[0].name),
            "{query}"
        );
    }
    let mut text = format!("  {}", code_text(head.response_code));
    let flags = [
        (head.authoritative, "aa"),
        (head.truncation, "tc"),
        (head.recursion_desired, "rd"),
        (head.recursion_available, "ra"),
        (head.authentic_data, "ad"),
        (head.checking_disabled, "cd"),
        (message.queries.is_empty(), "without the question"),
    ];
    flags
        .iter()
        .filter(|(set, _)| *set)
        .for_each(|(_, flag)| write!(text, " {flag}").unwrap());
    if let Some(edns) = &message.edns {
        let dnssec = if edns.flags().dnssec_ok { " do" } else { "" };
        write!(text, " edns{} {}{dnssec}", edns.version(), edns.max_payload()).unwrap();
    }
    writeln!(text, " {} bytes", bytes.len()).unwrap();
    let sections = [
        ("", &message.answers),
        ("authority: ", &message.authorities),
        ("additional: ", &message.additionals),
    ];
    for (section, records) in sections {
        // If a section of the DNS response has many records, show only the first and the last. The response size in the
        // golden file still includes the omitted records.
        let some: Vec<&Record> = if records.len() > 8 {
            vec![&records[0], &records[records.len() - 1]]
        } else {
            records.iter().collect()
        };
        for record in some {
            writeln!(text, "  {section}{record}").unwrap();
        }
    }
    text
}

#[test]
fn responses_match_golden_file() {
    let mut table = table();
    let many = (1..=100)
        .map(|last| Ipv4Addr::new(10, 0, 1, last).into())
        .collect();
    let many = NameTarget::new(NameKind::Service, many);
    table
        .zones
        .get_mut(&0x1001)
        .unwrap()
        .names
        .insert("many".to_owned(), many);
    let published = NameTarget::new(NameKind::Service, vec![[192, 0, 2, 11].into()]);
    let names = vec![("web".to_owned(), published)].into();
    let ingress = Zone {
        network: "ingress".to_owned(),
        exclusive: true,
        names,
        ..Zone::default()
    };
    table.zones.insert(NODE_ZONE, ingress);
    table.clients.insert(
        NODE,
        Client {
            zones: vec![NODE_ZONE],
            ..Client::default()
        },
    );
    let resolver = Resolver::default();
    resolver.publish(&table);
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/conformance.txt");
    let expected = std::fs::read_to_string(path).unwrap();
    let mut text = String::new();
    for line in expected.lines().filter(|line| !line.starts_with(' ')) {
        let words: Vec<&str> = line.split(' ').collect();
        let [sender, transport, name, ref rest @ ..] = words[..] else {
            panic!("{line}")
        };
        let transport = if transport == "tcp" {
            Transport::Tcp
        } else {
            Transport::Udp
        };
        let asked = question(name, rest);
        let packet = asked.to_vec().unwrap();
        writeln!(text, "{line}").unwrap();
        match resolver.answer(client(sender), transport, &packet) {
            Action::Reply(out) => text += &show(&out, &Message::from_vec(&packet).unwrap()),
            Action::Drop => text += "  dropped\n",
            Action::Forward(..) => text += "  upstream\n",
        }
    }
    if std::env::var_os("MESH_BLESS").is_some() {
        std::fs::write(path, &text).unwrap();
        return;
    }
    assert!(expected.lines().filter(|line| !line.starts_with(' ')).count() >= 60);
    for (actual, wanted) in text.lines().zip(expected.lines()) {
        assert_eq!(
            actual, wanted,
            "{path} differs; run with MESH_BLESS=1 to regenerate it"
        );
    }
    assert_eq!(text.len(), expected.len());
}
