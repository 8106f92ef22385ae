//! Parses and evaluates the filters of API requests for network flows.

use std::net::Ipv4Addr;
use std::str::FromStr;

use mesh_api::engine::filter::{FilterError, Filters};
use mesh_core::object::Node;
use mesh_dataplane::{FlowPath, FlowRecord, LiveFlow};
use mesh_rpc::proto::FlowsRequest;

use crate::observe::view::{event_name, kind_name, protocol_name, state_name};

/// Maximum number of network flows that the API returns for one list request.
const LIST_MAX: usize = 20_000;

/// The flow filters that accept only a fixed set of values. Each entry holds a filter's name and its allowed values.
const ENUM_FILTERS: [(&str, &[&str]); 4] = [
    ("kind", &["vip", "direct", "published", "egress"]),
    ("protocol", &["tcp", "udp"]),
    ("state", &["opening", "replied", "established", "closing", "refused"]),
    ("event", &["new", "closed", "refused", "dropped", "audited"]),
];

/// An API request to list or stream network flows.
#[derive(Debug, Clone)]
pub struct FlowQuery {
    filters: Filters,
    /// Whether to stream future events instead of listing the current flows.
    pub follow: bool,
    /// Whether the events are the requests of the proxies, which only admins may see.
    pub requests: bool,
    /// Maximum number of flows to list.
    pub limit: usize,
}

impl FlowQuery {
    /// Validates the filters, and caps `limit` at 20,000. `follow` selects streaming events instead of listing flows.
    /// Fails if a filter is unknown, is not available in the selected mode, or has an invalid value.
    pub fn new(filters: Filters, follow: bool, limit: Option<u64>) -> Result<Self, FilterError> {
        let mode_filter = if follow { "event" } else { "state" };
        filters.check(&[
            "node",
            "service",
            "caller",
            "target",
            "kind",
            "protocol",
            "address",
            "port",
            mode_filter,
        ])?;
        for (name, values) in ENUM_FILTERS {
            filters.check_values(name, values)?;
        }
        filters.check_each("address", |text| Ipv4Addr::from_str(text).is_ok())?;
        filters.check_each("port", |text| u16::from_str(text).is_ok())?;
        let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(LIST_MAX).min(LIST_MAX);
        Ok(Self { filters, follow, requests: false, limit })
    }

    /// Creates a query for request events. Fails if a filter is invalid or does not apply to requests.
    pub(super) fn of_requests(filters: Filters) -> Result<Self, FilterError> {
        filters.check(&["node", "service", "caller", "target", "port"])?;
        Ok(Self { requests: true, ..Self::new(filters, true, None)? })
    }

    /// Parses and validates the leader's request to this node.
    pub(crate) fn of_leader(request: &FlowsRequest) -> Result<Self, FilterError> {
        let filters = Filters::parse(&request.filters)?;
        if request.requests {
            Self::of_requests(filters)
        } else {
            Self::new(filters, request.follow, Some(request.limit))
        }
    }

    /// Fails if a `node` filter matches none of `nodes`.
    pub fn check_nodes(&self, nodes: &[&Node]) -> Result<(), FilterError> {
        self.filters.check_each("node", |name| nodes.iter().any(|node| has_name_or_id(node, name)))
    }

    /// Returns whether `node` passes the `node` filter.
    pub(super) fn wants_node(&self, node: &Node) -> bool {
        self.filters.any("node", |name| has_name_or_id(node, name))
    }

    /// Builds the request that asks one node for at most `limit` flows.
    pub(super) fn request(&self, limit: usize) -> FlowsRequest {
        let mut filters = self.filters.clone();
        filters.remove("node");
        FlowsRequest {
            filters: filters.to_json(),
            follow: self.follow,
            limit: limit as u64,
            requests: self.requests,
        }
    }

    pub(super) fn wants_flow(&self, flow: &LiveFlow) -> bool {
        self.has("state", state_name(flow.state)) && self.wants_path(&flow.path)
    }

    pub(super) fn wants_event(&self, record: &FlowRecord) -> bool {
        self.has("event", event_name(record.event)) && self.wants_path(&record.path)
    }

    pub(super) fn wants_request(&self, caller: &str, target: &str, port: u16) -> bool {
        (self.has("service", caller) || self.has("service", target))
            && self.has("caller", caller)
            && self.has("target", target)
            && self.filters.any("port", |text| text.parse() == Ok(port))
    }

    fn wants_path(&self, path: &FlowPath) -> bool {
        let ends = [path.client, path.frontend, path.backend];
        (self.has("service", path.service.as_deref().unwrap_or_default())
            || path.caller.as_ref().is_some_and(|caller| self.has("service", caller)))
            && self.has("caller", path.caller.as_deref().unwrap_or_default())
            && self.has("target", path.service.as_deref().unwrap_or_default())
            && self.has("kind", kind_name(path.kind))
            && self.has("protocol", protocol_name(path.protocol))
            && self.filters.any("address", |text| ends.iter().any(|end| text.parse() == Ok(*end.ip())))
            && self.filters.any("port", |text| ends.iter().any(|end| text.parse() == Ok(end.port())))
    }

    fn has(&self, name: &str, word: &str) -> bool {
        self.filters.any(name, |wanted| wanted == word)
    }
}

fn has_name_or_id(node: &Node, name: &str) -> bool {
    node.description.hostname == name || node.id.to_string() == name
}
