//! Starts the background processes of a lab (a local test cluster) and reads their state from `/proc`.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use procfs::FromRead;
use procfs::process::Stat;

use crate::error::LabError;

/// The fields of `/proc/PID/stat` that the lab needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessStat {
    /// The process state letter (see `proc_pid_stat(5)`).
    pub state: char,
    /// Number of threads. `has_ended` checks this count as well as `state`, because a process shows as a zombie as soon
    /// as its main thread exits. Its other threads may still hold files and locks.
    pub threads: i64,
    /// Start time in clock ticks since boot.
    pub started: u64,
}

impl ProcessStat {
    /// Returns whether all threads have exited, so that the process has released its files and locks.
    pub fn has_ended(&self) -> bool {
        matches!(self.state, 'Z' | 'X') && self.threads <= 1
    }
}

/// Starts a background process in its own process group, with standard output and error redirected to `log`.
pub fn start(command: &mut Command, log: File) -> Result<Child, LabError> {
    let program = PathBuf::from(command.get_program());
    let spawned = log.try_clone().and_then(|errors| {
        command
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(errors)
            .process_group(0)
            .spawn()
    });
    spawned.map_err(LabError::file("start", program))
}

/// Reads `/proc/PID/stat`. Returns `None` if the process does not exist.
pub fn process_stat(pid: i32) -> Option<ProcessStat> {
    parse_stat(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

fn parse_stat(text: &str) -> Option<ProcessStat> {
    let stat = Stat::from_read(text.as_bytes()).ok()?;
    Some(ProcessStat {
        state: stat.state,
        threads: stat.num_threads,
        started: stat.starttime,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a sample `/proc/PID/stat` line.
    fn line(state: char, threads: i64) -> String {
        format!(
            "7 (a) b) {state} 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 {threads} 0 4711{}",
            " 9".repeat(30)
        )
    }

    #[test]
    fn process_is_considered_ended_only_after_all_threads_have_exited() {
        let stat = parse_stat(&line('S', 9)).unwrap();
        assert_eq!((stat.state, stat.threads, stat.started), ('S', 9, 4711));
        assert!(!stat.has_ended());
        assert!(
            !parse_stat(&line('Z', 2)).unwrap().has_ended(),
            "a zombie with another live thread has not ended"
        );
        assert!(parse_stat(&line('Z', 1)).unwrap().has_ended());
        assert_eq!(parse_stat("7 (x) S 1"), None);
    }
}
