//! A minimal DNS stub resolver. The C library's resolver cannot be used, because it needs files that the `whoami`
//! container image does not contain.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

use crate::options::{self, Resolve};

const PORT: u16 = 53;
/// Maximum time to wait for one server's response.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of times that each server is tried.
const ATTEMPTS: u32 = 2;
/// Size of the UDP receive buffer in bytes. Queries do not use EDNS, but responses above 512 bytes are still accepted.
const ANSWER_MAX: usize = 4096;

impl From<options::RecordType> for RecordType {
    fn from(kind: options::RecordType) -> Self {
        match kind {
            options::RecordType::A => Self::A,
            options::RecordType::Aaaa => Self::AAAA,
            options::RecordType::Ptr => Self::PTR,
        }
    }
}

/// Looks up a name and prints its records. Returns exit status 1 if there are none. Fails if the name is invalid or no
/// server responds.
pub fn resolve(options: &Resolve) -> io::Result<ExitCode> {
    let name = match (options.kind, options.name.parse::<IpAddr>()) {
        (options::RecordType::Ptr, Ok(address)) => Name::from(address),
        _ => parse_name(&options.name)?,
    };
    let servers = match options.server {
        Some(server) => vec![server],
        None => name_servers(&fs::read_to_string("/etc/resolv.conf")?),
    };
    let answer = query_servers(&servers, &name, options.kind.into())?;
    let records = records(&answer, options.kind.into());
    if records.is_empty() {
        println!(
            "{}: {}",
            options.name,
            describe_response_code(answer.metadata.response_code)
        );
        return Ok(ExitCode::FAILURE);
    }
    for record in records {
        println!("{record}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Resolves `name` to its first IPv4 address, using `/etc/hosts` and then DNS. Fails if no address is found.
pub fn lookup(name: &str) -> io::Result<IpAddr> {
    let hosts = fs::read_to_string("/etc/hosts").unwrap_or_default();
    if let Some(address) = in_hosts(&hosts, name) {
        return Ok(address);
    }
    let servers = name_servers(&fs::read_to_string("/etc/resolv.conf")?);
    let answer = query_servers(&servers, &parse_name(name)?, RecordType::A)?;
    let first = answer.answers.iter().find_map(|record| record.data.ip_addr());
    first.ok_or_else(|| {
        let reason = describe_response_code(answer.metadata.response_code);
        io::Error::new(io::ErrorKind::NotFound, format!("{name}: {reason}"))
    })
}

fn parse_name(text: &str) -> io::Result<Name> {
    let mut name = Name::from_ascii(text)
        .ok()
        .filter(|name| name.iter().next().is_some())
        .ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("{text:?} is not a valid DNS name"),
            )
        })?;
    name.set_fqdn(true);
    Ok(name)
}

/// Returns the answer records of type `kind` as text, skipping others such as CNAME records.
fn records(answer: &Message, kind: RecordType) -> Vec<String> {
    let records = answer
        .answers
        .iter()
        .filter(|record| record.record_type() == kind);
    let text = records.map(|record| match &record.data {
        RData::PTR(name) => name.to_string().trim_end_matches('.').to_owned(),
        data => data.to_string(),
    });
    text.collect()
}

fn describe_response_code(code: ResponseCode) -> String {
    match code {
        ResponseCode::NoError => "no such record".to_owned(),
        ResponseCode::ServFail => "server failure".to_owned(),
        ResponseCode::NXDomain => "no such name".to_owned(),
        ResponseCode::Refused => "refused".to_owned(),
        other => format!("error {}", u16::from(other)),
    }
}

fn in_hosts(hosts: &str, name: &str) -> Option<IpAddr> {
    hosts.lines().find_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address: Ipv4Addr = words.next()?.parse().ok()?;
        words
            .any(|word| word.eq_ignore_ascii_case(name))
            .then_some(IpAddr::V4(address))
    })
}

fn name_servers(conf: &str) -> Vec<IpAddr> {
    let servers = conf.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        (words.next() == Some("nameserver"))
            .then(|| words.next())??
            .parse()
            .ok()
    });
    servers.collect()
}

fn query_servers(servers: &[IpAddr], name: &Name, kind: RecordType) -> io::Result<Message> {
    let mut question = Message::query();
    question.metadata.recursion_desired = true;
    question.add_query(Query::query(name.clone(), kind));
    let mut last = io::Error::new(io::ErrorKind::NotFound, "no nameserver in /etc/resolv.conf");
    for server in (0..ATTEMPTS).flat_map(|_| servers) {
        let server = SocketAddr::new(*server, PORT);
        match over_udp(server, &question) {
            Ok(answer) if answer.metadata.truncation => return over_tcp(server, &question),
            Ok(answer) => return Ok(answer),
            Err(error) => last = io::Error::new(error.kind(), format!("name server {server}: {error}")),
        }
    }
    Err(last)
}

fn over_udp(server: SocketAddr, question: &Message) -> io::Result<Message> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(server)?;
    socket.send(&question.to_vec().map_err(io::Error::other)?)?;
    let deadline = Instant::now() + TIMEOUT;
    let mut buffer = [0; ANSWER_MAX];
    loop {
        let left = deadline
            .saturating_duration_since(Instant::now())
            .max(Duration::from_millis(1));
        socket.set_read_timeout(Some(left))?;
        let length = socket.recv(&mut buffer)?;
        // Ignore datagrams that are malformed or are not a response to this query.
        if let Some(answer) = parse_answer(&buffer[..length], question) {
            return Ok(answer);
        }
    }
}

fn over_tcp(server: SocketAddr, question: &Message) -> io::Result<Message> {
    let question_bytes = question.to_vec().map_err(io::Error::other)?;
    let length = u16::try_from(question_bytes.len()).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&[&length.to_be_bytes()[..], &question_bytes].concat())?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut answer = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut answer)?;
    parse_answer(&answer, question)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "invalid DNS response over TCP"))
}

/// Decodes a response. Returns `None` if the message is malformed, is not a response or has a different ID than
/// `question`.
fn parse_answer(bytes: &[u8], question: &Message) -> Option<Message> {
    let answer = Message::from_vec(bytes).ok()?;
    let ours = answer.metadata.id == question.metadata.id;
    (ours && answer.metadata.message_type == MessageType::Response).then_some(answer)
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::OpCode;
    use hickory_proto::rr::Record;
    use hickory_proto::rr::rdata::{CNAME, PTR};

    use super::*;

    fn name(text: &str) -> Name {
        parse_name(text).expect(text)
    }

    fn question() -> Message {
        Message::new(7, MessageType::Query, OpCode::Query)
    }

    /// Builds a DNS response to a query for the name `asked`, with `records` in the answer section.
    fn answer(asked: &str, kind: RecordType, records: Vec<RData>) -> Message {
        let mut message = Message::response(7, OpCode::Query);
        message.add_query(Query::query(name(asked), kind));
        message.add_answers(
            records
                .into_iter()
                .map(|data| Record::from_rdata(name(asked), 5, data)),
        );
        message
    }

    fn parsed(message: &Message) -> Message {
        parse_answer(&message.to_vec().expect("encode"), &question()).expect("answer")
    }

    fn address(last: u8) -> RData {
        RData::A(Ipv4Addr::new(10, 0, 1, last).into())
    }

    #[test]
    fn records_are_filtered_by_queried_type() {
        let alias = RData::CNAME(CNAME(name("x")));
        let message = parsed(&answer("web", RecordType::A, vec![alias, address(2), address(3)]));
        assert_eq!(records(&message, RecordType::A), ["10.0.1.2", "10.0.1.3"]);
        assert_eq!(message.metadata.response_code, ResponseCode::NoError);
        assert!(!message.metadata.truncation);
        let pointer = RData::PTR(PTR(name("web")));
        let message = parsed(&answer("2.1.0.10.in-addr.arpa", RecordType::PTR, vec![pointer]));
        assert_eq!(records(&message, RecordType::PTR), ["web"]);
    }

    #[test]
    fn dns_response_code_and_truncation_flag_are_decoded() {
        let mut missing = answer("no", RecordType::A, vec![]);
        missing.metadata.response_code = ResponseCode::NXDomain;
        let missing = parsed(&missing);
        assert_eq!(
            describe_response_code(missing.metadata.response_code),
            "no such name"
        );
        assert!(records(&missing, RecordType::A).is_empty());
        let mut cut = answer("web", RecordType::A, vec![]);
        cut.metadata.truncation = true;
        assert!(parsed(&cut).metadata.truncation);
    }

    #[test]
    fn malformed_and_mismatched_responses_are_ignored() {
        let message = answer("web", RecordType::A, vec![address(2)])
            .to_vec()
            .expect("encode");
        let other = Message::new(8, MessageType::Query, OpCode::Query);
        assert!(parse_answer(&message, &other).is_none(), "mismatched ID");
        for length in 0..message.len() {
            assert!(
                parse_answer(&message[..length], &question()).is_none(),
                "truncated to {length} bytes"
            );
        }
        let mut looping = message.clone();
        let pointer = looping.len() - 16;
        looping[pointer + 1] = u8::try_from(pointer).expect("short");
        assert!(
            parse_answer(&looping, &question()).is_none(),
            "compression pointer loop"
        );
    }

    #[test]
    fn resolver_parses_domain_names_and_resolv_conf_and_hosts_file() {
        for wrong in ["", "a..b", &"x".repeat(64)] {
            assert!(parse_name(wrong).is_err(), "{wrong:?}");
        }
        assert_eq!(name("_http._tcp.web"), name("_http._tcp.web."));
        assert_eq!(
            name_servers("search a\nnameserver 169.254.53.53\noptions x\n"),
            [IpAddr::from([169, 254, 53, 53])]
        );
        let hosts = "127.0.0.1\tlocalhost\n::1 localhost\n10.0.0.9 db DB.local # web\n";
        assert_eq!(in_hosts(hosts, "db.LOCAL"), Some(IpAddr::from([10, 0, 0, 9])));
        assert_eq!(in_hosts(hosts, "web"), None);
        let reverse = |address: &str| Name::from(address.parse::<IpAddr>().expect("address")).to_string();
        assert_eq!(reverse("10.0.1.2"), "2.1.0.10.in-addr.arpa.");
        assert_eq!(
            reverse("fd00::1a"),
            format!("a.1.{}0.0.d.f.ip6.arpa.", "0.".repeat(26))
        );
    }
}
