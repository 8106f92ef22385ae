//! Finds a directory before a node creates it.
//!
//! A replica without a [pin](super::directory) waits until the leader has looked for its directories on every node that
//! could run it. `mesh_manager::jobs::volume_mover` sends the [`survey_orders`], [`record_survey`] stores results in
//! the tasks, and [`directory_site`] gives the scheduler its verdict. No node reads more than a directory's first
//! entries.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use mesh_model::data::{Backing, origin};
use mesh_model::id::NodeId;
use mesh_model::label::{PIN_DIRECTORIES, VolumeScope};
use mesh_model::object::{DirectoryPin, Finding, Item, Node, ScopeOrigin, Service, Survey, Task, TaskState};
use mesh_model::spec::{Mount, MountSource};
use mesh_model::template;
use mesh_model::time::Timestamp;

use super::directory;
use super::directory::{describe_directories, directory_pin, successor_of};
use super::lookup::has_inventory;
use crate::features::backups::saved::restore_command;
use crate::store::{Change, Delta, Store, Transaction, Write};

/// Maximum number of tasks whose surveys one transaction stores.
const RECORDS_MAX: usize = 200;

/// The results of the [`survey_orders`], by node and path.
pub type Findings = BTreeMap<NodeId, BTreeMap<String, Finding>>;

/// The nodes on which a task's directories let it start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Site {
    Anywhere,
    /// These nodes have the directory, but another node would lose no data.
    Preferably(BTreeSet<NodeId>),
    Only {
        nodes: BTreeSet<NodeId>,
        place: String,
    },
    Wait(Doubt),
}

/// The reason why no node is known to be right for a task's directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Doubt {
    /// The nodes have not been searched yet.
    Unsurveyed,
    /// This node may have the data, but is down or silent.
    Unknown { place: String, node: NodeId },
    /// The data was last on a node that is no longer in the cluster.
    Lost { item: Item },
    /// The task's other directories are on another node than this one.
    Split { place: String },
}

impl Site {
    pub(crate) fn allows(&self, node: NodeId) -> bool {
        match self {
            Self::Anywhere | Self::Preferably(_) => true,
            Self::Only { nodes, .. } => nodes.contains(&node),
            Self::Wait(_) => false,
        }
    }

    pub(crate) fn prefers(&self, node: NodeId) -> bool {
        matches!(self, Self::Preferably(nodes) if nodes.contains(&node))
    }

    /// Returns the site of a task that has both this site and `other`.
    fn and(self, other: Self) -> Self {
        match (self, other) {
            (wait @ Self::Wait(_), _) | (_, wait @ Self::Wait(_)) => wait,
            (Self::Only { nodes: first, .. }, Self::Only { nodes, place }) => match &first & &nodes {
                nodes if nodes.is_empty() => Self::Wait(Doubt::Split { place }),
                nodes => Self::Only { nodes, place },
            },
            (only @ Self::Only { .. }, _) | (_, only @ Self::Only { .. }) => only,
            (Self::Anywhere, site) | (site, _) => site,
        }
    }
}

/// Returns whether `path` can be a lasting directory. Sockets and the kernel's file systems are not worth a search, and a
/// path with the task's ID is new for every task.
pub(crate) fn may_hold_data(path: &str) -> bool {
    let is_of_kernel = ["/dev", "/proc", "/sys"]
        .iter()
        .any(|top| Path::new(path).starts_with(top));
    let is_socket = Path::new(path).extension().is_some_and(|it| it == "sock");
    !is_of_kernel && !is_socket && !template::depends_on_task(path)
}

/// Returns whether all replicas of `service` must see the same files in `mount`, as they do in a named volume.
fn is_shared(service: &Service, mount: &Mount) -> bool {
    let MountSource::Volume {
        name: Some(_),
        labels,
        ..
    } = &mount.source
    else {
        return false;
    };
    let default = service.spec.labels.parsed().is_compose_stack;
    labels
        .parsed()
        .scope
        .map_or(default, |scope| scope == VolumeScope::Cluster)
}

/// Returns the places that must be searched before `task` is assigned.
fn places_to_survey<'t>(store: &Store, task: &'t Task) -> Vec<&'t str> {
    let is_due = task.status.state < TaskState::Assigned
        && task.should_run()
        && task.spec.written_places().next().is_some()
        && has_inventory(store)
        && store
            .service(task.service)
            .is_some_and(|it| it.spec.pins_directories());
    if !is_due {
        return Vec::new();
    }
    let has_options = |name| {
        store
            .volume(name)
            .is_some_and(|it| it.origin == ScopeOrigin::External)
    };
    let pin = directory_pin(store, task).filter(|pin| successor_of(store, pin).is_none());
    let places = task.spec.written_places().filter(|(_, mount, place)| {
        let is_movable = mount.source.backing() == Some(Backing::Plain) && !has_options(place);
        !is_movable && may_hold_data(place) && pin.is_none_or(|pin| !pin.has(place))
    });
    places.map(|(.., place)| place).collect()
}

/// Returns the nodes that could run `task` if they were up, active and idle.
fn possible_hosts<'s>(store: &'s Store, task: &'s Task) -> impl Iterator<Item = &'s Arc<Node>> {
    store
        .nodes()
        .filter(|node| store.member(node.id).is_some() && task.spec.placement.admits(node))
}

/// Returns each place that `task` awaits a finding for, with a node that is up and the path on that node.
fn questions<'t>(store: &Store, task: &'t Task) -> Vec<(&'t str, NodeId, String)> {
    let mut questions = Vec::new();
    for place in places_to_survey(store, task) {
        for node in possible_hosts(store, task).filter(|it| !it.status.state.is_down_or_left()) {
            questions.push((
                place,
                node.id,
                directory::path_on(store, task, place, node.id, &node.description.hostname),
            ));
        }
    }
    questions
}

/// Returns the paths that each node must inspect, or `None` if no task awaits a survey. The orders stand until the
/// tasks are assigned, so that a waiting task notices a directory which a user has copied.
pub fn survey_orders(store: &Store) -> Option<BTreeMap<NodeId, BTreeSet<String>>> {
    let mut waiting = store
        .tasks()
        .filter(|task| !places_to_survey(store, task).is_empty())
        .peekable();
    waiting.peek()?;
    let mut orders = BTreeMap::<_, BTreeSet<_>>::new();
    for (_, node, path) in waiting.flat_map(|task| questions(store, task)) {
        orders.entry(node).or_default().insert(path);
    }
    Some(orders)
}

/// Returns the nodes on which the directories without a pin let the pending `task` start.
pub(crate) fn directory_site(store: &Store, task: &Task) -> Site {
    let places = places_to_survey(store, task);
    if places.is_empty() {
        return Site::Anywhere;
    }
    let survey = task
        .survey
        .as_deref()
        .filter(|it| places.iter().all(|place| it.places.contains_key(*place)));
    let Some(survey) = survey else {
        return Site::Wait(Doubt::Unsurveyed);
    };
    let pin = directory_pin(store, task);
    let mut site = pin.map_or(Site::Anywhere, |pin| Site::Only {
        nodes: [pin.node].into(),
        place: pin.paths.join(", "),
    });
    // A replica that has its data on one node does not wait for the others when it gains a directory.
    let is_settled = pin.is_some_and(|pin| pin.is_mounted_by(task));
    for place in places {
        site = site.and(site_of(store, task, place, survey, is_settled));
    }
    site
}

/// Returns the site for one of the task's places.
fn site_of(store: &Store, task: &Task, place: &str, survey: &Survey, is_settled: bool) -> Site {
    let only = |nodes| Site::Only {
        nodes,
        place: place.to_owned(),
    };
    let holders = survey.nodes_with(place, &[Finding::Contents]);
    let unpinned = survey.nodes_with(place, &[Finding::Other]);
    let on_disks = &holders | &survey.nodes_with(place, &[Finding::Missing, Finding::Empty]);
    let volatile = survey.nodes_with(place, &[Finding::Volatile]);
    let responding = &(&on_disks | &unpinned) | &volatile;
    let unknown: BTreeSet<_> = possible_hosts(store, task)
        .map(|node| node.id)
        .filter(|node| !responding.contains(node))
        .collect();
    let wait_for = |node: &NodeId| {
        Site::Wait(Doubt::Unknown {
            place: place.to_owned(),
            node: *node,
        })
    };
    let users = &other_users(store, task, place) & &(&responding | &unknown);
    let former = former_pin(store, task, place);
    let expected = if users.is_empty() {
        former.iter().map(|pin| pin.node).collect()
    } else {
        users.clone()
    };
    if !expected.is_disjoint(&holders) {
        return only(&expected & &holders);
    }
    if let Some(node) = expected
        .intersection(&unknown)
        .next()
        .filter(|_| directory_pin(store, task).is_none())
    {
        return wait_for(node);
    }
    if !unpinned.is_empty() {
        return only(&unpinned | &holders);
    }
    // Another machine's directory may be an older copy or that of another replica, so it cannot replace a lost one.
    let lost = former.filter(|pin| store.member(pin.node).is_none());
    let successor = lost.and_then(|pin| successor_of(store, pin));
    if let Some(node) = successor.filter(|node| holders.contains(node)) {
        return only([node].into());
    }
    if lost.is_none() && !holders.is_empty() {
        let is_spare = holders.is_subset(&sibling_nodes(store, task));
        return if is_spare {
            Site::Preferably(holders)
        } else {
            only(holders)
        };
    }
    match (unknown.first(), lost) {
        _ if is_settled && holders.is_empty() => Site::Anywhere,
        (_, None) if on_disks.is_empty() && !volatile.is_empty() => Site::Anywhere,
        (Some(node), _) => wait_for(node),
        _ if !users.is_empty() => only(users),
        (_, Some(pin)) => Site::Wait(Doubt::Lost {
            item: Item::of_place(
                directory::path_on(store, task, place, pin.node, &pin.hostname),
                origin(&pin.hostname, pin.node),
            ),
        }),
        _ => Site::Preferably(survey.nodes_with(place, &[Finding::Empty])),
    }
}

/// Returns the pin that the task's replica had for `place` in a service that has since been removed.
fn former_pin<'s>(store: &'s Store, task: &Task, place: &str) -> Option<&'s DirectoryPin> {
    let pins = &store.cluster()?.former_pins;
    pins.iter()
        .rfind(|(slot, pin)| *slot == task.slot && pin.has(place))
        .map(|(_, pin)| pin)
}

/// Returns the nodes of the other replicas of the task's service.
fn sibling_nodes(store: &Store, task: &Task) -> BTreeSet<NodeId> {
    let siblings = store
        .service_tasks(task.service)
        .filter(|it| it.slot != task.slot && it.may_run());
    siblings.filter_map(|it| it.node).collect()
}

/// Returns the nodes of the tasks whose files in `place` the task must see. Those are the replicas of a shared volume,
/// or else the other services that write to the place. Further replicas spread as usual.
fn other_users(store: &Store, task: &Task, place: &str) -> BTreeSet<NodeId> {
    let mount = store.service(task.service).zip(task.spec.mount_of(place));
    let siblings = mount
        .filter(|(service, mount)| is_shared(service, mount))
        .map(|_| sibling_nodes(store, task));
    if let Some(siblings) = siblings.filter(|nodes| !nodes.is_empty()) {
        return siblings;
    }
    let others = store.services().filter(|it| {
        task.slot == 1
            && it.id != task.service
            && it.spec.pins_directories()
            && it.spec.task.mount_of(place).is_some()
    });
    let nodes = others.flat_map(|service| {
        let pinned = service
            .directory_pins
            .values()
            .filter(|pin| pin.has(place))
            .map(|pin| pin.node);
        pinned.chain(
            store
                .service_tasks(service.id)
                .filter(|it| it.may_run())
                .filter_map(|it| it.node),
        )
    });
    nodes.collect()
}

/// Returns whether `task` is bound to the node of its volumes, although its directories are elsewhere.
pub(crate) fn is_away_from_directories(store: &Store, task: &Task) -> bool {
    task.node.is_some_and(
        |node| matches!(directory_site(store, task), site @ Site::Only { .. } if !site.allows(node)),
    )
}

/// Explains why the pending `task` cannot start at `site`. The text is empty during the search.
pub(crate) fn describe_site(store: &Store, task: &Task, site: &Site) -> String {
    let release = format!("set the service label {PIN_DIRECTORIES}=off");
    match site {
        Site::Anywhere | Site::Preferably(_) | Site::Wait(Doubt::Unsurveyed) => String::new(),
        Site::Only { nodes, place } => {
            let effect = if task.node.is_some() {
                "for its volumes to be"
            } else {
                "until it can run"
            };
            let directory = describe_directories(std::slice::from_ref(place));
            format!(
                "waiting {effect} on node {}, {directory}",
                hostnames(store, nodes, " or ")
            )
        }
        Site::Wait(Doubt::Unknown { place, node }) => format!(
            "waiting for node {}, which does not respond and may have data in the directory {place}; to start \
             without that data, {release}",
            store.hostname(*node)
        ),
        Site::Wait(Doubt::Lost { item }) => {
            let is_saved = store
                .backups()
                .is_some_and(|it| it.saved.contains_key(&item.name()));
            let restore = is_saved.then(|| format!("run `{}`, or ", restore_command(&item.name(), false)));
            format!(
                "waiting for the {item}, a removed node; {}to use another NODE's directory as it is, update the service \
                 with `--constraint-add node.hostname==NODE --label-add {PIN_DIRECTORIES}=off`, and remove the label \
                 once the task runs",
                restore.unwrap_or_default()
            )
        }
        Site::Wait(Doubt::Split { place }) => format!(
            "waiting because the directory {place} is on another node than the task's other directories; copy them \
             all to one node, or {release}"
        ),
    }
}

/// Returns whether the directories without a pin keep the pending `task` from starting on the node of its volumes. The
/// search for the directories does not count.
pub fn awaits_directories(store: &Store, task: &Task) -> bool {
    task.node.is_some_and(|node| {
        let site = directory_site(store, task);
        !site.allows(node) && !matches!(site, Site::Wait(Doubt::Unsurveyed))
    })
}

/// Explains why `task` [awaits its directories](awaits_directories).
pub fn describe_directory_wait(store: &Store, task: &Task) -> String {
    describe_site(store, task, &directory_site(store, task))
}

/// Returns a note if `task` was placed on one of several nodes that had contents in a directory, and no other replica
/// uses the others.
pub fn directory_choice(store: &Store, task: &Task) -> Option<String> {
    if !task.is_on_node() || !task.should_run() || store.down_node(task).is_some() {
        return None;
    }
    let node = task.node?;
    task.survey.as_ref()?.places.iter().find_map(|(place, findings)| {
        let mut unused = &findings.keys().copied().collect::<BTreeSet<_>>() - &sibling_nodes(store, task);
        unused.retain(|other| *other != node && store.member(*other).is_some());
        (!unused.is_empty()).then(|| {
            format!(
                "task {} uses the directory {place} on node {}, but that directory also has contents on {}; to use \
                 another node's, remove the service and deploy it with a constraint",
                task.slot_name(),
                store.hostname(node),
                hostnames(store, &unused, ", ")
            )
        })
    })
}

fn hostnames(store: &Store, nodes: &BTreeSet<NodeId>, separator: &str) -> String {
    let names: BTreeSet<_> = nodes.iter().map(|node| store.hostname(*node)).collect();
    Vec::from_iter(names).join(separator)
}

/// Returns whether `change` can give a task a reason for a search.
pub fn may_need_survey(change: &Change) -> bool {
    let has_mounts = |task: &Task| !task.spec.container.options.mounts.is_empty();
    match change {
        Change::Task(Delta {
            old: None,
            new: Some(task),
        }) => task.status.state < TaskState::Assigned && has_mounts(task),
        Change::Service(Delta {
            old: Some(old),
            new: Some(new),
        }) => old.spec.labels != new.spec.labels || old.directory_pins != new.directory_pins,
        Change::Node(Delta { old, new }) => {
            let standing = |node: &Arc<Node>| (node.status.state, node.description.hostname.clone());
            old.as_ref().map(standing) != new.as_ref().map(standing)
        }
        Change::Cluster(_) | Change::Volume(_) | Change::Backups(_) => true,
        _ => false,
    }
}

/// Builds the transaction that stores `findings` in the tasks that await them. Skips a task with a question that is newer
/// than the findings.
pub fn record_survey(store: &Store, findings: &Findings, now: Timestamp) -> Transaction {
    let surveyed = store.tasks().filter_map(|task| {
        let places = places_to_survey(store, task)
            .into_iter()
            .map(|place| (place.to_owned(), BTreeMap::new()));
        let mut survey = Survey {
            places: places.collect(),
        };
        for (place, node, path) in questions(store, task) {
            survey
                .places
                .get_mut(place)?
                .insert(node, *findings.get(&node)?.get(&path)?);
        }
        let is_new = !survey.places.is_empty() && task.survey.as_deref() != Some(&survey);
        is_new.then(|| Task {
            survey: Some(Box::new(survey)),
            ..Task::clone(task)
        })
    });
    let mut changed = BTreeMap::new();
    let mut writes = Vec::new();
    for task in surveyed.take(RECORDS_MAX) {
        let returned = returned_pin(store, &task);
        if let Some(service) = store
            .service(task.service)
            .filter(|_| returned.is_some() || outgrows_pin(store, &task))
        {
            let pins = &mut changed
                .entry(service.id)
                .or_insert_with(|| Service::clone(service))
                .directory_pins;
            pins.remove(&task.slot);
            pins.extend(returned.map(|pin| (task.slot, pin)));
        }
        writes.push(Write::update(task.into()));
    }
    writes.extend(changed.into_values().map(|service| Write::update(service.into())));
    Transaction { at: now, writes }
}

/// Returns the new pin of `task`, if the machine with its directories has joined again under another node ID.
fn returned_pin(store: &Store, task: &Task) -> Option<DirectoryPin> {
    let pin = directory_pin(store, task)?;
    let node = successor_of(store, pin)?;
    let pinned = task
        .survey
        .as_ref()?
        .places
        .iter()
        .filter(|(place, _)| pin.has(place));
    let findings: Vec<_> = pinned.map(|(_, nodes)| nodes.get(&node).copied()).collect();
    let are_there = findings
        .iter()
        .all(|it| matches!(it, Some(Finding::Contents | Finding::Empty)));
    (are_there && findings.contains(&Some(Finding::Contents))).then(|| DirectoryPin { node, ..pin.clone() })
}

/// Returns whether `task` is pinned only for the sake of a rollback, and its new directory has contents elsewhere.
fn outgrows_pin(store: &Store, task: &Task) -> bool {
    directory_pin(store, task).is_some_and(|pin| !pin.is_mounted_by(task))
        && matches!(directory_site(store, task), Site::Wait(Doubt::Split { .. }))
}
