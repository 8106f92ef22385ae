//! Chooses how the services of a stack in the dialect `compose` are updated, where the files do not say.
//!
//! Every service rolls back a failed update, unless a new version has started on its own data. The services that answer
//! clients start first, unless two of their tasks would get in each other's way. Only a node knows whether an image has
//! volumes or listens like a database, so [`IF_STATELESS`] names the settings that were chosen here.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mesh_model::image::repository;
use mesh_model::label::{IF_STATELESS, SHARED_MOUNTS, VolumeScope};
use mesh_model::name::Name;
use mesh_model::object::{Member, Volume};
use mesh_model::port::PublishMode;
use mesh_model::spec::{FailureAction, Mount, MountSource, ServiceSpec, UpdateOrder};

use super::{deployer, has_whole_stacks};
use crate::features::data::ownership::{data_mounts, has_own_mount};
use crate::features::data::scope::concurrency;
use crate::features::database_ports::is_database_number;
use crate::store::Store;

/// The facts about a service that its spec lacks.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// The update settings that the files contain.
    pub written: Written,
    /// An identifier of the build context from which the image comes, if it is built.
    pub build_context: Option<String>,
    /// The ports under `expose`.
    pub exposed_ports: Vec<u16>,
    /// The paths at which the image declares volumes, if they have been looked up.
    pub image_volumes: Option<Vec<String>>,
}

/// The update settings that a file has chosen, and that no default replaces.
#[derive(Debug, Clone, Copy, Default)]
pub struct Written {
    pub order: bool,
    pub failure_action: bool,
    pub rollback_order: bool,
}

/// Gives each of the `members` its defaults. `facts` has one entry for each member.
///
/// Returns the positions of the members that might share a mount if [`Facts::image_volumes`] were known. Without that
/// fact, the mount counts as the service's own data.
pub fn apply(store: &Store, is_deployer: bool, members: &mut [Member], facts: &[Facts]) -> Vec<usize> {
    let scaled = |member: &Member| match store.service_by_name(member.spec.name.as_str()) {
        Some(current) => member.applied_to(&current.spec),
        None => member.spec.clone(),
    };
    let specs: Vec<_> = members.iter().map(scaled).collect();
    let stack = Stack::new(store, &specs, facts);
    let mut undecided = Vec::new();
    for (at, Member { spec, .. }) in members.iter_mut().enumerate() {
        if !takes_defaults(store, is_deployer, spec) {
            continue;
        }
        let sharing: Vec<_> = data_mounts(spec)
            .map(|it| (it.target.as_str(), stack.sharing(at, it)))
            .collect();
        undecided.extend(
            sharing
                .iter()
                .any(|(_, it)| *it == Sharing::Undecided)
                .then_some(at),
        );
        let shared = sharing
            .iter()
            .filter(|(target, it)| *it == Sharing::Shared && !target.contains(','));
        let shared: Vec<_> = shared.map(|(target, _)| *target).collect();
        if !shared.is_empty() && !spec.labels.contains_key(SHARED_MOUNTS) {
            let targets = shared.join(",");
            spec.labels.insert(SHARED_MOUNTS.to_owned(), targets);
        }
        let starts_first = stack.front.contains(&spec.name) && may_overlap(spec, &facts[at]);
        choose_settings(spec, facts[at].written, starts_first);
    }
    undecided
}

fn takes_defaults(store: &Store, is_deployer: bool, spec: &ServiceSpec) -> bool {
    let current = store.service_by_name(spec.name.as_str()).map(|it| &it.spec);
    // New defaults are a change, which must not block a deployer's release of the other services.
    let is_frozen = is_deployer
        && current.is_some_and(|it| !deployer::may_change(it) && !it.labels.contains_key(IF_STATELESS));
    // An older leader would roll a service back whatever it has done to its mounts.
    let is_understood = has_whole_stacks(store) || data_mounts(spec).next().is_none();
    spec.labels.parsed().is_compose_stack && !spec.mode.is_job() && is_understood && !is_frozen
}

fn choose_settings(spec: &mut ServiceSpec, written: Written, starts_first: bool) {
    let mut chosen = Vec::new();
    if starts_first && !written.order {
        spec.update.order = UpdateOrder::StartFirst;
        chosen.push("order");
    }
    if !written.failure_action {
        spec.update.failure_action = FailureAction::Rollback;
        chosen.push("failure-action");
    }
    if !written.rollback_order {
        spec.rollback.order = spec.update.order;
    }
    if !chosen.is_empty() && !spec.labels.contains_key(IF_STATELESS) {
        spec.labels.insert(IF_STATELESS.to_owned(), chosen.join(","));
    }
}

/// Returns whether an old and a new task of `spec` can run at the same time.
fn may_overlap(spec: &ServiceSpec, facts: &Facts) -> bool {
    let options = &spec.task.container.options;
    let uses_host = options.host_network
        || !options.devices.is_empty()
        || spec.endpoint.ports.iter().any(|it| it.mode == PublishMode::Host);
    !uses_host && !exposes_database(spec, facts) && !has_own_mount(spec)
}

fn exposes_database(spec: &ServiceSpec, facts: &Facts) -> bool {
    let targets = spec.endpoint.ports.iter().map(|it| it.target.get());
    targets
        .chain(facts.exposed_ports.iter().copied())
        .any(is_database_number)
}

/// The result of asking whether other tasks already write to a mount at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sharing {
    Own,
    Shared,
    /// The mount is shared unless the image keeps its data there.
    Undecided,
}

/// The services of a deployment, with the scale that they will have.
struct Stack<'a> {
    store: &'a Store,
    specs: &'a [ServiceSpec],
    facts: &'a [Facts],
    /// The public services, and all services on which they depend.
    front: BTreeSet<&'a Name>,
    /// The positions of the services that keep running and write to each volume or directory.
    writers: BTreeMap<&'a str, Vec<usize>>,
}

impl<'a> Stack<'a> {
    fn new(store: &'a Store, specs: &'a [ServiceSpec], facts: &'a [Facts]) -> Self {
        let mut front = BTreeSet::new();
        let mut needed = BTreeSet::new();
        // Each service follows its dependencies, so one pass from the end reaches them all.
        for spec in specs.iter().rev() {
            if !spec.endpoint.ports.is_empty() || spec.uses_gateway() || needed.contains(spec.name.as_str()) {
                front.insert(&spec.name);
                needed.extend(
                    spec.labels
                        .parsed()
                        .depends_on
                        .iter()
                        .map(|it| it.service.as_str()),
                );
            }
        }
        let mut writers = BTreeMap::<_, Vec<_>>::new();
        for (at, spec) in specs
            .iter()
            .enumerate()
            .filter(|(_, it)| !it.mode.is_job() && !it.is_stopped())
        {
            for source in spec.task.written_sources() {
                writers.entry(source).or_default().push(at);
            }
        }
        Self {
            store,
            specs,
            facts,
            front,
            writers,
        }
    }

    /// Decides about a writable `mount` of the service at the position `at`.
    fn sharing(&self, at: usize, mount: &Mount) -> Sharing {
        let spec = &self.specs[at];
        let source = match &mount.source {
            MountSource::Volume { name: Some(name), .. } if Volume::is_valid_name(name) => name.as_str(),
            MountSource::Bind { path, .. } if !path.contains("{{") => path.trim_end_matches('/'),
            _ => return Sharing::Own,
        };
        if exposes_database(spec, &self.facts[at]) {
            return Sharing::Own;
        }
        if self.is_shared_by_replicas(spec, mount) {
            return Sharing::Shared;
        }
        let mut writers = self.writers.get(source).into_iter().flatten();
        if !writers.any(|other| *other != at && self.have_same_source(at, *other)) {
            return Sharing::Own;
        }
        // A database and its backup sidecar can have the same image too.
        let was_shared = self.store.service_by_name(spec.name.as_str()).is_some_and(|it| {
            it.spec.labels.parsed().shared_mounts.contains(&mount.target)
                && repository(&it.spec.task.container.image) == repository(&spec.task.container.image)
        });
        let overlaps = |path: &String| {
            Path::new(path).starts_with(&mount.target) || Path::new(&mount.target).starts_with(path)
        };
        match &self.facts[at].image_volumes {
            _ if was_shared => Sharing::Shared,
            Some(paths) if paths.iter().any(overlaps) => Sharing::Own,
            Some(_) => Sharing::Shared,
            None => Sharing::Undecided,
        }
    }

    fn is_shared_by_replicas(&self, spec: &ServiceSpec, mount: &Mount) -> bool {
        let MountSource::Volume {
            name: Some(name),
            labels,
            ..
        } = &mount.source
        else {
            return false;
        };
        let is_one_copy = match self.store.volume(name) {
            _ if mount.source.node_volume().is_none() => mount.source.place().is_none(),
            Some(volume) => volume.scope == VolumeScope::Cluster,
            None => {
                labels.parsed().scope != Some(VolumeScope::Node) && !spec.labels.parsed().move_without_data
            }
        };
        is_one_copy && !spec.mode.is_global() && concurrency(spec) > 1
    }

    fn have_same_source(&self, one: usize, other: usize) -> bool {
        let image = |at: usize| repository(&self.specs[at].task.container.image);
        let context = |at: usize| self.facts[at].build_context.as_ref();
        image(one) == image(other) || (context(one).is_some() && context(one) == context(other))
    }
}
