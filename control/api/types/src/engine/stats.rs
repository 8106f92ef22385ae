//! The resource usage statistics that `GET /containers/ID/stats` returns.
//!
//! Unlike in the rest of the API, the JSON field names are lowercase. Counters are cumulative since the container
//! started.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One sample of a container's resource usage, together with the CPU usage of the previous sample.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stats {
    /// Container name with a leading slash.
    pub name: String,
    /// Container ID, as 64 hexadecimal digits.
    pub id: String,
    /// Always `linux`.
    pub os_type: String,
    /// Time of this sample in RFC 3339 format.
    pub read: String,
    /// Time of the previous sample in RFC 3339 format.
    pub preread: String,
    pub pids_stats: PidsStats,
    pub blkio_stats: BlockStats,
    pub cpu_stats: CpuStats,
    /// CPU statistics of the previous sample.
    pub precpu_stats: CpuStats,
    pub memory_stats: MemoryStats,
    /// Traffic counters by interface name.
    pub networks: BTreeMap<String, InterfaceStats>,
}

/// The number of processes and threads in a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PidsStats {
    pub current: u64,
    /// Maximum number of processes and threads, or `u64::MAX` for unlimited.
    pub limit: u64,
}

/// Block I/O statistics.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockStats {
    /// Bytes transferred, by device and operation.
    pub io_service_bytes_recursive: Vec<BlockEntry>,
}

/// A block I/O counter for one device and operation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockEntry {
    /// Major device number.
    pub major: u64,
    /// Minor device number.
    pub minor: u64,
    /// `read` or `write`.
    pub op: String,
    /// Number of bytes.
    pub value: u64,
}

/// CPU statistics. Times are in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuStats {
    pub cpu_usage: CpuUsage,
    /// Total time of all host CPUs in nanoseconds, including idle time.
    pub system_cpu_usage: u64,
    /// Number of CPUs on the host.
    pub online_cpus: u32,
    pub throttling_data: Throttling,
}

/// CPU time of a container, in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuUsage {
    pub total_usage: u64,
    pub usage_in_kernelmode: u64,
    pub usage_in_usermode: u64,
}

/// Statistics about throttling caused by a CPU limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Throttling {
    /// Number of elapsed CFS periods, the intervals over which the kernel enforces the CPU limit.
    pub periods: u64,
    /// Number of periods in which the container reached its limit.
    pub throttled_periods: u64,
    /// Total time for which the container was throttled, in nanoseconds.
    pub throttled_time: u64,
}

/// Memory statistics in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryStats {
    /// Memory in use, including the page cache.
    pub usage: u64,
    pub limit: u64,
    /// Detailed counters from the cgroup's `memory.stat`.
    pub stats: BTreeMap<String, u64>,
}

/// The traffic counters of a network interface.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InterfaceStats {
    pub rx_bytes: u64,
    pub rx_packets: u64,
    pub rx_errors: u64,
    pub rx_dropped: u64,
    pub tx_bytes: u64,
    pub tx_packets: u64,
    pub tx_errors: u64,
    pub tx_dropped: u64,
}

impl Stats {
    /// Returns the CPU usage since the previous sample, as a percentage of one CPU.
    pub fn cpu_percent(&self) -> f64 {
        let (now, then) = (&self.cpu_stats, &self.precpu_stats);
        let used = now
            .cpu_usage
            .total_usage
            .saturating_sub(then.cpu_usage.total_usage);
        let passed = now.system_cpu_usage.saturating_sub(then.system_cpu_usage);
        percent(used, passed) * f64::from(now.online_cpus)
    }

    /// Returns the memory usage in bytes, excluding the inactive page cache.
    pub fn memory(&self) -> u64 {
        let MemoryStats { usage, stats, .. } = &self.memory_stats;
        // Look up the size of the inactive page cache. It is called `total_inactive_file` in cgroup v1 and
        // `inactive_file` in cgroup v2.
        let idle = stats
            .get("total_inactive_file")
            .or_else(|| stats.get("inactive_file"));
        usage.checked_sub(idle.copied().unwrap_or(0)).unwrap_or(*usage)
    }

    /// Returns [`Stats::memory`] as a percentage of the memory limit.
    pub fn memory_percent(&self) -> f64 {
        percent(self.memory(), self.memory_stats.limit)
    }

    /// Returns the bytes `[received, sent]`, summed over all interfaces.
    pub fn network(&self) -> [u64; 2] {
        let sum = |bytes: fn(&InterfaceStats) -> u64| self.networks.values().map(bytes).sum();
        [
            sum(|interface| interface.rx_bytes),
            sum(|interface| interface.tx_bytes),
        ]
    }

    /// Returns the bytes `[read, written]`, summed over all block devices.
    pub fn disks(&self) -> [u64; 2] {
        ["read", "write"].map(|direction| {
            let entries = self.blkio_stats.io_service_bytes_recursive.iter();
            entries
                .filter(|entry| entry.op.eq_ignore_ascii_case(direction))
                .map(|entry| entry.value)
                .sum()
        })
    }
}

/// Returns `part` as a percentage of `whole`, or 0 if `whole` is 0.
#[expect(
    clippy::cast_precision_loss,
    reason = "the result is displayed with only two decimal places"
)]
fn percent(part: u64, whole: u64) -> f64 {
    if whole == 0 {
        0.0
    } else {
        part as f64 / whole as f64 * 100.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_and_memory_usage_match_docker_formulas() {
        let cpu = |total_usage, system_cpu_usage| CpuStats {
            cpu_usage: CpuUsage {
                total_usage,
                ..CpuUsage::default()
            },
            system_cpu_usage,
            online_cpus: 4,
            ..CpuStats::default()
        };
        let memory_stats = MemoryStats {
            usage: 300,
            limit: 1000,
            stats: [("inactive_file".to_owned(), 50)].into(),
        };
        let stats = Stats {
            cpu_stats: cpu(150, 5000),
            precpu_stats: cpu(50, 1000),
            memory_stats,
            ..Stats::default()
        };
        assert!(
            (stats.cpu_percent() - 10.0).abs() < 1e-9,
            "{}",
            stats.cpu_percent()
        );
        assert_eq!(stats.memory(), 250);
        assert!((stats.memory_percent() - 25.0).abs() < 1e-9);
        assert!(Stats::default().cpu_percent().abs() < 1e-9);
    }
}
