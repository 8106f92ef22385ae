//! Parses YAML into JSON values, expanding aliases and merge keys.

use std::borrow::Cow;
use std::collections::BTreeMap;

use granit_parser::{ErrorKind, Event, Options, Parser, ScalarStyle, StrInput, Tag};
use serde_json::{Map, Value};

use super::scalar::{number_text, resolve};
use crate::Dialect;

/// An error from parsing a YAML document.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("yaml: line {line}: {reason}")]
pub struct YamlError {
    /// The line number, starting at 1.
    pub line: usize,
    pub reason: String,
}

/// Maximum nesting depth of mappings and lists.
const MAX_DEPTH: usize = 100;

/// Maximum number of values in a document after alias expansion. This guards against "billion laughs" documents.
const MAX_VALUES: usize = 200_000;

/// Number of bytes of a repeated string or key that count as one more value towards [`MAX_VALUES`].
const BYTES_PER_VALUE: usize = 128;

/// Maximum length in bytes of a key path in `Document::lines`. Longer paths are not recorded, to limit memory use.
const MAX_PATH: usize = 512;

/// Maximum number of dashes that [`quote_dashes`] repairs, each of which costs a pass. A further one is an error.
const MAX_DASHES: usize = 64;

/// A parsed YAML document.
#[derive(Debug, Default)]
pub struct Document {
    pub value: Value,
    /// The line of each mapping key and list item, by its dotted path such as `services.web.ports.0`.
    pub lines: BTreeMap<String, usize>,
    /// The paths of the keys that are tagged `!reset` or `!override`. `value` omits the keys that are tagged `!reset`.
    pub replaced: Vec<Vec<String>>,
}

/// Parses the YAML documents in `text`, and returns at least one. Swarm's meaning ignores all but the first document,
/// and the tags that an alias repeats.
///
/// Fails on invalid YAML, on duplicate keys, and if the document exceeds the depth or size limit.
pub fn parse(text: &str, dialect: Dialect) -> Result<Vec<Document>, YamlError> {
    let text = quote_dashes(text);
    let mut composer = Composer {
        parser: parser(&text),
        dialect,
        anchors: BTreeMap::new(),
        values: 0,
        path: Vec::new(),
        document: Document::default(),
    };
    let mut documents = Vec::new();
    while documents.is_empty() || dialect == Dialect::Compose {
        match composer.next_event()? {
            (Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. }, _) => {}
            (Event::StreamEnd { .. }, _) => break,
            (event, line) => {
                let value = composer.value(event, line, 0)?;
                let document = Document {
                    value,
                    ..std::mem::take(&mut composer.document)
                };
                documents.extend((!document.value.is_null()).then_some(document));
            }
        }
    }
    Ok(if documents.is_empty() {
        vec![Document::default()]
    } else {
        documents
    })
}

fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    let mut options = Options::default();
    options.block_scalar_eof_without_line_feed = true;
    options.emit_unresolved_aliases = true;
    Parser::new_from_str_with_options(text, options)
}

/// Quotes the lone dashes in flow collections, as in `[wget, -O, -, URL]`. Compose accepts them, although YAML does not.
fn quote_dashes(text: &str) -> Cow<'_, str> {
    let mut text = Cow::from(text);
    for _ in 0..MAX_DASHES {
        let may_have_dash = ["-,", "-]", "-}"].iter().any(|it| text.contains(it));
        let error = may_have_dash
            .then(|| parser(&text).find_map(Result::err))
            .flatten();
        let dash = error.filter(|it| matches!(it.kind(), ErrorKind::PlainScalarStartsWithDashFlowIndicator));
        let Some(at) = dash.and_then(|it| it.marker().byte_offset()) else {
            break;
        };
        text.to_mut().replace_range(at..=at, "'-'");
    }
    text
}

fn error_at(line: usize, reason: impl Into<String>) -> YamlError {
    YamlError {
        line,
        reason: reason.into(),
    }
}

fn too_deep(line: usize) -> YamlError {
    error_at(line, format!("more than {MAX_DEPTH} levels of nesting"))
}

#[derive(Clone)]
struct Anchor {
    value: Value,
    /// The paths of the tagged keys, relative to the value.
    replaced: Vec<Vec<String>>,
}

struct Composer<'a> {
    parser: Parser<'a, StrInput<'a>>,
    dialect: Dialect,
    anchors: BTreeMap<usize, Anchor>,
    /// Number of values parsed so far, including alias expansions.
    values: usize,
    /// The keys and list indexes that lead to the current value.
    path: Vec<String>,
    document: Document,
}

impl<'a> Composer<'a> {
    /// Returns the next event and its line number.
    fn next_event(&mut self) -> Result<(Event<'a>, usize), YamlError> {
        match self.parser.next_event() {
            Some(Ok((event, span))) => Ok((event, span.start.line())),
            Some(Err(error)) if matches!(error.kind(), ErrorKind::RecursionLimitExceeded) => {
                Err(too_deep(error.marker().line()))
            }
            Some(Err(error)) => Err(error_at(error.marker().line(), error.info())),
            None => Err(error_at(1, "the document is incomplete")),
        }
    }

    /// Parses the value that starts with `event`.
    fn value(&mut self, event: Event<'a>, at: usize, depth: usize) -> Result<Value, YamlError> {
        if depth > MAX_DEPTH {
            return Err(too_deep(at));
        }
        let first_tag = self.document.replaced.len();
        if matches!(&*tag(&event), "!reset" | "!override") {
            self.replace(&[], at)?;
        }
        let (anchor, value) = match event {
            Event::UnresolvedAlias { name, .. } => {
                return Err(error_at(at, format!("anchor {name:?} is not defined")));
            }
            Event::Alias { anchor_id, .. } => {
                let known = self.anchors.get(&anchor_id).cloned();
                let Anchor { value, replaced } =
                    known.ok_or_else(|| error_at(at, "the anchor contains itself"))?;
                if self.dialect == Dialect::Compose {
                    replaced.iter().try_for_each(|path| self.replace(path, at))?;
                }
                self.count(size(&value), at)?;
                return Ok(value);
            }
            Event::Scalar { value, .. } if mesh_text::is_damaged(&value) => {
                return Err(error_at(at, mesh_text::DAMAGED));
            }
            Event::Scalar {
                anchor_id,
                tag,
                value,
                style,
                ..
            } => (
                anchor_id,
                scalar(&value, style, tag.as_deref().and_then(Tag::core_suffix)),
            ),
            Event::SequenceStart { anchor_id, .. } => (anchor_id, self.list(depth)?),
            Event::MappingStart { anchor_id, .. } => (anchor_id, self.mapping(depth)?),
            _ => return Err(error_at(at, "a value is missing")),
        };
        self.count(1, at)?;
        if anchor != 0 {
            self.count(size(&value), at)?;
            let (tags, outer) = (&self.document.replaced[first_tag..], self.keys().count());
            let replaced: Vec<_> = tags.iter().map(|path| path[outer..].to_vec()).collect();
            self.count(replaced.iter().map(Vec::len).sum(), at)?;
            self.anchors.insert(
                anchor,
                Anchor {
                    value: value.clone(),
                    replaced,
                },
            );
        }
        Ok(value)
    }

    /// Parses the value of the key or list index `name`, and records `line` as its location.
    fn child(
        &mut self,
        name: String,
        line: usize,
        event: Event<'a>,
        depth: usize,
    ) -> Result<Value, YamlError> {
        self.path.push(name);
        if self.path.iter().map(String::len).sum::<usize>() <= MAX_PATH {
            self.document.lines.insert(self.path.join("."), line);
        }
        let value = self.value(event, line, depth + 1);
        self.path.pop();
        value
    }

    /// Returns the path at which the current value ends up.
    fn keys(&self) -> impl Iterator<Item = &String> {
        self.path
            .iter()
            .filter(|key| *key != "<<" || self.dialect == Dialect::Swarm)
    }

    /// Records a `!reset` or `!override` tag at the path `inner` below the current value.
    fn replace(&mut self, inner: &[String], at: usize) -> Result<(), YamlError> {
        if self.keys().chain(inner).map(String::len).sum::<usize>() <= MAX_PATH {
            self.document
                .replaced
                .push(self.keys().chain(inner).cloned().collect());
        }
        self.count(self.path.len() + inner.len(), at)
    }

    fn count(&mut self, more: usize, at: usize) -> Result<(), YamlError> {
        self.values += more;
        if self.values > MAX_VALUES {
            Err(error_at(
                at,
                format!("the file has more than the limit of {MAX_VALUES} values"),
            ))
        } else {
            Ok(())
        }
    }

    fn list(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut items = Vec::new();
        loop {
            match self.next_event()? {
                (Event::SequenceEnd { .. }, _) => return Ok(Value::Array(items)),
                (event, at) => items.push(self.child(items.len().to_string(), at, event, depth)?),
            }
        }
    }

    fn mapping(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut fields = Map::new();
        let mut merged = Vec::new();
        let mut lines: BTreeMap<String, usize> = BTreeMap::new();
        loop {
            let (event, at) = self.next_event()?;
            if matches!(event, Event::MappingEnd { .. }) {
                break;
            }
            if matches!(&*tag(&event), "!reset" | "!override") {
                return Err(error_at(at, "the tag belongs after the key and its colon"));
            }
            let is_merge = matches!(&event, Event::Scalar { value, style: ScalarStyle::Plain { .. }, .. } if value == "<<");
            let key = key_text(self.value(event, at, depth + 1)?, at)?;
            if let Some(line) = lines.insert(key.clone(), at) {
                return Err(error_at(
                    at,
                    format!("mapping key {key:?} already defined at line {line}"),
                ));
            }
            let (event, _) = self.next_event()?;
            let is_reset = tag(&event) == "!reset";
            let value = self.child(key.clone(), at, event, depth)?;
            if is_merge {
                merged = mappings(value)
                    .ok_or_else(|| error_at(at, "map merge requires map or sequence of maps as the value"))?;
            } else if !is_reset {
                fields.insert(key, value);
            }
        }
        // The mapping's own keys take precedence over merged keys. Among the merged mappings, an earlier one takes
        // precedence over a later one.
        for (key, value) in merged
            .into_iter()
            .flatten()
            .filter(|(key, _)| !lines.contains_key(key))
        {
            fields.entry(key).or_insert(value);
        }
        Ok(Value::Object(fields))
    }
}

/// Returns the tag of the value that starts with `event`, or an empty string if it has none.
fn tag(event: &Event<'_>) -> String {
    event.tag().map_or_default(Tag::original)
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&str>) -> Value {
    let found = match tag {
        Some("str") => None,
        Some(_) => resolve(text),
        None if matches!(style, ScalarStyle::Plain { .. }) => resolve(text),
        None => None,
    };
    found.unwrap_or_else(|| text.into())
}

fn key_text(key: Value, at: usize) -> Result<String, YamlError> {
    match key {
        Value::String(text) => Ok(text),
        Value::Number(number) => Ok(number_text(&number)),
        Value::Bool(value) => Ok(value.to_string()),
        _ => Err(error_at(at, "a mapping key must be a string")),
    }
}

/// Returns the mappings in the value of a `<<` merge key, or `None` if the value is not a mapping or a list of
/// mappings.
fn mappings(value: Value) -> Option<Vec<Map<String, Value>>> {
    let values = match value {
        Value::Array(values) => values,
        value => vec![value],
    };
    let mapping = |value| match value {
        Value::Object(fields) => Some(fields),
        _ => None,
    };
    values.into_iter().map(mapping).collect()
}

/// Returns the approximate memory that a copy of `value` costs until the project is converted, in bytes.
pub fn cost(value: &Value) -> usize {
    size(value) * BYTES_PER_VALUE
}

/// Returns the number of values in `value`, counting itself and all nested values. Long strings count as several.
fn size(value: &Value) -> usize {
    1 + match value {
        Value::Array(items) => items.iter().map(size).sum(),
        Value::Object(fields) => fields
            .iter()
            .map(|(key, value)| key.len() / BYTES_PER_VALUE + size(value))
            .sum(),
        Value::String(text) => text.len() / BYTES_PER_VALUE,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(text: &str) -> Result<Value, YamlError> {
        super::parse(text, Dialect::Swarm).map(|mut documents| documents.remove(0).value)
    }

    /// YAML 1.2 forbids these documents, but Docker's parser accepts them.
    #[test]
    fn flow_collections_and_quoted_scalars_need_no_indentation() {
        for (text, expected) in [
            ("a:\n  b: [\n    c,\n  ]\n", json!({"a": {"b": ["c"]}})),
            ("a:\n  b: {\n  c: d\n}\n", json!({"a": {"b": {"c": "d"}}})),
            ("a:\n  b: \"c\n  d\"\n", json!({"a": {"b": "c d"}})),
        ] {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
        assert_eq!(parse("a: |\n  b"), Ok(json!({"a": "b"})));
        assert_eq!(
            parse("{a: !reset, b: &c.d 1, e: *c.d}"),
            Ok(json!({"b": 1, "e": 1}))
        );
    }

    #[test]
    fn yaml_aliases_and_merge_keys_are_expanded() {
        let text = "x: &d {a: 1, b: [c]}\ny:\n  <<: *d\n  a: 2\nz: {a: 3, <<: [{a: 4, c: 5}, *d]}\nl: *d\n";
        let expected = json!({"x": {"a": 1, "b": ["c"]}, "y": {"a": 2, "b": ["c"]},
            "z": {"a": 3, "b": ["c"], "c": 5}, "l": {"a": 1, "b": ["c"]}});
        assert_eq!(parse(text), Ok(expected));
    }

    #[test]
    fn quotes_and_tags_determine_scalar_type() {
        let text = "a: '1'\nb: \"yes\"\nc: !!str 5\nd: !!int \"5\"\ne: !mine x\nf: |\n  1\n5: x\ng:\n";
        let expected =
            json!({"a": "1", "b": "yes", "c": "5", "d": 5, "e": "x", "f": "1\n", "5": "x", "g": null});
        assert_eq!(parse(text), Ok(expected));
        assert_eq!(parse("# nothing\n"), Ok(Value::Null));
        assert_eq!(parse("--- 1\n--- 2\n"), Ok(json!(1)));
    }

    #[test]
    fn yaml_syntax_error_contains_line_number() {
        for (text, line, reason) in [
            ("a: 1\na: 2\n", 2, "mapping key \"a\" already defined at line 1"),
            ("a: b: c\n", 1, ""),
            ("a:\n\tb: c\n", 2, ""),
            ("a: *x\n", 1, ""),
            ("a: &x [*x]\n", 1, "contains itself"),
            ("a:\n  <<: 5\n", 2, "map merge requires map"),
            ("[a]: b\n", 1, "a mapping key must be a string"),
            ("a: [b\n", 1, ""),
            ("# \u{fffd}\na: \u{fffd}\n", 2, "cannot be decoded"),
        ] {
            match parse(text) {
                Err(YamlError {
                    line: found,
                    reason: message,
                }) => {
                    assert!(
                        found == line && message.contains(reason),
                        "{text:?}: line {found}: {message}"
                    );
                }
                other => panic!("{text:?}: {other:?}"),
            }
        }
    }

    #[test]
    fn yaml_with_excessive_alias_expansion_or_nesting_is_rejected() {
        let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..9 {
            let aliases = vec![format!("*a{}", level - 1); 10].join(", ");
            text = format!("{text}a{level}: &a{level} [{aliases}]\n");
        }
        assert!(matches!(parse(&text), Err(YamlError { line: 5.., .. })));
        let deep = "[".repeat(5000);
        assert!(matches!(parse(&deep), Err(YamlError { .. })));
    }
}
