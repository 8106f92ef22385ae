//! Encodes the metrics in the Prometheus text format. Metrics that Swarm also exports keep Swarm's names (`swarm_…`).

mod edges;

use std::collections::BTreeMap;
use std::fmt;

use mesh_api::status::Problem;
use mesh_dataplane::policy::{PolicyCount, Verdict};
use mesh_dataplane::{Counters, MapUsage};
use mesh_dns::stats::Stats;
use mesh_manager::jobs::monitor::Check;
use mesh_model::engine_info::GatewayStatus;
use mesh_model::object::{ScheduleStatus, TaskState};
use mesh_model::time::Timestamp;
use mesh_process::limits::ReachedLimit;
use mesh_raft::RaftRole;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric, prometheus_text};
use prometheus_client::metrics::TypedMetric;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::process::ProcessMetrics;
use super::values::{ClusterMetrics, Metrics, NodeMetrics, RaftMetrics};

/// Maximum number of services that get a series in the `mesh_service_missing_tasks` metric.
const LISTED_SERVICES_MAX: usize = 100;

/// The key in [`Counters::paths`] that counts the DNS queries answered directly by the eBPF programs.
const EBPF_DNS_PATH: &str = "dns-own-name";

impl Metrics {
    /// Encodes the metrics in the Prometheus text format.
    pub fn into_text(self) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _ = prometheus_text::encode(&mut text, &registry);
        text
    }
}

impl Collector for Metrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let to = &mut Families(encoder);
        if let Some(process) = ProcessMetrics::read() {
            write_process(to, &process)?;
        }
        write_node(to, &self.node)?;
        if let Some((counters, usage)) = &self.dataplane {
            write_traffic(to, counters)?;
            write_map_usage(to, usage)?;
            write_policy(to, &self.policy, &self.gateway_policy)?;
            edges::write(to, &self.edges)?;
        }
        write_dns(
            to,
            self.dataplane.as_ref().map(|(counters, _)| counters),
            self.dns.as_ref(),
        )?;
        write_reached_limits(to, &self.reached_limits)?;
        if let Some(raft) = &self.raft {
            write_raft(to, raft)?;
        }
        if let Some(check) = &self.check {
            write_problems(to, check)?;
        }
        self.cluster
            .as_ref()
            .map_or(Ok(()), |cluster| write_cluster(to, cluster))
    }
}

/// A writer for Prometheus metric families. The underlying encoder appends `_total` to counter names.
struct Families<'a>(DescriptorEncoder<'a>);

impl Families<'_> {
    /// Writes a metric without labels.
    fn one<M: EncodeMetric + TypedMetric>(&mut self, name: &str, help: &str, metric: &M) -> fmt::Result {
        metric.encode(self.0.encode_descriptor(name, help, None, M::TYPE)?)
    }

    /// Writes a gauge that is 1 for true and 0 for false.
    fn flag(&mut self, name: &str, help: &str, is_set: bool) -> fmt::Result {
        self.one(name, help, &ConstGauge::new(u64::from(is_set)))
    }

    /// Writes a metric family with one sample per value of `label`.
    fn each<'v, M: EncodeMetric + TypedMetric>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        metric: fn(u64) -> M,
        values: impl IntoIterator<Item = (&'v str, u64)>,
    ) -> fmt::Result {
        let values = values
            .into_iter()
            .map(|(member, value)| ([(label, member)], metric(value)));
        self.family(name, help, values)
    }

    fn family<L: EncodeLabelSet, M: EncodeMetric + TypedMetric>(
        &mut self,
        name: &str,
        help: &str,
        members: impl IntoIterator<Item = (L, M)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, M::TYPE)?;
        members
            .into_iter()
            .try_for_each(|(labels, metric)| metric.encode(family.encode_family(&labels)?))
    }
}

/// Returns the name and task count of each task state in `first..=last`. A state that is missing from `counts` has the
/// count 0.
fn by_state(
    counts: &BTreeMap<TaskState, u64>,
    first: TaskState,
    last: TaskState,
) -> impl Iterator<Item = (&'static str, u64)> + '_ {
    // Skip `Remove`. It is only used as a desired state and is never a task's actual state.
    let states = TaskState::ALL
        .into_iter()
        .filter(|state| *state != TaskState::Remove);
    let states = states.filter(move |state| (first..=last).contains(state));
    states.map(|state| (state.as_str(), counts.get(&state).copied().unwrap_or_default()))
}

fn write_policy(to: &mut Families<'_>, dataplane: &[PolicyCount], gateway: &[PolicyCount]) -> fmt::Result {
    let mut totals = BTreeMap::<_, u64>::new();
    let counts = dataplane
        .iter()
        .map(|it| ("dataplane", it))
        .chain(gateway.iter().map(|it| ("gateway", it)));
    for (
        enforcer,
        PolicyCount {
            service,
            label,
            verdict,
            count,
        },
    ) in counts
    {
        let action = match verdict {
            Verdict::Denied => "deny",
            Verdict::Audited => "audit",
            _ => continue,
        };
        let total = totals
            .entry([
                ("service", service.as_str()),
                ("label", label.key()),
                ("action", action),
                ("enforcer", enforcer),
            ])
            .or_default();
        *total = total.saturating_add(*count);
    }
    let help =
        "Number of packets, DNS queries and requests that matched no rule of a service's network policy.";
    to.family(
        "mesh_policy_violations",
        help,
        totals
            .into_iter()
            .map(|(labels, count)| (labels, ConstCounter::new(count))),
    )
}

fn write_process(to: &mut Families<'_>, process: &ProcessMetrics) -> fmt::Result {
    let cpu = ConstCounter::new(process.cpu.as_secs_f64());
    to.one(
        "process_cpu_seconds",
        "Total user and system CPU time of meshd, in seconds.",
        &cpu,
    )?;
    let resident = ConstGauge::new(process.resident);
    to.one(
        "process_resident_memory_bytes",
        "Resident memory of meshd, in bytes.",
        &resident,
    )?;
    let open = ConstGauge::new(process.descriptors);
    to.one(
        "process_open_fds",
        "Number of file descriptors that meshd has open.",
        &open,
    )?;
    let limit = ConstGauge::new(process.descriptors_limit);
    to.one(
        "process_max_fds",
        "Maximum number of file descriptors that meshd can open.",
        &limit,
    )?;
    let started = ConstGauge::new(process.started.as_secs_f64());
    to.one(
        "process_start_time_seconds",
        "Start time of meshd, in seconds since the Unix epoch.",
        &started,
    )
}

fn write_node(to: &mut Families<'_>, node: &NodeMetrics) -> fmt::Result {
    let version = [(env!("CARGO_PKG_VERSION"), 1)];
    to.each(
        "mesh_build_info",
        "The version of meshd, as a label. The value is always 1.",
        "version",
        ConstGauge::new,
        version,
    )?;
    let ids = node.ids.map(|(cluster, node)| {
        (
            [("swarm_id", cluster.to_string()), ("node_id", node.to_string())],
            ConstGauge::new(1_u64),
        )
    });
    to.family(
        "swarm_node_info",
        "The IDs of this node and its cluster, as labels. The value is always 1.",
        ids,
    )?;
    to.flag(
        "swarm_node_manager",
        "Whether this node is a manager.",
        node.is_manager,
    )?;
    let help = "Whether this node is in a cluster, is unlocked, and is connected to a manager.";
    to.flag("mesh_node_active", help, node.is_active)?;
    if let Some(status) = &node.gateway {
        let help =
            "Whether the gateway has the current routes. Only nodes that should run the gateway report it.";
        to.flag(
            "mesh_gateway_up",
            help,
            matches!(status, GatewayStatus::Serving { .. }),
        )?;
    }
    if let Some((is_up, failures)) = node.request_proxy {
        let help =
            "Whether the request proxy has the current services. Only nodes that need the proxy report it.";
        to.flag("mesh_request_proxy_up", help, is_up)?;
        let help = "Number of times that the request proxy has crashed, hung or failed to start.";
        to.one("mesh_request_proxy_failures", help, &ConstCounter::new(failures))?;
    }
    if let Some((free, size)) = node.disk {
        let help = "Free space on the file system of meshd's data directory, in bytes.";
        to.one("mesh_disk_free_bytes", help, &ConstGauge::new(free))?;
        let help = "Size of the file system of meshd's data directory, in bytes.";
        to.one("mesh_disk_size_bytes", help, &ConstGauge::new(size))?;
    }
    if let Some(time) = node.backed_up_at {
        let help = "Time of this manager's newest cluster backup, in seconds since the Unix epoch, or 0 if it has none.";
        to.one("mesh_backup_timestamp_seconds", help, &ConstGauge::new(time))?;
    }
    if let Some(expires_at) = node.certificate_expires_at {
        let help =
            "Expiry time of this node's certificate, in seconds since the Unix epoch. Renewal is automatic.";
        to.one(
            "mesh_node_certificate_expiry_timestamp_seconds",
            help,
            &ConstGauge::new(expires_at),
        )?;
    }
    let help = "Number of tasks on this node by state, including ended tasks that the managers still retain.";
    let states = by_state(&node.tasks, TaskState::Accepted, TaskState::Rejected);
    to.each("mesh_node_tasks", help, "state", ConstGauge::new, states)?;
    let help = "Number of tasks that have ended on this node since meshd started, by final state.";
    let states = by_state(&node.ended_tasks, TaskState::Complete, TaskState::Rejected);
    to.each("mesh_node_tasks_ended", help, "state", ConstCounter::new, states)
}

fn write_traffic(to: &mut Families<'_>, counters: &Counters) -> fmt::Result {
    let packets = counters
        .paths
        .iter()
        .map(|(path, traffic)| (*path, traffic.packets));
    let help = "Number of packets that the eBPF programs have processed, by packet path.";
    to.each("mesh_dataplane_packets", help, "path", ConstCounter::new, packets)?;
    let bytes = counters
        .paths
        .iter()
        .map(|(path, traffic)| (*path, traffic.bytes));
    let help = "Number of bytes that the eBPF programs have processed, by packet path.";
    to.each("mesh_dataplane_bytes", help, "path", ConstCounter::new, bytes)?;
    let drops = counters.drops.iter().map(|(reason, count)| (*reason, *count));
    let help = "Number of packets that the eBPF programs have dropped, by drop reason.";
    to.each(
        "mesh_dataplane_dropped_packets",
        help,
        "reason",
        ConstCounter::new,
        drops,
    )?;
    let help =
        "Number of interfaces, eBPF programs and map entries that meshd has repaired after external changes.";
    to.one(
        "mesh_dataplane_repairs",
        help,
        &ConstCounter::new(counters.healed),
    )
}

fn write_map_usage(to: &mut Families<'_>, usage: &MapUsage) -> fmt::Result {
    let frontends = [("vip", usage.vips), ("published", usage.published_ports)];
    let help = "Number of VIPs and published ports that this node load-balances.";
    to.each(
        "mesh_dataplane_frontends",
        help,
        "kind",
        ConstGauge::new,
        frontends,
    )?;
    let backends = [
        ("vip", usage.vip_backends),
        ("published", usage.published_backends),
    ];
    let help = "Number of backends that accept new connections, for VIPs and for published ports.";
    to.each("mesh_dataplane_backends", help, "kind", ConstGauge::new, backends)?;
    let endpoints = [
        ("local", usage.local_endpoints),
        ("remote", usage.remote_endpoints),
    ];
    let help = "Number of task addresses known to this node, by location (local or remote).";
    to.each(
        "mesh_dataplane_endpoints",
        help,
        "location",
        ConstGauge::new,
        endpoints,
    )?;
    let entries = usage.flow_tables.iter().map(|table| (table.name, table.entries));
    let help = "Number of entries in each connection tracking table. A connection uses two entries.";
    to.each(
        "mesh_dataplane_flow_entries",
        help,
        "table",
        ConstGauge::new,
        entries,
    )?;
    let limits = usage.flow_tables.iter().map(|table| (table.name, table.limit));
    let help = "Maximum number of entries in each connection tracking table.";
    to.each(
        "mesh_dataplane_flow_entries_limit",
        help,
        "table",
        ConstGauge::new,
        limits,
    )
}

fn write_dns(to: &mut Families<'_>, counters: Option<&Counters>, dns: Option<&Stats>) -> fmt::Result {
    let by_ebpf = counters.and_then(|counters| counters.paths.get(EBPF_DNS_PATH));
    let by_ebpf = by_ebpf.map(|traffic| ("kernel", traffic.packets));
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
    let answers = by_ebpf.into_iter().chain(by_server.into_iter().flatten());
    let help = "Number of DNS queries from tasks, by how they were answered.";
    to.each("mesh_dns_questions", help, "answer", ConstCounter::new, answers)?;
    let Some(dns) = dns else { return Ok(()) };
    let help = "Number of forwarded DNS queries that no upstream resolver answered.";
    to.one("mesh_dns_upstream_failures", help, &ConstCounter::new(dns.failed))
}

fn write_reached_limits(to: &mut Families<'_>, limits: &[ReachedLimit]) -> fmt::Result {
    if limits.is_empty() {
        return Ok(());
    }
    let labels = limits
        .iter()
        .map(|it| [("resource", it.resource.name), ("owner", it.owner.as_str())]);
    let help = "Whether the client, task, user or node in `owner` has recently reached its limit of a shared resource.";
    to.family(
        "mesh_limit_reached",
        help,
        labels.map(|labels| (labels, ConstGauge::new(1_u64))),
    )
}

fn write_raft(to: &mut Families<'_>, raft: &RaftMetrics) -> fmt::Result {
    let RaftMetrics {
        status,
        commit_latency,
    } = raft;
    let is_leader = status.role == RaftRole::Leader;
    to.flag(
        "swarm_manager_leader",
        "Whether this manager is the Raft leader.",
        is_leader,
    )?;
    let help = "Whether this manager knows of a current Raft leader. Without a leader, the cluster cannot be changed.";
    to.flag("mesh_raft_has_leader", help, status.leader.is_some())?;
    let help =
        "Whether this manager can write to its Raft log. Writes fail if the disk is full or unresponsive.";
    to.flag("mesh_raft_writable", help, status.alarm.is_none())?;
    to.one(
        "mesh_raft_term",
        "The current Raft term, which increases with every election.",
        &ConstGauge::new(status.term),
    )?;
    let help = "Time taken to commit a change that this manager proposed, in seconds.";
    to.one("swarm_raft_transaction_latency_seconds", help, commit_latency)
}

fn write_cluster(to: &mut Families<'_>, cluster: &ClusterMetrics) -> fmt::Result {
    let index = ConstGauge::new(cluster.index);
    to.one(
        "mesh_raft_applied_index",
        "Index of the last Raft log entry that this manager has applied.",
        &index,
    )?;
    let help = "Number of nodes in the cluster, by state.";
    to.each(
        "swarm_manager_nodes",
        help,
        "state",
        ConstGauge::new,
        cluster.nodes.iter().copied(),
    )?;
    let services = ConstGauge::new(cluster.services);
    to.one(
        "mesh_cluster_services",
        "Number of services in the cluster.",
        &services,
    )?;
    let help =
        "Number of tasks in the cluster by state, including ended tasks that the managers still retain.";
    let states = by_state(&cluster.tasks, TaskState::New, TaskState::Orphaned);
    to.each("mesh_cluster_tasks", help, "state", ConstGauge::new, states)?;
    let missing = cluster.missing_tasks.iter().take(LISTED_SERVICES_MAX);
    let help = "Number of a service's desired tasks that are not running. Reported for at most 100 services.";
    let missing = missing.map(|(service, count)| (service.as_str(), *count));
    to.each(
        "mesh_service_missing_tasks",
        help,
        "service",
        ConstGauge::new,
        missing,
    )?;
    write_certificates(to, cluster)?;
    write_jobs(to, &cluster.jobs)
}

fn write_certificates(to: &mut Families<'_>, cluster: &ClusterMetrics) -> fmt::Result {
    let listed = || {
        cluster
            .certificates
            .iter()
            .take(LISTED_SERVICES_MAX)
            .map(|(host, it)| (host.as_str(), it))
    };
    let help = "Unix time at which the certificate of an HTTPS route expires. Reported for the 100 most urgent hosts.";
    let times = listed().map(|(host, it)| {
        (
            host,
            it.not_after.unwrap_or_default().since(Timestamp::ZERO).as_secs(),
        )
    });
    to.each(
        "mesh_certificate_expiry_timestamp_seconds",
        help,
        "host",
        ConstGauge::new,
        times,
    )
}

fn write_problems(to: &mut Families<'_>, Check { at, problems }: &Check) -> fmt::Result {
    let help = "Unix time of the leader's last check for problems. Only the leader reports it.";
    to.one(
        "mesh_problems_checked_timestamp_seconds",
        help,
        &ConstGauge::new(at.since(Timestamp::ZERO).as_secs()),
    )?;
    let help = "Is 1 for each problem that `meshctl status` lists. Only the leader reports it, for the 100 most severe.";
    let sample = |problem: &Problem| {
        // The encoder does not escape label values.
        let subject = problem.subject.to_string().replace(['"', '\\'], "");
        let labels = [
            ("problem", problem.kind.to_string()),
            ("subject", subject),
            ("severity", problem.severity.to_string()),
        ];
        (labels, ConstGauge::new(1_u64))
    };
    to.family(
        "mesh_problem",
        help,
        problems.iter().take(LISTED_SERVICES_MAX).map(sample),
    )
}

fn write_jobs(to: &mut Families<'_>, jobs: &BTreeMap<String, ScheduleStatus>) -> fmt::Result {
    let each =
        |value: fn(&ScheduleStatus) -> u64| jobs.iter().map(move |(name, job)| (name.as_str(), value(job)));
    let help = "Whether the last run of a scheduled job has failed or timed out.";
    let failed = each(|job| {
        job.last_run
            .as_ref()
            .is_some_and(|run| run.error.is_some())
            .into()
    });
    to.each(
        "mesh_job_last_run_failed",
        help,
        "service",
        ConstGauge::new,
        failed,
    )?;
    let help = "Number of runs of a scheduled job that failed or timed out.";
    to.each(
        "mesh_job_failed_runs",
        help,
        "service",
        ConstCounter::new,
        each(|job| job.failures),
    )?;
    let help = "Number of a job's scheduled times that did not start a run.";
    to.each(
        "mesh_job_skipped_runs",
        help,
        "service",
        ConstCounter::new,
        each(|job| job.skips),
    )?;
    let help = "Unix time at which a scheduled job last succeeded, or 0 if it never has.";
    let times = each(|job| {
        job.succeeded_at
            .unwrap_or_default()
            .since(Timestamp::ZERO)
            .as_secs()
    });
    to.each(
        "mesh_job_last_success_timestamp_seconds",
        help,
        "service",
        ConstGauge::new,
        times,
    )
}
