//! The parts of `meshctl explain` that need only the store. They find a connection's backends and suggest fixes for
//! failed checks.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;
use std::sync::Arc;

use mesh_api::mesh::DnsLookup;
use mesh_core::balancing::Balancing;
use mesh_core::id::{NetworkId, NodeId};
use mesh_core::object::{GATEWAY_NETWORK, Node, Service, Task, TaskState};
use mesh_core::port::{Protocol, PublishMode};
use mesh_core::spec::HostAddress;
use mesh_core::store::{Key, Store};
use mesh_policy::Label;

use super::overlap;
use crate::error::ApiError;
use crate::observe::HoldQuery;

/// A failed connection check, which explains why the connection would not succeed.
#[derive(Debug)]
pub struct Obstacle {
    pub check: &'static str,
    pub detail: String,
    /// A suggested command or configuration change that fixes or diagnoses the failure. Empty if there is no
    /// suggestion.
    pub fix: String,
}

/// A TCP or UDP port. It is displayed as in a network policy rule: `80` or `53/udp`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Port {
    pub number: u16,
    pub udp: bool,
}

impl Port {
    fn is(self, number: NonZeroU16, protocol: Protocol) -> bool {
        self == Self { number: number.get(), udp: protocol == Protocol::Udp }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.number, if self.udp { "/udp" } else { "" })
    }
}

/// Parses `HOST:PORT`, with an optional `/tcp` or `/udp`.
pub fn parse(text: &str) -> Result<(&str, Port), ApiError> {
    let parsed = || {
        let (host, port) = text.split_once(':').filter(|(host, _)| !host.is_empty())?;
        let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
        let number = number.parse::<NonZeroU16>().ok().filter(|_| matches!(protocol, "tcp" | "udp"))?;
        Some((host, Port { number: number.get(), udp: protocol == "udp" }))
    };
    parsed().ok_or_else(|| {
        ApiError::field("target", format!("expected HOST:PORT or HOST:PORT/udp, got {text:?}"))
    })
}

/// A task that can receive the connection.
pub struct Backend<'a> {
    pub task: &'a Task,
    pub network: NetworkId,
    pub endpoint: u32,
    address: IpAddr,
}

/// The route from a connection's source to the tasks that serve the connection.
pub struct Route<'a> {
    store: &'a Store,
    /// How the source reaches the target, as human-readable text.
    pub description: String,
    /// The node from which the connection is forwarded to a backend. `None` if a client can use any node.
    pub node: Option<NodeId>,
    /// The port on which the tasks receive the connection.
    pub port: Port,
    /// Whether a node can forward the connection to another node, which it does not for a port in host mode.
    pub is_forwarded: bool,
    /// Whether a load balancer chooses the task. Otherwise, the caller has the tasks' own addresses.
    is_balanced: bool,
    /// Name of the target's service.
    pub service: String,
    /// The tasks that accept the connection, each with the network on which that task receives it.
    tasks: Vec<(&'a Task, NetworkId)>,
}

impl<'a> Route<'a> {
    /// Returns the backends. Fails if there is none.
    pub fn backends(&self) -> Result<Vec<Backend<'a>>, Obstacle> {
        let backend = |(task, network): &(&'a Task, NetworkId)| {
            let endpoint = task.endpoints.iter().find(|endpoint| endpoint.network == *network)?;
            Some(Backend { task, network: *network, endpoint: endpoint.id.0, address: endpoint.address })
        };
        let zone = self.zone();
        let used = self.tasks.iter().filter(|(task, _)| zone.is_none() || self.zone_of(task.node) == zone);
        let backends: Vec<_> = used.filter_map(backend).collect();
        if backends.is_empty() { Err(no_backends(&self.service)) } else { Ok(backends) }
    }

    /// Returns the zone in which the connection stays, if there is one.
    pub fn zone(&self) -> Option<&'a String> {
        let (zone, service) = (self.zone_of(self.node)?, self.store.service_by_name(&self.service)?);
        let canary = service.rejected_canary().or_else(|| service.canary());
        let has_task = self.tasks.iter().any(|(task, _)| self.zone_of(task.node) == Some(zone));
        (self.is_balanced && has_task && Balancing::of(service.spec.labels.parsed()).prefers_zone(canary))
            .then_some(zone)
    }

    /// Returns whether the connection goes to another backend if the encrypted tunnel to a backend is dead.
    pub fn avoids_dead_tunnels(&self) -> bool {
        self.is_balanced
    }

    /// Returns the query for a hold that would apply to a connection from `caller`.
    pub fn hold_query(&self, caller: Option<&Task>) -> Option<HoldQuery> {
        let service = self.store.service_by_name(&self.service)?.id;
        (self.is_balanced && !self.port.udp && caller.is_none_or(|it| it.service != service))
            .then_some(HoldQuery { service, is_host_port: !self.is_forwarded })
    }

    fn zone_of(&self, node: Option<NodeId>) -> Option<&'a String> {
        self.store.node(node?)?.spec.labels.parsed().zone.as_ref()
    }

    /// Returns the node address to which a client connects in order to reach `backend`.
    pub fn requested(&self, backend: &Backend<'_>) -> Ipv4Addr {
        let node = self.node.or(backend.task.node).and_then(|node| self.store.node(node));
        node.and_then(|node| ipv4(node.status.data_path_addr)).unwrap_or(Ipv4Addr::UNSPECIFIED)
    }
}

fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(address) = address { Some(address) } else { None }
}

fn no_backends(service: &str) -> Obstacle {
    let detail = format!("{service} has no running, healthy task that accepts the connection");
    Obstacle { check: "backends", detail, fix: format!("meshctl service ps {service}") }
}

/// Returns the tasks of `service` to which the load balancers send new connections.
pub fn healthy<'a>(store: &'a Store, service: &Service) -> impl Iterator<Item = &'a Task> {
    let is_up = |task: &Task| {
        task.node.and_then(|node| store.node(node)).is_some_and(|node| !node.status.state.is_down_or_left())
    };
    let has_healthy = store.service_tasks(service.id).any(|task| task.accepts_connections() && is_up(task));
    let is_backend = if has_healthy { Task::accepts_connections } else { Task::is_last_resort };
    store.service_tasks(service.id).map(AsRef::as_ref).filter(move |task| is_backend(task) && is_up(task))
}

/// Returns the route from the gateway on `node` to `port` of the tasks of `service`.
pub fn of_gateway<'a>(store: &'a Store, service: &Service, node: NodeId, port: u16) -> Route<'a> {
    Route {
        store,
        description: format!("the remaining checks start at the gateway on {}", store.hostname(node)),
        node: Some(node),
        port: Port { number: port, udp: false },
        is_forwarded: true,
        is_balanced: true,
        service: service.spec.name.to_string(),
        tasks: healthy(store, service).map(|task| (task, GATEWAY_NETWORK)).collect(),
    }
}

fn network_name(store: &Store, network: NetworkId) -> String {
    store.network(network).map(|network| network.spec.name.to_string()).unwrap_or_default()
}

/// Returns the obstacle to report when `task` shares no network with `service`.
fn no_shared_network(store: &Store, check: &'static str, task: &Task, service: &Service) -> Obstacle {
    let (source, target) = (&task.service_name, &service.spec.name);
    let fix = match service.spec.task.networks.first() {
        Some(joined) => {
            format!("meshctl service update --network-add {} {source}", network_name(store, joined.network))
        }
        None => format!(
            "attach {source} and {target} to one overlay network with `meshctl service update --network-add`"
        ),
    };
    Obstacle { check, detail: format!("{source} shares no network with {target}"), fix }
}

/// Returns the obstacle to report when `task` cannot resolve `host` to an IPv4 address.
pub fn unresolved(store: &Store, task: &Task, host: &str, port: Port, found: &DnsLookup) -> Obstacle {
    let service = store.service_by_name(host.strip_prefix("tasks.").unwrap_or(host));
    let shares_network = |service: &Service| {
        task.endpoints
            .iter()
            .any(|own| service.spec.task.networks.iter().any(|joined| joined.network == own.network))
    };
    match service {
        Some(service) if !shares_network(service) => no_shared_network(store, "dns", task, service),
        None if found.source == "policy" && !host.contains('.') => {
            let detail = format!("no service in the networks of {} has the name {host}", task.service_name);
            Obstacle { check: "dns", detail, fix: "meshctl service ls".to_owned() }
        }
        _ if found.source == "policy" => {
            Obstacle { check: "dns", ..denial(store, task, Label::Egress, &format!("{host}:{port}")) }
        }
        _ if found.source == "table" && found.code == "NOERROR" => no_backends(host),
        _ => {
            let detail = format!("{} cannot resolve {host}: {} ({})", task.name(), found.code, found.reason);
            Obstacle { check: "dns", detail, fix: String::new() }
        }
    }
}

/// Returns the route from `task` to `addresses`, or `None` if none of the addresses belongs to a cluster network.
pub fn in_networks<'a>(
    store: &'a Store,
    task: &Task,
    host: &str,
    addresses: &[Ipv4Addr],
    port: Port,
) -> Result<Option<Route<'a>>, Obstacle> {
    let (mut tasks, mut found) = (Vec::new(), None);
    for address in addresses.iter().map(|address| IpAddr::V4(*address)) {
        let attached = overlap::attached_network(store, task, address);
        let other = || store.networks().find(|network| network.subnet.contains(&address)).map(AsRef::as_ref);
        let Some(network) = attached.or_else(other) else { continue };
        let is_attached = attached.is_some();
        let connects_tasks = !network.spec.ingress && network.id != GATEWAY_NETWORK;
        let keeper = || {
            store.address_keeper(network.id, address).filter(|keeper| *keeper != task.service && !port.udp)
        };
        let (service, own) = match store.address_owner(network.id, address) {
            Some(Key::Service(id)) => (store.service(id), None),
            Some(Key::Task(id)) => {
                (store.task(id).and_then(|task| store.service(task.service)), store.task(id))
            }
            _ => (keeper().and_then(|keeper| store.service(keeper)), None),
        };
        let name = &network.spec.name;
        let service = match service {
            Some(service) if is_attached && connects_tasks => service,
            Some(service) if connects_tasks => {
                return Err(no_shared_network(store, "network", task, service));
            }
            // The task is not attached to this network and no service uses the address, so treat the address as
            // external.
            None if !is_attached => continue,
            _ => {
                let effect = format!("where no task that {} can reach has the address", task.name());
                return Err(overlap::obstacle(network, address, &effect));
            }
        };
        match own {
            // A task can be reached by its own address even if it is not healthy.
            Some(own) if (TaskState::Starting..=TaskState::Running).contains(&own.status.state) => {
                tasks.push((&**own, network.id));
            }
            Some(_) => {}
            None => tasks.extend(healthy(store, service).map(|task| (task, network.id))),
        }
        let is_vip = service.endpoint.vips.get(&network.id) == Some(&address);
        let description =
            format!("{host} is in network {name}{}", balancing_note(store, task, service, port, is_vip));
        found = Some((service.spec.name.to_string(), description, own.is_none()));
    }
    Ok(found.map(|(service, description, is_balanced)| Route {
        store,
        description,
        node: task.node,
        port,
        is_forwarded: true,
        is_balanced,
        service,
        tasks,
    }))
}

/// Describes how the requests of `caller` are balanced, or returns an empty string unless `mesh.protocol` lists `port`.
fn balancing_note(store: &Store, caller: &Task, service: &Service, port: Port, is_vip: bool) -> String {
    let is_listed = !port.udp && service.spec.labels.parsed().protocols.contains_key(&port.number);
    let Some(node) = caller.node.and_then(|id| store.node(id)).filter(|_| is_listed) else {
        return String::new();
    };
    let name = &node.description.hostname;
    match node.description.engine.request_proxy {
        _ if !is_vip => "; a task's own address bypasses the request proxy".to_owned(),
        Some(true) => format!("; port {port} is balanced by request on {name}"),
        Some(false) => {
            format!("; port {port} is balanced by connection, because the request proxy on {name} has failed")
        }
        None => format!("; port {port} is balanced by request once {name} has started its request proxy"),
    }
}

/// Returns the ID of the endpoint that carries the egress traffic of `task`, or 0 if the task has no networks. Fails if
/// all of the task's networks are internal.
pub fn egress_endpoint(store: &Store, task: &Task) -> Result<u32, Obstacle> {
    let is_open = |network| store.network(network).is_some_and(|network| !network.spec.internal);
    match task.endpoints.iter().find(|endpoint| is_open(endpoint.network)) {
        Some(endpoint) => Ok(endpoint.id.0),
        None if task.visible_endpoints().next().is_none() => Ok(0),
        None => Err(Obstacle {
            check: "network",
            detail: format!("{} has only internal networks", task.name()),
            fix: format!("attach {} to a network that is not internal", task.service_name),
        }),
    }
}

/// Returns the first IPv4 address that the extra hosts in the spec of `task` assign to `host`.
pub fn extra_host(store: &Store, task: &Task, host: &str) -> Option<Ipv4Addr> {
    let status = &store.node(task.node?)?.status;
    let entries = task.spec.container.hosts.iter();
    let mut named = entries.filter(|entry| entry.names.iter().any(|name| name.eq_ignore_ascii_case(host)));
    named.find_map(|entry| match entry.address {
        HostAddress::V4(address) => Some(address),
        HostAddress::V6(_) => None,
        HostAddress::Gateway => ipv4(status.data_path_addr).or(ipv4(status.number())),
    })
}

/// Fails if the node of `task` has only IPv6, unless `address` is that node's number.
pub fn check_ipv4(store: &Store, task: &Task, address: Ipv4Addr) -> Result<(), Obstacle> {
    let Some(node) = task.node.and_then(|node| store.node(node)) else { return Ok(()) };
    let has_ipv4 = node.status.data_path_addr.is_ipv4()
        || node.description.addresses.iter().any(|own| !own.is_loopback());
    if has_ipv4 || node.status.number() == address {
        return Ok(());
    }
    Err(Obstacle {
        check: "network",
        detail: format!(
            "{} has no IPv4 address, so its tasks cannot reach {address}",
            node.description.hostname
        ),
        fix: format!(
            "connect to a service in a shared network, or run {} on a node with IPv4",
            task.service_name
        ),
    })
}

/// Returns the task that has `address` in an overlay network.
pub fn task_at(store: &Store, address: Ipv4Addr) -> Option<&Arc<Task>> {
    store.networks().find_map(|network| match store.address_owner(network.id, address.into())? {
        Key::Task(id) => store.task(id),
        _ => None,
    })
}

fn node_at(store: &Store, address: Ipv4Addr) -> Option<&Arc<Node>> {
    let has_address = |node: &&Arc<Node>| {
        [node.status.addr, node.status.data_path_addr, node.status.number()].contains(&address.into())
    };
    let reports_address = |node: &&Arc<Node>| node.description.addresses.contains(&address);
    let nodes = store.nodes().filter(has_address).chain(store.nodes().filter(reports_address));
    nodes.min_by_key(|node| node.status.state.is_down_or_left())
}

/// Returns the service that publishes `port` on `node`.
fn publisher<'a>(store: &'a Store, node: &Node, port: Port) -> Option<&'a Arc<Service>> {
    let (number, protocol) =
        (NonZeroU16::new(port.number)?, if port.udp { Protocol::Udp } else { Protocol::Tcp });
    let is_there =
        |task: &Task| task.node == Some(node.id) && task.should_run() && !task.status.state.is_final();
    let runs_there = |service: &&Arc<Service>| store.service_tasks(service.id).any(|task| is_there(task));
    store
        .ingress_port_owner(number, protocol)
        .or_else(|| store.host_port_owners(number, protocol).find(runs_there))
}

/// Returns the route from a client outside the cluster to the published port `port` of the service or node `host`.
pub fn of_client<'a>(
    store: &'a Store,
    client: Ipv4Addr,
    host: &str,
    port: Port,
) -> Result<Route<'a>, Obstacle> {
    let obstacle = |detail| Obstacle { check: "network", detail, fix: String::new() };
    if let Some(service) = store.service_by_name(host) {
        return published(store, service, None, port, client);
    }
    let node = host.parse().map_or_else(|_| store.find_node(host).ok(), |address| node_at(store, address));
    let node = node.ok_or_else(|| obstacle(format!("{host} is neither a service nor a node")))?;
    let service = publisher(store, node, port)
        .ok_or_else(|| obstacle(format!("no service publishes port {port} on {host}")))?;
    published(store, service, Some(node.id), port, client)
}

/// Returns the route from `task` to a published port, if `address` belongs to a node that publishes `port`. Also
/// returns the address that `mesh.clients` takes for the connection's source.
pub fn through_node<'a>(
    store: &'a Store,
    task: &Task,
    address: Ipv4Addr,
    port: Port,
) -> Result<Option<(Route<'a>, Ipv4Addr)>, Obstacle> {
    let Some((node, service)) =
        node_at(store, address).and_then(|node| Some((node, publisher(store, node, port)?)))
    else {
        return Ok(None);
    };
    let own = task.node.filter(|own| *own != node.id).and_then(|own| store.node(own));
    let source = own.and_then(|own| ipv4(own.status.data_path_addr)).unwrap_or(address);
    Ok(Some((published(store, service, Some(node.id), port, source)?, source)))
}

fn published<'a>(
    store: &'a Store,
    service: &Service,
    node: Option<NodeId>,
    port: Port,
    client: Ipv4Addr,
) -> Result<Route<'a>, Obstacle> {
    let (name, ports) = (&service.spec.name, &service.endpoint.ports);
    let obstacle = |detail, fix| Obstacle { check: "network", detail, fix };
    let Some(found) = ports.iter().find(|known| port.is(known.published, known.protocol)) else {
        let fix = match ports.iter().find(|known| port.is(known.target, known.protocol)) {
            Some(known) => format!("connect to the published port {}", known.published),
            None => format!("meshctl service update --publish-add {}:{port} {name}", port.number),
        };
        return Err(obstacle(format!("{name} does not publish port {port}"), fix));
    };
    let is_private =
        service.spec.labels.parsed().is_loopback_only(found.published.get(), found.protocol == Protocol::Udp);
    if is_private && !client.is_loopback() {
        let fix = format!(
            "connect to 127.0.0.1:{port} on a node, for example through SSH, or to {name}:{} from a service",
            Port { number: found.target.get(), ..port }
        );
        return Err(obstacle(format!("{name} publishes port {port} only on 127.0.0.1"), fix));
    }
    if service.spec.task.container.options.host_network {
        let fix = "check the node's firewall".to_owned();
        return Err(obstacle(format!("{name} uses the host network, which cannot be checked"), fix));
    }
    let is_forwarded = found.mode == PublishMode::Ingress;
    let is_reachable = |task: &&Task| is_forwarded || node.is_none() || task.node == node;
    let ingress = store.ingress_network().map(|network| network.id);
    let tasks =
        healthy(store, service).filter(is_reachable).filter_map(|task| Some((task, ingress?))).collect();
    let description = format!("{name} publishes its port {} as {port}", found.target);
    let port = Port { number: found.target.get(), ..port };
    Ok(Route {
        store,
        description,
        node,
        port,
        is_forwarded,
        is_balanced: true,
        service: name.to_string(),
        tasks,
    })
}

/// Returns the obstacle to report when the network policy `label` of the task's service denies a connection. `rule` is
/// the rule that would allow the connection, or empty if the caller is a standalone container.
pub fn denial(store: &Store, task: &Task, label: Label, rule: &str) -> Obstacle {
    let (service, key) = (&task.service_name, label.key());
    let has_label = store.service(task.service).is_some_and(|service| service.spec.labels.contains_key(key));
    let source =
        if has_label { format!("{key} of {service}") } else { format!("the default policy for {service}") };
    let flag = match label {
        Label::Allow if !rule.starts_with('/') => {
            let detail = format!(
                "{source} allows only services; it rejects standalone containers, and connections from tasks or \
                 other nodes to published ports"
            );
            let fix = format!(
                "connect from a service to the name {service}, or from a process on a node to that same node"
            );
            return Obstacle { check: "policy", detail, fix };
        }
        Label::Allow => "--allow-from-add",
        Label::Clients => "--allow-client-add",
        Label::Egress => "--allow-egress-add",
    };
    let fix = format!("meshctl service update {flag} {rule} {service}");
    Obstacle { check: "policy", detail: format!("{source} does not allow {rule}"), fix }
}

/// Fails unless one of the task's `listeners` accepts connections to `port` at the backend's address.
pub fn check_listener(
    backend: &Backend<'_>,
    port: Port,
    listeners: &[(IpAddr, u16)],
) -> Result<(), Obstacle> {
    let addresses: Vec<_> =
        listeners.iter().filter(|(_, number)| *number == port.number).map(|(at, _)| *at).collect();
    if addresses.iter().any(|at| at.is_unspecified() || at.to_canonical() == backend.address) {
        return Ok(());
    }
    let name = backend.task.name();
    let mut others: Vec<_> =
        listeners.iter().filter(|(at, _)| !at.is_loopback()).map(|(_, number)| number.to_string()).collect();
    others.dedup();
    let (detail, fix) = match addresses.first() {
        Some(at) => (
            format!("{name} listens on port {port} only at {at}"),
            "make the program listen on 0.0.0.0".to_owned(),
        ),
        None if others.is_empty() => (
            format!("{name} does not listen on port {port}"),
            format!("meshctl service logs {}", backend.task.service_name),
        ),
        None => (
            format!("{name} does not listen on port {port}"),
            format!("use one of its ports as the target port: {}", others.join(", ")),
        ),
    };
    Err(Obstacle { check: "listener", detail, fix })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mesh_core::spec::HostEntry;
    use mesh_core::testing::{VirtualCluster, service_spec};

    use super::*;

    #[test]
    fn host_gateway_resolves_to_node_of_task() {
        let (mut cluster, spec) = (VirtualCluster::new(1, 1), service_spec("web", 1));
        let entry = HostEntry { address: HostAddress::Gateway, names: vec!["hg".to_owned()] };
        let service = cluster.create_service(spec).unwrap();
        cluster.run_for(Duration::from_secs(5));
        let mut task = cluster.live(service).remove(0);
        Arc::make_mut(&mut task.spec).container.hosts = vec![entry];
        let own = cluster.node(task.node.unwrap()).status.data_path_addr;
        assert_eq!(extra_host(&cluster.store, &task, "HG").unwrap(), own);
        assert_eq!(extra_host(&cluster.store, &task, "db"), None);
    }
}
