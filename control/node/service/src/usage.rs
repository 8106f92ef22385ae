//! Measures the CPU, memory and disk usage of this node and of its tasks.

use std::time::Duration;

use futures_util::future::join_all;
use mesh_api::map::{NodeUsage, TaskUsage, Utilization};
use mesh_model::id::TaskId;
use mesh_runtime::Runtime;
use procfs::{Current, CurrentSI, KernelStats, Meminfo};
use tokio::time::sleep;

/// Time over which the CPU usage is averaged.
const PERIOD: Duration = Duration::from_millis(500);

/// Measures this node and the given tasks. `disk` holds the free and the total bytes.
pub(crate) async fn measure(
    runtime: &dyn Runtime,
    disk: Option<(u64, u64)>,
    tasks: Vec<String>,
) -> NodeUsage {
    let before = cpu_ticks();
    let (tasks, ()) = tokio::join!(
        join_all(tasks.into_iter().map(|id| of_task(runtime, id))),
        sleep(PERIOD)
    );
    let cpu = before
        .zip(cpu_ticks())
        .map(|(old, new)| (new.0.saturating_sub(old.0), new.1.saturating_sub(old.1)));
    let [cpu, memory, disk] = [cpu, memory_bytes(), disk].map(|pair| {
        let (free, capacity) = pair.unwrap_or_default();
        Utilization {
            used: capacity.saturating_sub(free),
            capacity,
        }
    });
    NodeUsage {
        node: String::new(),
        cpu,
        memory,
        disk,
        tasks: tasks.into_iter().flatten().collect(),
    }
}

async fn of_task(runtime: &dyn Runtime, id: String) -> Option<TaskUsage> {
    let task: TaskId = id.parse().ok()?;
    let before = runtime.usage(&task).await.ok()?;
    sleep(PERIOD).await;
    let after = runtime.usage(&task).await.ok()?;
    let cache = ["total_inactive_file", "inactive_file"]
        .iter()
        .find_map(|name| after.memory.parts.get(*name));
    Some(TaskUsage {
        id,
        cpus: after
            .cpu
            .total
            .saturating_sub(before.cpu.total)
            .div_duration_f64(after.time.since(before.time).max(PERIOD)),
        memory: Utilization {
            used: after.memory.bytes.saturating_sub(*cache.unwrap_or(&0)),
            capacity: after.memory.limit,
        },
        disk_bytes: after.disks.iter().map(|disk| disk.read + disk.written).sum(),
    })
}

/// Returns the idle and the total time of all CPUs. The idle time includes waiting for I/O.
fn cpu_ticks() -> Option<(u64, u64)> {
    let ticks = KernelStats::current().ok()?.total;
    let idle = ticks.idle + ticks.iowait.unwrap_or(0);
    let interrupted: u64 = [ticks.irq, ticks.softirq, ticks.steal]
        .into_iter()
        .flatten()
        .sum();
    Some((idle, idle + interrupted + ticks.user + ticks.nice + ticks.system))
}

/// Returns the available and the total memory.
fn memory_bytes() -> Option<(u64, u64)> {
    let memory = Meminfo::current().ok()?;
    Some((memory.mem_available?, memory.mem_total))
}
