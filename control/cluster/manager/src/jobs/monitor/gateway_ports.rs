//! Tests the ports of each gateway from another node, for the monitor, `meshctl explain` and `meshctl doctor`.
//!
//! Unlike a published port, the gateway's ports are behind the node's firewall. The leader connects to the gateways of
//! the other nodes, and another node connects to the leader's. Both nodes of a test therefore have a working session
//! with each other, so a failure concerns only the port.

use std::net::SocketAddr;

use futures_util::future::join_all;
use mesh_api::status::{Problem, ProblemKind, Severity, SubjectKind};
use mesh_core::features::gateway;
use mesh_core::store::Store;
use mesh_model::engine_info::GatewayStatus;
use mesh_model::id::NodeId;
use mesh_model::object::Node;
use mesh_problems::ports::{CONNECT_TIMEOUT, PortState};
use mesh_rpc::proto::Document;

use crate::node_clients::{NodeClient, NodeClients, query};

/// The result of the test of one port of one gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayPort {
    /// The node that runs the gateway.
    pub node: NodeId,
    pub port: u16,
    pub state: PortState,
}

/// Tests the HTTP port and the HTTPS port of every gateway node. `leader` is this node, because only the leader can
/// call other nodes. The test takes a few milliseconds, or 3.5 seconds if a firewall drops the packets.
pub async fn check(clients: &NodeClients, leader: Option<NodeId>, store: &Store) -> Vec<GatewayPort> {
    let is_connected = |node: &Node| !node.status.state.is_down_or_left() && clients.is_connected(node.id);
    let mut nodes: Vec<&Node> = gateway::gateway_nodes(store).map(AsRef::as_ref).collect();
    nodes.sort_by_key(|node| &node.description.hostname);
    let test = |node| test_node(clients, store, node, tester(store, node, leader, is_connected));
    join_all(nodes.into_iter().map(test)).await.concat()
}

/// Returns the node that connects to `gateway`, or the reason why a test would not be meaningful.
fn tester(
    store: &Store,
    gateway: &Node,
    leader: Option<NodeId>,
    is_connected: impl Fn(&Node) -> bool,
) -> Result<NodeId, &'static str> {
    if !is_connected(gateway) {
        return Err("its meshd is not connected");
    }
    if !matches!(
        gateway.description.engine.gateway,
        Some(GatewayStatus::Serving { .. })
    ) {
        return Err("its gateway is not running");
    }
    if gateway.status.assigned_number.is_some() {
        return Err("other nodes reach it only through the encrypted tunnel");
    }
    let suits = |node: &Node| match leader {
        Some(leader) if leader != gateway.id => node.id == leader,
        _ => node.id != gateway.id && node.status.assigned_number.is_none() && is_connected(node),
    };
    let found = store
        .nodes()
        .filter(|node| suits(node))
        .min_by_key(|node| &node.description.hostname);
    found.map(|node| node.id).ok_or("no other node can connect to it")
}

async fn test_node(
    clients: &NodeClients,
    store: &Store,
    gateway: &Node,
    tester: Result<NodeId, &'static str>,
) -> Vec<GatewayPort> {
    let ports = store.gateway_ports();
    let states = async {
        let tester = tester?;
        let addresses = ports.map(|port| SocketAddr::new(gateway.status.addr, port));
        let request = Document {
            json: serde_json::to_vec(&addresses).unwrap_or_default(),
        };
        let send = |mut client: NodeClient| async move { client.test_ports(request).await };
        let name = store.hostname(tester);
        let states: [PortState; 2] = query(clients, store, tester, 2 * CONNECT_TIMEOUT, send)
            .await
            .map_err(|error| format!("cannot run the test on {name}: {error}"))?;
        Ok::<_, String>(states.map(|state| match state {
            PortState::Blocked(reason) => PortState::Blocked(format!("a connection from {name} {reason}")),
            other => other,
        }))
    };
    let states = states
        .await
        .unwrap_or_else(|reason| ports.map(|_| PortState::NotChecked(reason.clone())));
    ports
        .into_iter()
        .zip(states)
        .map(|(port, state)| GatewayPort {
            node: gateway.id,
            port,
            state,
        })
        .collect()
}

/// Runs [`check`] if the cluster has a gateway, and returns a problem for each blocked port.
pub async fn find_blocked(clients: &NodeClients, leader: Option<NodeId>, store: &Store) -> Vec<Problem> {
    if !store.has_gateway() {
        return Vec::new();
    }
    let ports = check(clients, leader, store).await;
    ports
        .into_iter()
        .filter_map(|port| blocked_port(store, port))
        .collect()
}

fn blocked_port(store: &Store, GatewayPort { node, port, state }: GatewayPort) -> Option<Problem> {
    let PortState::Blocked(reason) = state else {
        return None;
    };
    let cause = format!("a firewall may block the gateway's port {port}: {reason}");
    let next = format!("allow {port}/tcp in the node's firewall, which only published ports bypass");
    let problem = Problem::new(ProblemKind::Gateway, Severity::Warning, cause, next);
    Some(problem.of(SubjectKind::Node.named(store.hostname(node))))
}

#[cfg(test)]
mod tests {
    use mesh_core::testing::VirtualCluster;

    use super::*;

    #[test]
    fn gateway_is_never_tested_from_its_own_node() {
        let cluster = VirtualCluster::new(3, 1);
        let [n1, n2, n3] = ["n1", "n2", "n3"].map(|name| {
            let mut node = Node::clone(cluster.store.find_node(name).unwrap());
            let problems = std::collections::BTreeMap::new();
            node.description.engine.gateway = Some(GatewayStatus::Serving { problems });
            node
        });
        let tester = |gateway, connected: &[&Node]| {
            tester(&cluster.store, gateway, Some(n1.id), |node| {
                connected.iter().any(|it| it.id == node.id)
            })
        };
        assert_eq!(tester(&n3, &[&n1, &n2, &n3]), Ok(n1.id));
        assert_eq!(tester(&n1, &[&n1, &n3]), Ok(n3.id));
        assert_eq!(tester(&n1, &[&n1]), Err("no other node can connect to it"));
        assert_eq!(tester(&n2, &[&n1, &n3]), Err("its meshd is not connected"));
    }
}
