//! Reads the standard `process_*` metrics that Prometheus client libraries export.

use std::fs;
use std::time::Duration;

use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use nix::sys::time::{TimeVal, TimeValLike};
use procfs::process::Process;
use procfs::{CurrentSI, KernelStats};

/// The resource usage of a process.
#[derive(Debug)]
pub struct ProcessMetrics {
    /// Total user and system CPU time.
    pub cpu: Duration,
    /// Resident memory, in bytes.
    pub resident: u64,
    /// Number of open file descriptors.
    pub descriptors: u64,
    /// Soft limit on open file descriptors.
    pub descriptors_limit: u64,
    /// The time at which the process started, as a duration since the Unix epoch.
    pub started: Duration,
}

impl ProcessMetrics {
    /// Reads the usage of the current process. Returns `None` if `/proc` is unavailable.
    pub fn read() -> Option<Self> {
        let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
        let process = Process::myself().ok()?;
        let resident = process.status().ok()?.vmrss? << 10;
        let booted = Duration::from_secs(KernelStats::current().ok()?.btime);
        let ticks = process.stat().ok()?.starttime;
        let after_boot = Duration::from_millis(ticks * 1000 / procfs::ticks_per_second());
        // `Process` holds a descriptor, which must not be counted.
        drop(process);
        Some(Self {
            cpu: duration(usage.user_time()) + duration(usage.system_time()),
            resident,
            // Exclude the descriptor that is open to read this directory.
            descriptors: fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1) as u64,
            descriptors_limit: getrlimit(Resource::RLIMIT_NOFILE).ok()?.0,
            started: booted + after_boot,
        })
    }
}

fn duration(time: TimeVal) -> Duration {
    Duration::from_micros(u64::try_from(time.num_microseconds()).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn current_process_metrics_are_plausible() {
        let seen = ProcessMetrics::read().unwrap();
        let age = SystemTime::UNIX_EPOCH.elapsed().unwrap().abs_diff(seen.started);
        assert!(age < Duration::from_mins(10), "{age:?}");
        assert!(seen.resident > 1 << 20 && seen.descriptors >= 3, "{seen:?}");
        assert!(seen.descriptors < seen.descriptors_limit, "{seen:?}");
    }
}
