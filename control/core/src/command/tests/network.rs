//! Tests for creating, joining and removing networks.

use super::*;

#[test]
fn service_with_invalid_network_attachments_is_rejected() {
    let mut fixture = Fixture::new();
    let first = fixture.network(in_subnet("first", "10.9.0.0/24")).unwrap();
    let second = fixture.network(in_subnet("second", "10.9.0.0/24")).unwrap();
    let around = fixture.network(in_subnet("around", "10.8.0.0/14")).unwrap();
    let ingress = fixture.store.ingress_network().unwrap().id;
    let refusals = [
        (
            joining("a", &[first, second]),
            "network first (10.9.0.0/24) and network second (10.9.0.0/24) overlap: a service cannot join both",
        ),
        (
            joining("a", &[around, first]),
            "network around (10.8.0.0/14) and network first (10.9.0.0/24) overlap: a service cannot join both",
        ),
        (
            joining("a", &[ingress]),
            "invalid networks: service cannot be explicitly attached to the ingress network \"ingress\"",
        ),
        (
            joining("a", &[first, first]),
            &format!("invalid networks: network {first} is listed twice"),
        ),
    ];
    for (spec, refusal) in refusals {
        assert_eq!(kind_and_message(fixture.service(spec)).1, refusal);
    }
    fixture.service(joining("a", &[first])).unwrap();
    fixture.service(joining("b", &[second])).unwrap();
    let over = fixture.network(in_subnet("over", "10.248.0.0/24")).unwrap();
    fixture.service(joining("c", &[over])).unwrap();
    let mut spec = joining("d", &[over]);
    spec.endpoint.ports = vec![tcp(8080)];
    let refusal = "network ingress (10.248.0.0/24) and network over (10.248.0.0/24) overlap: a service cannot join both";
    assert_eq!(
        kind_and_message(fixture.service(spec)),
        (RefusalKind::FailedPrecondition, refusal.into())
    );
    let mut spec = joining("e", &[first]);
    spec.task.networks[0].aliases = vec!["no name".into()];
    assert_eq!(
        kind_and_message(fixture.service(spec)).1,
        "invalid network aliases: \"no name\" is not a DNS name"
    );
}

#[test]
fn create_rejects_invalid_network_fields() {
    let gateway = |subnet: Option<&str>, gateway: &str| NetworkSpec {
        subnet: subnet.map(|subnet| subnet.parse().unwrap()),
        gateway: Some(gateway.parse().unwrap()),
        ..network_spec("net")
    };
    let cases = [
        (
            in_subnet("net", "10.9.0.1/24"),
            "invalid subnet: 10.9.0.1/24 has host bits set; did you mean 10.9.0.0/24?",
        ),
        (
            in_subnet("net", "10.9.0.0/30"),
            "invalid subnet: 10.9.0.0/30 must have a prefix length from /8 to /29",
        ),
        (
            in_subnet("net", "0.0.0.0/0"),
            "invalid subnet: 0.0.0.0/0 must have a prefix length from /8 to /29",
        ),
        (
            in_subnet("net", "127.0.0.0/16"),
            "invalid subnet: 127.0.0.0/16 is not a usable unicast range",
        ),
        (
            in_subnet("net", "224.0.0.0/16"),
            "invalid subnet: 224.0.0.0/16 is not a usable unicast range",
        ),
        (
            in_subnet("net", "250.0.0.0/16"),
            "invalid subnet: 250.0.0.0/16 is not a usable unicast range",
        ),
        (
            in_subnet("net", "198.18.5.0/24"),
            "invalid subnet: 198.18.5.0/24 overlaps 198.18.0.0/15, which is reserved for internal use",
        ),
        (
            in_subnet("net", "fd00::/64"),
            "invalid subnet: fd00::/64 is an IPv6 subnet; only IPv4 is supported",
        ),
        (
            gateway(None, "10.9.0.1"),
            "invalid gateway: a gateway requires an explicit subnet",
        ),
        (
            gateway(Some("10.9.0.0/24"), "10.8.0.1"),
            "invalid gateway: 10.8.0.1 is not a host address in 10.9.0.0/24",
        ),
        (
            gateway(Some("10.9.0.0/24"), "10.9.0.0"),
            "invalid gateway: 10.9.0.0 is not a host address in 10.9.0.0/24",
        ),
        (
            gateway(Some("10.9.0.0/24"), "10.9.0.255"),
            "invalid gateway: 10.9.0.255 is not a host address in 10.9.0.0/24",
        ),
        (
            NetworkSpec {
                mtu: Some(500),
                ..network_spec("net")
            },
            "invalid mtu: 500 is not between 576 and 65535",
        ),
        (
            NetworkSpec {
                labels: [(String::new(), String::new())].into(),
                ..network_spec("net")
            },
            "invalid labels: label keys must not be empty",
        ),
    ];
    let mut fixture = Fixture::new();
    for (spec, refusal) in cases {
        assert_eq!(
            kind_and_message(fixture.network(spec)),
            (RefusalKind::InvalidArgument, refusal.into())
        );
    }
    let id = fixture
        .network(gateway(Some("10.9.0.0/24"), "10.9.0.254"))
        .unwrap();
    assert_eq!(
        fixture.store.network(id).unwrap().gateway.to_string(),
        "10.9.0.254"
    );
}

#[test]
fn network_in_use_cannot_be_removed() {
    let mut fixture = Fixture::new();
    let net = fixture.network(network_spec("net")).unwrap();
    let web = fixture.service(joining("web", &[net])).unwrap();
    let kind = RefusalKind::FailedPrecondition;
    assert_eq!(
        kind_and_message(remove_network(&fixture.store, net, AT)),
        (kind, "network net is in use by service web".into())
    );
    fixture.service(publishing("door", &[tcp(80)])).unwrap();
    let ingress = fixture.store.ingress_network().unwrap().id;
    assert_eq!(
        kind_and_message(remove_network(&fixture.store, ingress, AT)),
        (kind, "network ingress is in use by service door".into())
    );
    let gone = remove_service(&fixture.store, web, AT).unwrap();
    fixture.apply(&gone);
    let gone = remove_network(&fixture.store, net, AT).unwrap();
    fixture.apply(&gone);
    assert!(fixture.store.network(net).is_none());
}
