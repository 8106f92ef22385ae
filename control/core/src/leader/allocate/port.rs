//! Allocation of published ports: checks explicit ports for conflicts and chooses dynamic ones.

use std::sync::Arc;

use mesh_model::id::ServiceId;
use mesh_model::object::{AllocatedPort, Node, Service};
use mesh_model::port::{DYNAMIC_PORTS, Port, Protocol, PublishMode, PublishedPort};
use mesh_model::spec::{Availability, Role};

use crate::command::refusal::{PortUsage, Refusal};
use crate::store::Store;

/// Allocates a service's published ports. `wanted` lists the ports in the service's spec. A port without an explicit
/// number is dynamic. A dynamic port keeps the number that it has in `current`, or gets a free number.
///
/// Fails if an explicit port is reserved or in use, or if no dynamic port is free.
pub(crate) fn published_ports(
    store: &Store,
    service: ServiceId,
    wanted: &[PublishedPort],
    current: &[AllocatedPort],
) -> Result<Vec<AllocatedPort>, Refusal> {
    let mut allocated: Vec<AllocatedPort> = Vec::with_capacity(wanted.len());
    for port in wanted.iter().copied() {
        let published = match port.published {
            // Skip the conflict check for a published port that the service already has. The service keeps the port
            // even if a process on some node now listens on it.
            Some(published) if is_already_allocated(current, port, published) => published,
            Some(published) => {
                check(store, service, published, port.protocol, port.mode)?;
                published
            }
            None => previous_dynamic_port(current, port, &allocated)
                .filter(|number| !is_requested(wanted, *number, port.protocol))
                .or_else(|| dynamic(store, service, wanted, port, &allocated))
                .ok_or(Refusal::PortsExhausted {
                    protocol: port.protocol,
                })?,
        };
        let (target, protocol, mode) = (port.target, port.protocol, port.mode);
        allocated.push(AllocatedPort {
            published,
            target,
            protocol,
            mode,
        });
    }
    Ok(allocated)
}

/// Returns whether `wanted` explicitly publishes the port `number`.
fn is_requested(wanted: &[PublishedPort], number: Port, protocol: Protocol) -> bool {
    wanted
        .iter()
        .any(|it| it.published == Some(number) && it.protocol == protocol)
}

fn is_already_allocated(current: &[AllocatedPort], port: PublishedPort, published: Port) -> bool {
    let wanted = (published, port.protocol, port.mode);
    current
        .iter()
        .any(|old| (old.published, old.protocol, old.mode) == wanted)
}

/// Returns the dynamic port number that was previously assigned to `port`, if any. `current` lists the service's
/// existing ports.
fn previous_dynamic_port(
    current: &[AllocatedPort],
    port: PublishedPort,
    allocated: &[AllocatedPort],
) -> Option<Port> {
    let same = |old: &&AllocatedPort| {
        (old.target, old.protocol, old.mode) == (port.target, port.protocol, port.mode)
            && DYNAMIC_PORTS.contains(&old.published.get())
            && !allocated.contains(old)
    };
    current.iter().find(same).map(|old| old.published)
}

fn dynamic(
    store: &Store,
    service: ServiceId,
    wanted: &[PublishedPort],
    port: PublishedPort,
    allocated: &[AllocatedPort],
) -> Option<Port> {
    let protocol = port.protocol;
    let is_allocated = |number| {
        allocated
            .iter()
            .any(|it| it.published == number && it.protocol == protocol)
    };
    let free = |number: &Port| {
        !is_requested(wanted, *number, protocol)
            && !is_allocated(*number)
            && check_services(store, service, *number, protocol, port.mode).is_ok()
    };
    let mut numbers = DYNAMIC_PORTS.filter_map(Port::new).filter(free);
    let unused_on_nodes = numbers
        .clone()
        .find(|number| check_nodes(store, *number, protocol, port.mode).is_ok());
    // Prefer a port that is not in use by a process on any node. If no such port exists, take any unpublished port.
    // Otherwise a single node could block port allocation for the whole cluster by listening on every port.
    unused_on_nodes.or_else(|| numbers.next())
}

/// Checks that `service` may publish `port`. Fails if the port is reserved, or if another service publishes it in
/// ingress mode.
///
/// If `mode` is ingress, the check also fails in two more cases: another service publishes the port in host mode, or a
/// process on a node is listening on the port. Processes on drained workers and on nodes that are down or have left are
/// ignored.
fn check(
    store: &Store,
    service: ServiceId,
    port: Port,
    protocol: Protocol,
    mode: PublishMode,
) -> Result<(), Refusal> {
    check_services(store, service, port, protocol, mode)?;
    check_nodes(store, port, protocol, mode)
}

fn check_services(
    store: &Store,
    service: ServiceId,
    port: Port,
    protocol: Protocol,
    mode: PublishMode,
) -> Result<(), Refusal> {
    if let Some(purpose) = reserved(store, port, protocol) {
        return Err(Refusal::PortReserved {
            port,
            protocol,
            purpose,
        });
    }
    let taken = |owner: &Service, usage| {
        Err(Refusal::PortTaken {
            port,
            name: owner.spec.name.to_string(),
            service: owner.id,
            usage,
        })
    };
    if let Some(owner) = store
        .ingress_port_owner(port, protocol)
        .filter(|owner| owner.id != service)
    {
        return taken(owner, PortUsage::Ingress);
    }
    // Skip the remaining conflict checks for a host-mode port. Several services may publish such a port, because the
    // scheduler places their tasks on different nodes.
    if mode == PublishMode::Host {
        return Ok(());
    }
    if let Some(owner) = store
        .host_port_owners(port, protocol)
        .find(|owner| owner.id != service)
    {
        return taken(owner, PortUsage::Host);
    }
    Ok(())
}

/// Fails if `mode` is ingress and a process on any node listens on `port`, because publishing the port would divert
/// that process's traffic.
///
/// Nodes that are down or have left are ignored. Drained workers are ignored too, so an operator can drain a worker
/// that blocks a port.
fn check_nodes(store: &Store, port: Port, protocol: Protocol, mode: PublishMode) -> Result<(), Refusal> {
    // `routes::check` allows the gateway's own ports only in the update that removes the last route.
    let is_gateway =
        protocol == Protocol::Tcp && store.has_gateway() && store.gateway_ports().contains(&port.get());
    if mode == PublishMode::Host || is_gateway {
        return Ok(());
    }
    let listens = |node: &&Arc<Node>| {
        let counts = node.spec.role == Role::Manager || node.spec.availability != Availability::Drain;
        counts
            && !node.status.state.is_down_or_left()
            && node.description.listening.contains(&(port, protocol))
    };
    match store.nodes().find(listens) {
        Some(node) => {
            let hostname = node.description.hostname.clone();
            Err(Refusal::PortListening {
                port,
                protocol,
                hostname,
                node: node.id,
            })
        }
        None => Ok(()),
    }
}

/// Returns what the cluster itself uses `port` for, such as "cluster management". Returns `None` if the port is not
/// reserved.
fn reserved(store: &Store, port: Port, protocol: Protocol) -> Option<&'static str> {
    match (port.get(), protocol) {
        (2377, Protocol::Tcp) => Some("cluster management"),
        (7946, Protocol::Udp) => Some("node liveness probes"),
        (number, Protocol::Udp) => {
            let overlay = store
                .cluster()
                .is_some_and(|cluster| cluster.spec.data_path_port == number);
            overlay.then_some("overlay network traffic")
        }
        (number, Protocol::Tcp) if store.readiness_port() == Some(number) => Some("the readiness URL"),
        _ => None,
    }
}
