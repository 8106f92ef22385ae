//! What this process uses, by the names that Prometheus' own libraries have for it.

use std::fs;
use std::time::Duration;

use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use nix::sys::time::{TimeVal, TimeValLike};

/// Parts of a second that `/proc` counts in: `USER_HZ` is 100 on every architecture that the mesh runs on.
const TICK: Duration = Duration::from_millis(10);

/// What a process uses.
#[derive(Debug)]
pub struct ProcessFigures {
    /// Time that processors have spent on it.
    pub cpu: Duration,
    /// Memory that it has, in bytes.
    pub resident: u64,
    /// Open descriptors.
    pub descriptors: u64,
    /// Descriptors that it may have.
    pub descriptors_limit: u64,
    /// When it began, since the Unix epoch.
    pub started: Duration,
}

impl ProcessFigures {
    /// Those of this process; `None` without `/proc`.
    pub fn read() -> Option<Self> {
        let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
        let resident = field(&fs::read_to_string("/proc/self/status").ok()?, "VmRSS:")? << 10;
        let booted = Duration::from_secs(field(&fs::read_to_string("/proc/stat").ok()?, "btime")?);
        let after_boot = started(&fs::read_to_string("/proc/self/stat").ok()?)?;
        Some(Self {
            cpu: duration(usage.user_time()) + duration(usage.system_time()),
            resident,
            // One of them is open for this look alone.
            descriptors: fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1) as u64,
            descriptors_limit: getrlimit(Resource::RLIMIT_NOFILE).ok()?.0,
            started: booted + after_boot,
        })
    }
}

fn duration(time: TimeVal) -> Duration {
    Duration::from_micros(u64::try_from(time.num_microseconds()).unwrap_or(0))
}

/// The number behind a line's first word.
fn field(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// When a process began, after the machine did (`proc_pid_stat(5)`, field 22).
fn started(stat: &str) -> Option<Duration> {
    // The command's name is in parentheses and may contain anything.
    let ticks = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?;
    Some(TICK * ticks.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn this_process_has_just_begun_and_has_used_something() {
        let seen = ProcessFigures::read().unwrap();
        let age = SystemTime::UNIX_EPOCH.elapsed().unwrap().abs_diff(seen.started);
        assert!(age < Duration::from_mins(10), "{age:?}");
        assert!(seen.resident > 1 << 20 && seen.descriptors >= 3, "{seen:?}");
        assert!(seen.descriptors < seen.descriptors_limit, "{seen:?}");
    }
}
