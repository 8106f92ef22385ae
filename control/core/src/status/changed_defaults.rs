//! Finds the services that behave differently once a cluster of version 4 is finalized. The closed ports of databases
//! are in [`crate::features::database_ports`].

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::data::Backing;
use mesh_model::id::NetworkId;
use mesh_model::label::HOST_BINDING_OPTION;
use mesh_model::name::Name;
use mesh_model::object::Service;
use mesh_model::version::ClusterVersion;

use crate::features::data::survey::may_hold_data;
use crate::store::Store;

/// The cluster version that has the new defaults.
const CHANGED_IN: ClusterVersion = 5;

/// A new default. It is displayed as a sentence for users.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum ChangedDefault {
    #[error("The name {0} will mean only the service of their own stack")]
    OwnStackFirst(String),
    #[error(
        "In a new task, eth0 will be the service's own network, and no longer receive its published ports"
    )]
    OwnNetworkFirst,
    #[error(
        "A new task will wait for a node that may have its directory or disk, and backups can include that data"
    )]
    PinnedData,
    #[error(
        "Their stack's next deployment can keep anonymous volumes and change the order of updates, and returns as a \
         whole if it fails"
    )]
    ComposeReleases,
    #[error(
        "Their stack's next deployment publishes their ports only on 127.0.0.1, because all their networks are internal"
    )]
    InternalPorts,
    #[error(
        "Their stack's next deployment publishes their ports only on 127.0.0.1, because a network has host_binding_ipv4"
    )]
    LoopbackPorts,
}

/// Returns each default that changes a service, with those services.
pub fn find(store: &Store) -> BTreeMap<ChangedDefault, BTreeSet<Name>> {
    let mut found = BTreeMap::<_, BTreeSet<_>>::new();
    if store.cluster_version() >= CHANGED_IN {
        return found;
    }
    let names = Names::of(store);
    for service in store.services().filter(|it| !it.spec.is_attachment()) {
        let renamed = names.shadowing_for(service).map(ChangedDefault::OwnStackFirst);
        for change in renamed.chain(of_spec(store, service)) {
            found.entry(change).or_default().insert(service.spec.name.clone());
        }
    }
    found
}

fn of_spec(store: &Store, service: &Service) -> impl Iterator<Item = ChangedDefault> {
    let spec = &service.spec;
    let is_open = |id: NetworkId| store.network(id).is_some_and(|it| !it.spec.internal);
    let has_open_network = spec.task.networks.iter().any(|it| is_open(it.network));
    let mut networks = spec
        .task
        .networks
        .iter()
        .filter_map(|it| store.network(it.network));
    let binds_loopback = networks.any(|it| {
        let address = it.spec.other_options.get(HOST_BINDING_OPTION);
        address.is_some_and(|it| it == "127.0.0.1")
    });
    let has_local_data = spec.task.written_places().any(|(_, mount, place)| {
        !matches!(mount.source.backing(), Some(Backing::Plain | Backing::Elsewhere)) && may_hold_data(place)
    });
    let is_compose = spec.labels.parsed().is_compose_stack;
    let is_internal = !has_open_network && !spec.task.networks.is_empty();
    let changes = [
        (
            ChangedDefault::OwnNetworkFirst,
            service.joins_ingress() && has_open_network,
        ),
        (
            ChangedDefault::PinnedData,
            spec.pins_directories() && has_local_data,
        ),
        (ChangedDefault::ComposeReleases, is_compose),
        (
            ChangedDefault::InternalPorts,
            is_compose && is_internal && !spec.endpoint.ports.is_empty(),
        ),
        (
            ChangedDefault::LoopbackPorts,
            binds_loopback && spec.stack().is_some() && !spec.endpoint.ports.is_empty(),
        ),
    ];
    changes
        .into_iter()
        .filter_map(|(change, applies)| applies.then_some(change))
}

/// The stacks of the services that each name leads to, by network. `None` stands for services without a stack.
struct Names<'s>(BTreeMap<NetworkId, BTreeMap<String, BTreeSet<Option<&'s str>>>>);

impl<'s> Names<'s> {
    fn of(store: &'s Store) -> Self {
        let mut networks = BTreeMap::<_, BTreeMap<_, BTreeSet<_>>>::new();
        for service in store.services().filter(|it| !it.spec.is_attachment()) {
            for attachment in &service.spec.task.networks {
                let names = networks.entry(attachment.network).or_default();
                let aliases = attachment.aliases.iter().map(String::as_str);
                for name in aliases.chain([service.spec.name.as_str()]) {
                    names
                        .entry(name.to_ascii_lowercase())
                        .or_default()
                        .insert(service.spec.stack());
                }
            }
        }
        Self(networks)
    }

    /// Returns the names that lead `asker` both to its own stack and to another service.
    fn shadowing_for(&self, asker: &Service) -> impl Iterator<Item = String> {
        let mut visible = BTreeMap::<_, BTreeSet<_>>::new();
        let networks = asker.spec.task.networks.iter();
        for (name, stacks) in networks.filter_map(|it| self.0.get(&it.network)).flatten() {
            visible.entry(name).or_default().extend(stacks.iter().copied());
        }
        let own = asker.spec.stack();
        visible
            .into_iter()
            .filter(move |(_, stacks)| own.is_some() && stacks.contains(&own) && stacks.len() > 1)
            .map(|(name, _)| name.clone())
    }
}

#[cfg(test)]
mod tests {
    use mesh_model::port::{Port, Protocol, PublishMode, PublishedPort};
    use mesh_model::spec::{Mount, MountSource, NetworkAttachment, Propagation};

    use super::*;
    use crate::testing::{VirtualCluster, init_request, network_spec, service_spec, volume};

    fn listed(version: ClusterVersion) -> Vec<(ChangedDefault, String)> {
        let mut init = init_request();
        init.node.description.versions.max = version;
        let mut cluster = VirtualCluster::with(init, 1, 1);
        let mut shared = network_spec("shared");
        shared
            .other_options
            .insert(HOST_BINDING_OPTION.to_owned(), "127.0.0.1".to_owned());
        let network = cluster.create_network(shared).unwrap();
        for (stack, name) in [("a", "web"), ("a", "db"), ("b", "db"), ("c", "app")] {
            let mut spec = service_spec(&format!("{stack}_{name}"), 0);
            spec.labels
                .insert("com.docker.stack.namespace".to_owned(), stack.to_owned());
            spec.endpoint.ports.extend((name == "app").then(|| PublishedPort {
                published: Port::new(8080),
                target: Port::new(80).unwrap(),
                protocol: Protocol::Tcp,
                mode: PublishMode::Host,
            }));
            let aliases = vec![name.to_owned()];
            spec.task.networks.push(NetworkAttachment { network, aliases });
            cluster.create_service(spec).unwrap();
        }
        let bind = |path: &str| Mount {
            source: MountSource::Bind {
                path: path.to_owned(),
                propagation: Propagation::RPrivate,
                create: true,
            },
            ..volume("unused")
        };
        for (name, mount) in [
            ("bound", bind("/srv/db")),
            ("socket", bind("/run/a.sock")),
            ("plain", volume("v")),
        ] {
            let mut spec = service_spec(name, 0);
            spec.task.container.options.mounts.push(mount);
            cluster.create_service(spec).unwrap();
        }
        let join = |names: BTreeSet<Name>| names.iter().map(Name::as_str).collect::<Vec<_>>().join(" ");
        find(&cluster.store)
            .into_iter()
            .map(|(change, names)| (change, join(names)))
            .collect()
    }

    #[test]
    fn only_affected_services_are_listed_until_the_upgrade_is_finalized() {
        let expected = [
            (
                ChangedDefault::OwnStackFirst("db".to_owned()),
                "a_db a_web b_db".to_owned(),
            ),
            (ChangedDefault::OwnNetworkFirst, "c_app".to_owned()),
            (ChangedDefault::PinnedData, "bound".to_owned()),
            (ChangedDefault::LoopbackPorts, "c_app".to_owned()),
        ];
        assert_eq!(listed(4), expected);
        assert_eq!(listed(5), []);
    }
}
