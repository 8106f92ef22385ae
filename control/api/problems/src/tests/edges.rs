use mesh_traffic::{Counts, Edge, History, Party, Sample};

use super::*;
use crate::edges::{Minutes, Outcomes, outcomes};

/// Returns the list for the services `web`, `app` and `db`, of which the last has no task if `is_db_down`. Each edge has
/// a caller, a target, and its outcomes in the last minute and recently. An edge without outcomes is not HTTP.
fn with_edges(is_db_down: bool, edges: &[(&str, &str, Outcomes, Outcomes)]) -> Vec<String> {
    let mut cluster = VirtualCluster::new(2, 1);
    for spec in [
        service_spec("web", 2),
        service_spec("app", 2),
        on_node("db", 1, if is_db_down { "n9" } else { "n2" }),
    ] {
        start(&mut cluster, spec);
    }
    let mut facts = facts(&cluster);
    for (index, (caller, target, minute, recent)) in edges.iter().copied().enumerate() {
        let [caller, target] = [caller, target].map(|it| Party::Service(it.to_owned()));
        let edge = Edge {
            caller,
            target,
            port: 80,
            udp: false,
        };
        report(&mut facts, 1 + index as u128 % 2)
            .edges
            .push(EdgeOutcomes {
                edge,
                is_http: minute != Outcomes::default(),
                minute,
                half: recent,
                recent,
                hour: Minutes::default(),
            });
    }
    outline(&list(&facts))
}

fn errors(server_errors: u64, succeeded: u64) -> Outcomes {
    Outcomes {
        succeeded,
        server_errors,
        ..Outcomes::default()
    }
}

#[test]
fn deepest_failure_is_the_cause() {
    let all = errors(9, 0);
    let chain = [("web", "app", all, all), ("app", "db", all, all)];
    assert_eq!(
        with_edges(false, &chain),
        ["critical service db requests-failing > service app"]
    );
    assert_eq!(
        with_edges(true, &chain),
        ["critical service db service-unhealthy > service app > service db"]
    );
    let denied = Outcomes {
        denied: 9,
        ..Outcomes::default()
    };
    assert_eq!(
        with_edges(false, &[chain[0], ("app", "db", denied, denied)]),
        ["critical edge app -> db:80 connections-denied > service app"]
    );
}

#[test]
fn cause_is_followed_only_through_unmeasured_edges() {
    let all = errors(9, 0);
    for (middle, count) in [(Outcomes::default(), 1), (errors(0, 9), 2)] {
        let edges = [
            ("web", "web", all, all),
            ("web", "app", middle, middle),
            ("app", "db", all, all),
        ];
        assert_eq!(with_edges(false, &edges).len(), count);
    }
}

#[test]
fn services_that_call_each_other_are_one_problem() {
    let all = errors(9, 0);
    assert_eq!(
        with_edges(false, &[("web", "app", all, all), ("app", "web", all, all)]).len(),
        1
    );
}

#[test]
fn edge_fails_only_while_failures_are_frequent() {
    for (minute, recent, is_failing) in [
        (errors(50, 500), errors(0, 100), false),
        (errors(5, 500), errors(1, 100), false),
        (errors(2, 0), errors(2, 0), false),
        (errors(5, 1), errors(0, 0), false),
        (errors(3, 0), errors(0, 0), false),
        (errors(10, 500), errors(10, 90), true),
    ] {
        assert_eq!(
            with_edges(false, &[("web", "app", minute, recent)]).len(),
            usize::from(is_failing),
            "{minute:?}"
        );
    }
}

#[test]
fn counts_of_all_nodes_are_added() {
    let (bad, good) = (errors(5, 0), errors(0, 500));
    assert_eq!(
        with_edges(false, &[("web", "app", bad, bad), ("web", "app", good, good)]),
        [""; 0]
    );
}

/// Returns the list when n2 reports `edges` from the service `web`, which runs only on `host`.
fn reported_by_n2(host: &str, edges: impl Iterator<Item = (u16, [Outcomes; 3])>) -> Vec<Problem> {
    let mut cluster = VirtualCluster::new(2, 1);
    start(&mut cluster, on_node("web", 1, host));
    let mut facts = facts(&cluster);
    report(&mut facts, 2)
        .edges
        .extend(edges.map(|(port, [minute, half, recent])| {
            let (caller, target) = (
                Party::Service("web".to_owned()),
                Party::External("a.test".to_owned()),
            );
            let edge = Edge {
                caller,
                target,
                port,
                udp: false,
            };
            EdgeOutcomes {
                edge,
                is_http: true,
                minute,
                half,
                recent,
                hour: Minutes::default(),
            }
        }));
    list(&facts)
}

#[test]
fn sparse_failures_count_only_if_they_are_spread() {
    for (half, count) in [(errors(1, 2), 1), (errors(3, 0), 0), (errors(0, 3), 0)] {
        assert_eq!(
            reported_by_n2("n2", [(80, [errors(3, 3), half, errors(0, 1)])].into_iter()).len(),
            count
        );
    }
}

#[test]
fn edges_are_bounded_and_need_a_local_task() {
    let scan = || (1..5000).map(|port| (port, [errors(9, 0); 3]));
    assert_eq!(
        ["n2", "n1"].map(|host| reported_by_n2(host, scan()).len()),
        [5, 0]
    );
}

#[test]
fn advice_does_not_hide_an_outage() {
    let mut cluster = VirtualCluster::new(2, 1);
    start(&mut cluster, service_spec("web", 1));
    cluster.run_for(seconds(300));
    let mut facts = facts(&cluster);
    report(&mut facts, 2).edges.extend((1..=9).map(|port| {
        let (caller, target) = (Party::route("a.test"), Party::Service("web".to_owned()));
        let edge = Edge {
            caller,
            target,
            port,
            udp: false,
        };
        let minute = errors(if port == 9 { 50 } else { 0 }, 0);
        let hour = Minutes {
            succeeded: 0,
            failed: 0b10,
        };
        EdgeOutcomes {
            edge,
            is_http: true,
            minute,
            half: minute,
            recent: minute,
            hour,
        }
    }));
    assert_eq!(list(&facts)[0].severity, mesh_api::status::Severity::Critical);
}

/// Returns the list after the route of `web` has had one request every five minutes, through n1 and n2 in turn. `x` is
/// a 5xx response, `o` a success, and `a` an abandoned request. `change` updates the service afterwards.
fn after_rare_requests(requests: &str, change: fn(&mut ServiceSpec)) -> Vec<String> {
    let mut cluster = VirtualCluster::new(2, 1);
    let id = start(&mut cluster, service_spec("web", 1));
    let edge = Edge {
        caller: Party::route("a.test"),
        target: Party::Service("web".to_owned()),
        port: 80,
        udp: false,
    };
    let unix = |cluster: &VirtualCluster| Duration::from_nanos(cluster.now.0).as_secs();
    let mut histories = [History::new(0), History::new(0)];
    for (index, request) in requests.chars().enumerate() {
        cluster.run_for(seconds(300));
        let [error, success, abandoned] = ['x', 'o', 'a'].map(|it| u64::from(it == request));
        let counts = Counts {
            responses: [0, success, 0, 0, error],
            abandoned,
            proxied: 1,
            ..Counts::default()
        };
        histories[index % 2].record(
            unix(&cluster),
            Sample {
                edge: edge.clone(),
                version: 1,
                client: 0,
                counts,
            },
        );
    }
    let mut spec = service_spec("web", 1);
    change(&mut spec);
    if spec != service_spec("web", 1) {
        cluster.update_service(id, change).unwrap();
    }
    cluster.run_for(seconds(120));
    let mut facts = facts(&cluster);
    for (number, history) in [1, 2].into_iter().zip(&histories) {
        report(&mut facts, number).edges = outcomes(history, unix(&cluster));
    }
    outline(&list(&facts))
}

#[test]
fn rare_requests_fail_only_if_none_succeeds() {
    assert_eq!(
        after_rare_requests("oxxx", |_| {}),
        ["warning service web requests-failing"]
    );
    assert_eq!(
        after_rare_requests("xx", |_| {}),
        ["advice service web requests-failing"]
    );
    for requests in ["xxoxx", "xxxo", "aaaa"] {
        assert_eq!(after_rare_requests(requests, |_| {}), [""; 0], "{requests}");
    }
    assert_eq!(
        after_rare_requests("xxx", |spec| spec.task.container.env.push("FIXED=1".to_owned())),
        [""; 0]
    );
}
