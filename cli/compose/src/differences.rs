//! Warns where the files of a stack with Swarm's meaning would be read differently by `docker compose`.
//!
//! The files are loaded and converted with both meanings, and the resulting requests are compared.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::reader::child;
use crate::{ComposeError, Stack};

/// Maximum number of fields that one warning names.
const FIELDS_MAX: usize = 6;

/// Returns a warning for each object that differs between the two stacks. The warnings name fields but not values,
/// which may be secret.
pub fn warnings(swarm: &Stack, compose: &Stack) -> Vec<ComposeError> {
    let (ours, theirs) = (objects(swarm), objects(compose));
    let keys: BTreeSet<_> = ours.keys().chain(theirs.keys()).collect();
    let warning = |key: &String| {
        let effect = match (ours.get(key), theirs.get(key)) {
            (Some(ours), Some(theirs)) if ours == theirs => return None,
            (Some(ours), Some(theirs)) => {
                let found = between("", ours, theirs);
                let paths = found.iter().map(|(path, ..)| path.trim_start_matches("TaskTemplate."));
                let mut fields: Vec<_> =
                    paths.map(|it| it.trim_start_matches("ContainerSpec.")).take(FIELDS_MAX).collect();
                fields.extend((found.len() > FIELDS_MAX).then_some("…"));
                format!("use other values for {}", fields.join(", "))
            }
            (Some(_), None) => "not create this object".to_owned(),
            (None, _) => "also create this object".to_owned(),
        };
        Some(ComposeError::new(
            key,
            format!("`docker compose` would {effect}; pass `--dialect compose` for that meaning"),
        ))
    };
    keys.into_iter().filter_map(warning).collect()
}

/// Returns the requests of `stack` by their keys in the Compose file.
fn objects(stack: &Stack) -> BTreeMap<String, Value> {
    let lists = [
        ("service", json!(stack.services)),
        ("network", json!(stack.networks)),
        ("secret", json!(stack.secrets)),
        ("config", json!(stack.configs)),
    ];
    let mut objects = BTreeMap::new();
    for (kind, mut list) in lists {
        for object in list.as_array_mut().into_iter().flatten() {
            let name = object["Name"].as_str().unwrap_or_default().to_owned();
            make_comparable("", object);
            objects.insert(stack.keys.get(&(kind, name.clone())).cloned().unwrap_or(name), object.take());
        }
    }
    objects
}

/// Sorts the lists whose order has no effect, and turns the environment into a mapping.
fn make_comparable(name: &str, value: &mut Value) {
    match (name, &mut *value) {
        ("Args" | "Command" | "Test", _) => {}
        ("Env", Value::Array(lines)) => {
            let lines = lines.iter().filter_map(Value::as_str);
            *value = lines.map(|line| (line.split('=').next().unwrap_or(line), line)).collect();
        }
        (_, Value::Array(items)) => {
            items.sort_by_cached_key(Value::to_string);
            items.dedup();
        }
        (_, Value::Object(fields)) => {
            fields.iter_mut().for_each(|(name, value)| make_comparable(name, value));
        }
        _ => {}
    }
}

/// Returns the dotted path and both values of each field in which `one` and `other` differ. A missing field is null.
pub fn between<'a>(path: &str, one: &'a Value, other: &'a Value) -> Vec<(String, &'a Value, &'a Value)> {
    let (Value::Object(ones), Value::Object(others)) = (one, other) else {
        return vec![(path.to_owned(), one, other)];
    };
    let names: BTreeSet<_> =
        ones.keys().chain(others.keys()).filter(|it| ones.get(*it) != others.get(*it)).collect();
    names.into_iter().flat_map(|name| between(&child(path, name), &one[name], &other[name])).collect()
}
