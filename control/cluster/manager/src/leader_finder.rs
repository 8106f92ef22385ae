//! Finds the leader on behalf of a manager whose disk is hung or full. Such a manager cannot follow Raft elections, so
//! it polls the other managers to learn where to forward requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mesh_raft::{Raft, RaftRole, RaftStatus};
use mesh_rpc::client::{Liveness, connect_with};
use mesh_rpc::proto::MembersRequest;
use mesh_rpc::proto::managers_client::ManagersClient;
use rustls::ClientConfig;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::forward::addr_in_store;

/// Interval between queries for the current leader, if the last query showed that another manager is the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Polling interval while no other manager is known to be the leader, for example during an election.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for a query to one manager.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Polls the other managers for the leader's ID whenever this manager's disk is hung or full. Does not poll while this
/// manager is the leader. `own` is this manager's Raft ID. Returns when Raft stops or `stop` is cancelled.
pub async fn run(raft: Raft, own: u64, tls: Arc<ClientConfig>, stop: CancellationToken) {
    let mut status = raft.status();
    let polling = async {
        while status.wait_for(needs_polling).await.is_ok() {
            let leader = query_leader(&raft, own, &tls).await;
            if let Some(leader) = leader {
                raft.report_leader(leader);
            }
            sleep(if leader.is_some_and(|leader| leader != own) {
                POLL_INTERVAL
            } else {
                ELECTION_POLL_INTERVAL
            })
            .await;
        }
    };
    stop.run_until_cancelled(polling).await;
}

fn needs_polling(status: &RaftStatus) -> bool {
    status.alarm.is_some() && !matches!(status.role, RaftRole::Leader | RaftRole::Stopped)
}

/// Queries all other members concurrently and returns the first leader ID that one of them reports.
async fn query_leader(raft: &Raft, own: u64, tls: &Arc<ClientConfig>) -> Option<u64> {
    let members = raft.members().borrow().clone();
    let others = members.iter().filter(|(id, _)| *id != own);
    let addrs = others.filter_map(|(id, member)| member.addr.or_else(|| addr_in_store(raft, id)));
    let responses: FuturesUnordered<_> = addrs
        .map(|addr| timeout(QUERY_TIMEOUT, query_manager(addr, Arc::clone(tls))))
        .collect();
    let mut leaders = responses
        .filter_map(async |response| response.ok().flatten())
        .boxed();
    leaders.next().await
}

async fn query_manager(addr: SocketAddr, tls: Arc<ClientConfig>) -> Option<u64> {
    let channel = connect_with(addr.to_string(), tls, Liveness::QUICK).await.ok()?;
    let response = ManagersClient::new(channel)
        .members(MembersRequest {})
        .await
        .ok()?;
    Some(response.get_ref().leader).filter(|leader| *leader != 0)
}
