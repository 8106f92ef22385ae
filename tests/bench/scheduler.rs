//! Measures the CPU time of the scheduler in isolation. A second benchmark runs a complete leader with 10,000 simulated
//! agents in virtual time. It measures CPU time, message counts and memory use.

use std::time::Duration;

use mesh_core::store::Transaction;
use mesh_core::testing::{SchedulerHarness, VirtualCluster, service_spec};
use mesh_model::object::TaskState;
use mesh_model::spec::ServiceSpec;
use nix::time::{ClockId, clock_gettime};

use crate::BenchError;
use crate::table::Target::{AtLeast, AtMost};
use crate::table::{Row, median};

/// Number of nodes in the scheduler benchmark.
const NODES: u32 = 5_000;
const TASKS: u32 = 200_000;
/// Number of replicas per service.
const REPLICAS: u32 = 200;
/// Number of times the scheduler benchmark adds a small service after it has placed all other tasks.
const ROUNDS: u32 = 20;

/// Number of nodes in the simulated cluster, which runs [`TASKS`] tasks.
const AGENTS: u32 = 10_000;
/// Virtual time after which the simulation fails.
const SIMULATION_TIMEOUT: Duration = Duration::from_mins(10);

/// Measures how fast the scheduler places 200,000 tasks on 5,000 nodes. Then measures how long it takes to schedule an
/// additional service with 10 replicas.
pub fn scheduler(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let mut cluster = SchedulerHarness::new(NODES);
    for number in 0..TASKS / REPLICAS {
        cluster.add(reserving(&format!("s{number}"), REPLICAS));
    }
    let (mut decided, mut committed) = (Duration::ZERO, Duration::ZERO);
    while place(&mut cluster, &mut decided, &mut committed) > 0 {}
    let placed = cluster
        .store
        .tasks()
        .filter(|task| task.status.state == TaskState::Assigned)
        .count();
    if placed != TASKS as usize {
        return Err(format!("only {placed} of {TASKS} tasks were scheduled").into());
    }
    let note = format!("{:.0}/s including store commits", rate(decided + committed));
    let row = Row::new(
        "schedule 200,000 tasks on 5,000 nodes",
        "",
        rate(decided),
        "/s",
        AtLeast(50_000.0),
    );
    rows.push(row.with(&note));
    let mut more = Vec::new();
    for number in 0..ROUNDS {
        cluster.add(reserving(&format!("more{number}"), 10));
        let (mut decided, mut committed) = (Duration::ZERO, Duration::ZERO);
        while place(&mut cluster, &mut decided, &mut committed) > 0 {}
        more.push(decided + committed);
    }
    let worst = more.iter().max().copied().unwrap_or_default();
    let row = Row::new(
        "add a 10-replica service to the full cluster",
        "",
        millis(median(&more)),
        "ms",
        AtMost(10.0),
    );
    rows.push(row.with(&format!("worst {:.2}", millis(worst))));
    Ok(())
}

/// Schedules and commits one batch of tasks, and returns the number of transactions. Adds the CPU time for scheduling
/// to `decided`, and the CPU time for committing to `committed`.
fn place(cluster: &mut SchedulerHarness, decided: &mut Duration, committed: &mut Duration) -> usize {
    let begun = CpuInstant::now();
    let batch: Vec<Transaction> = cluster.decide();
    *decided += begun.elapsed();
    let begun = CpuInstant::now();
    cluster.commit(&batch);
    *committed += begun.elapsed();
    batch.len()
}

/// Benchmarks the complete leader logic in a cluster of simulated agents. The simulated tasks change state when timers
/// expire.
pub fn simulation(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let small = Simulated::new(AGENTS / 10, TASKS / 10)?.add_service()?;
    let idle = resident()?;
    let begun = CpuInstant::now();
    let mut whole = Simulated::new(AGENTS, TASKS)?;
    let took = begun.elapsed().as_secs_f64();
    let virtual_time = format!("{:.1} s of virtual time", whole.took.as_secs_f64());
    rows.push(
        Row::without_target(
            "CPU time to start 200,000 tasks on 10,000 agents",
            "95,000 tasks",
            took,
            "s",
        )
        .with(&virtual_time),
    );
    let tasks = f64::from(TASKS);
    rows.push(Row::without_target(
        "assignment messages per task",
        "",
        whole.messages / tasks,
        "",
    ));
    rows.push(Row::without_target(
        "status reports per task",
        "",
        whole.reports / tasks,
        "",
    ));
    rows.push(Row::without_target(
        "Raft log entries in total",
        "",
        whole.entries,
        "",
    ));
    rows.push(Row::without_target(
        "memory of the manager and all agents",
        "",
        resident()? - idle,
        "MiB",
    ));
    let more = whole.add_service()?;
    rows.push(Row::new(
        "add a 10-replica service to the full cluster",
        "",
        millis(more),
        "ms",
        AtMost(10.0),
    ));
    let grows = more.as_secs_f64() / small.as_secs_f64();
    let note = format!("{:.2} ms in the smaller cluster", millis(small));
    let row = Row::new(
        "add a service, relative to a 10× smaller cluster",
        "",
        grows,
        "×",
        AtMost(2.0),
    );
    rows.push(row.with(&note));
    Ok(())
}

/// A simulated cluster in which all tasks are running. The struct also records the cost of starting the tasks, measured
/// in virtual time, messages and Raft log entries.
struct Simulated {
    cluster: VirtualCluster,
    took: Duration,
    messages: f64,
    reports: f64,
    entries: f64,
}

impl Simulated {
    fn new(agents: u32, tasks: u32) -> Result<Self, BenchError> {
        let mut cluster = VirtualCluster::new(agents, 1);
        eprintln!("    {agents} agents are connected");
        let (sent, applied) = (cluster.sent, cluster.applied);
        let begun = cluster.now;
        for number in 0..tasks / REPLICAS {
            cluster.create_service(service_spec(&format!("s{number}"), REPLICAS))?;
        }
        while cluster
            .store
            .tasks()
            .filter(|task| task.status.state == TaskState::Running)
            .count()
            < tasks as usize
        {
            if cluster.now.since(begun) > SIMULATION_TIMEOUT {
                return Err(format!(
                    "some tasks are not running after {} s of virtual time",
                    SIMULATION_TIMEOUT.as_secs()
                )
                .into());
            }
            cluster.run_for(Duration::from_millis(100));
        }
        let took = cluster.now.since(begun);
        let messages = cluster.sent.increments - sent.increments + cluster.sent.full - sent.full;
        let reports = cluster.sent.reports - sent.reports;
        let entries = cluster.applied - applied;
        Ok(Self {
            took,
            messages: float(messages),
            reports: float(reports),
            entries: float(entries),
            cluster,
        })
    }

    /// Repeatedly creates a service with 10 replicas and schedules its tasks. Returns the median CPU time per service.
    fn add_service(&mut self) -> Result<Duration, BenchError> {
        let mut took = Vec::new();
        for number in 0..ROUNDS {
            let begun = CpuInstant::now();
            let service = self
                .cluster
                .create_service(service_spec(&format!("more{number}"), 10))?;
            let placed = |cluster: &VirtualCluster| {
                cluster
                    .store
                    .service_tasks(service)
                    .filter(|task| task.node.is_some())
                    .count()
                    == 10
            };
            self.cluster
                .run_until(SIMULATION_TIMEOUT, placed)
                .ok_or("the additional service was not scheduled")?;
            took.push(begun.elapsed());
        }
        Ok(median(&took))
    }
}

#[allow(clippy::cast_precision_loss, reason = "the counts are far below 2^53")]
fn float(count: u64) -> f64 {
    count as f64
}

/// A reading of this thread's CPU clock. Unlike wall time, it excludes time spent on other processes.
struct CpuInstant(Duration);

impl CpuInstant {
    fn now() -> Self {
        Self(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from))
    }

    fn elapsed(&self) -> Duration {
        Self::now().0.saturating_sub(self.0)
    }
}

/// Returns a service spec with reservations and a constraint, to exercise the scheduler's filters.
fn reserving(name: &str, replicas: u32) -> ServiceSpec {
    let mut spec = service_spec(name, replicas);
    spec.task.resources.reservations.memory_bytes = 64 << 20;
    spec.task.resources.reservations.nano_cpus = 10_000_000;
    spec.task.placement.constraints = vec!["node.role==worker".parse().expect("the constraint is valid")];
    spec
}

fn rate(took: Duration) -> f64 {
    f64::from(TASKS) / took.as_secs_f64()
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}

/// Returns the resident memory of this process, in MiB.
fn resident() -> Result<f64, BenchError> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kibibytes = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<f64>().ok());
    Ok(kibibytes.ok_or("no VmRSS in /proc")? / 1024.0)
}
