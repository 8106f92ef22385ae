//! Builds the description that this node reports to the managers: host name, platform, resources, engine state, routes
//! and listening ports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use mesh_model::encryption::is_assigned_number;
use mesh_model::engine_info::EngineInfo;
use mesh_model::object::{NodeDescription, VolumeReport};
use mesh_model::spec::{GenericAmount, ResourceAmount};
use mesh_model::version::VersionRange;
use nix::ifaddrs::getifaddrs;
use nix::unistd::{SysconfVar, gethostname, sysconf};
use parking_lot::Mutex;
use procfs::{Current, Meminfo};
use tokio::sync::{Notify, watch};

pub mod listening;

/// The source of this node's description. Each component records its facts through a clone, and clones share them.
#[derive(Debug, Clone, Default)]
pub struct Describer {
    generic: BTreeMap<String, GenericAmount>,
    engine: Arc<Mutex<EngineInfo>>,
    /// The report of the node's volumes, which [`crate::host::volume_reporter`] maintains. Only a session sends it.
    pub(crate) volumes: watch::Sender<Option<VolumeReport>>,
    pub(crate) volumes_changed: Arc<Notify>,
}

impl Describer {
    /// Describes a node for which the operator has configured the `generic` resources, such as GPUs.
    pub fn new(generic: BTreeMap<String, GenericAmount>) -> Self {
        Self {
            generic,
            ..Self::default()
        }
    }

    /// Changes the facts that this node reports about itself.
    pub fn update(&self, change: impl FnOnce(&mut EngineInfo)) {
        change(&mut self.engine.lock());
    }

    /// Makes the node list its volumes again and report them to the managers.
    pub fn refresh_volumes(&self) {
        self.volumes_changed.notify_one();
    }

    /// Records the name of this node's container runtime.
    pub fn set_runtime(&self, runtime: &str) {
        self.update(|engine| engine.runtime = Some(runtime.to_owned()));
    }

    /// Records each new XDP status, until the channel's sender is dropped.
    pub async fn follow_xdp(self, mut status: watch::Receiver<Option<impl ToString>>) {
        while status.changed().await.is_ok() {
            self.update(|engine| engine.xdp = status.borrow().as_ref().map(ToString::to_string));
        }
    }

    /// Returns the facts that this node reports about itself.
    pub fn engine(&self) -> EngineInfo {
        let mut engine = self.engine.lock().clone();
        engine.sanitize();
        engine
    }

    /// Returns the current description of this node. Blocks while reading `/proc`.
    pub fn describe(&self) -> NodeDescription {
        // `Self::engine` truncates the lists of addresses.
        let EngineInfo {
            published_on,
            ipv6_addresses,
            ..
        } = self.engine.lock().clone();
        let ipv4 = addresses(&published_on).into_iter().map(IpAddr::V4);
        let ipv6 = ipv6_addresses.into_iter().map(IpAddr::V6);
        NodeDescription {
            hostname: hostname(),
            os: std::env::consts::OS.to_owned(),
            arch: std::env::consts::ARCH.to_owned(),
            resources: ResourceAmount {
                nano_cpus: nano_cpus(),
                memory_bytes: memory_bytes(),
            },
            generic: self.generic.clone(),
            versions: VersionRange::SUPPORTED,
            engine_version: env!("CARGO_PKG_VERSION").to_owned(),
            engine: Box::new(self.engine()),
            routes: routes(&read("/proc/net/route")),
            listening: listening::now(),
            volumes: None,
            addresses: ipv4.chain(ipv6).collect(),
        }
    }
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Returns the machine's host name, or an empty string if it cannot be read.
pub fn hostname() -> String {
    gethostname().map_or_default(|name| name.to_string_lossy().into_owned())
}

/// Returns the IPv4 addresses at which other machines may reach this node, in ascending order. `published_on` adds the
/// addresses that the node has only as routes.
fn addresses(published_on: &[IpAddr]) -> Vec<Ipv4Addr> {
    let all = getifaddrs().inspect_err(|error| tracing::warn!(%error, "cannot list the node's addresses"));
    let ipv4 = all
        .into_iter()
        .flatten()
        .filter_map(|it| Some(it.address?.as_sockaddr_in()?.ip()));
    let found: BTreeSet<_> = ipv4
        .chain(
            published_on
                .iter()
                .filter_map(|it| if let IpAddr::V4(it) = it { Some(*it) } else { None }),
        )
        .filter(|it| !it.is_loopback() && !it.is_link_local() && !is_assigned_number((*it).into()))
        .collect();
    found.into_iter().collect()
}

fn nano_cpus() -> u64 {
    let count = sysconf(SysconfVar::_NPROCESSORS_ONLN).ok().flatten().unwrap_or(1);
    u64::try_from(count).unwrap_or(1) * 1_000_000_000
}

fn memory_bytes() -> u64 {
    Meminfo::current().map_or(0, |memory| memory.mem_total)
}

/// Parses the destination networks in `/proc/net/route`, excluding the default route and loopback. Skips a
/// malformed row, for which `procfs` would reject the whole table.
fn routes(table: &str) -> Vec<IpNet> {
    let found: BTreeSet<IpNet> = table.lines().skip(1).filter_map(route).collect();
    found.into_iter().collect()
}

fn route(line: &str) -> Option<IpNet> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let (interface, destination, mask) = (columns.first()?, columns.get(1)?, columns.get(7)?);
    // `/proc/net/route` prints the four bytes of an address as one native-endian hexadecimal integer. Converting the
    // integer back to native-endian bytes yields the address in network byte order.
    let address = |text: &str| {
        u32::from_str_radix(text, 16)
            .ok()
            .map(|address| Ipv4Addr::from(address.to_ne_bytes()))
    };
    let network = Ipv4Net::with_netmask(address(destination)?, address(mask)?).ok()?;
    (network.prefix_len() > 0 && *interface != "lo").then_some(IpNet::V4(network))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_endian = "little")]
    #[test]
    fn route_parser_skips_default_and_loopback_routes() {
        let table = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n\
            eth0\t00000000\t010200C0\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
            eth0\t000200C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n\
            lo\t0000007F\t00000000\t0001\t0\t0\t0\t000000FF\t0\t0\t0\n\
            broken\n";
        assert_eq!(routes(table), ["192.0.2.0/24".parse::<IpNet>().unwrap()]);
    }
}
