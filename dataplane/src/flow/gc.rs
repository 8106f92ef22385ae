//! Garbage collector for the conntrack maps.
//!
//! A flow is deleted once it has been idle for longer than the timeout for its protocol and state. An established TCP
//! connection is not deleted while the local task still has a socket for it, however long it has been idle.
//! Flows of removed tasks expire early. After each pass, the collector renews the [`budgets`].

use std::collections::HashMap as Remembered;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use mesh_abi::addressing::{LOOPBACK_CLIENT, TASK_CLIENT};
use mesh_abi::budget::Owner;
use mesh_abi::conntrack::{self, Direction, Flow, FlowKey, Kind, SECOND, State, TCP, idle_limit};
use mesh_abi::net::NodeAddress;
use mesh_abi::{Be32, map};
use mesh_process::essential;
use mesh_process::limits::Resource;
use tokio::sync::watch;

use super::allowances;
use super::budgets::{self, Census};
use super::connection_counts::Recount;
use super::task_sockets::{SocketState, TaskSockets};
use crate::bpf::maps::Hash;
use crate::bpf::pins::{BpfMapError, Pins};
use crate::clock::monotonic_now;
use crate::desired::DesiredState;
use crate::map_usage::FlowTable;
use crate::reconciler::Applied;

/// Interval between garbage collection passes.
const GC_INTERVAL: Duration = Duration::from_secs(5);

/// Idle timeout in nanoseconds for flows that may be abandoned, and for closed connections while the `FLOWS` map is
/// more than half full.
const PRESSURE_TIMEOUT: u64 = 5 * SECOND;

/// Idle timeout in nanoseconds for connections that this node forwards for a client at its limit. If such a connection
/// is real, its next segment starts a search for the backend (`ebpf/programs/src/lb/owner_search.rs`).
const FORWARDED_TIMEOUT: u64 = 60 * SECOND;

const FAKE_CONNECTIONS: Resource = Resource {
    name: "fake-connections",
    finding: "filled the connection table with connections that no task has accepted, which meshd deletes: block \
              the address",
};

/// Number of fake connections that one pass must delete before their client is named.
const FAKE_CONNECTIONS_MIN: u32 = 256;

/// Delay in nanoseconds before the garbage collector checks a conntrack entry again. It applies to an entry that has
/// exceeded its idle timeout, but whose flow was found to be still in use.
const RECHECK_AFTER: u64 = 60 * SECOND;

/// Maximum number of timed-out entries that one scan of a map gathers for deletion.
const BATCH_SIZE: usize = 16_384;

/// Usage of one conntrack map.
#[derive(Debug, Clone)]
struct TableUsage {
    table: &'static str,
    limit: u64,
    /// Number of entries in the map. Each garbage collection pass counts them, because the kernel does not report this
    /// number.
    entries: Arc<AtomicU64>,
}

/// Handle to the conntrack garbage collection thread. Dropping it stops the thread.
#[derive(Debug)]
pub struct Collector {
    stop: Arc<AtomicBool>,
    collected: Arc<AtomicU64>,
    usages: Vec<TableUsage>,
    thread: Option<JoinHandle<()>>,
}

impl Collector {
    /// Starts the conntrack garbage collection thread.
    pub fn start(
        pins: &Pins,
        applied: watch::Receiver<Applied>,
    ) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let stop = Arc::new(AtomicBool::new(false));
        let collected = Arc::new(AtomicU64::new(0));
        let maps = map::FLOW_MAPS.into_iter().map(|name| FlowMap::open(pins, name));
        let (mut maps, mut tasks) = (maps.collect::<Result<Vec<_>, _>>()?, TaskSockets::new(applied.clone()));
        let usages = maps.iter().map(|map| map.usage.clone()).collect();
        let (stopped, count) = (Arc::clone(&stop), Arc::clone(&collected));
        let pins = pins.clone();
        let capacity =
            u64::from(pins.entries(map::FLOWS).ok_or("cannot read the capacity of the FLOWS map")?);
        let thread = thread::Builder::new().name("flow-gc".to_owned()).spawn(move || {
            let _guard = essential::Guard("conntrack garbage collector");
            let (mut blocked, mut previous) = (Vec::new(), monotonic_now());
            while !stopped.load(Ordering::Relaxed) {
                let now = monotonic_now();
                let state = applied.borrow().state.clone();
                match pass(&mut maps, &mut tasks, state.as_ref(), &blocked, now) {
                    Ok(gone) => {
                        count.fetch_add(gone, Ordering::Relaxed);
                    }
                    Err(error) => tracing::warn!(%error, "cannot delete expired conntrack entries"),
                }
                blocked = recount(&pins, capacity, state.as_deref()).unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot renew the budgets and counts of the connection table");
                    Vec::new()
                });
                if let Err(error) = allowances::report(&pins, state.as_deref(), previous) {
                    tracing::warn!(%error, "cannot read the allowances of tasks and clients");
                }
                if let Some(state) = &state {
                    crate::policy::report_limits(state);
                    crate::steering::report_limits(state);
                }
                // The programs read a coarse clock, which can be slightly behind.
                previous = now.saturating_sub(SECOND);
                thread::park_timeout(GC_INTERVAL);
            }
        })?;
        Ok(Self { stop, collected, usages, thread: Some(thread) })
    }

    /// Returns the usage of each conntrack map as of the last garbage collection pass.
    pub fn tables(&self) -> Vec<FlowTable> {
        let read = |usage: &TableUsage| FlowTable {
            name: usage.table,
            entries: usage.entries.load(Ordering::Relaxed),
            limit: usage.limit,
        };
        self.usages.iter().map(read).collect()
    }

    /// Returns the number of entries deleted so far.
    pub fn collected(&self) -> u64 {
        self.collected.load(Ordering::Relaxed)
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            if thread.join().is_err() {
                tracing::error!("conntrack garbage collector panicked");
            }
        }
    }
}

/// Walks `FLOWS` once to renew the budgets and the connection counts of backends. Returns the addresses of the blocked
/// clients, except those on this node, for whose connections the programs never search.
fn recount(pins: &Pins, capacity: u64, state: Option<&DesiredState>) -> Result<Vec<Be32>, BpfMapError> {
    let (mut census, mut counts) = (Census::new(capacity), Recount::start(pins)?);
    Hash::open(pins, map::FLOWS)?.walk(|key: FlowKey, flow: Flow| {
        if flow.direction == Direction::Forward as u8 {
            census.add_flow(&key, &flow);
            counts.add(&key, &flow);
        }
        true
    })?;
    let blocked = budgets::grant(pins, &census, state)?;
    counts.write()?;
    let own = Hash::<Be32, NodeAddress>::open(pins, map::NODE_ADDRESSES)?;
    let clients =
        blocked.iter().filter(|owner| owner.group() == Owner::CLIENTS).map(|owner| Be32::new(owner.id));
    Ok(clients.filter(|it| !matches!(*it, LOOPBACK_CLIENT | TASK_CLIENT) && own.get(it).is_none()).collect())
}

/// Deletes every flow that has ended, and returns the number of deleted entries.
fn pass(
    maps: &mut [FlowMap],
    tasks: &mut TaskSockets,
    state: Option<&Arc<DesiredState>>,
    blocked: &[Be32],
    now: u64,
) -> Result<u64, BpfMapError> {
    let tasks_loaded = tasks.begin();
    let delete = |map: &mut FlowMap| {
        map.tasks_loaded = tasks_loaded;
        map.state = state.cloned();
        blocked.clone_into(&mut map.blocked);
        map.still_in_use.retain(|_, since| now.saturating_sub(*since) < RECHECK_AFTER);
        map.delete_idle(now, tasks)
    };
    let deleted = maps.iter_mut().map(delete).sum();
    tasks.end();
    deleted
}

struct FlowMap {
    map: Hash<FlowKey, Flow>,
    usage: TableUsage,
    /// Half of the map's capacity, or `usize::MAX` for an LRU map. Closed flows expire early while the map has more
    /// entries than this.
    half: usize,
    /// Whether the map was more than half full in the last garbage collection pass.
    under_pressure: bool,
    /// Whether the list of local tasks has been loaded. The garbage collector needs the list to check whether a task
    /// still has a socket for a flow.
    tasks_loaded: bool,
    /// The applied state at the start of the current pass.
    state: Option<Arc<DesiredState>>,
    /// The outside clients that were at their limit after the previous pass.
    blocked: Vec<Be32>,
    /// Conntrack entries that have timed out but were kept because their flow is still in use. Each value is the time
    /// at which the flow was found to be in use.
    still_in_use: Remembered<FlowKey, u64>,
}

/// Returns whether the local task's sockets must be queried to find out if this TCP connection has ended.
fn needs_socket_check(key: &FlowKey, flow: &Flow) -> bool {
    let proven = key.protocol == TCP && flow.state >= State::Established as u8;
    proven && !flow.is_over() && flow.kind != Kind::Remote as u8
}

impl FlowMap {
    fn open(pins: &Pins, name: &'static str) -> Result<Self, BpfMapError> {
        let limit = pins.entries(name);
        // Only the `FLOWS` map needs early expiry when it fills up. The other conntrack maps are LRU maps, from which
        // the kernel evicts entries.
        let capacity = limit.filter(|_| name == map::FLOWS);
        let half = capacity.map_or(usize::MAX, |entries| entries as usize / 2);
        let usage = TableUsage {
            table: FlowTable::name_of(name),
            limit: limit.unwrap_or_default().into(),
            entries: Arc::default(),
        };
        let still_in_use = Remembered::new();
        Ok(Self {
            map: Hash::open(pins, name)?,
            usage,
            half,
            under_pressure: false,
            tasks_loaded: false,
            state: None,
            blocked: Vec::new(),
            still_in_use,
        })
    }

    /// Deletes the expired flows in batches and returns the number of deleted entries.
    fn delete_idle(&mut self, now: u64, tasks: &mut TaskSockets) -> Result<u64, BpfMapError> {
        let (mut total, mut fakes) = (0, Remembered::<Owner, u32>::new());
        loop {
            let (mut seen, mut found, before) = (0, Vec::new(), total);
            self.map.walk(|key, flow| {
                seen += 1;
                if self.is_idle(&key, &flow, now) && !self.still_in_use.contains_key(&key) {
                    found.push((key, flow));
                }
                found.len() < BATCH_SIZE
            })?;
            for (key, flow) in &found {
                let partner = flow.partner(key.protocol);
                // Keep this timed-out conntrack entry if the entry for the flow's opposite direction was recently found
                // to be in use.
                if self.still_in_use.contains_key(&partner) {
                    self.still_in_use.insert(*key, now);
                    continue;
                }
                let Some(latest) = self.map.get(key) else { continue };
                // Check the timeout again with the freshly read entry, because a packet may have refreshed it since the
                // map was scanned.
                let in_use = !self.is_idle(key, &latest, now) || self.is_in_use(&partner, now);
                let is_suspect = || self.is_only_suspect(key, &latest, now);
                let socket = (!in_use && needs_socket_check(key, flow)).then(|| tasks.state(key, flow));
                if in_use
                    || socket == Some(SocketState::Open)
                    || (socket == Some(SocketState::Absent) && is_suspect())
                {
                    self.still_in_use.insert(*key, now);
                    continue;
                }
                if latest.flags & conntrack::ENDING == 0 && socket.is_some() && is_suspect() {
                    *fakes.entry(Owner::of(key, flow)).or_default() += 1;
                }
                total += u64::from(self.map.take(&partner)?) + u64::from(self.map.take(key)?);
            }
            if found.len() < BATCH_SIZE {
                self.under_pressure = seen > self.half;
                let left = (seen as u64).saturating_sub(total - before);
                self.usage.entries.store(left, Ordering::Relaxed);
                for (client, _) in fakes.into_iter().filter(|(_, count)| *count >= FAKE_CONNECTIONS_MIN) {
                    FAKE_CONNECTIONS.reached(budgets::name(client, None));
                }
                return Ok(total);
            }
        }
    }

    /// Returns whether the conntrack entry for `key` exists and has not exceeded its idle timeout.
    fn is_in_use(&self, key: &FlowKey, now: u64) -> bool {
        self.map.get(key).is_some_and(|flow| !self.is_idle(key, &flow, now))
    }

    /// Returns whether a connection to a published port counts as idle only because it may be fake. A task that does
    /// not listen on the port may forward such a connection.
    fn is_only_suspect(&self, key: &FlowKey, flow: &Flow, now: u64) -> bool {
        let partner = self.map.get(&flow.partner(key.protocol));
        let latest = Flow { seen: flow.seen.max(partner.map_or(0, |partner| partner.seen)), ..*flow };
        flow.kind == Kind::Published as u8 && !self.has_timed_out(key, &latest, now, false)
    }

    /// Returns whether the entry has been idle for longer than its timeout.
    fn is_idle(&self, key: &FlowKey, flow: &Flow, now: u64) -> bool {
        self.has_timed_out(key, flow, now, self.under_pressure)
            || is_forwarded_excess(key, flow, &self.blocked, now)
    }

    /// Implements [`Self::is_idle`]. `suspects_fakes` shortens the timeout of connections to published ports.
    fn has_timed_out(&self, key: &FlowKey, flow: &Flow, now: u64, suspects_fakes: bool) -> bool {
        let closed = flow.state == State::Closing as u8;
        let ending = key.protocol == TCP
            && (closed || (flow.state == State::Established as u8 && flow.flags & conntrack::ENDING != 0));
        // A fully closed TCP connection gets a short timeout. A connection that is half-closed or was reset from
        // outside the cluster may still be in use. It gets the short timeout only in these cases:
        //
        // - The flow goes to another node, and the conntrack map is more than half full.
        // - The flow belongs to a local task, and the list of local tasks has been loaded. The garbage collector uses
        //   that list to check for an open socket before it deletes the flow.
        let may_expire_early =
            if flow.kind == Kind::Remote as u8 { self.under_pressure } else { self.tasks_loaded };
        let exists = |id: u32| self.state.as_ref().is_none_or(|state| state.endpoints.contains_key(&id));
        let idle = now.saturating_sub(flow.seen);
        if idle > PRESSURE_TIMEOUT && self.tasks_loaded && may_be_abandoned(flow, suspects_fakes, exists) {
            return true;
        }
        let limit = if ending && (flow.is_over() || may_expire_early) {
            if closed && self.under_pressure { PRESSURE_TIMEOUT } else { conntrack::CLOSED_LIMIT }
        } else {
            idle_limit(key.protocol, flow.state, flow.flags)
        };
        idle > limit
    }
}

/// Returns whether `flow` is an idle connection that this node forwards for one of the `blocked` clients.
fn is_forwarded_excess(key: &FlowKey, flow: &Flow, blocked: &[Be32], now: u64) -> bool {
    flow.kind == Kind::Remote as u8
        && key.protocol == TCP
        && now.saturating_sub(flow.seen) > FORWARDED_TIMEOUT
        && blocked.contains(&key.tuple.src)
}

/// Returns whether an open flow should expire early unless its task has a socket for it. `exists` returns whether an
/// endpoint ID is still in use.
fn may_be_abandoned(flow: &Flow, under_pressure: bool, exists: impl Fn(u32) -> bool) -> bool {
    if flow.state < State::Established as u8 || flow.is_over() {
        false
    } else if flow.kind == Kind::Published as u8 {
        // A client can complete the handshake with an ACK that the task's kernel discards.
        under_pressure || !exists(flow.backend)
    } else if flow.kind == Kind::Remote as u8 {
        // The backend may be missing only because its node is unreachable for a while.
        under_pressure && !exists(flow.backend)
    } else {
        flow.opener != 0 && !exists(flow.opener)
    }
}

#[cfg(test)]
mod tests {
    use mesh_abi::conntrack::Tuple;

    use super::*;

    #[test]
    fn only_idle_forwarded_connections_of_blocked_client_expire() {
        let key = |client| FlowKey::new(0, Tuple { src: Be32::new(client), ..Tuple::default() }, TCP);
        let cases =
            [(1, Kind::Remote, 61), (2, Kind::Remote, 61), (1, Kind::Published, 61), (1, Kind::Remote, 59)];
        let expired = cases.map(|(client, kind, idle)| {
            let flow = Flow { kind: kind as u8, ..Flow::default() };
            is_forwarded_excess(&key(client), &flow, &[Be32::new(1)], idle * SECOND)
        });
        assert_eq!(expired, [true, false, false, false]);
    }

    #[test]
    fn flows_expire_early_after_task_removal_or_under_pressure() {
        for (kind, expected) in [
            (Kind::Published, [false, true, true, true]),
            (Kind::Remote, [false, false, false, true]),
            (Kind::Vip, [false, false, true, true]),
        ] {
            let flow =
                Flow { kind: kind as u8, state: State::Established as u8, opener: 1, ..Flow::default() };
            let cases = [(false, true), (true, true), (false, false), (true, false)];
            let found = cases.map(|(pressure, exists)| may_be_abandoned(&flow, pressure, |_| exists));
            assert_eq!(found, expected, "{kind:?}");
        }
    }
}
