//! Adds up the traffic of each task, and finds the services whose tasks are loaded unevenly.

use std::collections::{BTreeMap, BTreeSet};

use mesh_agent::helpers::proxy_reports::PROXIED_PORT;
use mesh_api::human::short_task_name;
use mesh_api::map::{MapEdge, Skew, TaskTraffic};
use mesh_core::store::Store;
use mesh_model::object::TaskState;
use mesh_model::spec::{EndpointMode, ServiceSpec};
use mesh_model::time::Timestamp;
use mesh_traffic::{Counts, EdgeReport};

/// Ratio between the busiest and the idlest task from which a service is skewed.
const SKEW_RATIO: u64 = 4;
/// Minimum number of requests to the busiest task for a skew. Fewer requests are uneven by chance.
const REQUESTS_MIN: u64 = 100;
/// Minimum time in seconds for which a task must have run to be compared.
const AGE_MIN: u64 = 10;
/// The usual ports of TLS, databases and message brokers, which cannot be balanced by request.
const OPAQUE_PORTS: [u16; 21] = [
    443, 1433, 1521, 1883, 2181, 2379, 3306, 4222, 5432, 5671, 5672, 6379, 6432, 7687, 8443, 9042, 9092,
    11211, 26257, 26379, 27017,
];

/// Returns the traffic of the running tasks of the `selected` services, and their skews. `window` is the period of the
/// `reports` in seconds.
pub(super) fn summarize(
    store: &Store,
    selected: Option<&BTreeSet<String>>,
    reports: &[EdgeReport],
    edges: &[MapEdge],
    window: Option<u64>,
    now: Timestamp,
) -> (Vec<TaskTraffic>, Vec<Skew>) {
    let mut totals = BTreeMap::<_, Counts>::new();
    let mut proxied = BTreeMap::<_, Counts>::new();
    for report in reports {
        if report.edge.port == PROXIED_PORT {
            proxied
                .entry(report.edge.target.to_string())
                .or_default()
                .add(&report.counts);
        }
        totals
            .entry(report.edge.target.to_string())
            .or_default()
            .add(&report.counts);
    }
    let (mut all, mut skews) = (Vec::new(), Vec::new());
    for service in store
        .services()
        .filter(|it| selected.is_none_or(|names| names.contains(it.spec.name.as_str())))
    {
        let running = store
            .service_tasks(service.id)
            .filter(|task| task.status.state == TaskState::Running);
        let running: Vec<_> = running
            .map(|task| (task, totals.remove(&task.name()).unwrap_or_default()))
            .collect();
        let is_http = running.iter().any(|(_, counts)| counts.is_http());
        let (canary, mut compared) = (service.canary(), Vec::new());
        for (task, counts) in running {
            let traffic = TaskTraffic {
                service: service.spec.name.to_string(),
                task: task.name(),
                is_canary: canary.is_some_and(|canary| canary.spec_version == task.spec_version),
                requests: is_http.then(|| counts.response_count()),
                server_errors: counts.responses[4],
                opened: counts.opened,
                open: counts.open,
                outcomes: proxied.get(&task.name()).map(super::show_requests),
            };
            let age = task.running_at.map_or(0, |at| now.since(at).as_secs());
            if age >= AGE_MIN && task.accepts_connections() && canary.is_none() {
                compared.push((traffic.clone(), age.min(window.unwrap_or(age))));
            }
            all.push(traffic);
        }
        if let Some(mut skew) = skew(&compared) {
            skew.message.extend(suggestion(&service.spec, edges));
            skews.push(skew);
        }
    }
    all.sort_by(|one, other| one.service.cmp(&other.service));
    (all, skews)
}

/// Returns whether other tasks keep their connections on `edge` open, and its port could carry HTTP or gRPC.
fn is_pinned(edge: &MapEdge) -> bool {
    let MapEdge {
        caller,
        target,
        port,
        traffic,
        ..
    } = edge;
    matches!(caller.kind.as_str(), "service" | "container")
        && caller != target
        && traffic.open > traffic.opened / 4
        && (traffic.requests.is_some() || !OPAQUE_PORTS.contains(port))
}

/// Returns the advice to balance a skewed service by request, for the busiest port on which that could help.
fn suggestion(spec: &ServiceSpec, edges: &[MapEdge]) -> Option<String> {
    let (name, labels) = (spec.name.as_str(), spec.labels.parsed());
    if labels.affinity || spec.endpoint.mode != EndpointMode::Vip {
        return None;
    }
    let own = edges
        .iter()
        .filter(|it| it.target.is_service() && it.target.name == name);
    let pinned = own.filter(|it| is_pinned(it) && !labels.protocols.contains_key(&it.port));
    let port = pinned.max_by_key(|it| it.traffic.sent)?.port;
    Some(format!(
        ". If port {port} serves gRPC or HTTP without TLS, add {port}/grpc or {port}/http to the service's \
         --protocol (label mesh.protocol) to balance each request"
    ))
}

/// Compares the tasks of one service. Each comes with the number of seconds that its counts cover.
fn skew(tasks: &[(TaskTraffic, u64)]) -> Option<Skew> {
    let load = |(task, seconds): &&(TaskTraffic, u64)| {
        task.requests
            .map_or(task.open.saturating_add(task.opened), |count| {
                count.saturating_mul(3600) / seconds
            })
    };
    let (busiest, idlest) = (tasks.iter().max_by_key(load)?, tasks.iter().min_by_key(load)?);
    let is_uneven = load(&busiest) > load(&idlest).saturating_mul(SKEW_RATIO);
    let (busiest, idlest) = (&busiest.0, &idlest.0);
    let (most, fewest, unit) = match busiest.requests.zip(idlest.requests) {
        Some((most, fewest)) if most >= REQUESTS_MIN => (most, fewest, "requests"),
        None if busiest.open > idlest.open => (busiest.open, idlest.open, "open connections"),
        _ => return None,
    };
    let [one, other] = [busiest, idlest].map(|it| short_task_name(&it.task));
    let cause = match &busiest.outcomes {
        Some(it) if it.proxied > most / 2 => {
            "the proxies avoid slow or failing tasks, and honour session affinity"
        }
        _ => "a long-lived connection stays with one task",
    };
    let message = format!("uneven {unit}: {most} on {one}, {fewest} on {other}; {cause}");
    is_uneven.then(|| Skew {
        service: busiest.service.clone(),
        message,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_is_suggested_only_for_lasting_connections_between_tasks() {
        let pinned = |(kind, port, opened): (&str, u16, u64)| {
            let mut edge = MapEdge {
                port,
                ..MapEdge::default()
            };
            (edge.caller.kind, edge.traffic.open, edge.traffic.opened) = (kind.to_owned(), 1, opened);
            is_pinned(&edge)
        };
        let edges = [
            ("service", 9090, 1),
            ("service", 9090, 50),
            ("service", 5432, 0),
            ("outside", 9090, 0),
        ];
        assert_eq!(edges.map(pinned), [true, false, false, false]);
    }

    #[test]
    fn skew_compares_request_rates_or_connections() {
        let task = |requests, open, seconds| {
            (
                TaskTraffic {
                    requests,
                    open,
                    ..TaskTraffic::default()
                },
                seconds,
            )
        };
        assert!(skew(&[task(Some(600), 1, 60), task(Some(100), 1, 60)]).is_some());
        assert!(skew(&[task(Some(600), 1, 60), task(Some(100), 1, 10)]).is_none());
        assert!(skew(&[task(Some(9), 1, 60), task(Some(0), 0, 60)]).is_none());
        assert!(skew(&[task(None, 3, 60), task(None, 0, 60)]).is_some());
        assert!(skew(&[task(None, 2, 60), task(None, 1, 60)]).is_none());
    }
}
