//! Random scenarios for every way to write a mount, in both dialects and with `service create`.
//!
//! A running task writes a marker. Each later task must find the last marker, or wait with a reason. The exceptions are in
//! [`Scenario::may_lose`]. The simulated disks classify mounts as a node does, and `tests/lab/storage/volumes/mounts.rs` checks real ones.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::command::stack::Options;
use mesh_core::features::data;
use mesh_core::status;
use mesh_core::testing::{VirtualCluster, service_spec, volume};
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::label::{REUSE_ANONYMOUS_VOLUMES, STACK_DIALECT};
use mesh_model::object::{Member, Task};
use mesh_model::spec::{
    Availability, Mount, MountSource, Propagation, ServiceMode, ServiceSpec, UpdateOrder,
};

const TARGET: &str = "/data";
const NAME: &str = "shop_db";
const STEPS: usize = 10;

/// The ways to write a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Spelling {
    Named,
    NamedPerSlot,
    /// A named volume with the driver option `o=bind`.
    BindVolume,
    /// A bind mount whose directory must exist, as in the long syntax.
    Bind,
    /// A bind mount that creates its directory, as in the short syntax.
    CreatingBind,
    Anonymous,
    /// A `VOLUME` of the image.
    Image,
    Tmpfs,
}

/// The ways to create a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Compose,
    Swarm,
    ServiceCreate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    Update,
    UpdateStartFirst,
    Rollback,
    Drain,
    /// The node is down for a while, and returns.
    Outage,
    /// The node is down, and is then removed.
    Loss,
    ScaleToZero,
    Redeploy,
    /// The service is removed, and is deployed again while its node is down.
    RedeployInOutage,
    NewLeader,
}

const SPELLINGS: [Spelling; 8] = {
    use Spelling::*;
    [
        Named,
        NamedPerSlot,
        BindVolume,
        Bind,
        CreatingBind,
        Anonymous,
        Image,
        Tmpfs,
    ]
};
const ORIGINS: [Origin; 3] = [Origin::Compose, Origin::Swarm, Origin::ServiceCreate];
const EVENTS: [Event; 10] = {
    use Event::*;
    [
        Update,
        UpdateStartFirst,
        Rollback,
        Drain,
        Outage,
        Loss,
        ScaleToZero,
        Redeploy,
        RedeployInOutage,
        NewLeader,
    ]
};

/// Number of consecutive seeds that cover each spelling with each origin, and with one and two replicas.
pub const COMBINATIONS: u64 = (SPELLINGS.len() * ORIGINS.len() * 2) as u64;

struct Scenario {
    cluster: VirtualCluster,
    spelling: Spelling,
    origin: Origin,
    replicas: u32,
    spec: ServiceSpec,
    /// The last marker that each replica has written.
    markers: BTreeMap<u32, u64>,
    writes: u64,
}

/// Runs the scenario of `seed`, and panics if a task starts without its marker. Each of `labels` is turned on.
pub fn run(seed: u64, labels: &[&str], is_verbose: bool) {
    let mut scenario = Scenario::new(seed, labels);
    scenario.deploy();
    scenario.settle();
    assert_eq!(
        scenario.running().len(),
        scenario.replicas as usize,
        "the first deployment must run"
    );
    for _ in 0..STEPS {
        scenario.write();
        let event = EVENTS[usize::try_from(scenario.cluster.below(EVENTS.len() as u64)).unwrap()];
        if is_verbose {
            println!(
                "{:?} {:?} x{}: {event:?}",
                scenario.spelling, scenario.origin, scenario.replicas
            );
        }
        if scenario.may_lose(event) {
            scenario.markers.clear();
        }
        if !scenario.perform(event) {
            return;
        }
        assert_eq!(
            scenario.running().len(),
            scenario.replicas as usize,
            "{event:?}: {:#?}",
            scenario.live()
        );
    }
}

fn mount(spelling: Spelling) -> Option<Mount> {
    let bind = |create| MountSource::Bind {
        path: "/srv/db".to_owned(),
        propagation: Propagation::RPrivate,
        create,
    };
    let mut source = volume(if spelling == Spelling::NamedPerSlot {
        "data-{{.Task.Slot}}"
    } else {
        "data"
    })
    .source;
    match (spelling, &mut source) {
        (Spelling::BindVolume, MountSource::Volume { driver_options, .. }) => {
            let options = [("type", "none"), ("o", "bind"), ("device", "/srv/db")];
            driver_options.extend(options.map(|(key, value)| (key.to_owned(), value.to_owned())));
        }
        (Spelling::Anonymous, MountSource::Volume { name, .. }) => *name = None,
        (Spelling::Bind | Spelling::CreatingBind, _) => source = bind(spelling == Spelling::CreatingBind),
        (Spelling::Tmpfs, _) => {
            source = MountSource::Tmpfs {
                size_bytes: 0,
                mode: None,
            }
        }
        (Spelling::Image, _) => return None,
        _ => {}
    }
    Some(Mount {
        target: TARGET.to_owned(),
        read_only: false,
        source,
    })
}

impl Scenario {
    fn new(seed: u64, labels: &[&str]) -> Self {
        let index = usize::try_from(seed % COMBINATIONS).unwrap();
        let spelling = SPELLINGS[index % SPELLINGS.len()];
        let origin = ORIGINS[index / SPELLINGS.len() % ORIGINS.len()];
        let replicas = if index < SPELLINGS.len() * ORIGINS.len() {
            1
        } else {
            2
        };
        let mut cluster = VirtualCluster::new(4, seed);
        cluster.moves_volumes = true;
        cluster
            .update_node(NodeId::from_bits(1), |spec| {
                spec.availability = Availability::Drain;
            })
            .unwrap();
        for node in (1..=4).map(NodeId::from_bits) {
            let disk = cluster.disk(node);
            disk.models_all_mounts = true;
            disk.image_volumes
                .extend((spelling == Spelling::Image).then(|| TARGET.to_owned()));
            if matches!(spelling, Spelling::Bind | Spelling::BindVolume) {
                disk.directories.insert("/srv/db".to_owned(), 0);
            }
        }
        let mut spec = service_spec(NAME, replicas);
        spec.task.container.options.mounts.extend(mount(spelling));
        if origin == Origin::Compose {
            spec.labels.insert(STACK_DIALECT.to_owned(), "compose".to_owned());
            spec.labels
                .insert(REUSE_ANONYMOUS_VOLUMES.to_owned(), "on".to_owned());
        }
        for label in labels {
            spec.labels.insert((*label).to_owned(), "on".to_owned());
        }
        Self {
            cluster,
            spelling,
            origin,
            replicas,
            spec,
            markers: BTreeMap::new(),
            writes: 0,
        }
    }

    /// Returns whether `event` may give a task an empty mount.
    fn may_lose(&self, event: Event) -> bool {
        let is_compose = self.origin == Origin::Compose;
        match self.spelling {
            Spelling::Tmpfs => true,
            Spelling::Anonymous | Spelling::Image => {
                !is_compose || self.replicas > 1 || matches!(event, Event::Redeploy | Event::RedeployInOutage)
            }
            Spelling::Named => !is_compose && self.replicas > 1,
            Spelling::NamedPerSlot | Spelling::BindVolume | Spelling::Bind | Spelling::CreatingBind => false,
        }
    }

    fn service(&self) -> ServiceId {
        self.cluster.store.service_by_name(NAME).unwrap().id
    }

    fn live(&self) -> Vec<Task> {
        self.cluster.live(self.service())
    }

    /// Returns the running tasks on the nodes that are up.
    fn running(&self) -> Vec<Task> {
        let mut tasks = self.live();
        tasks.retain(|task| task.accepts_connections() && self.cluster.store.down_node(task).is_none());
        tasks
    }

    fn deploy(&mut self) {
        if self.origin == Origin::ServiceCreate {
            let exists = self.cluster.store.service_by_name(NAME).map(|it| it.id);
            let spec = self.spec.clone();
            match exists {
                Some(id) => self.cluster.update_service(id, |old| *old = spec).unwrap(),
                None => drop(self.cluster.create_service(spec).unwrap()),
            }
            return;
        }
        let members = vec![Member {
            spec: self.spec.clone(),
            keeps_scale: false,
        }];
        let options = Options {
            stack: "shop".to_owned(),
            ..Options::default()
        };
        self.cluster
            .change_stack(&options, |it| it.deploy(members, String::new()))
            .unwrap();
    }

    /// Lets each running task write. Replicas that see the same files get the same marker.
    fn write(&mut self) {
        self.writes += 1;
        for task in self.running() {
            if let Some(data) = self.cluster.disk(task.node.unwrap()).mounted(&task, TARGET) {
                *data = self.writes * 100 + u64::from(task.slot);
            }
        }
        for task in self.running() {
            let found = self
                .cluster
                .disk(task.node.unwrap())
                .mounted(&task, TARGET)
                .copied();
            self.markers.extend(found.map(|marker| (task.slot, marker)));
        }
        let is_shared =
            self.origin == Origin::Compose && matches!(self.spelling, Spelling::Named | Spelling::BindVolume);
        let first = self.markers.values().next();
        assert!(
            !is_shared || self.markers.values().all(|it| Some(it) == first),
            "instead of marker sharing"
        );
        // A node reports a first write at once. The simulated one does so with its next heartbeat.
        self.cluster.run_for(Duration::from_secs(2));
    }

    /// Lets the cluster settle. Then checks that each task has its marker, and that each other task has a reason to wait.
    fn settle(&mut self) {
        self.cluster.run_for(Duration::from_secs(45));
        let running = self.running();
        for task in &running {
            let found = self
                .cluster
                .disk(task.node.unwrap())
                .mounted(task, TARGET)
                .copied();
            if let Some(marker) = self.markers.get(&task.slot) {
                assert_eq!(
                    found,
                    Some(*marker),
                    "task {} finds {found:?} instead of marker {marker}",
                    task.name()
                );
            }
        }
        let store = &self.cluster.store;
        for task in self
            .live()
            .iter()
            .filter(|it| running.iter().all(|other| other.slot != it.slot))
        {
            let has_reason = task.status.has_error()
                || data::task_obstacle(store, task).is_some_and(|(_, it)| it.name().is_some())
                || data::describe_directory_pin(store, task).is_some()
                || status::waits_for_node_recovery(store, task);
            assert!(has_reason, "a task waits without a reason: {task:#?}");
        }
    }

    /// Performs `event` on the node of the first replica. Returns `false` if that node is gone for good.
    fn perform(&mut self, event: Event) -> bool {
        let service = self.service();
        let node = self.running()[0].node.unwrap();
        match event {
            Event::Update | Event::UpdateStartFirst => {
                self.spec.task.container.env = vec![format!("RELEASE={}", self.writes)];
                self.spec.update.order = if event == Event::Update {
                    UpdateOrder::StopFirst
                } else {
                    UpdateOrder::StartFirst
                };
                self.deploy();
            }
            Event::Rollback if self.has_rollback() => self.cluster.rollback_service(service).unwrap(),
            Event::Rollback => {}
            Event::Drain => {
                self.set_availability(node, Availability::Drain);
                self.settle();
                self.set_availability(node, Availability::Active);
            }
            Event::Outage | Event::Loss | Event::RedeployInOutage => {
                self.cluster.silence(node);
                self.settle();
                if event == Event::Loss {
                    self.cluster.remove_node(node, true).unwrap();
                    self.settle();
                    if !self.may_lose(Event::Redeploy) {
                        self.redeploy();
                    }
                    return false;
                } else if event == Event::RedeployInOutage {
                    self.redeploy();
                }
                self.cluster.resume(node);
            }
            Event::ScaleToZero => {
                self.cluster.scale_service(service, 0).unwrap();
                self.settle();
                self.cluster.scale_service(service, self.replicas).unwrap();
            }
            Event::Redeploy => self.redeploy(),
            Event::NewLeader => self.cluster.new_leader(),
        }
        self.settle();
        true
    }

    fn has_rollback(&self) -> bool {
        let previous = self
            .cluster
            .store
            .service(self.service())
            .unwrap()
            .previous_spec
            .as_ref();
        previous.is_some_and(|spec| {
            spec.mode
                == ServiceMode::Replicated {
                    replicas: self.replicas,
                }
        })
    }

    /// Removes the service, and deploys it again after another service has made its nodes the busier ones.
    fn redeploy(&mut self) {
        let busy = self
            .live()
            .iter()
            .find_map(|task| task.node)
            .filter(|it| self.cluster.store.node(*it).is_some());
        self.cluster.remove_service(self.service()).unwrap();
        if let Some(node) = busy {
            let mut other = service_spec(&format!("other-{}", self.cluster.applied), 3);
            other.task.placement.constraints = vec![format!("node.id == {node}").parse().unwrap()];
            self.cluster.create_service(other).unwrap();
        }
        self.cluster.run_for(Duration::from_secs(5));
        self.deploy();
        self.settle();
    }

    fn set_availability(&mut self, node: NodeId, availability: Availability) {
        self.cluster
            .update_node(node, |spec| spec.availability = availability)
            .unwrap();
    }
}
