//! A pure state machine that decides from samples whether a node is starved, and which tasks are not to blame.
//!
//! A machine is *saturated* if a resource is used up and processes wait for it. Stalls alone do not show that, because a
//! task at its own limit also stalls on an idle machine.
//!
//! A node is *starved* if its machine is saturated, and its own tasks either cause that or suffer from it. A build beside
//! idle tasks therefore does not starve the node, and neither does another node of a lab on the same machine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_model::id::TaskId;

use super::counters::{MachineCounters, Stalls, TaskCounters};
use super::{Resource, Shortage};

/// Share of a resource that is left at most when the resource is used up, in percent.
const SPARE_PERCENT: u128 = 10;
/// Share of the time in which processes wait for saturated CPUs, in percent.
const CPU_STALL_PERCENT: u128 = 50;
/// Share of the time in which processes wait for saturated memory, in percent.
const MEMORY_STALL_PERCENT: u128 = 20;
/// Share of the machine from which the node's tasks together are the cause of a saturation, in percent.
const CAUSE_PERCENT: u128 = 50;
/// Share of the machine below which a usage is too small to be blamed, in percent.
const BLAME_PERCENT: u128 = 10;
/// Share of throttled periods from which a task is held back by its own CPU limit, in percent.
const THROTTLED_PERCENT: u128 = 25;
/// Share of its CPU limit from which a task is held back by that limit, in percent.
const LIMIT_PERCENT: u128 = 90;

/// Time of starvation after which a shortage is reported even if no health check has timed out.
const REPORT_DELAY: Duration = Duration::from_mins(1);
/// Time without starvation after which a shortage has ended.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// The counters at one moment.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    /// Monotonic time of the sample.
    pub at: Duration,
    pub machine: MachineCounters,
    /// The counters of the running tasks, if the detector has [asked for them](Detector::needs_tasks).
    pub tasks: Option<BTreeMap<TaskId, TaskCounters>>,
}

/// The starvation of one node over time.
#[derive(Debug, Default)]
pub struct Detector {
    episode: Option<Episode>,
}

/// A period of starvation without a pause of [`RECOVERY_TIME`].
#[derive(Debug)]
struct Episode {
    /// The judgement of the latest starved interval.
    latest: Starved,
    /// End of the latest starved interval.
    seen_at: Duration,
    /// Total length of the starved intervals.
    length: Duration,
    /// Whether the health check of an excused task has timed out.
    has_victim: bool,
}

/// The judgement of an interval in which the node was starved.
#[derive(Debug)]
struct Starved {
    shortage: Shortage,
    /// The tasks that neither saturate the node nor are held back by their own CPU limit.
    excused: BTreeSet<TaskId>,
}

impl Detector {
    /// Returns whether the sample `new` needs the counters of the tasks, which take time to read.
    pub fn needs_tasks(&self, old: &Sample, new: &Sample) -> bool {
        self.episode.is_some() || Interval { old, new }.saturated().is_some()
    }

    /// Judges the interval between two consecutive samples.
    pub fn observe(&mut self, old: &Sample, new: &Sample) {
        let interval = Interval { old, new };
        let Some(latest) = interval.starved() else {
            self.episode.take_if(|it| new.at >= it.seen_at + RECOVERY_TIME);
            return;
        };
        let earlier = self.episode.take();
        self.episode = Some(Episode {
            latest,
            seen_at: new.at,
            length: interval.length() + earlier.as_ref().map_or(Duration::ZERO, |it| it.length),
            has_victim: earlier.is_some_and(|it| it.has_victim),
        });
    }

    /// Returns the resource that `task` lacks through no fault of its own, given that its health check has timed out.
    pub fn excuse(&mut self, task: TaskId) -> Option<Resource> {
        let episode = self
            .episode
            .as_mut()
            .filter(|it| it.latest.excused.contains(&task))?;
        episode.has_victim = true;
        Some(episode.latest.shortage.resource)
    }

    /// Returns the shortage, unless it is a burst that has done no harm.
    pub fn shortage(&self) -> Option<&Shortage> {
        let episode = self.episode.as_ref()?;
        (episode.has_victim || episode.length >= REPORT_DELAY).then_some(&episode.latest.shortage)
    }
}

/// The time between two consecutive samples.
#[derive(Clone, Copy)]
struct Interval<'a> {
    old: &'a Sample,
    new: &'a Sample,
}

/// One task's use of the saturated resource during an interval.
struct Load<'a> {
    task: TaskId,
    name: &'a str,
    /// The amount used, in the unit of [`Interval::capacity`].
    used: u128,
    /// Whether the task has waited for the resource for much of the interval.
    is_stalled: bool,
    /// Whether the task was held back by its own CPU limit.
    is_throttled: bool,
}

/// Returns whether `part` is at least `percent` of `whole`, and `whole` is not zero.
fn reaches(part: impl Into<u128>, percent: u128, whole: impl Into<u128>) -> bool {
    let whole = whole.into();
    whole > 0 && part.into() * 100 >= whole * percent
}

impl<'a> Interval<'a> {
    fn length(self) -> Duration {
        self.new.at.saturating_sub(self.old.at)
    }

    /// Returns the machine's CPU time in microseconds, or its memory in bytes.
    fn capacity(self, resource: Resource) -> u128 {
        match resource {
            Resource::Cpu => self.length().as_micros() * u128::from(self.new.machine.cpus),
            Resource::Memory => self.new.machine.memory_bytes.into(),
        }
    }

    /// Returns whether processes have waited for `resource` for much of the interval, or `None` without PSI.
    fn is_stalled(self, resource: Resource, old: Option<Stalls>, new: Option<Stalls>) -> Option<bool> {
        let (old, new) = old.zip(new)?;
        let (stall, percent) = match resource {
            Resource::Cpu => (new.cpu.saturating_sub(old.cpu), CPU_STALL_PERCENT),
            Resource::Memory => (new.memory.saturating_sub(old.memory), MEMORY_STALL_PERCENT),
        };
        Some(reaches(stall.as_micros(), percent, self.length().as_micros()))
    }

    fn is_saturated(self, resource: Resource) -> bool {
        let old = self.old.machine;
        let new = self.new.machine;
        // Without PSI, the run queue shows that threads wait for a CPU, and direct reclaim that they wait for memory.
        let (spare, has_queue) = match resource {
            Resource::Cpu => (
                new.idle_time.saturating_sub(old.idle_time).as_micros(),
                new.runnable > new.cpus,
            ),
            Resource::Memory => (
                new.available_bytes.into(),
                new.reclaim_stalls > old.reclaim_stalls,
            ),
        };
        !reaches(spare, SPARE_PERCENT, self.capacity(resource))
            && self
                .is_stalled(resource, old.stalls, new.stalls)
                .unwrap_or(has_queue)
    }

    /// Returns the machine's saturated resource. Memory comes first, because reclaiming it also occupies the CPUs.
    fn saturated(self) -> Option<Resource> {
        [Resource::Memory, Resource::Cpu]
            .into_iter()
            .find(|it| self.is_saturated(*it))
    }

    /// Returns the load of each task, or `None` if a sample lacks the tasks.
    fn loads(self, resource: Resource) -> Option<Vec<Load<'a>>> {
        let earlier = self.old.tasks.as_ref()?;
        let unstarted = TaskCounters::default();
        let load = |(task, new): (&TaskId, &'a TaskCounters)| {
            let old = earlier.get(task).unwrap_or(&unstarted);
            let cpu_time = new.cpu_time.saturating_sub(old.cpu_time).as_micros();
            let cpu_limit = self.length().as_micros() * u128::from(new.nano_cpus) / 1_000_000_000;
            let periods = new.periods.saturating_sub(old.periods);
            let throttled = new.throttled_periods.saturating_sub(old.throttled_periods);
            Load {
                task: *task,
                name: &new.name,
                used: match resource {
                    Resource::Cpu => cpu_time,
                    Resource::Memory => new.memory_bytes.into(),
                },
                is_stalled: self.is_stalled(resource, old.stalls, new.stalls) == Some(true),
                // The native runtime sets the limit on two nested cgroups, and either can count the throttling.
                is_throttled: reaches(throttled, THROTTLED_PERCENT, periods)
                    || reaches(cpu_time, LIMIT_PERCENT, cpu_limit),
            }
        };
        Some(self.new.tasks.as_ref()?.iter().map(load).collect())
    }

    /// Returns the judgement of the interval, or `None` if the node was not starved.
    fn starved(self) -> Option<Starved> {
        let resource = self.saturated()?;
        let loads = self.loads(resource)?;
        let capacity = self.capacity(resource);
        let total: u128 = loads.iter().map(|it| it.used).sum();
        let has_suffered = loads.iter().any(|it| it.is_stalled && !it.is_throttled);
        if !has_suffered && !reaches(total, CAUSE_PERCENT, capacity) {
            return None;
        }
        let saturates = |it: &Load<'_>| {
            let others = total - it.used;
            let dominates = match resource {
                Resource::Cpu => it.used >= others,
                // The largest task is often a database of constant size, from which a smaller task takes the memory.
                Resource::Memory => !reaches(others, BLAME_PERCENT, capacity),
            };
            dominates && reaches(it.used, BLAME_PERCENT, capacity)
        };
        let excused = loads.iter().filter(|it| !it.is_throttled && !saturates(it));
        let heaviest = loads.iter().max_by_key(|it| it.used);
        let main_user = if reaches(total, BLAME_PERCENT, capacity) {
            heaviest.map(|it| it.name.to_owned())
        } else {
            None
        };
        Some(Starved {
            shortage: Shortage { resource, main_user },
            excused: excused.map(|it| it.task).collect(),
        })
    }
}

#[cfg(test)]
mod tests;
