//! The `Volumes` service, which a node calls before it leaves the cluster.

use mesh_core::features::data;
use mesh_raft::Raft;
use mesh_rpc::proto::volumes_server::Volumes;
use mesh_rpc::proto::{Done, VolumeNames};
use tonic::{Request, Response, Status};

use crate::authorize::caller;

/// The server of the `Volumes` gRPC service.
pub struct VolumesService {
    pub raft: Raft,
}

#[tonic::async_trait]
impl Volumes for VolumesService {
    async fn list_at_risk(&self, request: Request<Done>) -> Result<Response<VolumeNames>, Status> {
        let store = self
            .raft
            .read()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(VolumeNames {
            names: data::data_at_risk(&store, caller(&request)?.node),
        }))
    }
}
