//! Tests for secrets, configs and the services that reference them.

use mesh_model::content::{ContentSpec, Data};
use mesh_model::id::{ConfigId, ConfigKind, Id, SecretId, SecretKind};
use mesh_model::label;
use mesh_model::spec::{ConfigReference, FileTarget, Labels, SecretReference};

use super::*;
use crate::store::ContentKind;

fn spec(name: &str, bytes: usize) -> ContentSpec {
    ContentSpec {
        name: name.parse().unwrap(),
        labels: Labels::new(),
        data: Data::new(vec![7; bytes]),
    }
}

impl Fixture {
    fn content<K: ContentKind>(&mut self, name: &str, bytes: usize) -> Result<Id<K>, Refusal> {
        let (id, transaction) = create_content(&self.store, spec(name, bytes), AT, &mut self.entropy)?;
        self.apply(&transaction);
        Ok(id)
    }

    fn discard<K: ContentKind>(&mut self, id: Id<K>) -> Result<(), Refusal> {
        let transaction = remove_content(&self.store, id, AT)?;
        self.apply(&transaction);
        Ok(())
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

fn secret(secret: SecretId, name: &str, path: &str) -> SecretReference {
    SecretReference {
        secret,
        name: name.to_owned(),
        file: file(path),
    }
}

fn config(config: ConfigId, name: &str, path: &str) -> ConfigReference {
    ConfigReference {
        config,
        name: name.to_owned(),
        file: file(path),
    }
}

fn service_using(name: &str, secrets: Vec<SecretReference>, configs: Vec<ConfigReference>) -> ServiceSpec {
    let mut spec = service_spec(name, 1);
    (spec.task.container.secrets, spec.task.container.configs) = (secrets, configs);
    spec
}

#[test]
fn secret_and_config_size_limits_match_swarm() {
    let mut fixture = Fixture::new();
    for bytes in [0, 500 << 10] {
        assert_eq!(
            kind_and_message(fixture.content::<SecretKind>("a", bytes)),
            (
                RefusalKind::InvalidArgument,
                "secret data must be larger than 0 and less than 512000 bytes".into()
            )
        );
    }
    fixture.content::<SecretKind>("least", 1).unwrap();
    fixture.content::<SecretKind>("most", (500 << 10) - 1).unwrap();
    for bytes in [0, (1000 << 10) + 1] {
        assert_eq!(
            kind_and_message(fixture.content::<ConfigKind>("a", bytes)).1,
            "config data must be larger than 0 and at most 1024000 bytes"
        );
    }
    fixture.content::<ConfigKind>("most", 1000 << 10).unwrap();
}

#[test]
fn two_secrets_or_two_configs_cannot_share_a_name() {
    let mut fixture = Fixture::new();
    fixture.content::<SecretKind>("key", 1).unwrap();
    let taken = (RefusalKind::AlreadyExists, "secret key already exists".to_owned());
    assert_eq!(kind_and_message(fixture.content::<SecretKind>("key", 2)), taken);
    fixture.content::<ConfigKind>("key", 1).unwrap();
    assert_eq!(
        kind_and_message(fixture.content::<ConfigKind>("KEY", 1)).1,
        "config KEY already exists"
    );
    let without_cluster = create_content::<SecretKind>(&Store::default(), spec("key", 1), AT, &mut Seeded(1));
    assert_eq!(
        kind_and_message(without_cluster).1,
        "this cluster has not been initialized"
    );
}

#[test]
fn updating_config_requires_current_version_and_can_change_only_labels() {
    let mut fixture = Fixture::new();
    let id = fixture.content::<ConfigKind>("app", 3).unwrap();
    let labels = Labels::from([("a".to_owned(), "1".to_owned())]);
    let version = fixture.store.configs().get(id).unwrap().meta.version;
    let update = |store: &Store, version, name, data: Option<&[u8]>| {
        let data = data.map(Data::new);
        update_content(store, id, version, name, data.as_ref(), labels.clone(), AT)
    };
    let only = (
        RefusalKind::InvalidArgument,
        "only updates to Labels are allowed".to_owned(),
    );
    assert_eq!(
        kind_and_message(update(&fixture.store, version, "other", None)),
        only
    );
    assert_eq!(
        kind_and_message(update(&fixture.store, version, "app", Some(&[7, 7]))),
        only
    );
    assert_eq!(
        kind_and_message(update(&fixture.store, version + 1, "app", None)).0,
        RefusalKind::OutOfSequence
    );
    let transaction = update(&fixture.store, version, "app", Some(&[7, 7, 7])).unwrap();
    fixture.apply(&transaction);
    let found = fixture.store.configs().get(id).unwrap();
    assert_eq!(
        (&found.spec.labels, found.spec.data.expose()),
        (&labels, &[7, 7, 7][..])
    );
    let template = Labels::from([(label::TEMPLATE.to_owned(), "golang".to_owned())]);
    let version = found.meta.version;
    let data = Data::new(&[7, 7, 7][..]);
    let result = update_content(
        &fixture.store,
        id,
        version,
        "app",
        Some(&data),
        template.clone(),
        AT,
    );
    assert_eq!(
        kind_and_message(result),
        only,
        "an existing config cannot become a template"
    );
    fixture.apply(&update_content(&fixture.store, id, version, "app", None, template, AT).unwrap());
    assert!(
        !fixture.store.configs().get(id).unwrap().spec.view().is_template,
        "the template label is immutable"
    );
    let gone = update_content(
        &fixture.store,
        SecretId::from_bits(9),
        1,
        "x",
        None,
        Labels::new(),
        AT,
    );
    assert_eq!(
        kind_and_message(gone),
        (
            RefusalKind::NotFound,
            format!("secret {} not found", SecretId::from_bits(9))
        )
    );
}

#[test]
fn secret_in_use_cannot_be_removed_and_error_lists_services_using_it() {
    let mut fixture = Fixture::new();
    let key = fixture.content::<SecretKind>("key", 1).unwrap();
    let app = fixture.content::<ConfigKind>("app", 1).unwrap();
    let web = fixture
        .service(service_using("web", vec![secret(key, "key", "key")], vec![]))
        .unwrap();
    assert_eq!(
        kind_and_message(fixture.discard(key)),
        (
            RefusalKind::FailedPrecondition,
            "secret 'key' is in use by the following service: web".into()
        )
    );
    let api = fixture
        .service(service_using(
            "api",
            vec![secret(key, "key", "key")],
            vec![config(app, "app", "/app")],
        ))
        .unwrap();
    assert_eq!(
        kind_and_message(fixture.discard(key)).1,
        "secret 'key' is in use by the following services: api, web"
    );
    assert_eq!(
        kind_and_message(fixture.discard(app)).1,
        "config 'app' is in use by the following service: api"
    );
    for service in [web, api] {
        let transaction = remove_service(&fixture.store, service, AT).unwrap();
        fixture.apply(&transaction);
    }
    fixture.discard(key).unwrap();
    fixture.discard(app).unwrap();
    assert_eq!(kind_and_message(fixture.discard(app)).0, RefusalKind::NotFound);
}

#[test]
fn service_rejects_unknown_secret_or_config_references() {
    let mut fixture = Fixture::new();
    let key = fixture.content::<SecretKind>("key", 1).unwrap();
    let app = fixture.content::<ConfigKind>("app", 1).unwrap();
    let other = SecretId::from_bits(9);
    for (secrets, configs, refusal) in [
        (vec![secret(key, "kez", "a")], vec![], "secret not found: kez"),
        (
            vec![
                secret(other, "key", "a"),
                secret(key, "key", "b"),
                secret(other, "x", "c"),
            ],
            vec![],
            "secrets not found: key, x",
        ),
        (vec![], vec![config(app, "ap", "/a")], "config not found: ap"),
    ] {
        let refused = kind_and_message(fixture.service(service_using("web", secrets, configs)));
        assert_eq!(refused, (RefusalKind::InvalidArgument, refusal.to_owned()));
    }
    let id = fixture.service(service_spec("web", 1)).unwrap();
    let update = fixture.update(id, |spec| {
        spec.task.container.secrets = vec![secret(other, "gone", "a")];
    });
    assert_eq!(kind_and_message(update).1, "secret not found: gone");
}

#[test]
fn service_is_rejected_if_secrets_or_configs_have_same_target() {
    let mut fixture = Fixture::new();
    let key = fixture.content::<SecretKind>("key", 1).unwrap();
    let app = fixture.content::<ConfigKind>("app", 1).unwrap();
    let conflict = "have a conflicting target:";
    for (secrets, configs, refusal) in [
        (
            vec![secret(key, "key", "a"), secret(key, "key", "./a")],
            vec![],
            format!("secret references 'key' and 'key' {conflict} './a'"),
        ),
        (
            vec![secret(key, "key", "a")],
            vec![config(app, "app", "run/secrets//a")],
            format!("config references 'key' and 'app' {conflict} 'run/secrets//a'"),
        ),
        (
            vec![],
            vec![config(app, "app", "/a"), config(app, "app", "a")],
            format!("config references 'app' and 'app' {conflict} 'a'"),
        ),
    ] {
        assert_eq!(
            kind_and_message(fixture.service(service_using("web", secrets, configs))).1,
            refusal
        );
    }
    let both = vec![config(app, "app", "/a"), config(app, "app", "/b")];
    fixture
        .service(service_using(
            "web",
            vec![secret(key, "key", "a"), secret(key, "key", "/etc/key")],
            both,
        ))
        .unwrap();
}

/// A function that sets an invalid value in a `FileTarget`, which describes where and how a secret or config is
/// mounted.
type Change<'a> = &'a dyn Fn(&mut FileTarget);

#[test]
fn secret_is_rejected_if_its_path_or_owner_or_mode_is_invalid() {
    let mut fixture = Fixture::new();
    let key = fixture.content::<SecretKind>("key", 1).unwrap();
    let changed = |change: &dyn Fn(&mut FileTarget)| {
        let mut reference = secret(key, "key", "key");
        change(&mut reference.file);
        service_using("web", vec![reference], vec![])
    };
    let cases: [(Change<'_>, &str); 7] = [
        (&|file| file.path.clear(), "\"\" is not a valid file name"),
        (
            &|file| file.path = "dir/".into(),
            "\"dir/\" is not a valid file name",
        ),
        (
            &|file| file.path = "a/../b".into(),
            "\"a/../b\" must not contain \"..\"",
        ),
        (
            &|file| file.path = "a\0".into(),
            "\"a\\0\" is not a valid file name",
        ),
        (
            &|file| file.uid.clear(),
            "uid \"\" is not a valid numeric ID or name",
        ),
        (
            &|file| file.gid = "a b".into(),
            "gid \"a b\" is not a valid numeric ID or name",
        ),
        (
            &|file| file.mode = 0o10_000,
            "mode 10000 must be at most 7777 (octal)",
        ),
    ];
    for (change, reason) in cases {
        let refusal = format!("invalid target of secret key: {reason}");
        assert_eq!(kind_and_message(fixture.service(changed(change))).1, refusal);
    }
    let many = (0..=REFERENCES_MAX)
        .map(|at| secret(key, "key", &at.to_string()))
        .collect();
    let refusal = "invalid secrets: 257 entries exceed the limit of 256";
    assert_eq!(
        kind_and_message(fixture.service(service_using("web", many, vec![]))).1,
        refusal
    );
}
