//! Names that are not ours.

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

/// Cuts every answer over UDP.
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

/// Cuts every answer, and closes connections without a word.
fn cut(question: &Message, tcp: bool) -> Option<Message> {
    let mut reply = found(question, tcp).filter(|_| !tcp)?;
    reply.metadata.truncation = true;
    Some(reply)
}

/// A server from before EDNS.
fn no_edns(question: &Message, tcp: bool) -> Option<Message> {
    if question.edns.is_none() { found(question, tcp) } else { Some(reply(question, ResponseCode::FormErr)) }
}

/// Rejects EDNS with a FORMERR response that does not repeat the question.
fn no_edns_header_only(question: &Message, tcp: bool) -> Option<Message> {
    let mut reply = no_edns(question, tcp)?;
    reply.queries.retain(|_| question.edns.is_none());
    Some(reply)
}

/// Ignores the UDP size limit in the query.
fn oversized(question: &Message, _: bool) -> Option<Message> {
    long(question, true)
}

/// Answers to an identifier that was not asked with.
fn forged(question: &Message, tcp: bool) -> Option<Message> {
    let mut wrong = found(question, tcp)?;
    wrong.metadata.id = wrong.metadata.id.wrapping_add(1);
    Some(wrong)
}

#[tokio::test]
async fn answers_are_remembered() {
    let (place, upstream) = (Place::new(), Upstream::start(found).await);
    let control = place.serving(&table(1, 3, &[upstream.address])).await;
    let asks = place.asks(CLIENT);
    for name in ["example.com.", "EXAMPLE.com.", "single.", "single."] {
        let (code, found) = asks.addresses(name).await;
        assert_eq!((code, found), (ResponseCode::NoError, vec!["192.0.2.80".parse().unwrap()]), "{name}");
    }
    assert_eq!(upstream.count(), (2, 0), "each name once");
    let answer = asks.udp(&question("example.com.", RecordType::A)).await;
    assert!(!answer.metadata.authoritative && answer.metadata.recursion_available);
    // Over TCP it is the same cache, and another type is another question.
    assert_eq!(asks.tcp(&question("example.com.", RecordType::A)).await.answers.len(), 1);
    asks.udp(&question("example.com.", RecordType::TXT)).await;
    assert_eq!(upstream.count(), (3, 0));
    let stats = control.stats().await.unwrap();
    assert_eq!((stats.forwarded, stats.cached), (3, 4));
    // With other upstreams nothing of the former is remembered.
    let other = Upstream::start(found).await;
    control.publish(&table(2, 3, &[other.address])).await.unwrap();
    asks.addresses("example.com.").await;
    assert_eq!(other.count(), (1, 0));
}

#[tokio::test]
async fn names_that_do_not_exist_are_remembered_too() {
    let (place, upstream) = (Place::new(), Upstream::start(nothing).await);
    place.serving(&table(1, 3, &[upstream.address])).await;
    for _ in 0..3 {
        let answer = place.asks(CLIENT).udp(&question("nosuch.example.", RecordType::A)).await;
        assert_eq!(answer.metadata.response_code, ResponseCode::NXDomain);
        assert_eq!(answer.authorities.len(), 1, "the SOA record lets the client remember as well");
    }
    assert_eq!(upstream.count(), (1, 0));
}

/// With an internal server before a public one, names that the first alone knows are answered, and so are those that it
/// says do not exist.
#[tokio::test]
async fn the_next_upstream_is_not_asked_when_one_has_answered() {
    let (yes, no) = (Upstream::start(found).await, Upstream::start(nothing).await);
    for (servers, code) in [
        ([yes.address, no.address], ResponseCode::NoError),
        ([no.address, yes.address], ResponseCode::NXDomain),
    ] {
        let place = Place::new();
        place.serving(&table(1, 3, &servers)).await;
        for name in ["a.internal.", "b.internal.", "c.internal."] {
            assert_eq!(place.asks(CLIENT).addresses(name).await.0, code, "{name}");
        }
    }
    assert_eq!((yes.count(), no.count()), ((3, 0), (3, 0)));
}

#[tokio::test]
async fn an_upstream_that_is_silent_or_fails_is_followed_by_the_next() {
    let check = async |behaviour: Behaviour| {
        let (bad, good) = (Upstream::start(behaviour).await, Upstream::start(found).await);
        let place = Place::new();
        place.serving(&table(1, 3, &[bad.address, good.address])).await;
        let answer = place.asks(CLIENT).udp(&question("example.com.", RecordType::A)).await;
        assert_eq!(answer.answers.len(), 1);
        assert_eq!(answer.answers[0].ttl, 10, "a fallback server's answer is cached only briefly");
        assert!(bad.count().0 >= 1);
        assert_eq!(good.count(), (1, 0));
        assert_eq!(place.asks(CLIENT).addresses("example.org.").await.1.len(), 1);
    };
    tokio::join!(check(silent), check(failing), check(forged));
}

/// Answers at once, but for one domain, whose servers are away.
fn with_lame_domain(question: &Message, tcp: bool) -> Option<Message> {
    found(question, tcp).filter(|_| question.queries[0].name.to_ascii() != "lame.example.")
}

#[tokio::test]
async fn a_slow_name_makes_no_upstream_silent() {
    let (first, public) = (Upstream::start(with_lame_domain).await, Upstream::start(nothing).await);
    let place = Place::new();
    place.serving(&table(1, 3, &[first.address, public.address])).await;
    assert_eq!(place.asks(CLIENT).addresses("lame.example.").await.0, ResponseCode::NXDomain);
    assert_eq!(place.asks(CLIENT).addresses("a.internal.").await.0, ResponseCode::NoError);
}

#[tokio::test]
async fn what_a_former_upstream_says_late_is_not_remembered() {
    let (bad, former) = (Upstream::start(silent).await, Upstream::start(found).await);
    let (place, present) = (Place::new(), Upstream::start(nothing).await);
    let control = place.serving(&table(1, 3, &[bad.address, former.address])).await;
    let asks = place.asks(CLIENT);
    let change = async {
        while bad.count() == (0, 0) {
            tokio::task::yield_now().await;
        }
        control.publish(&table(2, 3, &[present.address])).await.unwrap();
    };
    let ((code, _), ()) = tokio::join!(asks.addresses("example.com."), change);
    assert_eq!(code, ResponseCode::NoError);
    assert_eq!(asks.addresses("example.com.").await.0, ResponseCode::NXDomain);
}

#[tokio::test]
async fn a_no_in_the_place_of_a_silent_upstream_holds_for_a_second() {
    let (bad, second) = (Upstream::start(silent).await, Upstream::start(nothing).await);
    let place = Place::new();
    place.serving(&table(1, 3, &[bad.address, second.address])).await;
    let answer = place.asks(CLIENT).udp(&question("a.internal.", RecordType::A)).await;
    assert_eq!((answer.metadata.response_code, answer.authorities[0].ttl), (ResponseCode::NXDomain, 1));
}

#[tokio::test]
async fn the_third_upstream_is_asked_when_the_first_two_know_nothing() {
    let (bad, worse) = (Upstream::start(failing).await, Upstream::start(failing).await);
    let good = Upstream::start(found).await;
    let place = Place::new();
    place.serving(&table(1, 3, &[bad.address, worse.address, good.address])).await;
    assert_eq!(place.asks(CLIENT).addresses("example.com.").await.1.len(), 1);
}

#[tokio::test]
async fn all_upstreams_failing_gives_servfail() {
    let (one, two) = (Upstream::start(failing).await, Upstream::start(failing).await);
    let place = Place::new();
    let control = place.serving(&table(1, 3, &[one.address, two.address])).await;
    let asks = place.asks(CLIENT);
    assert_eq!(asks.addresses("example.com.").await.0, ResponseCode::ServFail);
    assert_eq!((one.count(), two.count()), ((2, 0), (2, 0)), "two rounds");
    control.publish(&table(2, 3, &[])).await.unwrap();
    assert_eq!(asks.addresses("example.com.").await.0, ResponseCode::ServFail, "no upstream at all");
}

#[tokio::test]
async fn cut_answers_are_fetched_over_tcp() {
    let (place, upstream) = (Place::new(), Upstream::start(long).await);
    place.serving(&table(1, 3, &[upstream.address])).await;
    let asks = place.asks(CLIENT);
    let cut = asks.udp(&question("big.example.", RecordType::A)).await;
    assert!(cut.metadata.truncation && !cut.answers.is_empty());
    let whole = asks.tcp(&question("big.example.", RecordType::A)).await;
    assert_eq!((whole.metadata.truncation, whole.answers.len()), (false, 100));
    assert_eq!(upstream.count(), (1, 1));
}

#[tokio::test]
async fn a_cut_answer_is_sent_on_when_its_server_takes_no_connections() {
    let (place, upstream) = (Place::new(), Upstream::start(cut).await);
    place.serving(&table(1, 3, &[upstream.address])).await;
    let answer = place.asks(CLIENT).udp(&question("big.example.", RecordType::A)).await;
    assert_eq!((answer.metadata.response_code, answer.answers.len()), (ResponseCode::NoError, 1));
    assert!(answer.metadata.truncation, "the client may try by itself");
    assert_eq!(upstream.count(), (1, 1));
}

#[tokio::test]
async fn upstreams_without_edns_are_asked_without_it() {
    for behaviour in [no_edns as Behaviour, no_edns_header_only] {
        let (place, upstream) = (Place::new(), Upstream::start(behaviour).await);
        place.serving(&table(1, 3, &[upstream.address])).await;
        assert_eq!(place.asks(CLIENT).addresses("example.com.").await.1.len(), 1);
        assert_eq!(upstream.count(), (2, 0));
    }
}

#[tokio::test]
async fn oversized_udp_response_is_fetched_over_tcp() {
    let (place, upstream) = (Place::new(), Upstream::start(oversized).await);
    place.serving(&table(1, 3, &[upstream.address])).await;
    let answer = place.asks(CLIENT).tcp(&question("big.example.", RecordType::A)).await;
    assert_eq!(answer.answers.len(), 100);
}

/// Validates only for clients that set the DO bit and leave the CD bit clear.
fn validating(question: &Message, tcp: bool) -> Option<Message> {
    let mut reply = found(question, tcp)?;
    reply.metadata.authoritative = true;
    reply.metadata.authentic_data =
        question.edns.as_ref()?.flags().dnssec_ok && !question.metadata.checking_disabled;
    Some(reply)
}

#[tokio::test]
async fn dnssec_bits_are_forwarded_and_cached_separately() {
    let (place, upstream) = (Place::new(), Upstream::start(validating).await);
    let control = place.serving(&table(1, 3, &[upstream.address])).await;
    for (dnssec_ok, checking_disabled) in [(false, false), (true, false), (true, true)].repeat(2) {
        let mut query = question("example.com.", RecordType::A);
        query.edns.get_or_insert_default().set_dnssec_ok(dnssec_ok);
        query.metadata.checking_disabled = checking_disabled;
        let flags = place.asks(CLIENT).udp(&query).await.metadata;
        assert_eq!((flags.authentic_data, flags.authoritative), (dnssec_ok && !checking_disabled, false));
    }
    assert_eq!(control.stats().await.unwrap().cached, 3);
}

#[tokio::test]
async fn own_names_are_answered_while_a_client_waits_for_upstreams_in_hundreds() {
    let (place, upstream) = (Place::new(), Upstream::start(silent).await);
    let control = place.serving(&table(1, 3, &[upstream.address])).await;
    let socket = tokio::net::UdpSocket::bind((CLIENT, 0)).await.unwrap();
    for number in 0..400 {
        let packet = question(&format!("n{number}.example."), RecordType::A).to_vec().unwrap();
        socket.send_to(&packet, place.launch.listen).await.unwrap();
    }
    assert_eq!(place.asks(CLIENT).addresses("web.").await.1.len(), 1);
    assert_eq!(control.stats().await.unwrap().failed, 0, "the forwarded queries are still pending");
    // What is beyond the limit of one client is told so at once.
    let mut buffer = [0; 512];
    for _ in 0..144 {
        let length = tokio::time::timeout(PATIENCE, socket.recv(&mut buffer)).await.unwrap().unwrap();
        let answer = Message::from_vec(&buffer[..length]).unwrap();
        assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
    }
    assert_eq!(control.stats().await.unwrap().limited, 144);
}

#[tokio::test]
async fn a_client_with_upstreams_of_its_own_asks_those_and_keeps_their_answers_to_itself() {
    let (place, everybodys, own) =
        (Place::new(), Upstream::start(found).await, Upstream::start(nothing).await);
    let mut table = table(1, 3, &[everybodys.address]);
    let client = Client { zones: vec![1], upstreams: vec![own.address], ..Client::default() };
    table.clients.insert(INTERNAL, client);
    place.serving(&table).await;
    for _ in 0..2 {
        assert_eq!(place.asks(INTERNAL).addresses("example.com.").await.0, ResponseCode::NXDomain);
        assert_eq!(place.asks(CLIENT).addresses("example.com.").await.0, ResponseCode::NoError);
    }
    assert_eq!((everybodys.count(), own.count()), ((1, 0), (2, 0)));
    assert_eq!(place.asks(INTERNAL).addresses("web.").await.1.len(), 1, "own names as ever");
}

/// Knows `db.corp.example` alone.
fn internal(question: &Message, tcp: bool) -> Option<Message> {
    let is_known = question.queries[0].name.to_ascii() == "db.corp.example.";
    if is_known { found(question, tcp) } else { nothing(question, tcp) }
}

#[tokio::test]
async fn short_names_are_found_in_the_nodes_search_domains() {
    let (place, upstream) = (Place::new(), Upstream::start(internal).await);
    let domains = ["eu.corp.example", "corp.example"].map(str::to_owned).to_vec();
    place.serving(&Table { search: domains, ..table(1, 3, &[upstream.address]) }).await;
    for _ in 0..2 {
        let answer = place.asks(CLIENT).udp(&question("db.", RecordType::A)).await;
        let records: Vec<String> = answer.answers.iter().map(ToString::to_string).collect();
        assert_eq!(records, ["db. 60 IN CNAME db.corp.example.", "db.corp.example. 60 IN A 192.0.2.80"]);
    }
    assert_eq!(upstream.count(), (3, 0), "as it is, in the first, in the second; then it is remembered");
    assert_eq!(place.asks(CLIENT).addresses("other.").await.0, ResponseCode::NXDomain);
    assert_eq!(place.asks(CLIENT).addresses("db.other.example.").await.0, ResponseCode::NXDomain);
    assert_eq!(upstream.count(), (7, 0), "a longer name is asked for as it is");
    let place = Place::new();
    place.serving(&Table { search: vec!["example".to_owned()], ..table(1, 3, &[upstream.address]) }).await;
    assert_eq!(place.asks(CLIENT).addresses("db.corp.").await.1.len(), 1, "two labels are short, too");
}

/// Knows no `db`, and has trouble with names in a domain.
fn troubled(question: &Message, tcp: bool) -> Option<Message> {
    let is_longer = question.queries[0].name.to_ascii() != "db.";
    if is_longer { failing(question, tcp) } else { nothing(question, tcp) }
}

#[tokio::test]
async fn a_name_that_a_search_domain_may_have_is_not_said_for_long_not_to_exist() {
    let (place, upstream) = (Place::new(), Upstream::start(troubled).await);
    let search = vec!["corp.example".to_owned()];
    place.serving(&Table { search, ..table(1, 3, &[upstream.address]) }).await;
    let answer = place.asks(CLIENT).udp(&question("db.", RecordType::A)).await;
    assert_eq!((answer.metadata.response_code, answer.authorities[0].ttl), (ResponseCode::NXDomain, 1));
}

#[tokio::test]
async fn an_answer_is_explained() {
    let (place, upstream) = (Place::new(), Upstream::start(found).await);
    let mut table = table(1, 3, &[upstream.address]);
    table.clients.get_mut(&CLIENT).unwrap().task = "t1".to_owned();
    let control = place.serving(&table).await;
    let explain = async |task: Option<&str>, name| {
        let asked = Question::parse(task.map(str::to_owned), name, "").unwrap();
        let Explanation { code, records, source, reason } = control.explain(&asked).await.unwrap();
        (format!("{code} {}", records.join(" ")), source, reason)
    };
    let is = |answer: &str, source, reason: &str| (answer.to_owned(), source, reason.to_owned());
    let own = is("NOERROR web. 1 IN A 10.0.1.2", AnswerSource::Table, "service in network front");
    assert_eq!(explain(Some("t1"), "web").await, own);
    assert_eq!(explain(None, "web").await, own);
    let (answer, _, reason) = explain(Some("t1"), "tasks.nosuch").await;
    assert_eq!((&*answer, &*reason), ("NXDOMAIN ", "there is no such service or alias in its networks"));
    let outside = "NOERROR example.com. 60 IN A 192.0.2.80";
    let first = is(outside, AnswerSource::Upstream(upstream.address), "it is no name of the cluster");
    assert_eq!(explain(Some("t1"), "example.com.").await, first);
    let again = is(outside, AnswerSource::Cache, &format!("{} has said so", upstream.address));
    assert_eq!(explain(Some("t1"), "example.com.").await, again);
    assert!(explain(Some("t2"), "web").await.0.starts_with("REFUSED"));
}
