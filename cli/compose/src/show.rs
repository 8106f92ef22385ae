//! Formats a Compose file for `stack config`, with keys in schema order and with durations and sizes as strings.

use crate::yaml::{Node, key_order, write};
use serde_json::{Map, Value};

use super::keys::{FILE_KEYS, Keys, Shape};
use crate::notation::units::go_duration;

/// Formats a parsed Compose file as YAML. `file` must already be normalized and merged with any override files.
/// If `escapes` is set, the dollar signs in values are doubled, so that reading the output gives the same values.
pub fn show(file: &Map<String, Value>, escapes: bool) -> String {
    let mut node = mapping(&FILE_KEYS, file);
    if escapes {
        escape(&mut node);
    }
    write(&node)
}

fn escape(node: &mut Node) {
    match node {
        Node::Scalar(Value::String(text)) => *text = text.replace('$', "$$"),
        Node::Scalar(_) => {}
        Node::List(items) => items.iter_mut().for_each(escape),
        Node::Mapping(entries) => entries.iter_mut().for_each(|(_, value)| escape(value)),
    }
}

fn mapping(keys: &Keys, fields: &Map<String, Value>) -> Node {
    let known = keys.list.iter().filter_map(|key| {
        let value = fields.get(key.name)?;
        Some((key.name.to_owned(), node(&key.shape, value)))
    });
    let is_known = |name: &str| keys.list.iter().any(|key| key.name == name);
    let others = sorted(fields).filter(|(name, _)| !is_known(name));
    let others = others.filter(|(name, value)| *name != crate::adapt::CLIENT_PATH_KEY || **value != false);
    Node::Mapping(
        known
            .chain(others.map(|(name, value)| (name.clone(), any(value))))
            .collect(),
    )
}

fn node(shape: &Shape, value: &Value) -> Node {
    match (shape, shape.keys(), value) {
        (Shape::Duration, _, Value::Number(nanos)) => {
            Node::Scalar(go_duration(nanos.as_i64().unwrap_or_default()).into())
        }
        (Shape::Size, _, Value::Number(bytes)) => Node::Scalar(bytes.to_string().into()),
        (
            Shape::Networks | Shape::Dependencies | Shape::Ulimits | Shape::Named(_),
            Some(keys),
            Value::Object(entries),
        ) => {
            let entry = |(name, value): (&String, &Value)| match value {
                Value::Object(fields) => (name.clone(), mapping(keys, fields)),
                value => (name.clone(), any(value)),
            };
            Node::Mapping(sorted(entries).map(entry).collect())
        }
        (_, Some(keys), Value::Object(fields)) => mapping(keys, fields),
        (_, Some(keys), Value::Array(items)) => {
            let item = |item: &Value| {
                item.as_object()
                    .map_or_else(|| any(item), |fields| mapping(keys, fields))
            };
            Node::List(items.iter().map(item).collect())
        }
        (_, _, value) => any(value),
    }
}

fn any(value: &Value) -> Node {
    match value {
        Value::Array(items) => Node::List(items.iter().map(any).collect()),
        Value::Object(fields) => Node::Mapping(
            sorted(fields)
                .map(|(name, value)| (name.clone(), any(value)))
                .collect(),
        ),
        scalar => Node::Scalar(scalar.clone()),
    }
}

fn sorted(fields: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    let mut fields: Vec<_> = fields.iter().collect();
    fields.sort_by(|(one, _), (other, _)| key_order(one, other));
    fields.into_iter()
}
