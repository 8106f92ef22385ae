//! Handles requests to join a cluster. The join attempt runs in a background task, so it can continue after the request
//! has timed out.

use std::sync::Arc;
use std::time::Duration;

use mesh_api_server::backend::JoinRequest;
use mesh_identity::JoinToken;
use mesh_model::spec::Role;
use mesh_process::essential;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::{Daemon, Inner, JOIN_TIMEOUT, Status, requested_by_join, wait_for_session};
use crate::active_node::{self, ActiveNode};
use crate::addresses;
use crate::error::DaemonError;
use crate::join_client::{JoinClient, Joined};
use crate::keys::Keys;
use crate::manager_lifecycle::{self, ManagerPhase, ManagerStart};
use crate::preflight::{self, Needs, Passed};
use crate::runtime_choice::NodeRuntime;

/// Maximum time that a join request waits for the preflight, and for an admitted node to start its components. Loading
/// the eBPF programs can take longer than [`JOIN_TIMEOUT`] on a busy host. The value matches
/// `TimeoutStartSec` in meshd's systemd unit.
const START_TIMEOUT: Duration = Duration::from_mins(5);

impl Daemon {
    /// Joins a cluster, or rejoins the current cluster if this node's certificate has expired or its managers have new
    /// addresses.
    ///
    /// After the node is admitted, waits for the agent's session with a manager. A new node with a manager token also
    /// waits until it has become a manager. Returns the manager's warnings.
    ///
    /// Returns [`DaemonError::JoinTimeout`] if a new node waits for the managers for 20 seconds, or does not
    /// start its components within 5 minutes. The join then continues in the background.
    ///
    /// Also fails if the request is invalid, the node is already in a cluster, the preflight fails, or a manager
    /// rejects the node.
    pub async fn join(&self, request: JoinRequest) -> Result<Vec<String>, DaemonError> {
        let token: JoinToken = request.token.parse()?;
        let remotes: Vec<String> = request
            .remotes
            .iter()
            .map(|text| addresses::remote(text))
            .collect::<Result<_, _>>()?;
        if remotes.is_empty() {
            let reason = "specify at least one manager address in the form HOST[:PORT]".to_owned();
            return Err(DaemonError::InvalidField {
                field: "RemoteAddrs",
                value: String::new(),
                reason,
            });
        }
        if let Ok(member) = self.member() {
            return self
                .rejoin(&member, &request, token, remotes)
                .await
                .map(|()| Vec::new());
        }
        let join_client = JoinClient {
            describer: self.inner.config.describer.clone(),
            addresses: self
                .first_addresses(requested_by_join(&request), &remotes)
                .await?,
            remotes,
            token,
            listen_error: None,
            runtime: NodeRuntime::select(request.runtime, &self.inner.config),
            availability: request.availability,
            expired_identity: None,
        };
        self.begin_change()?;
        // Try to listen on the manager port now, because a new manager must be reachable before the cluster admits it.
        // Do this on every joining node, because the node cannot tell from the join token whether it will be a manager.
        let listener = manager_lifecycle::listen(join_client.addresses.listen).await;
        let listen_error = listener.as_ref().err().map(DaemonError::to_string);
        let join_client = JoinClient {
            listen_error,
            ..join_client
        };
        let (outcome_tx, mut outcome) = tokio::sync::oneshot::channel();
        let daemon = self.clone();
        let (start_tx, start_rx) = tokio::sync::oneshot::channel();
        let (restart_timeout, mut timeout) = watch::channel(START_TIMEOUT);
        let attempt = essential::spawn("join", async move {
            // Wait until `join` has set the daemon's status to `Joining`. Otherwise `Joining` could overwrite the final
            // status that this background task sets.
            let _ = start_rx.await;
            let joined = daemon.run(join_client, listener, &restart_timeout).await;
            match &joined {
                Ok(_) | Err(DaemonError::NotMember) => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to join the cluster");
                    daemon.set_status(Status::Inactive);
                }
            }
            // Ignore a send error, which means that the join request has timed out and dropped the receiver.
            let _ = outcome_tx.send(joined);
        });
        self.set_status(Status::Joining {
            error: String::new(),
            attempt,
        });
        let _ = start_tx.send(());
        loop {
            let limit = *timeout.borrow_and_update();
            tokio::select! {
                biased;
                joined = &mut outcome => return joined.map_err(|error| DaemonError::part("join", &error))?,
                Ok(()) = timeout.changed() => {}
                () = tokio::time::sleep(limit) => return Err(DaemonError::JoinTimeout),
            }
        }
    }

    /// Checks the machine, requests admission, starts the node's components and waits for a session. Each value sent
    /// to `restart_timeout` restarts the timeout of the waiting request with that duration.
    async fn run(
        &self,
        join_client: JoinClient,
        listener: Result<TcpListener, DaemonError>,
        restart_timeout: &watch::Sender<Duration>,
    ) -> Result<Vec<String>, DaemonError> {
        let Inner {
            config, state, api, ..
        } = &*self.inner;
        let needs = Needs {
            runtime: join_client.runtime,
            listen: join_client.addresses.listen,
            is_manager: false,
            data_path_port: None,
        };
        let Passed {
            programs,
            warnings: host_warnings,
        } = preflight::check(config, needs).await?;
        restart_timeout.send_replace(JOIN_TIMEOUT);
        let daemon = self.clone();
        let admitted = join_client
            .run(move |message| {
                if let Status::Joining { error, .. } = &mut *daemon.status() {
                    *error = message;
                }
            })
            .await;
        let (
            Joined {
                membership,
                identity,
                trust,
                warnings,
            },
            manager,
        ) = match (admitted, listener) {
            (Ok(admission), _) if admission.membership.role == Role::Worker => {
                (admission, ManagerStart::None)
            }
            (Ok(admission), Ok(listener)) => (admission, ManagerStart::Join { listener }),
            (Ok(_), Err(listen_error)) => return Err(listen_error),
            (Err(error), _) => return Err(error),
        };
        if !self.commit_join() {
            // Abort the join, because a concurrent request to leave the cluster has cancelled it.
            return Err(DaemonError::NotMember);
        }
        restart_timeout.send_replace(START_TIMEOUT);
        state.clear_cluster()?;
        state.identity().save_trust(&trust)?;
        let keys = Keys::joined(state.identity(), identity)?;
        state.save(&membership)?;
        match ActiveNode::start(config, state, membership, keys, manager, api, programs).await {
            Ok(member) => {
                let member = Arc::new(member);
                self.set_status(Status::Active(Arc::clone(&member)));
                restart_timeout.send_replace(JOIN_TIMEOUT);
                // Wait longer than the request does, so that the request reports a missing session as a timeout.
                wait_for_session(&member, 2 * JOIN_TIMEOUT).await;
                wait_for_manager_join(&member).await;
                Ok([host_warnings, warnings].concat())
            }
            Err(error) => {
                active_node::clear(config, None).await;
                state.forget()?;
                Err(error)
            }
        }
    }

    /// Prevents the join in progress from being cancelled, by changing the daemon's status from `Joining` to
    /// `Changing`. Returns `false` if the join has already been cancelled.
    fn commit_join(&self) -> bool {
        let mut status = self.status();
        let joining = matches!(*status, Status::Joining { .. });
        if joining {
            *status = Status::Changing;
        }
        joining
    }
}

/// Waits until this node's manager component is no longer joining the Raft group. There is no timeout.
async fn wait_for_manager_join(member: &ActiveNode) {
    let mut phase = member.manager().phase();
    // Wait until the manager has finished joining the Raft group. Also stop waiting if the watch channel closes, which
    // means that the manager's supervisor has stopped.
    drop(
        phase
            .wait_for(|phase| !matches!(phase, ManagerPhase::Joining { .. }))
            .await,
    );
}
