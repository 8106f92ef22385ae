//! Pure functions that compute the node's desired network from the managers' assignments and from what the agent
//! observes locally. [`crate::network::dns_table`] computes the DNS records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use mesh_dataplane::desired::{
    Balancing, DesiredState, Endpoint, GuardedPort, Hold, IngressReply, LocalEndpoint, LocalNode, Location,
    Method, Network, Protocol, Proxied, PublishedPort, Replies, VXLAN_OVERHEAD, Vip,
};
use mesh_dataplane::interface_names::LOOPBACK;
use mesh_model::assignment::{AssignmentSet, EndpointView, NetworkView, PublishedView, ServiceView};
use mesh_model::id::{NetworkId, NodeId, ServiceId};
use mesh_model::object::{EndpointId, Expectation, GATEWAY_NETWORK};
use mesh_model::{balancing, port, spec};
use mesh_policy::{Label, Policy};

use crate::helpers::encryption::desired::{is_protected, is_protected_here, level};
use crate::helpers::request_proxy::desired::is_proxied;
use crate::network::facts::{HoldScope, LocalFacts, LocalTask};
use crate::network::kept_addresses::kept_addresses;
use crate::network::reachability::{has_dead_tunnel, is_lost, is_usable, prefer, withdrawal};
use crate::network::weights::set_weights;
use crate::network::{egress, gateway_network, holds, target_ports};

/// Computes the node's desired networks, endpoints, VIPs and published ports. `Dataplane::apply` programs the result
/// into the kernel.
pub fn desired_state(set: &AssignmentSet, facts: &LocalFacts) -> DesiredState {
    let mut endpoints = endpoints(set, facts);
    let backends = backends(set, facts, &endpoints);
    for backends in backends.values() {
        set_weights(set, backends, &mut endpoints);
    }
    let others = others(set, facts);
    let peers = others.keys().filter_map(|id| set.peers.get(id));
    // A node can claim the address of a node that is down, which must not cancel that node's proof.
    let proven: BTreeSet<_> = peers
        .clone()
        .filter(|peer| !peer.is_unproven)
        .map(|peer| peer.address)
        .collect();
    // The encrypted tunnel has its own probes.
    let probed = set
        .endpoints
        .values()
        .filter(|_| !set.settings.encryption.refuses_plaintext());
    DesiredState {
        // `RequestProxy::prepare` decides this, because a proxy drains after its last port is gone.
        request_proxy: false,
        node: local_node(set, facts),
        peers: others.values().copied().collect(),
        unproven_peers: others
            .values()
            .filter(|address| !proven.contains(address))
            .copied()
            .collect(),
        guarded: guarded(set, &others, facts.node.id),
        peer_addresses: peers
            .chain(set.peers.get(&facts.node.id))
            .flat_map(|peer| &peer.addresses)
            .copied()
            .collect(),
        probed: probed
            .filter_map(|view| others.get(&view.node))
            .copied()
            .collect(),
        networks: networks(set, facts),
        kept_addresses: kept_addresses(set, facts, &backends),
        vips: vips(set, facts, &backends),
        published: published(set, facts, &backends, &endpoints),
        endpoints: endpoints.into(),
    }
}

fn local_node(set: &AssignmentSet, facts: &LocalFacts) -> LocalNode {
    let mut uplinks = facts.node.uplinks.clone();
    if facts.node.data_path_addr.is_ipv6() && !uplinks.iter().any(|name| name == LOOPBACK) {
        uplinks.push(LOOPBACK.to_owned());
    }
    LocalNode {
        data_path_addr: facts.node.host_address(set),
        assigned_number: facts.node.assigned_number(set),
        encryption: level(set),
        data_path_port: set.settings.data_path_port,
        uplinks,
        ingress_reply: match set.settings.ingress_reply {
            spec::IngressReply::Through => IngressReply::Through,
            spec::IngressReply::Direct => IngressReply::Direct,
        },
        block_metadata: set.settings.block_metadata,
        ipv6: set.settings.ipv6,
    }
}

fn networks(set: &AssignmentSet, facts: &LocalFacts) -> BTreeMap<u32, Network> {
    let overhead = |view: &NetworkView| {
        if view.encrypted || set.settings.encryption.encrypts() {
            mesh_encryption::OVERHEAD
        } else {
            VXLAN_OVERHEAD
        }
    };
    let mtu = |view: &NetworkView| {
        view.mtu
            .unwrap_or_else(|| facts.node.path_mtu.saturating_sub(overhead(view)))
    };
    // Users cannot configure the gateway network, so it has the MTU of the ingress network.
    let ingress = set.networks.values().find(|view| view.ingress);
    let network = |id: NetworkId, view: &NetworkView| Network {
        name: view.name.clone(),
        subnet: view.subnet,
        gateway: view.gateway,
        mtu: mtu(ingress.filter(|_| id == GATEWAY_NETWORK).unwrap_or(view)),
        internal: view.internal,
        ingress: view.ingress,
    };
    let egress = facts
        .tasks
        .values()
        .filter_map(|local| egress::network(local, facts.node.path_mtu));
    set.networks
        .iter()
        .map(|(id, view)| (view.vni.0, network(*id, view)))
        .chain(egress)
        .collect()
}

/// Returns the number of every other node. Skips any node that has the same number as this one. Such a
/// node is a stale record from before this machine rejoined the cluster with a new node ID.
fn others(set: &AssignmentSet, facts: &LocalFacts) -> BTreeMap<NodeId, IpAddr> {
    let all = set.peers.iter().map(|(id, peer)| (*id, peer.address));
    all.filter(|(id, address)| *id != facts.node.id && *address != facts.node.number(set))
        .collect()
}

/// Returns the network endpoints of local and remote tasks. A local task is included only while it is attached to its
/// networks.
///
/// Omits the endpoints on unreachable nodes. A node is unreachable if it has lost contact with the managers and also
/// does not reply to this node's liveness probes.
fn endpoints(set: &AssignmentSet, facts: &LocalFacts) -> BTreeMap<u32, Endpoint> {
    let others = others(set, facts);
    let living = set
        .endpoints
        .iter()
        .filter(|(_, view)| !(view.node_is_away && is_lost(view, facts)));
    let remote = living.filter_map(|(id, view)| {
        let location = Location::Remote(*others.get(&view.node)?);
        let vni = set.networks.get(&view.network)?.vni.0;
        let service = view.service_name().map(str::to_owned);
        let (version, task) = (view.spec_version, view.task_name.clone());
        let (address, encrypted) = (view.address, is_protected(set, view));
        Some((
            id.0,
            Endpoint {
                vni,
                address,
                location,
                weight: 1,
                service,
                version,
                task,
                encrypted,
            },
        ))
    });
    let here = facts.tasks.values().flat_map(|local| local_endpoints(set, local));
    let routed = gateway_network::endpoints(set, facts, &others);
    remote
        .chain(here)
        .chain(routed)
        .chain(facts.tasks.values().filter_map(egress::endpoint))
        .collect()
}

/// Returns the endpoints of a local task in interface order. The first is `eth0` and carries the DNS traffic.
///
/// A primary endpoint has the default route, and the ingress network is then `ingress0`. Without one, the default route
/// uses the ingress network, and otherwise the first network that is not internal.
fn local_endpoints(set: &AssignmentSet, local: &LocalTask) -> Vec<(u32, Endpoint)> {
    let open = |network: &NetworkId| set.networks.get(network).is_some_and(|view| !view.internal);
    let primary = local.endpoints.iter().find(|it| it.is_primary);
    let gateway = primary.or(local
        .endpoints
        .iter()
        .filter(|it| open(&it.network))
        .min_by_key(|it| !it.is_late));
    let mut numbers = usize::from(egress::is_needed(&local.endpoints))..;
    let made = local.endpoints.iter().filter_map(|endpoint| {
        let network = set.networks.get(&endpoint.network);
        let only_replies = primary.is_some() && network.is_some_and(|it| it.ingress);
        let index = if only_replies { None } else { numbers.next() };
        let vni = network?.vni.0;
        let location = Location::Local(LocalEndpoint {
            netns: local.netns.clone(),
            ifname: index.map_or_else(|| "ingress0".to_owned(), |index| format!("eth{index}")),
            default_route: gateway == Some(endpoint),
            replies: only_replies.then_some(Replies {
                udp_ports: local.udp_ports,
            }),
            dns_client: (index == Some(0)).then_some(local.dns_client),
            may_use_metadata: local.may_use_metadata,
            policy: local.policy.clone(),
            accepts_ipv6: local.accepts_ipv6,
            is_translated: local.is_translated && set.networks.get(&endpoint.network)?.ingress,
        });
        let encrypted = is_protected_here(set, local, endpoint.network);
        Some((
            endpoint.id.0,
            Endpoint {
                encrypted,
                ..local.endpoint(vni, endpoint.address, location)
            },
        ))
    });
    made.collect()
}

type Backends = BTreeMap<(ServiceId, NetworkId), BTreeSet<u32>>;

/// Returns the load balancer backends, grouped by service and network. A backend is a task endpoint that accepts new
/// connections.
///
/// The managers clear `EndpointView::active` when a task fails its health check (`dispatch/node_view.rs` in
/// `mesh_core`). For local tasks, this function also checks `facts`, because the agent sees a failure before the
/// managers do.
fn backends(set: &AssignmentSet, facts: &LocalFacts, present: &BTreeMap<u32, Endpoint>) -> Backends {
    let mut serving = BTreeMap::<_, Vec<_>>::new();
    for (id, view) in set.endpoints.iter().filter(|(id, _)| present.contains_key(&id.0)) {
        if is_usable(view, facts) {
            serving
                .entry((view.service, view.network))
                .or_default()
                .push((id.0, view));
        }
    }
    let choose = |((service, network), mut tasks): ((ServiceId, NetworkId), Vec<(u32, &EndpointView)>)| {
        keep_best(&mut tasks, |(_, view)| view, set, facts);
        if let Some(service) = set.services.get(&service) {
            prefer_near(&mut tasks, |(_, view)| view, service, set, facts);
        }
        ((service, network), tasks.into_iter().map(|(id, _)| id).collect())
    };
    serving.into_iter().map(choose).collect()
}

/// Drops the `tasks` on unreachable nodes or behind dead tunnels, then withdrawn canaries, and then those that have
/// failed their last health check. Skips each step that would leave no task.
pub(crate) fn keep_best<T>(
    tasks: &mut Vec<T>,
    view: fn(&T) -> &EndpointView,
    set: &AssignmentSet,
    facts: &LocalFacts,
) {
    prefer(tasks, |it| !is_lost(view(it), facts));
    prefer(tasks, |it| !has_dead_tunnel(view(it), set, facts));
    prefer(tasks, |it| {
        !set.is_withdrawn(view(it).service, view(it).spec_version)
    });
    prefer(tasks, |it| {
        view(it).active
            && withdrawal(view(it), facts).is_none()
            && facts.tasks.get(&view(it).task).is_none_or(|task| task.serving)
    });
}

/// Keeps only the `tasks` in this node's zone, if there are any and the service prefers them.
pub(crate) fn prefer_zone<T>(
    tasks: &mut Vec<T>,
    view: fn(&T) -> &EndpointView,
    service: &ServiceView,
    set: &AssignmentSet,
    facts: &LocalFacts,
) {
    let zone = |node: NodeId| set.peers.get(&node)?.zone.as_ref();
    if let Some(own) = zone(facts.node.id).filter(|_| service.balancing.prefers_zone(service.canary)) {
        prefer(tasks, |it| zone(view(it).node) == Some(own));
    }
}

/// Keeps only the `tasks` that listen. Then keeps those in this node's zone and those on this node, as far as the service
/// prefers them. Skips each step that would leave no task.
pub(crate) fn prefer_near<T>(
    tasks: &mut Vec<T>,
    view: fn(&T) -> &EndpointView,
    service: &ServiceView,
    set: &AssignmentSet,
    facts: &LocalFacts,
) {
    prefer(tasks, |it| view(it).expectation != Expectation::Awaited);
    prefer_zone(tasks, view, service, set, facts);
    if service.balancing.prefer_local && service.canary.is_none() {
        prefer(tasks, |it| view(it).node == facts.node.id);
    }
}

fn vips(set: &AssignmentSet, facts: &LocalFacts, backends: &Backends) -> Vec<Vip> {
    let of_service = |(id, service): (&ServiceId, &ServiceView)| {
        let id = *id;
        let name = service.name.clone();
        let vips = service
            .vips
            .clone()
            .into_iter()
            .filter_map(move |(network, address)| {
                let vni = set.networks.get(&network)?.vni.0;
                let backends = backends.get(&(id, network)).cloned().unwrap_or_default();
                Some(Vip {
                    vni,
                    address,
                    service: name.clone(),
                    backends,
                    balancing: balancing_of(service),
                    proxied: is_proxied(set, service, network).then(|| Proxied {
                        ports: service.requests.ports.keys().copied().collect(),
                        policy: service.callers.clone(),
                    }),
                    hold: holds::deadline(set, &facts.holds, id, HoldScope::Cluster).map(|until| Hold {
                        until,
                        policy: service.callers.clone(),
                    }),
                })
            });
        vips.collect::<Vec<_>>()
    };
    set.services.iter().flat_map(of_service).collect()
}

fn published(
    set: &AssignmentSet,
    facts: &LocalFacts,
    backends: &Backends,
    present: &BTreeMap<u32, Endpoint>,
) -> Vec<PublishedPort> {
    let Some((ingress, _)) = set.networks.iter().find(|(_, view)| view.ingress) else {
        return Vec::new();
    };
    let inactive = inactive(set, *ingress, backends, present);
    let ports = set.services.iter().flat_map(|(id, service)| {
        let everywhere = backends.get(&(*id, *ingress)).cloned().unwrap_or_default();
        let is_here = |id: &u32| matches!(present[id].location, Location::Local(_));
        let inactive = inactive.get(id).cloned().unwrap_or_default();
        // A host-mode port cannot use the ready tasks on other nodes while its own task starts.
        let is_starting = |id: &&u32| {
            let view = &set.endpoints[&EndpointId(**id)];
            view.expectation == Expectation::Awaited && is_usable(view, facts)
        };
        let starting = inactive
            .iter()
            .filter(is_starting)
            .filter(|_| facts.holds.contains_key(&(*id, HoldScope::Node)));
        let here: BTreeSet<u32> = everywhere
            .iter()
            .chain(starting)
            .copied()
            .filter(is_here)
            .collect();
        service.published.iter().filter_map(move |port| {
            let (scope, backends) = match port.mode {
                port::PublishMode::Ingress => (HoldScope::Cluster, &everywhere),
                port::PublishMode::Host => (HoldScope::Node, &here),
            };
            let (target, others) =
                target_ports::choose(set, facts, service, *port, everywhere.union(&inactive));
            let inactive = &(&inactive - backends) | &(backends & &others);
            let (port, backends) = (PublishedView { target, ..*port }, backends - &others);
            let hold_until = holds::deadline(set, &facts.holds, *id, scope);
            // Another service may be using a host-mode port that this service has no task for.
            (scope == HoldScope::Cluster || !backends.is_empty() || hold_until.is_some())
                .then(|| published_port(set, service, port, backends, inactive, hold_until))
        })
    });
    ports.collect()
}

/// Returns the public ports that services with `mesh.allow` publish on the nodes `others` and `own`. A task can reach
/// its own node from outside through the public address of a NAT (hairpinning, RFC 4787 section 6).
fn guarded(set: &AssignmentSet, others: &BTreeMap<NodeId, IpAddr>, own: NodeId) -> Vec<GuardedPort> {
    let mut nodes = BTreeMap::<ServiceId, BTreeSet<NodeId>>::new();
    for view in set
        .endpoints
        .values()
        .filter(|view| view.node == own || others.contains_key(&view.node))
    {
        nodes.entry(view.service).or_default().insert(view.node);
    }
    let addresses = |service: &ServiceId| {
        let peers = nodes
            .get(service)
            .into_iter()
            .flatten()
            .filter_map(|node| set.peers.get(node));
        peers
            .flat_map(|peer| peer.addresses.iter().copied().chain([peer.address]))
            .collect()
    };
    let mut guarded = Vec::new();
    for (id, service) in &set.services {
        let has_allow = |policy: &&Policy| policy.lists.iter().any(|list| list.label == Label::Allow);
        let Some(policy) = service.clients.as_ref().filter(has_allow) else {
            continue;
        };
        guarded.extend(
            service
                .published
                .iter()
                .filter(|port| !port.loopback_only)
                .map(|port| GuardedPort {
                    published: port.published,
                    protocol: protocol_of(*port),
                    addresses: (port.mode == port::PublishMode::Host).then(|| addresses(id)),
                    policy: policy.clone(),
                }),
        );
    }
    guarded
}

/// Returns the inactive task endpoints in the ingress network, grouped by service. An endpoint is inactive if it does
/// not accept new connections.
fn inactive(
    set: &AssignmentSet,
    ingress: NetworkId,
    backends: &Backends,
    present: &BTreeMap<u32, Endpoint>,
) -> BTreeMap<ServiceId, BTreeSet<u32>> {
    let mut inactive = BTreeMap::<ServiceId, BTreeSet<u32>>::new();
    for (id, view) in set.endpoints.iter().filter(|(_, view)| view.network == ingress) {
        let serves = backends
            .get(&(view.service, ingress))
            .is_some_and(|backends| backends.contains(&id.0));
        if !serves && present.contains_key(&id.0) {
            inactive.entry(view.service).or_default().insert(id.0);
        }
    }
    inactive
}

fn published_port(
    set: &AssignmentSet,
    service: &ServiceView,
    port: PublishedView,
    backends: BTreeSet<u32>,
    inactive: BTreeSet<u32>,
    hold_until: Option<u64>,
) -> PublishedPort {
    let nodes = set
        .peers
        .values()
        .flat_map(|peer| peer.addresses.iter().copied().chain([peer.address]));
    PublishedPort {
        published: port.published,
        target: port.target,
        protocol: protocol_of(port),
        service: service.name.clone(),
        backends,
        balancing: balancing_of(service),
        policy: port
            .is_closed_database
            .then(|| Policy::of_databases(nodes))
            .or_else(|| service.clients.clone()),
        inactive,
        loopback_only: port.loopback_only,
        hold_until,
    }
}

fn protocol_of(port: PublishedView) -> Protocol {
    match port.protocol {
        port::Protocol::Tcp => Protocol::Tcp,
        port::Protocol::Udp => Protocol::Udp,
    }
}

fn balancing_of(service: &ServiceView) -> Balancing {
    let method = service.balancing.method.map(|method| match method {
        balancing::Method::RoundRobin => Method::RoundRobin,
        balancing::Method::Maglev => Method::Maglev,
        // Use round robin during a canary update. Canary tasks have few connections, so least-connections would send
        // them more than their configured share of the traffic.
        balancing::Method::LeastConnections if service.canary.is_some() => Method::RoundRobin,
        balancing::Method::LeastConnections => Method::LeastConnections,
    });
    Balancing {
        method,
        affinity: service.balancing.affinity,
    }
}

#[cfg(test)]
mod tests;
