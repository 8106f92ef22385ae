//! Converts the dataplane's flows and flow events to their API type.

use std::time::Duration;

use mesh_api::mesh::Flow;
use mesh_convert::time_text;
use mesh_dataplane::desired::PROXY_ENDPOINT;
use mesh_dataplane::{
    FlowCounters, FlowEvent, FlowKind, FlowPath, FlowProtocol, FlowRecord, FlowState, LiveFlow, monotonic_now,
};
use mesh_model::time::Timestamp;
use mesh_rpc::clock::now;

/// Converts a tracked flow to its API type.
pub fn live_flow(seen: LiveFlow) -> Flow {
    Flow {
        time: time_text(now() - Duration::from_nanos(seen.age)),
        state: state_name(seen.state).to_owned(),
        idle: seen.idle,
        rtt: seen.socket.map_or(0, |socket| socket.rtt),
        retransmissions: seen.socket.map(|socket| socket.retransmissions),
        ..flow(seen.path, seen.figures)
    }
}

/// Converts a flow event to its API type. `boot` is the result of [`boot_time`].
pub fn flow_event(seen: FlowRecord, boot: Timestamp) -> Flow {
    Flow {
        time: time_text(boot + Duration::from_nanos(seen.at)),
        event: event_name(seen.event).to_owned(),
        reason: if let FlowEvent::Dropped(reason) | FlowEvent::Audited(reason) = seen.event {
            reason.to_owned()
        } else {
            String::new()
        },
        label: seen.label.unwrap_or_default().to_owned(),
        ..flow(seen.path, seen.figures)
    }
}

fn flow(path: FlowPath, figures: Option<FlowCounters>) -> Flow {
    Flow {
        sent: figures.map(|it| it.sent),
        received: figures.map(|it| it.received),
        handshake: figures.map_or(0, |it| it.handshake),
        kind: kind_name(path.kind).to_owned(),
        protocol: flow_protocol_name(path.protocol).to_owned(),
        vni: path.network.unwrap_or(0),
        client: path.client.to_string(),
        frontend: path.frontend.to_string(),
        backend: if path.endpoint == PROXY_ENDPOINT {
            "proxy".to_owned()
        } else {
            path.backend.to_string()
        },
        endpoint: path.endpoint,
        caller: path.caller.unwrap_or_default(),
        caller_task: path.caller_task.unwrap_or_default(),
        task: path.task.unwrap_or_default(),
        service: path.service.unwrap_or_default(),
        ingress_node: path.ingress_node.map_or_default(|node| node.to_string()),
        ..Flow::default()
    }
}

pub fn state_name(state: FlowState) -> &'static str {
    match state {
        FlowState::Opening => "opening",
        FlowState::Replied => "replied",
        FlowState::Established => "established",
        FlowState::Closing => "closing",
        FlowState::Refused => "refused",
    }
}

pub fn event_name(event: FlowEvent) -> &'static str {
    match event {
        FlowEvent::New => "new",
        FlowEvent::Closed => "closed",
        FlowEvent::Refused => "refused",
        FlowEvent::Dropped(_) => "dropped",
        FlowEvent::Audited(_) => "audited",
    }
}

pub fn kind_name(kind: FlowKind) -> &'static str {
    match kind {
        FlowKind::Vip => "vip",
        FlowKind::Direct => "direct",
        FlowKind::Published => "published",
        FlowKind::Egress => "egress",
    }
}

pub fn flow_protocol_name(protocol: FlowProtocol) -> &'static str {
    match protocol {
        FlowProtocol::Tcp => "tcp",
        FlowProtocol::Udp => "udp",
        FlowProtocol::Icmp => "icmp",
        FlowProtocol::Other => "other",
    }
}

/// Returns the wall-clock time at which `CLOCK_MONOTONIC` was 0. Two calls differ slightly, so the events of one list
/// must share one result to stay in order.
pub fn boot_time() -> Timestamp {
    now() - Duration::from_nanos(monotonic_now())
}
