//! What this node measures, for its metrics.

use std::time::Duration;

use mesh_api_server::backend::LocalState;
use mesh_api_server::metrics::{Figures, NodeFigures, RaftFigures};
use mesh_core::spec::Role;
use mesh_dataplane::{Counters, Holdings};
use tokio::time::timeout;

use super::Daemon;

/// A DNS server that takes longer is left out: Prometheus waits some seconds for all of it.
const PATIENCE: Duration = Duration::from_secs(1);

impl Daemon {
    /// What this node measures, but for what its store tells. Parts that it does not have, or that do not answer, are left
    /// out.
    pub async fn figures(&self) -> Figures {
        let dns = async { self.dns_server().await.ok()?.stats().await.ok() };
        let (dataplane, dns) = tokio::join!(self.dataplane_figures(), timeout(PATIENCE, dns));
        let raft = self.manager().ok().map(|raft| RaftFigures {
            status: raft.status().borrow().clone(),
            commit_latency: raft.commit_latency(),
        });
        Figures { node: self.node_figures(), dataplane, dns: dns.ok().flatten(), raft, cluster: None }
    }

    async fn dataplane_figures(&self) -> Option<(Counters, Holdings)> {
        let dataplane = self.dataplane().ok()?;
        Some((dataplane.counters().await.ok()?, dataplane.holdings()))
    }

    fn node_figures(&self) -> NodeFigures {
        let (node, member) = (self.standing(), self.member().ok());
        let tasks = member.as_ref().map(|member| member.agent().outbox.task_counts()).unwrap_or_default();
        NodeFigures {
            is_active: node.state == LocalState::Active,
            is_manager: node.role == Some(Role::Manager),
            ids: node.cluster.zip(node.node),
            certificate_ends: member.map(|member| member.tls().own().not_after),
            tasks: tasks.known,
            ended_tasks: tasks.ended,
        }
    }
}
