//! Parses YAML into JSON values, expanding aliases and merge keys.

use std::collections::BTreeMap;

use libyaml_safer::{EventData, Mark, Parser, ScalarStyle};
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

/// Prefix of the tags of YAML's core schema, such as `!!str`.
const CORE_TAG_PREFIX: &str = "tag:yaml.org,2002:";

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
    // Make sure that the text ends with a newline. The parser panics if a block scalar ends the input without one.
    let text = format!("{}\n", text.strip_suffix('\n').unwrap_or(text));
    let mut parser = Parser::new();
    parser.set_input(text.as_bytes());
    let mut composer = Composer {
        parser,
        dialect,
        anchors: BTreeMap::new(),
        values: 0,
        path: Vec::new(),
        document: Document::default(),
    };
    let mut documents = Vec::new();
    while documents.is_empty() || dialect == Dialect::Compose {
        match composer.next_event()? {
            (
                EventData::StreamStart { .. }
                | EventData::DocumentStart { .. }
                | EventData::DocumentEnd { .. },
                _,
            ) => {}
            (EventData::StreamEnd, _) => break,
            (event, line) => {
                let value = composer.value(event, line, 0)?;
                let document = Document { value, ..std::mem::take(&mut composer.document) };
                documents.extend((!document.value.is_null()).then_some(document));
            }
        }
    }
    Ok(if documents.is_empty() { vec![Document::default()] } else { documents })
}

fn error_at(line: usize, reason: impl Into<String>) -> YamlError {
    YamlError { line, reason: reason.into() }
}

fn line_of(mark: Mark) -> usize {
    usize::try_from(mark.line).unwrap_or_default() + 1
}

#[derive(Clone)]
struct Anchor {
    value: Value,
    /// The paths of the tagged keys, relative to the value.
    replaced: Vec<Vec<String>>,
}

struct Composer<'a> {
    parser: Parser<&'a [u8]>,
    dialect: Dialect,
    anchors: BTreeMap<String, Anchor>,
    /// Number of values parsed so far, including alias expansions.
    values: usize,
    /// The keys and list indexes that lead to the current value.
    path: Vec<String>,
    document: Document,
}

impl Composer<'_> {
    /// Returns the next event and its line number.
    fn next_event(&mut self) -> Result<(EventData, usize), YamlError> {
        match self.parser.parse() {
            Ok(event) => Ok((event.data, line_of(event.start_mark))),
            Err(error) => Err(error_at(error.problem_mark().map_or(1, line_of), error.problem())),
        }
    }

    /// Parses the value that starts with `event`.
    fn value(&mut self, event: EventData, at: usize, depth: usize) -> Result<Value, YamlError> {
        if depth > MAX_DEPTH {
            return Err(error_at(at, format!("more than {MAX_DEPTH} levels of nesting")));
        }
        let first_tag = self.document.replaced.len();
        if matches!(tag(&event), "!reset" | "!override") {
            self.replace(&[], at)?;
        }
        let (anchor, value) = match event {
            EventData::Alias { anchor } => {
                let unknown =
                    || error_at(at, format!("anchor {anchor:?} is not defined, or contains itself"));
                let Anchor { value, replaced } = self.anchors.get(&anchor).cloned().ok_or_else(unknown)?;
                if self.dialect == Dialect::Compose {
                    replaced.iter().try_for_each(|path| self.replace(path, at))?;
                }
                self.count(size(&value), at)?;
                return Ok(value);
            }
            EventData::Scalar { anchor, tag, value, style, .. } => {
                let tag = tag.as_deref().and_then(|tag| tag.strip_prefix(CORE_TAG_PREFIX));
                (anchor, scalar(&value, style, tag))
            }
            EventData::SequenceStart { anchor, .. } => (anchor, self.list(depth)?),
            EventData::MappingStart { anchor, .. } => (anchor, self.mapping(depth)?),
            _ => return Err(error_at(at, "a value is missing")),
        };
        self.count(1, at)?;
        if let Some(anchor) = anchor {
            self.count(size(&value), at)?;
            let (tags, outer) = (&self.document.replaced[first_tag..], self.keys().count());
            let replaced: Vec<_> = tags.iter().map(|path| path[outer..].to_vec()).collect();
            self.count(replaced.iter().map(Vec::len).sum(), at)?;
            self.anchors.insert(anchor, Anchor { value: value.clone(), replaced });
        }
        Ok(value)
    }

    /// Parses the value of the key or list index `name`, and records `line` as its location.
    fn child(
        &mut self,
        name: String,
        line: usize,
        event: EventData,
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
        self.path.iter().filter(|key| *key != "<<" || self.dialect == Dialect::Swarm)
    }

    /// Records a `!reset` or `!override` tag at the path `inner` below the current value.
    fn replace(&mut self, inner: &[String], at: usize) -> Result<(), YamlError> {
        if self.keys().chain(inner).map(String::len).sum::<usize>() <= MAX_PATH {
            self.document.replaced.push(self.keys().chain(inner).cloned().collect());
        }
        self.count(self.path.len() + inner.len(), at)
    }

    fn count(&mut self, more: usize, at: usize) -> Result<(), YamlError> {
        self.values += more;
        if self.values > MAX_VALUES {
            Err(error_at(at, format!("more than {MAX_VALUES} values")))
        } else {
            Ok(())
        }
    }

    fn list(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut items = Vec::new();
        loop {
            match self.next_event()? {
                (EventData::SequenceEnd, _) => return Ok(Value::Array(items)),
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
            if event == EventData::MappingEnd {
                break;
            }
            if matches!(tag(&event), "!reset" | "!override") {
                return Err(error_at(at, "the tag belongs after the key and its colon"));
            }
            let is_merge =
                matches!(&event, EventData::Scalar { value, style: ScalarStyle::Plain, .. } if value == "<<");
            let key = key_text(self.value(event, at, depth + 1)?, at)?;
            if let Some(line) = lines.insert(key.clone(), at) {
                return Err(error_at(at, format!("mapping key {key:?} already defined at line {line}")));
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
        for (key, value) in merged.into_iter().flatten().filter(|(key, _)| !lines.contains_key(key)) {
            fields.entry(key).or_insert(value);
        }
        Ok(Value::Object(fields))
    }
}

/// Returns the tag of the value that starts with `event`, or an empty string if it has none.
fn tag(event: &EventData) -> &str {
    match event {
        EventData::Scalar { tag, .. }
        | EventData::SequenceStart { tag, .. }
        | EventData::MappingStart { tag, .. } => tag.as_deref().unwrap_or_default(),
        _ => "",
    }
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&str>) -> Value {
    let found = match tag {
        Some("str") => None,
        Some(_) => resolve(text),
        None if style == ScalarStyle::Plain => resolve(text),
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

/// Returns the number of values in `value`, counting itself and all nested values. Long strings count as several.
fn size(value: &Value) -> usize {
    1 + match value {
        Value::Array(items) => items.iter().map(size).sum(),
        Value::Object(fields) => {
            fields.iter().map(|(key, value)| key.len() / BYTES_PER_VALUE + size(value)).sum()
        }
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
        assert_eq!(parse("a: |\n  b"), Ok(json!({"a": "b\n"})));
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
            ("a: [b\n", 2, ""),
        ] {
            match parse(text) {
                Err(YamlError { line: found, reason: message }) => {
                    assert!(found == line && message.contains(reason), "{text:?}: line {found}: {message}");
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
