//! Finds the tasks that have recently exceeded a DNS limit, for `meshctl doctor` and the metrics.
//!
//! The eBPF programs limit each task's query rate. The server limits its forwarded queries and TCP connections.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use aya::maps::{HashMap as BpfHashMap, MapData, MapError};
use mesh_abi::conntrack::SECOND;
use mesh_abi::dns::DnsBudget;
use mesh_abi::{Be32, map};
use mesh_process::clock::monotonic_now;
use mesh_process::limits::{OwnerKind, ReachedLimit, Resource};
use minicbor::{Decode, Encode};
use parking_lot::Mutex;

use crate::bpf::open_read_only;
use crate::table::{Client, NODE};

const DNS: Resource = Resource {
    name: "dns",
    finding: "exceeded its DNS limits in the last 5 minutes, so some of its queries failed; `meshctl dns watch` \
              shows the queries",
};

/// Time for which a task is reported after it has exceeded a limit, in minutes.
const REPORT_MINUTES: u64 = 5;
/// Maximum number of tasks in one report.
pub(crate) const REPORTED_MAX: usize = 16;

/// A task that has exceeded a DNS limit within the last five minutes.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LimitedTask {
    /// ID of the task.
    #[n(0)]
    pub task: String,
    /// Name of the task's service. It is empty for a standalone container.
    #[n(1)]
    pub service: String,
}

impl LimitedTask {
    /// Removes the characters that no name contains, and limits the lengths. meshd does not trust the DNS server.
    pub(crate) fn sanitized(self) -> Self {
        let is_allowed = |letter: &char| letter.is_ascii_alphanumeric() || "-_.".contains(*letter);
        let [task, service] = [self.task, self.service]
            .map(|name| name.chars().filter(is_allowed).take(128).collect::<String>());
        Self { task, service }
    }
}

impl From<LimitedTask> for ReachedLimit {
    fn from(LimitedTask { task, service }: LimitedTask) -> Self {
        let of = if service.is_empty() { "" } else { " of service " };
        Self {
            resource: DNS,
            owner: format!("task {task}{of}{service}"),
            owner_kind: OwnerKind::Member,
        }
    }
}

/// The time at which each client last exceeded a limit, in `CLOCK_MONOTONIC` nanoseconds.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    by_ebpf: Option<BpfHashMap<MapData, Be32, DnsBudget>>,
    by_server: Mutex<HashMap<IpAddr, u64>>,
}

impl Rejections {
    /// Opens the map of budgets that is pinned in `directory`. Fails without privileges.
    pub fn open(directory: &Path) -> Result<Self, MapError> {
        let budgets = open_read_only(&directory.join(map::DNS_BUDGETS))?;
        Ok(Self {
            by_ebpf: Some(budgets.try_into()?),
            by_server: Mutex::default(),
        })
    }

    /// Records that the server has rejected a query or a connection of `client`.
    pub fn record(&self, client: IpAddr) {
        let mut times = self.by_server.lock();
        let now = monotonic_now();
        if times.insert(client, now).is_none() {
            times.retain(|_, time| is_recent(*time, now));
        }
    }

    /// Returns the tasks among `clients` that have recently exceeded a limit.
    pub fn recent(&self, clients: &BTreeMap<Ipv4Addr, Client>) -> Vec<LimitedTask> {
        let now = monotonic_now();
        clients
            .iter()
            .filter(|(address, _)| **address != NODE && is_recent(self.latest(**address), now))
            .map(|(_, client)| LimitedTask {
                task: client.task.clone(),
                service: client.service.clone(),
            })
            .take(REPORTED_MAX)
            .collect()
    }

    /// Returns the time of the client's latest rejection, or 0 if there was none.
    fn latest(&self, client: Ipv4Addr) -> u64 {
        let budget = self
            .by_ebpf
            .as_ref()
            .and_then(|budgets| budgets.get(&Be32::from(client), 0).ok());
        let by_server = self
            .by_server
            .lock()
            .get(&IpAddr::V4(client))
            .copied()
            .unwrap_or(0);
        by_server.max(budget.map_or(0, |budget| budget.limited_at))
    }
}

fn is_recent(time: u64, now: u64) -> bool {
    time != 0 && now.saturating_sub(time) < REPORT_MINUTES * 60 * SECOND
}
