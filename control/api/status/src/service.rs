//! Counts a service's tasks, and lists the addresses at which clients reach the service.

use mesh_api::engine::service::ServiceStatus;
use mesh_core::features::database_ports;
use mesh_core::status::{Counts, Replica};
use mesh_core::store::Store;
use mesh_model::object::Service;
use mesh_model::port::{Protocol, PublishMode};
use mesh_model::route::Scheme;

/// Maximum number of published ports of one service that a stack's status lists.
const PORTS_MAX: usize = 8;

/// Returns the URLs and published ports of `service`, each after the service's name.
pub fn addresses(service: &Service, store: &Store) -> Vec<String> {
    let [http, https] = store.gateway_ports();
    let suffix = |port, default| {
        if port == default {
            String::new()
        } else {
            format!(":{port}")
        }
    };
    let routes = service.spec.routing().routes.iter().map(|it| match it.scheme {
        Scheme::Http => format!("http://{}{}{}", it.host, suffix(http, 80), it.path.as_str()),
        Scheme::Https | Scheme::Both => {
            format!("https://{}{}{}", it.host, suffix(https, 443), it.path.as_str())
        }
    });
    let ports = service.endpoint.ports.iter().take(PORTS_MAX).map(|it| {
        let is_private = service
            .spec
            .labels
            .parsed()
            .is_loopback_only(it.published.get(), it.protocol == Protocol::Udp);
        let clients = if database_ports::is_closed_database(store, service, it) {
            ", for private clients"
        } else {
            ""
        };
        let nodes = if it.mode == PublishMode::Host {
            "the nodes of its tasks"
        } else {
            "every node"
        };
        format!(
            "{}{}/{} on {nodes}{clients}",
            if is_private { "127.0.0.1:" } else { "port " },
            it.published,
            it.protocol
        )
    });
    routes
        .chain(ports)
        .map(|address| format!("{}: {address}", service.spec.name))
        .collect()
}

/// Returns the [`Counts`] of `service` under Docker's names, as `service ls` and the dashboard show them.
pub fn counts(service: &Service, store: &Store) -> ServiceStatus {
    let counts = Counts::of(store, service, &Replica::all(store, service));
    ServiceStatus {
        running_tasks: counts.serving,
        desired_tasks: counts.desired,
        completed_tasks: counts.completed,
    }
}

/// Returns the number of desired replicas of `service` that neither serve nor have finished, as the metrics show it.
/// Returns 0 for a job, whose tasks are meant to exit.
pub fn missing_tasks(service: &Service, store: &Store) -> u64 {
    if service.spec.mode.is_job() {
        return 0;
    }
    let counts = counts(service, store);
    counts
        .desired_tasks
        .saturating_sub(counts.running_tasks + counts.completed_tasks)
}
