//! Tests of lookups in the DNS table. The tests share one table, in which the networks `front` and `back` use the same
//! subnet. Clients are attached to either or both networks.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use RecordType::{A, AAAA, ANY, MX, PTR, SOA, SRV, TXT};

use super::*;
use crate::table::{NameTarget, Zone};

const FRONT: ZoneId = 0x1001;
const BACK: ZoneId = 0x1002;
const APP: ZoneId = 0x1003;

fn zone(network: &str, names: &[(&str, NameKind, &[&str])], pointers: &[(&str, &str)]) -> Zone {
    let addresses = |list: &[&str]| list.iter().map(|text| text.parse().unwrap()).collect();
    let target = |(name, kind, list): &(&str, _, &[&str])| {
        ((*name).to_owned(), NameTarget::new(*kind, addresses(list)))
    };
    Zone {
        network: network.to_owned(),
        exclusive: true,
        names: names.iter().map(target).collect(),
        pointers: pointers
            .iter()
            .map(|(at, name)| (at.parse::<IpAddr>().unwrap(), (*name).to_owned()))
            .collect(),
        ..Zone::default()
    }
}

/// Returns the table that these tests and [`crate::conformance`] use.
pub fn table() -> Table {
    use NameKind::{Alias, Hostname, Service, Task};
    let client = |zones: &[ZoneId]| Client {
        zones: zones.to_vec(),
        ..Client::default()
    };
    let mut front = zone(
        "Front",
        &[
            ("web", Service, &["10.0.1.2"]),
            ("www", Alias, &["10.0.1.2"]),
            ("tasks.web", Service, &["10.0.1.3", "10.0.1.4", "10.0.1.5"]),
            ("web.1.abc", Task, &["10.0.1.3"]),
            ("db", Hostname, &["10.0.1.66"]),
            ("web.back", Alias, &["10.0.1.66"]),
            ("login.example.com", Alias, &["10.0.1.2"]),
            ("six", Service, &["fd00::1", "10.0.1.9"]),
            ("idle", Service, &[]),
        ],
        &[
            ("10.0.1.2", "web.front"),
            ("10.0.1.3", "web.1.abc.front"),
            ("fd00::1", "six.front"),
        ],
    );
    let port = |published, target, udp| ServicePort {
        published,
        target,
        udp,
    };
    for address in ["10.0.1.2", "10.0.1.3"] {
        front.ports.insert(
            address.parse().unwrap(),
            vec![port(8080, 80, false), port(8080, 81, true)],
        );
    }
    let back = zone(
        "back",
        &[
            ("web", Service, &["10.0.1.7"]),
            ("db", Service, &["10.0.1.3"]),
            ("tasks.db", Service, &["10.0.1.4"]),
        ],
        &[("10.0.1.3", "db.back"), ("10.0.1.4", "db.2.y.back")],
    );
    // `app` is also a public top-level domain, so unknown names that end in `.app` must be forwarded upstream.
    let app = Zone {
        exclusive: false,
        ..zone("app", &[("shop", Service, &["10.0.3.2"])], &[])
    };
    Table {
        version: 7,
        clients: BTreeMap::from([
            (Ipv4Addr::new(198, 18, 0, 1), client(&[FRONT, APP])),
            (Ipv4Addr::new(198, 18, 0, 2), client(&[BACK])),
            (Ipv4Addr::new(198, 18, 0, 3), client(&[FRONT, BACK])),
            (
                Ipv4Addr::new(198, 18, 0, 4),
                Client {
                    internal: true,
                    ..client(&[BACK])
                },
            ),
            (Ipv4Addr::new(198, 18, 0, 5), client(&[0xdead])),
            (
                Ipv4Addr::new(198, 18, 0, 6),
                Client {
                    searches_first: true,
                    ..client(&[BACK])
                },
            ),
            (
                Ipv4Addr::new(198, 18, 0, 7),
                Client {
                    search: vec!["eu.corp".into(), "corp".into()],
                    ..client(&[BACK])
                },
            ),
        ]),
        zones: BTreeMap::from([(FRONT, front), (BACK, back), (APP, app)]),
        subnets: ["10.0.1.0/24", "fd00::/64"]
            .map(|text| text.parse().unwrap())
            .into(),
        services: ["web", "db", "six", "idle", "shop", "far"]
            .map(service_digest)
            .to_vec()
            .into(),
        upstreams: vec!["192.0.2.53:53".parse().unwrap()],
        search: Vec::new(),
    }
}

fn build(table: &Table) -> Index {
    let (index, unusable) = Index::build(table, None, Instant::now());
    assert_eq!(unusable, []);
    index
}

/// Looks up a name as the client at `198.18.0.<from>` and formats the result as text.
fn ask(index: &Index, from: u8, name: &str, kind: RecordType) -> String {
    let client = index.client(Ipv4Addr::new(198, 18, 0, from).into()).unwrap();
    match index.lookup(client, &NameKey::parse(name).unwrap(), kind) {
        Answer::Addresses(list) => list.iter().map(|at| at.to_string()).collect::<Vec<_>>().join(" "),
        Answer::Pointer(name) => name.to_string(),
        Answer::Listeners(all) => all
            .iter()
            .map(|at| format!("{}:{}", at.host, at.port))
            .collect::<Vec<_>>()
            .join(" "),
        Answer::Empty => "empty".to_owned(),
        Answer::Forward => "forward".to_owned(),
        Answer::Absent(NxDomainReason::FormerService(_)) => "FormerService".to_owned(),
        Answer::Absent(absence) => format!("{absence:?}"),
    }
}

#[track_caller]
fn check(rows: &[(u8, &str, RecordType, &str)]) {
    let index = build(&table());
    for (from, name, kind, expected) in rows {
        assert_eq!(
            ask(&index, *from, name, *kind),
            *expected,
            "client {from} queries {name} {kind}"
        );
    }
}

#[test]
fn names_of_services_and_tasks_are_resolved_per_network() {
    check(&[
        // Services and aliases resolve with or without the network suffix and trailing dot, in any letter case.
        (1, "web", A, "10.0.1.2"),
        (1, "WEB.", A, "10.0.1.2"),
        (1, "www", A, "10.0.1.2"),
        (1, "Web.FRONT.", A, "10.0.1.2"),
        (1, "www.front", A, "10.0.1.2"),
        (1, "login.example.com", A, "10.0.1.2"),
        (1, "login.example.com.front", A, "10.0.1.2"),
        // `tasks.SERVICE` resolves to the addresses of the service's tasks, and a task's name resolves to that task.
        (1, "tasks.web", A, "10.0.1.3 10.0.1.4 10.0.1.5"),
        (1, "tasks.web.front", A, "10.0.1.4 10.0.1.5 10.0.1.3"),
        (1, "web.1.abc", A, "10.0.1.3"),
        (1, "web.1.abc.front", A, "10.0.1.3"),
        // A query for a name that exists in the cluster is never forwarded upstream, even if the name has no record of
        // the queried type.
        (1, "web", AAAA, "empty"),
        (1, "tasks.web", AAAA, "empty"),
        (1, "web", MX, "empty"),
        (1, "web", TXT, "empty"),
        (1, "web", PTR, "empty"),
        (1, "web", ANY, "10.0.1.2"),
        (1, "idle", A, "empty"),
        (1, "six", AAAA, "fd00::1"),
        (1, "six", A, "10.0.1.9"),
        // Client 2 is attached only to the network `back`. It does not see the names in `front`, although both networks
        // use the same subnet.
        (2, "web", A, "10.0.1.7"),
        (2, "db", A, "10.0.1.3"),
        (2, "www", A, "forward"),
        // Client 4 is attached only to internal networks, so its queries are never forwarded upstream.
        (4, "web", A, "10.0.1.7"),
        (4, "web", AAAA, "empty"),
        (4, "nosuch", A, "Internal"),
        (4, "example.com", A, "Internal"),
        (4, "8.8.8.8.in-addr.arpa", PTR, "Internal"),
        (4, "3.1.0.10.in-addr.arpa", PTR, "db.back."),
    ]);
}

#[test]
fn service_names_outrank_aliases_and_hostnames() {
    check(&[
        // `db` is a task's hostname in the network `front` and a service name in the network `back`. For client 3,
        // which is attached to both networks, `db` resolves to the service. For client 1, which is not attached to
        // `back`, it resolves to the task.
        (3, "db", A, "10.0.1.3"),
        (1, "db", A, "10.0.1.66"),
        // `web.back` matches both an alias in the network `front` and the service `web` in the network `back`. The
        // service takes precedence.
        (3, "web.back", A, "10.0.1.7"),
        // If two networks have a service of the same name, the name resolves in the network that comes first in the
        // client's list of networks.
        (3, "web", A, "10.0.1.2"),
        (3, "web.front", A, "10.0.1.2"),
    ]);
}

#[test]
fn unknown_names_in_cluster_domains_are_not_forwarded_upstream() {
    check(&[
        (1, "nosuch.front", A, "Network"),
        (1, "a.b.front", A, "Network"),
        (1, "db.back", A, "Network"),
        (1, "tasks.nosuch", A, "Tasks"),
        (1, "tasks.org", A, "forward"),
        (1, "tasks.nosuch.front", A, "Network"),
        (2, "web.front", A, "Network"),
        // The network `app` is an exception, because `.app` is also a public top-level domain. Unknown names that end
        // in `.app` are forwarded upstream.
        (1, "shop.app", A, "10.0.3.2"),
        (1, "nosuch.app", A, "forward"),
        (1, "tasks.nosuch.app", A, "forward"),
        (1, "tasks.example.com", A, "forward"),
        // A query for a service gets NXDOMAIN if the client is not attached to the service's network. Queries for
        // unknown names are forwarded to the upstream resolver.
        //
        // Client 6 gets NXDOMAIN for an unknown name without a dot. Its resolver has `ndots` above 0, so it has already
        // tried the name with each search domain.
        (1, "far", A, "OtherNetwork"),
        (5, "web", A, "OtherNetwork"),
        (1, "nosuch", A, "forward"),
        (1, "front", A, "forward"),
        (1, "example.com", A, "forward"),
        (6, "nosuch", A, "SearchesFirst"),
        (6, "example.com", A, "forward"),
        // Reverse lookups within a cluster subnet are answered locally. Reverse lookups outside those subnets are
        // forwarded.
        (1, "3.1.0.10.in-addr.arpa", PTR, "web.1.abc.front."),
        (2, "3.1.0.10.in-addr.arpa", PTR, "db.back."),
        (1, "3.1.0.10.in-addr.arpa", A, "empty"),
        (1, "99.1.0.10.in-addr.arpa", PTR, "Subnet"),
        (1, "1.0.10.in-addr.arpa", SOA, "empty"),
        (1, "b._dns-sd._udp.0.1.0.10.in-addr.arpa", PTR, "Subnet"),
        (1, "0.10.in-addr.arpa", SOA, "forward"),
        (1, "8.8.8.8.in-addr.arpa", PTR, "forward"),
    ]);
}

#[test]
fn unknown_name_in_search_domain_is_forwarded_despite_network_suffix() {
    let (index, name) = (build(&table()), NameKey::parse("nosuch.eu.back").unwrap());
    let searches = Client {
        search: vec!["eu.Back.".to_owned()],
        ..Client::default()
    };
    assert_eq!(index.nxdomain_reason(&searches, name.as_bytes()), None);
    assert_eq!(
        index.nxdomain_reason(&Client::default(), name.as_bytes()),
        Some(NxDomainReason::Network)
    );
}

/// `getent hosts NAME` starts with an AAAA query. If the answer is empty, it retries with each search domain appended.
/// The server answers these retries itself, so that the client does not wait for an upstream resolver.
#[test]
fn aaaa_query_for_service_name_with_search_domain_gets_empty_answer() {
    check(&[
        (7, "web.corp", AAAA, "empty"),
        (7, "tasks.db.eu.corp", AAAA, "empty"),
        (7, "web.corp", A, "forward"),
        (7, "other.corp", AAAA, "forward"),
        (7, "corp", AAAA, "forward"),
        (2, "web.corp", AAAA, "forward"),
    ]);
}

#[test]
fn short_names_use_node_search_domains_by_default() {
    let index = build(&Table {
        search: vec!["Eu.Corp".into(), ".".into(), "corp".into()],
        ..table()
    });
    let search_plan = |from, name: &str, kind| {
        let client = index.client(Ipv4Addr::new(198, 18, 0, from).into()).unwrap();
        let upstreams = index.upstreams_for(client, &NameKey::parse(name).unwrap(), kind);
        let domains: Vec<String> = upstreams.search.iter().map(ToString::to_string).collect();
        (upstreams.query_bare_name, domains.join(" "))
    };
    assert_eq!(search_plan(1, "nosuch", A), (true, "eu.corp. corp.".to_owned()));
    assert_eq!(
        search_plan(1, "_ldap._tcp", RecordType::SRV),
        (true, "eu.corp. corp.".to_owned())
    );
    assert_eq!(search_plan(1, "no.such.example", A), (true, String::new()));
    assert_eq!(
        search_plan(6, "nosuch", AAAA),
        (false, "eu.corp. corp.".to_owned())
    );
    assert_eq!(
        search_plan(6, "nosuch.example", A),
        (true, "eu.corp. corp.".to_owned())
    );
    assert_eq!(search_plan(7, "nosuch", A), (true, String::new()));
    assert_eq!(search_plan(1, "com", SOA), (true, String::new()));
    assert_eq!(ask(&index, 6, "nosuch", A), "forward");
}

#[test]
fn srv_answer_contains_target_port_instead_of_published_port() {
    check(&[
        (1, "web", SRV, "web.front.:80 web.front.:81"),
        (1, "tasks.web", SRV, "web.1.abc.front.:80 web.1.abc.front.:81"),
        (1, "_8080._tcp.web", SRV, "web.front.:80"),
        (1, "_8080._udp.tasks.web.front", SRV, "web.1.abc.front.:81"),
        (1, "_8080._tcp.web", A, "empty"),
        (1, "_80._tcp.web", SRV, "Port"),
        (1, "_8080._sctp.web", SRV, "Port"),
        (1, "_http._tcp.web", SRV, "Port"),
        (1, "_tcp.web", SRV, "Port"),
        (1, "_1._8080._tcp.web", SRV, "Port"),
        (1, "idle", SRV, "empty"),
        (1, "_80._tcp.nosuch.front", SRV, "Network"),
        (1, "_80._tcp.far", SRV, "OtherNetwork"),
        (1, "_http._tcp.example.com", SRV, "forward"),
        (1, "_tcp", SRV, "forward"),
    ]);
}

#[test]
fn incremental_dns_table_update_matches_full_rebuild() {
    let (old, mut new) = (table(), table());
    let front = new.zones.get_mut(&FRONT).unwrap();
    let db = old.zones[&BACK].names["db"].clone();
    front.names.insert("cache".to_owned(), db.clone());
    front.names.insert("web".to_owned(), db);
    front.names.remove("tasks.web").unwrap();
    front
        .pointers
        .remove(&front.pointers.get_min().unwrap().0.clone());
    front.ports.clear();
    new.zones.remove(&APP);
    new.services.remove(&service_digest("far"));
    new.services.insert(service_digest("cache"));
    let added = old.diff(&new).added;
    let names: Vec<_> = added.zones.values().flat_map(|zone| zone.names.keys()).collect();
    assert_eq!(names, ["cache", "web"]);
    assert_eq!(added.services.len(), 1);

    for (from, to) in [(&old, &new), (&new, &old)] {
        let mut patched = from.clone();
        patched.apply(from.diff(to));
        assert_eq!(patched, *to);
        let now = Instant::now();
        let (updated, _) = Index::build(to, Some(&Index::build(from, None, now).0), now);
        let (fresh, _) = Index::build(to, None, now);
        assert_eq!(updated.size(), fresh.size());
        for (id, zone) in &fresh.zones {
            assert_eq!(format!("{:?}", updated.zones[id]), format!("{zone:?}"));
        }
    }
}

#[test]
fn dns_index_remembers_removed_service_for_ten_minutes() {
    let start = Instant::now();
    let (first, _) = Index::build(&table(), None, start);
    assert_eq!(ask(&first, 1, "far", A), "OtherNetwork");
    let without = Table {
        services: imbl::OrdSet::new(),
        ..table()
    };
    let (second, _) = Index::build(&without, Some(&first), start);
    let far = NameKey::parse("far").unwrap();
    let answer = |index: &Index| index.nxdomain_reason(&Client::default(), far.as_bytes());
    assert_eq!(
        answer(&second),
        Some(NxDomainReason::FormerService(start + REMOVED_SERVICE_RETENTION))
    );
    let later = start + Duration::from_mins(9);
    let (third, _) = Index::build(&without, Some(&second), later);
    assert_eq!(
        answer(&third),
        Some(NxDomainReason::FormerService(start + REMOVED_SERVICE_RETENTION)),
        "a later table must not extend the retention"
    );
    let (back, _) = Index::build(&table(), Some(&third), later);
    assert_eq!(answer(&back), Some(NxDomainReason::OtherNetwork));
    let (last, _) = Index::build(&without, Some(&third), start + REMOVED_SERVICE_RETENTION);
    assert_eq!(answer(&last), None);
}

#[test]
fn repeated_queries_rotate_order_of_addresses() {
    let index = build(&table());
    let first: Vec<_> = (0..6)
        .map(|_| {
            ask(&index, 1, "tasks.web", RecordType::A)
                .split(' ')
                .next()
                .unwrap()
                .to_owned()
        })
        .collect();
    assert_eq!(
        first,
        [
            "10.0.1.3", "10.0.1.4", "10.0.1.5", "10.0.1.3", "10.0.1.4", "10.0.1.5"
        ]
    );
}

#[test]
fn client_is_recognized_by_its_ipv4_mapped_ipv6_address() {
    let index = build(&table());
    let client = Ipv4Addr::new(198, 18, 0, 1);
    assert!(index.client(client.to_ipv6_mapped().into()).is_some());
    assert!(index.client("fd00::1".parse().unwrap()).is_none());
}

#[test]
fn dot_inside_dns_label_is_not_treated_as_separator() {
    let index = build(&table());
    let name = Name::from_labels([b"tasks.web".as_slice()]).unwrap();
    let client = index.client(Ipv4Addr::new(198, 18, 0, 1).into()).unwrap();
    let answer = index.lookup(client, &NameKey::of(&name).unwrap(), RecordType::A);
    assert!(matches!(answer, Answer::Forward));
}

#[test]
fn invalid_names_are_skipped_and_reported() {
    let mut table = table();
    let back = table.zones.get_mut(&BACK).unwrap();
    let target = back.names["web"].clone();
    back.names.insert("a..b".to_owned(), target);
    let (index, unusable) = Index::build(&table, None, Instant::now());
    assert_eq!(
        unusable,
        [UnusableName {
            zone: BACK,
            name: "a..b".to_owned()
        }]
    );
    assert_eq!(ask(&index, 2, "web", RecordType::A), "10.0.1.7");
}
