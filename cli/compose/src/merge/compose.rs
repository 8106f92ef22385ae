//! Merges files with the rules of `docker compose`.
//!
//! Mappings are merged key by key. Scalars and commands are replaced, even by `false`, zero or an empty value. Lists
//! are appended, and an item replaces an earlier item with the same [`identity`].

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::Fields;
use crate::keys::{Key, Shape};
use crate::reader::is_blank;

/// Merges `over` into `base`. Both mappings have the schema `shape`.
pub fn merge_fields(shape: &Shape, base: &mut Fields, over: Fields) {
    for (name, over) in over {
        let inner = key(shape, &name).shape;
        let base = base.entry(&name).or_insert(Value::Null);
        let is_replaced = match (shape, inner) {
            (Shape::Variables | Shape::Ulimits, _) | (_, Shape::Command | Shape::Test) => true,
            // Logging options are specific to a driver.
            (Shape::Mapping(_), _) if name == "logging" => base
                .get("driver")
                .zip(over.get("driver"))
                .is_some_and(|(old, new)| old != new),
            _ => false,
        };
        match (base, over) {
            (base, over) if is_replaced => *base = over,
            (_, Value::Null) => {}
            (Value::Object(base), Value::Object(over)) => merge_fields(&inner, base, over),
            (Value::Array(base), Value::Array(over)) if name == "config" => merge_subnets(base, over),
            (Value::Array(base), Value::Array(over)) => {
                // Skip repeated items only in extensions. `normalize` handles the other lists.
                let known: BTreeSet<_> = base
                    .iter()
                    .filter(|_| matches!(inner, Shape::Text))
                    .map(Value::to_string)
                    .collect();
                base.extend(over.into_iter().filter(|item| !known.contains(&item.to_string())));
            }
            (base, over) => *base = over,
        }
    }
}

/// Replaces a network's subnets with those of `over`. A subnet that is in both lists keeps its other settings.
fn merge_subnets(base: &mut Vec<Value>, mut over: Vec<Value>) {
    let mut known: BTreeMap<_, _> = base.drain(..).map(|it| (it["subnet"].to_string(), it)).collect();
    for subnet in &mut over {
        if let (Some(Value::Object(mut old)), Value::Object(new)) =
            (known.remove(&subnet["subnet"].to_string()), subnet)
        {
            old.append(new);
            *new = old;
        }
    }
    *base = over;
}

/// Removes the overridden list items and the blank values from a merged mapping with the schema `shape`.
pub fn normalize(shape: &Shape, fields: &mut Fields) {
    fields.retain(|name, value| {
        let key = key(shape, name);
        match value {
            Value::Object(fields) => normalize(&key.shape, fields),
            Value::Array(items) => normalize_list(&key, items),
            Value::Null if !key.name.is_empty() => return false,
            _ => {}
        }
        // `adapt::behaviour` distinguishes these keys from absent ones even if they are empty.
        key.keeps_blank || matches!(key.name, "entrypoint" | "deploy") || !is_blank(value)
    });
}

fn normalize_list(key: &Key, items: &mut Vec<Value>) {
    let mut positions = BTreeMap::new();
    for mut item in std::mem::take(items) {
        if let Value::Object(fields) = &mut item {
            normalize(&key.shape, fields);
        }
        let at = identity(key, &item).map(|id| *positions.entry(id.to_string()).or_insert(items.len()));
        match at.and_then(|at| items.get_mut(at)) {
            Some(earlier) => *earlier = item,
            None => items.push(item),
        }
    }
}

/// Returns the value that two items of the list `key` must not share, or `None` if the list can repeat items.
fn identity(key: &Key, item: &Value) -> Option<Value> {
    let text = |name: &str, default: &'static str| item[name].as_str().unwrap_or(default);
    Some(match key.shape {
        Shape::Ports => {
            json!([
                text("host_ip", "0.0.0.0"),
                item["published"],
                item["target"],
                text("protocol", "tcp")
            ])
        }
        Shape::Volumes => text("target", "").trim_end_matches('/').into(),
        Shape::Files => {
            let dir = std::path::Path::new(if key.name == "secrets" {
                "/run/secrets"
            } else {
                "/"
            });
            dir.join(item.get("target").unwrap_or(&item["source"]).as_str()?)
                .to_str()
                .into()
        }
        Shape::Devices => item.as_str()?.split(':').take(2).last().into(),
        Shape::Paths(_) => item.get("path").unwrap_or(item).clone(),
        Shape::StringOrList if key.name == "tmpfs" => item.as_str()?.split(':').next().into(),
        Shape::StringList | Shape::StringOrList | Shape::Hosts | Shape::List(_) => item.clone(),
        _ => return None,
    })
}

/// Returns the schema of the entry `name` of a mapping with the schema `shape`. The result has an empty name if the user
/// chooses the entry's name.
fn key(shape: &Shape, name: &str) -> Key {
    let free = |shape| Key {
        name: "",
        shape,
        keeps_blank: true,
    };
    match (shape, shape.keys()) {
        (Shape::Named(_) | Shape::Networks | Shape::Dependencies | Shape::Ulimits, Some(keys)) => {
            free(Shape::Mapping(keys))
        }
        (_, keys) => {
            let known = keys.and_then(|keys| keys.list.iter().find(|key| key.name == name));
            known.copied().unwrap_or(free(Shape::Text))
        }
    }
}
