//! Decodes JSON as leniently as Go's `encoding/json`, which Docker clients rely on.
//!
//! Field names are case-insensitive, `null` fields count as absent, and unknown fields are ignored. Errors include the
//! path of the invalid field.

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::{Map, Value};

/// An error from decoding a JSON body.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The body is not valid JSON.
    #[error("invalid JSON: {reason}")]
    Syntax {
        /// The parser's error message, with line and column.
        reason: String,
    },
    /// The body contains too many JSON values.
    #[error("the JSON request body has more than {limit} values")]
    TooMany {
        /// Maximum number of values.
        limit: usize,
    },
    /// A field has a wrong type or an invalid value.
    #[error("invalid {}: {reason}", if path.is_empty() { "JSON".into() } else { format!("value for {path}") })]
    Field {
        /// Path of the field, such as `TaskTemplate.Resources.Limits.Pids`. Empty if the top-level value is invalid.
        path: String,
        reason: String,
    },
}

/// Maximum number of JSON values in a body. A parsed value takes many times more memory than its text. A service with a
/// thousand environment variables and a thousand labels is still far below the limit.
pub const VALUES_MAX: usize = 20_000;

/// Maximum number of JSON values in the body of a stack. It allows for 400 services with a thousand variables each.
pub const STACK_VALUES_MAX: usize = 500_000;

/// Estimates the number of values in a JSON text by counting the commas and opening brackets outside strings.
fn count_values(bytes: &[u8]) -> usize {
    let (mut values, mut in_string, mut escaped) = (0, false, false);
    for byte in bytes {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if in_string => escaped = true,
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => values += 1,
            _ => {}
        }
    }
    values
}

/// Decodes a JSON body. Fails if it has more than about 20,000 values, is not valid JSON or does not match `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    decode_up_to(bytes, VALUES_MAX)
}

/// Works like [`decode`], but accepts about `limit` values.
pub fn decode_up_to<T: DeserializeOwned>(bytes: &[u8], limit: usize) -> Result<T, DecodeError> {
    if count_values(bytes) > limit {
        return Err(DecodeError::TooMany { limit });
    }
    let value: Value = serde_json::from_slice(bytes).map_err(|error| DecodeError::Syntax {
        reason: error.to_string(),
    })?;
    decode_value(value)
}

/// Decodes an already parsed JSON value. Fails if it does not match `T`.
pub fn decode_value<T: DeserializeOwned>(value: Value) -> Result<T, DecodeError> {
    serde_path_to_error::deserialize(Lenient(value)).map_err(|error| {
        let is_top_level = error.path().iter().next().is_none();
        let path = if is_top_level {
            String::new()
        } else {
            error.path().to_string()
        };
        DecodeError::Field {
            path,
            reason: error.inner().to_string(),
        }
    })
}

/// A deserializer that applies Go's lenient rules to a parsed value.
struct Lenient(Value);

impl<'de> Deserializer<'de> for Lenient {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(value),
            Value::Number(number) => number.deserialize_any(visitor).map_err(de::Error::custom),
            Value::String(text) => visitor.visit_string(text),
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(Self))),
            Value::Object(object) => {
                let entries = object.into_iter().map(|(key, value)| (key, Self(value)));
                visitor.visit_map(MapDeserializer::new(entries))
            }
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Value::Object(object) = self.0 else {
            return Err(de::Error::custom("expected a JSON object"));
        };
        visitor.visit_map(MapDeserializer::new(struct_entries(object, fields)))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0
            .deserialize_enum(name, variants, visitor)
            .map_err(de::Error::custom)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Lenient {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Returns the entries of `object` that are not `null`, with their keys spelled as in a struct's `fields`.
fn struct_entries(
    object: Map<String, Value>,
    fields: &'static [&'static str],
) -> impl Iterator<Item = (String, Lenient)> {
    object
        .into_iter()
        .filter(|(_, value)| !value.is_null())
        .map(move |(key, value)| (canonical_key(key, fields), Lenient(value)))
}

/// Returns the name in `fields` that equals `key` except for case, or `key` if there is none. An exact match wins.
fn canonical_key(key: String, fields: &[&str]) -> String {
    if fields.contains(&key.as_str()) {
        return key;
    }
    fields
        .iter()
        .find(|name| name.eq_ignore_ascii_case(&key))
        .map_or(key, |name| (*name).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::service::ServiceSpec;

    fn failure(text: &str) -> String {
        decode::<ServiceSpec>(text.as_bytes())
            .expect_err(text)
            .to_string()
    }

    #[test]
    fn json_body_with_too_many_nested_arrays_is_rejected() {
        let nested = "[".repeat(100) + &"]".repeat(100);
        let text = format!(r#"{{"Unknown":[{}]}}"#, vec![nested; VALUES_MAX / 50].join(","));
        assert_eq!(failure(&text), "the JSON request body has more than 20000 values");
    }

    #[test]
    fn field_names_are_case_insensitive_and_null_is_treated_as_absent() {
        let text = r#"{"name":"web","LABELS":null,"tasktemplate":{"containerSpec":{"IMAGE":"a","Env":null}},
            "Mode":{"replicated":{"replicas":2}},"Whatever":{"x":[1]}}"#;
        let spec: ServiceSpec = decode(text.as_bytes()).unwrap();
        assert_eq!(spec.name, "web");
        assert_eq!(spec.task_template.container_spec.unwrap().image, "a");
        assert_eq!(spec.mode.unwrap().replicated.unwrap().replicas, Some(2));
    }

    #[test]
    fn label_keys_keep_their_case() {
        let spec: ServiceSpec = decode(br#"{"Labels":{"Name":"a","NAME":"b"}}"#).unwrap();
        assert_eq!(spec.labels.len(), 2);
    }

    #[test]
    fn decode_error_includes_the_field_name() {
        for (text, wanted) in [
            (
                r#"{"Mode":{"Replicated":{"Replicas":-1}}}"#,
                "invalid value for Mode.Replicated.Replicas: invalid value: integer `-1`, expected u64",
            ),
            (
                r#"{"EndpointSpec":{"Ports":[{},{"targetport":99999999999}]}}"#,
                "invalid value for EndpointSpec.Ports[1].TargetPort: invalid value: integer `99999999999`, expected u32",
            ),
            (
                r#"{"Labels":{"a":1}}"#,
                "invalid value for Labels.a: invalid type: integer `1`, expected a string",
            ),
            (
                r#"{"Name":["#,
                "invalid JSON: EOF while parsing a list at line 1 column 9",
            ),
            ("[1]", "invalid JSON: expected a JSON object"),
            (r#"{"Mode":[]}"#, "invalid value for Mode: expected a JSON object"),
        ] {
            assert_eq!(failure(text), wanted, "{text}");
        }
    }

    #[test]
    fn body_with_too_many_json_values_is_rejected() {
        let labels = |count| {
            format!(
                r#"{{"Labels":{{"a":"{}"}},"Args":[{}]}}"#,
                ",[{".repeat(count),
                vec!["1"; count].join(",")
            )
        };
        assert!(failure(&labels(200_000)).contains("more than 20000 values"));
        assert!(decode::<ServiceSpec>(labels(10_000).as_bytes()).is_ok());
    }

    #[test]
    fn deeply_nested_body_is_rejected() {
        let text = "[".repeat(VALUES_MAX);
        assert!(failure(&text).contains("recursion limit"), "{}", failure(&text));
    }
}
