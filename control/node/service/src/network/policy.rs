//! Checks a hypothetical connection to or from a local task, for `meshctl explain`.

use std::net::IpAddr;

use mesh_dataplane::policy::{Connection, Verdict};
use mesh_model::port::Protocol;
use mesh_policy::Label;
use mesh_runtime::task::ExistingTask;
use mesh_runtime::{netns, sockets};
use serde::{Deserialize, Serialize};

use crate::{NodeService, ServiceError};

/// Maximum number of listening sockets that a node reports for one task.
const LISTENERS_MAX: usize = 256;

/// A node's results of checking a hypothetical connection to or from a local task.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeFindings {
    /// The verdict of each network policy label that applies, such as `mesh.allow`, in the order of evaluation.
    pub verdicts: Vec<(Label, Verdict)>,
    /// The addresses and ports on which the task listens with the connection's protocol.
    pub listeners: Vec<(IpAddr, u16)>,
    /// Whether the listen queues of all sockets on the connection's port are full.
    pub is_queue_full: bool,
    /// Number of times that any listen queue of the task has overflowed, if it could be read.
    pub overflows: Option<u64>,
    /// Whether the connection's endpoint has an IPv6 address.
    pub has_ipv6: bool,
}

/// Checks `connection` against the network policy in this node's eBPF programs, and lists the listening sockets of the
/// local `task`. If `connection.endpoint` is 0, as for a task without networks, the endpoint is looked up by
/// the task's network namespace.
pub async fn check(
    node: &NodeService,
    task: &ExistingTask,
    mut connection: Connection,
) -> Result<NodeFindings, ServiceError> {
    let dataplane = node.backend.dataplane()?;
    if connection.endpoint == 0 {
        connection.endpoint = dataplane.endpoint_in(&task.prepared.netns).unwrap_or(0);
    }
    let failed = |error: std::io::Error| {
        ServiceError::conflict(format!("cannot check the connection: {error}; try again"))
    };
    let verdicts = dataplane.policy_verdicts(&connection).map_err(failed)?;
    let protocol = if connection.udp {
        Protocol::Udp
    } else {
        Protocol::Tcp
    };
    let read = move || Ok((sockets::listeners_of(protocol), sockets::listen_overflows()));
    let (mut listeners, overflows) = netns::run_in(&task.prepared.netns, read).await.map_err(failed)?;
    let is_queue_full = listeners
        .iter()
        .filter(|it| it.port == connection.port)
        .all(|it| it.is_full);
    listeners.sort_by_key(|listener| (listener.port != connection.port, listener.port));
    let listeners = listeners
        .iter()
        .take(LISTENERS_MAX)
        .map(|listener| (listener.address, listener.port))
        .collect();
    let has_ipv6 = dataplane
        .applied_state()
        .is_some_and(|state| state.ipv6_address(connection.endpoint).is_some());
    Ok(NodeFindings {
        verdicts,
        listeners,
        is_queue_full,
        overflows,
        has_ipv6,
    })
}
