//! What a container uses, as `GET /containers/ID/stats` tells it. Unlike elsewhere the names of fields are in small
//! letters. Counters count from the container's start.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One moment, with the CPU time of the one before it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stats {
    /// Name, with a slash in front.
    pub name: String,
    /// 64 hexadecimal digits.
    pub id: String,
    /// `linux`.
    pub os_type: String,
    /// RFC 3339 time of this moment.
    pub read: String,
    /// RFC 3339 time of the moment before it.
    pub preread: String,
    /// Processes and threads.
    pub pids_stats: PidsStats,
    /// Disks.
    pub blkio_stats: BlockStats,
    /// CPU time now.
    pub cpu_stats: CpuStats,
    /// CPU time then.
    pub precpu_stats: CpuStats,
    /// Memory.
    pub memory_stats: MemoryStats,
    /// Network interfaces, by name.
    pub networks: BTreeMap<String, InterfaceStats>,
}

/// Processes and threads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PidsStats {
    /// How many there are.
    pub current: u64,
    /// How many there may be; the largest number when there is no limit.
    pub limit: u64,
}

/// What was read from disks and written to them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockStats {
    /// Bytes, for each disk and direction.
    pub io_service_bytes_recursive: Vec<BlockEntry>,
}

/// One direction of one disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockEntry {
    /// Number of the driver.
    pub major: u64,
    /// Number of the disk.
    pub minor: u64,
    /// `read` or `write`.
    pub op: String,
    /// How much.
    pub value: u64,
}

/// CPU time, in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuStats {
    /// Of the container.
    pub cpu_usage: CpuUsage,
    /// Of all CPUs of the machine, idle or not.
    pub system_cpu_usage: u64,
    /// How many CPUs the machine has.
    pub online_cpus: u32,
    /// What the container's limit did.
    pub throttling_data: Throttling,
}

/// CPU time of a container, in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuUsage {
    /// All of it.
    pub total_usage: u64,
    /// In the kernel.
    pub usage_in_kernelmode: u64,
    /// In the container's own code.
    pub usage_in_usermode: u64,
}

/// What a limit of CPU time did.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Throttling {
    /// Periods with a limit.
    pub periods: u64,
    /// Those in which it was reached.
    pub throttled_periods: u64,
    /// Nanoseconds that the container waited for it.
    pub throttled_time: u64,
}

/// Memory, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryStats {
    /// Used, with cached files.
    pub usage: u64,
    /// Most that may be used.
    pub limit: u64,
    /// Parts, by the kernel's names.
    pub stats: BTreeMap<String, u64>,
}

/// What went through a network interface.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InterfaceStats {
    /// Bytes received.
    pub rx_bytes: u64,
    /// Packets received.
    pub rx_packets: u64,
    /// Broken packets received.
    pub rx_errors: u64,
    /// Packets received that nobody took.
    pub rx_dropped: u64,
    /// Bytes sent.
    pub tx_bytes: u64,
    /// Packets sent.
    pub tx_packets: u64,
    /// Packets that could not be sent.
    pub tx_errors: u64,
    /// Packets that were dropped on their way out.
    pub tx_dropped: u64,
}

impl Stats {
    /// CPU time since the moment before, in percent of one CPU.
    pub fn cpu_percent(&self) -> f64 {
        let (now, then) = (&self.cpu_stats, &self.precpu_stats);
        let used = now.cpu_usage.total_usage.saturating_sub(then.cpu_usage.total_usage);
        let passed = now.system_cpu_usage.saturating_sub(then.system_cpu_usage);
        share(used, passed) * f64::from(now.online_cpus)
    }

    /// Memory in use without the cached files that nobody needs now.
    pub fn memory(&self) -> u64 {
        let MemoryStats { usage, stats, .. } = &self.memory_stats;
        // By the first and the second version of cgroups.
        let idle = stats.get("total_inactive_file").or_else(|| stats.get("inactive_file"));
        usage.checked_sub(idle.copied().unwrap_or(0)).unwrap_or(*usage)
    }

    /// The same in percent of the limit.
    pub fn memory_percent(&self) -> f64 {
        share(self.memory(), self.memory_stats.limit)
    }

    /// Bytes received and sent.
    pub fn network(&self) -> [u64; 2] {
        let sum = |bytes: fn(&InterfaceStats) -> u64| self.networks.values().map(bytes).sum();
        [sum(|interface| interface.rx_bytes), sum(|interface| interface.tx_bytes)]
    }

    /// Bytes read and written.
    pub fn disks(&self) -> [u64; 2] {
        ["read", "write"].map(|direction| {
            let entries = self.blkio_stats.io_service_bytes_recursive.iter();
            entries.filter(|entry| entry.op.eq_ignore_ascii_case(direction)).map(|entry| entry.value).sum()
        })
    }
}

/// In percent; of nothing, 0.
#[expect(clippy::cast_precision_loss, reason = "two digits behind the point are shown")]
fn share(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 * 100.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_worked_out_as_dockers_client_does() {
        let cpu = |total_usage, system_cpu_usage| CpuStats {
            cpu_usage: CpuUsage { total_usage, ..CpuUsage::default() },
            system_cpu_usage,
            online_cpus: 4,
            ..CpuStats::default()
        };
        let memory_stats =
            MemoryStats { usage: 300, limit: 1000, stats: [("inactive_file".to_owned(), 50)].into() };
        let stats = Stats {
            cpu_stats: cpu(150, 5000),
            precpu_stats: cpu(50, 1000),
            memory_stats,
            ..Stats::default()
        };
        assert!((stats.cpu_percent() - 10.0).abs() < 1e-9, "{}", stats.cpu_percent());
        assert_eq!(stats.memory(), 250);
        assert!((stats.memory_percent() - 25.0).abs() < 1e-9);
        assert!(Stats::default().cpu_percent().abs() < 1e-9);
    }
}
