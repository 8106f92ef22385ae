//! Receives manager addresses from the leader. The sending side is `mesh_manager::jobs::rediscovery`.

use std::net::SocketAddr;
use std::time::SystemTime;

use mesh_identity::UnixSeconds;
use mesh_model::id::ClusterId;
use mesh_model::spec::Role;
use tonic::{Request, Response, Status};

use super::JOIN_MESSAGE_MAX;
use super::listener::member;
use super::proto::rediscovery_server::{Rediscovery, RediscoveryServer};
use super::proto::{AnnounceManagersRequest, AnnounceManagersResponse};
use crate::known_managers::KnownManagers;

/// The gRPC service through which the leader announces manager addresses to this node. The addresses are not trusted:
/// when the node connects to one, the server there must still present a manager certificate.
pub struct RediscoveryService {
    cluster: ClusterId,
    managers: KnownManagers,
}

impl RediscoveryService {
    /// Creates the service for a node of `cluster`. Announced addresses are added to `managers`.
    pub fn new(cluster: ClusterId, managers: KnownManagers) -> Self {
        Self { cluster, managers }
    }

    /// Wraps the service in a gRPC server with the message size limit applied.
    pub fn into_server(self) -> RediscoveryServer<Self> {
        RediscoveryServer::new(self).max_decoding_message_size(JOIN_MESSAGE_MAX)
    }
}

#[tonic::async_trait]
impl Rediscovery for RediscoveryService {
    async fn announce_managers(
        &self,
        request: Request<AnnounceManagersRequest>,
    ) -> Result<Response<AnnounceManagersResponse>, Status> {
        let peer = member(&request, self.cluster)?;
        if peer.role != Role::Manager {
            return Err(Status::permission_denied(
                "only managers may announce manager addresses",
            ));
        }
        peer.check_validity(UnixSeconds::from(SystemTime::now()))
            .map_err(|refusal| Status::unauthenticated(refusal.to_string()))?;
        let addr = |text: &String| {
            text.parse::<SocketAddr>()
                .map_err(|_| Status::invalid_argument(format!("invalid manager address {text:?}")))
        };
        let managers = request
            .get_ref()
            .managers
            .iter()
            .map(addr)
            .collect::<Result<Vec<_>, _>>()?;
        tracing::info!(by = %peer.node, ?managers, "received manager addresses");
        self.managers.add(&managers);
        Ok(Response::new(AnnounceManagersResponse {}))
    }
}
