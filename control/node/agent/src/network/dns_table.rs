//! Pure functions that compute the node's DNS table from the state that the managers sent and from what the node
//! observes locally. The `mesh_dns` crate serves the table.
//!
//! If names collide, their [`NameKind`] sets the priority: service name, then alias, then task name, then host name. A
//! service can therefore choose any alias or host name without taking over another service's name. Within a
//! stack, the names of the stack's own services outrank all others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use mesh_dataplane::validate::DNS_CLIENTS;
use mesh_dns::table::{Client, NODE, NODE_ZONE, NameKind, NameTarget, ServicePort, Table, Zone};
use mesh_dns::top_level::is_top_level_domain;
use mesh_model::assignment::{AssignmentSet, EndpointView, NetworkView, PublishedView, ServiceView};
use mesh_model::id::{NetworkId, ServiceId, TaskId};
use mesh_model::name;
use mesh_model::object::GATEWAY_NETWORK;
use mesh_model::port::{self, PublishMode};

use crate::host::resolver_config::DNS_PORT;
use crate::network::desired_network::{keep_best, prefer_zone};
use crate::network::facts::{LocalFacts, LocalTask};
use crate::network::reachability::{has_stopped, is_lost, is_on_down_node, is_usable, prefer};

/// Address ranges that are local to the node. One is the link-local range that contains the DNS server's address. The
/// other contains the source addresses of the tasks' DNS queries.
const NODE_RANGES: [Ipv4Net; 2] = [
    Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16),
    DNS_CLIENTS,
];

/// Computes the DNS table for this node's tasks and host processes. `version` becomes the table's version.
///
/// Tasks get no names for the ingress and gateway networks, so services that share only those cannot discover each
/// other.
pub fn dns_table(set: &AssignmentSet, facts: &LocalFacts, version: u64) -> Table {
    let networks = set
        .networks
        .iter()
        .filter(|(id, view)| !view.ingress && **id != GATEWAY_NETWORK);
    let tasks = tasks_by_network(set);
    let none = Tasks::new();
    let zone = |(id, view): (&NetworkId, &NetworkView)| {
        let joined = set
            .services
            .iter()
            .filter(|(_, service)| service.aliases.contains_key(id));
        let mut services: Vec<_> = joined.map(|(id, service)| (*id, service)).collect();
        services.sort_by_key(|(_, service)| service.created);
        let zone = ZoneBuilder {
            set,
            facts,
            network: *id,
            zone: empty_zone(&view.name, facts),
        };
        (view.vni.0, zone.build(&services, tasks.get(id).unwrap_or(&none)))
    };
    // `elsewhere` holds the networks in which this node has no task. Each of them gets an empty DNS zone.
    let elsewhere = set
        .names
        .networks
        .iter()
        .filter(|(id, _)| !set.networks.contains_key(id));
    let elsewhere = elsewhere.map(|(_, network)| (network.vni.0, empty_zone(&network.name, facts)));
    let subnets = set.networks.values().map(|view| view.subnet);
    let subnets = subnets.chain(set.names.networks.values().map(|network| network.subnet));
    let published = published_names(set, facts, &tasks).map(|zone| (NODE_ZONE, zone));
    let processes = (
        NODE,
        Client {
            zones: vec![NODE_ZONE],
            ..Client::default()
        },
    );
    let clients = facts.tasks.iter().map(|(id, local)| client(set, *id, local));
    // Do not use `ingress` as a search domain for upstream queries. meshd itself serves that domain, so the node's
    // resolver would send those queries straight back to meshd.
    let is_own = |domain: &&String| published.iter().any(|(_, zone)| zone.network == **domain);
    let search = facts
        .node
        .resolver
        .search
        .iter()
        .filter(|domain| !is_own(domain))
        .cloned()
        .collect();
    Table {
        version,
        clients: clients.chain([processes]).collect(),
        zones: elsewhere.chain(networks.map(zone)).chain(published).collect(),
        subnets: subnets.chain(NODE_RANGES.map(IpNet::V4)).collect(),
        services: set.names.services.values().cloned().collect(),
        upstreams: facts.node.resolver.servers.clone(),
        search,
    }
}

fn client(set: &AssignmentSet, task: TaskId, local: &LocalTask) -> (Ipv4Addr, Client) {
    let views: Vec<&NetworkView> = local
        .endpoints
        .iter()
        .filter_map(|endpoint| set.networks.get(&endpoint.network))
        .collect();
    let servers = local
        .dns
        .nameservers
        .iter()
        .map(|address| (*address, DNS_PORT).into());
    let client = Client {
        task: task.to_string(),
        zones: views
            .iter()
            .filter(|view| !view.ingress)
            .map(|view| view.vni.0)
            .collect(),
        internal: !local.endpoints.is_empty() && views.iter().all(|view| view.internal),
        searches_first: local.dns.ndots() > 0,
        search: local.dns.search.clone(),
        upstreams: servers.collect(),
        egress_policy: local
            .policy
            .iter()
            .find(|policy| policy.list(mesh_policy::Label::Egress).is_some())
            .map_or(0, |policy| policy.id),
        service: local.service.clone().unwrap_or_default(),
        stack: local.stack.clone(),
    };
    (local.dns_client, client)
}

/// Returns the DNS zone for the node's host processes, or `None` if there is no ingress network.
///
/// If a service publishes a port on this node, its name resolves to the node's address. Host processes need that
/// address because they are not attached to any overlay network.
///
/// A task never gets an answer from this zone, even if the node's resolver forwards queries to this DNS server. The
/// server treats `SERVICE` and `SERVICE.ingress` as cluster names, so it never sends a task's query for them to the
/// node's resolver.
fn published_names(
    set: &AssignmentSet,
    facts: &LocalFacts,
    tasks: &BTreeMap<NetworkId, Tasks<'_>>,
) -> Option<Zone> {
    let (ingress, view) = set.networks.iter().find(|(_, view)| view.ingress)?;
    let has_task_here = |service: &ServiceId| {
        let tasks = tasks.get(ingress).and_then(|tasks| tasks.get(service));
        tasks.into_iter().flatten().any(|view| view.node == facts.node.id)
    };
    let is_published_here = |(id, service): &(&ServiceId, &ServiceView)| {
        service
            .published
            .iter()
            .any(|port| port.mode == PublishMode::Ingress || has_task_here(id))
    };
    let target = NameTarget::new(NameKind::Service, vec![facts.node.host_address(set)]);
    let published = set.services.iter().filter(is_published_here);
    let names = published
        .map(|(_, service)| (service.name.to_ascii_lowercase(), target.clone()))
        .collect();
    Some(Zone {
        network: view.name.to_ascii_lowercase(),
        exclusive: true,
        names,
        ..Zone::default()
    })
}

/// Returns an empty DNS zone for a network.
///
/// The zone is normally exclusive: unknown names in it get NXDOMAIN instead of being forwarded upstream. It is not
/// exclusive if the network's name is a top-level domain, or is the last label of one of the node's search domains.
/// A client's own search domains have the same effect, but only on that client's queries.
fn empty_zone(network: &str, facts: &LocalFacts) -> Zone {
    let network = network.to_ascii_lowercase();
    let mut searched = facts
        .node
        .resolver
        .search
        .iter()
        .map(|domain| domain.trim_end_matches('.'));
    let is_searched = searched.any(|domain| domain.rsplit('.').next() == Some(&network));
    Zone {
        exclusive: !is_top_level_domain(&network) && !is_searched,
        network,
        ..Zone::default()
    }
}

/// The endpoints of a network, by service. A removed service may still have endpoints.
type Tasks<'a> = BTreeMap<ServiceId, Vec<&'a EndpointView>>;

fn tasks_by_network(set: &AssignmentSet) -> BTreeMap<NetworkId, Tasks<'_>> {
    let mut networks = BTreeMap::<_, Tasks<'_>>::new();
    for view in set.endpoints.values() {
        networks
            .entry(view.network)
            .or_default()
            .entry(view.service)
            .or_default()
            .push(view);
    }
    networks
}

/// Adds `addresses` to `target`, unless it is a name of another kind.
fn extend(target: &mut NameTarget, kind: NameKind, addresses: &[IpAddr]) {
    if target.kind == kind {
        target.addresses.extend(addresses);
    }
}

struct ZoneBuilder<'a> {
    set: &'a AssignmentSet,
    facts: &'a LocalFacts,
    network: NetworkId,
    zone: Zone,
}

impl ZoneBuilder<'_> {
    /// Adds DNS names for `services` and for all `tasks` of the network, and returns the finished zone. `services` must
    /// be sorted oldest first.
    fn build(mut self, services: &[(ServiceId, &ServiceView)], tasks: &Tasks<'_>) -> Zone {
        let of_service = |id| tasks.get(id).map_or(&[][..], Vec::as_slice);
        for (id, service) in services {
            self.add_service(service, NameKind::Service, &service.name, of_service(id));
        }
        let (containers, deployed): (Vec<_>, Vec<_>) = services
            .iter()
            .copied()
            .partition(|(_, service)| name::is_sandbox(&service.name));
        for (id, service) in &deployed {
            let aliases = service.aliases[&self.network]
                .iter()
                .map(|alias| alias.to_ascii_lowercase());
            for alias in aliases.collect::<BTreeSet<_>>() {
                self.add_service(service, NameKind::Alias, &alias, of_service(id));
            }
        }
        for view in tasks.values().flatten() {
            self.add_task(view);
        }
        let mut taken = BTreeMap::new();
        for (id, service) in &deployed {
            let listed = BTreeSet::from_iter(addresses(&self.listed(service, of_service(id))));
            for view in of_service(id) {
                let hostname = view.hostname.as_ref().map(|text| text.to_ascii_lowercase());
                let Some(hostname) = hostname.filter(|text| !name::is_reserved(text)) else {
                    continue;
                };
                let address = listed.get(&view.address).copied();
                if taken.entry(("", hostname.clone())).or_insert(id) == &id {
                    self.add(&hostname, NameKind::Hostname, address.as_slice());
                }
                if taken.entry((&service.stack, hostname.clone())).or_insert(id) == &id {
                    self.add_in_stack(&service.stack, &hostname, NameKind::Hostname, address.as_slice());
                }
            }
        }
        self.add_containers(&containers, tasks);
        for (id, service) in services
            .iter()
            .filter(|(_, service)| !service.published.is_empty())
        {
            self.add_ports(service, of_service(id));
        }
        self.zone
    }

    /// Adds the aliases and host names of standalone containers. Call this after adding all other names.
    ///
    /// Any worker can choose these names, so they get the lowest rank and never extend an existing name. Names with a
    /// dot are omitted, because they could shadow an external name.
    fn add_containers(&mut self, containers: &[(ServiceId, &ServiceView)], tasks: &Tasks<'_>) {
        let mut names = BTreeMap::<String, BTreeSet<IpAddr>>::new();
        for (id, container) in containers {
            let views = tasks.get(id).map_or(&[][..], Vec::as_slice);
            let hostnames = views.iter().filter_map(|view| view.hostname.as_ref());
            for name in container.aliases[&self.network].iter().chain(hostnames) {
                names
                    .entry(name.to_ascii_lowercase())
                    .or_default()
                    .extend(addresses(&self.listed(container, views)));
            }
        }
        for (name, addresses) in names.into_iter().filter(|(name, _)| !name.contains('.')) {
            let target = NameTarget::new(NameKind::Hostname, addresses.into_iter().collect());
            self.zone.names.entry(name).or_insert(target);
        }
    }

    /// Adds `addresses` to the DNS name `name`. Does nothing if the name already exists with a different `NameKind`,
    /// for example as a service name instead of an alias.
    fn add(&mut self, name: &str, kind: NameKind, addresses: &[IpAddr]) {
        let target = self.zone.names.entry(name.to_ascii_lowercase());
        extend(
            target.or_insert_with(|| NameTarget::new(kind, Vec::new())),
            kind,
            addresses,
        );
    }

    /// Adds `addresses` to the meaning that the existing name `name` has in `stack`, unless that is empty.
    fn add_in_stack(&mut self, stack: &str, name: &str, kind: NameKind, addresses: &[IpAddr]) {
        if let Some(target) = self
            .zone
            .names
            .get_mut(&name.to_ascii_lowercase())
            .filter(|_| !stack.is_empty())
        {
            let own = target.stacks.entry(stack.to_owned());
            extend(
                own.or_insert_with(|| NameTarget::new(kind, Vec::new())),
                kind,
                addresses,
            );
        }
    }

    /// Adds a name both for everyone and for `stack`.
    fn add_for_stack(&mut self, stack: &str, name: &str, kind: NameKind, addresses: &[IpAddr]) {
        self.add(name, kind, addresses);
        self.add_in_stack(stack, name, kind, addresses);
    }

    /// Adds `NAME` and `tasks.NAME` for a service name or alias. `tasks.NAME` covers all zones of nodes, because tasks
    /// discover their peers with it.
    fn add_service(&mut self, service: &ServiceView, kind: NameKind, name: &str, tasks: &[&EndpointView]) {
        let mut tasks = self.listed(service, tasks);
        self.add_for_stack(&service.stack, &format!("tasks.{name}"), kind, &addresses(&tasks));
        if let Some(vip) = service.vips.get(&self.network) {
            self.add_for_stack(&service.stack, name, kind, &[*vip]);
        } else {
            if !service.publish_not_ready {
                prefer_zone(&mut tasks, |view| view, service, self.set, self.facts);
            }
            self.add_for_stack(&service.stack, name, kind, &addresses(&tasks));
        }
        if let Some(vip) = service
            .vips
            .get(&self.network)
            .filter(|_| kind == NameKind::Service)
        {
            self.add_pointer(*vip, name);
        }
    }

    /// Adds a task's DNS name and its PTR record. The name resolves before the task is ready, so that the members of a
    /// database cluster can find each other.
    ///
    /// The name is omitted if the managers report that the task's node is down or has left the cluster. However, the
    /// name is kept if the task is local, or if the task's node still responds to this node's liveness probes.
    fn add_task(&mut self, view: &EndpointView) {
        if !is_on_down_node(view, self.facts) {
            self.add(&view.task_name, NameKind::Task, &[view.address]);
        }
        self.add_pointer(view.address, &view.task_name);
    }

    fn add_pointer(&mut self, address: IpAddr, name: &str) {
        let name = format!("{}.{}", name.to_ascii_lowercase(), self.zone.network);
        self.zone.pointers.insert(address, name);
    }

    fn add_ports(&mut self, service: &ServiceView, tasks: &[&EndpointView]) {
        let ports: Vec<ServicePort> = service.published.iter().copied().map(service_port).collect();
        let vip = service.vips.get(&self.network).copied();
        let addresses = vip.into_iter().chain(tasks.iter().map(|view| view.address));
        self.zone
            .ports
            .extend(addresses.map(|address| (address, ports.clone())));
    }

    /// Returns the endpoints for a DNS name that resolves to several tasks, such as `tasks.SERVICE`. It lists the load
    /// balancers' backends, unless the service sets `publish_not_ready`.
    ///
    /// Tasks on nodes that fail this node's liveness probes are listed only if no other task qualifies.
    fn listed<'t>(&self, service: &ServiceView, tasks: &[&'t EndpointView]) -> Vec<&'t EndpointView> {
        let is_listed = |view: &&EndpointView| {
            is_usable(view, self.facts)
                || service.publish_not_ready && !view.leaves && !is_on_down_node(view, self.facts)
        };
        let mut listed: Vec<&EndpointView> = tasks.iter().copied().filter(is_listed).collect();
        if service.publish_not_ready {
            prefer(&mut listed, |view| {
                !is_lost(view, self.facts) && !has_stopped(view, self.facts)
            });
        } else {
            keep_best(&mut listed, |view| view, self.set, self.facts);
        }
        listed
    }
}

fn addresses(tasks: &[&EndpointView]) -> Vec<IpAddr> {
    tasks.iter().map(|view| view.address).collect()
}

fn service_port(port: PublishedView) -> ServicePort {
    let udp = port.protocol == port::Protocol::Udp;
    ServicePort {
        published: port.published.get(),
        target: port.target.get(),
        udp,
    }
}

#[cfg(test)]
mod tests;
