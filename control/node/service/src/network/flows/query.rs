//! Parses and evaluates the filters of API requests for network flows.

use std::net::IpAddr;
use std::str::FromStr;

use mesh_abi::drop::DropReason;
use mesh_api::engine::filter::{FilterError, Filters};
use mesh_dataplane::{FlowEvent, FlowPath, FlowRecord, LiveFlow};
use mesh_model::object::Node;
use mesh_model::time::Timestamp;
use mesh_rpc::proto::FlowsRequest;

use super::view::{event_name, flow_protocol_name, kind_name, state_name};

/// Maximum number of network flows that the API returns for one list request.
const LIST_MAX: usize = 20_000;

/// The flow filters that accept only a fixed set of values. Each entry holds a filter's name and its allowed values.
const ENUM_FILTERS: [(&str, &[&str]); 4] = [
    ("kind", &["vip", "direct", "published", "egress"]),
    ("protocol", &["tcp", "udp", "icmp", "other"]),
    (
        "state",
        &["opening", "replied", "established", "closing", "refused"],
    ),
    ("event", &["new", "closed", "refused", "dropped", "audited"]),
];

/// The source of the flows that a request selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowMode {
    /// The flows in the conntrack maps. `rtt` adds the statistics of their sockets.
    Tracked { rtt: bool },
    /// The events in the history, by the clock of each node.
    Past {
        since: Timestamp,
        until: Option<Timestamp>,
    },
    /// The events from now on.
    Follow,
}

/// An API request to list or stream network flows.
#[derive(Debug, Clone)]
pub struct FlowQuery {
    filters: Filters,
    pub mode: FlowMode,
    /// Whether the events are the requests of the proxies, which only admins may see.
    pub requests: bool,
    /// Maximum number of flows to list.
    pub limit: usize,
}

impl FlowQuery {
    /// Validates the filters, and caps `limit` at 20,000. Fails if a filter is unknown, is not available in `mode`, or
    /// has an invalid value.
    pub fn new(filters: Filters, mode: FlowMode, limit: Option<u64>) -> Result<Self, FilterError> {
        let common = [
            "node", "service", "caller", "target", "kind", "protocol", "address", "port",
        ];
        let is_tracked = matches!(mode, FlowMode::Tracked { .. });
        let of_mode: &[_] = if is_tracked {
            &["state"]
        } else {
            &["event", "reason"]
        };
        filters.check(&[&common, of_mode].concat())?;
        filters.check_each("reason", |name| {
            DropReason::ALL.iter().any(|reason| reason.name() == name)
        })?;
        for (name, values) in ENUM_FILTERS {
            filters.check_values(name, values)?;
        }
        filters.check_each("address", |text| IpAddr::from_str(text).is_ok())?;
        filters.check_each("port", |text| u16::from_str(text).is_ok())?;
        let limit = limit
            .and_then(|limit| usize::try_from(limit).ok())
            .unwrap_or(LIST_MAX)
            .min(LIST_MAX);
        Ok(Self {
            filters,
            mode,
            requests: false,
            limit,
        })
    }

    /// Creates a query for request events. Fails if a filter is invalid or does not apply to requests.
    pub fn of_requests(filters: Filters) -> Result<Self, FilterError> {
        filters.check(&["node", "service", "caller", "target", "port"])?;
        Ok(Self {
            requests: true,
            ..Self::new(filters, FlowMode::Follow, None)?
        })
    }

    /// Parses and validates the leader's request to this node.
    pub fn of_leader(request: &FlowsRequest) -> Result<Self, FilterError> {
        let filters = Filters::parse(&request.filters)?;
        let mode = match request.since {
            _ if request.requests => return Self::of_requests(filters),
            _ if request.follow => FlowMode::Follow,
            Some(since) => FlowMode::Past {
                since: Timestamp(since),
                until: request.until.map(Timestamp),
            },
            None => FlowMode::Tracked { rtt: request.rtt },
        };
        Self::new(filters, mode, Some(request.limit))
    }

    /// Fails if a `node` filter matches none of `nodes`.
    pub fn check_nodes(&self, nodes: &[&Node]) -> Result<(), FilterError> {
        self.filters
            .check_each("node", |name| nodes.iter().any(|node| has_name_or_id(node, name)))
    }

    /// Returns whether `node` passes the `node` filter.
    pub fn wants_node(&self, node: &Node) -> bool {
        self.filters.any("node", |name| has_name_or_id(node, name))
    }

    /// Builds the request that asks one node for at most `limit` flows.
    pub fn request(&self, limit: usize) -> FlowsRequest {
        let mut filters = self.filters.clone();
        filters.remove("node");
        let (since, until) = match self.mode {
            FlowMode::Past { since, until } => (Some(since.0), until.map(|until| until.0)),
            FlowMode::Tracked { .. } | FlowMode::Follow => (None, None),
        };
        FlowsRequest {
            filters: filters.to_json(),
            follow: self.mode == FlowMode::Follow,
            since,
            until,
            rtt: self.mode == FlowMode::Tracked { rtt: true },
            limit: limit as u64,
            requests: self.requests,
        }
    }

    pub(super) fn wants_flow(&self, flow: &LiveFlow) -> bool {
        self.has("state", state_name(flow.state)) && self.wants_path(&flow.path)
    }

    pub(super) fn wants_event(&self, record: &FlowRecord) -> bool {
        let reason = match record.event {
            FlowEvent::Dropped(reason) | FlowEvent::Audited(reason) => reason,
            FlowEvent::New | FlowEvent::Closed | FlowEvent::Refused => "",
        };
        self.has("event", event_name(record.event))
            && self.has("reason", reason)
            && self.wants_path(&record.path)
    }

    /// Returns whether the events of new or closed flows can match.
    pub(super) fn wants_successes(&self) -> bool {
        self.has("reason", "") && (self.has("event", "new") || self.has("event", "closed"))
    }

    /// Returns whether the events of refused, dropped or audited flows can match.
    pub(super) fn wants_failures(&self) -> bool {
        ["refused", "dropped", "audited"]
            .iter()
            .any(|event| self.has("event", event))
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
            || path
                .caller
                .as_ref()
                .is_some_and(|caller| self.has("service", caller)))
            && self.has("caller", path.caller.as_deref().unwrap_or_default())
            && self.has("target", path.service.as_deref().unwrap_or_default())
            && self.has("kind", kind_name(path.kind))
            && self.has("protocol", flow_protocol_name(path.protocol))
            && self.filters.any("address", |text| {
                ends.iter().any(|end| text.parse() == Ok(end.ip()))
            })
            && self.filters.any("port", |text| {
                ends.iter().any(|end| text.parse() == Ok(end.port()))
            })
    }

    fn has(&self, name: &str, word: &str) -> bool {
        self.filters.any(name, |wanted| wanted == word)
    }
}

fn has_name_or_id(node: &Node, name: &str) -> bool {
    node.description.hostname == name || node.id.to_string() == name
}
