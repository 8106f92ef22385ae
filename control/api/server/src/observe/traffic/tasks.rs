//! Adds up the traffic of each task, and finds the services whose tasks are loaded unevenly.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::human::short_task_name;
use mesh_api::map::{Skew, TaskTraffic};
use mesh_core::object::TaskState;
use mesh_core::store::Store;
use mesh_core::time::Timestamp;
use mesh_traffic::{Counts, EdgeReport};

/// Ratio between the busiest and the idlest task from which a service is skewed.
const SKEW_RATIO: u64 = 4;
/// Minimum number of requests to the busiest task for a skew. Fewer requests are uneven by chance.
const REQUESTS_MIN: u64 = 100;
/// Minimum time in seconds for which a task must have run to be compared.
const AGE_MIN: u64 = 10;

/// Returns the traffic of the running tasks of the `selected` services, and their skews. `window` is the period of the
/// `reports` in seconds.
pub(super) fn summarize<'a>(
    store: &Store,
    selected: Option<&BTreeSet<String>>,
    reports: impl Iterator<Item = &'a EdgeReport>,
    window: Option<u64>,
    now: Timestamp,
) -> (Vec<TaskTraffic>, Vec<Skew>) {
    let mut totals = BTreeMap::<_, Counts>::new();
    reports.for_each(|report| totals.entry(report.edge.target.to_string()).or_default().add(&report.counts));
    let (mut all, mut skews) = (Vec::new(), Vec::new());
    for service in
        store.services().filter(|it| selected.is_none_or(|names| names.contains(it.spec.name.as_str())))
    {
        let running = store.service_tasks(service.id).filter(|task| task.status.state == TaskState::Running);
        let running: Vec<_> =
            running.map(|task| (task, totals.remove(&task.name()).unwrap_or_default())).collect();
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
                outcomes: is_http.then(|| super::show_requests(&counts)),
            };
            let age = task.running_at.map_or(0, |at| now.since(at).as_secs());
            if age >= AGE_MIN && task.accepts_connections() && canary.is_none() {
                compared.push((traffic.clone(), age.min(window.unwrap_or(age))));
            }
            all.push(traffic);
        }
        skews.extend(skew(&compared));
    }
    all.sort_by(|one, other| one.service.cmp(&other.service));
    (all, skews)
}

/// Compares the tasks of one service. Each comes with the number of seconds that its counts cover.
fn skew(tasks: &[(TaskTraffic, u64)]) -> Option<Skew> {
    let load = |(task, seconds): &&(TaskTraffic, u64)| {
        task.requests
            .map_or(task.open.saturating_add(task.opened), |count| count.saturating_mul(3600) / seconds)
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
    let message = format!(
        "uneven {unit}: {most} on {one}, {fewest} on {other}; a long-lived connection stays with one task"
    );
    is_uneven.then(|| Skew { service: busiest.service.clone(), message })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_compares_request_rates_or_connections() {
        let task =
            |requests, open, seconds| (TaskTraffic { requests, open, ..TaskTraffic::default() }, seconds);
        assert!(skew(&[task(Some(600), 1, 60), task(Some(100), 1, 60)]).is_some());
        assert!(skew(&[task(Some(600), 1, 60), task(Some(100), 1, 10)]).is_none());
        assert!(skew(&[task(Some(9), 1, 60), task(Some(0), 0, 60)]).is_none());
        assert!(skew(&[task(None, 3, 60), task(None, 0, 60)]).is_some());
        assert!(skew(&[task(None, 2, 60), task(None, 1, 60)]).is_none());
    }
}
