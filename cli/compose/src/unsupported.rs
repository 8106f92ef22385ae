//! Reports the keys that the schema marks as ignored or unsupported.

use serde_json::Value;

use crate::ComposeError;
use crate::keys::Shape;
use crate::reader::child;

/// Adds a warning for each ignored key in `value`, which has the schema `shape` and the dotted path `path`. Fails at
/// the first unsupported key.
pub fn check(
    shape: &Shape,
    value: &Value,
    path: &str,
    warnings: &mut Vec<ComposeError>,
) -> Result<(), ComposeError> {
    match (shape, shape.keys(), value) {
        (Shape::Ignored(reason), ..) => warnings.push(ComposeError::new(path, format!("ignored: {reason}"))),
        (Shape::Unsupported(hint), ..) => {
            return Err(ComposeError::new(path, format!("not supported: {hint}")));
        }
        (Shape::Mapping(keys), _, Value::Object(fields)) => {
            for (key, value) in keys
                .list
                .iter()
                .filter_map(|key| Some((key, fields.get(key.name)?)))
            {
                check(&key.shape, value, &child(path, key.name), warnings)?;
            }
        }
        (_, Some(keys), Value::Object(entries)) => {
            for (name, entry) in entries {
                check(&Shape::Mapping(keys), entry, &child(path, name), warnings)?;
            }
        }
        (_, Some(keys), Value::Array(items)) => {
            for (at, item) in items.iter().enumerate() {
                check(
                    &Shape::Mapping(keys),
                    item,
                    &child(path, &at.to_string()),
                    warnings,
                )?;
            }
        }
        _ => {}
    }
    Ok(())
}
