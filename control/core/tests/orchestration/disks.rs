//! Random scenarios that check that no task starts on a volume without all acknowledged writes.
//!
//! Each running task keeps writing to its node's simulated disk. Only the explicit commands `volume use`, `volume rm` and
//! `volume prune` may give up a write. When the faults end, every task must run or say why it waits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_core::command::{self, Refusal};
use mesh_core::features::data;
use mesh_core::store::{Store, Transaction};
use mesh_core::testing::{Behaviour, VirtualCluster, init_request, join_request, service_spec, volume};
use mesh_model::id::{NodeId, TaskId};
use mesh_model::label::VolumeScope;
use mesh_model::object::{CopyState, NodeState, TaskState};
use mesh_model::spec::{Availability, Mount, ServiceMode, ServiceSpec};

const NODES: u32 = 4;
const STEPS: u32 = 30;

/// The name, the volumes and the mode of each service that a scenario can deploy.
const SERVICES: [(&str, &[&str], ServiceMode); 6] = [
    ("db", &["rows"], ServiceMode::Replicated { replicas: 1 }),
    ("app", &["files"], ServiceMode::Replicated { replicas: 1 }),
    ("web", &["files"], ServiceMode::Replicated { replicas: 2 }),
    (
        "shard",
        &["shard-{{.Task.Slot}}"],
        ServiceMode::Replicated { replicas: 2 },
    ),
    (
        "backup",
        &["rows", "files"],
        ServiceMode::ReplicatedJob {
            max_concurrent: 1,
            total_completions: 2,
        },
    ),
    ("watch", &["files"], ServiceMode::Global),
];
const VOLUMES: [&str; 4] = ["rows", "files", "shard-1", "shard-2"];

struct Scenario {
    cluster: VirtualCluster,
    /// The current node ID of each machine.
    machines: Vec<NodeId>,
    joined: u32,
    /// The number of the last acknowledged write to each volume, or 0 if the volume is meant to be empty.
    acknowledged: BTreeMap<String, u64>,
    writes: u64,
    /// The tasks that were on a copy when a user gave that copy up, with the volume's name.
    given_up: BTreeSet<(TaskId, String)>,
    backup: Option<(Store, BTreeMap<String, u32>)>,
    /// The number of times that each volume was created or given up.
    lives: BTreeMap<String, u32>,
    /// The volumes that were created or given up between a backup and its restore.
    forgotten: BTreeSet<String>,
    /// The labels that are `on` for every service.
    switches: &'static [&'static str],
    verbose: bool,
}

/// Runs the scenario `seed` with the service labels `switches` turned on. Panics if a rule is violated.
pub fn run(seed: u64, switches: &'static [&'static str], verbose: bool) {
    let mut cluster = VirtualCluster::with(init_request(), NODES, seed);
    cluster.moves_volumes = true;
    let machines = (1..=NODES)
        .map(|number| NodeId::from_bits(number.into()))
        .collect();
    let (acknowledged, given_up, lives, forgotten) = Default::default();
    let mut scenario = Scenario {
        cluster,
        machines,
        joined: NODES,
        acknowledged,
        writes: 0,
        given_up,
        backup: None,
        lives,
        forgotten,
        switches,
        verbose,
    };
    for _ in 0..STEPS {
        scenario.act();
        let millis = [20, 900, 4_000, 20_000][scenario.below(4)];
        let millis = scenario.cluster.below(millis);
        scenario.run_for(Duration::from_millis(millis));
    }
    scenario.end_faults();
    scenario.check_tasks();
}

impl Scenario {
    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.cluster.below(bound as u64)).unwrap()
    }

    fn note(&self, text: &str, outcome: &dyn std::fmt::Debug) {
        if self.verbose {
            println!("{:>8} ms  {text}: {outcome:?}", self.cluster.now.0 / 1_000_000);
        }
    }

    fn commit(&mut self, transaction: Result<Transaction, Refusal>) -> Result<(), Refusal> {
        transaction.map(|transaction| self.cluster.commit(&transaction).unwrap())
    }

    fn act(&mut self) {
        let (machine, name) = (
            1 + self.below(self.machines.len() - 1),
            VOLUMES[self.below(VOLUMES.len())],
        );
        let (node, service) = (self.machines[machine], SERVICES[self.below(SERVICES.len())]);
        let (known, id) = (
            self.cluster.store.node(node).is_some(),
            self.cluster.store.service_by_name(service.0).map(|it| it.id),
        );
        let (now, amount) = (self.cluster.now, self.below(3));
        #[expect(clippy::unit_arg, reason = "each action has one line")]
        let (action, outcome) = match (self.below(24), id) {
            (0..=6, None) => ("deploy", self.deploy(service)),
            (0 | 1, Some(id)) => (
                "scale",
                self.cluster.scale_service(id, amount.try_into().unwrap()),
            ),
            (2 | 3, Some(id)) => (
                "update",
                self.cluster
                    .update_service(id, |spec| spec.task.force_update += 1),
            ),
            (4, Some(id)) => ("remove service", self.cluster.remove_service(id)),
            (7..=9, _) if known => {
                let availability = [Availability::Drain, Availability::Drain, Availability::Active][amount];
                (
                    "drain or activate",
                    self.cluster
                        .update_node(node, |spec| spec.availability = availability),
                )
            }
            (10, _) => ("crash", Ok(self.cluster.agent(node).crash(now))),
            (11, _) => ("partition", Ok(self.cluster.silence(node))),
            (12 | 13, _) => ("heal", Ok(self.cluster.resume(node))),
            (14, _) if known => ("leave", self.leave(node)),
            (15, _) if known => ("remove node", self.cluster.remove_node(node, amount > 0)),
            (16, _) => ("rejoin", Ok(self.rejoin(machine))),
            (17, _) => ("prune", Ok(self.prune(node))),
            (18, _) => (
                "back up",
                Ok(self.backup = Some((self.cluster.store.clone(), self.lives.clone()))),
            ),
            (19, _) => ("restore", Ok(self.restore())),
            (20, _) => ("use", self.use_copy(name, (amount > 0).then_some(node))),
            (21, _) => ("move", self.move_volume(name, node)),
            (22, _) => ("new leader", Ok(self.cluster.new_leader())),
            _ => ("change the loss", Ok(self.cluster.loss = [0, 0, 30][amount])),
        };
        self.note(
            &format!("{action} ({}, {name}, {node}, {amount})", service.0),
            &outcome,
        );
    }

    fn deploy(&mut self, (name, volumes, mode): (&str, &[&str], ServiceMode)) -> Result<(), Refusal> {
        let labels = self
            .switches
            .iter()
            .map(|key| ((*key).to_owned(), "on".to_owned()))
            .collect();
        let mut spec = ServiceSpec {
            labels,
            mode,
            ..service_spec(name, 1)
        };
        let mount = |name: &&str| Mount {
            target: format!("/{}", name.len()),
            ..volume(name)
        };
        spec.task.container.options.mounts = volumes.iter().map(mount).collect();
        spec.task.restart.delay = Duration::from_secs(1);
        if mode.is_job() {
            "job:1".clone_into(&mut spec.task.container.image);
        }
        if volumes.contains(&"files") {
            self.commit(Ok(command::share_volume(
                &self.cluster.store,
                "files",
                self.cluster.now,
            )))?;
        }
        self.cluster.create_service(spec).map(drop)
    }

    fn leave(&mut self, node: NodeId) -> Result<(), Refusal> {
        self.cluster.leave_cluster(node)?;
        self.cluster.agent(node).forget();
        Ok(())
    }

    /// Joins a machine as a new node. The managers may not have noticed that its previous node has left.
    fn rejoin(&mut self, machine: usize) {
        self.joined += 1;
        self.machines[machine] = self
            .cluster
            .rejoin(self.machines[machine], join_request(self.joined));
    }

    /// Removes the stale copies on a node, and the copies that no service mounts.
    fn prune(&mut self, node: NodeId) {
        for name in VOLUMES {
            let prefix = name.split('-').next().unwrap();
            let services = self.cluster.store.services();
            let is_needed = services
                .flat_map(|it| it.spec.task.node_volumes())
                .any(|it| it.starts_with(prefix));
            let agent = self.cluster.agent(node);
            let is_mounted = agent
                .set()
                .tasks
                .values()
                .any(|task| task.volumes.iter().any(|it| it == name));
            let Some(found) = agent.disk.get(name).copied().filter(|_| !is_mounted) else {
                continue;
            };
            if found.copy.state == CopyState::Stale || (found.copy.state == CopyState::Current && !is_needed)
            {
                agent.disk.remove(name);
                if found.copy.state == CopyState::Current && self.acknowledged.get(name) == Some(&found.data)
                {
                    self.give_up(name, None);
                }
            }
        }
    }

    fn restore(&mut self) {
        let Some((store, lives)) = self.backup.clone() else {
            return;
        };
        let changed = self
            .lives
            .iter()
            .filter(|(name, life)| lives.get(*name) != Some(life));
        self.forgotten.extend(changed.map(|(name, _)| name.clone()));
        self.cluster.restore(&store);
    }

    fn use_copy(&mut self, name: &str, node: Option<NodeId>) -> Result<(), Refusal> {
        let chosen = command::use_volume(
            &self.cluster.store,
            name,
            node,
            self.cluster.now,
            &mut self.cluster.entropy,
        );
        self.commit(chosen)?;
        self.give_up(name, node);
        Ok(())
    }

    /// Records that a user has given up all writes to the volume `name` that the copy on `node` lacks.
    fn give_up(&mut self, name: &str, node: Option<NodeId>) {
        let data = node.and_then(|node| Some(self.cluster.agent(node).disk.get(name)?.data));
        self.acknowledged.insert(name.to_owned(), data.unwrap_or(0));
        *self.lives.entry(name.to_owned()).or_default() += 1;
        for other in self
            .machines
            .clone()
            .into_iter()
            .filter(|other| Some(*other) != node)
        {
            self.given_up.extend(
                self.cluster
                    .agent(other)
                    .set()
                    .tasks
                    .keys()
                    .map(|task| (*task, name.to_owned())),
            );
        }
    }

    fn move_volume(&mut self, name: &str, to: NodeId) -> Result<(), Refusal> {
        let Some(from) = self.cluster.store.volume_location(name).map(|set| set.node) else {
            return Ok(());
        };
        let moved = command::move_volume(
            &self.cluster.store,
            name,
            (from, to),
            self.cluster.now,
            &mut self.cluster.entropy,
        );
        self.commit(moved.map(|(_, transaction)| transaction))
    }

    /// Runs the cluster. Checks each task start, and lets the running tasks write.
    fn run_for(&mut self, span: Duration) {
        let job = Behaviour {
            ends: Some((Duration::from_secs(2), TaskState::Complete)),
            ..Behaviour::default()
        };
        self.cluster.set_image_behaviour("job:1", job);
        let end = self.cluster.now + span;
        while self.cluster.now < end {
            self.cluster
                .run_for(end.since(self.cluster.now).min(Duration::from_millis(400)));
            for node in self.machines.clone() {
                for (task, name, data) in std::mem::take(&mut self.cluster.disk(node).starts) {
                    self.check_start(node, task, &name, data);
                }
            }
            self.machines
                .clone()
                .into_iter()
                .for_each(|node| self.write(node));
        }
    }

    fn check_start(&mut self, node: NodeId, task: TaskId, name: &str, data: u64) {
        self.note(&format!("task {task} starts on {node} with {name}"), &data);
        let expected = self.acknowledged.get(name).copied().unwrap_or(0);
        if data == expected || self.given_up.contains(&(task, name.to_owned())) {
            return;
        }
        // A restored cluster cannot know of data that is newer than its backup and that no member had when the
        // volume was created again.
        let created_at = self
            .cluster
            .store
            .volume_location(name)
            .map(|set| set.meta.created_at);
        let was_there = |node| self.cluster.store.node(node).map(|it| it.meta.created_at) <= created_at;
        let members = self
            .machines
            .iter()
            .filter(|node| self.is_member(**node) && was_there(**node))
            .copied()
            .collect::<Vec<_>>();
        let is_known = members.into_iter().any(|node| {
            self.cluster
                .disk(node)
                .get(name)
                .is_some_and(|it| it.data == expected)
        });
        let is_excused = self.forgotten.contains(name) && (!is_known || expected == 0);
        assert!(
            is_excused,
            "task {task} on {node} found write {data} in {name} instead of write {expected}"
        );
        self.give_up(name, Some(node));
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.cluster
            .store
            .node(node)
            .is_some_and(|node| node.status.state != NodeState::Disconnected)
    }

    fn write(&mut self, node: NodeId) {
        let running = self.cluster.running_on(node);
        for (task, name) in running
            .iter()
            .flat_map(|task| task.volumes.iter().map(move |name| (task.id, name)))
        {
            let Some(found) = self.cluster.disk(node).get(name) else {
                continue;
            };
            self.writes += 1;
            let before = std::mem::replace(&mut found.data, self.writes);
            let acknowledged = self.acknowledged.entry(name.clone()).or_default();
            if before == *acknowledged && (before != 0 || !self.given_up.contains(&(task, name.clone()))) {
                *self.lives.entry(name.clone()).or_default() += u32::from(before == 0);
                *acknowledged = self.writes;
            }
        }
    }

    /// Brings every machine back into the cluster, and removes the nodes whose machines have joined again.
    fn end_faults(&mut self) {
        self.note("the faults end", &());
        self.cluster.loss = 0;
        for machine in 0..self.machines.len() {
            if !self.is_member(self.machines[machine]) {
                self.rejoin(machine);
            }
            let node = self.machines[machine];
            self.cluster.resume(node);
            self.cluster
                .update_node(node, |spec| spec.availability = Availability::Active)
                .unwrap();
        }
        let gone = self
            .cluster
            .store
            .nodes()
            .map(|node| node.id)
            .filter(|node| !self.machines.contains(node));
        for node in gone.collect::<Vec<_>>() {
            self.cluster.remove_node(node, true).unwrap();
        }
        self.run_for(Duration::from_secs(45));
    }

    fn check_tasks(&mut self) {
        let store = self.cluster.store.clone();
        assert!(store.volumes().all(|volume| volume.scope == VolumeScope::Cluster));
        for task in store
            .tasks()
            .filter(|task| task.should_run() && task.status.state < TaskState::Running)
        {
            let has_one_copy = |name: &String| {
                let stamp = store.volume(name).and_then(|volume| volume.stamp);
                let copies: Vec<_> = store.nodes().filter_map(|node| node.volume_copy(name)).collect();
                let current = copies
                    .iter()
                    .filter(|copy| stamp.is_some_and(|stamp| stamp.admits(copy)))
                    .count();
                let is_newer =
                    |copy: &&_| stamp.is_some_and(|it| it.generation_of(copy) > Some(it.generation));
                current == 1 && !copies.iter().any(is_newer)
            };
            let sets = task.volumes.iter().filter_map(|name| store.volume_location(name));
            let can_gather =
                sets.clone().all(|set| set.error.is_none()) || data::volumes_of(&store, task).is_some();
            let state = format!("{} is {} ({:?})", task.name(), task.status.state, task.status.err);
            assert!(
                !task.volumes.iter().all(has_one_copy) || !can_gather,
                "{state}, although its data is available"
            );
            let says_why =
                data::task_obstacle(&store, task).is_some_and(|(_, obstacle)| obstacle.name().is_some());
            assert!(
                says_why || !task.status.err.is_empty(),
                "{state}, and does not say why"
            );
        }
        for service in store.services() {
            let live = store
                .service_tasks(service.id)
                .filter(|task| task.should_run())
                .count();
            match service.spec.mode {
                ServiceMode::Replicated { replicas } => {
                    assert_eq!(live, replicas as usize, "{}", service.spec.name);
                }
                ServiceMode::Global
                    if store
                        .volume("files")
                        .is_some_and(|it| data::volume_obstacle(&store, it).is_none()) =>
                {
                    assert_eq!(live, 1, "the global service should run on its volume's node only");
                }
                _ => {}
            }
        }
    }
}
