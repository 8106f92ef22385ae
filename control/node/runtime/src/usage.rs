//! The resource usage and process lists of tasks, shared by the native and Docker runtimes.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_model::time::Timestamp;
use minicbor::{Decode, Encode};

/// A sample of a task's resource usage. Counters are cumulative since the task's start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Usage {
    /// The time at which the sample was taken.
    #[n(0)]
    pub time: Timestamp,
    #[n(1)]
    pub cpu: CpuUsage,
    #[n(2)]
    pub memory: MemoryUsage,
    #[n(3)]
    pub pids: PidsUsage,
    /// I/O counters for each block device.
    #[n(4)]
    pub disks: Vec<DiskUsage>,
    /// Traffic counters for each network interface except loopback, by name.
    #[n(5)]
    pub interfaces: BTreeMap<String, InterfaceUsage>,
}

/// The CPU usage of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct CpuUsage {
    /// Total CPU time of the task.
    #[n(0)]
    pub total: Duration,
    /// CPU time of the task in user mode.
    #[n(1)]
    pub user: Duration,
    /// CPU time of the task in kernel mode.
    #[n(2)]
    pub system: Duration,
    /// Total time of all of the node's CPUs since boot, including idle time.
    #[n(3)]
    pub node: Duration,
    /// Number of online CPUs on the node.
    #[n(4)]
    pub online: u32,
    /// Two counts of CPU quota periods: first the number that have elapsed, then the number in which the task was
    /// throttled.
    #[n(5)]
    pub periods: [u64; 2],
    /// Total time for which the task was throttled.
    #[n(6)]
    pub throttled: Duration,
}

/// The memory usage of a task, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct MemoryUsage {
    /// Memory in use, including the task's page cache.
    #[n(0)]
    pub bytes: u64,
    /// The task's memory limit, or the node's total memory if that is lower.
    #[n(1)]
    pub limit: u64,
    /// The counters from the cgroup's `memory.stat`, by name.
    #[n(2)]
    pub parts: BTreeMap<String, u64>,
}

/// The number of processes and threads in a task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct PidsUsage {
    /// Current number of processes and threads.
    #[n(0)]
    pub current: u64,
    /// Maximum number of processes and threads, or `None` if the task has no limit.
    #[n(1)]
    pub limit: Option<u64>,
}

/// A task's I/O counters for one block device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct DiskUsage {
    /// Major device number.
    #[n(0)]
    pub major: u64,
    /// Minor device number.
    #[n(1)]
    pub minor: u64,
    /// Number of bytes read.
    #[n(2)]
    pub read: u64,
    /// Number of bytes written.
    #[n(3)]
    pub written: u64,
}

/// The traffic counters of one of a task's network interfaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct InterfaceUsage {
    /// Traffic that the task received.
    #[n(0)]
    pub received: Traffic,
    /// Traffic that the task sent.
    #[n(1)]
    pub sent: Traffic,
}

/// Traffic counters for one direction of an interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Traffic {
    #[n(0)]
    pub bytes: u64,
    #[n(1)]
    pub packets: u64,
    /// Number of packets with errors.
    #[n(2)]
    pub errors: u64,
    /// Number of dropped packets.
    #[n(3)]
    pub dropped: u64,
}

/// The processes of a task as ps(1) shows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProcessTable {
    /// Column headings.
    pub titles: Vec<String>,
    /// One row per process. Process IDs are those of the node's PID namespace.
    pub rows: Vec<Vec<String>>,
}
