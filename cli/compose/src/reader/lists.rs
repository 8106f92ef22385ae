//! Reads lists, and values that can be written either as a list or as a mapping.

use serde_json::{Map, Value};

use super::{Reader, child, entry, items, type_error, value_error};
use crate::ComposeError;
use crate::keys::{PORT, Shape};
use crate::notation::publish::{PORTS_MAX, TOO_MANY_PORTS};
use crate::{ports, volumes};

/// The memory that one port of a range takes, in bytes.
const PORT_BYTES: usize = 1024;

impl Reader<'_> {
    pub(super) fn strings(&mut self, value: &Value, path: &str) -> Result<Vec<String>, ComposeError> {
        let strings = items(value, path)?.iter().enumerate();
        strings
            .map(|(at, text)| self.text(text, &child(path, &at.to_string())))
            .collect()
    }

    /// Converts a Compose mapping, or a list of `KEY=VALUE` strings, into a mapping. A key without a value gets null if
    /// `shape` is `Shape::Variables`, and an empty string otherwise.
    pub(super) fn pairs(&mut self, shape: &Shape, value: &Value, path: &str) -> Result<Value, ComposeError> {
        let unset = if matches!(shape, Shape::Variables) {
            Value::Null
        } else {
            "".into()
        };
        if let (Shape::Labels | Shape::Variables, Value::Array(_)) = (shape, value) {
            let strings = self.strings(value, path)?;
            let pair = |text: &str| match text.split_once('=') {
                Some((name, value)) => (name.to_owned(), value.into()),
                None => (text.to_owned(), unset.clone()),
            };
            return Ok(strings
                .iter()
                .map(|text| pair(text))
                .collect::<Map<_, _>>()
                .into());
        }
        let pairs = super::fields(value, path)?.iter().map(|(name, value)| {
            let value = match value {
                Value::Null => unset.clone(),
                value => self.text(value, &child(path, name))?.into(),
            };
            Ok((name.clone(), value))
        });
        pairs.collect::<Result<Map<_, _>, _>>().map(Value::from)
    }

    /// Reads a mapping, or a list of `HOST:IP` or `HOST=IP` strings, into a list of `HOST:IP` strings.
    pub(super) fn hosts(&mut self, value: &Value, path: &str) -> Result<Value, ComposeError> {
        let mut hosts: Vec<(String, String)> = Vec::new();
        if value.is_array() {
            for (at, text) in self.strings(value, path)?.iter().enumerate() {
                let pair = text.split_once('=').or_else(|| text.split_once(':'));
                let (name, address) =
                    pair.ok_or_else(|| value_error(&child(path, &at.to_string()), "expected HOST:IP"))?;
                hosts.push((name.to_owned(), address.to_owned()));
            }
        } else {
            for (name, addresses) in super::fields(value, path)? {
                for address in addresses
                    .as_array()
                    .map_or(std::slice::from_ref(addresses), Vec::as_slice)
                {
                    hosts.push((name.clone(), self.text(address, &child(path, name))?));
                }
            }
        }
        let host = |(name, address): (String, String)| {
            let inner = address
                .strip_prefix('[')
                .and_then(|address| address.strip_suffix(']'));
            format!("{name}:{}", inner.unwrap_or(&address))
        };
        Ok(hosts.into_iter().map(host).collect::<Vec<_>>().into())
    }

    /// Reads a list of published ports, expanding short syntax and port ranges.
    pub(super) fn ports(&mut self, value: &Value, path: &str) -> Result<Value, ComposeError> {
        let mut read = Vec::new();
        for (at, port) in items(value, path)?.iter().enumerate() {
            let path = child(path, &at.to_string());
            if port.is_object() {
                read.push(self.mapping(&PORT, port, &path)?);
                continue;
            }
            let text = self.text(port, &path)?;
            let expanded =
                ports::parse_short(&text).map_err(|error| value_error(&path, error.to_string()))?;
            self.budget
                .spend(expanded.len() * PORT_BYTES)
                .map_err(|error| value_error(&path, error.to_string()))?;
            read.extend(expanded);
            // A file can list each port once for IPv4 and once for IPv6.
            if read.len() > 2 * PORTS_MAX as usize {
                return Err(value_error(&path, TOO_MANY_PORTS));
            }
        }
        Ok(read.into())
    }

    /// Reads a list of mappings or, if `shape` allows them, strings. Expands the short syntax for mounts, secrets and
    /// configs, and converts device mappings to strings.
    pub(super) fn items(&mut self, shape: &Shape, value: &Value, path: &str) -> Result<Value, ComposeError> {
        let mut read = Vec::new();
        for (at, item) in items(value, path)?.iter().enumerate() {
            let path = child(path, &at.to_string());
            read.push(match (shape, shape.keys()) {
                (Shape::Devices, Some(keys)) if item.is_object() => {
                    let device = self.mapping(keys, item, &path)?;
                    let parts = keys.list.iter().filter_map(|key| device[key.name].as_str());
                    parts.collect::<Vec<_>>().join(":").into()
                }
                (_, Some(keys)) if item.is_object() => self.mapping(keys, item, &path)?,
                (Shape::Volumes, _) => volumes::parse_short(&self.text(item, &path)?)
                    .map_err(|error| value_error(&path, error.to_string()))?,
                (Shape::Files, _) => entry("source", self.text(item, &path)?),
                (Shape::Devices | Shape::Paths(_), _) => self.text(item, &path)?.into(),
                _ => return Err(type_error(&path, "mapping")),
            });
        }
        Ok(read.into())
    }
}
