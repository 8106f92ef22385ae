//! Handles `swarm join` on a cluster member that cannot reconnect by itself, because its certificate has expired or it
//! knows no current manager address. The node keeps its node ID and its tasks.

use std::time::SystemTime;

use mesh_api_server::backend::JoinRequest;
use mesh_identity::{JoinToken, UnixSeconds};
use mesh_model::spec::Availability;
use tokio::time::timeout;

use super::{Daemon, JOIN_TIMEOUT, changed_addresses, requested_by_join, wait_for_session};
use crate::active_node::ActiveNode;
use crate::addresses::look_up_all;
use crate::error::DaemonError;
use crate::join_client::JoinClient;
use crate::runtime_choice::NodeRuntime;
use crate::state::JoinAddresses;

impl Daemon {
    /// Reconnects `member` to its cluster through the managers at `remotes`, and applies the node addresses in
    /// `request`. If the node's certificate has expired, the node authenticates with it and receives a new certificate.
    ///
    /// Fails with [`DaemonError::AlreadyMember`] if the node does not need to rejoin. Also fails if a manager rejects
    /// the node, or if no manager responds within `JOIN_TIMEOUT`.
    pub(super) async fn rejoin(
        &self,
        member: &ActiveNode,
        request: &JoinRequest,
        token: JoinToken,
        remotes: Vec<String>,
    ) -> Result<(), DaemonError> {
        let membership = member.membership().now();
        let is_expired = member.keys().identity().peer().expires_at() < UnixSeconds::from(SystemTime::now());
        let is_lost =
            !member.session().borrow().is_open() && member.tls().trusted().root(token.root).is_some();
        if !is_expired && !is_lost {
            return Err(DaemonError::AlreadyMember);
        }
        self.check_unchanged(request, membership.runtime)?;
        let addresses =
            changed_addresses(&self.inner.config, &membership, requested_by_join(request)).await?;
        let managers = look_up_all(&remotes).await;
        if is_expired {
            let join_client = JoinClient {
                describer: self.inner.config.describer.clone(),
                remotes: remotes.clone(),
                token,
                addresses: addresses.clone(),
                listen_error: (!member.is_manager()).then(|| "this node is a worker".to_owned()),
                runtime: membership.runtime,
                availability: request.availability,
                expired_identity: Some(member.tls().clone()),
            };
            let result = timeout(JOIN_TIMEOUT, join_client.run(drop)).await;
            let admission = result.map_err(|_| DaemonError::RejoinTimeout)??;
            if admission.membership.node != membership.node {
                return Err(DaemonError::NotMember);
            }
            member.install_identity(&admission)?;
            tracing::info!("rejoined the cluster with a new certificate");
        } else if managers.is_empty() {
            let reason = "the name cannot be resolved; specify a manager's address".to_owned();
            return Err(DaemonError::InvalidField {
                field: "RemoteAddrs",
                value: remotes.join(","),
                reason,
            });
        }
        member
            .membership()
            .change(|membership| membership.set_addresses(addresses))
            .await?;
        member.managers().add(&managers);
        wait_for_session(member, JOIN_TIMEOUT).await;
        if is_expired || member.session().borrow().is_open() {
            // The session has replaced the list of managers with the addresses that they advertise.
            let through = JoinAddresses::new(&remotes, &member.managers().now());
            member
                .membership()
                .change(|it| it.joined_through.remotes = through.remotes)
                .await
        } else {
            Err(DaemonError::RejoinTimeout)
        }
    }

    /// Rejects settings that cannot be changed by rejoining. Fails if `request` specifies an availability other than
    /// `Active`, or a runtime other than the node's current `runtime`.
    fn check_unchanged(&self, request: &JoinRequest, runtime: NodeRuntime) -> Result<(), DaemonError> {
        let wanted = request.runtime.map_or(runtime, |choice| {
            NodeRuntime::preferred(choice, &self.inner.config)
        });
        let (field, value, hint) = if wanted != runtime {
            (
                "Runtime",
                wanted.as_str(),
                "drain the node and restart meshd with --runtime",
            )
        } else if request.availability != Availability::Active {
            (
                "Availability",
                mesh_convert::node::availability_name(request.availability),
                "use `meshctl node update` on a manager",
            )
        } else {
            return Ok(());
        };
        let reason = format!("a node that rejoins its cluster keeps this setting; {hint}");
        Err(DaemonError::InvalidField {
            field,
            value: value.to_owned(),
            reason,
        })
    }
}
