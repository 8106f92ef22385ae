//! The cache on made-up time.

use hickory_proto::rr::Name;
use hickory_proto::rr::rdata::{A, CNAME, SOA, TXT};

use super::*;
use crate::name_key::NameKey;

fn question(name: &str) -> Question {
    let name = NameKey::parse(name).unwrap().as_bytes().into();
    Question { name, kind: RecordType::A, dnssec: (false, false), upstreams: upstreams() }
}

fn upstreams() -> Upstreams {
    Upstreams { servers: Arc::default(), shared: true, as_it_is: true, search: Arc::default() }
}

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn address(ttl: u32) -> Record {
    Record::from_rdata(name("a.example."), ttl, RData::A(A([192, 0, 2, 1].into())))
}

fn soa(ttl: u32, minimum: u32) -> Record {
    let soa = SOA::new(name("ns.example."), name("host.example."), 1, 2, 3, 4, minimum);
    Record::from_rdata(name("example."), ttl, RData::SOA(soa))
}

fn answer(code: ResponseCode, answers: Vec<Record>, authorities: Vec<Record>) -> Arc<UpstreamAnswer> {
    Arc::new(UpstreamAnswer { code, answers, authorities, ..UpstreamAnswer::failure() })
}

/// Seconds for which the answer is found again.
fn kept(answer: &Arc<UpstreamAnswer>) -> Option<u64> {
    let start = Instant::now();
    let mut cache = Cache::new(8, 1 << 20);
    cache.put(question("a.example"), answer, start);
    let found = |second| cache.get(&question("a.example"), start + Duration::from_secs(second)).is_some();
    let end = (0..=4000).find(|second| !found(*second)).unwrap();
    (end > 0).then_some(end)
}

#[test]
fn how_long_answers_are_kept() {
    use ResponseCode::{NXDomain, NoError, Refused, ServFail};
    let alias = Record::from_rdata(name("a.example."), 4, RData::CNAME(CNAME(name("b.example."))));
    let strings =
        Record::from_rdata(name("a.example."), 30, RData::TXT(TXT::new(vec!["x".to_owned(); 1000])));
    let rows = [
        ("the smallest TTL", answer(NoError, vec![address(30), address(20)], vec![]), Some(20)),
        ("an hour at most", answer(NoError, vec![address(90_000)], vec![]), Some(3600)),
        ("TTL 0", answer(NoError, vec![address(0)], vec![]), None),
        ("no such name", answer(NXDomain, vec![], vec![soa(60, 10)]), Some(10)),
        ("no such name, SOA's own TTL", answer(NXDomain, vec![], vec![soa(5, 10)]), Some(5)),
        ("five minutes at most", answer(NXDomain, vec![], vec![soa(9000, 9000)]), Some(300)),
        ("no such name without SOA", answer(NXDomain, vec![], vec![]), None),
        ("no data", answer(NoError, vec![], vec![soa(60, 10)]), Some(10)),
        ("no data without SOA", answer(NoError, vec![], vec![]), None),
        ("alias to a name without data", answer(NoError, vec![alias], vec![soa(60, 10)]), Some(4)),
        ("failure", answer(ServFail, vec![], vec![]), Some(1)),
        ("refused", answer(Refused, vec![], vec![soa(60, 10)]), None),
        ("cut", cut(answer(NoError, vec![address(30)], vec![])), Some(1)),
        ("very many strings", answer(NoError, vec![address(30), strings], vec![]), None),
        ("very many records", answer(NoError, vec![address(30); 200], vec![]), None),
    ];
    for (what, answer, seconds) in rows {
        assert_eq!(kept(&answer), seconds, "{what}");
    }
}

fn cut(answer: Arc<UpstreamAnswer>) -> Arc<UpstreamAnswer> {
    Arc::new(UpstreamAnswer { truncated: true, ..Arc::unwrap_or_clone(answer) })
}

/// The first server may know names that the second does not.
#[test]
fn a_no_of_another_server_than_the_first_is_kept_for_a_second() {
    let said = |code, answers: Vec<Record>, is_second| {
        let mut message = Message::response(1, hickory_proto::op::OpCode::Query);
        message.metadata.response_code = code;
        message.add_query(Query::query(name("a.example."), RecordType::A));
        message.add_answers(answers);
        message.add_authority(soa(60, 60));
        let answer = UpstreamAnswer::new(message, ([192, 0, 2, 53], 53).into(), is_second);
        (kept(&Arc::new(answer.clone())), answer.authorities[0].ttl)
    };
    assert_eq!(said(ResponseCode::NXDomain, vec![], false), (Some(60), 60));
    assert_eq!(said(ResponseCode::NXDomain, vec![], true), (Some(1), 1));
    assert_eq!(said(ResponseCode::NoError, vec![], true), (Some(1), 1));
    assert_eq!(said(ResponseCode::NoError, vec![address(30)], true), (Some(10), 60));
}

#[test]
fn ttls_count_down() {
    let start = Instant::now();
    let mut cache = Cache::new(8, 1 << 20);
    cache.put(question("a.example"), &answer(ResponseCode::NoError, vec![address(30)], vec![]), start);
    let found = cache.get(&question("a.example"), start + Duration::from_secs(12)).unwrap();
    assert_eq!(found.answers[0].ttl, 18);
}

#[test]
fn questions_differ_by_type_and_flags_but_not_by_case() {
    let now = Instant::now();
    let mut cache = Cache::new(8, 1 << 20);
    cache.put(question("A.Example."), &answer(ResponseCode::NoError, vec![address(30)], vec![]), now);
    assert!(cache.get(&question("a.example"), now).is_some());
    for other in [
        Question { kind: RecordType::AAAA, ..question("a.example") },
        Question { dnssec: (true, false), ..question("a.example") },
        Question { dnssec: (false, true), ..question("a.example") },
        Question { upstreams: Upstreams { as_it_is: false, ..upstreams() }, ..question("a.example") },
    ] {
        assert!(cache.get(&other, now).is_none(), "{other:?}");
    }
}

#[test]
fn a_full_cache_drops_the_oldest() {
    let now = Instant::now();
    let mut cache = Cache::new(2, 1 << 20);
    let put = |cache: &mut Cache, name, ttl| {
        cache.put(question(name), &answer(ResponseCode::NoError, vec![address(ttl)], vec![]), now);
    };
    put(&mut cache, "long", 100);
    put(&mut cache, "short", 10);
    put(&mut cache, "short", 20);
    put(&mut cache, "middle", 50);
    let held = ["long", "short", "middle"].map(|name| cache.get(&question(name), now).is_some());
    assert_eq!(held, [false, true, true]);
    assert_eq!((cache.entries.len(), cache.order.len()), (2, 2));
    cache.clear();
    assert!(cache.get(&question("middle"), now).is_none());
}

#[test]
fn long_answers_take_no_more_memory_than_they_may() {
    let now = Instant::now();
    let text = TXT::new(vec!["x".repeat(255); 16]);
    let long = answer(
        ResponseCode::NoError,
        vec![address(60), Record::from_rdata(name("a.example."), 60, RData::TXT(text))],
        vec![],
    );
    let mut cache = Cache::new(4096, 24_000);
    for number in 0..100 {
        cache.put(question(&format!("n{number}")), &long, now);
        assert!(cache.bytes <= 24_000);
    }
    assert_eq!((cache.entries.len(), cache.order.len(), cache.bytes), (4, 4, 4 * long.size()));
    assert!(cache.get(&question("n99"), now).is_some());
    let huge = answer(ResponseCode::NoError, vec![address(60); 100], vec![]);
    let mut small = Cache::new(4096, 10_000);
    small.put(question("huge"), &huge, now);
    assert_eq!((small.entries.len(), small.bytes), (0, 0));
}
