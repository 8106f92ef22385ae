//! Tests the ports of each gateway from another node, for `meshctl explain` and `meshctl doctor`.
//!
//! Unlike a published port, the gateway's ports are behind the node's firewall. The leader connects to the gateways of
//! the other nodes, and another node connects to the leader's. Both nodes of a test therefore have a working session
//! with each other, so a failure concerns only the port.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::engine_info::GatewayStatus;
use mesh_core::id::NodeId;
use mesh_core::object::Node;
use mesh_core::store::Store;
use mesh_manager::node_clients::NodeClient;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::cluster::ClusterBackend;
use crate::cluster::nodes::{encode, query};

/// Maximum time for a connection to be established. It covers two retransmissions of the SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(3500);

/// The result of the test of one port of one gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayPort {
    /// The node that runs the gateway.
    pub node: NodeId,
    pub port: u16,
    pub state: PortState,
}

/// The outcome of a connection from another node. The texts give the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PortState {
    Reachable,
    Blocked(String),
    NotChecked(String),
}

/// Tests the HTTP port and the HTTPS port of every gateway node. Only the leader can call this function. It takes a few
/// milliseconds, or 3.5 seconds if a firewall drops the packets.
pub async fn check(cluster: &dyn ClusterBackend, store: &Store) -> Vec<GatewayPort> {
    let (leader, clients) = (cluster.info().node, cluster.node_clients().unwrap_or_default());
    let is_connected = |node: &Node| !node.status.state.is_down_or_left() && clients.is_connected(node.id);
    let mut nodes: Vec<&Node> = store.gateway_nodes().map(AsRef::as_ref).collect();
    nodes.sort_by_key(|node| &node.description.hostname);
    let test = |node| test_node(cluster, store, node, tester(store, node, leader, is_connected));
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
    if !matches!(gateway.description.engine.gateway, Some(GatewayStatus::Serving { .. })) {
        return Err("its gateway is not running");
    }
    if gateway.status.assigned_number.is_some() {
        return Err("other nodes reach it only through the encrypted tunnel");
    }
    let suits = |node: &Node| match leader {
        Some(leader) if leader != gateway.id => node.id == leader,
        _ => node.id != gateway.id && node.status.assigned_number.is_none() && is_connected(node),
    };
    let found = store.nodes().filter(|node| suits(node)).min_by_key(|node| &node.description.hostname);
    found.map(|node| node.id).ok_or("no other node can connect to it")
}

async fn test_node(
    cluster: &dyn ClusterBackend,
    store: &Store,
    gateway: &Node,
    tester: Result<NodeId, &'static str>,
) -> Vec<GatewayPort> {
    let ports = store.gateway_ports();
    let states = async {
        let tester = tester?;
        let request = encode(&ports.map(|port| SocketAddr::new(gateway.status.addr, port)));
        let send = |mut client: NodeClient| async move { client.test_ports(request).await };
        let name = store.hostname(tester);
        let states: [PortState; 2] = query(cluster, store, tester, 2 * CONNECT_TIMEOUT, send)
            .await
            .map_err(|error| format!("cannot run the test on {name}: {error}"))?;
        Ok::<_, String>(states.map(|state| match state {
            PortState::Blocked(reason) => PortState::Blocked(format!("a connection from {name} {reason}")),
            other => other,
        }))
    };
    let states = states.await.unwrap_or_else(|reason| ports.map(|_| PortState::NotChecked(reason.clone())));
    ports.into_iter().zip(states).map(|(port, state)| GatewayPort { node: gateway.id, port, state }).collect()
}

/// Opens a TCP connection from this node to each of `addresses`, and closes it without sending data.
pub async fn connect_all(addresses: Vec<SocketAddr>) -> Vec<PortState> {
    let connect = |address| async move {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(_)) => PortState::Reachable,
            Err(_) => PortState::Blocked("timed out".to_owned()),
            Ok(Err(error)) => match error.kind() {
                // A firewall rejects a connection with a reset or an ICMP error.
                ErrorKind::ConnectionRefused | ErrorKind::HostUnreachable => {
                    PortState::Blocked("was rejected".to_owned())
                }
                _ => PortState::NotChecked(format!("another node cannot connect to {address}: {error}")),
            },
        }
    };
    join_all(addresses.into_iter().map(connect)).await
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
            tester(&cluster.store, gateway, Some(n1.id), |node| connected.iter().any(|it| it.id == node.id))
        };
        assert_eq!(tester(&n3, &[&n1, &n2, &n3]), Ok(n1.id));
        assert_eq!(tester(&n1, &[&n1, &n3]), Ok(n3.id));
        assert_eq!(tester(&n1, &[&n1]), Err("no other node can connect to it"));
        assert_eq!(tester(&n2, &[&n1, &n3]), Err("its meshd is not connected"));
    }

    #[tokio::test]
    async fn closed_port_is_blocked() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(connect_all(vec![address]).await, [PortState::Reachable]);
        drop(listener);
        assert_eq!(connect_all(vec![address]).await, [PortState::Blocked("was rejected".to_owned())]);
    }
}
