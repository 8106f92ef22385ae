//! What tasks use, and their processes, for every runtime.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::time::Timestamp;
use serde::{Deserialize, Serialize};

/// What a task uses at one moment. Counters count from the task's start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The moment.
    pub time: Timestamp,
    /// Its time on the CPUs.
    pub cpu: CpuUsage,
    /// Its memory.
    pub memory: MemoryUsage,
    /// Its processes and threads.
    pub pids: PidsUsage,
    /// What it read from and wrote to each disk.
    pub disks: Vec<DiskUsage>,
    /// What went through each of its network interfaces, by name.
    pub interfaces: BTreeMap<String, InterfaceUsage>,
}

/// Time on the CPUs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuUsage {
    /// Of the task.
    pub total: Duration,
    /// In its own code.
    pub user: Duration,
    /// In the kernel.
    pub system: Duration,
    /// Of all CPUs of the node since its start, idle or not.
    pub node: Duration,
    /// How many CPUs the node has.
    pub online: u32,
    /// Periods in which the task had a limit, and those in which it reached that.
    pub periods: [u64; 2],
    /// How long its limit held it up.
    pub throttled: Duration,
}

/// Memory in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryUsage {
    /// Used, files that are cached for the task among it.
    pub bytes: u64,
    /// Most that it may use: its limit, or all that the node has.
    pub limit: u64,
    /// Parts of it by the kernel's names (`memory.stat`).
    pub parts: BTreeMap<String, u64>,
}

/// Processes and threads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PidsUsage {
    /// How many there are.
    pub current: u64,
    /// How many there may be; `None`: as many as the node takes.
    pub limit: Option<u64>,
}

/// Bytes of one disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUsage {
    /// Number of its driver.
    pub major: u64,
    /// Number of the disk.
    pub minor: u64,
    /// Read from it.
    pub read: u64,
    /// Written to it.
    pub written: u64,
}

/// What went through an interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceUsage {
    /// To the task.
    pub received: Traffic,
    /// From the task.
    pub sent: Traffic,
}

/// Traffic in one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Bytes.
    pub bytes: u64,
    /// Packets.
    pub packets: u64,
    /// Packets that were broken.
    pub errors: u64,
    /// Packets that nobody took.
    pub dropped: u64,
}

/// The processes of a task as ps(1) shows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProcessTable {
    /// Headings of the columns.
    pub titles: Vec<String>,
    /// A row for each process; process ids are the node's.
    pub rows: Vec<Vec<String>>,
}
