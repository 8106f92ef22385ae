//! Generates `docs/reference/metrics.md` from a scrape that contains every metric.

#[path = "../../../../../../../tests/structure/reference/page.rs"]
mod page;

use std::collections::{BTreeMap, BTreeSet};

use super::{Family, full_metrics, read};
use crate::observe::metrics::Metrics;

const INTRODUCTION: &str = "
meshd exports these metrics in the Prometheus text format at `/metrics`, on its API socket and on the address that
[`--metrics-addr`](meshd.md#--metrics-addr) sets. Metrics that Swarm also exports keep their `swarm_` names.
[Metrics and logs](../guides/metrics-and-logs.md) shows how to collect them.";

/// The description of each metric label.
const LABELS: [(&str, &str); 31] = [
    (
        "action",
        "`deny` for rejected traffic, and `audit` for traffic that passed in audit mode.",
    ),
    (
        "answer",
        "The handling of the query. `kernel`: answered by the eBPF programs. `own`: answered by the DNS server from \
         the cluster's names. `nxdomain`: an unknown cluster name. `cached`: answered from the cache. `forwarded`: \
         sent to an upstream resolver. `refused`: the client is unknown, network policy denies the name, or a host \
         process queried an external name. `malformed`: invalid or unsupported. `limited`: rejected by a concurrency \
         limit.",
    ),
    (
        "caller",
        "The service that opened the connections, a route such as `shop.example.com/`, `(outside)` or `(container)`.",
    ),
    (
        "class",
        "The status class, from `1xx` to `5xx`, or `none` if the target closed the connection without a response.",
    ),
    (
        "direction",
        "`sent` for bytes from the caller, and `received` for bytes from the target.",
    ),
    (
        "enforcer",
        "`dataplane` for packets and DNS queries, and `gateway` for requests to routes.",
    ),
    ("host", "The host of an HTTPS route."),
    (
        "kind",
        "`vip` for virtual IPs, and `published` for published ports.",
    ),
    (
        "label",
        "The service label whose rules were violated, such as `mesh.allow`.",
    ),
    ("le", "The upper bound of a histogram bucket."),
    (
        "location",
        "`local` for tasks on this node, and `remote` for tasks on other nodes.",
    ),
    (
        "method",
        "The HTTP method or gRPC method of proxied requests, or `other`.",
    ),
    ("node_id", "The ID of this node."),
    (
        "owner",
        "A client, task, service, user, node or volume, as `meshctl doctor` names it.",
    ),
    ("path", "A [packet path](drop-reasons.md#path-counters)."),
    (
        "port",
        "The target's own port. It is 0 for `(other)`, and for a DNS name that the caller may not resolve.",
    ),
    (
        "problem",
        "The [kind of a problem](problems.md), such as `node-down`.",
    ),
    ("protocol", "`tcp` or `udp`."),
    ("reason", "A [drop reason](drop-reasons.md#drop-reasons)."),
    (
        "resource",
        "A [shared resource](../concepts/shared-resources.md), such as `connection-table` or `dns`.",
    ),
    (
        "result",
        "`opened`, `refused`, `unanswered`, `denied` or `held`. See [Service map](../guides/service-map.md#what-is-counted).",
    ),
    (
        "service",
        "The name of a service. A service has no sample while its value is zero.",
    ),
    ("severity", "`critical`, `warning` or `advice`."),
    ("state", "The state of a task or a node."),
    ("status", "A gRPC status, such as `OK` or `UNAVAILABLE`."),
    (
        "subject",
        "The object that has a problem, such as `node n2` or `service shop_db`.",
    ),
    ("swarm_id", "The ID of the cluster."),
    (
        "table",
        "The connection tracking table. `established` holds established TCP connections. Of the other flows, \
         `opening` holds those that tasks opened, and `requests` holds those to published ports.",
    ),
    (
        "target",
        "A service, the DNS names or the address of an external destination, `(container)` or `(other)`.",
    ),
    (
        "task",
        "A task that has received proxied requests from this node in the last 5 minutes.",
    ),
    ("version", "The version of meshd."),
];

/// The label whose possible values differ between metrics. The reference page therefore lists its values with each
/// metric.
const LISTED_LABEL: &str = "state";

/// Formats the label names of a metric family for the reference page. Panics if a label is missing from [`LABELS`].
fn labels(family: &Family) -> String {
    let mut labels: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let sets = family
        .samples
        .keys()
        .filter_map(|series| series.strip_suffix('}')?.split_once('{'));
    for (name, value) in sets
        .flat_map(|(_, set)| set.split(','))
        .filter_map(|pair| pair.split_once('='))
    {
        assert!(
            LABELS.iter().any(|(known, _)| *known == name),
            "describe the label {name} in {}",
            file!()
        );
        labels.entry(name).or_default().push(value.replace('"', ""));
    }
    let labels = labels.into_iter().map(|(name, values)| match name {
        LISTED_LABEL => format!("`{name}` ({})", values.join(", ")),
        _ => format!("`{name}`"),
    });
    labels.collect::<Vec<_>>().join(", ")
}

#[test]
fn metrics_reference_page_is_current() {
    let sections = [
        (
            "## Node metrics\n\nEvery node exports these. The certificate's expiry time and the IDs need a cluster.",
            Metrics {
                node: full_metrics().node,
                ..Metrics::default()
            },
        ),
        (
            "## Dataplane and DNS metrics\n\nEvery node that is in a cluster exports these.",
            Metrics {
                raft: None,
                cluster: None,
                check: None,
                ..full_metrics()
            },
        ),
        (
            "## Manager metrics\n\nEvery manager exports these, from its own copy of the cluster state.",
            full_metrics(),
        ),
    ];
    let (mut blocks, mut listed) = (vec![INTRODUCTION.to_owned()], BTreeSet::new());
    for (introduction, metrics) in sections {
        let families = read(&metrics.into_text())
            .into_iter()
            .filter(|(_, family)| !family.samples.is_empty());
        let families = families.filter(|(name, _)| listed.insert(name.clone()));
        let rows = families.map(|(name, it)| [format!("`{name}`"), it.kind.clone(), labels(&it), it.help]);
        blocks.extend([
            introduction.to_owned(),
            page::table(["Metric", "Type", "Labels", "Description"], rows),
        ]);
    }
    // Check that this test has produced every metric that `text.rs` defines. Some metrics are exported only under
    // certain conditions, and could otherwise be missing from the reference page.
    for name in concat!(include_str!("../text.rs"), include_str!("../text/edges.rs"))
        .replace("{subject}", "task")
        .split('"')
    {
        let is_metric = ["mesh_", "swarm_", "process_"]
            .iter()
            .any(|prefix| name.starts_with(prefix));
        let is_listed = listed.contains(name) || listed.contains(&format!("{name}_total"));
        let is_label = LABELS.iter().any(|(label, _)| *label == name);
        assert!(
            !is_metric || is_listed || is_label,
            "`full_metrics` must produce the metric {name}"
        );
    }
    let labels = LABELS.map(|(name, description)| [format!("`{name}`"), description.to_owned()]);
    blocks.extend([
        "## Labels".to_owned(),
        page::table(["Label", "Description"], labels),
    ]);
    page::check("metrics.md", "Metrics", &blocks);
}
