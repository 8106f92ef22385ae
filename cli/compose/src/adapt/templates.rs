//! Protects text that is meant for the application from being rendered as a Swarm template.

use std::sync::Arc;

use mesh_template::{Budget, Engine, TemplateError, ToValue, Value, map_field, tmap};

use crate::ComposeError;

/// The work budget for checking all templates of a project, in bytes.
pub const BUDGET: usize = 256 << 20;

/// A value with the length of an ID, so that a template can `slice` it.
const SAMPLE: &str = "xxxxxxxxxxxxxxxxxxxxxxxxx";

/// Escapes each `{{` in `text`, unless `text` is a valid Swarm template. Returns a warning about `key` if the escaped
/// text seems to be meant as a Swarm template.
pub fn escape(key: &str, text: &mut String, budget: &Budget) -> Option<ComposeError> {
    let rendered = text.contains("{{").then(|| render(text, budget))?;
    // `{{.}}` and `{{.Service}}` are valid, but print a whole map.
    if rendered
        .as_ref()
        .is_ok_and(|rendered| !rendered.contains("map[") || text.contains("map["))
    {
        return None;
    }
    *text = text.replace("{{", r#"{{"{{"}}"#);
    let error = rendered.err().filter(|_| {
        [".Service.", ".Node.", ".Task."]
            .iter()
            .any(|it| text.contains(it))
    })?;
    Some(ComposeError::new(
        key,
        format!("taken literally, because it is not a valid Swarm template: {error}"),
    ))
}

/// Renders `text` with sample values for the fields that `mesh_model::template` defines.
fn render(text: &str, budget: &Budget) -> Result<String, TemplateError> {
    let platform = tmap! { "Architecture" => SAMPLE, "OS" => SAMPLE };
    let data = tmap! {
        "Service" => tmap! { "ID" => SAMPLE, "Name" => SAMPLE, "Labels" => Value::Map(Arc::default()) },
        "Node" => tmap! { "ID" => SAMPLE, "Hostname" => SAMPLE, "Platform" => platform },
        "Task" => tmap! { "ID" => SAMPLE, "Name" => SAMPLE, "Slot" => SAMPLE },
    };
    let field = |value: &Value, name: &str| match value {
        Value::Map(labels) if labels.is_empty() => Ok(SAMPLE.to_value()),
        _ => map_field(value, name),
    };
    Engine::new(budget, field, Value::clone)
        .with_swarm_join()
        .parse(text)?
        .render(&data, BUDGET)
}
