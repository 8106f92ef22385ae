//! Commands that create, update and remove secrets and configs.

use std::collections::BTreeSet;

use mesh_model::content::{Content, ContentSpec, Data};
use mesh_model::id::{Entropy, Id};
use mesh_model::label;
use mesh_model::name::ContentName;
use mesh_model::object::{Meta, Task, UpdateState};
use mesh_model::spec::Labels;
use mesh_model::time::Timestamp;

use super::{find, validate};
use crate::command::refusal::Refusal;
use crate::store::{ContentKind, Expect, Key, Store, Transaction, Write};

/// Builds the transaction that creates a secret or config. Fails if the name is in use, or if the labels or the data
/// size are invalid.
pub fn create_content<K: ContentKind>(
    store: &Store,
    spec: ContentSpec,
    now: Timestamp,
    entropy: &mut dyn Entropy,
) -> Result<(Id<K>, Transaction), Refusal> {
    find::cluster(store)?;
    check_labels(store, &spec.labels)?;
    if !(1..=K::DATA_MAX).contains(&spec.data.len()) {
        return Err(Refusal::ContentSize { rule: K::DATA_RULE });
    }
    if K::table(store).by_name(spec.name.as_str()).is_some() {
        return Err(Refusal::ContentExists {
            kind: K::KIND,
            name: spec.name.to_string(),
        });
    }
    let content = Content::<K> {
        id: Id::new(entropy),
        meta: Meta::default(),
        spec,
    };
    let id = content.id;
    Ok((
        id,
        Transaction {
            at: now,
            writes: vec![Write::create(content.into())],
        },
    ))
}

/// Builds the transaction that replaces the labels of a secret or config.
///
/// Fails if `version` is stale, the labels are invalid, or `name` or `data` differ from the stored values.
pub fn update_content<K: ContentKind>(
    store: &Store,
    id: Id<K>,
    version: u64,
    name: &str,
    data: Option<&Data>,
    mut labels: Labels,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let old = find::content(store, id)?;
    if !old.meta.is_current(version) {
        return Err(Refusal::OutOfSequence);
    }
    let template = labels.remove(label::TEMPLATE);
    let differs =
        |data: &Data| *data != old.spec.data || template.as_ref() != old.spec.labels.get(label::TEMPLATE);
    if name != old.spec.name.as_str() || data.is_some_and(differs) {
        return Err(Refusal::OnlyLabels);
    }
    check_labels(store, &labels)?;
    labels.extend(
        old.spec
            .labels
            .get_key_value(label::TEMPLATE)
            .map(|(key, text)| (key.clone(), text.clone())),
    );
    let content = Content {
        spec: ContentSpec {
            labels,
            ..old.spec.clone()
        },
        ..Content::clone(old)
    };
    Ok(Transaction {
        at: now,
        writes: vec![Write::update(content.into())],
    })
}

/// Returns the name of the version of `base` that follows the version `number`. Fails if there can be none.
pub(super) fn next_version(base: &str, number: u32) -> Result<ContentName, Refusal> {
    let next = number.checked_add(1);
    let next = next.ok_or_else(|| {
        Refusal::invalid("name", format!("{base} already has the highest possible version"))
    })?;
    let name = format!("{base}.v{next}");
    name.parse()
        .map_err(|error| Refusal::invalid("name", format!("{name}: {error}")))
}

fn check_labels(store: &Store, labels: &Labels) -> Result<(), Refusal> {
    validate::labels(labels, "labels")?;
    validate::declared::<label::ContentValues>(&labels.clone().into(), store.cluster_version())
}

/// Builds the transaction that removes a secret or config. Fails if it does not exist or a service still uses it.
pub fn remove_content<K: ContentKind>(
    store: &Store,
    id: Id<K>,
    now: Timestamp,
) -> Result<Transaction, Refusal> {
    let content = find::content(store, id)?;
    let services = users(store, id);
    if !services.is_empty() {
        let name = content.spec.name.to_string();
        return Err(Refusal::ContentInUse {
            kind: K::KIND,
            name,
            services: services.into_iter().collect(),
        });
    }
    let dns = find::cluster(store)?
        .spec
        .labels
        .parsed()
        .acme_dns_secret
        .as_ref();
    if dns
        .and_then(|name| store.secrets().by_name(name))
        .is_some_and(|it| Key::Secret(it.id) == K::key(id))
    {
        let reason =
            "ACME uses it; select another secret or none with `meshctl swarm update --acme-dns-secret`";
        return Err(Refusal::invalid("secret", reason));
    }
    let expect = Expect::Version(content.meta.version);
    Ok(Transaction {
        at: now,
        writes: vec![Write::Delete {
            key: K::key(id),
            expect,
        }],
    })
}

/// Returns the names of the services that use the secret or config `id`. A service counts if its spec refers to `id`.
/// It also counts if one of its tasks refers to `id` and should still be running.
fn users<K: ContentKind>(store: &Store, id: Id<K>) -> BTreeSet<String> {
    let services = K::table(store).users(id);
    let tasks = store
        .tasks()
        .filter(|task| task.may_run() && references_content(task, id))
        .map(|task| task.service);
    let names = services.chain(tasks).filter_map(|service| store.service(service));
    let routed = store.services().filter(|service| {
        let is_updating = service
            .update
            .as_ref()
            .is_some_and(|it| it.state == UpdateState::Updating);
        let specs = service
            .previous_spec
            .as_deref()
            .filter(|_| is_updating)
            .into_iter()
            .chain([&service.spec]);
        specs
            .flat_map(|spec| K::table(store).of_routes(spec))
            .any(|it| it == id)
    });
    names
        .chain(routed)
        .map(|service| service.spec.name.to_string())
        .collect()
}

fn references_content<K: ContentKind>(task: &Task, id: Id<K>) -> bool {
    K::references(&task.spec).any(|(other, _)| other == id)
}
