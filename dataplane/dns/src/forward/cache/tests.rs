//! Tests of the response cache with simulated time.

use std::sync::Arc;

use hickory_proto::rr::rdata::{A, CNAME, SOA, TXT};

use super::*;
use crate::message::empty_answer;

fn question(text: &str) -> UpstreamQuery {
    UpstreamQuery {
        query: Query::query(name(text), RecordType::A),
        dnssec_ok: false,
        checking_disabled: false,
    }
}

fn upstreams() -> Upstreams {
    Upstreams {
        servers: Arc::default(),
        shared: true,
        query_bare_name: true,
        search: Arc::default(),
    }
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

fn answer(code: ResponseCode, answers: Vec<Record>, authorities: Vec<Record>) -> Message {
    let mut answer = empty_answer(code);
    (answer.answers, answer.authorities) = (answers, authorities);
    answer
}

/// Returns the time at which a test starts its simulated clock. The cache also expires entries by the real clock, so
/// the time is one hour in the future. No entry therefore expires by accident during a test.
fn start() -> Instant {
    Instant::now() + Duration::from_hours(1)
}

/// Returns for how many seconds the cache serves `answer`, or `None` if it is not cached at all.
fn cached_seconds(answer: &Message) -> Option<u64> {
    let (cache, query, start) = (Cache::default(), question("a.example."), start());
    cache.insert("web", &query, &upstreams(), answer, start);
    let get = |second: u64| {
        cache.get(
            &query,
            &upstreams(),
            start + Duration::from_millis(second * 1000 + 1),
        )
    };
    assert_eq!(get(0)?, *answer);
    (1..=4000).find(|second| get(*second).is_none())
}

#[test]
fn cache_lifetime_depends_on_ttl_response_code_and_size() {
    use ResponseCode::{NXDomain, NoError, Refused, ServFail};
    let alias = Record::from_rdata(name("a.example."), 4, RData::CNAME(CNAME(name("b.example."))));
    let strings = Record::from_rdata(
        name("a.example."),
        30,
        RData::TXT(TXT::try_new(std::iter::repeat_n(*b"x", 1000)).unwrap()),
    );
    let rows = [
        (
            "smallest TTL applies",
            answer(NoError, vec![address(30), address(20)], vec![]),
            Some(20),
        ),
        (
            "capped at one hour",
            answer(NoError, vec![address(90_000)], vec![]),
            Some(3600),
        ),
        ("TTL 0", answer(NoError, vec![address(0)], vec![]), None),
        (
            "NXDOMAIN uses SOA MINIMUM",
            answer(NXDomain, vec![], vec![soa(60, 10)]),
            Some(10),
        ),
        (
            "NXDOMAIN uses smaller SOA TTL",
            answer(NXDomain, vec![], vec![soa(5, 10)]),
            Some(5),
        ),
        (
            "NXDOMAIN capped at five minutes",
            answer(NXDomain, vec![], vec![soa(9000, 9000)]),
            Some(300),
        ),
        ("NXDOMAIN without SOA", answer(NXDomain, vec![], vec![]), None),
        ("no data", answer(NoError, vec![], vec![soa(60, 10)]), Some(10)),
        ("no data without SOA", answer(NoError, vec![], vec![]), None),
        (
            "CNAME to a name without data",
            answer(NoError, vec![alias], vec![soa(60, 10)]),
            Some(4),
        ),
        ("failure", answer(ServFail, vec![], vec![]), Some(1)),
        ("refused", answer(Refused, vec![], vec![soa(60, 10)]), None),
        (
            "truncated",
            truncated(answer(NoError, vec![address(30)], vec![])),
            Some(1),
        ),
        (
            "too many TXT strings",
            answer(NoError, vec![address(30), strings], vec![]),
            None,
        ),
        (
            "too many records",
            answer(NoError, vec![address(30); 200], vec![]),
            None,
        ),
    ];
    for (what, answer, seconds) in rows {
        assert_eq!(cached_seconds(&answer), seconds, "{what}");
    }
}

fn truncated(mut answer: Message) -> Message {
    answer.metadata.truncation = true;
    answer
}

#[test]
fn cached_ttls_decrease_with_age() {
    let (cache, query, start) = (Cache::default(), question("a.example."), start());
    cache.insert(
        "web",
        &query,
        &upstreams(),
        &answer(ResponseCode::NoError, vec![address(30)], vec![]),
        start,
    );
    let found = cache
        .get(&query, &upstreams(), start + Duration::from_secs(12))
        .unwrap();
    assert_eq!(found.answers[0].ttl, 18);
}

#[test]
fn cache_key_includes_query_type_and_flags_but_not_letter_case() {
    let (cache, query, now) = (Cache::default(), question("a.example."), start());
    let found = answer(ResponseCode::NoError, vec![address(30)], vec![]);
    cache.insert("web", &question("A.Example."), &upstreams(), &found, now);
    assert!(cache.get(&query, &upstreams(), now).is_some());
    for other in [
        UpstreamQuery {
            query: Query::query(name("a.example."), RecordType::AAAA),
            ..query
        },
        UpstreamQuery {
            dnssec_ok: true,
            ..query.clone()
        },
        UpstreamQuery {
            checking_disabled: true,
            ..query.clone()
        },
    ] {
        assert!(cache.get(&other, &upstreams(), now).is_none(), "{other:?}");
    }
    for other in [
        Upstreams {
            query_bare_name: false,
            ..upstreams()
        },
        Upstreams {
            search: [name("corp.")].into(),
            ..upstreams()
        },
    ] {
        assert!(cache.get(&query, &other, now).is_none(), "{other:?}");
    }
}

#[test]
fn large_answers_are_evicted_when_cache_exceeds_memory_limit() {
    let (cache, now) = (Cache::default(), start());
    let small = answer(ResponseCode::NoError, vec![address(60)], vec![]);
    cache.insert("web", &question("small."), &upstreams(), &small, now);
    let text = Record::from_rdata(
        name("a.example."),
        60,
        RData::TXT(TXT::try_new(std::iter::repeat_n([b'x'; 255], 120)).unwrap()),
    );
    let large = answer(ResponseCode::NoError, vec![address(60), text], vec![]);
    let queries: Vec<_> = (0..1000).map(|number| question(&format!("n{number}."))).collect();
    for query in &queries {
        cache.insert("web", query, &upstreams(), &large, now);
    }
    // The answers take 30 MB in total, so the cache must have evicted most of them. The assertion allows a wide range,
    // because the cache evicts in batches and may briefly exceed its size limit.
    let cached = queries
        .iter()
        .filter(|query| cache.get(query, &upstreams(), now).is_some())
        .count();
    assert!((1..100).contains(&cached), "{cached} large answers are cached");
    assert!(cache.get(&question("small."), &upstreams(), now).is_some());
}

#[test]
fn full_cache_makes_room_for_frequently_queried_name() {
    let (cache, now) = (Cache::default(), start());
    let long_lived = answer(ResponseCode::NoError, vec![address(3600)], vec![]);
    // Returns whether a name was cached. After a miss, inserts an answer for the name, as the DNS forwarder does.
    let look_up = |text: &str| {
        let hit = cache.get(&question(text), &upstreams(), now).is_some();
        if !hit {
            cache.insert("web", &question(text), &upstreams(), &long_lived, now);
        }
        hit
    };
    for number in 0..3000 {
        look_up(&format!("n{number}."));
    }
    let mut hit = false;
    for round in 0..10 {
        hit = look_up("popular.");
        // Look up 100 other names, so that the cache evicts entries before `popular.` is looked up again.
        for number in 0..100 {
            look_up(&format!("r{round}-{number}."));
        }
    }
    assert!(hit, "entries with long TTLs must not keep a popular name out");
}

#[test]
fn busy_service_does_not_evict_answers_of_other_services() {
    let (cache, now) = (Cache::default(), start());
    let found = answer(ResponseCode::NoError, vec![address(3600)], vec![]);
    cache.insert("web", &question("quiet."), &upstreams(), &found, now);
    for query in (0..5000).map(|number| question(&format!("n{number}."))) {
        // The cache prefers names that are queried repeatedly.
        for _ in 0..3 {
            cache.get(&query, &upstreams(), now);
        }
        cache.insert("crawler", &query, &upstreams(), &found, now);
    }
    assert!(cache.get(&question("quiet."), &upstreams(), now).is_some());
}
