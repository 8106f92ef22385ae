//! Maintenance of the store's secondary indexes (names, addresses, ports and slots) and of its ID counters.
//!
//! When a task ends, its IP addresses are removed from the address index. Until such an address is allocated again, new
//! TCP connections to it may be redirected to the other tasks of the same service (see `kept_addresses.rs`).

use std::sync::Arc;

use mesh_model::id::{NetworkId, ServiceId};
use mesh_model::object::{EndpointId, GATEWAY_NETWORK, Network, Node, Service, Task, TaskEndpoint, Vni};
use mesh_model::port::PublishMode;

use super::integrity::has_endpoint;
use super::{Key, Store};

impl Store {
    pub(super) fn index_network(&mut self, old: Option<&Network>, new: Option<&Network>) {
        if let Some(old) = old {
            if old.is_visible() {
                self.network_names
                    .remove(&old.spec.name.as_str().to_ascii_lowercase());
            }
            self.addresses.remove(&(old.id, old.gateway));
            self.ingress = self.ingress.filter(|ingress| *ingress != old.id);
            if new.is_none() {
                self.cursors.remove(&old.id);
            }
        }
        if let Some(new) = new {
            if new.is_visible() {
                self.network_names
                    .insert(new.spec.name.as_str().to_ascii_lowercase(), new.id);
            }
            self.addresses.insert((new.id, new.gateway), Key::Network(new.id));
            if new.spec.ingress && !new.is_removed {
                self.ingress = Some(new.id);
            }
            self.advance_next_vni(new.vni);
        }
    }

    pub(super) fn index_service(&mut self, old: Option<&Service>, new: Option<&Service>) {
        self.routes.update(old, new);
        self.secrets.index_user(old, new);
        self.configs.index_user(old, new);
        self.volume_index.update_service(old, new);
        self.index_stack(old, new);
        if let Some(old) = old {
            self.kept.release(old, new);
            self.service_names
                .remove(&*old.spec.name.as_str().to_ascii_lowercase());
            for network in self.networks_of(old) {
                self.service_networks.remove(&(network, old.id));
            }
            for (network, address) in &old.endpoint.vips {
                self.addresses.remove(&(*network, *address));
            }
            for port in &old.endpoint.ports {
                self.ingress_ports.remove(&(port.published, port.protocol));
                self.host_ports.remove(&(port.published, port.protocol, old.id));
            }
        }
        let Some(new) = new else {
            old.map(|old| self.task_specs.remove(&old.id));
            return;
        };
        if self
            .task_specs
            .get(&new.id)
            .is_none_or(|known| **known != new.spec.task)
        {
            self.task_specs.insert(new.id, Arc::new(new.spec.task.clone()));
        }
        self.service_names
            .insert(new.spec.name.as_str().to_ascii_lowercase().into(), new.id);
        for network in self.networks_of(new) {
            self.service_networks.insert((network, new.id));
        }
        for (network, address) in &new.endpoint.vips {
            self.addresses.insert((*network, *address), Key::Service(new.id));
            if old.is_none_or(|old| old.endpoint.vips.get(network) != Some(address)) {
                self.cursors.insert(*network, *address);
                self.kept.remove(*network, *address);
            }
        }
        for port in &new.endpoint.ports {
            if port.mode == PublishMode::Ingress {
                self.ingress_ports.insert((port.published, port.protocol), new.id);
            } else {
                self.host_ports.insert((port.published, port.protocol, new.id));
            }
        }
    }

    /// Records whether the service `id` has been removed but still has tasks.
    pub(super) fn index_removed_service(&mut self, id: Option<ServiceId>) {
        let Some(id) = id else { return };
        if self.service(id).is_none() && self.service_tasks(id).next().is_some() {
            self.removed_services.insert(id);
        } else {
            self.removed_services.remove(&id);
        }
    }

    pub(super) fn index_task(&mut self, old: Option<&Task>, new: Option<&Task>) {
        self.volume_index.update_task(old, new);
        if let Some(old) = old {
            if new.is_none() {
                self.slots.remove(&(old.service, old.slot, old.id));
            }
            if let Some(node) = old
                .node
                .filter(|node| new.is_none_or(|new| new.node != Some(*node)))
            {
                self.placed.remove(&(node, old.id));
            }
            for endpoint in owned_endpoints(old) {
                self.addresses.remove(&(endpoint.network, endpoint.address));
                if !new.is_some_and(|new| owned_endpoints(new).any(|still| still == endpoint)) {
                    self.keep_address(old.service, endpoint);
                }
            }
        }
        let Some(new) = new else { return };
        if old.is_none() {
            self.slots.insert((new.service, new.slot, new.id));
        }
        if let Some(node) = new
            .node
            .filter(|node| old.is_none_or(|old| old.node != Some(*node)))
        {
            self.placed.insert((node, new.id));
        }
        for endpoint in owned_endpoints(new) {
            self.addresses
                .insert((endpoint.network, endpoint.address), Key::Task(new.id));
            self.kept.remove(endpoint.network, endpoint.address);
            if !has_endpoint(old, endpoint.id) {
                self.cursors.insert(endpoint.network, endpoint.address);
                self.advance_next_endpoint(endpoint.id);
            }
        }
    }

    fn networks_of(&self, service: &Service) -> Vec<NetworkId> {
        let joined = service
            .spec
            .task
            .networks
            .iter()
            .map(|attachment| attachment.network);
        let gateway = service.spec.uses_gateway().then_some(GATEWAY_NETWORK);
        joined
            .chain(gateway)
            .chain(self.ingress.filter(|_| service.joins_ingress()))
            .collect()
    }

    fn advance_next_endpoint(&mut self, id: EndpointId) {
        if let Some(cluster) = self
            .cluster
            .as_mut()
            .filter(|cluster| cluster.next_endpoint <= id.0)
        {
            Arc::make_mut(cluster).next_endpoint = id.0.saturating_add(1);
        }
    }

    fn advance_next_vni(&mut self, vni: Vni) {
        if let Some(cluster) = self.cluster.as_mut().filter(|cluster| cluster.next_vni <= vni.0) {
            Arc::make_mut(cluster).next_vni = vni.0.saturating_add(1);
        }
    }

    pub(super) fn index_stale_node(&mut self, old: Option<&Node>, new: Option<&Node>) {
        let [old, new] = [old, new].map(|node| {
            node.filter(|it| it.status.is_stale() && !it.spec.labels.parsed().ignore_if_stale)
                .map(|it| it.id)
        });
        if old != new {
            old.map(|node| self.stale_nodes.remove(&node));
            self.stale_nodes.extend(new);
        }
    }
}

/// Returns the network endpoints whose IP addresses the task still owns. Returns nothing if the task has ended.
fn owned_endpoints(task: &Task) -> impl Iterator<Item = &TaskEndpoint> {
    task.endpoints.iter().filter(|_| !task.status.state.is_final())
}
