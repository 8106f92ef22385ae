//! Finds in the store which node receives a connection, and at which of its frontends.

use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

use mesh_api::mesh::DnsLookup;
use mesh_api::policy::ConnectionCheck;
use mesh_core::features::gateway;
use mesh_core::store::{Key, Store};
use mesh_dataplane::desired::{self, EndpointId};
use mesh_model::id::{NetworkId, NodeId, ServiceId};
use mesh_model::object::{GATEWAY_NETWORK, Node, Service, Task};
use mesh_model::port::{Protocol, PublishMode};
use mesh_node_service::network::backends::Frontend;
use mesh_policy::Label;

use super::source::{Source, address_like, check_ipv6_is_on, is_started};
use super::{obstacle, overlap, unchecked};
use crate::error::ApiError;

/// The source of a [`Caller::Client`] that is a task, in either IP version.
pub const TASK_CLIENT: IpAddr = IpAddr::V4(desired::TASK_CLIENT);

/// A TCP or UDP port. It is displayed as in a network policy rule: `80` or `53/udp`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Port {
    pub number: u16,
    pub udp: bool,
}

impl Port {
    pub(super) fn is(self, number: NonZeroU16, protocol: Protocol) -> bool {
        self == Self {
            number: number.get(),
            udp: protocol == Protocol::Udp,
        }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.number, if self.udp { "/udp" } else { "" })
    }
}

/// Parses `HOST:PORT` or `[IPV6]:PORT`, with an optional `/tcp` or `/udp`.
pub fn parse(text: &str) -> Result<(&str, Port), ApiError> {
    let parsed = || {
        let (host, port) = text
            .strip_prefix('[')
            .map_or_else(|| text.split_once(':'), |rest| rest.split_once("]:"))
            .filter(|(host, _)| !host.is_empty())?;
        let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
        let number = number
            .parse::<NonZeroU16>()
            .ok()
            .filter(|_| matches!(protocol, "tcp" | "udp"))?;
        Some((
            host,
            Port {
                number: number.get(),
                udp: protocol == "udp",
            },
        ))
    };
    parsed().ok_or_else(|| {
        ApiError::field(
            "target",
            format!("expected HOST:PORT, HOST:PORT/udp or [IPV6]:PORT, got {text:?}"),
        )
    })
}

/// The identity under which the backends see a connection.
#[derive(Clone, Copy)]
pub enum Caller<'a> {
    /// A task or a service in the backends' network.
    Task(&'a Source<'a>),
    /// The client of a published port. The fields are those of the dataplane's `Counterpart::Client`.
    Client {
        source: IpAddr,
        requested: IpAddr,
    },
    Gateway(EndpointId),
}

/// The way from a connection's source to the load balancer that chooses its backend.
pub struct Route<'a> {
    /// How the source reaches the target, as human-readable text.
    pub description: String,
    pub caller: Caller<'a>,
    /// The node whose backends are checked.
    pub node: NodeId,
    /// The reason why `node` is only one of the nodes that can receive the connection.
    pub other_nodes: Option<String>,
    /// The frontends on `node`, each with the network of its backends.
    pub frontends: Vec<(Frontend, NetworkId)>,
    pub service: &'a Service,
    /// The port on which the tasks of the service's current version receive the connection.
    pub port: Port,
}

pub fn no_backends(service: &str) -> ConnectionCheck {
    let detail = format!("{service} has no running, healthy task that accepts the connection");
    obstacle("backends", detail, format!("meshctl service ps {service}"))
}

/// Returns the node of one of the started `tasks`, preferably a node that is up.
fn node_of<'a>(store: &Store, tasks: impl Iterator<Item = &'a Arc<Task>>) -> Option<NodeId> {
    let started = tasks.filter(|task| is_started(task));
    started
        .min_by_key(|task| (store.down_node(task).is_some(), task.desired_state))?
        .node
}

/// Returns the node and the name with which to look up `host` for a `source` that has no task. Only the nodes with a
/// task in a network know its names. Any node can look up an external name. Fails if no task could get an answer.
pub fn lookup_without_task(
    store: &Store,
    source: &Source<'_>,
    host: &str,
) -> Result<(Option<NodeId>, String), ConnectionCheck> {
    for network in &source.networks {
        let suffix = format!(".{}", network_name(store, *network));
        let local = host.strip_suffix(&suffix).unwrap_or(host);
        let is_name = |name: &str| name.eq_ignore_ascii_case(local.strip_prefix("tasks.").unwrap_or(local));
        let has_name = |service: &&Arc<Service>| {
            let mut joined = service
                .spec
                .task
                .networks
                .iter()
                .filter(|it| it.network == *network);
            is_name(service.spec.name.as_str()) || joined.any(|it| it.aliases.iter().any(|it| is_name(it)))
        };
        if let Some(service) = store.network_services(*network).find(has_name) {
            let node = node_of(store, store.network_tasks(*network));
            let node = node.ok_or_else(|| no_backends(service.spec.name.as_str()))?;
            return Ok((Some(node), format!("{local}{suffix}")));
        }
    }
    match store.service_by_name(host.strip_prefix("tasks.").unwrap_or(host)) {
        Some(service) => Err(no_shared_network(store, "dns", source, service)),
        None if host.contains('.') => Ok((None, host.to_owned())),
        None => Err(unknown_service(source, host)),
    }
}

fn network_name(store: &Store, network: NetworkId) -> String {
    store
        .network(network)
        .map_or_default(|network| network.spec.name.to_string())
}

/// Returns the obstacle to report when `source` shares no network with `service`.
fn no_shared_network(store: &Store, check: &str, source: &Source<'_>, service: &Service) -> ConnectionCheck {
    let (source, target) = (&source.service_name, &service.spec.name);
    let fix = match service.spec.task.networks.first() {
        Some(joined) => {
            format!(
                "meshctl service update --network-add {} {source}",
                network_name(store, joined.network)
            )
        }
        None => format!(
            "attach {source} and {target} to one overlay network with `meshctl service update --network-add`"
        ),
    };
    obstacle(check, format!("{source} shares no network with {target}"), fix)
}

fn unknown_service(source: &Source<'_>, host: &str) -> ConnectionCheck {
    let detail = format!(
        "no service in the networks of {} has the name {host}",
        source.service_name
    );
    obstacle("dns", detail, "meshctl service ls")
}

/// Returns the obstacle to report when `source` cannot resolve `host` to an address.
pub fn unresolved(
    store: &Store,
    source: &Source<'_>,
    host: &str,
    port: Port,
    found: &DnsLookup,
) -> ConnectionCheck {
    let service = store.service_by_name(host.strip_prefix("tasks.").unwrap_or(host));
    let shares_network = |service: &Service| {
        service
            .spec
            .task
            .networks
            .iter()
            .any(|it| source.networks.contains(&it.network))
    };
    match service {
        Some(service) if !shares_network(service) => no_shared_network(store, "dns", source, service),
        None if found.source == "policy" && !host.contains('.') => unknown_service(source, host),
        _ if found.source == "policy" => {
            let rule = format!("{host}:{port}");
            let denial = denial(store, source.service, &source.service_name, Label::Egress, &rule);
            ConnectionCheck {
                check: "dns".to_owned(),
                ..denial
            }
        }
        _ if found.source == "table" && found.code == "NOERROR" => no_backends(host),
        _ => obstacle(
            "dns",
            format!(
                "{} cannot resolve {host}: {} ({})",
                source.name, found.code, found.reason
            ),
            "",
        ),
    }
}

/// Returns the route from `source` to `addresses`, or `None` if none of the addresses belongs to a cluster network.
pub fn in_networks<'a>(
    store: &'a Store,
    source: &'a Source<'a>,
    host: &str,
    addresses: &[IpAddr],
    port: Port,
) -> Result<Option<Route<'a>>, ConnectionCheck> {
    let (mut frontends, mut found) = (Vec::new(), None);
    for &ip in addresses {
        let IpAddr::V4(address) = ip else { continue };
        let attached = overlap::containing(store, source.networks.iter().copied(), ip);
        let other = || overlap::containing(store, store.networks().map(|network| network.id), ip);
        let Some(network) = attached.or_else(other) else {
            continue;
        };
        let is_attached = attached.is_some();
        let connects_tasks = !network.spec.ingress && network.id != GATEWAY_NETWORK;
        let service = match store.address_owner(network.id, ip) {
            Some(Key::Service(id)) => Some(id),
            Some(Key::Task(id)) => store.task(id).map(|task| task.service),
            _ => store
                .address_keeper(network.id, ip)
                .filter(|keeper| *keeper != source.service && !port.udp),
        };
        let service = match service.and_then(|id| store.service(id)) {
            Some(service) if is_attached && connects_tasks => service,
            Some(service) if connects_tasks => {
                return Err(no_shared_network(store, "network", source, service));
            }
            // The task is not attached to this network and no service uses the address, so treat the address as
            // external.
            None if !is_attached => continue,
            _ => {
                let effect = format!("where no task that {} can reach has the address", source.name);
                return Err(overlap::obstacle(network, ip, &effect));
            }
        };
        let caller = source.endpoint(network.id).map(|endpoint| endpoint.address);
        let frontend = Frontend::Address {
            vni: network.vni.0,
            address,
            port: port.number,
            udp: port.udp,
            caller,
        };
        frontends.push((frontend, network.id));
        let is_vip = service.endpoint.vips.get(&network.id) == Some(&ip);
        let note = balancing_note(store, source, service, port, is_vip);
        found = Some((
            service,
            format!("{host} is in network {}{note}", network.spec.name),
        ));
    }
    let Some((service, description)) = found else {
        return Ok(None);
    };
    let node = source
        .node()
        .or_else(|| node_of(store, store.service_tasks(service.id)));
    let node = node.ok_or_else(|| no_backends(service.spec.name.as_str()))?;
    let other_nodes = source
        .task
        .is_none()
        .then(|| format!("{} has no running task, so its node is not known", source.name));
    Ok(Some(Route {
        description,
        caller: Caller::Task(source),
        node,
        other_nodes,
        frontends,
        service,
        port,
    }))
}

/// Describes how the requests of `caller` are balanced, or returns an empty string unless `mesh.protocol` lists `port`.
fn balancing_note(store: &Store, caller: &Source<'_>, service: &Service, port: Port, is_vip: bool) -> String {
    let is_listed = !port.udp && service.spec.labels.parsed().protocols.contains_key(&port.number);
    let Some(node) = caller.node().and_then(|id| store.node(id)).filter(|_| is_listed) else {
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

fn node_at(store: &Store, address: IpAddr) -> Option<&Arc<Node>> {
    let has_address = |node: &&Arc<Node>| {
        [node.status.addr, node.status.data_path_addr, node.status.number()].contains(&address)
    };
    let reports_address = |node: &&Arc<Node>| node.description.addresses.contains(&address);
    let nodes = store
        .nodes()
        .filter(has_address)
        .chain(store.nodes().filter(reports_address));
    nodes.min_by_key(|node| node.status.state.is_down_or_left())
}

/// Returns the service that publishes `port` on `node`.
fn publisher<'a>(store: &'a Store, node: &Node, port: Port) -> Option<&'a Arc<Service>> {
    let (number, protocol) = (
        NonZeroU16::new(port.number)?,
        if port.udp { Protocol::Udp } else { Protocol::Tcp },
    );
    let is_there =
        |task: &Task| task.node == Some(node.id) && task.should_run() && !task.status.state.is_final();
    let runs_there = |service: &&Arc<Service>| store.service_tasks(service.id).any(|task| is_there(task));
    store
        .ingress_port_owner(number, protocol)
        .or_else(|| store.host_port_owners(number, protocol).find(runs_there))
}

/// Returns the route from a client outside the cluster to the published port `port` of the service or node `host`. For
/// a service, the route leads to the `leader` if every node has the port and the leader has the client's IP version.
pub fn of_client<'a>(
    store: &'a Store,
    leader: NodeId,
    client: IpAddr,
    host: &str,
    port: Port,
) -> Result<Route<'a>, ConnectionCheck> {
    check_ipv6_is_on(store, client)?;
    if host
        .parse()
        .is_ok_and(|address: IpAddr| address.is_ipv4() != client.is_ipv4())
    {
        return Err(obstacle(
            "network",
            format!("{client} and {host} have different IP versions"),
            "",
        ));
    }
    if let Some(service) = store.service_by_name(host) {
        let mut ports = service.endpoint.ports.iter();
        let is_host_mode = ports.any(|it| port.is(it.published, it.protocol) && it.mode == PublishMode::Host);
        let node = node_of(store, store.service_tasks(service.id)).filter(|_| is_host_mode);
        let is_usable =
            |node: &&Arc<Node>| !node.status.state.is_down_or_left() && address_like(node, client).is_some();
        let entry = || {
            store
                .node(leader)
                .into_iter()
                .chain(store.nodes())
                .find(is_usable)
                .map(|node| node.id)
        };
        let node = node.or_else(entry).unwrap_or(leader);
        let other_nodes = (store.nodes().count() > 1).then(|| {
            format!(
                "other nodes than {} can choose other backends; specify NODE:PORT",
                store.hostname(node)
            )
        });
        return Ok(Route {
            other_nodes,
            ..published(store, service, node, port, client)?
        });
    }
    let node = host
        .parse()
        .map_or_else(|_| store.find_node(host).ok(), |address| node_at(store, address));
    let node =
        node.ok_or_else(|| obstacle("network", format!("{host} is neither a service nor a node"), ""))?;
    if !port.udp && gateway::is_gateway_node(store, node.id) && store.gateway_ports().contains(&port.number) {
        let reason = format!("port {port} of {host} belongs to the gateway; specify a URL");
        return Err(unchecked("network", reason));
    }
    let service = publisher(store, node, port).ok_or_else(|| {
        obstacle(
            "network",
            format!("no service publishes port {port} on {host}"),
            "",
        )
    })?;
    published(store, service, node.id, port, client)
}

/// Returns the route from `source` to a published port, if `address` belongs to a node that publishes `port`. Also
/// returns the address that `mesh.clients` takes for the connection's source.
pub fn through_node<'a>(
    store: &'a Store,
    source: &Source<'_>,
    address: IpAddr,
    port: Port,
) -> Result<Option<(Route<'a>, IpAddr)>, ConnectionCheck> {
    let Some((node, service)) =
        node_at(store, address).and_then(|node| Some((node, publisher(store, node, port)?)))
    else {
        return Ok(None);
    };
    let own = source
        .node()
        .filter(|own| *own != node.id)
        .and_then(|own| store.node(own));
    let requested = own.and_then(|own| address_like(own, address)).unwrap_or(address);
    let caller = Caller::Client {
        source: TASK_CLIENT,
        requested,
    };
    Ok(Some((
        Route {
            caller,
            ..published(store, service, node.id, port, requested)?
        },
        requested,
    )))
}

fn published<'a>(
    store: &'a Store,
    service: &'a Service,
    node: NodeId,
    port: Port,
    client: IpAddr,
) -> Result<Route<'a>, ConnectionCheck> {
    let (name, ports) = (&service.spec.name, &service.endpoint.ports);
    let Some(found) = ports
        .iter()
        .find(|known| port.is(known.published, known.protocol))
    else {
        let fix = match ports.iter().find(|known| port.is(known.target, known.protocol)) {
            Some(known) => format!("connect to the published port {}", known.published),
            None => format!(
                "meshctl service update --publish-add {}:{port} {name}",
                port.number
            ),
        };
        return Err(obstacle(
            "network",
            format!("{name} does not publish port {port}"),
            fix,
        ));
    };
    let target = Port {
        number: found.target.get(),
        ..port
    };
    if service
        .spec
        .labels
        .parsed()
        .is_loopback_only(port.number, port.udp)
        && !client.is_loopback()
    {
        let fix = format!(
            "connect to 127.0.0.1:{port} on a node, for example through SSH, or to {name}:{target} from a service"
        );
        return Err(obstacle(
            "network",
            format!("{name} publishes port {port} only on 127.0.0.1"),
            fix,
        ));
    }
    if service.spec.task.container.options.host_network {
        return Err(unchecked(
            "network",
            format!("{name} uses the host network, so the node's firewall applies"),
        ));
    }
    let own = store
        .node(node)
        .and_then(|it| address_like(it, client).or(client.is_ipv4().then(|| it.status.number())));
    let requested = own.ok_or_else(|| {
        obstacle(
            "network",
            format!("{} has no IPv6 address", store.hostname(node)),
            "connect to a node that has one",
        )
    })?;
    let frontend = Frontend::Published {
        port: port.number,
        udp: port.udp,
    };
    Ok(Route {
        description: format!("{name} publishes its port {} as {port}", found.target),
        caller: Caller::Client {
            source: client,
            requested,
        },
        node,
        other_nodes: None,
        frontends: Vec::from_iter(store.ingress_network().map(|network| (frontend, network.id))),
        service,
        port: target,
    })
}

/// Returns the obstacle to report when the network policy `label` of a service denies a connection. `rule` is
/// the rule that would allow the connection, or empty if the caller is a standalone container.
pub fn denial(store: &Store, id: ServiceId, service: &str, label: Label, rule: &str) -> ConnectionCheck {
    let key = label.key();
    let has_label = store
        .service(id)
        .is_some_and(|service| service.spec.labels.contains_key(key));
    let source = if has_label {
        format!("{key} of {service}")
    } else {
        format!("the default policy for {service}")
    };
    let flag = match label {
        Label::Egress if store.is_rehearsal() => {
            let detail = format!(
                "during the rehearsal of a restore, both the cluster and {service} must allow {rule}"
            );
            let allowed = mesh_core::features::rehearsal::destinations(store).unwrap_or_default();
            let rules: Vec<_> = allowed
                .iter()
                .map(ToString::to_string)
                .chain([rule.to_owned()])
                .collect();
            let fix = format!("meshctl swarm update --rehearsal-egress '{}'", rules.join(","));
            return obstacle("policy", detail, fix);
        }
        Label::Allow if !rule.starts_with('/') => {
            let detail = format!(
                "{source} allows only services; it rejects standalone containers, and connections from tasks or \
                 other nodes to published ports"
            );
            let fix = format!(
                "connect from a service to the name {service}, or from a process on a node to that same node"
            );
            return obstacle("policy", detail, fix);
        }
        Label::Allow => "--allow-from-add",
        Label::Clients => "--allow-client-add",
        Label::Egress => "--allow-egress-add",
    };
    let fix = format!("meshctl service update {flag} {rule} {service}");
    obstacle("policy", format!("{source} does not allow {rule}"), fix)
}
