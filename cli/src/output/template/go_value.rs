//! Template values that behave like the Go values that Docker's CLI passes to its templates.
//!
//! JSON does not record which objects are structs, which fields were omitted, or which numbers are durations. [`typed`]
//! recovers this information from the wire types of `mesh_api`. [`Value`] has no variants for these Go types, so they
//! are encoded as follows:
//!
//! | Go | [`Value`] |
//! |---|---|
//! | struct, `time.Time` | `Function`, which is always true and cannot be iterated over, like a struct |
//! | `time.Duration` | `Uint`; all other integers are `Int` |
//! | `[]byte` with UTF-8 text | a struct that has the text in place of its fields, and prints as base64 |
//! | nil pointer | `Nil` |
//! | nil slice, nil map, missing map key | an empty value that is recognised by its address |

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use base64::prelude::{BASE64_STANDARD, Engine};
use mesh_template::{ToValue, Value, map_field};
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::{Error, Value as Json};

use crate::output::text::{go_duration, go_time};

/// The names of the fields whose Go type is `time.Duration`.
const DURATIONS: [&str; 10] = [
    "Delay",
    "Monitor",
    "Window",
    "StopGracePeriod",
    "Interval",
    "Timeout",
    "StartPeriod",
    "StartInterval",
    "HeartbeatPeriod",
    "NodeCertExpiry",
];

/// The fields of a struct or the entries of a map, in order.
type Entries<'a> = Vec<(&'a str, Value)>;

static NIL_SLICE: LazyLock<Arc<[Value]>> = LazyLock::new(|| Arc::new([]));
static NIL_MAP: LazyLock<Arc<BTreeMap<Arc<str>, Value>>> = LazyLock::new(Arc::default);
static NO_VALUE: LazyLock<Arc<str>> = LazyLock::new(|| String::new().into());

/// Converts JSON to a Go template value that has the structure of the Rust type `T`. Falls back to [`untyped`] if the
/// JSON cannot be deserialized as `T`.
pub fn typed<T: DeserializeOwned>(json: &Json) -> Value {
    let mut value = Value::Nil;
    if T::deserialize(Recorder {
        json,
        value: &mut value,
    })
    .is_ok()
    {
        value
    } else {
        untyped(json)
    }
}

/// Converts JSON to maps, lists and scalars.
pub fn untyped(json: &Json) -> Value {
    match json {
        Json::Null => Value::Nil,
        Json::Bool(flag) => Value::Bool(*flag),
        Json::Number(number) => number
            .as_i64()
            .map_or_else(|| number.as_f64().to_value(), Value::Int),
        Json::String(text) => text.to_value(),
        Json::Array(items) => Value::List(items.iter().map(untyped).collect()),
        Json::Object(fields) => map(fields.iter().map(|(key, json)| (key.as_str(), untyped(json)))),
    }
}

/// Evaluates `.name`. As in Go, a missing struct field is an error, and a missing map key prints as `<no value>`.
pub fn field(value: &Value, name: &str) -> Result<Value, String> {
    if let Value::Map(map) = value {
        return Ok(map
            .get(name)
            .cloned()
            .unwrap_or_else(|| Value::String(NO_VALUE.clone())));
    }
    let Some([Value::Map(fields), ..]) = struct_parts(value) else {
        return map_field(value, name);
    };
    // Look up the JSON key for a Go field name, ignoring case. For example, the field `ID` has the key `Id`, and
    // `TimeNano` has `timeNano`.
    let is_alias = |key: &&Arc<str>| name.starts_with(char::is_uppercase) && key.eq_ignore_ascii_case(name);
    let key = fields.keys().find(is_alias).map_or(name, |key| key);
    map_field(&Value::Map(fields.clone()), key)
}

/// Prepares `value` for printing. Replaces structs, times, durations and nil pointers with the text that Go's `%v`
/// prints for them. A missing map key becomes `<no value>`. Lists and maps are converted recursively.
pub fn display(value: &Value) -> Value {
    match value {
        Value::Nil => "<nil>".to_value(),
        Value::String(text) if Arc::ptr_eq(text, &NO_VALUE) => "<no value>".to_value(),
        Value::Uint(nanos) => go_duration(nanos.cast_signed()).to_value(),
        Value::List(items) => Value::List(items.iter().map(display).collect()),
        Value::Map(entries) => map(entries.iter().map(|(key, value)| (&**key, display(value)))),
        _ => struct_parts(value).map_or_else(|| value.clone(), |[_, text, _]| text),
    }
}

/// Prepares `value` for `printf`, which formats a byte slice as text.
pub fn printf_argument(value: &Value) -> Value {
    match struct_parts(value) {
        Some([text @ Value::String(_), ..]) => text,
        _ => display(value),
    }
}

/// Encodes a value as Go's `encoding/json` does, with struct fields in the order of their declaration.
pub fn to_json(value: &Value) -> String {
    match value {
        Value::Nil => "null".to_owned(),
        Value::String(text) if Arc::ptr_eq(text, &NO_VALUE) => "null".to_owned(),
        Value::List(items) if Arc::ptr_eq(items, &NIL_SLICE) => "null".to_owned(),
        Value::Map(entries) if Arc::ptr_eq(entries, &NIL_MAP) => "null".to_owned(),
        Value::String(text) => Json::from(&**text).to_string(),
        Value::List(items) => format!("[{}]", items.iter().map(to_json).collect::<Vec<_>>().join(",")),
        Value::Map(entries) => json_object(entries.iter().map(|(key, value)| (&**key, value))),
        _ => struct_parts(value).map_or_else(|| value.to_string(), |[_, _, json]| json.to_string()),
    }
}

/// Builds a template map value from key-value pairs.
pub fn map<'a>(entries: impl Iterator<Item = (&'a str, Value)>) -> Value {
    Value::Map(Arc::new(
        entries.map(|(key, value)| (key.into(), value)).collect(),
    ))
}

/// Encodes `entries` as a JSON object. Skips entries that are template methods, such as `.Label`.
fn json_object<'a>(entries: impl Iterator<Item = (&'a str, &'a Value)>) -> String {
    let entries = entries.filter(|(_, value)| !value.is_function() || struct_parts(value).is_some());
    let entries: Vec<_> = entries
        .map(|(key, value)| format!("{}:{}", Json::from(key), to_json(value)))
        .collect();
    format!("{{{}}}", entries.join(","))
}

fn new_struct(fields: Value, text: &str, json: &str) -> Value {
    let parts = Value::from(vec![fields, text.to_value(), json.to_value()]);
    Value::Function(Arc::new(move |_| Ok(parts.clone())))
}

/// Unpacks a template value that `new_struct` built to represent a Go struct. Returns the struct's fields as a map, the
/// text that Go's `%v` prints for it, and its JSON. Returns `None` for any other value.
fn struct_parts(value: &Value) -> Option<[Value; 3]> {
    let Value::Function(function) = value else {
        return None;
    };
    let Ok(Value::List(parts)) = function(&[]) else {
        return None;
    };
    parts.to_vec().try_into().ok()
}

/// Converts `value` to a Go `time.Duration`, `time.Time` or `[]byte` if the field `name` of the struct `parent` has
/// that type in Docker. Returns other values unchanged.
fn with_go_type(parent: &str, name: &str, value: Value) -> Value {
    let is_time = match name {
        "CreatedAt" => parent != "Volume",
        "Created" => parent == "Network",
        "StartedAt" | "CompletedAt" => parent == "UpdateStatus",
        _ => matches!(name, "UpdatedAt" | "Timestamp" | "LastExecution"),
    };
    match &value {
        Value::Int(nanos) if DURATIONS.contains(&name) => Value::Uint(nanos.cast_unsigned()),
        Value::String(encoded) if (parent, name) == ("ContentSpec", "Data") => {
            let text = BASE64_STANDARD
                .decode(&**encoded)
                .ok()
                .and_then(|bytes| String::from_utf8(bytes).ok());
            new_struct(
                text.as_deref().unwrap_or(encoded).to_value(),
                encoded,
                &to_json(&value),
            )
        }
        Value::String(time) if is_time => new_struct(
            map(std::iter::empty()),
            &go_time(time).to_uppercase(),
            &to_json(&value),
        ),
        _ => value,
    }
}

/// A deserializer that converts `json` into an API type. As a side effect, it stores the matching Go template value in
/// the field `value`. It learns each field's type from the `deserialize_*` method that serde calls.
///
/// Omitted struct fields are supplied as `null`, so that their zero values are recorded too.
struct Recorder<'a> {
    json: &'a Json,
    value: &'a mut Value,
}

impl<'a> Recorder<'a> {
    /// Looks up each of `keys` in the JSON object, and passes these entries to the serde `visitor`. Returns the
    /// visitor's result and the entries, converted to template values.
    fn visit_entries<'de, V: Visitor<'de>>(
        &self,
        keys: Vec<&'a str>,
        visitor: V,
    ) -> Result<(V::Value, Entries<'a>), Error> {
        let mut entries: Vec<_> = keys.into_iter().map(|key| (key, Value::Nil)).collect();
        let recorders = entries.iter_mut().map(|(key, value)| {
            (
                *key,
                Recorder {
                    json: &self.json[*key],
                    value,
                },
            )
        });
        Ok((visitor.visit_map(MapDeserializer::new(recorders))?, entries))
    }

    fn keys(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.json
            .as_object()
            .into_iter()
            .flatten()
            .map(|(key, _)| key.as_str())
    }
}

/// Implements `deserialize_*` methods that replace `null` with a zero value.
macro_rules! scalars {
    ($($zero:expr => $($method:ident)+;)+) => {$($(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let json = if self.json.is_null() { &Json::from($zero) } else { self.json };
            Recorder { json, value: self.value }.deserialize_any(visitor)
        }
    )+)+};
}

impl<'de> Deserializer<'de> for Recorder<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        *self.value = untyped(self.json);
        self.json.clone().deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let result = visitor.visit_some(Recorder {
            json: self.json,
            value: self.value,
        });
        if self.json.is_null() && !matches!(self.value, Value::List(_) | Value::Map(_)) {
            *self.value = Value::Nil;
        }
        result
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = self.json.as_array().map_or(&[][..], Vec::as_slice);
        let mut values = vec![Value::Nil; items.len()];
        let recorders = items
            .iter()
            .zip(&mut values)
            .map(|(json, value)| Recorder { json, value });
        let result = visitor.visit_seq(SeqDeserializer::new(recorders));
        *self.value = Value::List(if self.json.is_null() {
            NIL_SLICE.clone()
        } else {
            values.into()
        });
        result
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let (result, entries) = self.visit_entries(self.keys().collect(), visitor)?;
        *self.value = if self.json.is_null() {
            Value::Map(NIL_MAP.clone())
        } else {
            map(entries.into_iter())
        };
        Ok(result)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // A Docker Engine sends JSON fields that the Rust struct does not declare. Visit those fields too, so that
        // templates can use them. Serde skips an undeclared field through our `deserialize_any`, which records the
        // field's value.
        let unknown = self.keys().filter(|key| !fields.contains(key));
        let (result, entries) =
            self.visit_entries(fields.iter().copied().chain(unknown).collect(), visitor)?;
        *self.value = record_struct(name, self.json, entries);
        Ok(result)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        *self.value = untyped(self.json);
        // Any variant serves for an omitted field, because templates see only the recorded value.
        let json = if self.json.is_null() {
            variants.first().copied().into()
        } else {
            self.json.clone()
        };
        json.deserialize_enum(name, variants, visitor)
    }

    scalars! {
        false => deserialize_bool;
        "" => deserialize_string;
        0 => deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_i64 deserialize_f32;
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct identifier
        ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Recorder<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

fn record_struct(name: &str, json: &Json, fields: Entries<'_>) -> Value {
    let fields: Vec<_> = fields
        .into_iter()
        .map(|(key, value)| (key, with_go_type(name, key, value)))
        .collect();
    let texts: Vec<_> = fields
        .iter()
        .map(|(_, value)| display(value).to_string())
        .collect();
    // Build the struct's JSON form from the fields that were present in the daemon's response. The result matches
    // Docker's JSON, because the daemon omits the same fields as Go's `omitempty`.
    let sent = fields.iter().filter(|(key, _)| json.get(key).is_some());
    let json = json_object(sent.map(|(key, value)| (*key, value)));
    // Print a struct as `{a b}`, as Go does. The exception is Docker's `Version` struct, whose `String` method prints
    // only its `Index` field.
    let text = if name == "Version" {
        texts.concat()
    } else {
        format!("{{{}}}", texts.join(" "))
    };
    new_struct(map(fields.into_iter()), &text, &json)
}
