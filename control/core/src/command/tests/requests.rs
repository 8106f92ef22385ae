//! Tests the validation of the labels for balancing by request.

use super::routes::{assert_refused, labels};
use super::*;
use crate::leader::dispatch::tests::ingress_port;

fn attached(fixture: &mut Fixture) -> ServiceId {
    let network = fixture.network(network_spec("net")).unwrap();
    fixture.service(joining("web", &[network])).unwrap()
}

#[test]
fn invalid_or_idle_request_labels_are_refused() {
    let mut fixture = Fixture::new();
    let id = attached(&mut fixture);
    let many: Vec<_> = (1..=17).map(|port| format!("{port}/http")).collect();
    for (text, expected) in [
        ("protocol=80", "PORT/http"),
        ("protocol=0/http", "PORT/http"),
        ("protocol=443/https", "without TLS"),
        ("protocol=80/http,80/grpc", "each port once"),
        (&format!("protocol={}", many.join(",")), "at most 16"),
        ("protocol=80/http retry=/a,", "not a valid path"),
        ("protocol=80/http retry=3", "not a valid path"),
        ("protocol=80/http timeout=9000h", "a year"),
        ("retry=true", "no proxy"),
        ("timeout=1s fallback=https:1", "no proxy"),
    ] {
        assert_refused(fixture.relabel(id, text), expected);
    }
    let detached = ServiceSpec {
        labels: labels("protocol=80/http").into(),
        ..service_spec("alone", 1)
    };
    assert_refused(fixture.service(detached), "overlay network");
    fixture
        .relabel(id, "protocol=80/http,90/grpc retry=/a,/shop.Cart/Get timeout=1s")
        .unwrap();
    assert_eq!(fixture.store.service(id).unwrap().spec_version, 1);
    fixture.relabel(id, "http=a:80 retry=true timeout=2s").unwrap();
}

#[test]
fn limits_of_request_labels_cause_warnings() {
    let mut fixture = Fixture::new();
    let id = attached(&mut fixture);
    let mut warnings = |change: fn(&mut ServiceSpec)| {
        let before = fixture.store.clone();
        fixture.update(id, change).unwrap();
        crate::features::routes::warnings(&before, &fixture.store, fixture.store.service(id).unwrap())
            .concat()
    };
    let all = warnings(|spec| {
        spec.labels = labels("protocol=80/http,8080/http").into();
        spec.endpoint.ports = vec![ingress_port(8080)];
        spec.task.container.image = "other:2".into();
    });
    for expected in ["previous image", "still balanced by connection", "own port is 80"] {
        assert!(all.contains(expected), "{all}");
    }
    assert_eq!(warnings(|spec| spec.endpoint.ports.clear()), "");
    assert!(
        warnings(|spec| spec.endpoint.mode = EndpointMode::Dnsrr).contains("mesh.protocol has no effect")
    );
    assert!(warnings(|spec| spec.labels = labels("update-canary=10%").into()).contains("any share"));
}
