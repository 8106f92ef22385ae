//! Tests of forwarding external names to upstream resolvers.

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{RData, Record, RecordType};
use mesh_dns::question::{AnswerSource, Explanation, Question};
use mesh_dns::table::{Client, Table};

use crate::support::*;

fn silent(_: &Message, _: bool) -> Option<Message> {
    None
}

fn failing(question: &Message, _: bool) -> Option<Message> {
    Some(reply(question, ResponseCode::ServFail))
}

/// Simulates a resolver whose answer is too long for UDP. Returns an empty truncated response over UDP, and 100 records
/// over TCP.
fn long(question: &Message, tcp: bool) -> Option<Message> {
    let mut reply = reply(question, ResponseCode::NoError);
    reply.metadata.truncation = !tcp;
    let name = &question.queries[0].name;
    let record = |last| Record::from_rdata(name.clone(), 60, RData::A(A([198, 51, 100, last].into())));
    if tcp {
        reply.add_answers((0..100).map(record));
    }
    Some(reply)
}

/// Simulates a resolver that truncates its UDP responses and closes TCP connections without responding.
fn truncated(question: &Message, tcp: bool) -> Option<Message> {
    let mut reply = found(question, tcp).filter(|_| !tcp)?;
    reply.metadata.truncation = true;
    Some(reply)
}

/// Simulates a resolver without EDNS support. Responds with FORMERR if the query uses EDNS.
fn no_edns(question: &Message, tcp: bool) -> Option<Message> {
    if question.edns.is_none() {
        found(question, tcp)
    } else {
        Some(reply(question, ResponseCode::FormErr))
    }
}

/// Simulates a resolver without EDNS support. Its FORMERR response to an EDNS query omits the question section.
fn no_edns_header_only(question: &Message, tcp: bool) -> Option<Message> {
    let mut reply = no_edns(question, tcp)?;
    reply.queries.retain(|_| question.edns.is_none());
    Some(reply)
}

/// Returns a response that exceeds the maximum UDP size that the query advertises.
fn oversized(question: &Message, _: bool) -> Option<Message> {
    long(question, true)
}

/// Responds with a message ID that does not match the query.
fn forged(question: &Message, tcp: bool) -> Option<Message> {
    let mut wrong = found(question, tcp)?;
    wrong.metadata.id = wrong.metadata.id.wrapping_add(1);
    Some(wrong)
}

#[tokio::test]
async fn responses_are_cached_until_upstreams_change() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(found).await);
    let control = fixture.serving(&table(1, 3, &[upstream.address])).await;
    let dns_client = fixture.dns_client(CLIENT);
    for name in ["example.com.", "EXAMPLE.com.", "single.", "single."] {
        let (code, found) = dns_client.addresses(name).await;
        assert_eq!(
            (code, found),
            (ResponseCode::NoError, vec!["192.0.2.80".parse().unwrap()]),
            "{name}"
        );
    }
    assert_eq!(upstream.count(), (2, 0), "each name is forwarded once");
    let answer = dns_client.udp(&question("example.com.", RecordType::A)).await;
    assert!(!answer.metadata.authoritative && answer.metadata.recursion_available);
    // A TCP query is answered from the cache that the UDP query filled. A query for another record type misses the
    // cache.
    assert_eq!(
        dns_client
            .tcp(&question("example.com.", RecordType::A))
            .await
            .answers
            .len(),
        1
    );
    dns_client.udp(&question("example.com.", RecordType::TXT)).await;
    assert_eq!(upstream.count(), (3, 0));
    let stats = control.stats().await.unwrap();
    assert_eq!((stats.forwarded, stats.cached), (3, 4));
    // Changing the upstream resolvers clears the cache.
    let other = Upstream::start(found).await;
    control.publish(&table(2, 3, &[other.address])).await.unwrap();
    dns_client.addresses("example.com.").await;
    assert_eq!(other.count(), (1, 0));
}

#[tokio::test]
async fn nxdomain_responses_are_cached() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(nxdomain).await);
    fixture.serving(&table(1, 3, &[upstream.address])).await;
    for _ in 0..3 {
        let answer = fixture
            .dns_client(CLIENT)
            .udp(&question("nosuch.example.", RecordType::A))
            .await;
        assert_eq!(answer.metadata.response_code, ResponseCode::NXDomain);
        assert_eq!(
            answer.authorities.len(),
            1,
            "the SOA record lets the client cache the NXDOMAIN"
        );
    }
    assert_eq!(upstream.count(), (1, 0));
}

/// The first upstream resolver's answer is used even if it is NXDOMAIN, and the second resolver is not queried. This
/// matters when a company's internal resolver is listed before a public one.
#[tokio::test]
async fn second_upstream_is_not_queried_if_first_returns_records_or_nxdomain() {
    let (yes, no) = (Upstream::start(found).await, Upstream::start(nxdomain).await);
    for (servers, code) in [
        ([yes.address, no.address], ResponseCode::NoError),
        ([no.address, yes.address], ResponseCode::NXDomain),
    ] {
        let fixture = Fixture::new();
        fixture.serving(&table(1, 3, &servers)).await;
        for name in ["a.internal.", "b.internal.", "c.internal."] {
            assert_eq!(fixture.dns_client(CLIENT).addresses(name).await.0, code, "{name}");
        }
    }
    assert_eq!((yes.count(), no.count()), ((3, 0), (3, 0)));
}

#[tokio::test]
async fn next_upstream_is_queried_when_first_one_fails() {
    let check = async |behaviour: Behaviour| {
        let (bad, good) = (Upstream::start(behaviour).await, Upstream::start(found).await);
        let fixture = Fixture::new();
        fixture.serving(&table(1, 3, &[bad.address, good.address])).await;
        let answer = fixture
            .dns_client(CLIENT)
            .udp(&question("example.com.", RecordType::A))
            .await;
        assert_eq!(answer.answers.len(), 1);
        assert_eq!(
            answer.answers[0].ttl, 10,
            "a fallback server's answer is cached only briefly"
        );
        assert!(bad.count().0 >= 1);
        assert_eq!(good.count(), (1, 0));
        assert_eq!(
            fixture.dns_client(CLIENT).addresses("example.org.").await.1.len(),
            1
        );
    };
    tokio::join!(check(silent), check(failing), check(forged));
}

/// Responds immediately, except for `lame.example`, for which it never responds.
fn with_lame_domain(question: &Message, tcp: bool) -> Option<Message> {
    found(question, tcp).filter(|_| question.queries[0].name.to_ascii() != "lame.example.")
}

#[tokio::test]
async fn upstream_is_still_used_after_one_query_times_out() {
    let (first, public) = (
        Upstream::start(with_lame_domain).await,
        Upstream::start(nxdomain).await,
    );
    let fixture = Fixture::new();
    fixture
        .serving(&table(1, 3, &[first.address, public.address]))
        .await;
    assert_eq!(
        fixture.dns_client(CLIENT).addresses("lame.example.").await.0,
        ResponseCode::NXDomain
    );
    assert_eq!(
        fixture.dns_client(CLIENT).addresses("a.internal.").await.0,
        ResponseCode::NoError
    );
}

#[tokio::test]
async fn late_response_from_replaced_upstream_is_not_cached() {
    let (bad, former) = (Upstream::start(silent).await, Upstream::start(found).await);
    let (fixture, present) = (Fixture::new(), Upstream::start(nxdomain).await);
    let control = fixture
        .serving(&table(1, 3, &[bad.address, former.address]))
        .await;
    let dns_client = fixture.dns_client(CLIENT);
    let change = async {
        while bad.count() == (0, 0) {
            tokio::task::yield_now().await;
        }
        control.publish(&table(2, 3, &[present.address])).await.unwrap();
    };
    let ((code, _), ()) = tokio::join!(dns_client.addresses("example.com."), change);
    assert_eq!(code, ResponseCode::NoError);
    assert_eq!(
        dns_client.addresses("example.com.").await.0,
        ResponseCode::NXDomain
    );
}

#[tokio::test]
async fn nxdomain_from_fallback_upstream_has_one_second_ttl() {
    let (bad, second) = (Upstream::start(silent).await, Upstream::start(nxdomain).await);
    let fixture = Fixture::new();
    fixture
        .serving(&table(1, 3, &[bad.address, second.address]))
        .await;
    let answer = fixture
        .dns_client(CLIENT)
        .udp(&question("a.internal.", RecordType::A))
        .await;
    assert_eq!(
        (answer.metadata.response_code, answer.authorities[0].ttl),
        (ResponseCode::NXDomain, 1)
    );
}

#[tokio::test]
async fn third_upstream_answers_when_first_two_fail() {
    let (bad, worse) = (Upstream::start(failing).await, Upstream::start(failing).await);
    let good = Upstream::start(found).await;
    let fixture = Fixture::new();
    fixture
        .serving(&table(1, 3, &[bad.address, worse.address, good.address]))
        .await;
    assert_eq!(
        fixture.dns_client(CLIENT).addresses("example.com.").await.1.len(),
        1
    );
}

#[tokio::test]
async fn client_gets_servfail_when_all_upstreams_fail() {
    let (one, two) = (Upstream::start(failing).await, Upstream::start(failing).await);
    let fixture = Fixture::new();
    let control = fixture.serving(&table(1, 3, &[one.address, two.address])).await;
    let dns_client = fixture.dns_client(CLIENT);
    assert_eq!(
        dns_client.addresses("example.com.").await.0,
        ResponseCode::ServFail
    );
    assert_eq!(
        (one.count(), two.count()),
        ((2, 0), (2, 0)),
        "each resolver is tried twice"
    );
    control.publish(&table(2, 3, &[])).await.unwrap();
    assert_eq!(
        dns_client.addresses("example.com.").await.0,
        ResponseCode::ServFail,
        "no upstream resolver is configured"
    );
}

#[tokio::test]
async fn truncated_udp_response_causes_retry_over_tcp() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(long).await);
    fixture.serving(&table(1, 3, &[upstream.address])).await;
    let dns_client = fixture.dns_client(CLIENT);
    let truncated = dns_client.udp(&question("big.example.", RecordType::A)).await;
    assert!(truncated.metadata.truncation && !truncated.answers.is_empty());
    let whole = dns_client.tcp(&question("big.example.", RecordType::A)).await;
    assert_eq!((whole.metadata.truncation, whole.answers.len()), (false, 100));
    assert_eq!(upstream.count(), (1, 1));
}

#[tokio::test]
async fn truncated_response_is_relayed_if_tcp_fails() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(truncated).await);
    fixture.serving(&table(1, 3, &[upstream.address])).await;
    let answer = fixture
        .dns_client(CLIENT)
        .udp(&question("big.example.", RecordType::A))
        .await;
    assert_eq!(
        (answer.metadata.response_code, answer.answers.len()),
        (ResponseCode::NoError, 1)
    );
    assert!(
        answer.metadata.truncation,
        "the TC bit is passed on to the client"
    );
    assert_eq!(upstream.count(), (1, 1));
}

#[tokio::test]
async fn query_is_retried_without_edns_after_formerr() {
    for behaviour in [no_edns as Behaviour, no_edns_header_only] {
        let (fixture, upstream) = (Fixture::new(), Upstream::start(behaviour).await);
        fixture.serving(&table(1, 3, &[upstream.address])).await;
        assert_eq!(
            fixture.dns_client(CLIENT).addresses("example.com.").await.1.len(),
            1
        );
        assert_eq!(upstream.count(), (2, 0));
    }
}

#[tokio::test]
async fn oversized_udp_response_causes_retry_over_tcp() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(oversized).await);
    fixture.serving(&table(1, 3, &[upstream.address])).await;
    let answer = fixture
        .dns_client(CLIENT)
        .tcp(&question("big.example.", RecordType::A))
        .await;
    assert_eq!(answer.answers.len(), 100);
}

/// Simulates a DNSSEC-validating resolver. Sets the AD bit in the response only if the query has the DO bit set and the
/// CD bit clear.
fn validating(question: &Message, tcp: bool) -> Option<Message> {
    let mut reply = found(question, tcp)?;
    reply.metadata.authoritative = true;
    reply.metadata.authentic_data =
        question.edns.as_ref()?.flags().dnssec_ok && !question.metadata.checking_disabled;
    Some(reply)
}

#[tokio::test]
async fn queries_with_different_dnssec_bits_are_forwarded_and_cached_separately() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(validating).await);
    let control = fixture.serving(&table(1, 3, &[upstream.address])).await;
    for (dnssec_ok, checking_disabled) in [(false, false), (true, false), (true, true)].repeat(2) {
        let mut query = question("example.com.", RecordType::A);
        query.edns.get_or_insert_default().set_dnssec_ok(dnssec_ok);
        query.metadata.checking_disabled = checking_disabled;
        let flags = fixture.dns_client(CLIENT).udp(&query).await.metadata;
        assert_eq!(
            (flags.authentic_data, flags.authoritative),
            (dnssec_ok && !checking_disabled, false)
        );
    }
    assert_eq!(control.stats().await.unwrap().cached, 3);
}

#[tokio::test]
async fn service_names_resolve_while_upstream_query_limit_is_reached() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(silent).await);
    let control = fixture.serving(&table(1, 3, &[upstream.address])).await;
    let socket = tokio::net::UdpSocket::bind((CLIENT, 0)).await.unwrap();
    for number in 0..1184 {
        let packet = question(&format!("n{number}.example."), RecordType::A)
            .to_vec()
            .unwrap();
        socket
            .send_to(&packet, fixture.launch.location.listen)
            .await
            .unwrap();
        // Wait for the server after each quarter, because its receive buffer is small without privileges.
        if (number + 1) % 296 == 0 {
            assert_eq!(fixture.dns_client(CLIENT).addresses("web.").await.1.len(), 1);
        }
    }
    assert_eq!(
        control.stats().await.unwrap().failed,
        0,
        "the forwarded queries are still pending"
    );
    // Of the 1,184 queries, the 144 that exceed the per-client limit of 1,040 get SERVFAIL immediately.
    let mut buffer = [0; 512];
    for _ in 0..144 {
        let length = tokio::time::timeout(TEST_TIMEOUT, socket.recv(&mut buffer))
            .await
            .unwrap()
            .unwrap();
        let answer = Message::from_vec(&buffer[..length]).unwrap();
        assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
    }
    assert_eq!(control.stats().await.unwrap().limited, 144);
    let limited = control.limited_tasks().await.unwrap();
    assert_eq!(
        limited.iter().map(|it| it.task.as_str()).collect::<Vec<_>>(),
        ["ann"]
    );
}

#[tokio::test]
async fn slow_names_do_not_fail_other_lookups() {
    let fixture = Fixture::new();
    let upstream = Upstream::start(|question, tcp| {
        found(question, tcp).filter(|_| !question.queries[0].name.to_ascii().ends_with("0.example."))
    })
    .await;
    let control = fixture.serving(&table(1, 3, &[upstream.address])).await;
    let client = fixture.dns_client(CLIENT);
    for round in 0..2 {
        let lookup = |number| async move { client.addresses(&format!("n{round}-{number}.example.")).await.0 };
        let codes = (0..250)
            .map(lookup)
            .collect::<tokio::task::JoinSet<_>>()
            .join_all()
            .await;
        assert_eq!(control.stats().await.unwrap().limited, 0);
        assert_eq!(
            codes
                .iter()
                .filter(|code| **code == ResponseCode::NoError)
                .count(),
            225
        );
    }
}

#[tokio::test]
async fn task_with_own_upstream_resolvers_bypasses_shared_cache() {
    let (fixture, shared, own) = (
        Fixture::new(),
        Upstream::start(found).await,
        Upstream::start(nxdomain).await,
    );
    let mut table = table(1, 3, &[shared.address]);
    let client = Client {
        zones: vec![1],
        upstreams: vec![own.address],
        ..Client::default()
    };
    table.clients.insert(INTERNAL, client);
    fixture.serving(&table).await;
    for _ in 0..2 {
        assert_eq!(
            fixture.dns_client(INTERNAL).addresses("example.com.").await.0,
            ResponseCode::NXDomain
        );
        assert_eq!(
            fixture.dns_client(CLIENT).addresses("example.com.").await.0,
            ResponseCode::NoError
        );
    }
    assert_eq!((shared.count(), own.count()), ((1, 0), (2, 0)));
    assert_eq!(
        fixture.dns_client(INTERNAL).addresses("web.").await.1.len(),
        1,
        "cluster names still resolve"
    );
}

/// Answers a query as a company's internal DNS server would. Resolves `db.corp.example`, and returns NXDOMAIN for all
/// other names.
fn internal(question: &Message, tcp: bool) -> Option<Message> {
    let is_known = question.queries[0].name.to_ascii() == "db.corp.example.";
    if is_known {
        found(question, tcp)
    } else {
        nxdomain(question, tcp)
    }
}

#[tokio::test]
async fn short_names_resolve_through_node_search_domains() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(internal).await);
    let domains = ["eu.corp.example", "corp.example"].map(str::to_owned).to_vec();
    fixture
        .serving(&Table {
            search: domains,
            ..table(1, 3, &[upstream.address])
        })
        .await;
    for _ in 0..2 {
        let answer = fixture
            .dns_client(CLIENT)
            .udp(&question("db.", RecordType::A))
            .await;
        let records: Vec<String> = answer.answers.iter().map(ToString::to_string).collect();
        assert_eq!(
            records,
            [
                "db. 60 IN CNAME db.corp.example.",
                "db.corp.example. 60 IN A 192.0.2.80"
            ]
        );
    }
    assert_eq!(
        upstream.count(),
        (3, 0),
        "the bare name and both search domains are queried once, then cached"
    );
    assert_eq!(
        fixture.dns_client(CLIENT).addresses("other.").await.0,
        ResponseCode::NXDomain
    );
    assert_eq!(
        fixture.dns_client(CLIENT).addresses("db.other.example.").await.0,
        ResponseCode::NXDomain
    );
    assert_eq!(
        upstream.count(),
        (7, 0),
        "search domains do not apply to three labels"
    );
    let fixture = Fixture::new();
    fixture
        .serving(&Table {
            search: vec!["example".to_owned()],
            ..table(1, 3, &[upstream.address])
        })
        .await;
    assert_eq!(
        fixture.dns_client(CLIENT).addresses("db.corp.").await.1.len(),
        1,
        "search domains apply to two labels"
    );
}

/// Simulates a resolver that returns NXDOMAIN for the bare name `db`. All other names get SERVFAIL, including `db` with
/// a search domain appended.
fn failing_in_search_domain(question: &Message, tcp: bool) -> Option<Message> {
    let is_longer = question.queries[0].name.to_ascii() != "db.";
    if is_longer {
        failing(question, tcp)
    } else {
        nxdomain(question, tcp)
    }
}

#[tokio::test]
async fn nxdomain_has_short_ttl_if_lookup_in_search_domain_fails() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(failing_in_search_domain).await);
    let search = vec!["corp.example".to_owned()];
    fixture
        .serving(&Table {
            search,
            ..table(1, 3, &[upstream.address])
        })
        .await;
    let answer = fixture
        .dns_client(CLIENT)
        .udp(&question("db.", RecordType::A))
        .await;
    assert_eq!(
        (answer.metadata.response_code, answer.authorities[0].ttl),
        (ResponseCode::NXDomain, 1)
    );
}

#[tokio::test]
async fn dns_server_explains_where_answer_came_from_and_why() {
    let (fixture, upstream) = (Fixture::new(), Upstream::start(found).await);
    let mut table = table(1, 3, &[upstream.address]);
    table.clients.get_mut(&CLIENT).unwrap().task = "t1".to_owned();
    let control = fixture.serving(&table).await;
    let explain = async |task: Option<&str>, name| {
        let asked = Question::parse(task.map(str::to_owned), name, "").unwrap();
        let Explanation {
            code,
            records,
            source,
            reason,
        } = control.explain(&asked).await.unwrap();
        (format!("{code} {}", records.join(" ")), source, reason)
    };
    let is = |answer: &str, source, reason: &str| (answer.to_owned(), source, reason.to_owned());
    let own = is(
        "NOERROR web. 1 IN A 10.0.1.2",
        AnswerSource::Table,
        "service in network front",
    );
    assert_eq!(explain(Some("t1"), "web").await, own);
    assert_eq!(explain(None, "web").await, own);
    let (answer, _, reason) = explain(Some("t1"), "tasks.nosuch").await;
    assert_eq!(
        (&*answer, &*reason),
        (
            "NXDOMAIN ",
            "no such service or alias in the networks of the querying task"
        )
    );
    let outside = "NOERROR example.com. 60 IN A 192.0.2.80";
    let first = is(
        outside,
        AnswerSource::Upstream(upstream.address),
        "not a cluster name, so the query was forwarded",
    );
    assert_eq!(explain(Some("t1"), "example.com.").await, first);
    let again = is(
        outside,
        AnswerSource::Cache,
        &format!("cached response from {}", upstream.address),
    );
    assert_eq!(explain(Some("t1"), "example.com.").await, again);
    assert!(explain(Some("t2"), "web").await.0.starts_with("REFUSED"));
}
