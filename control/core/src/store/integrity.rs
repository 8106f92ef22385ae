//! Integrity checks for transactions: unique values have only one owner, and references point to existing objects.

use mesh_model::id::NetworkId;
use mesh_model::object::{EndpointId, Network, Node, Service, Task, VNI_MAX};
use mesh_model::port::{Port, Protocol, PublishMode};

use super::{Change, Conflict, Delta, Key, Store, UniqueValue};

impl Store {
    /// Fails if `change` duplicates a value that must be unique, such as an object's name, a VNI or an endpoint ID.
    ///
    /// Also rejects invalid task updates: going back to an earlier state, changing a final state, or moving to another
    /// node.
    pub(super) fn check_unique(&self, change: &Change) -> Result<(), Conflict> {
        match change {
            Change::Node(Delta { old, new: Some(new) }) => self.check_node(old.as_deref(), new),
            Change::Network(Delta { old, new: Some(new) }) => self.check_network(old.as_deref(), new),
            Change::Service(Delta { new: Some(new), .. }) => self.check_service(new),
            Change::Task(Delta { old, new: Some(new) }) => self.check_task(old.as_deref(), new),
            Change::Secret(Delta { new: Some(new), .. }) => self.secrets.check_name(new),
            Change::Config(Delta { new: Some(new), .. }) => self.configs.check_name(new),
            Change::Cluster(Delta { new: Some(new), .. }) if self.has_gateway() => {
                let mut ports = new
                    .spec
                    .labels
                    .parsed()
                    .gateway
                    .ports()
                    .into_iter()
                    .filter_map(Port::new);
                let taken = ports.find_map(|port| Some((port, self.tcp_publishers(port.get()).next()?.id)));
                taken.map_or(Ok(()), |(port, owner)| {
                    let what = UniqueValue::Port(port, Protocol::Tcp);
                    Err(Conflict::Taken {
                        key: Key::Cluster,
                        what,
                        owner: Key::Service(owner),
                    })
                })
            }
            _ => Ok(()),
        }
    }

    fn check_node(&self, old: Option<&Node>, new: &Node) -> Result<(), Conflict> {
        if let Some(number) = new.status.assigned_number
            && old.is_none_or(|old| old.status.assigned_number != Some(number))
            && let Some(owner) = self
                .nodes
                .values()
                .find(|node| node.status.assigned_number == Some(number))
        {
            let what = UniqueValue::NodeNumber(number);
            return Err(Conflict::Taken {
                key: Key::Node(new.id),
                what,
                owner: Key::Node(owner.id),
            });
        }
        let raft_id = |node: &Node| node.manager.as_ref().map(|manager| manager.raft_id);
        let known = old.and_then(raft_id);
        let Some(wanted) = raft_id(new).filter(|wanted| known != Some(*wanted)) else {
            return Ok(());
        };
        match self
            .nodes
            .values()
            .find(|node| node.id != new.id && raft_id(node) == Some(wanted))
        {
            Some(owner) => Err(Conflict::Taken {
                key: Key::Node(new.id),
                what: UniqueValue::RaftId(wanted),
                owner: Key::Node(owner.id),
            }),
            None => Ok(()),
        }
    }

    fn check_network(&self, old: Option<&Network>, new: &Network) -> Result<(), Conflict> {
        let key = Key::Network(new.id);
        let taken = |what, owner| Err(Conflict::Taken { key, what, owner });
        if let Some(owner) = self
            .network_names
            .get(&new.spec.name.as_str().to_ascii_lowercase())
            && *owner != new.id
            && new.is_visible()
        {
            return taken(UniqueValue::Name(new.spec.name.to_string()), Key::Network(*owner));
        }
        if let Some(owner) = self.ingress.filter(|owner| new.spec.ingress && *owner != new.id) {
            return taken(UniqueValue::Ingress, Key::Network(owner));
        }
        let known = old.is_some_and(|old| old.vni == new.vni);
        let cluster = self.cluster.as_ref().ok_or(Conflict::Dangling {
            key,
            target: Key::Cluster,
        })?;
        if !known && (new.vni.0 < cluster.next_vni || new.vni > VNI_MAX) {
            return taken(UniqueValue::Vni(new.vni.0), Key::Cluster);
        }
        self.check_address(key, new.id, new.gateway)
    }

    fn check_service(&self, new: &Service) -> Result<(), Conflict> {
        let key = Key::Service(new.id);
        if let Some(owner) = self
            .service_names
            .get(&*new.spec.name.as_str().to_ascii_lowercase())
            && *owner != new.id
        {
            let what = UniqueValue::Name(new.spec.name.to_string());
            return Err(Conflict::Taken {
                key,
                what,
                owner: Key::Service(*owner),
            });
        }
        let is_changed = self.service(new.id).is_none_or(|old| {
            old.spec.routing() != new.spec.routing() || old.spec.endpoint != new.spec.endpoint
        });
        if is_changed && let Some((what, owner)) = self.route_conflict(&new.spec) {
            let owner = self
                .service_by_name(owner.name.as_str())
                .map_or(key, |it| Key::Service(it.id));
            return Err(Conflict::Taken { key, what, owner });
        }
        for (network, address) in &new.endpoint.vips {
            self.check_address(key, *network, *address)?;
        }
        for port in &new.endpoint.ports {
            let (published, protocol) = (port.published, port.protocol);
            let hosts = self
                .host_port_owners(published, protocol)
                .filter(|_| port.mode == PublishMode::Ingress);
            let owner = self
                .ingress_port_owner(published, protocol)
                .into_iter()
                .chain(hosts);
            if let Some(owner) = owner.map(|service| service.id).find(|owner| *owner != new.id) {
                let what = UniqueValue::Port(published, protocol);
                return Err(Conflict::Taken {
                    key,
                    what,
                    owner: Key::Service(owner),
                });
            }
        }
        Ok(())
    }

    fn check_task(&self, old: Option<&Task>, new: &Task) -> Result<(), Conflict> {
        let key = Key::Task(new.id);
        if let Some(old) = old {
            let ended = old.status.state.is_final() && new.status.state != old.status.state;
            let moved = old.node.is_some() && new.node != old.node;
            let back = new.status.state < old.status.state || new.desired_state < old.desired_state;
            if ended || moved || back {
                return Err(Conflict::Backwards { key });
            }
        }
        if new.status.state.is_final() {
            return Ok(());
        }
        let next = self.next_endpoint();
        // An adopted task brings the IDs that it got before the cluster was restored. `leader/adoption.rs` checks them.
        let is_adopted = old.is_none() && new.running_at.is_some();
        for endpoint in &new.endpoints {
            if !is_adopted && !has_endpoint(old, endpoint.id) && endpoint.id < next {
                let what = UniqueValue::Endpoint(endpoint.id.0);
                return Err(Conflict::Taken {
                    key,
                    what,
                    owner: Key::Cluster,
                });
            }
            self.check_address(key, endpoint.network, endpoint.address)?;
        }
        Ok(())
    }

    fn check_address(&self, key: Key, network: NetworkId, address: std::net::IpAddr) -> Result<(), Conflict> {
        match self.address_owner(network, address) {
            Some(owner) if owner != key => Err(Conflict::Taken {
                key,
                what: UniqueValue::Address(network, address),
                owner,
            }),
            _ => Ok(()),
        }
    }

    /// Fails if a change refers to a missing object, or removes a network, secret or config that is still in use. A
    /// node or service can be deleted while it still has tasks.
    ///
    /// This check runs after all writes of a transaction, so their order does not matter.
    pub(super) fn check_references(&self, change: &Change) -> Result<(), Conflict> {
        match change {
            Change::Network(Delta {
                old: Some(old),
                new: None,
            }) => self.check_unused(old),
            Change::Network(Delta { new: Some(new), .. }) if new.is_removed => self.check_no_services(new),
            Change::Secret(Delta {
                old: Some(old),
                new: None,
            }) => self.secrets.check_unused(old.id),
            Change::Config(Delta {
                old: Some(old),
                new: None,
            }) => self.configs.check_unused(old.id),
            Change::Service(Delta { new: Some(new), .. }) => {
                self.secrets.check_present(new)?;
                self.configs.check_present(new)?;
                let key = Key::Service(new.id);
                let networks = new.spec.task.networks.iter().map(|attachment| attachment.network);
                let networks = networks.chain(new.endpoint.vips.keys().copied());
                self.check_networks(key, networks, |network| !network.is_removed)
            }
            Change::Task(Delta { old, new: Some(new) }) => {
                let key = Key::Task(new.id);
                let placed = old.as_ref().and_then(|old| old.node);
                if let Some(node) = new
                    .node
                    .filter(|node| placed.is_none() && !self.nodes.contains_key(node))
                {
                    return Err(Conflict::Dangling {
                        key,
                        target: Key::Node(node),
                    });
                }
                if old.is_none() && !self.services.contains_key(&new.service) {
                    return Err(Conflict::Dangling {
                        key,
                        target: Key::Service(new.service),
                    });
                }
                let live = new.endpoints.iter().filter(|_| !new.status.state.is_final());
                self.check_networks(key, live.map(|endpoint| endpoint.network), |_| true)
            }
            _ => Ok(()),
        }
    }

    fn check_networks(
        &self,
        key: Key,
        mut used: impl Iterator<Item = NetworkId>,
        is_usable: impl Fn(&Network) -> bool,
    ) -> Result<(), Conflict> {
        match used.find(|id| !self.networks.get(id).is_some_and(|network| is_usable(network))) {
            Some(missing) => Err(Conflict::Dangling {
                key,
                target: Key::Network(missing),
            }),
            None => Ok(()),
        }
    }

    fn check_unused(&self, network: &Network) -> Result<(), Conflict> {
        self.check_no_services(network)?;
        let user = self.network_addresses(network.id).map(|(_, owner)| owner).next();
        user.map_or(Ok(()), |user| {
            Err(Conflict::InUse {
                key: Key::Network(network.id),
                user,
            })
        })
    }

    /// Fails if a service is attached to the network. Tasks that are still stopping in the network do not cause an
    /// error.
    fn check_no_services(&self, network: &Network) -> Result<(), Conflict> {
        let user = self
            .network_services(network.id)
            .map(|service| Key::Service(service.id))
            .next();
        user.map_or(Ok(()), |user| {
            Err(Conflict::InUse {
                key: Key::Network(network.id),
                user,
            })
        })
    }
}

pub(super) fn has_endpoint(task: Option<&Task>, id: EndpointId) -> bool {
    task.is_some_and(|task| task.endpoints.iter().any(|endpoint| endpoint.id == id))
}
