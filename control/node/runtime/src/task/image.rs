//! The image data that a task needs, shared by the native and Docker runtimes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use mesh_image::Digest;
use mesh_model::spec::HealthConfig;
use serde::{Deserialize, Serialize};

/// A resolved image: its ID, layers and configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The image ID, or `None` for a built-in image.
    pub id: Option<Digest>,
    /// Directories of the layers, topmost first. Empty with the Docker runtime.
    pub layers: Vec<PathBuf>,
    /// Default settings for the task's process.
    pub config: ImageConfig,
}

/// An image's default settings for its process, named as in the OCI image configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageConfig {
    /// The program and its first arguments.
    pub entrypoint: Vec<String>,
    /// Default arguments. They are used only if the task specifies neither a command nor arguments.
    pub cmd: Vec<String>,
    /// Environment variables as `KEY=value`.
    pub env: Vec<String>,
    /// User, empty for root.
    pub user: String,
    /// Working directory, empty for `/`.
    pub working_dir: String,
    /// Paths at which each task gets an anonymous volume.
    pub volumes: Vec<String>,
    /// Ports that the program listens on, such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// Labels that the image's containers inherit.
    pub labels: BTreeMap<String, String>,
    /// Number of the stop signal.
    pub stop_signal: Option<i32>,
    /// The health check that the image defines. For an image that is built into meshd, call [`Image::health_config`]
    /// instead of reading this field. The check of such an image depends on the task's arguments and environment.
    pub health: HealthConfig,
}

impl ImageConfig {
    /// Returns a task's command line by Docker's rules. A non-empty `command` replaces the entry point and discards the
    /// image's arguments. Non-empty `args` replace the image's arguments. The command `[""]` only removes the entry
    /// point.
    pub fn command_line(&self, command: &[String], args: &[String]) -> Vec<String> {
        let (program, arguments) = self.command(command, args);
        [program, arguments].concat()
    }

    /// Returns a task's command line in two parts: the entry point and the arguments. The rules are the same as for
    /// [`Self::command_line`].
    pub fn command<'a>(&'a self, command: &'a [String], args: &'a [String]) -> (&'a [String], &'a [String]) {
        if command == [""] {
            return (&[], if args.is_empty() { &self.cmd } else { args });
        }
        let program = if command.is_empty() {
            &self.entrypoint
        } else {
            command
        };
        let arguments = if args.is_empty() && command.is_empty() {
            &self.cmd
        } else {
            args
        };
        (program, arguments)
    }
}

/// Merges `KEY=value` environment entries. A later entry replaces an earlier one with the same key. As in Docker, an
/// entry without `=` removes the variable.
pub(crate) fn merge<'a>(entries: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut environment: Vec<String> = Vec::new();
    for entry in entries {
        let name = entry.split('=').next().unwrap_or_default();
        let same = |other: &String| other.split('=').next() == Some(name);
        if !entry.contains('=') {
            environment.retain(|other| !same(other));
            continue;
        }
        match environment.iter_mut().find(|other| same(other)) {
            Some(earlier) => earlier.clone_from(entry),
            None => environment.push(entry.clone()),
        }
    }
    environment
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_environment_entries_override_earlier_entries() {
        let entries = ["A=1", "B=1", "C=1", "A=2", "B", "D"].map(str::to_owned);
        assert_eq!(merge(entries.iter()), ["A=2", "C=1"]);
    }
}
