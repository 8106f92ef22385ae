//! Detects that the node's tasks are starved of CPU or memory.
//!
//! [`Starvation::monitor`] samples the machine, and the pure `detector` judges the samples. The health checks ask for an
//! [excuse](Starvation::excuse) when they time out, and `meshctl status` lists the [shortage](Starvation::shortage)
//! (`control/daemon/src/daemon/report.rs`).

mod counters;
mod detector;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_model::id::TaskId;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use self::counters::MachineCounters;
pub use self::counters::{Stalls, TaskCounters};
use self::detector::{Detector, Sample};
use crate::Runtime;

/// Time between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Time between the two samples that [`Starvation::measure`] takes.
const MEASUREMENT_TIME: Duration = Duration::from_millis(500);
/// Maximum duration of a measurement.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// A resource of which a node can be starved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    Cpu,
    Memory,
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cpu => "CPU",
            Self::Memory => "memory",
        })
    }
}

/// A node's lack of a resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    pub resource: Resource,
    /// The name of the task that uses the most of the resource. `None` if all tasks together use little of it.
    pub main_user: Option<String>,
}

/// The starvation of one node. Clones share the state. Without a [monitor](Self::monitor), the node is never starved.
#[derive(Debug, Clone, Default)]
pub struct Starvation(Arc<State>);

#[derive(Debug, Default)]
struct State {
    detector: Mutex<Detector>,
    /// The start of the monitor, from which the samples count their time.
    start: OnceLock<Instant>,
    /// The end of the last measurement. The lock is held during a measurement.
    measured_at: tokio::sync::Mutex<Option<Instant>>,
}

/// Reads the machine's counters. If `/proc` cannot be read, the zeros make the machine count as not saturated.
async fn sample_machine(start: Instant) -> Sample {
    let machine = spawn_blocking(MachineCounters::read).await.ok().flatten();
    Sample {
        at: start.elapsed(),
        machine: machine.unwrap_or_default(),
        tasks: None,
    }
}

async fn sample_all(start: Instant, runtime: &dyn Runtime) -> Sample {
    let mut sample = sample_machine(start).await;
    sample.tasks = Some(runtime.counters().await);
    sample
}

impl Starvation {
    /// Samples the machine, and the tasks of `runtime` while the machine is saturated. Never returns.
    pub async fn monitor(self, runtime: Arc<dyn Runtime>) {
        let start = *self.0.start.get_or_init(Instant::now);
        let mut previous: Option<Sample> = None;
        loop {
            let mut sample = sample_machine(start).await;
            if let Some(previous) = &previous {
                if self.0.detector.lock().needs_tasks(previous, &sample) {
                    sample.tasks = Some(runtime.counters().await);
                }
                self.0.detector.lock().observe(previous, &sample);
            }
            previous = Some(sample);
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Judges the node now, because the monitor needs three samples to notice starvation. Concurrent calls share one
    /// measurement.
    pub async fn measure(&self, runtime: &dyn Runtime) {
        let Some(&start) = self.0.start.get() else {
            return;
        };
        let called_at = Instant::now();
        let mut measured_at = self.0.measured_at.lock().await;
        if *measured_at >= Some(called_at) {
            return;
        }
        let measurement = async {
            let old = sample_all(start, runtime).await;
            sleep(MEASUREMENT_TIME).await;
            let new = sample_all(start, runtime).await;
            self.0.detector.lock().observe(&old, &new);
        };
        // If the runtime hangs, the monitor's last judgement stands.
        let _ = timeout(MEASUREMENT_TIMEOUT, measurement).await;
        *measured_at = Some(Instant::now());
    }

    /// Returns the resource that `task` lacks through no fault of its own. Call this when its health check has timed out.
    pub fn excuse(&self, task: TaskId) -> Option<Resource> {
        self.0.detector.lock().excuse(task)
    }

    /// Returns the node's shortage, once it has lasted or has made a health check time out.
    pub fn shortage(&self) -> Option<Shortage> {
        self.0.detector.lock().shortage().cloned()
    }
}
