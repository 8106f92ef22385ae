//! Tests of whole commands against a fake daemon, and what tests of several modules use.

mod container;
mod dns;
mod fake_daemon;
mod image;
mod node;
mod secret_config;
mod service;
mod stack;
mod swarm;
mod templates;

use std::io::Write;
use std::sync::{Arc, Mutex};

use mesh_api::engine::says_nothing;
use serde_json::Value;

use crate::error::CliError;
use crate::output::Output;

/// A stream whose bytes can be read afterwards.
#[derive(Clone, Default)]
struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl SharedBuffer {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Returns what `action` writes to standard output and standard error, with its error at the end.
pub fn captured(action: impl FnOnce(&mut Output) -> Result<(), CliError>) -> String {
    let buffer = SharedBuffer::default();
    let mut output = Output::to(buffer.clone(), buffer.clone());
    if let Err(error) = action(&mut output) {
        output.note(&error.to_string());
    }
    buffer.text()
}

/// Removes empty values, which mean the same to the API as missing ones. A mode `Global` is empty and means something.
pub fn said(value: Value) -> Value {
    let is_empty =
        |value: &Value| value.as_object().map_or_else(|| says_nothing(value), serde_json::Map::is_empty);
    match value {
        Value::Object(fields) => {
            let fields = fields.into_iter().map(|(key, value)| (key, said(value)));
            Value::Object(
                fields.filter(|(key, value)| key.starts_with("Global") || !is_empty(value)).collect(),
            )
        }
        Value::Array(items) => Value::Array(items.into_iter().map(said).collect()),
        other => other,
    }
}
