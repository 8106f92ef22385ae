//! Reads the service map's traffic counters ([`mesh_abi::edge`]). An edge is the traffic from one caller to one target.
//! This module resolves both ends of each edge to names, and deletes idle edges.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use aya::maps::{Array, MapData};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use mesh_abi::conntrack::{Direction, ENDING, Flow, FlowKey, Kind, State, TCP, UDP};
use mesh_abi::edge::{
    Counter, EDGES_LEN, EdgeCounters, EdgeKey, EdgeUsage, OUTSIDE, Quota, Target, TaskCounter, TaskCounters,
    client_group, outside_caller,
};
use mesh_abi::ipv6::{Address, is_handle};
use mesh_abi::net::GATEWAY_ENDPOINTS;
use mesh_abi::{Be32, map};
use mesh_traffic::{Counts, Edge, Party, Sample, WAITING_AFTER};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::bpf::maps::Hash;
use crate::bpf::pins::{BpfMapError, Pins};
use crate::clock::monotonic_now;
use crate::desired::{DesiredState, Endpoint, EndpointId};
use crate::reconciler::Applied;

/// Time after which an idle service map edge is deleted from the `EDGES` map. The edge then no longer counts against
/// the calling service's quota.
const IDLE_TIMEOUT: Duration = Duration::from_mins(2);

/// Enables or disables per-edge traffic counting in the eBPF programs.
pub(crate) fn set_enabled(pins: &Pins, is_enabled: bool) -> Result<(), BpfMapError> {
    let mut switch: Array<MapData, u32> = pins.open(map::EDGE_METRICS)?;
    switch
        .set(0, &u32::from(is_enabled), 0)
        .map_err(BpfMapError::new("write", map::EDGE_METRICS))
}

/// A table that maps the workload numbers in the traffic counters to a service and version. Clones share the table.
///
/// The table is updated with every applied state, so it also covers tasks that start and exit between two readings of
/// the counters.
#[derive(Clone, Default)]
pub(crate) struct Workloads(Arc<Mutex<WorkloadTable>>);

#[derive(Default)]
struct WorkloadTable {
    names: HashMap<u64, (Party, u64)>,
    /// The endpoints of the last applied state.
    endpoints: OrdMap<EndpointId, Endpoint>,
    /// Whether a state has been applied since meshd started.
    is_loaded: bool,
}

impl Workloads {
    /// Records the service and version of each endpoint that was added or changed since the previous call.
    pub fn learn(&self, state: &DesiredState) {
        let mut table = self.0.lock();
        table.is_loaded = true;
        let previous = std::mem::replace(&mut table.endpoints, state.endpoints.clone());
        for difference in previous.diff(&state.endpoints) {
            if let DiffItem::Add(_, new) | DiffItem::Update { new: (_, new), .. } = difference {
                table.names.insert(new.workload(), party(new));
            }
        }
    }

    fn get(&self, workload: u64) -> Option<(Party, u64)> {
        if workload == OUTSIDE || client_group(workload) != 0 {
            Some((Party::Outside, 0))
        } else {
            self.0.lock().names.get(&workload).cloned()
        }
    }

    /// Forgets the workloads that have no endpoint and are not in `used`.
    fn prune(&self, mut used: HashSet<u64>) {
        let mut table = self.0.lock();
        used.extend(table.endpoints.values().map(Endpoint::workload));
        table.names.retain(|workload, _| used.contains(workload));
    }
}

/// A reader of this node's traffic counters for the service map. Only one reader may be in use at a time.
pub struct EdgeReader {
    edges: Hash<EdgeKey, EdgeCounters>,
    quotas: Hash<u64, EdgeUsage>,
    tasks: Hash<u32, TaskCounters>,
    flows: Hash<FlowKey, Flow>,
    applied: watch::Receiver<Applied>,
    previous_tasks: HashMap<u32, TaskCounters>,
    /// The counters at the previous reading, and the time at which they last changed.
    previous: HashMap<EdgeKey, (Box<EdgeCounters>, Instant)>,
    workloads: Workloads,
    pruned: Instant,
}

impl EdgeReader {
    /// Opens the counter maps. Traffic that was counted earlier is not reported, because it is unknown when it
    /// occurred.
    pub(crate) fn open(
        pins: &Pins,
        applied: watch::Receiver<Applied>,
        workloads: Workloads,
    ) -> Result<Self, BpfMapError> {
        let (edges, quotas) = (Hash::open(pins, map::EDGES)?, Hash::open(pins, map::EDGE_QUOTAS)?);
        let (mut previous, now) = (HashMap::new(), Instant::now());
        edges.walk(|key, counters| previous.insert(key, (Box::new(counters), now)).is_none())?;
        let (tasks, flows) = (
            Hash::open(pins, map::TASK_TRAFFIC)?,
            Hash::open(pins, map::FLOWS)?,
        );
        Ok(Self {
            previous_tasks: tasks.read_all()?,
            edges,
            quotas,
            tasks,
            flows,
            applied,
            previous,
            workloads,
            pruned: now,
        })
    }

    /// Returns whether the `EDGES` map was full when it was last read. While the map is full, traffic on new service
    /// map edges is not counted.
    pub fn is_full(&self) -> bool {
        self.previous.len() >= EDGES_LEN as usize
    }

    /// Returns the traffic since the previous call. A destination outside the cluster is named by its address.
    /// Fails if the maps cannot be accessed.
    pub fn read(&mut self, now: Instant) -> Result<Vec<Sample>, BpfMapError> {
        let Applied {
            state: Some(_),
            services,
        } = self.applied.borrow().clone()
        else {
            return Ok(Vec::new());
        };
        let mut changed = Vec::new();
        self.edges.walk(|key, counters| {
            let (previous, at) = self.previous.entry(key).or_insert_with(|| (Box::default(), now));
            if **previous != counters {
                changed.push((key, counters.address, Counts::between(previous, &counters)));
                (**previous, *at) = (counters, now);
            }
            true
        })?;
        let sample = |(key, address, counts): (EdgeKey, Address, Counts)| {
            let number = u32::try_from(key.target).unwrap_or(0);
            let (target, version) = match key.kind {
                kind if kind == Target::Workload as u32 => self.workloads.get(key.target)?,
                kind if kind == Target::Frontend as u32 => {
                    (Party::Service(services.name(number)?.to_owned()), 0)
                }
                kind if kind == Target::Address as u32 => (
                    Party::External(external(Be32::new(number), address).to_string()),
                    0,
                ),
                _ => (Party::Other, 0),
            };
            let edge = Edge {
                caller: self.workloads.get(key.caller)?.0,
                target,
                port: key.port,
                udp: is_udp(&key),
            };
            Some(Sample {
                edge,
                version,
                client: client_group(key.caller),
                counts,
            })
        };
        let mut samples: Vec<_> = changed.into_iter().filter_map(sample).collect();
        self.read_tasks(&mut samples)?;
        self.delete_idle_edges(now)?;
        Ok(samples)
    }

    /// Appends the traffic of each task since the previous call. Responses below 500 are all counted as 2xx.
    fn read_tasks(&mut self, samples: &mut Vec<Sample>) -> Result<(), BpfMapError> {
        let previous = std::mem::replace(&mut self.previous_tasks, self.tasks.read_all()?);
        let endpoints = self.workloads.0.lock().endpoints.clone();
        for (id, new) in &self.previous_tasks {
            let old = previous.get(id).copied().unwrap_or_default();
            let count = |it: TaskCounter| new.counts[it as usize].saturating_sub(old.counts[it as usize]);
            match endpoints.get(id) {
                None if old == *new => self.tasks.remove(id)?,
                Some(endpoint) if old != *new => {
                    let responses = [
                        0,
                        count(TaskCounter::Served),
                        0,
                        0,
                        count(TaskCounter::ServerErrors),
                    ];
                    let counts = Counts {
                        opened: count(TaskCounter::Opened),
                        responses,
                        ..Counts::default()
                    };
                    samples.push(Sample {
                        edge: task_edge(endpoint),
                        version: 0,
                        client: 0,
                        counts,
                    });
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns whether the endpoints have been loaded. Until then, [`Self::gauges`] omits all connections.
    pub fn knows_endpoints(&self) -> bool {
        self.workloads.0.lock().is_loaded
    }

    /// Returns the numbers of open and waiting TCP connections for each edge and task. Walks the conntrack table.
    ///
    /// A connection to the request proxy counts only for its edge, and a connection from the proxy only for its task.
    pub fn gauges(&self) -> Result<Vec<Sample>, BpfMapError> {
        #[expect(
            clippy::cast_possible_truncation,
            reason = "`Flow::sent_at` has only the low 32 bits"
        )]
        let now = (monotonic_now() / 1000) as u32;
        let mut groups = HashMap::<_, Counts>::new();
        self.flows.walk(|key, flow| {
            let is = |kind: Kind| flow.kind == kind as u8;
            let is_open =
                key.protocol == TCP && flow.state == State::Established as u8 && flow.flags & ENDING == 0;
            let is_counted = !is(Kind::Remote) && flow.opener < GATEWAY_ENDPOINTS;
            if is_open && flow.direction == Direction::Forward as u8 && is_counted {
                let caller = (!is(Kind::Published)).then_some(flow.opener);
                let client = if is(Kind::Published) {
                    client_group(outside_caller(key.tuple.src.get()))
                } else {
                    0
                };
                let address = is(Kind::Egress).then(|| external(key.tuple.dst, flow.ends.outside));
                let proxied = is(Kind::ToProxy).then_some(flow.service);
                let port = if is(Kind::ToProxy) {
                    key.tuple.dport
                } else {
                    flow.rewrite.dport
                };
                let counts = groups
                    .entry((
                        caller,
                        client,
                        flow.backend,
                        address,
                        port.get(),
                        proxied,
                        is(Kind::FromProxy),
                    ))
                    .or_default();
                // A request that was sent during the walk has a negative age.
                let age = u128::try_from(now.wrapping_sub(flow.sent_at).cast_signed()).unwrap_or(0);
                counts.open += 1;
                counts.waiting += u64::from(flow.awaits_response() && age >= WAITING_AFTER.as_micros());
            }
            true
        })?;
        let endpoints = self.workloads.0.lock().endpoints.clone();
        let mut edges = BTreeMap::<_, Counts>::new();
        let services = Arc::clone(&self.applied.borrow().services);
        for ((caller, client, backend, address, port, proxied, is_from_proxy), counts) in groups {
            let caller = caller.map_or(Some(Party::Outside), |id| Some(party(endpoints.get(&id)?).0));
            let Some((caller, backend)) = caller.zip(endpoints.get(&backend)) else {
                continue;
            };
            let (target, version) = if let Some(address) = address {
                (Party::External(address.to_string()), 0)
            } else if let Some(service) = proxied {
                let Some(name) = services.name(service) else {
                    continue;
                };
                (Party::Service(name.to_owned()), 0)
            } else {
                edges.entry((task_edge(backend), 0, 0)).or_default().add(&counts);
                if is_from_proxy {
                    continue;
                }
                party(backend)
            };
            edges
                .entry((
                    Edge {
                        caller,
                        target,
                        port,
                        udp: false,
                    },
                    version,
                    client,
                ))
                .or_default()
                .add(&counts);
        }
        Ok(edges
            .into_iter()
            .map(|((edge, version, client), counts)| Sample {
                edge,
                version,
                client,
                counts,
            })
            .collect())
    }

    fn delete_idle_edges(&mut self, now: Instant) -> Result<(), BpfMapError> {
        for (key, _) in self
            .previous
            .extract_if(|_, (_, changed)| now - *changed >= IDLE_TIMEOUT)
        {
            self.edges.remove(&key)?;
        }
        if now - self.pruned >= IDLE_TIMEOUT {
            self.workloads.prune(
                self.previous
                    .keys()
                    .flat_map(|key| [key.caller, key.target])
                    .collect(),
            );
            self.pruned = now;
        }
        self.recount_quotas()
    }

    /// Recounts each caller's edges and corrects the `EDGE_QUOTAS` map. An edge counts against a different quota once
    /// its target has replied.
    fn recount_quotas(&mut self) -> Result<(), BpfMapError> {
        let mut usages = HashMap::<u64, EdgeUsage>::new();
        for (key, (counters, _)) in &self.previous {
            let has = |counter: Counter| counters.counts[counter as usize] != 0;
            let is_answered = has(Counter::Received) || (!is_udp(key) && has(Counter::Opened));
            usages.entry(key.caller).or_default().edges[Quota::of(key, is_answered) as usize] +=
                u32::from(key.kind != Target::Other as u32);
        }
        for (caller, stored) in self.quotas.read_all::<Vec<_>>()? {
            match usages.get(&caller) {
                Some(usage) if *usage == stored => {}
                Some(usage) => self.quotas.insert(caller, *usage)?,
                None => self.quotas.remove(&caller)?,
            }
        }
        Ok(())
    }
}

/// Returns the service of an endpoint's task, and the task's spec version.
fn party(endpoint: &Endpoint) -> (Party, u64) {
    endpoint.service.clone().map_or((Party::Container, 0), |name| {
        (Party::Service(name), endpoint.version)
    })
}

/// Returns the real address of a destination outside the cluster. `full` matters only if `short` is a handle.
fn external(short: Be32, full: Address) -> IpAddr {
    if is_handle(short) {
        Ipv6Addr::from(full).into()
    } else {
        Ipv4Addr::from(short).into()
    }
}

fn task_edge(endpoint: &Endpoint) -> Edge {
    Edge {
        caller: party(endpoint).0,
        target: Party::Task(endpoint.task.clone()),
        port: 0,
        udp: false,
    }
}

fn is_udp(key: &EdgeKey) -> bool {
    key.protocol == u16::from(UDP)
}
