//! Attaches standalone containers to overlay networks (`docker run --network`).
//!
//! The managers create one service for each such container. Its only task is idle and holds the network namespace that
//! the container shares. The task is pinned to the container's node, and the service is removed when the task ends.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::{Entropy, NodeId, ServiceId};
use mesh_model::label::ATTACHMENT;
use mesh_model::name::{SANDBOX_PREFIX, is_alias};
use mesh_model::object::{Network, ObjectKind};
use mesh_model::port::{PublishMode, PublishedPort};
use mesh_model::secret::SecretString;
use mesh_model::spec::{
    Constraint, ConstraintKey, EndpointMode, EndpointSpec, NetworkAttachment, Placement, ServiceMode,
    ServiceSpec, TaskSpec, UpdateConfig, sandbox_spec,
};
use mesh_model::text::excerpt;
use mesh_model::time::Timestamp;

use super::create_service;
use super::description::HOSTNAME_MAX;
use crate::command::refusal::Refusal;
use crate::leader::allocate;
use crate::store::{Key, LookupError, Store, Transaction};

/// Maximum number of attached standalone containers per node.
pub const ATTACHMENTS_MAX: usize = 1000;

/// Maximum number of ports that the standalone containers of one node may publish. The limit keeps one node from
/// reserving the whole range of automatically assigned ports.
const NODE_PORTS_MAX: usize = 256;

/// Maximum total length in bytes of a container's network names and aliases. Together with [`ATTACHMENTS_MAX`], it
/// limits how much one node can add to the cluster state.
const NAMES_BYTES_MAX: usize = 4096;

/// A request to attach a standalone container to networks or to publish its ports.
#[derive(Debug, Clone, Default)]
pub struct AttachContainer {
    /// The container's name, or empty. It becomes a DNS alias if it is valid as one and has no dot.
    pub name: String,
    /// The container's host name, if the user set one.
    pub hostname: Option<String>,
    /// The name or ID of each network, with the container's DNS aliases in that network.
    pub networks: Vec<(String, Vec<String>)>,
    /// Ports to publish on the container's node. They are always published in host mode.
    pub ports: Vec<PublishedPort>,
}

impl AttachContainer {
    /// Fails if the names in the request are too long to store. Validating the service is not enough, because a host
    /// name template of any length can expand to a valid name.
    fn check_size(&self) -> Result<(), Refusal> {
        if self
            .hostname
            .as_ref()
            .is_some_and(|hostname| hostname.len() > HOSTNAME_MAX)
        {
            return Err(Refusal::over_limit(
                "hostname",
                format!("must be at most {HOSTNAME_MAX} bytes long"),
            ));
        }
        let names = self
            .networks
            .iter()
            .flat_map(|(network, aliases)| aliases.iter().chain([network]));
        if names.map(|name| name.len().max(1)).sum::<usize>() > NAMES_BYTES_MAX {
            let reason =
                format!("a container's network names and aliases can have {NAMES_BYTES_MAX} bytes in total");
            return Err(Refusal::over_limit("network aliases", reason));
        }
        Ok(())
    }
}

/// Returns the node of the standalone container for which [`attach_container`] has created `spec`, or `None` for the
/// spec of any other task.
pub fn attached_node(spec: &TaskSpec) -> Option<NodeId> {
    let here = spec
        .placement
        .constraints
        .first()
        .filter(|_| spec.container.labels.contains_key(ATTACHMENT))?;
    here.value.parse().ok()
}

/// Builds the transaction that attaches a standalone container on `node`. It creates a service whose only task holds
/// the container's network namespace.
///
/// Fails if a network does not exist or is not attachable, or if the node would exceed its limit of containers, ports
/// or addresses. Also fails if an alias contains a dot.
pub fn attach_container(
    store: &Store,
    node: NodeId,
    wanted: AttachContainer,
    now: Timestamp,
    entropy: &mut dyn Entropy,
) -> Result<(ServiceId, Transaction), Refusal> {
    wanted.check_size()?;
    let joined = |(network, aliases): &(String, Vec<String>)| {
        if let Some(alias) = aliases.iter().find(|alias| alias.contains('.')) {
            let reason = "a container's alias cannot contain a dot, because it could shadow an external name; \
                          remove the dot or create a service";
            return Err(Refusal::invalid(format!("alias {:?}", excerpt(alias)), reason));
        }
        let own = Some(&wanted.name).filter(|name| is_alias(name) && !name.contains('.'));
        let aliases: BTreeSet<_> = aliases.iter().chain(own).cloned().collect();
        Ok(NetworkAttachment {
            network: attachable(store, network)?.id,
            aliases: aliases.into_iter().collect(),
        })
    };
    let networks: Vec<_> = wanted
        .networks
        .iter()
        .map(joined)
        .collect::<Result<_, Refusal>>()?;
    let here = Constraint {
        key: ConstraintKey::NodeId,
        equal: true,
        value: node.to_string(),
        written: format!("node.id=={node}"),
    };
    // The task of a removed service keeps its addresses until the node reports that the task has ended.
    let unfinished = store
        .node_tasks(node)
        .filter(|task| !task.status.state.is_final());
    let others: BTreeMap<_, _> = (store.services().map(|service| (service.id, &service.spec.task)))
        .chain(unfinished.map(|task| (task.service, &*task.spec)))
        .filter(|(_, spec)| attached_node(spec) == Some(node))
        .collect();
    if networks.is_empty() && wanted.ports.is_empty() {
        return Err(Refusal::invalid(
            "networks",
            "specify at least one network or published port",
        ));
    }
    let published: usize = others
        .keys()
        .filter_map(|id| store.service(*id))
        .map(|it| it.spec.endpoint.ports.len())
        .sum();
    if published + wanted.ports.len() > NODE_PORTS_MAX {
        let reason = format!("the containers of one node can publish at most {NODE_PORTS_MAX} ports");
        return Err(Refusal::over_limit("ports", reason));
    }
    if others.len() >= ATTACHMENTS_MAX {
        return Err(Refusal::over_limit(
            "node",
            format!("the node already has the maximum of {ATTACHMENTS_MAX} attached containers"),
        ));
    }
    let mut joined = networks.iter().filter_map(|joined| store.network(joined.network));
    joined.try_for_each(|network| check_address_quota(store, &others, network))?;
    let placement = Placement {
        constraints: vec![here],
        ..Placement::default()
    };
    let task = TaskSpec {
        placement,
        networks,
        ..sandbox_spec(wanted.name, wanted.hostname)
    };
    let ports = wanted
        .ports
        .iter()
        .map(|port| PublishedPort {
            mode: PublishMode::Host,
            ..*port
        })
        .collect();
    let name = format!("{SANDBOX_PREFIX}{}", ServiceId::new(entropy));
    let spec = ServiceSpec {
        name: name.parse().map_err(|_| Refusal::invalid("name", name))?,
        labels: task.container.labels.clone().into(),
        mode: ServiceMode::Replicated { replicas: 1 },
        task,
        endpoint: EndpointSpec {
            mode: EndpointMode::Dnsrr,
            ports,
        },
        update: UpdateConfig::default(),
        rollback: UpdateConfig::default(),
        registry_login: SecretString::default(),
        spelling: mesh_model::spec::Spelling::default(),
    };
    create_service(store, spec, now, entropy)
}

/// Fails if one node's standalone containers already use their quota of IP addresses in `network`. The quota prevents a
/// single node from exhausting the network. It is half of the addresses that nothing else is using.
///
/// `own` contains the task spec of each service that represents one of the node's containers.
fn check_address_quota(
    store: &Store,
    own: &BTreeMap<ServiceId, &TaskSpec>,
    network: &Network,
) -> Result<(), Refusal> {
    let is_own = |owner: &Key| match owner {
        Key::Task(task) => store
            .task(*task)
            .is_some_and(|task| own.contains_key(&task.service)),
        _ => false,
    };
    let of_others = store
        .network_addresses(network.id)
        .filter(|(_, owner)| !is_own(owner))
        .count();
    let share = allocate::address_count(network)
        .saturating_sub(of_others)
        .div_ceil(2);
    let is_there = |spec: &&&TaskSpec| spec.networks.iter().any(|joined| joined.network == network.id);
    if own.values().filter(is_there).count() < share {
        return Ok(());
    }
    let reason = format!(
        "this node already has {share} containers in the network; the containers of one node may use at \
         most half of the available addresses"
    );
    Err(Refusal::over_limit(
        format!("network {}", network.spec.name),
        reason,
    ))
}

/// Returns the network whose name or full ID is `text`. Fails if it does not exist or is not attachable.
///
/// ID prefixes are not accepted. The name of a local Docker network could be mistaken for such a prefix.
fn attachable<'a>(store: &'a Store, text: &str) -> Result<&'a Network, Refusal> {
    let by_id = || {
        text.parse()
            .ok()
            .and_then(|id| store.network(id))
            .filter(|network| !network.is_removed)
    };
    let found = store.network_by_name(text).or_else(by_id);
    let network = found.ok_or_else(|| LookupError::NotFound {
        kind: ObjectKind::Network,
        text: excerpt(text),
    })?;
    if network.spec.attachable {
        Ok(network)
    } else {
        Err(Refusal::NotAttachable {
            network: network.spec.name.to_string(),
        })
    }
}
