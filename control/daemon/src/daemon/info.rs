//! What the node tells of itself.

use std::sync::Arc;

use mesh_agent::node_description::describe;
use mesh_agent::session::SessionState;
use mesh_api_server::backend::{JoinTokens, LocalState, NodeInfo};
use mesh_core::object::NodeDescription;
use mesh_core::spec::Role;
use mesh_identity::{JoinToken, TrustBundle};

use super::{Daemon, Status};
use crate::active_node::ActiveNode;
use crate::error::DaemonError;
use crate::manager_lifecycle::{ActiveManager, ManagerPhase};

impl Daemon {
    /// This node, as it sees itself.
    pub fn info(&self) -> NodeInfo {
        NodeInfo { description: describe(), ..self.standing() }
    }

    /// The same without its description, which takes a look at the whole machine.
    pub(super) fn standing(&self) -> NodeInfo {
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
        let state = member.as_deref().and_then(problem).map_or(state, |error| LocalState::Error { error });
        let membership = member.as_ref().map(|member| member.membership().now()).or(membership);
        NodeInfo {
            state,
            node: membership.as_ref().map(|membership| membership.node),
            cluster: membership.as_ref().map(|membership| membership.cluster),
            role: member.as_deref().map(role_of),
            addr: membership.as_ref().map(|membership| membership.advertise_addr),
            managers: membership.map(|membership| membership.managers).unwrap_or_default(),
            description: NodeDescription::default(),
            running_tasks: member.map_or(0, |member| member.agent().state.borrow().running),
        }
    }

    /// Both join tokens, from the store.
    pub fn join_tokens(&self) -> Result<JoinTokens, DaemonError> {
        let store = self.manager()?.store();
        let cluster = store.cluster().ok_or(DaemonError::NoCluster)?;
        let root = TrustBundle::from_pem(&cluster.trust)?.join_token_root();
        let whole = |secret: &str| -> Result<String, DaemonError> {
            Ok(JoinToken { root, secret: secret.parse()? }.to_string())
        };
        Ok(JoinTokens {
            worker: whole(cluster.worker_token.expose())?,
            manager: whole(cluster.manager_token.expose())?,
        })
    }
}

/// Manager as soon as it is one that can be asked, and as long as it is one.
fn role_of(member: &ActiveNode) -> Role {
    match &*member.manager().phase().borrow() {
        ManagerPhase::Active(_) | ManagerPhase::Failed { .. } => Role::Manager,
        ManagerPhase::None | ManagerPhase::Joining { .. } => Role::Worker,
    }
}

/// What keeps a member from working.
fn problem(member: &ActiveNode) -> Option<String> {
    match &*member.manager().phase().borrow() {
        ManagerPhase::Failed { error } => {
            return Some(DaemonError::ManagerFailed { error: error.clone() }.to_string());
        }
        ManagerPhase::Joining { error } if !error.is_empty() => {
            return Some(format!("this node is to be a manager and is not one yet: {error}"));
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
