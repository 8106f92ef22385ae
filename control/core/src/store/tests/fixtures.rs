//! Tests that data from every release can still be decoded, and that encoding it again yields the same bytes.
//!
//! The fixtures are in `tests/formats/VERSION`. `make fixtures` writes them for the current version.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use mesh_model::assignment::AssignmentSet;
use mesh_model::content::{ContentSpec, Data};
use mesh_model::id::SecretKind;
use mesh_model::spec::{FileTarget, SecretReference};

use super::*;
use crate::testing::{VirtualCluster, volume};

/// Returns the name and the contents of each fixture file. They come from a cluster with one service, which uses a
/// network, a port, a volume and a secret and has been updated once.
fn fixtures() -> BTreeMap<&'static str, Vec<u8>> {
    let mut cluster = VirtualCluster::new(2, 1);
    let network = cluster.create_network(network_spec("net")).unwrap();
    let key = ContentSpec {
        name: "key".parse().unwrap(),
        labels: [].into(),
        data: Data::new(*b"data"),
    };
    let secret = cluster.create_content::<SecretKind>(key).unwrap();
    let file = FileTarget {
        path: "key".to_owned(),
        uid: "0".to_owned(),
        gid: "0".to_owned(),
        mode: 0o400,
    };
    let mut spec = service_spec("web", 3);
    spec.task.networks.push(NetworkAttachment {
        network,
        aliases: vec!["www".to_owned()],
    });
    spec.task.container.secrets.push(SecretReference {
        secret,
        name: "key".to_owned(),
        file,
    });
    spec.task.container.options.mounts.push(volume("data"));
    spec.task
        .placement
        .constraints
        .push("node.labels.zone!=b".parse().unwrap());
    spec.endpoint.ports.push(published(8080, PublishMode::Ingress));
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(Duration::from_secs(10));
    cluster
        .update_service(service, |spec| spec.task.container.env.push("A=1".to_owned()))
        .unwrap();
    cluster.run_for(Duration::from_mins(1));

    let store = &cluster.store.clone();
    let task = store.tasks().last().unwrap();
    let assignments = cluster.agent(task.node.unwrap()).set();
    let writes = vec![
        Write::update(Object::Service(store.service(service).unwrap().clone())),
        Write::Delete {
            key: Key::Task(task.id),
            expect: Expect::Any,
        },
    ];
    BTreeMap::from([
        ("snapshot.cbor", store.to_snapshot()),
        ("transaction.cbor", Transaction { at: AT, writes }.to_bytes()),
        ("assignments.cbor", mesh_encoding::encode(&assignments)),
        ("assignments.sha256", assignments.digest().to_vec()),
    ])
}

#[test]
fn state_is_compatible_with_release_fixtures() {
    // Also check the fixtures that the next release would record.
    let current = fixtures();
    check(|name| current[name].clone());
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats");
    if std::env::var_os("MESH_UPDATE_FIXTURES").is_some() {
        for (name, bytes) in current {
            fs::write(releases.join(env!("CARGO_PKG_VERSION")).join(name), bytes).unwrap();
        }
    }
    for release in fs::read_dir(releases)
        .unwrap()
        .map(|it| it.unwrap().path())
        .filter(|it| it.is_dir())
    {
        println!("checking {}", release.display());
        check(|name| fs::read(release.join(name)).unwrap());
    }
}

/// Decodes the fixture files that `read` returns, and asserts that encoding them again yields the same bytes.
fn check(read: impl Fn(&str) -> Vec<u8>) {
    let mut store = Store::from_snapshot(&read("snapshot.cbor")).unwrap();
    assert_eq!(store.to_snapshot(), read("snapshot.cbor"));
    assert_eq!(
        store.find_service("web").unwrap().spec.task.container.env,
        ["A=1"]
    );

    let transaction = Transaction::from_bytes(&read("transaction.cbor")).unwrap();
    assert_eq!(transaction.to_bytes(), read("transaction.cbor"));
    store.apply(store.index() + 1, &transaction).unwrap();

    let assignments: AssignmentSet = mesh_encoding::decode(&read("assignments.cbor")).unwrap();
    assert_eq!(mesh_encoding::encode(&assignments), read("assignments.cbor"));
    assert_eq!(assignments.digest()[..], read("assignments.sha256"));
}
