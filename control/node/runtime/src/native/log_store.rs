//! The log directories of a node's tasks.
//!
//! Logs outlive their tasks, so that users can see why a task failed. A service with more than its share of
//! them loses its own logs first.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mesh_model::id::TaskId;
use mesh_model::spec::LogDriver;
use mesh_model::time::Timestamp;

use crate::blocking::blocking;
use crate::error::RuntimeError;
use crate::files::{create_private_dir, remove_dir_all};
use crate::logs::TaskLog;
use crate::task::TaskLaunch;

/// Default maximum size in bytes of each of a task's two log files.
pub const PART_BYTES_MAX: u64 = 4 << 20;

/// Maximum total size in bytes of the logs that are kept after their tasks were removed.
const RETAINED_BYTES_MAX: u64 = 256 << 20;

/// Maximum number of logs that are kept after their tasks were removed.
const RETAINED_LOGS_MAX: usize = 200;

/// Name of the file in a log directory whose lines are the service's name, the service's ID and the task's name.
const OWNER_FILE: &str = "service";

/// Largest log file size, in bytes, that a task can request through its log driver options.
const PART_BYTES_REQUESTED_MAX: u64 = 64 << 20;

/// Options of Docker's file-based log drivers that are accepted and ignored.
const IGNORED_OPTIONS: [&str; 8] = [
    "compress",
    "env",
    "env-regex",
    "labels",
    "labels-regex",
    "max-buffer-size",
    "mode",
    "tag",
];

/// Returns the maximum size in bytes of each of a task's two log files, or 0 if no log is kept.
///
/// If the driver has a `max-size` option, the result is `max-size * max-file / 2`, but at most
/// `PART_BYTES_REQUESTED_MAX`. Fails if the driver is unsupported. Also fails if an option of a file-based driver is
/// unknown or invalid.
pub fn part_bytes(driver: Option<&LogDriver>) -> Result<u64, RuntimeError> {
    let invalid = |reason| RuntimeError::Invalid {
        field: "log driver",
        reason,
    };
    let Some(driver) = driver else {
        return Ok(PART_BYTES_MAX);
    };
    match driver.name.as_str() {
        "none" => return Ok(0),
        // As in Docker, a task that logs to journald or syslog also gets a local log file, which `service logs` reads.
        "journald" | "syslog" => return Ok(PART_BYTES_MAX),
        "" | "json-file" | "local" => {}
        name => {
            return Err(invalid(format!(
                "{name:?}: this node supports only the drivers none, json-file, local, journald and syslog"
            )));
        }
    }
    let (mut size, mut files) = (None, 1);
    for (name, value) in &driver.options {
        let malformed = || {
            invalid(format!(
                "{name}={value:?}: expected a positive number such as 3, or a size such as 10m"
            ))
        };
        match name.as_str() {
            "max-size" => size = Some(bytes(value).ok_or_else(malformed)?),
            "max-file" => {
                files = value
                    .parse()
                    .ok()
                    .filter(|files| *files > 0)
                    .ok_or_else(malformed)?;
            }
            name if IGNORED_OPTIONS.contains(&name) => {}
            name => {
                return Err(invalid(format!(
                    "unknown log opt '{name}' for {} log driver",
                    driver.name
                )));
            }
        }
    }
    let requested = size.map(|size: u64| size.saturating_mul(files) / 2);
    Ok(requested.map_or(PART_BYTES_MAX, |bytes| bytes.clamp(1, PART_BYTES_REQUESTED_MAX)))
}

/// Parses a positive size such as `10m` into bytes. The units are powers of 1000, as in Docker's log options.
fn bytes(text: &str) -> Option<u64> {
    let text = text.trim_end_matches(['b', 'B']);
    let units = [("k", 1_000), ("m", 1_000_000), ("g", 1_000_000_000)];
    let lower = text.to_ascii_lowercase();
    let (number, unit) = units
        .iter()
        .find_map(|(suffix, unit)| Some((lower.strip_suffix(suffix)?, *unit)))
        .unwrap_or((&lower, 1));
    number
        .parse::<u64>()
        .ok()?
        .checked_mul(unit)
        .filter(|bytes| *bytes > 0)
}

/// The logs of a node's tasks.
#[derive(Debug, Clone)]
pub struct LogStore(PathBuf);

impl LogStore {
    /// Opens the log store in `directory`, and creates the directory if it is missing.
    pub fn open(directory: PathBuf) -> Result<Self, RuntimeError> {
        create_private_dir(&directory)?;
        Ok(Self(directory))
    }

    /// Returns the directory of a task's log.
    pub fn of(&self, task: TaskId) -> PathBuf {
        self.0.join(task.to_string())
    }

    /// Creates and returns the directory of a task's log.
    pub fn create(&self, task: TaskId) -> Result<PathBuf, RuntimeError> {
        let directory = self.of(task);
        create_private_dir(&directory)?;
        Ok(directory)
    }

    /// Records the service of a task's log, if the log exists.
    pub fn set_owner(&self, launch: &TaskLaunch) {
        if launch.standalone.is_none() {
            let labels = launch.container_labels();
            let label = |key| {
                labels
                    .get(&format!("com.docker.swarm.{key}"))
                    .map_or("", String::as_str)
            };
            let lines = ["service.name", "service.id", "task.name"].map(label).join("\n");
            // Ignore errors. A log without the file counts towards the share of the standalone containers.
            let _ = fs::write(self.of(launch.id).join(OWNER_FILE), lines);
        }
    }

    /// Lists the logs of the tasks of services.
    pub async fn list(&self) -> Result<Vec<TaskLog>, RuntimeError> {
        let directory = self.0.clone();
        blocking(move || {
            let entries = fs::read_dir(&directory).map_err(RuntimeError::io("list", &directory))?;
            Ok(entries
                .flatten()
                .filter_map(|entry| RetainedLog::inspect(&entry.path()).ok()?.describe())
                .collect())
        })
        .await
    }

    /// Deletes logs of tasks that no longer exist, until the remaining logs of such tasks are within
    /// `RETAINED_LOGS_MAX` and `RETAINED_BYTES_MAX`.
    pub fn prune(&self, exists: impl Fn(TaskId) -> bool) -> Result<(), RuntimeError> {
        let entries = fs::read_dir(&self.0).map_err(RuntimeError::io("list", &self.0))?;
        let ended = entries.flatten().filter(|entry| {
            let task = entry.file_name().to_str().and_then(|name| name.parse().ok());
            !task.is_some_and(&exists)
        });
        let mut kept: Vec<_> = ended
            .filter_map(|entry| RetainedLog::inspect(&entry.path()).ok())
            .collect();
        kept.sort_unstable_by_key(|log| log.changed);
        while let Some(index) = next_to_delete(&kept) {
            remove_dir_all(&kept.remove(index).path)?;
        }
        Ok(())
    }
}

/// Returns the index of the log to delete, or `None` if `logs` are within the limits. `logs` are sorted oldest first.
///
/// The service that holds the most loses its oldest log, if it has several and holds over a quarter of the exceeded
/// limit. Otherwise the oldest of all logs is deleted, so that the logs of removed services do not stay forever.
fn next_to_delete(logs: &[RetainedLog]) -> Option<usize> {
    let is_too_large = logs.iter().map(|log| log.bytes).sum::<u64>() > RETAINED_BYTES_MAX;
    if !is_too_large && logs.len() <= RETAINED_LOGS_MAX {
        return None;
    }
    let share = if is_too_large {
        RETAINED_BYTES_MAX
    } else {
        RETAINED_LOGS_MAX as u64
    } / 4;
    let mut services = HashMap::<&str, (u64, Vec<usize>)>::new();
    for (index, log) in logs.iter().enumerate() {
        let (held, indices) = services
            .entry(log.owner.lines().next().unwrap_or_default())
            .or_default();
        *held += if is_too_large { log.bytes } else { 1 };
        indices.push(index);
    }
    let largest = services
        .into_values()
        .filter(|(held, indices)| *held > share && indices.len() > 1)
        .max();
    Some(largest.map_or(0, |(_, indices)| indices[0]))
}

struct RetainedLog {
    path: PathBuf,
    /// The contents of [`OWNER_FILE`], which are empty for a standalone container.
    owner: String,
    /// Last modification time, as seconds and nanoseconds since the Unix epoch.
    changed: (i64, i64),
    bytes: u64,
}

impl RetainedLog {
    fn inspect(path: &Path) -> io::Result<Self> {
        let own = fs::metadata(path)?;
        let owner = fs::read_to_string(path.join(OWNER_FILE)).unwrap_or_default();
        let mut log = Self {
            path: path.to_owned(),
            owner,
            changed: (own.mtime(), own.mtime_nsec()),
            bytes: 0,
        };
        for part in fs::read_dir(path)? {
            let part = part?.metadata()?;
            log.changed = log.changed.max((part.mtime(), part.mtime_nsec()));
            log.bytes = log.bytes.saturating_add(part.len());
        }
        Ok(log)
    }

    /// Returns `None` unless the log belongs to a task of a service.
    fn describe(&self) -> Option<TaskLog> {
        let mut lines = self.owner.lines().skip(1);
        let (seconds, nanos) = self.changed;
        Some(TaskLog {
            task: self.path.file_name()?.to_str()?.parse().ok()?,
            service: lines.next()?.parse().ok()?,
            slot: lines.next()?.rsplit('.').nth(1)?.to_owned(),
            changed: Timestamp(
                seconds
                    .checked_mul(1_000_000_000)?
                    .checked_add(nanos)?
                    .try_into()
                    .ok()?,
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_size_is_set_by_driver_options_up_to_a_maximum() {
        let requested = |name: &str, options: &[(&str, &str)]| {
            let options = options
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            let driver = LogDriver {
                name: name.to_owned(),
                options: options.collect(),
            };
            part_bytes(Some(&driver)).map_err(|error| error.to_string())
        };
        assert_eq!(part_bytes(None).expect("bytes"), PART_BYTES_MAX);
        assert_eq!(requested("none", &[]), Ok(0));
        assert_eq!(requested("json-file", &[("tag", "x")]), Ok(PART_BYTES_MAX));
        assert_eq!(
            requested("json-file", &[("max-size", "1m"), ("max-file", "3")]),
            Ok(1_500_000)
        );
        assert_eq!(
            requested("local", &[("max-size", "9G")]),
            Ok(PART_BYTES_REQUESTED_MAX)
        );
        for (name, option) in [
            ("gelf", ("gelf-address", "udp://192.0.2.1")),
            ("local", ("max-size", "many")),
            ("local", ("max-file", "0")),
            ("local", ("colour", "red")),
        ] {
            assert!(requested(name, &[option]).is_err(), "{name} {option:?}");
        }
    }

    #[test]
    fn oldest_log_is_pruned_when_too_many_removed_tasks_have_logs() {
        let dir = tempfile::tempdir().expect("directory");
        let logs = LogStore::open(dir.path().join("logs")).expect("open");
        let tasks: Vec<TaskId> = (0..=RETAINED_LOGS_MAX + 1)
            .map(|bits| TaskId::from_bits(bits as u128))
            .collect();
        for (age, task) in tasks.iter().enumerate() {
            let log = logs.create(*task).expect("create").join("log");
            let file = fs::File::create(&log).expect("log");
            let written = std::time::UNIX_EPOCH + std::time::Duration::from_secs(4_000_000_000 - age as u64);
            file.set_modified(written).expect("time");
        }
        let oldest = *tasks.last().expect("task");
        logs.prune(|task| task == oldest).expect("prune");
        let there: Vec<bool> = tasks.iter().map(|task| logs.of(*task).exists()).collect();
        assert_eq!(there.iter().filter(|there| !**there).count(), 1);
        assert!(
            !there[RETAINED_LOGS_MAX],
            "the oldest log of a removed task is pruned"
        );
    }

    #[test]
    fn crash_looping_service_displaces_only_its_own_logs() {
        let next = |services: &[(&str, usize, u64)]| {
            let logs = services.iter().flat_map(|&(service, count, bytes)| {
                let log = move |_| RetainedLog {
                    path: PathBuf::new(),
                    owner: service.into(),
                    changed: (0, 0),
                    bytes,
                };
                (0..count).map(log)
            });
            next_to_delete(&logs.collect::<Vec<_>>())
        };
        assert_eq!(next(&[("db", 3, 1), ("looping", 197, 1)]), None);
        assert_eq!(next(&[("db", 3, 1), ("looping", 198, 1)]), Some(3));
        assert_eq!(next(&[("db", 60, 1), ("verbose", 32, 8 << 20)]), Some(60));
        let even = [
            ("a", 1, 1),
            ("b", 50, 1),
            ("c", 50, 1),
            ("d", 50, 1),
            ("e", 50, 1),
        ];
        assert_eq!(next(&even), Some(0), "no service is over its share");
    }
}
