//! The figures in Prometheus' text format. What Swarm measures, too, has Swarm's name (`swarm_…`).

use std::collections::BTreeMap;
use std::fmt;

use mesh_core::object::TaskState;
use mesh_dataplane::{Counters, Holdings};
use mesh_dns::stats::Stats;
use mesh_raft::RaftRole;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric, prometheus_text};
use prometheus_client::metrics::TypedMetric;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::metrics::figures::{ClusterFigures, Figures, NodeFigures, RaftFigures};
use crate::metrics::process::ProcessFigures;

/// Services that are told by name at most.
const NAMED_SERVICES: usize = 100;

/// The path of questions that programs have answered ([`Counters::paths`]).
const ANSWERED_BY_PROGRAMS: &str = "dns-own-name";

impl Figures {
    /// The text.
    pub fn into_text(self) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _ = prometheus_text::encode(&mut text, &registry);
        text
    }
}

impl Collector for Figures {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let to = &mut Families(encoder);
        if let Some(process) = ProcessFigures::read() {
            write_process(to, &process)?;
        }
        write_node(to, &self.node)?;
        if let Some((counters, holdings)) = &self.dataplane {
            write_traffic(to, counters)?;
            write_holdings(to, holdings)?;
        }
        write_dns(to, self.dataplane.as_ref().map(|(counters, _)| counters), self.dns.as_ref())?;
        if let Some(raft) = &self.raft {
            write_raft(to, raft)?;
        }
        self.cluster.as_ref().map_or(Ok(()), |cluster| write_cluster(to, cluster))
    }
}

/// Writes one family after the other. The library puts `_total` behind the names of counters.
struct Families<'a>(DescriptorEncoder<'a>);

impl Families<'_> {
    /// A family of one.
    fn one<M: EncodeMetric + TypedMetric>(&mut self, name: &str, help: &str, metric: &M) -> fmt::Result {
        metric.encode(self.0.encode_descriptor(name, help, None, M::TYPE)?)
    }

    /// One that is or is not so.
    fn flag(&mut self, name: &str, help: &str, is_so: bool) -> fmt::Result {
        self.one(name, help, &ConstGauge::new(u64::from(is_so)))
    }

    /// A family whose members differ by one label.
    fn each<'v, M: EncodeMetric + TypedMetric>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        metric: fn(u64) -> M,
        values: impl IntoIterator<Item = (&'v str, u64)>,
    ) -> fmt::Result {
        let values = values.into_iter().map(|(member, value)| ([(label, member)], metric(value)));
        self.family(name, help, values)
    }

    fn family<L: EncodeLabelSet, M: EncodeMetric + TypedMetric>(
        &mut self,
        name: &str,
        help: &str,
        members: impl IntoIterator<Item = (L, M)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, M::TYPE)?;
        members.into_iter().try_for_each(|(labels, metric)| metric.encode(family.encode_family(&labels)?))
    }
}

/// Counts by state, with 0 for states that nothing is in.
fn by_state(
    counts: &BTreeMap<TaskState, u64>,
    first: TaskState,
    last: TaskState,
) -> impl Iterator<Item = (&'static str, u64)> + '_ {
    // No task is in the state that only says what is wanted.
    let states = TaskState::ALL.into_iter().filter(|state| *state != TaskState::Remove);
    let states = states.filter(move |state| (first..=last).contains(state));
    states.map(|state| (state.as_str(), counts.get(&state).copied().unwrap_or_default()))
}

fn write_process(to: &mut Families<'_>, process: &ProcessFigures) -> fmt::Result {
    let cpu = ConstCounter::new(process.cpu.as_secs_f64());
    to.one("process_cpu_seconds", "Time that processors have spent on meshd.", &cpu)?;
    let resident = ConstGauge::new(process.resident);
    to.one("process_resident_memory_bytes", "Memory that meshd has.", &resident)?;
    let open = ConstGauge::new(process.descriptors);
    to.one("process_open_fds", "File descriptors that meshd has open.", &open)?;
    let limit = ConstGauge::new(process.descriptors_limit);
    to.one("process_max_fds", "File descriptors that meshd may have open.", &limit)?;
    let started = ConstGauge::new(process.started.as_secs_f64());
    to.one("process_start_time_seconds", "When meshd was started, since the Unix epoch.", &started)
}

fn write_node(to: &mut Families<'_>, node: &NodeFigures) -> fmt::Result {
    let version = [(env!("CARGO_PKG_VERSION"), 1)];
    to.each("mesh_build_info", "The version of meshd.", "version", ConstGauge::new, version)?;
    let ids = node.ids.map(|(cluster, node)| {
        ([("swarm_id", cluster.to_string()), ("node_id", node.to_string())], ConstGauge::new(1_u64))
    });
    to.family("swarm_node_info", "The cluster that this node is in, and its ID there.", ids)?;
    to.flag("swarm_node_manager", "Whether this node is a manager.", node.is_manager)?;
    let help = "Whether this node works: it is in a cluster, unlocked, and a manager serves it.";
    to.flag("mesh_node_active", help, node.is_active)?;
    if let Some(ends) = node.certificate_ends {
        let help = "When this node's certificate ends, since the Unix epoch. It is renewed by itself.";
        to.one("mesh_node_certificate_expiry_timestamp_seconds", help, &ConstGauge::new(ends))?;
    }
    let help = "Tasks of this node by state; ended ones as long as the managers keep them.";
    let states = by_state(&node.tasks, TaskState::Accepted, TaskState::Rejected);
    to.each("mesh_node_tasks", help, "state", ConstGauge::new, states)?;
    let help = "Tasks that have ended on this node since meshd was started, by how. Services replace those that failed.";
    let states = by_state(&node.ended_tasks, TaskState::Complete, TaskState::Rejected);
    to.each("mesh_node_tasks_ended", help, "state", ConstCounter::new, states)
}

fn write_traffic(to: &mut Families<'_>, counters: &Counters) -> fmt::Result {
    let packets = counters.paths.iter().map(|(path, traffic)| (*path, traffic.packets));
    let help = "Packets that the BPF programs have handled, by their path.";
    to.each("mesh_dataplane_packets", help, "path", ConstCounter::new, packets)?;
    let bytes = counters.paths.iter().map(|(path, traffic)| (*path, traffic.bytes));
    let help = "Bytes of these packets.";
    to.each("mesh_dataplane_bytes", help, "path", ConstCounter::new, bytes)?;
    let drops = counters.drops.iter().map(|(reason, count)| (*reason, *count));
    let help = "Packets that the BPF programs have dropped, by the reason.";
    to.each("mesh_dataplane_dropped_packets", help, "reason", ConstCounter::new, drops)?;
    let help = "Devices, programs and map entries that somebody else had changed and meshd has repaired.";
    to.one("mesh_dataplane_repairs", help, &ConstCounter::new(counters.healed))
}

fn write_holdings(to: &mut Families<'_>, holdings: &Holdings) -> fmt::Result {
    let frontends = [("vip", holdings.vips), ("published", holdings.published_ports)];
    let help = "Virtual addresses and published ports that this node balances.";
    to.each("mesh_dataplane_frontends", help, "kind", ConstGauge::new, frontends)?;
    let backends = [("vip", holdings.vip_backends), ("published", holdings.published_backends)];
    let help = "Backends of these frontends that take new connections.";
    to.each("mesh_dataplane_backends", help, "kind", ConstGauge::new, backends)?;
    let endpoints = [("local", holdings.local_endpoints), ("remote", holdings.remote_endpoints)];
    let help = "Addresses of tasks that this node knows, on itself and on other nodes.";
    to.each("mesh_dataplane_endpoints", help, "location", ConstGauge::new, endpoints)?;
    let entries = holdings.flow_tables.iter().map(|table| (table.name, table.entries));
    let help = "Entries in the tables of flows; a connection has two.";
    to.each("mesh_dataplane_flow_entries", help, "table", ConstGauge::new, entries)?;
    let limits = holdings.flow_tables.iter().map(|table| (table.name, table.limit));
    let help = "Entries that the tables of flows have room for.";
    to.each("mesh_dataplane_flow_entries_limit", help, "table", ConstGauge::new, limits)
}

fn write_dns(to: &mut Families<'_>, counters: Option<&Counters>, dns: Option<&Stats>) -> fmt::Result {
    let by_programs = counters.and_then(|counters| counters.paths.get(ANSWERED_BY_PROGRAMS));
    let by_programs = by_programs.map(|traffic| ("kernel", traffic.packets));
    let by_server = dns.map(|dns| {
        [
            ("own", dns.own),
            ("nxdomain", dns.nxdomain),
            ("cached", dns.cached),
            ("forwarded", dns.forwarded),
            ("refused", dns.refused),
            ("malformed", dns.malformed),
            ("limited", dns.limited),
        ]
    });
    let answers = by_programs.into_iter().chain(by_server.into_iter().flatten());
    let help = "Questions of tasks for names, by who or what has answered them.";
    to.each("mesh_dns_questions", help, "answer", ConstCounter::new, answers)?;
    let Some(dns) = dns else { return Ok(()) };
    let help = "Forwarded questions that no upstream server has answered.";
    to.one("mesh_dns_upstream_failures", help, &ConstCounter::new(dns.failed))
}

fn write_raft(to: &mut Families<'_>, raft: &RaftFigures) -> fmt::Result {
    let RaftFigures { status, commit_latency } = raft;
    let leads = status.role == RaftRole::Leader;
    to.flag("swarm_manager_leader", "Whether this manager leads.", leads)?;
    let help = "Whether this manager knows a leader; without one nothing can be changed.";
    to.flag("mesh_raft_has_leader", help, status.leader.is_some())?;
    let help = "Whether this manager can write: its disk has room and answers.";
    to.flag("mesh_raft_writable", help, status.alarm.is_none())?;
    to.one("mesh_raft_term", "Term of raft, which counts elections.", &ConstGauge::new(status.term))?;
    let help = "Time from a change that this manager proposed to its commit.";
    to.one("swarm_raft_transaction_latency_seconds", help, commit_latency)
}

fn write_cluster(to: &mut Families<'_>, cluster: &ClusterFigures) -> fmt::Result {
    let index = ConstGauge::new(cluster.index);
    to.one("mesh_raft_applied_index", "The last log entry that this manager has applied.", &index)?;
    let help = "Nodes of the cluster by state.";
    to.each("swarm_manager_nodes", help, "state", ConstGauge::new, cluster.nodes.iter().copied())?;
    let services = ConstGauge::new(cluster.services);
    to.one("mesh_cluster_services", "Services of the cluster.", &services)?;
    let help = "Tasks of the cluster by state; ended ones as long as the managers keep them.";
    let states = by_state(&cluster.tasks, TaskState::New, TaskState::Orphaned);
    to.each("mesh_cluster_tasks", help, "state", ConstGauge::new, states)?;
    let degraded = ConstGauge::new(cluster.missing_tasks.len() as u64);
    let help = "Services that have fewer running tasks than they should.";
    to.one("mesh_cluster_degraded_services", help, &degraded)?;
    let missing = cluster.missing_tasks.iter().take(NAMED_SERVICES);
    let help = "Running tasks that a service lacks; told of the first 100 such services alone.";
    let missing = missing.map(|(service, count)| (service.as_str(), *count));
    to.each("mesh_service_missing_tasks", help, "service", ConstGauge::new, missing)
}
