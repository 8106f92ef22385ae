//! Tests how commands treat `mesh.*` labels, including labels that another release has stored.

use mesh_model::label::{self, FromLabels, Mode, Parsed};
use mesh_model::object::{Cluster, Service};
use mesh_model::spec::MountSource;

use super::*;
use crate::features::policy::{default_mode, of_service};
use crate::status;
use crate::status::Obstacle;
use crate::status::label_findings::LabelFindings;
use crate::store::Write;
use crate::testing::volume;

fn labels<T: FromLabels>(keys: &[&str], value: &str) -> Parsed<T> {
    keys.iter()
        .map(|key| ((*key).to_owned(), value.to_owned()))
        .collect()
}

/// Applies `write` as if it came from the Raft log, which bypasses validation.
fn replay(fixture: &mut Fixture, write: Write) {
    let bytes = mesh_encoding::encode(&Transaction {
        at: AT,
        writes: vec![write],
    });
    fixture.apply(&mesh_encoding::decode(&bytes).unwrap());
}

fn stored_service(keys: &[&str], value: &str) -> (Fixture, ServiceId) {
    let mut fixture = Fixture::new();
    let id = fixture.service(publishing("web", &[tcp(8080)])).unwrap();
    let mut service = Service::clone(fixture.store.service(id).unwrap());
    service.spec.labels = labels(keys, value);
    replay(&mut fixture, Write::update(service.into()));
    (fixture, id)
}

#[test]
fn commands_check_labels_against_the_declarations_of_their_scope() {
    let (mut fixture, id) = stored_service(&[], "");
    let key = &["mesh.new"];
    let mut mount = volume("data");
    if let MountSource::Volume { labels: own, .. } = &mut mount.source {
        *own = labels(key, "");
    }
    let mut init = init_request();
    init.spec.labels = labels(key, "");
    for (scope, refusal) in [
        (
            "service",
            fixture.update(id, |spec| spec.labels = labels(key, "")).err(),
        ),
        (
            "container",
            fixture
                .update(id, |spec| {
                    spec.task.container.labels = [(key[0].into(), String::new())].into();
                })
                .err(),
        ),
        (
            "volume",
            fixture
                .update(id, |spec| spec.task.container.options.mounts = vec![mount])
                .err(),
        ),
        (
            "network",
            fixture
                .network(NetworkSpec {
                    labels: labels(key, ""),
                    ..network_spec("net")
                })
                .err(),
        ),
        (
            "node",
            fixture.join(2, |join| join.spec.labels = labels(key, "")).err(),
        ),
        (
            "cluster",
            init_cluster(&Store::default(), init, AT, &mut Seeded(1)).err(),
        ),
    ] {
        let expected = format!("invalid label mesh.new: the key is not a known {scope} label");
        assert_eq!(refusal.map(|refusal| refusal.to_string()), Some(expected));
    }
}

#[test]
fn invalid_stored_labels_fail_closed_and_are_reported() {
    let keys = [
        label::ALLOW,
        label::POLICY,
        label::LOOPBACK_PORTS,
        label::DEPENDS_ON,
    ];
    let (mut fixture, id) = stored_service(&keys, "?");
    let mut cluster = Cluster::clone(fixture.store.cluster().unwrap());
    cluster.spec.labels = labels(&[label::DEFAULT_POLICY], "?");
    replay(&mut fixture, Write::update(cluster.into()));

    let (store, service) = (&fixture.store, fixture.store.service(id).unwrap());
    let policy = of_service(service, Mode::Allow, &mesh_policy::Label::ALL).unwrap();
    assert!(matches!(&policy.lists[..], [list] if list.rules.is_empty() && !list.audit));
    assert!(service.spec.labels.parsed().is_loopback_only(8080, false));
    assert!(matches!(
        status::obstacle(store, service),
        Some(Obstacle::DependencyFailed(_))
    ));
    assert_eq!(default_mode(store), Mode::Deny);
    let found = LabelFindings::of(store).invalid;
    assert_eq!(found.len(), 5);
    assert!(
        found[0].ends_with("got \"?\"; until you correct the label, it means `deny`"),
        "{found:?}"
    );

    assert!(fixture.update(id, |_| ()).is_err());
    let version = fixture.store.service(id).unwrap().meta.version;
    let correct = |spec: &mut ServiceSpec| {
        spec.labels = labels(&[label::ALLOW], "app");
        spec.labels
            .insert(label::CONFIRM_OPENING.to_owned(), version.to_string());
    };
    fixture.update(id, correct).unwrap();
    assert_eq!(LabelFindings::of(&fixture.store).invalid.len(), 1);
}

#[test]
fn label_of_later_cluster_version_is_refused() {
    let (mut fixture, id) = stored_service(&[], "");
    let version = mesh_model::version::FIRST_VERSION - 1;
    let cluster = Cluster {
        version,
        ..Cluster::clone(fixture.store.cluster().unwrap())
    };
    replay(&mut fixture, Write::update(cluster.into()));
    let refusal = fixture
        .update(id, |spec| spec.labels = labels(&[label::ALLOW], "none"))
        .unwrap_err();
    assert!(
        refusal
            .to_string()
            .contains("uses a feature of cluster version 4"),
        "{refusal}"
    );
}
