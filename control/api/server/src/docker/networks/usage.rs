//! Describes how an overlay network is used, for `docker network inspect` on a manager.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use mesh_core::store::Store;
use mesh_model::object::{AllocatedPort, Network, Service, Task, TaskState};
use serde_json::{Value, json};

/// Returns the network's `Status`. As in Docker, the subnet's first and last address count as used.
pub fn addresses(network: &Network, store: &Store) -> Value {
    let subnet = network.subnet;
    let mut used: BTreeSet<IpAddr> = store
        .network_addresses(network.id)
        .map(|(address, _)| address)
        .collect();
    used.extend([subnet.network(), subnet.broadcast()]);
    let range = network.spec.ip_range.map_or(subnet, |range| range.cidr);
    let size = 2u64.saturating_pow((range.max_prefix_len() - range.prefix_len()).into());
    let used_in_range = used.iter().filter(|address| range.contains(*address)).count();
    let counts = json!({"IPsInUse": used.len(), "DynamicIPsAvailable": size - used_in_range as u64});
    json!({"IPAM": {"Subnets": {subnet.to_string(): counts}}})
}

/// Returns the network's `Services`, each with its running tasks on all nodes.
pub fn services(network: &Network, store: &Store) -> BTreeMap<String, Value> {
    let mut tasks = BTreeMap::<_, Vec<Value>>::new();
    for task in store
        .network_tasks(network.id)
        .filter(|task| task.status.state == TaskState::Running)
    {
        tasks
            .entry(task.service)
            .or_default()
            .extend(show_task(task, network, store));
    }
    let services = store.network_services(network.id).map(|service| {
        let tasks = tasks.remove(&service.id).unwrap_or_default();
        (
            service.spec.name.to_string(),
            show_service(service, network, &tasks),
        )
    });
    services.collect()
}

fn show_service(service: &Service, network: &Network, tasks: &[Value]) -> Value {
    let ports: Vec<String> = service.endpoint.ports.iter().copied().map(show_port).collect();
    let vip = service.endpoint.vips.get(&network.id).map(IpAddr::to_string);
    json!({"VIP": vip.unwrap_or_default(), "Ports": ports, "Tasks": tasks})
}

fn show_port(port: AllocatedPort) -> String {
    format!("Target: {}, Publish: {}", port.target, port.published)
}

fn show_task(task: &Task, network: &Network, store: &Store) -> Option<Value> {
    let endpoint = task
        .endpoints
        .iter()
        .find(|endpoint| endpoint.network == network.id)?;
    let node = store.node(task.node?)?;
    Some(json!({
        "Name": task.name(),
        "EndpointID": endpoint.id.0.to_string(),
        "EndpointIP": endpoint.address,
        "Info": {"Host IP": node.status.addr},
    }))
}
