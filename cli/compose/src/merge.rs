//! Lays one file over another, by the rules of docker's client: texts and numbers are replaced, lists grow, ports, mounts,
//! secrets and configs are told apart by what they are for. Where its client loses something that nobody took back, it
//! stays here: a port with another protocol, the aliases of a network, the options of a log driver.

use serde_json::{Map, Value, json};

use super::keys::{Key, Keys, SERVICE, Shape};
use super::reader::is_blank;

type Fields = Map<String, Value>;

/// Lays the sections of a further file over those that there are. What is beside the sections is the first file's.
pub fn merge(base: &mut Fields, over: Fields) {
    for (section, entries) in over {
        let Value::Object(entries) = entries else { continue };
        if section.starts_with("x-") {
            continue;
        }
        let Some(known) = base.entry(section.clone()).or_insert_with(|| json!({})).as_object_mut() else {
            continue;
        };
        for (name, entry) in entries {
            match (known.get_mut(&name), entry) {
                (Some(Value::Object(service)), Value::Object(entry)) if section == "services" => {
                    merge_service(service, entry);
                }
                (_, entry) => {
                    known.insert(name, entry);
                }
            }
        }
    }
}

fn merge_service(base: &mut Fields, mut over: Fields) {
    // These are put in order by any other file that has the service.
    for name in ["ports", "volumes", "secrets", "configs"] {
        if base.contains_key(name) {
            over.entry(name).or_insert_with(|| json!([]));
        }
    }
    // Options are for one driver.
    let driver = |service: &Fields| service.get("logging")?.get("driver")?.as_str().map(str::to_owned);
    if let (Some(known), Some(other)) = (driver(base), driver(&over))
        && known != other
    {
        base.remove("logging");
    }
    merge_fields(&SERVICE, base, over);
}

fn merge_fields(keys: &Keys, base: &mut Fields, over: Fields) {
    for (name, over) in over {
        match base.get_mut(&name) {
            Some(base) => merge_value(keys.list.iter().find(|key| key.name == name), base, over),
            None => {
                base.insert(name, over);
            }
        }
    }
}

/// Merges the values of a key; one that is not in the table is an extension.
fn merge_value(key: Option<&Key>, base: &mut Value, over: Value) {
    let Some(key) = key else { return merge_extension(base, over) };
    match (&key.shape, key.shape.keys(), base, over) {
        (Shape::Command | Shape::Test, _, base, over) if !is_blank(&over) => *base = over,
        (Shape::Ports | Shape::Volumes | Shape::Files, _, Value::Array(base), Value::Array(over)) => {
            merge_by_purpose(&key.shape, base, over);
        }
        (Shape::Networks, _, Value::Object(base), Value::Object(over)) => merge_networks(base, over),
        (Shape::Variables, _, Value::Object(base), Value::Object(over)) => {
            for (name, value) in over {
                if !is_blank(&value) || base.get(&name).is_none_or(Value::is_null) {
                    base.insert(name, value);
                }
            }
        }
        (Shape::Labels | Shape::Options | Shape::Ulimits, _, Value::Object(base), Value::Object(over)) => {
            base.extend(over);
        }
        (_, Some(keys), Value::Object(base), Value::Object(over)) => merge_fields(keys, base, over),
        (_, _, Value::Array(base), Value::Array(over)) => base.extend(over),
        (Shape::Integer | Shape::Number, _, base, over) if key.is_kept => *base = over,
        (_, _, base, over) if !is_blank(&over) => *base = over,
        _ => {}
    }
}

fn merge_extension(base: &mut Value, over: Value) {
    match (base, over) {
        (Value::Object(base), Value::Object(over)) => {
            for (name, over) in over {
                match base.get_mut(&name) {
                    Some(base) => merge_extension(base, over),
                    None => {
                        base.insert(name, over);
                    }
                }
            }
        }
        (Value::Array(base), Value::Array(over)) => base.extend(over),
        (base, over) => *base = over,
    }
}

/// Merges the networks that a service joins: what the other file says about one replaces what is known.
fn merge_networks(base: &mut Fields, over: Fields) {
    for (name, over) in over {
        match (base.get_mut(&name), over) {
            (Some(Value::Object(base)), Value::Object(over)) => base.extend(over),
            (Some(_), Value::Null) => {}
            (_, over) => {
                base.insert(name, over);
            }
        }
    }
}

/// Merges lists whose items have a purpose that only one can have; the last one has it.
fn merge_by_purpose(shape: &Shape, base: &mut Vec<Value>, over: Vec<Value>) {
    let mut merged: Vec<Value> = Vec::new();
    for item in base.drain(..).chain(over) {
        match merged.iter_mut().find(|known| purpose(shape, known) == purpose(shape, &item)) {
            Some(known) => *known = item,
            None => merged.push(item),
        }
    }
    merged.sort_by_key(|item| {
        let (number, text, _) = purpose(shape, item);
        (number, if matches!(shape, Shape::Ports) { String::new() } else { text })
    });
    *base = merged;
}

/// What an item is for: the port that it publishes, the place of a mount, the secret or config that it makes a file.
fn purpose(shape: &Shape, item: &Value) -> (u64, String, u64) {
    let text = |name: &str| item.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    let number = |name: &str| item.get(name).and_then(Value::as_u64).unwrap_or_default();
    match shape {
        Shape::Ports => match number("published") {
            0 => (0, text("protocol"), number("target")),
            published => (published, text("protocol"), 0),
        },
        Shape::Volumes => (0, text("target"), 0),
        _ => (0, text("source"), 0),
    }
}
