//! Reports the node's status and the cluster's join tokens.

use std::sync::Arc;

use mesh_agent::host::node_description::hostname;
use mesh_agent::session::SessionState;
use mesh_api_server::backend::{JoinTokens, LocalState, NodeInfo};
use mesh_identity::{JoinToken, TrustBundle};
use mesh_model::spec::Role;

use super::{Daemon, Status};
use crate::active_node::ActiveNode;
use crate::error::DaemonError;
use crate::manager_lifecycle::{ActiveManager, ManagerPhase};

impl Daemon {
    /// Returns the node's local view of its membership, role and host.
    pub fn info(&self) -> NodeInfo {
        let mut membership = None;
        let (state, member) = match &*self.status() {
            Status::Inactive | Status::Changing => (LocalState::Inactive, None),
            Status::Joining { error, .. } => (LocalState::Pending { error: error.clone() }, None),
            Status::Active(member) => (LocalState::Active, Some(Arc::clone(member))),
            Status::Locked(locked) => {
                membership = Some(locked.membership.clone());
                (LocalState::Locked, None)
            }
        };
        let state = member
            .as_deref()
            .and_then(status_error)
            .map_or(state, |error| LocalState::Error { error });
        let membership = member
            .as_ref()
            .map(|member| member.membership().now())
            .or(membership);
        NodeInfo {
            state,
            node: membership.as_ref().map(|membership| membership.node),
            cluster: membership.as_ref().map(|membership| membership.cluster),
            role: member.as_deref().map(effective_role),
            addr: membership.as_ref().map(|membership| membership.advertise_addr),
            managers: membership.map_or_default(|membership| membership.managers),
            hostname: hostname(),
            running_tasks: member.map_or(0, |member| member.agent().state.borrow().running),
        }
    }

    /// Returns the worker and manager join tokens. Fails unless this node is an active manager.
    pub fn join_tokens(&self) -> Result<JoinTokens, DaemonError> {
        let store = self.manager()?.store();
        let cluster = store.cluster().ok_or(DaemonError::NoCluster)?;
        let root = TrustBundle::from_pem(&cluster.trust)?.join_token_root();
        let format_token = |secret: &str| -> Result<String, DaemonError> {
            Ok(JoinToken {
                root,
                secret: secret.parse()?,
            }
            .to_string())
        };
        Ok(JoinTokens {
            worker: format_token(cluster.worker_token.expose())?,
            manager: format_token(cluster.manager_token.expose())?,
        })
    }
}

/// Returns the role to report for this node: `Manager` if its manager component is active or has failed, and `Worker`
/// otherwise. A node that is still joining the Raft group counts as a worker.
fn effective_role(member: &ActiveNode) -> Role {
    match &*member.manager().phase().borrow() {
        ManagerPhase::Active(_) | ManagerPhase::Failed { .. } => Role::Manager,
        ManagerPhase::None | ManagerPhase::Joining { .. } => Role::Worker,
    }
}

/// Returns the error to show in the node's status, if any. A manager failure, a failed promotion attempt or a Raft
/// alarm takes precedence over the loss of the agent's session.
fn status_error(member: &ActiveNode) -> Option<String> {
    match &*member.manager().phase().borrow() {
        ManagerPhase::Failed { error } => {
            return Some(DaemonError::ManagerFailed { error: error.clone() }.to_string());
        }
        ManagerPhase::Joining { error } if !error.is_empty() => {
            return Some(format!("this node has not become a manager yet: {error}"));
        }
        ManagerPhase::Active(ActiveManager { raft, .. }) => {
            if let Some(alarm) = &raft.status().borrow().alarm {
                return Some(alarm.to_string());
            }
        }
        ManagerPhase::None | ManagerPhase::Joining { .. } => {}
    }
    match &*member.session().borrow() {
        SessionState::Lost { error } => Some(error.clone()),
        SessionState::Open { .. } => None,
    }
}
