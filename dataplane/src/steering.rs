//! Sets up the namespace of the request proxy, and the maps that steer connections to it ([`mesh_abi::proxy`]).
//!
//! The proxy's veth is the only endpoint of a node-local network, so it is created and repaired like a task's.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use mesh_abi::balancing::mix;
use mesh_abi::policy::peer_key;
use mesh_abi::proxy::{
    ALIASED_INTERFACES, FRONTEND_ALIASES, INBOUND_ALIASES, OUTBOUND_ALIASES, PROXIED_PORTS_LEN,
    PROXY_ADDRESS, PROXY_ENDPOINT, PROXY_GATEWAY, PROXY_TARGETS_LEN, PROXY_VNI, ProxiedKey, ProxiedPort,
    ProxyTarget,
};
use mesh_abi::{Be16, Be32, map};
use mesh_policy::service_key;
use mesh_process::limits::Resource;
use tokio::sync::watch;

use crate::bpf::mirror::Mirror;
use crate::bpf::pins::{BpfMapError, Pins};
use crate::desired::{DesiredState, Endpoint, EndpointId, LocalEndpoint, Location, Network, Vni};
use crate::error::DataplaneError;
use crate::interface_names;
use crate::netlink::Netlink;
use crate::plan::fnv1a;

/// Minimum time for which the proxy may still connect to a port that is no longer proxied, to finish its requests.
const TARGET_LINGER: Duration = Duration::from_mins(1);

/// The addresses by which the request proxy knows callers and frontends. They survive a restart of meshd.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProxyAliases {
    /// The aliases of the local tasks' endpoints.
    pub callers: BTreeMap<EndpointId, CallerAliases>,
    /// The destination address of the connections to the proxy, by network, VIP and port.
    pub frontends: BTreeMap<(Vni, Ipv4Addr, u16), Ipv4Addr>,
}

/// The aliases of one local endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallerAliases {
    /// Source address of the endpoint's connections to the proxy.
    pub inbound: Ipv4Addr,
    /// Address that the proxy binds in order to connect as the endpoint.
    pub outbound: Ipv4Addr,
}

/// Adds the proxy's network and endpoint to `state`.
pub(crate) fn add_proxy(state: &mut DesiredState, netns: PathBuf) {
    let network = Network {
        name: String::new(),
        subnet: Ipv4Net::new_assert(PROXY_ADDRESS.into(), 30).trunc().into(),
        gateway: IpAddr::V4(PROXY_GATEWAY.into()),
        // The tasks' own MTUs limit the segment size.
        mtu: u16::MAX,
        internal: false,
        ingress: false,
    };
    let local = LocalEndpoint {
        netns,
        ifname: "eth0".to_owned(),
        default_route: true,
        replies: None,
        may_use_metadata: false,
        dns_client: None,
        policy: None,
        accepts_ipv6: false,
        is_translated: false,
    };
    let endpoint = Endpoint {
        vni: PROXY_VNI,
        address: IpAddr::V4(PROXY_ADDRESS.into()),
        location: Location::Local(local),
        weight: 0,
        service: None,
        version: 0,
        task: "request proxy".to_owned(),
        encrypted: false,
    };
    state.networks.insert(PROXY_VNI, network);
    state.endpoints.insert(PROXY_ENDPOINT, endpoint);
}

/// A proxied port in the desired state.
struct Port<'a> {
    key: ProxiedKey,
    service: &'a str,
    policy: u64,
}

impl<'a> Port<'a> {
    fn all(state: &'a DesiredState) -> impl Iterator<Item = Self> {
        let by_vip = state.vips.iter().filter_map(|vip| {
            let (proxied, IpAddr::V4(address)) = (vip.proxied.as_ref()?, vip.address) else {
                return None;
            };
            state.networks.get(&vip.vni).filter(|network| !network.ingress)?;
            Some(proxied.ports.iter().map(move |port| Self {
                key: ProxiedKey {
                    vni: vip.vni,
                    address: address.into(),
                    port: Be16::new(*port),
                    reserved: 0,
                },
                service: &vip.service,
                policy: proxied.policy.as_ref().map_or(0, |policy| policy.id),
            }))
        });
        by_vip.flatten()
    }

    /// Returns the aliases that the port may have. They are hashes, so that a new port does not get the alias of a
    /// removed port that is still in the proxy's table.
    fn candidates(&self) -> impl Iterator<Item = Be32> {
        let words = [self.key.vni, self.key.address.get(), self.key.port.get().into()];
        let hash = words
            .into_iter()
            .fold(fnv1a(self.service), |hash, word| mix(hash ^ word));
        (0..16).map(move |attempt| Be32::new(FRONTEND_ALIASES + 1 + mix(hash ^ attempt) % 0x00ff_fffe))
    }

    fn target(&self) -> ProxyTarget {
        let ProxiedKey { vni, port, .. } = self.key;
        ProxyTarget {
            service: peer_key(&service_key(self.service)),
            vni,
            port,
            reserved: 0,
        }
    }
}

/// Returns the entries of `PROXIED_PORTS`. A port keeps the alias that it has in `old`.
fn entries(
    ports: &[Port],
    old: &HashMap<ProxiedKey, ProxiedPort>,
    netns: i32,
) -> HashMap<ProxiedKey, ProxiedPort> {
    let mut taken: HashSet<_> = old.values().map(|port| port.alias).collect();
    let entry = |port: &Port| {
        let kept = old
            .get(&port.key)
            .and_then(|old| port.candidates().find(|alias| *alias == old.alias));
        let alias = kept.or_else(|| port.candidates().find(|alias| taken.insert(*alias)))?;
        Some((
            port.key,
            ProxiedPort {
                alias,
                netns,
                policy: port.policy,
            },
        ))
    };
    ports.iter().filter_map(entry).collect()
}

/// Reports to `meshctl doctor` the services whose proxied ports do not fit in the map.
pub(crate) fn report_limits(state: &DesiredState) {
    const PORTS: Resource = Resource {
        name: "proxied-ports",
        finding: "is balanced by connection, because this node cannot list more proxied ports: remove \
                  `mesh.protocol` from some services",
    };
    PORTS.set_owners(
        Port::all(state)
            .skip(PROXIED_PORTS_LEN as usize)
            .map(|it| format!("service {}", it.service)),
    );
}

/// Writer of the `PROXIED_PORTS` and `PROXY_TARGETS` maps.
pub(crate) struct Steering {
    ports: Mirror<ProxiedKey, ProxiedPort>,
    targets: Mirror<ProxyTarget, u8>,
    /// The time at which each of the `targets` that are no longer proxied left the desired state.
    retired: HashMap<ProxyTarget, Instant>,
    /// The interface index of the proxy's veth, and the ID of the namespace behind it.
    device: Option<(u32, i32)>,
    pub aliases: watch::Sender<ProxyAliases>,
}

impl Steering {
    pub fn open(pins: &Pins) -> Result<Self, BpfMapError> {
        let (ports, targets) = (
            Mirror::adopt(pins, map::PROXIED_PORTS)?,
            Mirror::adopt(pins, map::PROXY_TARGETS)?,
        );
        Ok(Self {
            ports,
            targets,
            retired: HashMap::new(),
            device: None,
            aliases: watch::Sender::default(),
        })
    }

    pub fn clear_cache(&mut self) {
        (self.ports.is_synced, self.targets.is_synced) = (false, false);
    }

    /// Updates the maps and the aliases, given the `indexes` of the node's interfaces. Returns whether the flow cache
    /// must be invalidated.
    pub async fn apply(
        &mut self,
        state: &DesiredState,
        indexes: &BTreeMap<String, u32>,
        netlink: &Netlink,
    ) -> Result<bool, DataplaneError> {
        let name = interface_names::host_side(PROXY_ENDPOINT);
        self.device = match indexes.get(&name).filter(|_| state.request_proxy) {
            None => None,
            Some(index) if self.device.is_some_and(|(known, _)| known == *index) => self.device,
            Some(index) => netlink.link(&name).await?.peer_netns.map(|netns| (*index, netns)),
        };
        let Some((_, netns)) = self.device else {
            self.publish(ProxyAliases::default());
            return Ok(self.ports.replace(HashMap::new())? + self.targets.replace(HashMap::new())? > 0);
        };
        let ports: Vec<_> = Port::all(state).take(PROXIED_PORTS_LEN as usize).collect();
        self.set_targets(&ports)?;
        let writes = self.ports.replace(entries(&ports, self.ports.wanted(), netns))?;
        let callers = indexes
            .iter()
            .filter(|(_, index)| **index < ALIASED_INTERFACES)
            .filter_map(|(name, index)| {
                let id = interface_names::endpoint_of(name)?;
                let [inbound, outbound] =
                    [INBOUND_ALIASES, OUTBOUND_ALIASES].map(|first| (first | index).into());
                (id < PROXY_ENDPOINT && state.endpoints.contains_key(&id))
                    .then_some((id, CallerAliases { inbound, outbound }))
            });
        let frontends = self.ports.wanted().iter();
        let frontends =
            frontends.map(|(key, it)| ((key.vni, key.address.into(), key.port.get()), it.alias.into()));
        self.publish(ProxyAliases {
            callers: callers.collect(),
            frontends: frontends.collect(),
        });
        Ok(writes > 0)
    }

    fn set_targets(&mut self, ports: &[Port]) -> Result<u64, BpfMapError> {
        let mut targets: HashMap<_, _> = ports.iter().map(|port| (port.target(), 0)).collect();
        let gone = self
            .targets
            .wanted()
            .keys()
            .filter(|target| !targets.contains_key(target));
        self.retired = gone
            .map(|target| {
                (
                    *target,
                    self.retired.get(target).copied().unwrap_or_else(Instant::now),
                )
            })
            .filter(|(_, since)| since.elapsed() < TARGET_LINGER)
            .take(PROXY_TARGETS_LEN as usize - targets.len())
            .collect();
        targets.extend(self.retired.keys().map(|target| (*target, 0)));
        self.targets.replace(targets)
    }

    fn publish(&self, aliases: ProxyAliases) {
        self.aliases
            .send_if_modified(|current| std::mem::replace(current, aliases) != *current);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alias_is_unique_and_stays_with_its_service() {
        let port = |vni, service| Port {
            key: ProxiedKey {
                vni,
                ..ProxiedKey::default()
            },
            service,
            policy: 0,
        };
        let key = port(1, "web").key;
        let first = entries(&[port(1, "web")], &HashMap::new(), 0);
        let collided = entries(&[port(1, "web")], &[(port(2, "db").key, first[&key])].into(), 0);
        assert_ne!(collided, first);
        assert_eq!(entries(&[port(1, "web")], &collided, 0), collided);
        assert_ne!(entries(&[port(1, "db")], &first, 0), first);
    }
}
