//! Tests for storing secrets and configs.

use mesh_model::content::{Config, Content, ContentSpec, Data, Secret};
use mesh_model::id::SecretId;
use mesh_model::object::{Meta, UpdateState, UpdateStatus};
use mesh_model::spec::{ConfigReference, FileTarget, Labels, SecretReference};

use super::*;
use crate::store::ContentKind;

fn content<K: ContentKind>(number: u128, name: &str) -> Content<K> {
    let data = Data::new(name.as_bytes());
    let spec = ContentSpec {
        name: name.parse().unwrap(),
        labels: Labels::new(),
        data,
    };
    Content {
        id: Id::from_bits(number),
        meta: mesh_model::object::Meta::default(),
        spec,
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

/// Returns a copy of the test service `web` that uses the secret with ID `secret` and the config with ID `config`.
fn with_both(store: &Store, secret: u128, config: u128) -> Service {
    let mut service = Service::clone(&web(store));
    let container = &mut service.spec.task.container;
    let name = "x".to_owned();
    container.secrets = vec![SecretReference {
        secret: Id::from_bits(secret),
        name: name.clone(),
        file: file("key"),
    }];
    container.configs = vec![ConfigReference {
        config: Id::from_bits(config),
        name,
        file: file("/etc/app"),
    }];
    service
}

fn put(object: impl Into<Object>) -> Write {
    Write::Put {
        object: object.into(),
        expect: Expect::Any,
    }
}

fn removal(key: Key) -> Vec<Write> {
    vec![Write::Delete {
        key,
        expect: Expect::Any,
    }]
}

#[test]
fn secret_names_are_case_insensitive_and_do_not_conflict_with_config_names() {
    let (mut store, _) = small_store();
    create(&mut store, content::<SecretKind>(1, "db.key")).unwrap();
    create(&mut store, content::<ConfigKind>(1, "db.key")).unwrap();
    let refusal = expect_create_conflict(&store, content::<SecretKind>(2, "DB.key"));
    assert!(
        matches!(refusal, Conflict::Taken { what: UniqueValue::Name(name), owner: Key::Secret(_), .. } if name == "DB.key")
    );
    assert_eq!(store.secrets().find("Db.Key").unwrap().id.bits(), 1);
    assert_eq!(store.configs().find("0000000000").unwrap().id.bits(), 1);
    assert_eq!(
        store.configs().find("nope").unwrap_err().to_string(),
        "config nope not found"
    );
    apply(&mut store, removal(Key::Secret(Id::from_bits(1)))).unwrap();
    create(&mut store, content::<SecretKind>(2, "DB.key")).unwrap();
    assert_eq!((store.secrets().len(), store.configs().len()), (1, 1));
}

#[test]
fn secret_used_by_service_must_exist_and_cannot_be_deleted() {
    let (mut store, _) = small_store();
    let both = with_both(&store, 1, 2);
    let dangling = |store: &Store, target| {
        let conflict = expect_conflict(store, vec![put(both.clone())]);
        assert_eq!(
            conflict,
            Conflict::Dangling {
                key: Key::Service(both.id),
                target
            }
        );
    };
    let (secret, config) = (Key::Secret(Id::from_bits(1)), Key::Config(Id::from_bits(2)));
    dangling(&store, secret);
    create(&mut store, content::<SecretKind>(1, "key")).unwrap();
    dangling(&store, config);
    // This transaction writes the service first and only then creates the config that the service references. The store
    // must accept this order.
    apply(
        &mut store,
        vec![
            put(both.clone()),
            Write::create(content::<ConfigKind>(2, "app").into()),
        ],
    )
    .unwrap();
    for key in [secret, config] {
        let conflict = expect_conflict(&store, removal(key));
        assert_eq!(
            conflict,
            Conflict::InUse {
                key,
                user: Key::Service(both.id)
            }
        );
    }
    assert!(store.secrets().users(Id::from_bits(1)).eq([both.id]));
    let writes = [removal(secret), removal(config), removal(Key::Service(both.id))].concat();
    apply(&mut store, writes).unwrap();
    assert!(store.secrets().is_empty() && store.configs().is_empty());
    assert!(store.secrets().users(Id::from_bits(1)).next().is_none());
}

#[test]
fn secret_cannot_be_deleted_during_service_update_if_previous_spec_uses_it() {
    let (mut store, _) = small_store();
    create(&mut store, content::<SecretKind>(1, "key")).unwrap();
    create(&mut store, content::<ConfigKind>(2, "app")).unwrap();
    let mut service = with_both(&store, 1, 2);
    service.previous_spec = Some(Box::new(service.spec.clone()));
    service.spec = web(&store).spec.clone();
    let status = |state| UpdateStatus {
        failure: None,
        canary: None,
        index: 0,
        analysis: None,
        kept_policy: false,
        state,
        started_at: AT,
        completed_at: None,
        message: String::new(),
        slots: 1,
        failed: std::collections::BTreeSet::new(),
    };
    service.update = Some(status(UpdateState::Updating));
    apply(&mut store, vec![put(service.clone())]).unwrap();
    let key = Key::Secret(Id::from_bits(1));
    assert!(matches!(
        expect_conflict(&store, removal(key)),
        Conflict::InUse { .. }
    ));
    service.update = Some(status(UpdateState::Completed));
    apply(&mut store, vec![put(service)]).unwrap();
    apply(&mut store, removal(key)).unwrap();
}

#[test]
fn secrets_and_configs_can_be_snapshotted_replayed_and_reverted() {
    let (mut store, _) = small_store();
    let empty = store.clone();
    let (secret, config) = (content::<SecretKind>(1, "key"), content::<ConfigKind>(2, "app"));
    let writes = vec![
        Write::create(secret.into()),
        Write::create(config.into()),
        put(with_both(&store, 1, 2)),
    ];
    let transaction = Transaction { at: AT, writes };
    let transaction = Transaction::from_bytes(&transaction.to_bytes()).unwrap();
    let (before, index) = (store.index(), store.index() + 1);
    let changes = store.apply(index, &transaction).unwrap();
    assert_ne!(store.digest(), empty.digest());
    let restored = Store::from_snapshot(&store.to_snapshot()).unwrap();
    assert_eq!(restored.digest(), store.digest());
    let found: &Arc<Secret> = restored.secrets().by_name("KEY").unwrap();
    assert_eq!(
        (found.spec.data.expose(), found.meta.version),
        (&b"key"[..], index)
    );
    let found: &Arc<Config> = restored.configs().get(Id::from_bits(2)).unwrap();
    assert_eq!(found.spec.data.expose(), b"app");
    assert!(matches!(
        expect_conflict(&restored, removal(Key::Config(found.id))),
        Conflict::InUse { .. }
    ));
    let mut replica = empty.clone();
    replica.replay(index, &changes);
    assert_eq!(replica.digest(), store.digest());
    replica.revert(before, &changes);
    assert_eq!(replica.digest(), empty.digest());
    assert!(replica.secrets().users(Id::from_bits(1)).next().is_none());
    let taken = replica.secrets().by_name("key");
    assert!(taken.is_none(), "reverting frees the name");
}

#[test]
fn active_task_blocks_removal_of_its_secret() {
    let (mut store, _) = small_store();
    create(&mut store, content::<SecretKind>(1, "key")).unwrap();
    let mut made = task(&store, 1, 1, "10.248.1.9");
    made.spec = with_both(&store, 1, 2).spec.task.into();
    create(&mut store, made.clone()).unwrap();
    let remove = |store: &Store| command::remove_content::<SecretKind>(store, Id::from_bits(1), AT);
    let refusal = remove(&store).unwrap_err().to_string();
    assert_eq!(refusal, "secret 'key' is in use by the following service: web");
    made.desired_state = TaskState::Shutdown;
    apply(&mut store, vec![put(made)]).unwrap();
    let removal = remove(&store).unwrap();
    apply(&mut store, removal.writes).unwrap();
}

#[test]
fn debug_output_does_not_contain_secret_data() {
    let spec = ContentSpec {
        name: "key".parse().unwrap(),
        labels: Labels::new(),
        data: Data::new(&b"hunter2"[..]),
    };
    let secret = Secret {
        id: SecretId::from_bits(1),
        meta: Meta::default(),
        spec,
    };
    let shown = format!(
        "{secret:?} {:?} {:?}",
        Object::Secret(Arc::new(secret.clone())),
        secret.spec.data
    );
    assert!(!shown.contains("hunter2") && !shown.contains("104"), "{shown}");
    assert_eq!(secret.spec.data.expose(), b"hunter2");
}
