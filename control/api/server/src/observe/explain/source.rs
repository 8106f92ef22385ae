//! The task or service from which a connection starts.

use std::net::IpAddr;
use std::sync::Arc;

use mesh_api::policy::ConnectionCheck;
use mesh_core::store::{Key, Store};
use mesh_model::id::{NetworkId, NodeId, ServiceId};
use mesh_model::object::{Node, Service, Task, TaskEndpoint, TaskState};
use mesh_model::spec::{HostAddress, TaskSpec};

use super::obstacle;
use crate::error::ApiError;

/// A task, or a service that has no task, such as a job between its runs.
pub struct Source<'a> {
    /// Name of the task, or else of the service.
    pub name: String,
    pub service: ServiceId,
    pub service_name: String,
    pub task: Option<&'a Task>,
    pub spec: &'a TaskSpec,
    /// The networks into which the source routes addresses. A task's include the ingress and the gateway's network.
    pub networks: Vec<NetworkId>,
}

/// Returns the node's main address in the IP version of `other`, if it has one.
pub fn address_like(node: &Node, other: IpAddr) -> Option<IpAddr> {
    let mut all = [node.status.data_path_addr]
        .into_iter()
        .chain(node.description.addresses.iter().copied());
    all.find(|own| own.is_ipv4() == other.is_ipv4())
}

/// Fails if `address` is an IPv6 address and the cluster has IPv6 turned off.
pub fn check_ipv6_is_on(store: &Store, address: IpAddr) -> Result<(), ConnectionCheck> {
    if address.is_ipv4() || store.cluster().is_some_and(|it| it.spec.labels.parsed().ipv6) {
        return Ok(());
    }
    Err(obstacle(
        "network",
        format!("{address} is an IPv6 address, but IPv6 is off in this cluster"),
        "meshctl swarm update --ipv6 on",
    ))
}

/// Returns whether the task's container is starting or running.
pub fn is_started(task: &Task) -> bool {
    (TaskState::Starting..=TaskState::Running).contains(&task.status.state)
}

impl<'a> Source<'a> {
    /// Finds the service or the started task `text`. Fails if there is none, or if it uses the host network.
    pub fn find(store: &'a Store, text: &str) -> Result<Self, ApiError> {
        let invalid = |reason| Err(ApiError::field("source", reason));
        let source = match (store.find_service(text), store.find_container(text)) {
            (Ok(service), _) => {
                let started = store
                    .service_tasks(service.id)
                    .map(Arc::as_ref)
                    .filter(|task| is_started(task));
                let task = started.min_by_key(|task| (store.down_node(task).is_some(), task.desired_state));
                task.map_or_else(|| Self::of_service(service), Self::of_task)
            }
            (_, Ok(task)) if is_started(task) => Self::of_task(task),
            (_, Ok(task)) => return invalid(format!("{text} is not running; specify {}", task.service_name)),
            _ => return invalid(format!("{text:?} is not a service, a task or an IP address")),
        };
        if source.spec.container.options.host_network {
            return invalid(format!(
                "{text} uses the host network; specify its node's address"
            ));
        }
        Ok(source)
    }

    /// Returns the task that has `address` in an overlay network.
    pub fn at(store: &'a Store, address: IpAddr) -> Option<Self> {
        store
            .networks()
            .find_map(|network| match store.address_owner(network.id, address)? {
                Key::Task(id) => Some(Self::of_task(store.task(id)?)),
                _ => None,
            })
    }

    fn of_task(task: &'a Task) -> Self {
        Self {
            name: task.name(),
            service: task.service,
            service_name: task.service_name.to_string(),
            task: Some(task),
            spec: &task.spec,
            networks: task.endpoints.iter().map(|endpoint| endpoint.network).collect(),
        }
    }

    fn of_service(service: &'a Service) -> Self {
        Self {
            name: service.spec.name.to_string(),
            service: service.id,
            service_name: service.spec.name.to_string(),
            task: None,
            spec: &service.spec.task,
            networks: service
                .spec
                .task
                .networks
                .iter()
                .map(|joined| joined.network)
                .collect(),
        }
    }

    pub fn node(&self) -> Option<NodeId> {
        self.task?.node
    }

    pub fn endpoint(&self, network: NetworkId) -> Option<&'a TaskEndpoint> {
        self.task?
            .endpoints
            .iter()
            .find(|endpoint| endpoint.network == network)
    }

    /// Returns the ID of the endpoint that carries the egress traffic, or 0 if the source has no endpoint. Fails if all
    /// of its networks are internal.
    pub fn egress_endpoint(&self, store: &Store) -> Result<u32, ConnectionCheck> {
        let is_open = |id: &&NetworkId| store.network(**id).is_some_and(|network| !network.spec.internal);
        let primary = self
            .task
            .into_iter()
            .flat_map(|task| &task.endpoints)
            .filter(|it| it.is_primary);
        match primary.map(|it| &it.network).chain(&self.networks).find(is_open) {
            Some(network) => Ok(self.endpoint(*network).map_or(0, |endpoint| endpoint.id.0)),
            None if self.spec.networks.is_empty() => Ok(0),
            None => Err(obstacle(
                "network",
                format!("{} has only internal networks", self.name),
                format!("attach {} to a network that is not internal", self.service_name),
            )),
        }
    }

    /// Returns the first address that the extra hosts in the spec assign to `host`, preferably an IPv4 address.
    pub fn extra_host(&self, store: &Store, host: &str) -> Option<IpAddr> {
        // The next task of a service can run on any node.
        let node = self
            .node()
            .map_or_else(|| store.nodes().next(), |node| store.node(node));
        let (status, entries) = (&node?.status, self.spec.container.hosts.iter());
        let named = entries.filter(|entry| entry.names.iter().any(|name| name.eq_ignore_ascii_case(host)));
        let addresses = named.map(|entry| match entry.address {
            HostAddress::V4(address) => address.into(),
            HostAddress::V6(address) => address.into(),
            HostAddress::Gateway if status.data_path_addr.is_ipv4() => status.data_path_addr,
            HostAddress::Gateway => status.number(),
        });
        addresses.min_by_key(IpAddr::is_ipv6)
    }

    /// Fails if the source cannot use the IP version of `address`, unless `address` is the number of its node.
    pub fn check_ip_version(&self, store: &Store, address: IpAddr) -> Result<(), ConnectionCheck> {
        check_ipv6_is_on(store, address)?;
        let Some(node) = self.node().and_then(|node| store.node(node)) else {
            return Ok(());
        };
        if address_like(node, address).is_some() || node.status.number() == address {
            return Ok(());
        }
        let (name, version) = (
            &node.description.hostname,
            if address.is_ipv4() { "IPv4" } else { "IPv6" },
        );
        Err(obstacle(
            "network",
            format!("{name} has no {version} address, so its tasks cannot reach {address}"),
            format!(
                "connect to a service in a shared network, or run {} on a node with {version}",
                self.service_name
            ),
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mesh_core::testing::{VirtualCluster, service_spec};
    use mesh_model::spec::HostEntry;

    use super::*;

    #[test]
    fn host_gateway_resolves_to_node_of_task() {
        let (mut cluster, spec) = (VirtualCluster::new(1, 1), service_spec("web", 1));
        let entry = HostEntry {
            address: HostAddress::Gateway,
            names: vec!["hg".to_owned()],
        };
        let service = cluster.create_service(spec).unwrap();
        cluster.run_for(Duration::from_secs(5));
        let mut task = cluster.live(service).remove(0);
        Arc::make_mut(&mut task.spec).container.hosts = vec![entry];
        let own = cluster.node(task.node.unwrap()).status.data_path_addr;
        assert_eq!(
            Source::of_task(&task).extra_host(&cluster.store, "HG").unwrap(),
            own
        );
        assert_eq!(Source::of_task(&task).extra_host(&cluster.store, "db"), None);
    }
}
