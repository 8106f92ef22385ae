//! The kernel's counters from which starvation is judged.

use std::fs;
use std::path::Path;
use std::time::Duration;

use procfs::{Current, CurrentSI, KernelStats, Meminfo};

/// The total times for which at least one process has waited for a resource. They are the `some` totals of the kernel's
/// pressure stall information (PSI, `Documentation/accounting/psi.rst`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stalls {
    pub cpu: Duration,
    pub memory: Duration,
}

impl Stalls {
    /// Reads two pressure files. Returns `None` if the kernel lacks PSI or has it disabled. This call blocks.
    pub(crate) fn read(cpu: &Path, memory: &Path) -> Option<Self> {
        Some(Self {
            cpu: parse_stall(&fs::read_to_string(cpu).ok()?)?,
            memory: parse_stall(&fs::read_to_string(memory).ok()?)?,
        })
    }
}

/// Parses the line `some avg10=0.00 avg60=0.00 avg300=0.00 total=MICROSECONDS`.
fn parse_stall(text: &str) -> Option<Duration> {
    let line = text.lines().find_map(|line| line.strip_prefix("some "))?;
    let total = line.split(' ').find_map(|field| field.strip_prefix("total="))?;
    total.parse().ok().map(Duration::from_micros)
}

/// The counters of one task's cgroup. Times and periods are cumulative since the task's start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskCounters {
    pub name: String,
    /// The task's CPU limit in billionths of a CPU, or 0 if it has none.
    pub nano_cpus: u64,
    pub cpu_time: Duration,
    /// Number of elapsed periods of the CPU limit.
    pub periods: u64,
    /// Number of periods in which the task has used up its CPU limit.
    pub throttled_periods: u64,
    /// Memory in use, including the task's page cache.
    pub memory_bytes: u64,
    /// The task's stalls. `None` without PSI, or if the task has only cgroup v1.
    pub stalls: Option<Stalls>,
}

/// The counters of the whole machine. Times are cumulative since its boot.
#[derive(Debug, Clone, Copy, Default)]
pub struct MachineCounters {
    /// Number of online CPUs.
    pub cpus: u32,
    /// Idle time of all CPUs together, including waits for I/O.
    pub idle_time: Duration,
    /// Number of threads that run or wait for a CPU, except the thread that has read the counters.
    pub runnable: u32,
    pub memory_bytes: u64,
    /// Memory that is free or can be reclaimed without swapping.
    pub available_bytes: u64,
    /// Number of allocations that have had to wait while they reclaimed memory themselves.
    pub reclaim_stalls: u64,
    /// The machine's stalls. `None` without PSI.
    pub stalls: Option<Stalls>,
}

impl MachineCounters {
    /// Reads the counters from `/proc`, or returns `None` if that fails. This call blocks.
    pub fn read() -> Option<Self> {
        let stats = KernelStats::current().ok()?;
        let memory = Meminfo::current().ok()?;
        Some(Self {
            cpus: stats.cpu_time.len().try_into().ok()?,
            idle_time: Duration::from_millis(stats.total.idle_ms() + stats.total.iowait_ms().unwrap_or(0)),
            runnable: stats.procs_running?.saturating_sub(1),
            memory_bytes: memory.mem_total,
            available_bytes: memory.mem_available?,
            reclaim_stalls: reclaim_stalls().unwrap_or(0),
            stalls: Stalls::read(
                Path::new("/proc/pressure/cpu"),
                Path::new("/proc/pressure/memory"),
            ),
        })
    }
}

/// Adds up the direct reclaims of all memory zones.
fn reclaim_stalls() -> Option<u64> {
    let counters = procfs::vmstat().ok()?;
    let stalls = counters.iter().filter(|(name, _)| name.starts_with("allocstall"));
    stalls.map(|(_, count)| u64::try_from(*count).ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_is_total_of_line_some() {
        let text = "some avg10=20.62 avg60=11.30 avg300=5.45 total=25740449\n\
                    full avg10=0.00 avg60=0.00 avg300=0.00 total=7\n";
        assert_eq!(parse_stall(text), Some(Duration::from_micros(25_740_449)));
        assert_eq!(parse_stall("some avg10=0.00\n"), None);
    }

    #[test]
    fn missing_pressure_files_give_no_stalls() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(
            Stalls::read(&dir.path().join("cpu"), &dir.path().join("memory")),
            None
        );
    }
}
