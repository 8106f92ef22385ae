//! Tests the validation of the labels that configure network policy.

use mesh_model::label;

use super::*;

fn labelled(key: &str, value: &str) -> ServiceSpec {
    let mut spec = publishing("web", &[port(8080, PublishMode::Ingress, Protocol::Tcp)]);
    spec.labels.insert(key.to_owned(), value.to_owned());
    spec
}

fn set_default(fixture: &Fixture, mode: &str) -> Result<Transaction, Refusal> {
    let labels = [(label::DEFAULT_POLICY.to_owned(), mode.to_owned())].into();
    let spec = Some(ClusterSpec {
        labels,
        ..ClusterSpec::default()
    });
    update_cluster(
        &fixture.store,
        UpdateCluster {
            version: 1,
            spec,
            ..UpdateCluster::default()
        },
        AT,
    )
}

#[test]
fn invalid_policy_labels_are_rejected() {
    let mut on_host = labelled(label::EGRESS, "none");
    (
        on_host.task.container.options.host_network,
        on_host.endpoint.ports,
    ) = (true, Vec::new());
    for (spec, expected) in [
        (
            labelled(label::ALLOW, "app:80, db:http"),
            "label mesh.allow: rule 2 (\"db:http\"): invalid port",
        ),
        (
            labelled(label::CLIENTS, "10.0.0.0/8:8080"),
            "use the task's own port",
        ),
        (
            labelled(label::POLICY, "deny"),
            "expected \"audit\" or \"enforce\"",
        ),
        (on_host, "does not apply to the host network"),
    ] {
        let message = Fixture::new().service(spec).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
    assert!(set_default(&Fixture::new(), "enforce").is_err());
    assert!(set_default(&Fixture::new(), "deny").is_ok());
}

#[test]
fn policy_rule_for_unknown_service_is_accepted_and_reported() {
    let (mut fixture, spec) = (Fixture::new(), labelled(label::ALLOW, "web, later:80, other*"));
    fixture.service(spec.clone()).unwrap();
    assert_eq!(
        crate::features::policy::unknown_callers(&fixture.store, spec.labels.parsed()),
        ["later".to_owned()].into()
    );
}

#[test]
fn removing_a_restriction_needs_a_current_confirmation() {
    let mut fixture = Fixture::new();
    let restricted = labelled(label::CLIENTS, "192.0.2.1");
    let id = fixture.service(restricted.clone()).unwrap();
    let confirmed = format!(
        "confirm-opening={}",
        fixture.store.service(id).unwrap().meta.version
    );
    for labels in ["", "clients=192.0.2.1 policy=audit", "confirm-opening=999"] {
        super::routes::assert_refused(fixture.relabel(id, labels), &confirmed);
    }
    fixture.relabel(id, &confirmed).unwrap();
    assert!(fixture.store.service(id).unwrap().spec.labels.is_empty());
    fixture.update(id, |spec| *spec = restricted).unwrap();
    assert!(matches!(
        fixture.relabel(id, &confirmed),
        Err(Refusal::Opens { .. })
    ));
    fixture.relabel(id, "clients=192.0.2.1,192.0.2.2").unwrap();
}

#[test]
fn omitted_default_policy_is_kept() {
    let mut fixture = Fixture::new();
    fixture.apply(&set_default(&fixture, "deny").unwrap());
    let (version, spec) = (
        fixture.store.cluster().unwrap().meta.version,
        Some(ClusterSpec::default()),
    );
    let request = UpdateCluster {
        version,
        spec,
        ..UpdateCluster::default()
    };
    fixture.apply(&update_cluster(&fixture.store, request, AT).unwrap());
    assert_eq!(
        crate::features::policy::default_mode(&fixture.store),
        label::Mode::Deny
    );
}

#[test]
fn relative_rules_cannot_be_repeated_outside_their_stack() {
    let (mut fixture, outside) = (Fixture::new(), labelled(label::ALLOW, "*"));
    let mut spec = outside.clone();
    spec.labels.insert(label::STACK.to_owned(), "shop".to_owned());
    let id = fixture.service(spec).unwrap();
    let refusal = fixture
        .update(id, |spec| spec.labels = outside.labels)
        .unwrap_err();
    assert!(refusal.to_string().contains("another stack"), "{refusal}");
}

/// Returns a spec that publishes port 80 as `published` and port 53/udp, with `private` as its loopback-only ports.
fn with_loopback(name: &str, published: u16, private: &str) -> ServiceSpec {
    let mut spec = publishing(
        name,
        &[tcp(published), port(53, PublishMode::Host, Protocol::Udp)],
    );
    spec.labels
        .extend((!private.is_empty()).then(|| (label::LOOPBACK_PORTS.to_owned(), private.to_owned())));
    spec
}

#[test]
fn loopback_port_opens_only_on_request() {
    for (published, requested, opens) in [
        (8080, "", true),
        (9090, "", true),
        (8080, "53/udp", true),
        (9090, "9090/tcp", false),
    ] {
        let mut fixture = Fixture::new();
        let id = fixture.service(with_loopback("web", 8080, "8080/tcp")).unwrap();
        let result = fixture.update(id, |spec| *spec = with_loopback("web", published, requested));
        assert_eq!(
            result.err().map(|it| matches!(it, Refusal::Opens { .. })),
            opens.then_some(true),
            "{published} {requested}"
        );
    }
}

#[test]
fn rollback_keeps_loopback_port_private_or_fails() {
    let (private, key) = (with_loopback("web", 8080, "8080/tcp"), label::LOOPBACK_PORTS);
    let restored = |previous: &ServiceSpec| {
        crate::features::access::keep_restrictions(&private, previous, label::Mode::Allow)
    };
    assert_eq!(
        restored(&with_loopback("web", 9090, "53/udp")).unwrap().labels[key],
        "53/udp,9090/tcp"
    );
    let mut unpublished = publishing("web", &[]);
    assert_eq!(restored(&unpublished).unwrap().labels.get(key), None);
    unpublished.task.container.options.host_network = true;
    for previous in [unpublished, with_loopback("web", 0, "")] {
        assert!(
            restored(&previous)
                .unwrap_err()
                .to_string()
                .contains("only on 127.0.0.1")
        );
    }
}

#[test]
fn renamed_service_cannot_open_restricted_port() {
    for (key, value) in [(label::LOOPBACK_PORTS, "8080/tcp"), (label::CLIENTS, "192.0.2.1")] {
        let old = labelled(key, value);
        let opens = |new: ServiceSpec| {
            !crate::features::access::openings(&[&old], &[&new], label::Mode::Allow).is_empty()
        };
        assert!(opens(publishing("new", &[tcp(8080)])), "{key}");
        assert!(!opens(publishing("new", &[tcp(8081)])), "{key}");
        assert!(
            !opens(ServiceSpec {
                name: "new".parse().unwrap(),
                ..old.clone()
            }),
            "{key}"
        );
    }
}
