//! Tests that changes to secrets and configs roll out like an image change, and that a secret cannot be removed while
//! an update may roll back to it.

use mesh_model::content::{ContentSpec, Data};
use mesh_model::id::{ConfigKind, SecretId, SecretKind};
use mesh_model::spec::{ConfigReference, FileTarget, Labels, SecretReference};

use super::*;

fn content(name: &str) -> ContentSpec {
    ContentSpec {
        name: name.parse().unwrap(),
        labels: Labels::new(),
        data: Data::new(name.as_bytes()),
    }
}

fn file(path: &str) -> FileTarget {
    FileTarget {
        path: path.to_owned(),
        uid: "0".to_owned(),
        gid: "0".to_owned(),
        mode: 0o444,
    }
}

fn secret(secret: SecretId, name: &str) -> Vec<SecretReference> {
    vec![SecretReference {
        secret,
        name: name.to_owned(),
        file: file("key"),
    }]
}

/// Returns a test cluster, the ID of its two-replica service, and the IDs of the secrets `v1` and `v2`. The service
/// uses `v1`.
fn keyed(config: UpdateConfig) -> (VirtualCluster, ServiceId, [SecretId; 2]) {
    let (mut cluster, service) = updating(2, 2, config);
    let keys = ["v1", "v2"].map(|name| cluster.create_content::<SecretKind>(content(name)).unwrap());
    let first =
        |spec: &mut mesh_model::spec::ServiceSpec| spec.task.container.secrets = secret(keys[0], "v1");
    cluster.update_service(service, first).unwrap();
    until_state(&mut cluster, service, UpdateState::Completed);
    (cluster, service, keys)
}

fn has(cluster: &VirtualCluster, service: ServiceId, key: SecretId) -> bool {
    cluster
        .live(service)
        .iter()
        .all(|task| task.spec.container.secrets[0].secret == key)
}

const IN_USE: &str = "secret 'v1' is in use by the following service: web";

#[test]
fn changing_secret_or_config_replaces_every_task() {
    let (mut cluster, service, [old, new]) = keyed(UpdateConfig::default());
    let before = ids(&cluster.live(service));
    cluster
        .update_service(service, |spec| spec.task.container.secrets = secret(new, "v2"))
        .unwrap();
    assert_eq!(
        error_text(cluster.remove_content(old)),
        IN_USE,
        "the update may still roll back to the old secret"
    );
    until_state(&mut cluster, service, UpdateState::Completed);
    assert!(has(&cluster, service, new));
    assert!(
        cluster
            .live(service)
            .iter()
            .all(|task| !before.contains(&task.id))
    );
    cluster.remove_content(old).unwrap();

    let before = ids(&cluster.live(service));
    let config = cluster.create_content::<ConfigKind>(content("app")).unwrap();
    let configs = vec![ConfigReference {
        config,
        name: "app".to_owned(),
        file: file("/app"),
    }];
    cluster
        .update_service(service, |spec| spec.task.container.configs = configs)
        .unwrap();
    until_state(&mut cluster, service, UpdateState::Completed);
    assert!(
        cluster
            .live(service)
            .iter()
            .all(|task| !before.contains(&task.id))
    );
}

#[test]
fn tasks_are_not_replaced_when_labels_of_secret_are_changed() {
    let (mut cluster, service, [key, _]) = keyed(UpdateConfig::default());
    let before = ids(&cluster.live(service));
    let version = cluster.store.secrets().get(key).unwrap().meta.version;
    let labels = Labels::from([("a".to_owned(), "b".to_owned())]);
    let update =
        crate::command::update_content(&cluster.store, key, version, "v1", None, labels, cluster.now)
            .unwrap();
    cluster.commit(&update).unwrap();
    cluster.run_for(secs(30));
    assert_eq!(ids(&cluster.live(service)), before);
}

#[test]
fn rollback_to_removed_secret_is_rejected() {
    let (mut cluster, service, [old, new]) = keyed(UpdateConfig::default());
    cluster
        .update_service(service, |spec| spec.task.container.secrets = secret(new, "v2"))
        .unwrap();
    until_state(&mut cluster, service, UpdateState::Completed);
    cluster.remove_content(old).unwrap();
    assert_eq!(
        error_text(cluster.rollback_service(service)),
        "secret not found: v1"
    );
    cluster.run_for(secs(30));
    assert!(has(&cluster, service, new));
}

#[test]
fn failed_update_rolls_back_to_previous_secret() {
    let config = UpdateConfig {
        failure_action: FailureAction::Rollback,
        ..UpdateConfig::default()
    };
    let (mut cluster, service, [old, new]) = keyed(config);
    let to_bad = |spec: &mut mesh_model::spec::ServiceSpec| {
        (spec.task.container.secrets, spec.task.container.image) = (secret(new, "v2"), BAD.to_owned());
    };
    cluster.update_service(service, to_bad).unwrap();
    assert_eq!(error_text(cluster.remove_content(old)), IN_USE);
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    assert!(has(&cluster, service, old));
    assert_eq!(error_text(cluster.remove_content(old)), IN_USE);
    cluster.remove_content(new).unwrap();
}

#[test]
fn old_secret_cannot_be_removed_while_update_is_paused() {
    let (mut cluster, service, [old, new]) = keyed(UpdateConfig::default());
    let to_bad = |spec: &mut mesh_model::spec::ServiceSpec| {
        (spec.task.container.secrets, spec.task.container.image) = (secret(new, "v2"), BAD.to_owned());
    };
    cluster.update_service(service, to_bad).unwrap();
    until_state(&mut cluster, service, UpdateState::Paused);
    assert_eq!(error_text(cluster.remove_content(old)), IN_USE);
    let good = |spec: &mut mesh_model::spec::ServiceSpec| GOOD.clone_into(&mut spec.task.container.image);
    cluster.update_service(service, good).unwrap();
    until_state(&mut cluster, service, UpdateState::Completed);
    cluster.remove_content(old).unwrap();
}
