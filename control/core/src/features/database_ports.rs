//! Closes the published ports of databases to the internet, unless the label `mesh.clients` lists their clients.
//!
//! The rule belongs to the port, and not to the service. The service's other ports and its routes stay open.

use std::net::IpAddr;

use mesh_model::label::CLIENTS;
use mesh_model::object::{AllocatedPort, Service};
use mesh_model::port::Protocol;
use mesh_model::version::ClusterVersion;

use crate::store::Store;

/// The cluster version from which the ports are closed.
pub const CLOSED_SINCE: ClusterVersion = 5;

/// The default ports of SQL Server, `MySQL`, PostgreSQL, Redis, Elasticsearch, Memcached and `MongoDB`.
const NUMBERS: [u16; 7] = [1433, 3306, 5432, 6379, 9200, 11211, 27017];

/// Returns whether `port` is the default port of a database.
pub fn is_database_number(port: u16) -> bool {
    NUMBERS.contains(&port)
}

/// Returns the label that opens all ports of a service to everyone.
pub fn opening_label() -> String {
    format!("{CLIENTS}=0.0.0.0/0,::/0")
}

/// Returns the published ports to which the rule applies.
pub fn of_service(service: &Service) -> impl Iterator<Item = &AllocatedPort> {
    service
        .endpoint
        .ports
        .iter()
        .filter(|port| is_database_port(service, **port))
}

fn is_database_port(service: &Service, port: AllocatedPort) -> bool {
    let labels = service.spec.labels.parsed();
    [port.published, port.target]
        .iter()
        .any(|number| is_database_number(number.get()))
        && labels.clients.is_none()
        && !labels.is_loopback_only(port.published.get(), port.protocol == Protocol::Udp)
}

/// Returns whether `port` of `service` accepts only the clients of [`admits_to_databases`].
pub fn is_closed_database(store: &Store, service: &Service, port: &AllocatedPort) -> bool {
    is_database_port(service, *port) && store.cluster_version() >= CLOSED_SINCE
}

/// Returns whether `client` is a private or loopback address, or that of a node.
pub fn admits_to_databases(store: &Store, client: IpAddr) -> bool {
    let client = client.to_canonical();
    mesh_policy::private_subnets().any(|subnet| subnet.contains(&client))
        || store.nodes().any(|node| {
            let status = &node.status;
            node.description.addresses.contains(&client)
                || [Some(status.addr), Some(status.data_path_addr), status.nat_addr].contains(&Some(client))
        })
}

/// Returns a notice if the change from `old` to `new` adds a closed port.
pub fn database_notice(store: &Store, old: Option<&Service>, new: &Service) -> Option<String> {
    let is_new = |port: &&AllocatedPort| old.is_none_or(|old| of_service(old).all(|it| it != *port));
    let closed = new
        .endpoint
        .ports
        .iter()
        .filter(|port| is_closed_database(store, new, port))
        .filter(is_new);
    let ports: Vec<_> = closed
        .map(|port| format!("{}/{}", port.published, port.protocol))
        .collect();
    (!ports.is_empty()).then(|| {
        format!(
            "only private addresses and the cluster's nodes can reach the database at {} of {}; to admit others, \
             list all clients in the label {CLIENTS}",
            ports.join(", "),
            new.spec.name
        )
    })
}
