//! Tests the filters and the rate limit of a node's flows.

use std::sync::Weak;

use mesh_api::engine::filter::{FilterError, Filters};
use mesh_dataplane::{FlowEvent, FlowKind, FlowPath, FlowProtocol, FlowRecord};
use mesh_model::time::Timestamp;
use tokio::sync::broadcast;

use super::query::{FlowMode, FlowQuery};
use super::{EVENTS_MAX, Follower, FollowerItem};

fn query(text: &str, follow: bool) -> Result<FlowQuery, FilterError> {
    let mut filters = Filters::default();
    for (name, value) in text.split(' ').filter_map(|filter| filter.split_once('=')) {
        filters.add(name, value);
    }
    FlowQuery::new(
        filters,
        if follow {
            FlowMode::Follow
        } else {
            FlowMode::Tracked { rtt: false }
        },
        Some(3),
    )
}

fn record() -> FlowRecord {
    let path = FlowPath {
        protocol: FlowProtocol::Tcp,
        kind: FlowKind::Published,
        network: None,
        client: "192.0.2.200:40000".parse().unwrap(),
        frontend: "192.0.2.11:8080".parse().unwrap(),
        backend: "10.0.0.3:80".parse().unwrap(),
        endpoint: 1,
        service: Some("web".to_owned()),
        task: None,
        caller: Some("app".to_owned()),
        caller_task: None,
        ingress_node: None,
    };
    FlowRecord {
        at: 0,
        event: FlowEvent::New,
        path,
        figures: None,
        label: None,
    }
}

#[test]
fn flow_is_selected_only_if_it_matches_every_filter() {
    let wants = |text| query(text, true).map(|query| query.wants_event(&record())).ok();
    for text in [
        "",
        "service=app",
        "caller=app target=web",
        "service=web service=db",
        "port=80 address=192.0.2.200",
        "event=new protocol=tcp",
    ] {
        assert_eq!(wants(text), Some(true), "{text}");
    }
    for text in [
        "caller=web",
        "target=app",
        "service=web kind=vip",
        "service=db",
        "port=81",
        "address=192.0.2.20",
        "event=closed",
        "reason=no-backend",
    ] {
        assert_eq!(wants(text), Some(false), "{text}");
    }
    for text in [
        "colour=red",
        "port=http",
        "address=web",
        "protocol=sctp",
        "state=closing",
        "reason=bad-luck",
    ] {
        assert_eq!(wants(text), None, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn flow_events_over_rate_limit_are_reported_as_lost() {
    let (records, receiver) = broadcast::channel(2048);
    let mut follower = Follower::new(receiver, Weak::new(), query("", true).unwrap()).await;
    for _ in 0..EVENTS_MAX + 2000 {
        records.send(record()).unwrap();
    }
    for _ in 0..EVENTS_MAX {
        assert_eq!(follower.next().await, Some(FollowerItem::Event(record())));
    }
    assert_eq!(follower.next().await, Some(FollowerItem::Lost(2000)));
    records.send(record()).unwrap();
    assert_eq!(follower.next().await, Some(FollowerItem::Event(record())));
}

#[test]
fn requests_cannot_be_selected_through_flow_filters() {
    assert!(query("requests=true", true).is_err() && query("event=request", true).is_err());
    let requests = |json| FlowQuery::of_requests(Filters::parse(json).unwrap());
    assert!(requests(r#"{"kind":["vip"]}"#).is_err());
    let sent = FlowQuery::of_leader(&requests(r#"{"target":["db"]}"#).unwrap().request(0)).unwrap();
    assert!(sent.requests && sent.wants_request("app", "db", 80) && !sent.wants_request("db", "app", 80));
}

#[test]
fn every_mode_reaches_the_node() {
    let past = FlowMode::Past {
        since: Timestamp::ZERO,
        until: Some(Timestamp(7)),
    };
    for mode in [
        past,
        FlowMode::Follow,
        FlowMode::Tracked { rtt: true },
        FlowMode::Tracked { rtt: false },
    ] {
        let sent = FlowQuery::new(Filters::default(), mode, None).unwrap().request(1);
        assert_eq!(FlowQuery::of_leader(&sent).unwrap().mode, mode);
    }
}
