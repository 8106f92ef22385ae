//! Tests the detector on a simulated machine with two CPUs and 1000 bytes of memory.

use super::*;

const WEB: TaskId = TaskId::from_bits(1);
const HOG: TaskId = TaskId::from_bits(2);

/// The behaviour of a task or of the machine. Times are in milliseconds per second.
#[derive(Clone, Copy, Default)]
struct Rates {
    cpu: u64,
    cpu_stall: u64,
    memory: u64,
    memory_stall: u64,
    /// The CPU limit, or 0.
    limit: u64,
    /// Number of throttled periods out of ten.
    throttled: u64,
}

fn cpu(cpu: u64, cpu_stall: u64) -> Rates {
    Rates {
        cpu,
        cpu_stall,
        ..Rates::default()
    }
}

fn memory(memory: u64, memory_stall: u64) -> Rates {
    Rates {
        memory,
        memory_stall,
        ..Rates::default()
    }
}

impl Rates {
    fn add_stalls(self, stalls: &mut Stalls) {
        stalls.cpu += Duration::from_millis(self.cpu_stall);
        stalls.memory += Duration::from_millis(self.memory_stall);
    }
}

#[derive(Default)]
struct Node {
    detector: Detector,
    last: Sample,
    tasks: BTreeMap<TaskId, TaskCounters>,
    lacks_psi: bool,
}

impl Node {
    /// Takes one sample per second, in the way of the monitor.
    fn run(&mut self, seconds: u32, machine: Rates, web: Rates, hog: Rates) {
        for _ in 0..seconds {
            for (id, name, rates) in [(WEB, "web", web), (HOG, "hog", hog)] {
                let task = self.tasks.entry(id).or_default();
                name.clone_into(&mut task.name);
                task.nano_cpus = rates.limit * 1_000_000;
                task.cpu_time += Duration::from_millis(rates.cpu);
                task.periods += 10;
                task.throttled_periods += rates.throttled;
                task.memory_bytes = rates.memory;
                if !self.lacks_psi {
                    rates.add_stalls(task.stalls.get_or_insert_default());
                }
            }
            let mut stalls = self.last.machine.stalls.unwrap_or_default();
            machine.add_stalls(&mut stalls);
            let mut sample = Sample {
                at: self.last.at + Duration::from_secs(1),
                machine: MachineCounters {
                    cpus: 2,
                    idle_time: self.last.machine.idle_time + Duration::from_millis(2000 - machine.cpu),
                    runnable: if machine.cpu_stall > 500 { 8 } else { 2 },
                    memory_bytes: 1000,
                    available_bytes: 1000 - machine.memory,
                    reclaim_stalls: self.last.machine.reclaim_stalls + machine.memory_stall,
                    stalls: (!self.lacks_psi).then_some(stalls),
                },
                tasks: None,
            };
            if self.detector.needs_tasks(&self.last, &sample) {
                sample.tasks = Some(self.tasks.clone());
            }
            self.detector.observe(&self.last, &sample);
            self.last = sample;
        }
    }

    fn hog_cpu(&mut self, seconds: u32) {
        self.run(seconds, cpu(2000, 1000), cpu(10, 50), cpu(1900, 1000));
    }

    fn rest(&mut self, seconds: u32) {
        self.run(seconds, cpu(100, 0), cpu(10, 0), cpu(10, 0));
    }

    fn excuses(&mut self) -> [Option<Resource>; 2] {
        [WEB, HOG].map(|task| self.detector.excuse(task))
    }
}

/// Returns a node after two minutes with these rates.
fn steady(machine: Rates, web: Rates, hog: Rates) -> Node {
    let mut node = Node::default();
    node.run(120, machine, web, hog);
    node
}

fn shortage(resource: Resource, main_user: Option<&str>) -> Shortage {
    Shortage {
        resource,
        main_user: main_user.map(str::to_owned),
    }
}

#[test]
fn cpu_hog_is_named_and_not_excused() {
    for lacks_psi in [false, true] {
        let mut node = Node {
            lacks_psi,
            ..Node::default()
        };
        node.hog_cpu(70);
        assert_eq!(
            node.detector.shortage(),
            Some(&shortage(Resource::Cpu, Some("hog")))
        );
        assert_eq!(node.excuses(), [Some(Resource::Cpu), None]);
    }
}

#[test]
fn memory_hog_is_named_although_cpus_are_busy() {
    let machine = Rates {
        memory: 980,
        memory_stall: 400,
        ..cpu(2000, 1000)
    };
    let mut node = steady(machine, memory(50, 300), memory(800, 300));
    assert_eq!(
        node.detector.shortage(),
        Some(&shortage(Resource::Memory, Some("hog")))
    );
    assert_eq!(node.excuses(), [Some(Resource::Memory), None]);
}

#[test]
fn lack_of_memory_is_detected_without_psi() {
    for (stall, excuse) in [(400, Some(Resource::Memory)), (0, None)] {
        let mut node = Node {
            lacks_psi: true,
            ..Node::default()
        };
        node.run(5, memory(980, stall), memory(50, stall), memory(800, stall));
        assert_eq!(node.excuses(), [excuse, None]);
    }
}

#[test]
fn largest_task_is_excused_if_others_also_fill_memory() {
    let mut node = steady(memory(980, 400), memory(550, 300), memory(400, 300));
    assert_eq!(node.detector.excuse(WEB), Some(Resource::Memory));
}

#[test]
fn bursts_are_not_reported() {
    let mut node = Node::default();
    for _ in 0..5 {
        node.hog_cpu(50);
        assert_eq!(node.detector.shortage(), None);
        node.rest(15);
    }
}

#[test]
fn burst_is_reported_once_check_times_out() {
    let mut node = Node::default();
    node.hog_cpu(3);
    assert_eq!(node.detector.excuse(HOG), None);
    assert_eq!(node.detector.shortage(), None);
    assert_eq!(node.detector.excuse(WEB), Some(Resource::Cpu));
    node.hog_cpu(1);
    assert!(node.detector.shortage().is_some());
}

#[test]
fn shortage_outlasts_pause_and_ends_after_recovery() {
    let mut node = Node::default();
    node.hog_cpu(70);
    node.rest(9);
    node.hog_cpu(1);
    node.rest(9);
    assert!(node.detector.shortage().is_some());
    node.rest(1);
    assert_eq!(node.detector.shortage(), None);
    assert_eq!(node.excuses(), [None, None]);
    node.rest(1);
    assert!(node.last.tasks.is_none());
}

#[test]
fn load_without_starvation_is_ignored() {
    let throttled = Rates {
        limit: 100,
        throttled: 10,
        ..cpu(100, 900)
    };
    let idle = cpu(10, 50);
    for (name, machine, hog) in [
        ("busy CPUs without a queue", cpu(2000, 100), cpu(1900, 50)),
        ("a build, or another node of a lab", cpu(2000, 1000), idle),
        ("a CPU limit on an idle machine", cpu(200, 900), throttled),
        ("a CPU limit beside a build", cpu(2000, 1000), throttled),
        (
            "a memory limit on an empty machine",
            memory(300, 900),
            memory(100, 900),
        ),
        ("full memory without stalls", memory(980, 10), memory(900, 10)),
    ] {
        let mut node = steady(machine, idle, hog);
        assert_eq!(node.detector.shortage(), None, "{name}");
        assert_eq!(node.excuses(), [None, None], "{name}");
    }
}

#[test]
fn process_outside_tasks_starves_waiting_task() {
    let mut node = steady(cpu(2000, 1000), cpu(50, 900), cpu(0, 0));
    assert_eq!(node.detector.shortage(), Some(&shortage(Resource::Cpu, None)));
    assert_eq!(node.detector.excuse(WEB), Some(Resource::Cpu));
}

#[test]
fn only_throttled_task_loses_excuse_for_its_limit() {
    for (used, throttled, excuse) in [(50, 5, None), (95, 0, None), (20, 0, Some(Resource::Cpu))] {
        let web = Rates {
            limit: 100,
            throttled,
            ..cpu(used, 800)
        };
        let mut node = steady(cpu(2000, 1000), web, cpu(1800, 1000));
        assert_eq!(node.detector.excuse(WEB), excuse, "{used} {throttled}");
    }
}
