//! Converts nodes between their Docker API and internal representations.

use mesh_api::engine::Version;
use mesh_api::engine::node::{
    EngineDescription, ManagerStatus, Node as WireNode, NodeDescription, NodeSpec as WireSpec, NodeStatus,
    Plugin,
};
use mesh_api::engine::service::{Platform, ResourceAmount};
use mesh_core::store::Store;
use mesh_model::object::{Node, NodeState};
use mesh_model::spec::{Availability, NodeSpec, Role};

use super::ConvertError;
use super::container::show_amount;
use super::peers::Peers;
use super::tls::TrustRoots;
use super::{generic, labels, time_text};

/// Validates and converts a node spec. Fails if the role, the availability or a label is invalid.
pub fn spec(wire: &WireSpec) -> Result<NodeSpec, ConvertError> {
    let role = match wire.role.as_str() {
        "worker" => Role::Worker,
        "manager" => Role::Manager,
        other => {
            return Err(ConvertError::field(
                "Role",
                format!("{other:?}: expected worker or manager"),
            ));
        }
    };
    if wire.availability.is_empty() {
        return Err(ConvertError::field(
            "Availability",
            "expected active, pause or drain",
        ));
    }
    Ok(NodeSpec {
        name: Some(wire.name.clone()).filter(|name| !name.is_empty()),
        labels: labels("Labels", &wire.labels)?,
        availability: availability(&wire.availability)?,
        role,
    })
}

/// Parses a node availability: `active`, `pause` or `drain`. An empty string means `active`.
pub fn availability(text: &str) -> Result<Availability, ConvertError> {
    Ok(match text {
        "" | "active" => Availability::Active,
        "pause" => Availability::Pause,
        "drain" => Availability::Drain,
        other => {
            let reason = format!("{other:?}: expected active, pause or drain");
            return Err(ConvertError::field("Availability", reason));
        }
    })
}

/// The cluster-wide data needed to show a node: the state of the managers and the root certificates.
pub struct View {
    peers: Peers,
    roots: TrustRoots,
}

impl View {
    /// Creates a view from the root certificates in `store` and from `peers`, which lists the leader and the reachable
    /// managers.
    pub fn new(peers: Peers, store: &Store) -> Self {
        Self {
            peers,
            roots: store.cluster().map_or_default(|cluster| TrustRoots::of(cluster)),
        }
    }
}

/// Converts a node to its API representation.
pub fn show(node: &Node, view: &View) -> WireNode {
    let peers = &view.peers;
    let manager = node.manager.as_ref().map(|manager| ManagerStatus {
        leader: peers.is_leader(manager.raft_id),
        reachability: peers.reachability(manager.raft_id).as_str().to_owned(),
        addr: manager.addr.to_string(),
    });
    WireNode {
        id: node.id.to_string(),
        version: Version {
            index: node.meta.version,
        },
        created_at: time_text(node.meta.created_at),
        updated_at: time_text(node.meta.updated_at),
        spec: show_spec(&node.spec),
        description: show_description(node, &view.roots),
        status: NodeStatus {
            state: state_name(node.status.state).to_owned(),
            message: node.status.message.clone(),
            addr: node.status.addr.to_string(),
        },
        manager_status: manager,
    }
}

fn show_spec(spec: &NodeSpec) -> WireSpec {
    WireSpec {
        name: spec.name.clone().unwrap_or_default(),
        labels: spec.labels.to_map(),
        role: spec.role.as_str().to_owned(),
        availability: availability_name(spec.availability).to_owned(),
    }
}

fn show_description(node: &Node, roots: &TrustRoots) -> NodeDescription {
    let reported = &node.description;
    NodeDescription {
        hostname: reported.hostname.clone(),
        platform: Platform {
            architecture: reported.arch.clone(),
            os: reported.os.clone(),
        },
        resources: ResourceAmount {
            generic_resources: generic::show(&reported.generic),
            ..show_amount(reported.resources)
        },
        engine: EngineDescription {
            engine_version: reported.engine_version.clone(),
            labels: reported.engine.labels(),
            plugins: vec![Plugin {
                kind: "Network".to_owned(),
                name: "overlay".to_owned(),
            }],
        },
        tls_info: Some(roots.node_tls_info(node.issuer)),
    }
}

/// Returns Docker's name for a node availability.
pub fn availability_name(availability: Availability) -> &'static str {
    match availability {
        Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    }
}

/// Returns Docker's name for a node state.
pub fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Unknown => "unknown",
        NodeState::Ready => "ready",
        // A node that has left the cluster is also shown as down.
        NodeState::Down | NodeState::Disconnected => "down",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_spec_is_rejected_if_role_or_availability_is_invalid() {
        let wire = |role: &str, availability: &str| WireSpec {
            role: role.to_owned(),
            availability: availability.to_owned(),
            ..WireSpec::default()
        };
        let converted = spec(&wire("worker", "drain")).unwrap();
        assert_eq!(show_spec(&converted), wire("worker", "drain"));
        for (role, availability, field) in [
            ("king", "active", "Role"),
            ("worker", "asleep", "Availability"),
            ("worker", "", "Availability"),
        ] {
            let message = spec(&wire(role, availability)).unwrap_err().to_string();
            assert!(
                message.starts_with(&format!("invalid value for {field}: ")),
                "{message}"
            );
        }
    }
}
