//! Reads a task's resource usage from its cgroup (v1 or v2) and its network namespace.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use procfs::net::InterfaceDeviceStatus;
use procfs::{CpuTime, Current, CurrentSI, FromBufRead, KernelStats, Meminfo};

use super::cgroup::TaskCgroup;
use super::{blocking, clock};
use crate::error::RuntimeError;
use crate::netns::run_in;
use crate::starvation::{Stalls, TaskCounters};
use crate::task::TaskLaunch;
use crate::usage::{CpuUsage, DiskUsage, InterfaceUsage, MemoryUsage, PidsUsage, Traffic, Usage};

/// The interface counters of the calling thread's network namespace.
const INTERFACES: &str = "/proc/thread-self/net/dev";
/// The files with a cgroup's memory usage, in cgroup v2 and v1.
const MEMORY_USAGE: [&str; 2] = ["memory.current", "memory.usage_in_bytes"];

/// Reads a task's resource usage. `netns` is the path of the task's network namespace. The callback `cgroup` returns
/// the task's cgroup, and is allowed to block.
pub async fn read(
    netns: &Path,
    cgroup: impl FnOnce() -> Result<TaskCgroup, RuntimeError> + Send + 'static,
) -> Result<Usage, RuntimeError> {
    let interfaces = run_in(netns, || interfaces_of(&fs::read_to_string(INTERFACES)?)).await;
    let interfaces = interfaces.map_err(RuntimeError::io(
        "read the interface counters in network namespace",
        netns,
    ))?;
    blocking(move || Ok(of(&cgroup()?, interfaces))).await
}

/// Reads the cgroup's counters, and combines them with the counters of the `interfaces`. Blocking.
fn of(cgroup: &TaskCgroup, interfaces: BTreeMap<String, InterfaceUsage>) -> Usage {
    let groups = CgroupReader(cgroup);
    Usage {
        time: clock::now(),
        cpu: cpu(&cpu_stat(&groups), KernelStats::current().ok().as_ref()),
        memory: memory(&groups),
        pids: pids(&groups),
        disks: disks(&groups.text(&["io.stat", "blkio.throttle.io_service_bytes"])),
        interfaces,
    }
}

/// Reads the counters from which [`crate::starvation`] judges the task `launch`. This call blocks.
pub fn counters(launch: &TaskLaunch, cgroup: &TaskCgroup) -> TaskCounters {
    let groups = CgroupReader(cgroup);
    let cpu = cpu(&cpu_stat(&groups), None);
    let [periods, throttled_periods] = cpu.periods;
    TaskCounters {
        name: launch.name.clone(),
        nano_cpus: launch.resources.limits.nano_cpus,
        cpu_time: cpu.total,
        periods,
        throttled_periods,
        memory_bytes: groups.number(&MEMORY_USAGE).unwrap_or(0),
        stalls: Stalls::read(
            &cgroup.unified.join("cpu.pressure"),
            &cgroup.unified.join("memory.pressure"),
        ),
    }
}

/// Returns the counters of `cpu.stat`, with the usage from cgroup v1 if cgroup v2 has none.
fn cpu_stat(groups: &CgroupReader<'_>) -> BTreeMap<String, u64> {
    let mut stat = groups.keyed("cpu.stat");
    if let Some(nanos) = groups.number(&["cpuacct.usage"]) {
        stat.entry("usage_usec".to_owned()).or_insert(nanos / 1000);
    }
    stat
}

/// Returns whether `more` additional processes or threads would exceed the `pids.max` limit of the task's own cgroup.
/// This call blocks.
pub fn pids_exhausted(cgroup: &TaskCgroup, more: u64) -> bool {
    let PidsUsage { current, limit } = pids(&CgroupReader(cgroup));
    limit.is_some_and(|limit| current + more > limit)
}

/// Returns whether the kernel's OOM killer has killed a process in the task's cgroup. This call blocks.
pub fn was_out_of_memory(cgroup: &TaskCgroup) -> bool {
    let kills = |file| {
        CgroupReader(cgroup)
            .keyed(file)
            .get("oom_kill")
            .is_some_and(|count| *count > 0)
    };
    kills("memory.events") || kills("memory.oom_control")
}

fn pids(groups: &CgroupReader<'_>) -> PidsUsage {
    PidsUsage {
        current: groups.number(&["pids.current"]).unwrap_or(0),
        limit: groups.number(&["pids.max"]),
    }
}

/// A reader that looks for a task's cgroup files in both the cgroup v2 and v1 hierarchies. A file is missing if the
/// host lacks the controller that provides it.
struct CgroupReader<'a>(&'a TaskCgroup);

impl CgroupReader<'_> {
    fn all(&self, file: &str) -> impl Iterator<Item = String> {
        let groups = [&self.0.unified].into_iter().chain(&self.0.legacy);
        groups.filter_map(move |group| fs::read_to_string(group.join(file)).ok())
    }

    /// Returns the contents of the first of `files` that exists, or an empty string.
    fn text(&self, files: &[&str]) -> String {
        files
            .iter()
            .find_map(|file| self.all(file).next())
            .unwrap_or_default()
    }

    /// Reads a number from the first existing file in `files`. Returns `None` if none of the files exists or the value
    /// is `max`.
    fn number(&self, files: &[&str]) -> Option<u64> {
        self.text(files).trim().parse().ok()
    }

    /// Parses the `NAME VALUE` lines of the cgroup file `file`. Reads the file in each cgroup hierarchy (v2 and v1),
    /// and merges the results.
    fn keyed(&self, file: &str) -> BTreeMap<String, u64> {
        self.all(file).flat_map(|text| keyed(&text)).collect()
    }
}

fn keyed(text: &str) -> Vec<(String, u64)> {
    let pair = |line: &str| {
        let (name, value) = line.split_once(char::is_whitespace)?;
        Some((name.to_owned(), value.split_whitespace().next()?.parse().ok()?))
    };
    text.lines().filter_map(pair).collect()
}

fn cpu(stat: &BTreeMap<String, u64>, node: Option<&KernelStats>) -> CpuUsage {
    let value = |name: &str| stat.get(name).copied();
    let time = |name: &str| Duration::from_micros(value(name).unwrap_or(0));
    let count = |name: &str| value(name).unwrap_or(0);
    CpuUsage {
        total: time("usage_usec"),
        user: time("user_usec"),
        system: time("system_usec"),
        node: node.map_or(Duration::ZERO, |node| total_time(&node.total)),
        online: node.map_or(0, |node| u32::try_from(node.cpu_time.len()).unwrap_or(u32::MAX)),
        periods: [count("nr_periods"), count("nr_throttled")],
        // cgroup v1 reports the throttled time in nanoseconds.
        throttled: value("throttled_time").map_or_else(|| time("throttled_usec"), Duration::from_nanos),
    }
}

/// Returns the CPU time in all states. Omits the guest counters, because `user` and `nice` already include them.
fn total_time(time: &CpuTime) -> Duration {
    let basic = time.user_ms() + time.nice_ms() + time.system_ms() + time.idle_ms();
    let optional = [
        time.iowait_ms(),
        time.irq_ms(),
        time.softirq_ms(),
        time.steal_ms(),
    ];
    Duration::from_millis(basic + optional.into_iter().flatten().sum::<u64>())
}

fn memory(groups: &CgroupReader<'_>) -> MemoryUsage {
    let total = Meminfo::current().map_or(u64::MAX, |node| node.mem_total);
    let limit = groups
        .number(&["memory.max", "memory.limit_in_bytes"])
        .unwrap_or(u64::MAX);
    MemoryUsage {
        bytes: groups.number(&MEMORY_USAGE).unwrap_or(0),
        limit: limit.min(total),
        parts: groups.keyed("memory.stat"),
    }
}

/// Parses disk counters in the cgroup v2 format (`8:0 rbytes=1 wbytes=2 …`) or the v1 format (`8:0 Read 1`).
fn disks(text: &str) -> Vec<DiskUsage> {
    let mut found: BTreeMap<(u64, u64), DiskUsage> = BTreeMap::new();
    for line in text.lines() {
        let mut words = line.split_ascii_whitespace();
        let numbers = words.next().and_then(|disk| disk.split_once(':'));
        let Some((Ok(major), Ok(minor))) = numbers.map(|(major, minor)| (major.parse(), minor.parse()))
        else {
            continue;
        };
        let words: Vec<_> = words.collect();
        let value = |name: &str| {
            words
                .iter()
                .find_map(|word| word.strip_prefix(name)?.parse::<u64>().ok())
        };
        let of = |direction: &str| match words.as_slice() {
            [named, bytes] if *named == direction => bytes.parse().ok(),
            _ => None,
        };
        let disk = found.entry((major, minor)).or_insert(DiskUsage {
            major,
            minor,
            ..DiskUsage::default()
        });
        disk.read = value("rbytes=").or(of("Read")).unwrap_or(disk.read);
        disk.written = value("wbytes=").or(of("Write")).unwrap_or(disk.written);
    }
    found.into_values().collect()
}

/// Parses `/proc/net/dev` and omits the loopback interface.
fn interfaces_of(text: &str) -> io::Result<BTreeMap<String, InterfaceUsage>> {
    let mut devices = InterfaceDeviceStatus::from_buf_read(text.as_bytes())
        .map_err(io::Error::other)?
        .0;
    devices.remove("lo");
    let interfaces = devices.into_iter().map(|(name, device)| {
        let received = Traffic {
            bytes: device.recv_bytes,
            packets: device.recv_packets,
            errors: device.recv_errs,
            dropped: device.recv_drop,
        };
        let sent = Traffic {
            bytes: device.sent_bytes,
            packets: device.sent_packets,
            errors: device.sent_errs,
            dropped: device.sent_drop,
        };
        (name, InterfaceUsage { received, sent })
    });
    Ok(interfaces.collect())
}

#[cfg(test)]
mod tests {
    use procfs::FromBufReadSI;

    use super::*;

    #[test]
    fn task_and_node_cpu_times_are_parsed() {
        let stat = "usage_usec 1500\nuser_usec 1000\nsystem_usec 500\nnr_periods 7\nnr_throttled 2\nthrottled_usec 9\n";
        let node = "cpu  100 0 50 850 0 0 0 0 99 0\ncpu0 1 2 3 4\ncpu1 1 2 3 4\nintr 5\nctxt 6\nbtime 7\nprocesses 8\n";
        let node = KernelStats::from_buf_read(node.as_bytes(), procfs::current_system_info()).unwrap();
        let found = cpu(&keyed(stat).into_iter().collect(), Some(&node));
        assert_eq!(
            (found.total, found.node),
            (Duration::from_micros(1500), Duration::from_secs(10))
        );
        assert_eq!(
            (found.online, found.periods, found.throttled),
            (2, [7, 2], Duration::from_micros(9))
        );
        let legacy = cpu(&keyed("throttled_time 9000").into_iter().collect(), None);
        assert_eq!(legacy.throttled, Duration::from_micros(9));
    }

    #[test]
    fn disk_counters_of_cgroup_v1_and_v2_are_parsed() {
        let disk = DiskUsage {
            major: 8,
            minor: 16,
            read: 3,
            written: 4,
        };
        assert_eq!(
            disks("8:16 rbytes=3 wbytes=4 rios=1 wios=1 dbytes=0 dios=0\n"),
            [disk]
        );
        assert_eq!(
            disks("8:16 Read 3\n8:16 Write 4\n8:16 Sync 9\n8:16 Total 7\nTotal 7\n"),
            [disk]
        );
    }

    #[test]
    fn interface_counters_omit_loopback() {
        let text = "Inter-|   Receive      |  Transmit\n face |bytes  packets errs drop\n\
                        lo: 9 9 0 0 0 0 0 0 9 9 0 0 0 0 0 0\n  eth0: 100 2 0 1 0 0 0 0 300 4 5 6 0 0 0 0\n";
        let found = interfaces_of(text).unwrap();
        let sent = Traffic {
            bytes: 300,
            packets: 4,
            errors: 5,
            dropped: 6,
        };
        assert_eq!(
            (found.len(), found["eth0"].received.dropped, found["eth0"].sent),
            (1, 1, sent)
        );
    }
}
