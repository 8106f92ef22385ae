//! Tracks the host's uplinks and the settings that depend on them: tunnel MTUs and XDP.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use mesh_abi::encryption::ASSIGNED_NUMBER_PREFIX;
use mesh_abi::net::Peer;
use mesh_abi::{Be32, map};

use super::Reconciler;
use crate::bpf::maps::Hash;
use crate::bpf::pins::{BpfMapError, Pins};
use crate::bpf::xdp::{XdpMode, XdpStatus};
use crate::desired::{DesiredState, LocalNode};
use crate::error::{ApplyErrors, DataplaneError};
use crate::interface_names::LOOPBACK;
use crate::netlink::Netlink;
use crate::plan::HostInterfaces;
use crate::{devices, uplinks};

impl Reconciler {
    /// Returns `state` without the uplinks that do not exist, so that the remaining uplinks keep working. A missing
    /// uplink is used again once it reappears.
    pub(super) fn without_missing_uplinks(
        &mut self,
        state: Arc<DesiredState>,
        interfaces: &HostInterfaces,
    ) -> Arc<DesiredState> {
        let missing = missing_uplinks(interfaces, &state.node);
        if missing != self.missing_uplinks {
            tracing::warn!(
                missing = missing.join(", "),
                "a configured uplink disappeared or reappeared"
            );
            self.missing_uplinks.clone_from(&missing);
        }
        if missing.is_empty() {
            return state;
        }
        let mut present = DesiredState::clone(&state);
        present.node.uplinks.retain(|name| !missing.contains(name));
        Arc::new(present)
    }

    /// Sets the MTU of the tunnel to each peer node in `found`. `None` restores the default, which is derived from the
    /// uplink's MTU. Reconciles the dataplane if any MTU changed.
    pub async fn set_tunnel_mtus(&mut self, found: Vec<(Ipv4Addr, Option<u16>)>) -> Result<(), ApplyErrors> {
        let before = self.tunnel_mtus.clone();
        for (peer, mtu) in found {
            self.tunnel_mtus.remove(&peer);
            self.tunnel_mtus.extend(mtu.map(|mtu| (peer, u32::from(mtu))));
        }
        if self.tunnel_mtus == before {
            Ok(())
        } else {
            self.reconcile(None).await.map(drop)
        }
    }

    /// Reconciles the dataplane if the addresses of the node's `local` routes have changed.
    pub async fn follow_local_routes(&mut self) -> Result<(), ApplyErrors> {
        let Some(known) = &mut self.cached_interfaces else {
            return Ok(());
        };
        let found = uplinks::routed_addresses(self.devices.netlink())
            .await
            .map_err(DataplaneError::from)?;
        if found == known.routed_addresses {
            return Ok(());
        }
        known.routed_addresses = found;
        self.reconcile(None).await.map(drop)
    }

    /// Replaces `mesh-host` if a change of the host's forwarding sysctls has made it useless for IPv6.
    pub async fn follow_ipv6_forwarding(&mut self) -> Result<(), ApplyErrors> {
        let is_on = self
            .applied
            .borrow()
            .state
            .as_ref()
            .is_some_and(|state| state.node.ipv6.is_some());
        if !is_on || self.cached_devices.is_none() || self.devices.host_supports_ipv6() {
            return Ok(());
        }
        self.clear_cache();
        self.reconcile(None).await.map(drop)
    }

    /// Lets the XDP program forward packets, after the interface `ifindex` has passed the self-test.
    pub async fn enable_xdp(&mut self, ifindex: u32) -> Result<(), ApplyErrors> {
        if self.xdp_uplink != Some(ifindex) {
            return Ok(());
        }
        let tested = self.xdp_status.borrow().clone().map(|status| XdpStatus {
            is_tested: true,
            ..status
        });
        self.xdp_status.send_replace(tested);
        self.reconcile(None).await.map(drop)
    }

    /// Detaches the XDP program and keeps it disabled until meshd restarts.
    pub fn disable_xdp(&mut self, reason: &str) {
        let Some((name, uplink)) = self.tunnel_uplink.clone() else {
            return;
        };
        tracing::warn!(
            uplink = name,
            reason,
            "disabling XDP; the tc programs forward all traffic"
        );
        self.xdp = XdpMode::Off;
        self.programs.configure_xdp(self.xdp, (&name, uplink.ifindex));
        self.xdp_status
            .send_replace(Some(XdpStatus::off(reason.to_owned())));
    }

    /// Records which uplink has this node's tunnel address (`data_path_addr`), or `None` if the host has IPsec
    /// policies. In both cases, configures XDP on that uplink, unless XDP was already configured there.
    pub(super) fn follow_tunnel_uplink(&mut self, node: &LocalNode, interfaces: &HostInterfaces) {
        let Some(address) = ipv4(node.data_path_addr) else {
            return;
        };
        let found = interfaces
            .uplinks
            .iter()
            .find(|(_, uplink)| uplink.addresses.contains(&address));
        self.tunnel_uplink = found
            .filter(|_| !interfaces.has_ipsec)
            .map(|(name, uplink)| (name.clone(), uplink.clone()));
        if let Some((name, uplink)) = found
            && node.assigned_number != Some(node.data_path_addr)
            && self.xdp_uplink.replace(uplink.ifindex) != Some(uplink.ifindex)
        {
            let mode = if uplink.is_raw_ip { XdpMode::Off } else { self.xdp };
            let mut status = self.programs.configure_xdp(mode, (name, uplink.ifindex));
            if let Some(status) = status.as_mut().filter(|_| uplink.is_raw_ip) {
                "the uplink has no Ethernet headers".clone_into(&mut status.reason);
            }
            self.xdp_status.send_replace(status);
        }
    }

    /// Returns the host's uplink interfaces, from the cache if possible. Fails if none of the configured uplinks
    /// exists. Also fails if they all exist but none has this node's tunnel address (`data_path_addr`).
    pub(super) async fn interfaces(
        &mut self,
        state: &DesiredState,
    ) -> Result<HostInterfaces, DataplaneError> {
        let known = self.cached_interfaces.take().filter(|known| {
            known.uplinks.len() == state.node.uplinks.len()
                && state
                    .node
                    .uplinks
                    .iter()
                    .all(|name| known.uplinks.contains_key(name))
        });
        let interfaces = match known {
            Some(interfaces) => interfaces,
            None => read_uplinks(self.devices.netlink(), &state.node).await?,
        };
        check_data_path_addr(&interfaces, &state.node)?;
        Ok(interfaces)
    }
}

/// Reads the per-peer overlay MTUs that a previous meshd process stored in the `PEERS` map.
pub(super) fn tunnel_mtus(pins: &Pins) -> Result<BTreeMap<Ipv4Addr, u32>, BpfMapError> {
    let peers: Vec<(Be32, Peer)> = Hash::open(pins, map::PEERS)?.read_all()?;
    Ok(peers
        .into_iter()
        .map(|(address, peer)| (address.into(), peer.tunnel_mtu))
        .filter(|(_, mtu)| *mtu != 0)
        .collect())
}

/// Makes `number` the only node number on `lo`. A node without IPv4 needs that address to talk to its own tasks.
pub(super) async fn set_own_number(netlink: &Netlink, number: Option<IpAddr>) -> Result<(), DataplaneError> {
    let mut missing = number;
    for net in netlink.addresses(LOOPBACK).await? {
        let is_number = ipv4(net.addr()).is_some_and(|it| it.octets()[0] == ASSIGNED_NUMBER_PREFIX);
        if is_number && missing.take_if(|number| *number == net.addr()).is_none() {
            netlink.delete_address(LOOPBACK, net).await?;
        }
    }
    if let Some(number) = missing {
        netlink.add_address(LOOPBACK, number.into()).await?;
    }
    Ok(())
}

/// Reads the properties of the configured uplink interfaces, skipping those that do not exist. Fails if none exists.
///
/// Leaves the result's `indexes` field empty. That field is filled in later, after the dataplane has created its own
/// interfaces.
async fn read_uplinks(netlink: &Netlink, node: &LocalNode) -> Result<HostInterfaces, DataplaneError> {
    set_own_number(
        netlink,
        node.assigned_number.filter(|it| *it == node.data_path_addr),
    )
    .await?;
    let mut interfaces = HostInterfaces {
        lacks_ipv6: devices::lacks_ipv6(netlink.netns()),
        has_ipsec: netlink.has_ipsec_policies(),
        routed_addresses: uplinks::routed_addresses(netlink).await?,
        ..HostInterfaces::default()
    };
    for name in &node.uplinks {
        let Some(link) = netlink.find_link(name).await? else {
            continue;
        };
        let uplink = uplinks::read(netlink, &link, node.data_path_addr).await?;
        interfaces.uplinks.insert(name.clone(), uplink);
    }
    match node.uplinks.first().filter(|_| interfaces.uplinks.is_empty()) {
        Some(name) => Err(DataplaneError::NoUplink { name: name.clone() }),
        None => Ok(interfaces),
    }
}

/// Returns the names of the configured uplinks that do not exist.
fn missing_uplinks(interfaces: &HostInterfaces, node: &LocalNode) -> Vec<String> {
    node.uplinks
        .iter()
        .filter(|name| !interfaces.uplinks.contains_key(*name))
        .cloned()
        .collect()
}

/// Fails if no uplink has this node's tunnel address (`data_path_addr`). The check is skipped while a configured uplink
/// does not exist. The missing uplink may be the one with the address, and the other uplinks should keep working.
fn check_data_path_addr(interfaces: &HostInterfaces, node: &LocalNode) -> Result<(), DataplaneError> {
    let are_complete = missing_uplinks(interfaces, node).is_empty();
    match ipv4(node.data_path_addr) {
        Some(address) if are_complete && interfaces.uplink_of(address).is_none() => {
            Err(DataplaneError::NotOnUplink {
                address,
                uplinks: node.uplinks.join(", "),
            })
        }
        _ => Ok(()),
    }
}

fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}
