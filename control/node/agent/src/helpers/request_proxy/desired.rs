//! Computes the request proxy's table in two steps, because the dataplane allocates the aliases that are its keys. Both
//! steps rebuild only the frontends of changed services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use mesh_dataplane::ProxyAliases;
use mesh_dataplane::desired::Vni;
use mesh_model::assignment::{AssignmentSet, ServiceView};
use mesh_model::id::{NetworkId, ServiceId};
use mesh_model::object::EndpointId;
use mesh_proxy::request_proxy::protocol::{Endpoint, Frontend, Table};

use crate::helpers::upstream::upstream;
use crate::network::facts::LocalFacts;
use crate::network::node_network::DesiredNetwork;

/// A network, a VIP and a port.
type Key = (Vni, Ipv4Addr, u16);
/// The proxied ports in the networks of this node's tasks.
pub type Frontends = OrdMap<Key, Frontend>;

/// Returns whether the VIP of `service` in `network` has proxied ports.
pub(crate) fn is_proxied(set: &AssignmentSet, service: &ServiceView, network: NetworkId) -> bool {
    !service.requests.ports.is_empty()
        && service.aliases.contains_key(&network)
        && set.networks.get(&network).is_some_and(|it| !it.ingress)
}

/// The latest frontends, and their keys by service.
#[derive(Default)]
pub(crate) struct FrontendRenderer {
    pub frontends: Frontends,
    keys: BTreeMap<ServiceId, Vec<Key>>,
}

impl FrontendRenderer {
    /// Updates the frontends of the `changed` services, or of all services. `endpoints` is an index of those in `set`.
    pub fn render(
        &mut self,
        set: &AssignmentSet,
        facts: &LocalFacts,
        changed: Option<&BTreeSet<ServiceId>>,
        endpoints: &BTreeMap<ServiceId, BTreeSet<EndpointId>>,
    ) {
        let changed = changed
            .cloned()
            .unwrap_or_else(|| self.keys.keys().chain(set.services.keys()).copied().collect());
        // Remove first, because a new service can have the VIP of a removed service.
        for key in changed.iter().filter_map(|id| self.keys.remove(id)).flatten() {
            self.frontends.remove(&key);
        }
        for (id, view) in changed.iter().filter_map(|id| set.services.get_key_value(id)) {
            for (network, vip) in view
                .vips
                .iter()
                .filter(|(network, _)| is_proxied(set, view, **network))
            {
                let (IpAddr::V4(vip), vni) = (*vip, set.networks[network].vni.0) else {
                    continue;
                };
                let upstream = upstream(set, facts, *id, view, *network, endpoints.get(id));
                for &port in view.requests.ports.keys() {
                    let frontend = Frontend {
                        service: view.name.clone(),
                        vni,
                        port,
                        upstream: upstream.clone(),
                    };
                    self.frontends.insert((vni, vip, port), frontend);
                    self.keys.entry(*id).or_default().push((vni, vip, port));
                }
            }
        }
    }
}

/// The proxy's table, and the inputs from which it was computed.
#[derive(Default)]
pub(super) struct AliasedTable {
    pub table: Table,
    pub aliases: ProxyAliases,
    frontends: Frontends,
}

impl AliasedTable {
    /// Updates the table, and returns whether it has changed. A caller is listed as long as it has its endpoint.
    pub fn update(&mut self, view: &DesiredNetwork, aliases: ProxyAliases) -> bool {
        let previous = self.table.clone();
        let (old, new) = (&self.aliases.frontends, &aliases.frontends);
        let edited = self.frontends.diff(&view.frontends).map(|change| match change {
            DiffItem::Add(key, _) | DiffItem::Update { new: (key, _), .. } | DiffItem::Remove(key, _) => *key,
        });
        let mut changed: BTreeSet<_> = edited.collect();
        if old != new {
            changed.extend(
                old.keys()
                    .chain(new.keys())
                    .filter(|key| old.get(key) != new.get(key)),
            );
        }
        for alias in changed.iter().filter_map(|key| old.get(key)) {
            self.table.frontends.remove(alias);
        }
        self.table.frontends.extend(
            changed
                .iter()
                .filter_map(|key| Some((*new.get(key)?, view.frontends.get(key)?.clone()))),
        );
        let callers = aliases.callers.iter().filter_map(|(id, alias)| {
            let endpoint = view.state.endpoints.get(id)?;
            let IpAddr::V4(address) = endpoint.address else {
                return None;
            };
            let (task, service) = (endpoint.task.clone(), endpoint.service.clone());
            Some((
                alias.inbound,
                Endpoint {
                    task,
                    service,
                    address,
                    outbound: alias.outbound,
                },
            ))
        });
        self.table.callers = callers.collect();
        (self.aliases, self.frontends) = (aliases, view.frontends.clone());
        self.table != previous
    }
}

#[cfg(test)]
mod tests;
