//! A random scenario in which only the managers, the daemons and their links fail. No task ever fails by itself.
//!
//! The invariant is checked on the nodes and not in the store: no assignment stops a ready task while that leaves its
//! service with fewer ready tasks than it wants. A replica with `mesh.at-most-once` also never runs twice.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_core::store::Store;
use mesh_core::testing::{Behaviour, Seeded, VirtualCluster, network_spec, service_spec, volume};
use mesh_model::id::{Entropy, NodeId, TaskId};
use mesh_model::object::{Service, Task};
use mesh_model::spec::{Availability, NetworkAttachment, RestartCondition, ServiceMode, UpdateOrder};

const STEPS: usize = 10;
const AT_MOST_ONCE: &str = "mesh.at-most-once";
const MANAGER: NodeId = NodeId::from_bits(1);
/// The pauses between steps in milliseconds. Several are just past a deadline of the leader.
const PAUSES: [u64; 11] = [
    0, 5, 300, 2_000, 3_200, 8_000, 10_100, 15_000, 31_000, 60_000, 125_000,
];

#[derive(Debug, Clone, Copy)]
enum Step {
    /// A worker's daemon hangs, or its link fails.
    Silence(NodeId),
    /// A worker's daemon hangs, and the manager's node reports that its probes are still answered.
    Hang(NodeId),
    Restart(NodeId),
    Resume(NodeId),
    IsolateManager,
    /// All links return, one after the other.
    Heal,
    /// The manager stands still for a while. It is then killed and started again, or continues.
    Stall {
        is_killed: bool,
    },
    Losses {
        percent: u64,
    },
    Backup,
    Restore,
}

/// The tasks that the nodes really run.
#[derive(Default)]
struct Watch {
    ready: BTreeMap<TaskId, Task>,
    stopped: BTreeSet<TaskId>,
    /// Number of assignment updates at the last check. Only an update can start or stop a task.
    updates: u64,
}

struct Walk {
    cluster: VirtualCluster,
    rng: Seeded,
    nodes: Vec<NodeId>,
    silent: BTreeSet<NodeId>,
    backup: Store,
    watch: RefCell<Watch>,
}

/// Runs the scenario for `seed`. Prints each step if `verbose` is set.
pub fn run(seed: u64, verbose: bool) {
    let mut rng = Seeded(seed);
    let count = 2 + u32::try_from(rng.below(5)).unwrap();
    let nodes = (1..=count).map(|node| NodeId::from_bits(node.into())).collect();
    let (cluster, backup) = (VirtualCluster::new(count, seed), Store::default());
    let mut walk = Walk {
        cluster,
        rng,
        nodes,
        silent: BTreeSet::new(),
        backup,
        watch: RefCell::default(),
    };
    walk.deploy();
    for _ in 0..STEPS {
        let step = walk.any_step();
        if verbose {
            println!("{:?}: {step:?}", walk.cluster.now);
        }
        walk.take(step);
        let pause = walk.pick(&PAUSES);
        walk.pass(pause);
    }
    walk.take(Step::Losses { percent: 0 });
    walk.take(Step::Heal);
    walk.pass(60_000);
    for service in walk.cluster.store.services() {
        let running = walk.nodes.iter().flat_map(|node| walk.cluster.running_on(*node));
        let counts = [
            running.filter(|it| it.service == service.id).count(),
            walk.cluster.live(service.id).len(),
        ];
        assert_eq!(
            counts,
            [wanted(&walk.cluster.store, service); 2],
            "{} should converge",
            service.spec.name
        );
    }
    walk.cluster.check_assignments();
}

fn wanted(store: &Store, service: &Service) -> usize {
    match service.spec.mode {
        ServiceMode::Replicated { replicas } => replicas as usize,
        _ => store
            .nodes()
            .filter(|node| node.spec.availability == Availability::Active)
            .count(),
    }
}

impl Watch {
    fn check(&mut self, cluster: &VirtualCluster, nodes: &[NodeId]) {
        let updates = cluster.sent.full + cluster.sent.increments;
        if std::mem::replace(&mut self.updates, updates) == updates {
            return;
        }
        let running: Vec<_> = nodes.iter().flat_map(|node| cluster.running_on(*node)).collect();
        let ready: BTreeMap<_, _> = running
            .iter()
            .filter(|it| it.should_run())
            .map(|it| (it.id, it.clone()))
            .collect();
        for task in self.ready.values().chain(&running) {
            let service = cluster.store.service(task.service).unwrap();
            if !ready.contains_key(&task.id) && self.stopped.insert(task.id) {
                let left = ready.values().filter(|it| it.service == service.id).count();
                let wanted = wanted(&cluster.store, service);
                assert!(
                    left >= wanted,
                    "{} was stopped, which left {left} of {wanted} ready tasks",
                    task.name()
                );
            }
        }
        for task in running
            .iter()
            .filter(|it| it.service_name.as_str() == "singleton")
        {
            let copies = running
                .iter()
                .filter(|it| (it.service, it.slot) == (task.service, task.slot));
            assert_eq!(copies.count(), 1, "{} runs twice", task.slot_name());
        }
        self.ready = ready;
    }
}

impl Walk {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[usize::try_from(self.rng.below(choices.len() as u64)).unwrap()]
    }

    fn pass(&mut self, milliseconds: u64) {
        let span = Duration::from_millis(milliseconds);
        let end = self.cluster.now + span;
        let _ = self.cluster.run_until(span, |cluster| {
            self.watch.borrow_mut().check(cluster, &self.nodes);
            false
        });
        self.cluster.now = end;
    }

    fn deploy(&mut self) {
        if self.pick(&[false, true]) {
            self.cluster
                .update_node(MANAGER, |spec| spec.availability = Availability::Drain)
                .unwrap();
        }
        let step = Duration::from_millis(self.pick(&[5, 300, 1_500]));
        self.cluster.set_behaviour(Behaviour {
            step,
            ..Behaviour::default()
        });
        let network = self.cluster.create_network(network_spec("net")).unwrap();
        for name in ["web", "global", "database", "singleton", "no-restart"] {
            let mut spec = service_spec(name, self.pick(&[1, 1, 2, 4]));
            match name {
                "web" => spec.update.order = self.pick(&[UpdateOrder::StopFirst, UpdateOrder::StartFirst]),
                _ if self.pick(&[false, true]) => continue,
                "global" => spec.mode = ServiceMode::Global,
                "database" => spec
                    .task
                    .container
                    .options
                    .mounts
                    .push(volume("data-{{.Task.Slot}}")),
                "singleton" => drop(spec.labels.insert(AT_MOST_ONCE.to_owned(), "on".to_owned())),
                _ => spec.task.restart.condition = RestartCondition::None,
            }
            if self.pick(&[false, true]) {
                spec.task.networks.push(NetworkAttachment {
                    network,
                    aliases: Vec::new(),
                });
            }
            self.cluster.create_service(spec).unwrap();
        }
        // Some faults hit the first start.
        let pause = self.pick(&[1_000, 12_000, 12_000]);
        self.pass(pause);
    }

    fn any_step(&mut self) -> Step {
        let (worker, flag) = (self.pick(&self.nodes.clone()[1..]), self.pick(&[false, true]));
        let percent = self.pick(&[0, 10, 30]);
        self.pick(&[
            Step::Silence(worker),
            Step::Silence(worker),
            Step::Hang(worker),
            Step::Restart(worker),
            Step::Resume(worker),
            Step::Resume(worker),
            Step::IsolateManager,
            Step::Heal,
            Step::Stall { is_killed: flag },
            Step::Losses { percent },
            Step::Backup,
            Step::Restore,
        ])
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Silence(node) => {
                self.silent.insert(node);
                self.cluster.silence(node);
            }
            Step::Hang(node) => {
                self.take(Step::Silence(node));
                self.pass(3_500);
                self.cluster.report_reachable(MANAGER, &[node]);
            }
            Step::Restart(node) => {
                // The node needs a session to announce its restart.
                self.pass(1_500);
                if self.silent.insert(node) {
                    self.cluster.restart(node);
                }
            }
            Step::Resume(node) => {
                self.silent.remove(&node);
                self.cluster.resume(node);
            }
            Step::IsolateManager => {
                self.nodes.clone()[1..]
                    .iter()
                    .for_each(|node| self.take(Step::Silence(*node)));
            }
            Step::Heal => {
                for node in self.silent.clone() {
                    self.take(Step::Resume(node));
                    let pause = self.pick(&[0, 20, 1_500]);
                    self.pass(pause);
                }
            }
            Step::Stall { is_killed } => {
                self.cluster.now = self.cluster.now + Duration::from_millis(self.pick(&PAUSES));
                if is_killed {
                    self.cluster.new_leader();
                }
            }
            Step::Losses { percent } => self.cluster.loss = percent,
            Step::Backup => self.backup = self.cluster.store.clone(),
            Step::Restore if self.backup.cluster().is_none() => {}
            Step::Restore => {
                // Each backup is restored once, and the nodes find the new manager within seconds.
                self.cluster.restore(&std::mem::take(&mut self.backup));
                self.take(Step::Heal);
                self.pass(3_000);
            }
        }
    }
}
