//! Generates the random requests of simulated users.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::command::{
    JoinNode, Refusal, create_network, create_service, join_node, remove_network, remove_service, update_node,
};
use mesh_core::store::{Store, Transaction};
use mesh_core::testing::scale_service;
use mesh_model::id::{NetworkId, ServiceId};
use mesh_model::port::{Protocol, PublishMode, PublishedPort};
use mesh_model::spec::{
    Availability, ContainerSpec, EndpointSpec, NetworkAttachment, NetworkSpec, NodeSpec, Placement,
    Resources, RestartPolicy, ServiceMode, ServiceSpec, TaskSpec, UpdateConfig,
};
use mesh_model::time::Timestamp;

use crate::agent::Agent;
use crate::rng::Rng;

/// The kind of request that a simulated user made. If the request creates an object, the simulation verifies at the end
/// of the run that the object exists.
#[derive(Debug, Clone, PartialEq)]
pub enum Op {
    MakeService(ServiceId, String),
    MakeNetwork(NetworkId, String),
    /// A request that creates no object, so there is nothing to verify at the end of the run.
    Other,
}

/// Builds a random user request against `store`. Returns the request's `Op`, the ID of the object that the request
/// removes (if any) and the transaction. Returns `None` if the randomly chosen request is not valid.
pub fn next_request(
    store: &Store,
    now: Timestamp,
    rng: &mut Rng,
    number: u64,
) -> Option<(Op, Option<u128>, Transaction)> {
    let services: Vec<_> = store
        .services()
        .filter(|it| it.spec.stack().is_none())
        .cloned()
        .collect();
    let networks: Vec<_> = store
        .networks()
        .filter(|network| !network.spec.ingress)
        .cloned()
        .collect();
    let built = match rng.under(100) {
        0..30 if services.len() < 8 => new_service(store, now, rng, number),
        30..40 if networks.len() < 5 => new_network(store, now, rng, number),
        40..70 => {
            let service = rng.pick(&services)?;
            let replicas = u32::try_from(rng.under(5)).ok()?;
            scale_service(store, service.id, service.meta.version, replicas, now)
                .map(|tx| (Op::Other, None, tx))
        }
        70..78 if services.len() > 3 => {
            let id = rng.pick(&services)?.id;
            remove_service(store, id, now).map(|tx| (Op::Other, Some(id.bits()), tx))
        }
        78..84 => {
            let id = rng.pick(&networks)?.id;
            remove_network(store, id, now).map(|tx| (Op::Other, Some(id.bits()), tx))
        }
        84..92 => return set_availability(store, now, rng),
        92..98 => {
            return Some((
                Op::Other,
                None,
                crate::stack::next_change(store, now, rng, number)?,
            ));
        }
        _ => return None,
    };
    built.ok()
}

pub type Request = Result<(Op, Option<u128>, Transaction), Refusal>;

/// Builds a request that creates a network with the next free subnet.
pub fn new_network(store: &Store, now: Timestamp, rng: &mut Rng, number: u64) -> Request {
    let name = format!("net{number}");
    let spec = NetworkSpec {
        name: name.parse().expect("the generated name should be valid"),
        labels: [].into(),
        subnet: None,
        gateway: None,
        internal: false,
        attachable: false,
        ingress: false,
        mtu: None,
        ip_range: None,
        other_options: mesh_model::spec::Labels::new(),
    };
    let (id, transaction) = create_network(store, spec, now, rng)?;
    Ok((Op::MakeNetwork(id, name), None, transaction))
}

/// Builds a request that creates a service with a random mode, networks, ports and restart delay.
pub fn new_service(store: &Store, now: Timestamp, rng: &mut Rng, number: u64) -> Request {
    let name = format!("svc{number}");
    let joined = store
        .networks()
        .filter(|network| !network.spec.ingress && rng.chance(400));
    let networks = joined
        .map(|network| NetworkAttachment {
            network: network.id,
            aliases: Vec::new(),
        })
        .collect();
    let replicas = u32::try_from(rng.between(1, 4)).expect("the replica count should fit in a u32");
    let global = rng.chance(150);
    let mode = if global {
        ServiceMode::Global
    } else {
        ServiceMode::Replicated { replicas }
    };
    let requested = u16::try_from(rng.between(8_000, 8_010))
        .ok()
        .filter(|_| rng.chance(600));
    let port = PublishedPort {
        published: requested.and_then(std::num::NonZeroU16::new),
        target: std::num::NonZeroU16::MIN,
        protocol: Protocol::Tcp,
        mode: PublishMode::Ingress,
    };
    let ports = if rng.chance(500) { vec![port] } else { Vec::new() };
    let delay = Duration::from_millis(rng.between(0, 1_500));
    let spec = ServiceSpec {
        name: name.parse().expect("the generated name should be valid"),
        labels: [].into(),
        mode,
        task: TaskSpec {
            container: ContainerSpec {
                image: "mesh/whoami:1".to_owned(),
                ..ContainerSpec::default()
            },
            resources: Resources::default(),
            restart: RestartPolicy {
                delay,
                ..RestartPolicy::default()
            },
            placement: Placement::default(),
            networks,
            force_update: 0,
        },
        endpoint: EndpointSpec {
            ports,
            ..EndpointSpec::default()
        },
        update: UpdateConfig::default(),
        rollback: UpdateConfig::default(),
        registry_login: mesh_model::secret::SecretString::default(),
        spelling: mesh_model::spec::Spelling::default(),
    };
    let (id, transaction) = create_service(store, spec, now, rng)?;
    Ok((Op::MakeService(id, name), None, transaction))
}

/// Builds a request that reactivates a drained node. If no node is drained, the request drains a random node instead.
fn set_availability(store: &Store, now: Timestamp, rng: &mut Rng) -> Option<(Op, Option<u128>, Transaction)> {
    let nodes: Vec<_> = store.nodes().cloned().collect();
    let drained = nodes
        .iter()
        .find(|node| node.spec.availability != Availability::Active);
    let (node, availability) = match drained {
        Some(node) => (node, Availability::Active),
        None => (rng.pick(&nodes)?, Availability::Drain),
    };
    let spec = NodeSpec {
        availability,
        ..node.spec.clone()
    };
    let transaction = update_node(store, node.id, node.meta.version, spec, &BTreeSet::new(), now).ok()?;
    Some((Op::Other, None, transaction))
}

/// Builds a transaction that reactivates a drained node, so that all tasks can be scheduled after the faults end.
pub fn undrain(store: &Store, now: Timestamp) -> Option<Transaction> {
    let node = store
        .nodes()
        .find(|node| node.spec.availability != Availability::Active)?;
    let spec = NodeSpec {
        availability: Availability::Active,
        ..node.spec.clone()
    };
    update_node(store, node.id, node.meta.version, spec, &BTreeSet::new(), now).ok()
}

/// Builds the transaction that joins `agent` to the cluster. Returns `None` if the agent is already a member or the
/// join is refused.
pub fn join(store: &Store, agent: &Agent, now: Timestamp) -> Option<Transaction> {
    if store.node(agent.node).is_some() {
        return None;
    }
    let request = JoinNode {
        id: agent.node,
        spec: NodeSpec::default(),
        description: agent.description(),
        addr: agent.address(),
        data_path_addr: agent.address(),
        source: None,
        manager: None,
        issuer: [1; 32],
    };
    join_node(store, request, now).ok()
}
