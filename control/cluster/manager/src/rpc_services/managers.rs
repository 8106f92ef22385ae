//! The `Managers` gRPC service, with which the leader adds and removes Raft members. Each change is made in Raft first
//! and then recorded in the store.
//!
//! Every step is idempotent, so a manager that was interrupted while joining or leaving can repeat its call.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::command::{Refusal, enter_raft, leave_cluster};
use mesh_core::store::{Store, Transaction};
use mesh_identity::{PeerIdentity, ReloadableTls};
use mesh_model::id::NodeId;
use mesh_model::object::ManagerStatus;
use mesh_model::spec::Role;
use mesh_raft::{ChangeRejected, MemberChange, MemberChangeError, MemberChangeOptions, MemberKind, Raft};
use mesh_rpc::client::dial;
use mesh_rpc::clock::now;
use mesh_rpc::proto::managers_server::Managers;
use mesh_rpc::proto::{
    DepartRequest, DepartResponse, EnterRequest, EnterResponse, Member, MembersRequest, MembersResponse,
};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};

use super::transact_status;
use crate::authorize::{Caller, caller};
use crate::jobs::role_reconciler::JoiningManagers;

/// Timeout for the leader's test connection to a joining manager.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The server of the `Managers` service.
pub struct ManagersService {
    raft: Raft,
    tls: ReloadableTls,
    entering: JoiningManagers,
    /// A lock that allows only one call at a time to add (`Enter`) or remove (`Depart`) a manager.
    change_lock: Mutex<()>,
}

impl ManagersService {
    /// Creates the service. `tls` is used to test that a joining manager is reachable. `entering` tracks the managers
    /// that are currently joining.
    pub fn new(raft: Raft, tls: ReloadableTls, entering: JoiningManagers) -> Self {
        Self {
            raft,
            tls,
            entering,
            change_lock: Mutex::new(()),
        }
    }

    /// Returns the identity of the node that sent `request`. Fails if this manager is not the leader.
    fn caller<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let peer = caller(request)?;
        if self.raft.status().borrow().is_leader() {
            Ok(peer)
        } else {
            Err(Status::unavailable("this manager is not the leader"))
        }
    }

    async fn read(&self) -> Result<Store, Status> {
        self.raft
            .read()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn admit(&self, id: NodeId, status: ManagerStatus) -> Result<(), Status> {
        let _guard = self.change_lock.lock().await;
        let store = self.read().await?;
        let node = store.node(id).filter(|node| node.spec.role == Role::Manager);
        let node =
            node.ok_or_else(|| Status::permission_denied("the joining node does not have the manager role"))?;
        if let Some(old) = node.manager.as_ref().filter(|old| old.raft_id != status.raft_id) {
            self.remove(old.raft_id, false).await?;
        }
        let members = self.raft.members().borrow().clone();
        let (raft_id, addr) = (status.raft_id, status.addr);
        if members.is_removed(raft_id) {
            return Err(Status::already_exists(format!(
                "Raft ID {raft_id} belonged to a former manager and cannot be reused"
            )));
        }
        let known = members.get(raft_id);
        let moved = known.is_none_or(|known| known.addr != Some(addr));
        if moved {
            self.verify_address(id, addr).await?;
        }
        let _entry = self.entering.begin(raft_id);
        match known {
            None => {
                self.change(MemberChange::AddLearner { id: raft_id, addr }, false)
                    .await?;
            }
            Some(_) if moved => {
                self.change(MemberChange::UpdateAddress { id: raft_id, addr }, false)
                    .await?;
            }
            Some(_) => {}
        }
        if known.is_none_or(|known| known.kind == MemberKind::Learner) {
            self.change(MemberChange::Promote { id: raft_id }, false).await?;
        }
        let recorded = self
            .record(|store| enter_raft(store, id, status.clone(), now()))
            .await;
        if let Err(refusal) = recorded {
            // Remove the new member from Raft again if the node was demoted or removed while it was joining. Do this
            // immediately, while the node is still running and can vote for its own removal.
            if refusal.code() == Code::PermissionDenied {
                self.remove(raft_id, false).await?;
            }
            return Err(refusal);
        }
        tracing::info!(node = %id, raft_id, %addr, "manager joined Raft as a voter");
        Ok(())
    }

    /// Checks that the server at `addr` presents the manager certificate of node `id`.
    async fn verify_address(&self, id: NodeId, addr: SocketAddr) -> Result<(), Status> {
        let tls = self
            .tls
            .client_config()
            .map_err(|error| Status::internal(error.to_string()))?;
        let refused = |reason: String| Status::failed_precondition(unreachable(&addr.to_string(), &reason));
        let stream = timeout(
            CONNECT_TIMEOUT,
            dial(&addr.to_string(), Arc::new(tls), CONNECT_TIMEOUT, Role::Manager),
        )
        .await
        .map_err(|_| refused(format!("timed out after {} s", CONNECT_TIMEOUT.as_secs())))?
        .map_err(|error| refused(error.to_string()))?;
        let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let found = shown
            .map(PeerIdentity::from_der)
            .transpose()
            .map_err(|error| refused(error.to_string()))?;
        match found {
            Some(found) if found.node == id => Ok(()),
            Some(found) => Err(refused(format!(
                "the address belongs to a different node ({})",
                found.node
            ))),
            None => Err(refused("the server presented no certificate".to_owned())),
        }
    }

    async fn change(&self, change: MemberChange, force: bool) -> Result<(), Status> {
        let options = MemberChangeOptions {
            force,
            ..MemberChangeOptions::default()
        };
        self.raft
            .change_members_with(change, options)
            .await
            .map(drop)
            .map_err(|error| member_change_status(&error))
    }

    /// Removes `id` from the Raft membership. Does nothing if it is not a member.
    async fn remove(&self, id: u64, force: bool) -> Result<(), Status> {
        if self.raft.members().borrow().get(id).is_none() {
            return Ok(());
        }
        self.change(MemberChange::Remove { id }, force).await
    }

    /// Commits the transaction that `decide` builds from the store. Retries with a new call to `decide` after a write
    /// conflict. Fails with `PermissionDenied` if `decide` returns a `Refusal`.
    async fn record(&self, decide: impl Fn(&Store) -> Result<Transaction, Refusal>) -> Result<(), Status> {
        let change = |store: &Store| {
            let transaction =
                decide(store).map_err(|refusal| Status::permission_denied(refusal.to_string()))?;
            Ok((!transaction.writes.is_empty()).then_some(transaction))
        };
        self.raft.transact(change).await.map_err(transact_status)
    }
}

#[tonic::async_trait]
impl Managers for ManagersService {
    async fn members(&self, request: Request<MembersRequest>) -> Result<Response<MembersResponse>, Status> {
        self.caller(&request)?;
        let log = self
            .raft
            .log_state()
            .await
            .map_err(|alarm| Status::unavailable(alarm.to_string()))?;
        let members = self.raft.members().borrow().clone();
        let members = members.iter().map(|(raft_id, member)| Member {
            raft_id,
            addr: member.addr.map_or_default(|addr| addr.to_string()),
            votes: member.kind == MemberKind::Voter,
            acknowledged: log.acknowledged.get(&raft_id).copied().unwrap_or(0),
        });
        let leader = self.raft.status().borrow().leader.unwrap_or(0);
        Ok(Response::new(MembersResponse {
            members: members.collect(),
            leader,
        }))
    }

    async fn enter(&self, request: Request<EnterRequest>) -> Result<Response<EnterResponse>, Status> {
        let peer = self.caller(&request)?;
        let EnterRequest { raft_id, addr } = request.into_inner();
        let addr = addr
            .parse()
            .map_err(|_| Status::invalid_argument(format!("invalid manager address {addr:?}")))?;
        self.admit(peer.node, ManagerStatus { raft_id, addr }).await?;
        Ok(Response::new(EnterResponse {}))
    }

    async fn depart(&self, request: Request<DepartRequest>) -> Result<Response<DepartResponse>, Status> {
        let peer = self.caller(&request)?;
        let force = request.into_inner().force;
        let _guard = self.change_lock.lock().await;
        let store = self.read().await?;
        let reachable = self.raft.reachable_managers().await;
        let depart = |store: &Store| leave_cluster(store, peer.node, force, &reachable, now());
        if depart(&store).is_err() && store.node(peer.node).is_none() {
            return Ok(Response::new(DepartResponse {}));
        }
        // Change the Raft membership first, while the departing manager can still vote for the change.
        if let Some(status) = store.node(peer.node).and_then(|node| node.manager.as_ref()) {
            self.remove(status.raft_id, force).await?;
        }
        self.record(depart).await?;
        Ok(Response::new(DepartResponse {}))
    }
}

/// Returns the error message for a joining manager that the leader cannot reach.
pub fn unreachable(addr: &str, reason: &str) -> String {
    format!(
        "manager could not be added: cannot connect to {addr} ({reason}); open the port, or set \
         --advertise-addr to an address that the other managers can reach"
    )
}

/// Converts a failed membership change to a gRPC status. A reused Raft ID gives `AlreadyExists`, so that the caller
/// picks a new one.
fn member_change_status(error: &MemberChangeError) -> Status {
    match error {
        MemberChangeError::Rejected(ChangeRejected::IdReused { .. }) => {
            Status::already_exists(error.to_string())
        }
        MemberChangeError::Rejected(ChangeRejected::NoQuorum { .. }) => {
            Status::failed_precondition(error.to_string())
        }
        _ => Status::unavailable(error.to_string()),
    }
}
