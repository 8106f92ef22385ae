//! Docker's templates in the specs of services: `{{.Task.Slot}}` in a host name, an environment variable or the
//! source of a mount becomes the task's own. In configs and secrets that say so, also `{{env "X"}}`, `{{secret "x"}}`
//! and `{{config "x"}}`.

use crate::id::NodeId;
use crate::object::Task;

/// What stands between the braces cannot be filled in.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// It means nothing here.
    #[error(
        "template {{{{{action}}}}}: use .Service.ID, .Service.Name, .Node.ID, .Node.Hostname, .Task.ID, .Task.Name or \
         .Task.Slot; in secrets and configs also env \"NAME\", secret \"TARGET\" or config \"TARGET\""
    )]
    Unknown {
        /// What was written, cut to 64 characters.
        action: String,
    },
    /// The braces are not closed.
    #[error("template: \"{{{{\" without \"}}}}\"")]
    Open,
}

/// What a template asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// `.Service.ID`
    ServiceId,
    /// `.Service.Name`
    ServiceName,
    /// `.Node.ID`
    NodeId,
    /// `.Node.Hostname`
    NodeHostname,
    /// `.Task.ID`
    TaskId,
    /// `.Task.Name`
    TaskName,
    /// `.Task.Slot`; in a global service the node's id.
    TaskSlot,
    /// `env "NAME"`, in contents only.
    Env(String),
    /// `secret "TARGET"`, in contents only.
    Secret(String),
    /// `config "TARGET"`, in contents only.
    Config(String),
}

/// A piece of a text.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Part<'a> {
    Text(&'a str),
    Value(Value),
}

/// Whose values a task's templates get.
#[derive(Debug, Clone, Copy)]
pub struct TaskValues<'a> {
    /// The task.
    pub task: &'a Task,
    /// The node that it runs on.
    pub node: NodeId,
    /// Host name of that node.
    pub hostname: &'a str,
}

impl TaskValues<'_> {
    /// What a value is for this task; `None` for those of contents.
    pub fn get(&self, value: &Value) -> Option<String> {
        let Self { task, node, hostname } = self;
        Some(match value {
            Value::ServiceId => task.service.to_string(),
            Value::ServiceName => task.service_name.to_string(),
            Value::NodeId => node.to_string(),
            Value::NodeHostname => (*hostname).to_owned(),
            Value::TaskId => task.id.to_string(),
            Value::TaskName => task.name(),
            Value::TaskSlot if task.slot == 0 => node.to_string(),
            Value::TaskSlot => task.slot.to_string(),
            Value::Env(_) | Value::Secret(_) | Value::Config(_) => return None,
        })
    }

    /// A text of the task's spec with its templates filled in; one that [`check`] would refuse stays as it is.
    pub fn fill(&self, text: &str) -> String {
        let filled = parse(text).ok().and_then(|parts| {
            let piece = |part| match part {
                Part::Text(text) => Some(text.to_owned()),
                Part::Value(value) => self.get(&value),
            };
            parts.into_iter().map(piece).collect()
        });
        filled.unwrap_or_else(|| text.to_owned())
    }
}

/// Checks a text of a service's spec, in which only values of the task itself can be asked for.
pub fn check(text: &str) -> Result<(), TemplateError> {
    for part in parse(text)? {
        if let Part::Value(Value::Env(name) | Value::Secret(name) | Value::Config(name)) = part {
            return Err(TemplateError::Unknown { action: name.chars().take(64).collect() });
        }
    }
    Ok(())
}

/// A text with a letter in the place of each template, to check what is around them.
pub fn sample(text: &str) -> String {
    fill(text, |_| Ok::<_, TemplateError>("x".to_owned())).unwrap_or_else(|_| text.to_owned())
}

/// Whether a text becomes this one for some task.
pub fn may_become(text: &str, filled: &str) -> bool {
    let Ok(parts) = parse(text) else { return text == filled };
    // What is between two templates may be empty; there is something before the first, and after the last.
    let texts = parts.iter().filter_map(|part| match part {
        Part::Text(text) => Some(*text),
        Part::Value(_) => None,
    });
    let texts: Vec<_> = texts.collect();
    let Some((first, others)) = texts.split_first() else { return false };
    let Some(mut rest) = filled.strip_prefix(first) else { return false };
    let Some((last, between)) = others.split_last() else { return rest.is_empty() };
    for text in between {
        let Some((_, after)) = rest.split_once(text) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}

/// Fills in the templates of a text; `value` gives what each asks for, or an error.
pub fn fill<E: From<TemplateError>>(
    text: &str,
    mut value: impl FnMut(&Value) -> Result<String, E>,
) -> Result<String, E> {
    let mut filled = String::with_capacity(text.len());
    for part in parse(text)? {
        match part {
            Part::Text(text) => filled.push_str(text),
            Part::Value(asked) => filled.push_str(&value(&asked)?),
        }
    }
    Ok(filled)
}

fn parse(text: &str) -> Result<Vec<Part<'_>>, TemplateError> {
    let (mut parts, mut rest) = (Vec::new(), text);
    while let Some((before, after)) = rest.split_once("{{") {
        let (action, after) = after.split_once("}}").ok_or(TemplateError::Open)?;
        let (mut before, mut after) = (before, after);
        let mut inner = action;
        // Go trims the text beside "{{- " and " -}}".
        if let Some(trimmed) = inner.strip_prefix("- ") {
            (before, inner) = (before.trim_end(), trimmed);
        }
        if let Some(trimmed) = inner.strip_suffix(" -") {
            (after, inner) = (after.trim_start(), trimmed);
        }
        parts.push(Part::Text(before));
        let unknown = || TemplateError::Unknown { action: action.chars().take(64).collect() };
        parts.push(Part::Value(parse_action(inner.trim()).ok_or_else(unknown)?));
        rest = after;
    }
    parts.push(Part::Text(rest));
    Ok(parts)
}

fn parse_action(action: &str) -> Option<Value> {
    Some(match action {
        ".Service.ID" => Value::ServiceId,
        ".Service.Name" => Value::ServiceName,
        ".Node.ID" => Value::NodeId,
        ".Node.Hostname" => Value::NodeHostname,
        ".Task.ID" => Value::TaskId,
        ".Task.Name" => Value::TaskName,
        ".Task.Slot" => Value::TaskSlot,
        call => {
            let (function, argument) = call.split_once(char::is_whitespace)?;
            let argument = argument.trim();
            let quoted = |quote| argument.strip_prefix(quote)?.strip_suffix(quote);
            let name = quoted('"').or_else(|| quoted('`'))?;
            if name.is_empty() || name.contains(['"', '\\', '`']) {
                return None;
            }
            match function {
                "env" => Value::Env(name.to_owned()),
                "secret" => Value::Secret(name.to_owned()),
                "config" => Value::Config(name.to_owned()),
                _ => return None,
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(text: &str) -> Result<String, TemplateError> {
        fill(text, |value| Ok(format!("<{value:?}>")))
    }

    #[test]
    fn values_take_the_place_of_their_names() {
        for (text, becomes) in [
            ("plain } text {", "plain } text {"),
            ("web-{{.Task.Slot}}.{{ .Node.Hostname }}", "web-<TaskSlot>.<NodeHostname>"),
            ("a {{- .Task.ID -}} b", "a<TaskId>b"),
            ("{{env \"A B\"}}{{secret `key`}}", "<Env(\"A B\")><Secret(\"key\")>"),
        ] {
            assert_eq!(filled(text).as_deref(), Ok(becomes), "{text}");
        }
    }

    #[test]
    fn a_template_is_known_by_what_it_becomes() {
        let named = "{{.Service.Name}}-{{.Task.Slot}}-data";
        for (text, filled) in [("data", "data"), ("data-{{.Task.Slot}}", "data-12"), (named, "db-1-data")] {
            assert!(may_become(text, filled), "{text} {filled}");
        }
        for (text, filled) in [("data", "data2"), ("data-{{.Task.Slot}}", "date-1"), (named, "db-1-cache")] {
            assert!(!may_become(text, filled), "{text} {filled}");
        }
    }

    #[test]
    fn what_cannot_be_filled_in_is_refused() {
        assert_eq!(filled("a {{.Task.Slot"), Err(TemplateError::Open));
        for action in
            ["", ".Task", ".Service.Labels", "env", "env X", "env \"\"", "secret \"a", "if .Task.Slot"]
        {
            let error = filled(&format!("{{{{{action}}}}}")).unwrap_err();
            assert_eq!(error, TemplateError::Unknown { action: action.to_owned() }, "{action}");
        }
        assert!(check("{{secret \"key\"}}").is_err(), "no secret gets into a spec's own texts");
        assert!(check("{{.Node.ID}}").is_ok());
    }
}
