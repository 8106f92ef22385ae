//! Tests of queries for cluster names over UDP and TCP.

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{RData, RecordType};
use mesh_dns::client::QueryWatch;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::support::*;

#[tokio::test]
async fn queries_for_service_names_are_not_forwarded_upstream() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(found).await);
    let control = fixture.serving(&table(1, 3, &[upstream.address])).await;
    let dns_client = fixture.dns_client(CLIENT);
    for kind in [
        RecordType::A,
        RecordType::AAAA,
        RecordType::MX,
        RecordType::TXT,
        RecordType::HTTPS,
    ] {
        for name in ["web.", "WEB.Front.", "tasks.web.", "tasks.web.front."] {
            let answer = dns_client.udp(&question(name, kind)).await;
            assert_eq!(
                answer.metadata.response_code,
                ResponseCode::NoError,
                "{name} {kind}"
            );
            assert!(answer.metadata.authoritative);
            assert_eq!(!answer.answers.is_empty(), kind == RecordType::A, "{name} {kind}");
        }
    }
    assert_eq!(upstream.count(), (0, 0));
    let stats = control.stats().await.unwrap();
    assert_eq!((stats.queries, stats.own, stats.forwarded), (20, 20, 0));
    assert_eq!((stats.table_version, stats.clients, stats.names), (1, 2, 2));
}

#[tokio::test]
async fn unknown_internal_names_get_nxdomain_without_upstream_query() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(found).await);
    fixture.serving(&table(1, 3, &[upstream.address])).await;
    for name in [
        "nosuch.front.",
        "tasks.nosuch.",
        "tasks.nosuch.front.",
        "9.1.0.10.in-addr.arpa.",
    ] {
        assert_eq!(
            fixture.dns_client(CLIENT).addresses(name).await.0,
            ResponseCode::NXDomain,
            "{name}"
        );
    }
    assert_eq!(upstream.count(), (0, 0));
}

#[tokio::test]
async fn server_answers_known_clients_and_refuses_unknown_clients() {
    let fixture = Fixture::new();
    fixture.serving(&table(1, 3, &[])).await;
    let dns_client = fixture.dns_client(CLIENT);
    assert_eq!(
        dns_client.addresses("web.").await,
        (ResponseCode::NoError, vec!["10.0.1.2".parse().unwrap()])
    );
    let (_, first) = dns_client.addresses("tasks.web.").await;
    let (_, second) = dns_client.addresses("tasks.web.").await;
    assert_eq!((first.len(), second.len()), (3, 3));
    assert_eq!(first[1], second[0], "the addresses rotate by one");
    let pointer = dns_client
        .udp(&question("3.1.0.10.in-addr.arpa.", RecordType::PTR))
        .await;
    let RData::PTR(name) = &pointer.answers[0].data else {
        panic!("no PTR record: {pointer}")
    };
    assert_eq!(name.to_ascii(), "web.1.abc.");
    assert_eq!(
        fixture.dns_client(UNKNOWN_CLIENT).addresses("web.").await.0,
        ResponseCode::Refused
    );
    let internal = fixture.dns_client(INTERNAL);
    assert_eq!(internal.addresses("web.").await.1.len(), 1);
    assert_eq!(internal.addresses("nosuch.").await.0, ResponseCode::NXDomain);
    assert_eq!(internal.addresses("example.com.").await.0, ResponseCode::NXDomain);
}

#[tokio::test]
async fn query_log_contains_each_answered_query() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(found).await);
    fixture.serving(&table(1, 3, &[upstream.address])).await;
    let mut watch = QueryWatch::start(&fixture.launch.location.control).await.unwrap();
    for (from, name, expected) in [
        (CLIENT, "Web.", ["ann", "Web.", "A", "NOERROR", "10.0.1.2"]),
        (INTERNAL, "nosuch.", ["", "nosuch.", "A", "NXDOMAIN", ""]),
        (
            CLIENT,
            "example.com.",
            ["ann", "example.com.", "A", "NOERROR", "192.0.2.80"],
        ),
    ] {
        fixture.dns_client(from).addresses(name).await;
        let entry = timeout(TEST_TIMEOUT, watch.next()).await.unwrap().unwrap();
        let answers = entry.answers.join(" ");
        assert_eq!(
            [&entry.task, &entry.name, &entry.kind, &entry.code, &answers],
            expected
        );
    }
}

#[tokio::test]
async fn long_responses_are_truncated_only_over_udp() {
    let fixture = Fixture::new();
    fixture.serving(&table(1, 200, &[])).await;
    let dns_client = fixture.dns_client(CLIENT);
    let plain = question("tasks.web.", RecordType::A);
    for (question, limit) in [
        (plain.clone(), 512),
        (with_edns(plain.clone(), 1000), 1000),
        (with_edns(plain.clone(), 4096), 1232),
    ] {
        let answer = dns_client.packet(&question.to_vec().unwrap()).await;
        assert!(
            answer.len() <= limit && answer.len() + 16 > limit,
            "{} of {limit}",
            answer.len()
        );
        let answer = hickory_proto::op::Message::from_vec(&answer).unwrap();
        assert!(answer.metadata.truncation);
        assert_eq!(answer.edns.is_some(), question.edns.is_some());
    }
    let whole = dns_client.tcp(&plain).await;
    assert!(!whole.metadata.truncation);
    assert_eq!(whole.answers.len(), 200);
}

#[tokio::test]
async fn tcp_connection_stays_open_until_a_query_is_too_long() {
    let fixture = Fixture::new();
    fixture.serving(&table(1, 3, &[])).await;
    let mut stream = fixture.dns_client(CLIENT).connect().await;
    for _ in 0..3 {
        assert_eq!(
            query_over_tcp(&mut stream, &question("web.", RecordType::A))
                .await
                .answers
                .len(),
            1
        );
    }
    // Send a TCP length prefix that exceeds the DNS server's maximum query size. The server closes the connection
    // without waiting for the query itself.
    stream.write_u16(u16::MAX).await.unwrap();
    let end = timeout(TEST_TIMEOUT, stream.read(&mut [0; 1])).await.unwrap();
    assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
}

#[tokio::test]
async fn tcp_connection_limit_applies_per_client() {
    let fixture = Fixture::new();
    let control = fixture.serving(&table(1, 3, &[])).await;
    let dns_client = fixture.dns_client(CLIENT);
    let web = question("web.", RecordType::A);
    let mut open = Vec::new();
    for _ in 0..260 {
        let mut stream = dns_client.connect().await;
        query_over_tcp(&mut stream, &web).await;
        open.push(stream);
    }
    let end = timeout(TEST_TIMEOUT, dns_client.connect().await.read(&mut [0; 1]))
        .await
        .unwrap();
    assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
    assert_eq!(
        fixture.dns_client(INTERNAL).tcp(&web).await.answers.len(),
        1,
        "other clients are unaffected"
    );
    assert_eq!(control.stats().await.unwrap().limited, 1);
}

#[tokio::test]
async fn malformed_packets_are_rejected_or_dropped() {
    let fixture = Fixture::new();
    let control = fixture.serving(&table(1, 3, &[])).await;
    let dns_client = fixture.dns_client(CLIENT);
    let code = |answer: &[u8]| answer[3] & 0x0f;
    let whole = question("web.", RecordType::A).to_vec().unwrap();
    let format_error = dns_client.packet(&whole[..whole.len() - 2]).await;
    assert_eq!((&format_error[..2], code(&format_error)), (&whole[..2], 1));
    let mut status = whole.clone();
    status[2] |= 2 << 3;
    assert_eq!(code(&dns_client.packet(&status).await), 4);
    let mut loops = whole.clone();
    loops[12..14].copy_from_slice(&[0xc0, 12]);
    assert_eq!(code(&dns_client.packet(&loops).await), 1);
    // Send a DNS response, two packets shorter than a DNS header, and a valid query. The server must reply only to the
    // valid query.
    let socket = tokio::net::UdpSocket::bind((CLIENT, 0)).await.unwrap();
    let mut response = whole.clone();
    response[2] |= 0x80;
    for packet in [&response, &whole[..5], &[][..], &whole] {
        socket
            .send_to(packet, fixture.launch.location.listen)
            .await
            .unwrap();
    }
    let mut buffer = [0; 512];
    let length = timeout(TEST_TIMEOUT, socket.recv(&mut buffer))
        .await
        .unwrap()
        .unwrap();
    assert_eq!((&buffer[..2], code(&buffer[..length])), (&whole[..2], 0));
    assert_eq!(control.stats().await.unwrap().malformed, 6);
}
