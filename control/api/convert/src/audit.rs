//! Describes a transaction as audit records, with the field names of the API.

use std::collections::BTreeSet;

use mesh_core::content::Content;
use mesh_core::object::{Cluster, Network, Node, Service, VolumeSet};
use mesh_core::store::{AuditRecord, ContentKind, Key, Object, Store, Transaction, Write};
use mesh_core::user::Users;
use serde_json::{Value, json};

use crate::{cluster, service};

/// The fields whose keys the client chooses. They count as one field, which bounds the size of a record.
const MAPS: [&str; 3] = ["Labels", "Options", "Sysctls"];

/// The state of an object that a client can change.
struct Subject {
    kind: &'static str,
    id: String,
    name: String,
    /// The values to compare. They can be confidential, and are never copied into a record.
    fields: Value,
}

/// Returns one record for each object that `transaction` changes in `store`, except for tasks. The caller fills in
/// the user and the node.
pub fn records(store: &Store, transaction: &Transaction) -> Vec<AuditRecord> {
    let mut records = Vec::new();
    for write in &transaction.writes {
        let (key, new) = match write {
            Write::Put { object, .. } => (object.key(), Some(object)),
            Write::Delete { key, .. } => (*key, None),
            Write::Audit(_) => continue,
        };
        let old = stored(store, key);
        match (&old, new) {
            (Some(Object::Cluster(old)), Some(Object::Cluster(new))) if old.users != new.users => {
                records.extend(
                    missing_users(new.users.as_ref(), old.users.as_ref()).map(|user| record("create", user)),
                );
                records.extend(
                    missing_users(old.users.as_ref(), new.users.as_ref()).map(|user| record("remove", user)),
                );
            }
            _ => records.extend(compare(old.as_ref().and_then(subject), new.and_then(subject))),
        }
    }
    records.into_iter().map(|record| AuditRecord { at: transaction.at, ..record }).collect()
}

fn compare(old: Option<Subject>, new: Option<Subject>) -> Option<AuditRecord> {
    match (old, new) {
        (None, None) => None,
        (None, Some(new)) => Some(record("create", new)),
        (Some(old), None) => Some(record("remove", old)),
        (Some(old), Some(new)) => {
            let mut fields = Vec::new();
            add_changed_fields("", &old.fields, &new.fields, &mut fields);
            (!fields.is_empty()).then(|| AuditRecord { fields, ..record("update", new) })
        }
    }
}

fn record(action: &str, Subject { kind, id, name, .. }: Subject) -> AuditRecord {
    AuditRecord { action: action.to_owned(), kind: kind.to_owned(), id, name, ..AuditRecord::default() }
}

/// Adds the dotted path of each field that differs. An array counts as one field.
fn add_changed_fields(path: &str, old: &Value, new: &Value, changed: &mut Vec<String>) {
    if old == new {
        return;
    }
    let keys: BTreeSet<_> =
        [old, new].into_iter().filter_map(Value::as_object).flat_map(|fields| fields.keys()).collect();
    if keys.is_empty() || MAPS.iter().any(|map| path.ends_with(map)) {
        changed.push(path.to_owned());
        return;
    }
    for key in keys {
        let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
        add_changed_fields(&path, &old[key], &new[key], changed);
    }
}

fn stored(store: &Store, key: Key) -> Option<Object> {
    match key {
        Key::Cluster => store.cluster().cloned().map(Object::Cluster),
        Key::Node(id) => store.node(id).cloned().map(Object::Node),
        Key::Network(id) => store.network(id).cloned().map(Object::Network),
        Key::Service(id) => store.service(id).cloned().map(Object::Service),
        Key::Secret(id) => store.secrets().get(id).cloned().map(Object::Secret),
        Key::Config(id) => store.configs().get(id).cloned().map(Object::Config),
        Key::VolumeSet(id) => store.volume_set(id).cloned().map(Object::VolumeSet),
        Key::Task(_) => None,
    }
}

/// Returns `None` for a task, and for a network that is marked as removed.
fn subject(object: &Object) -> Option<Subject> {
    match object {
        Object::Cluster(found) => Some(cluster_subject(found)),
        Object::Node(found) => Some(node_subject(found)),
        Object::Network(found) => (!found.is_removed).then(|| network_subject(found)),
        Object::Service(found) => Some(service_subject(found)),
        Object::Secret(found) => Some(content_subject(found)),
        Object::Config(found) => Some(content_subject(found)),
        Object::VolumeSet(found) => Some(volume_subject(found)),
        Object::Task(_) => None,
    }
}

/// Returns the users that are in `users` but not in `others`.
fn missing_users(users: Option<&Users>, others: Option<&Users>) -> impl Iterator<Item = Subject> {
    let names = users.into_iter().flat_map(|users| users.by_name.keys());
    names.filter(move |name| !others.is_some_and(|others| others.by_name.contains_key(*name))).map(|name| {
        Subject { kind: "user", id: name.to_string(), name: name.to_string(), fields: Value::Null }
    })
}

fn cluster_subject(found: &Cluster) -> Subject {
    let mut fields = json!(cluster::show(found, None).spec);
    fields["JoinTokens"] =
        json!({"Worker": found.worker_token.expose(), "Manager": found.manager_token.expose()});
    fields["UnlockKey"] = json!(found.unlock_key.expose());
    fields["ClusterVersion"] = json!(found.version);
    Subject { kind: "cluster", id: found.id.to_string(), name: "default".to_owned(), fields }
}

fn node_subject(Node { id, spec, description, .. }: &Node) -> Subject {
    let fields = json!({
        "Name": spec.name,
        "Labels": spec.labels,
        "Role": spec.role.as_str(),
        "Availability": crate::node::availability_name(spec.availability),
    });
    let name = spec.name.as_ref().unwrap_or(&description.hostname).clone();
    Subject { kind: "node", id: id.to_string(), name, fields }
}

fn network_subject(Network { id, spec, .. }: &Network) -> Subject {
    Subject { kind: "network", id: id.to_string(), name: spec.name.to_string(), fields: Value::Null }
}

fn service_subject(Service { id, spec, rebalance, .. }: &Service) -> Subject {
    let mut fields = json!(service::show_spec(spec));
    fields["RegistryAuth"] = json!(spec.registry_login.expose());
    fields["Rebalance"] = json!(rebalance.as_ref().map(|rebalance| rebalance.started_at.0));
    Subject { kind: "service", id: id.to_string(), name: spec.name.to_string(), fields }
}

fn content_subject<K: ContentKind>(Content { id, spec, .. }: &Content<K>) -> Subject {
    let fields = json!({"Labels": spec.labels});
    Subject { kind: K::KIND.as_str(), id: id.to_string(), name: spec.name.to_string(), fields }
}

fn volume_subject(set: &VolumeSet) -> Subject {
    let fields = json!({"Node": set.node.to_string(), "Move": set.transfer.is_some()});
    let name = set.names.first().cloned().unwrap_or_default();
    Subject { kind: "volume", id: set.id.to_string(), name, fields }
}
