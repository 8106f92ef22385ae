//! Handlers for the certificates of HTTPS routes. No response contains a private key.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use mesh_api::certificate::{Certificate, InternalAuthority};
use mesh_convert::time_text;
use mesh_core::features::certificates;
use mesh_manager::jobs::https_certificates::{self, StoreError};
use mesh_model::route::Host;
use mesh_raft::TransactError;
use mesh_rpc::clock::now;

use crate::cluster::ClusterApi;
use crate::cluster::change::commit;
use crate::error::ApiError;
use crate::http::extract::Path;

/// Handles `GET /mesh/v1/certificates`.
///
/// Returns an array with one `Certificate` for each host, sorted by host.
pub async fn list(State(api): State<ClusterApi>) -> Result<Json<Vec<Certificate>>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let shown = certificates::statuses(&store, now()).map(|(host, status)| {
        let (error, remedy) = status
            .problem
            .map_or_default(|it| (it.message, it.remedy.to_owned()));
        Certificate {
            host: host.to_string(),
            issuer: status.issuer,
            state: status.state.to_string(),
            expires_at: status.not_after.map_or_default(time_text),
            next_attempt_at: status
                .next_attempt
                .map_or_default(|at| time_text(at.next_multiple_of(Duration::from_secs(1)))),
            error,
            remedy,
            note: status.note.unwrap_or_default().to_owned(),
        }
    });
    Ok(Json(shown.collect()))
}

/// Handles `GET /mesh/v1/certificate-authority`.
///
/// Returns the `InternalAuthority`, which is created on first use.
pub async fn authority(State(api): State<ClusterApi>) -> Result<Json<InternalAuthority>, ApiError> {
    match https_certificates::authority(api.cluster.manager()?.as_ref()).await {
        Ok(keys) => Ok(Json(InternalAuthority {
            root_certificate: keys.root,
        })),
        Err(StoreError::Authority(TransactError::Propose(error))) => Err(error.into()),
        Err(error) => Err(ApiError::Cluster {
            message: error.to_string(),
            retry: true,
        }),
    }
}

/// Handles `POST /mesh/v1/certificates/{host}/renew`.
///
/// Starts a renewal or a retry at once, and does not wait for its result.
pub async fn renew(State(api): State<ClusterApi>, Path(host): Path) -> Result<StatusCode, ApiError> {
    let host = host
        .parse::<Host>()
        .map_err(|error| ApiError::field("host", error.to_string()))?;
    commit(api.cluster.manager()?.as_ref(), |store, _| {
        Ok(((), certificates::renew(store, &host, now())?))
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Handles `POST /mesh/v1/certificate-authority/rotate`.
///
/// Replaces the internal CA and the ACME account. The leader then signs all internal certificates again.
pub async fn rotate(State(api): State<ClusterApi>) -> Result<StatusCode, ApiError> {
    commit(api.cluster.manager()?.as_ref(), |store, _| {
        let cluster = store.cluster().ok_or(ApiError::NoCluster)?;
        let keys =
            mesh_identity::https::create_authority(cluster.id, now()).map_err(|error| ApiError::Cluster {
                message: error.to_string(),
                retry: false,
            })?;
        Ok((
            StatusCode::NO_CONTENT,
            certificates::replace_keys(store, cluster, keys, now()),
        ))
    })
    .await
}
