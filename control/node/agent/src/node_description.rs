//! Builds the description that this node reports to the managers: host name, platform, resources, engine labels, routes
//! and listening ports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use ipnet::{IpNet, Ipv4Net};
use mesh_core::object::NodeDescription;
use mesh_core::spec::{GenericAmount, ResourceAmount};
use mesh_core::version::VersionRange;
use nix::unistd::{SysconfVar, gethostname, sysconf};
use tokio::sync::watch;

pub mod listening;

/// Generic resources, such as GPUs, that the operator has configured for this node.
static GENERIC_RESOURCES: OnceLock<BTreeMap<String, GenericAmount>> = OnceLock::new();

/// Sets this node's generic resources. Only the first call has an effect.
pub fn set_generic_resources(generic: BTreeMap<String, GenericAmount>) {
    GENERIC_RESOURCES.get_or_init(|| generic);
}

/// Engine labels of this node, which the daemon updates at run time.
static ENGINE_LABELS: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// The engine label that holds the name of the container runtime, for placement constraints such as
/// `engine.labels.runtime==docker`.
pub const RUNTIME_LABEL: &str = "runtime";
/// The engine label that lists the interfaces on which published ports are not available.
pub const EXCLUDED_INTERFACES_LABEL: &str = "not-published-on";

/// Maximum number of items listed in one engine label.
const MAX_LABEL_ITEMS: usize = 32;

/// Records the name of this node's container runtime in an engine label.
pub fn set_runtime(runtime: &'static str) {
    set_list(RUNTIME_LABEL, [runtime]);
}

/// Sets the engine label `label` to each new value of `status`, until the channel's sender is dropped. A value of
/// `None` removes the label.
pub async fn follow(label: &str, mut status: watch::Receiver<Option<impl ToString + Clone>>) {
    while status.changed().await.is_ok() {
        set_list(label, status.borrow().clone());
    }
}

/// Sets an engine label to a comma-separated list, truncated after 32 items. An empty list removes the label.
pub fn set_list(label: &str, items: impl IntoIterator<Item: ToString>) {
    let mut items = items.into_iter().map(|item| item.to_string());
    let mut listed: Vec<String> = items.by_ref().take(MAX_LABEL_ITEMS).collect();
    listed.extend(items.next().map(|_| "…".to_owned()));
    if listed.is_empty() {
        locked_labels().remove(label);
    } else {
        locked_labels().insert(label.to_owned(), listed.join(","));
    }
}

/// Returns the labels that this node reports about itself. Docker calls them engine labels.
pub fn engine_labels() -> BTreeMap<String, String> {
    locked_labels().clone()
}

fn locked_labels() -> MutexGuard<'static, BTreeMap<String, String>> {
    ENGINE_LABELS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the current description of this node. Blocks while reading `/proc`.
pub fn describe() -> NodeDescription {
    let engine_labels = engine_labels();
    NodeDescription {
        hostname: hostname(),
        os: std::env::consts::OS.to_owned(),
        arch: std::env::consts::ARCH.to_owned(),
        resources: ResourceAmount { nano_cpus: nano_cpus(), memory_bytes: memory_bytes() },
        generic: GENERIC_RESOURCES.get().cloned().unwrap_or_default(),
        versions: VersionRange::SUPPORTED,
        engine_version: env!("CARGO_PKG_VERSION").to_owned(),
        engine_labels,
        routes: routes(&read("/proc/net/route")),
        listening: listening::now(),
    }
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Returns the machine's host name, or an empty string if it cannot be read.
pub fn hostname() -> String {
    gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

fn nano_cpus() -> u64 {
    let count = sysconf(SysconfVar::_NPROCESSORS_ONLN).ok().flatten().unwrap_or(1);
    u64::try_from(count).unwrap_or(1) * 1_000_000_000
}

fn memory_bytes() -> u64 {
    let meminfo = read("/proc/meminfo");
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kibibytes = total.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    kibibytes.unwrap_or(0) * 1024
}

/// Parses the destination networks in `/proc/net/route`, excluding the default route and loopback.
fn routes(table: &str) -> Vec<IpNet> {
    let found: BTreeSet<IpNet> = table.lines().skip(1).filter_map(route).collect();
    found.into_iter().collect()
}

fn route(line: &str) -> Option<IpNet> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let (interface, destination, mask) = (columns.first()?, columns.get(1)?, columns.get(7)?);
    // `/proc/net/route` prints the four bytes of an address as one native-endian hexadecimal integer. Converting the
    // integer back to native-endian bytes yields the address in network byte order.
    let address =
        |text: &str| u32::from_str_radix(text, 16).ok().map(|address| Ipv4Addr::from(address.to_ne_bytes()));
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
