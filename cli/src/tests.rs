//! Tests that run whole commands against a fake daemon, and shared test helpers.

mod backup;
mod container;
mod dns;
mod fake_daemon;
mod image;
mod network;
mod node;
#[cfg(feature = "lab")]
mod reference;
mod secret_config;
mod service;
mod stack;
mod swarm;
mod templates;

use std::io::Write;
use std::sync::Arc;

use mesh_api::engine::is_empty_value;
use parking_lot::Mutex;
use serde_json::Value;

use crate::error::CliError;
use crate::output::Output;

/// An in-memory writer whose clones share one buffer.
#[derive(Clone, Default)]
pub struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl SharedBuffer {
    pub fn text(&self) -> String {
        String::from_utf8(self.0.lock().clone()).unwrap()
    }
}

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Runs `action` and returns its combined standard output and standard error, followed by its error message if it
/// fails.
pub fn captured(action: impl FnOnce(&mut Output) -> Result<(), CliError>) -> String {
    let buffer = SharedBuffer::default();
    let mut output = Output::to(buffer.clone(), buffer.clone());
    if let Err(error) = action(&mut output) {
        output.note(&error.to_string());
    }
    buffer.text()
}

/// Recursively removes fields with empty values, which the API treats as missing. Keeps `Global` and `GlobalJob`,
/// because these empty objects select a service mode.
pub fn without_empty_fields(value: Value) -> Value {
    let is_empty = |value: &Value| {
        value
            .as_object()
            .map_or_else(|| is_empty_value(value), serde_json::Map::is_empty)
    };
    match value {
        Value::Object(fields) => {
            let fields = fields
                .into_iter()
                .map(|(key, value)| (key, without_empty_fields(value)));
            Value::Object(
                fields
                    .filter(|(key, value)| key.starts_with("Global") || !is_empty(value))
                    .collect(),
            )
        }
        Value::Array(items) => Value::Array(items.into_iter().map(without_empty_fields).collect()),
        other => other,
    }
}
