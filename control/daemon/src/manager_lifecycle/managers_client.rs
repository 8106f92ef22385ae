//! Client for the `Managers` gRPC service, which a node uses to join, leave and query the Raft group. The server is in
//! `mesh-manager`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mesh_identity::ReloadableTls;
use mesh_rpc::client;
use mesh_rpc::proto::managers_client::ManagersClient as ManagersRpc;
use mesh_rpc::proto::{DepartRequest, EnterRequest, Member, MembersRequest, MembersResponse};
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Timeout for listing the members of the Raft group.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for becoming a voter. It is long because the whole Raft state must be replicated first.
const ENTER_TIMEOUT: Duration = Duration::from_mins(1);

/// Timeout for fetching the Raft member list at startup, when a manager checks that it is still a member. It applies
/// separately to the TCP connect and to the response. The TLS handshake is exempt, because it can be slow on a busy
/// machine.
const STARTUP_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for a request to leave the Raft group.
const DEPART_TIMEOUT: Duration = Duration::from_secs(10);

/// Minimum number of voters for a quorum to survive the loss of any one of them.
const MIN_FAULT_TOLERANT_VOTERS: usize = 3;

/// An error from a request to the other managers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum CallError {
    /// The Raft ID belonged to a former member and cannot be reused.
    #[error("this manager's Raft ID belonged to a former Raft member and cannot be reused")]
    RaftIdReused,
    /// The cluster does not allow this node to be a manager.
    #[error("{message}")]
    Denied { message: String },
    /// A failure that is worth retrying.
    #[error("{message}")]
    Failed {
        /// A description of why the request to the managers failed.
        message: String,
    },
}

/// The current members of the Raft group. A joining manager needs them to initialise its Raft state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Group {
    /// Raft IDs of the voters.
    pub voters: Vec<u64>,
    /// Address of every member, keyed by Raft ID.
    pub addrs: BTreeMap<u64, SocketAddr>,
}

/// The other managers' response when a restarting manager asks whether it is still a member of the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PeerView {
    /// No manager returned a member list, possibly because there is no leader.
    None,
    /// A manager denied the request because this node is no longer a manager.
    Refused,
    /// The other managers have a leader, and its member list does not include this manager.
    Unlisted,
    /// This manager is a member of the Raft group.
    Member {
        /// Index of the last log entry that this manager has acknowledged, according to the leader.
        acknowledged: u64,
        /// Whether the other voters form a quorum without this manager.
        others_are_majority: bool,
    },
}

impl PeerView {
    /// Returns the leader's view of the manager `raft_id`, given the leader's list of Raft `members`. Returns
    /// `Unlisted` if the list does not contain that manager.
    fn of(members: &[Member], raft_id: u64) -> Self {
        let Some(own) = members.iter().find(|member| member.raft_id == raft_id) else {
            return Self::Unlisted;
        };
        let voters = members.iter().filter(|member| member.votes).count();
        let others_are_majority = !own.votes || voters >= MIN_FAULT_TOLERANT_VOTERS;
        Self::Member {
            acknowledged: own.acknowledged,
            others_are_majority,
        }
    }

    /// Returns whether the other voters form a quorum without this manager. `voters` is the number of voters in the
    /// local Raft state. This number is used only if no other manager returned a member list.
    pub fn others_are_majority(self, voters: usize) -> bool {
        match self {
            Self::Unlisted => true,
            Self::Member {
                others_are_majority, ..
            } => others_are_majority,
            Self::None | Self::Refused => voters >= MIN_FAULT_TOLERANT_VOTERS,
        }
    }
}

/// A client for the other managers' Raft membership service.
#[derive(Clone)]
pub(super) struct ManagersClient {
    /// Addresses of the known managers.
    pub managers: watch::Receiver<Vec<SocketAddr>>,
    /// This node's own manager address. The client skips it when choosing a manager to call.
    pub own: SocketAddr,
    /// The node's TLS identity and trusted roots.
    pub tls: ReloadableTls,
}

impl ManagersClient {
    /// Fetches the members of the Raft group. Fails if the request is denied or no manager can serve it.
    pub async fn members(&self) -> Result<Group, CallError> {
        let members = self
            .call_any(self.others(), MEMBERS_TIMEOUT, |mut client| async move {
                client.members(MembersRequest {}).await
            })
            .await?
            .members;
        let voters = members
            .iter()
            .filter(|member| member.votes)
            .map(|member| member.raft_id)
            .collect();
        let addr = |text: &str| text.parse().ok();
        let addrs = members
            .iter()
            .filter_map(|member| Some((member.raft_id, addr(&member.addr)?)))
            .collect();
        Ok(Group { voters, addrs })
    }

    /// Asks to join the Raft group as `raft_id`, and returns once this node is a voter at its current address. If this
    /// node is the leader (`is_leader`), it sends the request to itself. After an address change, other managers would
    /// forward the request to the leader's old address.
    ///
    /// Fails if the ID belonged to a former member, or if the request is denied or times out. Also fails if no other
    /// manager can serve the request, or if the leader cannot connect to this node.
    pub async fn enter(&self, raft_id: u64, is_leader: bool) -> Result<(), CallError> {
        let request = EnterRequest {
            raft_id,
            addr: self.own.to_string(),
        };
        let enter = |mut client: ManagersRpc<Channel>| {
            let request = request.clone();
            async move { client.enter(request).await }
        };
        let managers = if is_leader { vec![self.own] } else { self.others() };
        self.call_any(managers, ENTER_TIMEOUT, enter).await.map(drop)
    }

    /// Asks to leave the Raft group, and returns once this node has been removed. Fails if the request is rejected or
    /// times out.
    pub async fn depart(&self) -> Result<(), CallError> {
        let depart = |mut client: ManagersRpc<Channel>| async move {
            client.depart(DepartRequest { force: false }).await
        };
        self.call_any(self.others(), DEPART_TIMEOUT, depart)
            .await
            .map(drop)
    }

    /// Asks all other managers concurrently, with short timeouts, whether `raft_id` is a member of the Raft group.
    ///
    /// Returns `Refused` if any manager denies the request. Otherwise, `raft_id` counts as a member if any of the
    /// returned member lists includes it.
    pub async fn peer_view(&self, raft_id: u64) -> PeerView {
        let Ok(tls) = self.tls.client_config().map(Arc::new) else {
            return PeerView::None;
        };
        let others = self.others().into_iter();
        let mut queries = others
            .map(|manager| query_members(manager, Arc::clone(&tls)))
            .collect::<FuturesUnordered<_>>();
        let mut peer_view = PeerView::None;
        while let Some(result) = queries.next().await {
            match result {
                Some(Err(status)) if status.code() == Code::PermissionDenied => return PeerView::Refused,
                Some(Ok(response)) => {
                    let reported = PeerView::of(&response.get_ref().members, raft_id);
                    if reported != PeerView::Unlisted || peer_view == PeerView::None {
                        peer_view = reported;
                    }
                }
                Some(Err(_)) | None => {}
            }
        }
        peer_view
    }

    fn others(&self) -> Vec<SocketAddr> {
        self.managers
            .borrow()
            .iter()
            .copied()
            .filter(|manager| *manager != self.own)
            .collect()
    }

    /// Sends the RPC `call` to each of `managers` until one call succeeds. Stops early on an error that every manager
    /// would return, such as `PermissionDenied`.
    async fn call_any<T, F>(
        &self,
        managers: Vec<SocketAddr>,
        call_timeout: Duration,
        call: impl Fn(ManagersRpc<Channel>) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let tls = self
            .tls
            .client_config()
            .map_err(|error| failed(error.to_string()))?;
        if managers.is_empty() {
            return Err(failed("no other manager is known".to_owned()));
        }
        // These gRPC status codes mean that the request itself was rejected, so do not try another manager.
        let is_final = |code| {
            matches!(
                code,
                Code::AlreadyExists | Code::PermissionDenied | Code::FailedPrecondition
            )
        };
        let call = |channel| call(ManagersRpc::new(channel));
        let outcome = client::call_any(&managers, &Arc::new(tls), call_timeout, is_final, call).await;
        outcome.map_err(|status| {
            let message = status.message().to_owned();
            match status.code() {
                Code::AlreadyExists => CallError::RaftIdReused,
                Code::PermissionDenied => CallError::Denied { message },
                _ => failed(message),
            }
        })
    }
}

/// Requests the member list from one manager. Returns `None` if the connection fails or the response is too slow.
async fn query_members(
    manager: SocketAddr,
    tls: Arc<ClientConfig>,
) -> Option<Result<tonic::Response<MembersResponse>, Status>> {
    // Test the connection with a short timeout, so that an unreachable manager does not delay startup.
    drop(
        timeout(STARTUP_QUERY_TIMEOUT, TcpStream::connect(manager))
            .await
            .ok()?
            .ok()?,
    );
    let channel = client::connect(manager.to_string(), tls).await.ok()?;
    // Request the Raft member list. The response can be slow, because a follower forwards the request to the leader.
    // Use a short timeout, so that a slow response does not delay startup.
    timeout(
        STARTUP_QUERY_TIMEOUT,
        ManagersRpc::new(channel).members(MembersRequest {}),
    )
    .await
    .ok()
}

fn failed(message: String) -> CallError {
    CallError::Failed { message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_list_shows_whether_other_managers_form_a_quorum() {
        let member = |raft_id, votes| Member {
            raft_id,
            votes,
            acknowledged: raft_id,
            ..Member::default()
        };
        let group = |voters: u64| {
            (1..=voters)
                .map(|raft_id| member(raft_id, true))
                .collect::<Vec<_>>()
        };
        let has_quorum_without =
            |members: &[Member], raft_id| PeerView::of(members, raft_id).others_are_majority(1);
        assert!(
            has_quorum_without(&group(3), 3) && !has_quorum_without(&group(2), 2),
            "the leader's member list must override the local voter count"
        );
        assert!(
            has_quorum_without(&group(1), 2),
            "an unlisted manager is not needed for a quorum"
        );
        assert!(
            has_quorum_without(&[group(1), vec![member(2, false)]].concat(), 2),
            "a learner is not needed for a quorum"
        );
        assert_eq!(
            PeerView::of(&group(3), 3),
            PeerView::Member {
                acknowledged: 3,
                others_are_majority: true
            }
        );
        assert!(PeerView::None.others_are_majority(3) && !PeerView::None.others_are_majority(2));
    }
}
