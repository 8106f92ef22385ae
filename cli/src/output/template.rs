//! Go templates for `--format`, with the functions that Docker's CLI provides.

pub mod go_value;

use mesh_template::{Budget, Engine, ToValue, Value, map_field};
use serde::de::DeserializeOwned;
use serde_json::Value as Json;

use self::go_value::{display, to_json, typed, untyped};
use crate::error::CliError;

/// A parsed `--format` template.
pub struct Template {
    /// The parsed template that is used when the input is modelled on Docker's Go structs. With this template, a
    /// missing map key is not an error.
    typed: mesh_template::Template,
    /// The parsed template for plain JSON data. A missing key is an error.
    untyped: mesh_template::Template,
}

impl Template {
    /// Parses a template. `\t` and `\n` stand for a tab and a newline.
    pub fn parse(text: &str) -> Result<Self, CliError> {
        Self::parse_with(text, apply)
    }

    /// Parses a template for the header row of a table. As in Docker, every template function except `pad` returns the
    /// column heading unchanged.
    pub fn parse_header(text: &str) -> Result<Self, CliError> {
        Self::parse_with(text, |name, args| {
            if name == "pad" {
                apply(name, args)
            } else {
                args.first().cloned()
            }
        })
    }

    fn parse_with(text: &str, apply: fn(&str, &[Value]) -> Option<Value>) -> Result<Self, CliError> {
        let text = text.replace("\\t", "\t").replace("\\n", "\n");
        let parse = |field| {
            let mut engine = Engine::new(&Budget::new(usize::MAX), field, display)
                .formatter("printf", go_value::printf_argument);
            for name in [
                "json", "join", "split", "lower", "upper", "title", "pad", "truncate",
            ] {
                engine = engine.function(name, move |args| {
                    apply(name, args)
                        .ok_or_else(|| format!("wrong number or type of arguments for function {name}"))
                });
            }
            engine.parse(&text)
        };
        Ok(Self {
            typed: parse(go_value::field)?,
            untyped: parse(map_field)?,
        })
    }

    /// Renders the template with `data`, which consists of plain maps, lists and scalars. Fails if the template refers
    /// to a missing key.
    pub fn render(&self, data: &Value) -> Result<String, CliError> {
        Ok(self.untyped.render(data, usize::MAX)?)
    }

    /// Renders the template with `json`. The template sees the data as Docker's Go struct for the API type `T`.
    ///
    /// If rendering fails, this retries with the plain JSON, as `docker inspect` does. The retry lets a template use
    /// `range` over the fields of a struct.
    pub fn render_as<T: DeserializeOwned>(&self, json: &Json) -> Result<String, CliError> {
        let rendered = self.typed.render(&typed::<T>(json), usize::MAX);
        Ok(rendered.or_else(|error| self.render(&untyped(json)).map_err(|_| error))?)
    }
}

/// Formats `json` for the `--format` flag. Returns plain JSON if `format` is `"json"`. Otherwise, renders `format` as a
/// template, treating the data as a `T`.
pub fn formatted<T: DeserializeOwned>(format: &str, json: &Json) -> Result<String, CliError> {
    if format == "json" {
        Ok(json.to_string())
    } else {
        Template::parse(format)?.render_as::<T>(json)
    }
}

/// Calls one of Docker's template functions. Returns `None` if the number or types of the arguments are wrong.
/// Also returns `None` if `name` is unknown or a length argument is negative.
fn apply(name: &str, args: &[Value]) -> Option<Value> {
    let text = |value: &Value| display(value).to_string();
    let count = |value: &Value| usize::try_from(value.as_int()?).ok();
    let result = match (name, args) {
        ("json", [value]) => to_json(value),
        ("join", [Value::List(items), Value::String(separator)]) => {
            items.iter().map(text).collect::<Vec<_>>().join(separator)
        }
        ("split", [Value::String(source), Value::String(separator)]) => {
            let parts = source
                .split(&**separator)
                .filter(|part| !(separator.is_empty() && part.is_empty()));
            return Some(Value::List(parts.map(ToValue::to_value).collect()));
        }
        ("lower", [value]) => text(value).to_lowercase(),
        ("upper", [value]) => text(value).to_uppercase(),
        ("title", [value]) => text(value)
            .split_inclusive(|c: char| !c.is_alphanumeric() && c != '_')
            .map(super::text::title)
            .collect(),
        ("pad", [Value::String(source), _, _]) if source.is_empty() => String::new(),
        ("pad", [Value::String(source), before, after]) => {
            [&" ".repeat(count(before)?), &**source, &" ".repeat(count(after)?)].concat()
        }
        ("truncate", [Value::String(source), length]) => {
            source[..source.floor_char_boundary(count(length)?)].to_owned()
        }
        _ => return None,
    };
    Some(result.to_value())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn filled(template: &str) -> String {
        let data = json!({"ID": "abc", "Spec": {"Name": "web", "Labels": {"a": "1"}}, "Ports": [80, 81], "On": true,
            "Empty": []});
        Template::parse(template)
            .and_then(|template| template.render(&untyped(&data)))
            .unwrap_or_else(|error| error.to_string())
    }

    #[test]
    fn templates_render_like_go() {
        for (template, text) in [
            ("{{.ID}}: {{ .Spec.Name }}", "abc: web"),
            ("{{json .Spec}}", r#"{"Labels":{"a":"1"},"Name":"web"}"#),
            ("{{.Spec.Name | upper}}", "WEB"),
            ("{{upper .ID}}-{{title .ID}}-{{len .Ports}}", "ABC-Abc-2"),
            (r#"{{index .Spec.Labels "a"}}"#, "1"),
            ("{{index .Ports 1}}", "81"),
            ("{{range .Ports}}<{{.}}>{{end}}", "<80><81>"),
            ("{{range .Empty}}x{{else}}none{{end}}", "none"),
            ("{{if .On}}on{{else}}off{{end}}{{if .Empty}}x{{end}}", "on"),
            (r"{{.ID}}\t{{.ID}}", "abc\tabc"),
            ("{{.Ports}} {{.Spec.Labels}}", "[80 81] map[a:1]"),
            (r#"{{join .Ports ","}}"#, "80,81"),
            ("a {{- .ID -}} b", "aabcb"),
            ("plain", "plain"),
        ] {
            assert_eq!(filled(template), text, "{template}");
        }
    }

    #[test]
    fn invalid_templates_are_rejected() {
        for (template, expected) in [
            ("{{.ID", "not closed"),
            ("{{nope .ID}}", r#"function "nope" not defined"#),
            ("{{.Nope}}", r#"no field "Nope"; available fields: Empty, ID"#),
            ("{{range .Ports}}x", "closed with {{end}}"),
            ("{{end}}", "unexpected {{end}}"),
            ("{{}}", "empty command"),
            ("{{.ID .ID}}", "can't give argument"),
            ("{{index .Ports 9}}", "out of range"),
        ] {
            let message = filled(template);
            assert!(
                message.starts_with("template parsing error: ") && message.contains(expected),
                "{message}"
            );
        }
    }
}
