//! Types of the `/mesh/v1` routes for the service map.

use serde::{Deserialize, Serialize};

use crate::blank;

/// The traffic between the services of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceMap {
    /// Time for which all responding nodes have been counting, in seconds. A node starts again when its meshd restarts.
    pub observed_seconds: u64,
    /// The edges that had traffic in the requested period, sorted by caller, target and port.
    pub edges: Vec<MapEdge>,
    /// One message for each reason why traffic may be missing.
    #[serde(skip_serializing_if = "blank")]
    pub warnings: Vec<String>,
}

/// The traffic from one caller to one port of one target.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MapEdge {
    /// The side that opened the connections.
    pub caller: MapParty,
    /// The side that received the connections.
    pub target: MapParty,
    /// The target's own port. It is 0 for the target `other`, and for a DNS query that has failed.
    pub port: u16,
    /// `tcp` or `udp`. Empty if the port is 0.
    pub protocol: String,
    /// The counts of all nodes.
    pub traffic: EdgeTraffic,
}

/// One end of an edge of the service map.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MapParty {
    /// `service`, `outside` for all clients of published ports, `container` for all standalone containers, `external`
    /// for a destination that is not a task, or `other` for the destinations of a caller that has too many edges.
    pub kind: String,
    /// The name of a service. For an external destination, its IPv4 address or its DNS names, separated by commas.
    /// Otherwise the kind in parentheses.
    pub name: String,
    /// The name of the service's stack.
    #[serde(skip_serializing_if = "blank")]
    pub stack: String,
}

impl MapParty {
    /// Returns whether the party is a service.
    pub fn is_service(&self) -> bool {
        self.kind == "service"
    }
}

/// The traffic in one period. A field that is null could not be measured.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EdgeTraffic {
    /// Length of the period in seconds, for computing rates. The period does not begin before the first traffic.
    pub seconds: u64,
    /// Number of completed TCP handshakes and new UDP flows.
    pub opened: u64,
    /// Number of connection attempts that got a reset, or that had no backend or route. For a DNS query, the number
    /// of lookups of a name without a dot that failed.
    pub refused: u64,
    /// Number of connection attempts that got no reply, counted each time the caller repeated its SYN.
    pub unanswered: u64,
    /// Number of connection attempts, datagrams and DNS queries that network policy denied.
    pub denied: u64,
    /// Number of established connections that the target reset.
    pub reset: u64,
    /// Payload bytes from the caller, including retransmissions. Null with sockmap redirect.
    pub sent: Option<u64>,
    /// Payload bytes from the target, including retransmissions. Null with sockmap redirect.
    pub received: Option<u64>,
    /// Number of retransmitted or reordered TCP segments. Null for UDP and with sockmap redirect.
    pub retransmitted: Option<u64>,
    /// Mean duration of the TCP handshakes in nanoseconds.
    pub handshake: Option<u64>,
    /// The fraction of the requests that did not fail, from 0 to 1. Without `Requests`, the fraction of the TCP
    /// connections that were neither refused, unanswered, denied nor reset.
    pub success_rate: Option<f64>,
    /// The requests, if the traffic is plain HTTP/1.
    pub requests: Option<EdgeRequests>,
}

/// The plain HTTP/1 requests in one period.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EdgeRequests {
    /// Number of requests, including the connection attempts that failed.
    pub total: u64,
    /// Number of 5xx responses, requests without a response, and connection attempts that failed.
    pub failed: u64,
    /// Number of responses in each of the status classes 1xx to 5xx. Of 1xx, only 101 counts.
    pub responses: Vec<u64>,
    /// Number of requests after which the target closed the connection without a response.
    pub aborted: u64,
    /// Median time to first byte in nanoseconds.
    pub p50: Option<u64>,
    /// 99th percentile of the time to first byte in nanoseconds.
    pub p99: Option<u64>,
}

/// The traffic of the last hour, by minute.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TrafficHistory {
    /// The leader's time in seconds since the Unix epoch.
    pub now: u64,
    /// The minutes that had traffic, oldest first.
    pub minutes: Vec<TrafficMinute>,
    /// One message for each node whose traffic is missing.
    #[serde(skip_serializing_if = "blank")]
    pub warnings: Vec<String>,
}

/// The traffic of one minute.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TrafficMinute {
    /// The start of the minute in seconds since the Unix epoch.
    pub start: u64,
    /// The sum of the selected edges. If some of them carry HTTP/1, only those are included.
    pub traffic: EdgeTraffic,
}
