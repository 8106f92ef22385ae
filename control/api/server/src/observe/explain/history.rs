//! Summarises the recent drops and failures of a connection's path, from the flow history of the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::StreamExt;
use mesh_api::engine::filter::Filters;
use mesh_api::mesh::Flow;
use mesh_api::policy::{CheckStatus, ConnectionCheck};
use mesh_core::store::Store;
use mesh_model::id::{NodeId, ServiceId};
use mesh_node_service::network::flows::query::{FlowMode, FlowQuery};
use mesh_policy::GATEWAY;
use mesh_rpc::clock::now;

use super::source::Source;
use super::target::{Caller, Port, Route, TASK_CLIENT};
use super::{Explainer, finding};
use crate::error::ApiError;
use crate::observe::flows::cluster::gather;
use crate::observe::nodes::Nodes;

/// Length of the period that is summarised, in minutes.
const MINUTES: u64 = 10;
/// Maximum number of events that are read from all nodes together.
const EVENTS_MAX: u64 = 2_000;

/// The flows of one path.
pub struct Path {
    /// The filters of `meshctl flow ls` that select the flows.
    filters: Vec<(&'static str, String)>,
    port: Port,
    /// The nodes that can have recorded the flows.
    nodes: BTreeSet<NodeId>,
}

fn nodes_of(store: &Store, service: ServiceId) -> impl Iterator<Item = NodeId> {
    store.service_tasks(service).filter_map(|task| task.node)
}

impl Path {
    /// Returns the path of `route`. `requested` is the port to which a client connects. Returns `None` for a task that
    /// uses a published port, because [`Self::of_egress`] covers it.
    pub fn of_route(store: &Store, route: &Route<'_>, requested: Port) -> Option<Self> {
        let mut nodes: BTreeSet<_> = nodes_of(store, route.service.id).chain([route.node]).collect();
        let target = ("target", route.service.spec.name.to_string());
        let (filters, port) = match route.caller {
            Caller::Client {
                source: TASK_CLIENT, ..
            } => return None,
            Caller::Client { source, .. } => (vec![("address", source.to_string()), target], requested),
            Caller::Gateway(_) => (vec![("caller", GATEWAY.to_owned()), target], route.port),
            Caller::Task(source) => {
                nodes.extend(nodes_of(store, source.service));
                (vec![("caller", source.service_name.clone()), target], route.port)
            }
        };
        Some(Self { filters, port, nodes })
    }

    /// Returns the path from `source` to `addresses` outside its networks.
    pub fn of_egress(store: &Store, source: &Source<'_>, addresses: &[IpAddr], port: Port) -> Self {
        let addresses = addresses.iter().map(|address| ("address", address.to_string()));
        let filters = [("caller", source.service_name.clone())]
            .into_iter()
            .chain(addresses)
            .collect();
        Self {
            filters,
            port,
            nodes: nodes_of(store, source.service).collect(),
        }
    }
}

impl Explainer<'_> {
    /// Returns the summary of `path`. Fails if this node is not a manager.
    pub(super) async fn check_history(&self, path: &Path) -> Result<ConnectionCheck, ApiError> {
        let mut filters = Filters::default();
        let nodes = path.nodes.iter().filter(|node| self.store.node(**node).is_some());
        let protocol = if path.port.udp { "udp" } else { "tcp" };
        let fixed = [("event", "dropped"), ("event", "refused"), ("protocol", protocol)];
        let all = (fixed.map(|(name, value)| (name, value.to_owned())).into_iter())
            .chain([("port", path.port.number.to_string())])
            .chain(path.filters.iter().cloned())
            .chain(nodes.map(|node| ("node", node.to_string())));
        for (name, value) in all {
            filters.add(name, &value);
        }
        let mode = FlowMode::Past {
            since: now() - Duration::from_mins(MINUTES),
            until: None,
        };
        let query = FlowQuery::new(filters, mode, Some(EVENTS_MAX))?;
        let events: Vec<_> = gather(Nodes::of_cluster(&*self.api.cluster)?, query)?
            .collect()
            .await;
        Ok(summarise(&events))
    }
}

/// Counts the `events` by node and reason. `events` also holds the warnings about incomplete histories.
fn summarise(events: &[Flow]) -> ConnectionCheck {
    let (mut counts, mut incomplete) = (BTreeMap::<_, usize>::new(), BTreeSet::new());
    for event in events {
        if event.warning.is_empty() {
            *counts
                .entry((&event.node, &event.event, &event.reason))
                .or_default() += 1;
        } else {
            incomplete.insert(event.node.as_str());
        }
    }
    let describe = |((node, event, reason), count): ((_, _, &String), _)| match reason.as_str() {
        "" => format!("{count} {event} on {node}"),
        reason => format!("{count} {event} on {node} ({reason})"),
    };
    let found: Vec<_> = counts.into_iter().map(describe).collect();
    let gaps = if incomplete.is_empty() {
        String::new()
    } else {
        format!(
            "; the history of {} is incomplete",
            Vec::from_iter(incomplete).join(", ")
        )
    };
    let status = if events.is_empty() {
        CheckStatus::Ok
    } else {
        CheckStatus::Note
    };
    let found = if found.is_empty() {
        "no drop or refusal".to_owned()
    } else {
        found.join(", ")
    };
    finding(
        status,
        "history",
        format!("{found} in the last {MINUTES} minutes{gaps}"),
        "",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_history_is_never_ok() {
        let flow = |node: &str, event: &str, reason: &str| Flow {
            node: node.to_owned(),
            event: event.to_owned(),
            reason: reason.to_owned(),
            ..Flow::default()
        };
        assert_eq!(summarise(&[]).status, CheckStatus::Ok);
        let gap = Flow {
            warning: "the node is down".to_owned(),
            ..flow("n3", "", "")
        };
        assert_eq!(summarise(std::slice::from_ref(&gap)).status, CheckStatus::Note);
        let denied = flow("n2", "dropped", "policy-allow");
        let found = summarise(&[denied.clone(), flow("n1", "refused", ""), denied, gap]);
        assert_eq!(
            found.detail,
            "1 refused on n1, 2 dropped on n2 (policy-allow) in the last 10 minutes; the history of n3 is incomplete"
        );
    }
}
