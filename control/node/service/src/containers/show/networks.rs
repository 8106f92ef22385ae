//! The network settings and ports of a container, in Docker's format.

use mesh_api::engine::container::ContainerPort;
use mesh_api::engine::container_state::{EndpointSettings, NetworkSettings, PortBinding, Ports};
use mesh_convert::network::mac;
use mesh_runtime::task::{ExistingTask, TaskNetwork};

/// Returns the `NetworkSettings` of a task's container.
pub fn network_settings(task: &ExistingTask) -> NetworkSettings {
    let joined = &task.launch.networks;
    let address = joined.first().map(|joined| joined.endpoint.address.to_string());
    NetworkSettings {
        sandbox_key: task.prepared.netns.display().to_string(),
        ports: ports(task),
        ip_address: address.unwrap_or_default(),
        networks: joined
            .iter()
            .map(|joined| (joined.network.name.clone(), endpoint(joined)))
            .collect(),
    }
}

fn endpoint(joined: &TaskNetwork) -> EndpointSettings {
    let TaskNetwork { endpoint, network } = joined;
    EndpointSettings {
        network_id: endpoint.network.to_string(),
        endpoint_id: endpoint.id.0.to_string(),
        gateway: network.gateway.to_string(),
        ip_address: endpoint.address.to_string(),
        ip_prefix_len: network.subnet.prefix_len(),
        mac_address: mac(endpoint.id),
    }
}

/// Returns the task's host-mode published ports, together with the ports that its image exposes. Ports published in
/// ingress mode belong to the service and are omitted.
pub fn ports(task: &ExistingTask) -> Ports {
    let mut ports: Ports = task
        .image
        .config
        .exposed_ports
        .iter()
        .map(|port| (exposed(port), None))
        .collect();
    for port in &task.launch.host_ports {
        let binding = PortBinding {
            host_ip: "0.0.0.0".to_owned(),
            host_port: port.published.to_string(),
        };
        let target = format!("{}/{}", port.target, port.protocol);
        ports
            .entry(target)
            .or_default()
            .get_or_insert_default()
            .push(binding);
    }
    ports
}

/// Appends `/tcp` to an exposed port that has no protocol.
fn exposed(port: &str) -> String {
    if port.contains('/') {
        port.to_owned()
    } else {
        format!("{port}/tcp")
    }
}

/// Converts a port map to the flat format of Docker's container list.
pub fn listed_ports(ports: &Ports) -> Vec<ContainerPort> {
    let listed = ports.iter().flat_map(|(port, bindings)| {
        let (number, protocol) = port.split_once('/').unwrap_or_default();
        let port = ContainerPort {
            private_port: number.parse().unwrap_or_default(),
            protocol: protocol.to_owned(),
            ..ContainerPort::default()
        };
        let bound = |binding: &PortBinding| ContainerPort {
            ip: binding.host_ip.clone(),
            public_port: binding.host_port.parse().unwrap_or_default(),
            ..port.clone()
        };
        bindings
            .as_ref()
            .map_or_else(|| vec![port.clone()], |all| all.iter().map(bound).collect())
    });
    // Omit entries with port 0. They occur when an image exposes a string that is not a valid port number.
    listed.filter(|port| port.private_port != 0).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn port_list_uses_docker_format() {
        let binding = PortBinding {
            host_ip: "0.0.0.0".to_owned(),
            host_port: "8080".to_owned(),
        };
        let ports = Ports::from([
            (exposed("3306"), None),
            ("80/tcp".to_owned(), Some(vec![binding])),
            ("http/tcp".to_owned(), None),
        ]);
        let bound = json!({"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"});
        assert_eq!(
            json!(listed_ports(&ports)),
            json!([{"PrivatePort": 3306, "Type": "tcp"}, bound])
        );
    }
}
