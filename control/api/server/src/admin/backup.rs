//! Handlers that back up and restore the cluster's state. [`mesh_identity::backup`] describes the file format.
//!
//! The node that receives the request encrypts or decrypts the backup, so the passphrase never leaves that node.

use axum::Json as JsonResponse;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use mesh_api::decode::decode;
use mesh_api::mesh::{BackupKey, BackupRequest, RestoreRequest, RestoredCluster};
use mesh_convert::node;
use mesh_core::store::{SNAPSHOT_MAX, Store};
use mesh_identity::backup::{self, BackupError, KdfCost};
use mesh_rpc::entropy::SystemEntropy;
use tokio::task::spawn_blocking;

use super::swarm::{explicit_address, runtime};
use super::{AdminApi, requests};
use crate::cluster::nodes::find_for_removal;
use crate::error::ApiError;
use crate::http::body::{discard_body, read_more};
use crate::http::extract::Json;

/// Minimum length of the passphrase of a new backup, in bytes.
const PASSPHRASE_MIN: usize = 8;

/// Maximum size of the body of a restore request, in bytes. The extra 1 MiB allows for the JSON parameters on the first
/// line and for the backup's header.
const RESTORE_BODY_MAX: usize = SNAPSHOT_MAX + (1 << 20);

/// Handles `POST /mesh/v1/backup`.
///
/// Returns an encrypted backup of the cluster's state as binary data. The body is a `BackupRequest`. The node must be a
/// manager, and the cluster must have a quorum.
pub async fn create(
    State(api): State<AdminApi>,
    Json(request): Json<BackupRequest>,
) -> Result<Vec<u8>, ApiError> {
    let passphrase = passphrase(&request.passphrase)?;
    if passphrase.len() < PASSPHRASE_MIN {
        return Err(ApiError::field(
            "Passphrase",
            format!("it must be at least {PASSPHRASE_MIN} bytes long"),
        ));
    }
    let store = api.cluster.manager()?.read().await?;
    blocking(move || {
        Ok(backup::encrypt(
            &store.to_snapshot(),
            &passphrase,
            KdfCost::PASSPHRASE,
            &mut SystemEntropy,
        )?)
    })
    .await
}

/// Handles `GET /mesh/v1/backup/key`.
///
/// Returns the key that encrypts the managers' automatic backups, as a `BackupKey`.
pub async fn key(State(api): State<AdminApi>) -> Result<JsonResponse<BackupKey>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let cluster = store.cluster().ok_or(ApiError::NoCluster)?;
    Ok(JsonResponse(BackupKey {
        key: cluster.unlock_key.expose().to_owned(),
    }))
}

/// Handles `POST /mesh/v1/restore`.
///
/// Starts a cluster from a backup, with this node as its only manager, and returns a `RestoredCluster`. The body is a
/// `RestoreRequest` on one line, followed by a newline and the backup. The node must not be in a cluster.
pub async fn restore(
    State(api): State<AdminApi>,
    mut body: Body,
) -> Result<JsonResponse<RestoredCluster>, ApiError> {
    let (request, file) = match read_upload(&mut body).await {
        Ok(upload) => upload,
        Err(error) => {
            discard_body(body).await;
            return Err(error);
        }
    };
    let passphrase = passphrase(&request.passphrase)?;
    let store = blocking(move || decode_state(&backup::decrypt(&file, &passphrase)?)).await?;
    start_cluster(&api, &request, store).await.map(JsonResponse)
}

pub fn decode_state(snapshot: &[u8]) -> Result<Store, ApiError> {
    Store::from_snapshot(snapshot).map_err(|error| ApiError::Refused {
        status: StatusCode::BAD_REQUEST,
        message: format!("cannot read the backup: {error}"),
    })
}

/// Starts a cluster from `store`, the state in a backup, with this node as its only manager.
pub async fn start_cluster(
    api: &AdminApi,
    request: &RestoreRequest,
    store: Store,
) -> Result<RestoredCluster, ApiError> {
    let node = api.backend.restore(validate(request, store.clone())?).await?;
    Ok(RestoredCluster {
        node_id: node.to_string(),
        services: store
            .services()
            .filter(|service| !service.spec.is_attachment())
            .count() as u64,
        networks: store.networks().count() as u64,
        secrets: store.secrets().iter().count() as u64,
        configs: store.configs().iter().count() as u64,
    })
}

/// Reads the JSON line and the backup file from the body of a restore request. If the file is not a backup, fails
/// without buffering the rest of it.
async fn read_upload(body: &mut Body) -> Result<(RestoreRequest, Vec<u8>), ApiError> {
    let mut file = Vec::new();
    let mut has_more = read_more(body, &mut file).await?;
    let line = file
        .split_inclusive(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default();
    let (request, length) = (decode(line)?, line.len());
    file.drain(..length);
    backup::check_format(&file)?;
    while has_more {
        if file.len() > RESTORE_BODY_MAX {
            return Err(ApiError::TooLarge {
                limit: RESTORE_BODY_MAX,
            });
        }
        has_more = read_more(body, &mut file).await?;
    }
    Ok((request, file))
}

fn validate(request: &RestoreRequest, store: Store) -> Result<requests::RestoreRequest, ApiError> {
    let invalid = |field: &'static str, error| {
        let nodes: Vec<_> = store
            .nodes()
            .map(|node| node.description.hostname.as_str())
            .collect();
        ApiError::field(
            field,
            format!(
                "{error}; the backup has the nodes {} (specify one of these nodes)",
                nodes.join(", ")
            ),
        )
    };
    let replaced = match request.replace_node.as_str() {
        "" => None,
        name => Some(
            store
                .find_node(name)
                .map_err(|error| invalid("ReplaceNode", error))?,
        ),
    };
    let removed = request
        .remove_nodes
        .iter()
        .map(|name| find_for_removal(&store, name));
    let removed_nodes = removed
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| invalid("RemoveNodes", error))?;
    if replaced.is_some_and(|node| removed_nodes.contains(&node.id)) {
        return Err(ApiError::field(
            "RemoveNodes",
            "a node cannot be both replaced and removed",
        ));
    }
    let availability = match replaced {
        Some(replaced) if request.availability.is_empty() => replaced.spec.availability,
        _ => node::availability(&request.availability)?,
    };
    Ok(requests::RestoreRequest {
        listen_addr: explicit_address(&request.listen_addr),
        advertise_addr: explicit_address(&request.advertise_addr),
        data_path_addr: explicit_address(&request.data_path_addr),
        availability,
        runtime: runtime(&request.runtime)?,
        replaced_node: replaced.map(|node| node.id),
        removed_nodes,
        backup: store,
    })
}

fn passphrase(encoded: &str) -> Result<Vec<u8>, ApiError> {
    BASE64_STANDARD
        .decode(encoded)
        .map_err(|_| ApiError::field("Passphrase", "expected base64"))
}

/// Runs CPU-intensive `work` on the blocking thread pool.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    spawn_blocking(work).await.map_err(|error| ApiError::Cluster {
        message: error.to_string(),
        retry: false,
    })?
}

impl From<BackupError> for ApiError {
    fn from(error: BackupError) -> Self {
        Self::Refused {
            status: StatusCode::BAD_REQUEST,
            message: error.to_string(),
        }
    }
}
