//! The `/swarm` endpoints, which inspect, create, join, leave, update, lock and unlock the cluster.

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use mesh_api::engine::swarm::{
    InitRequest, JoinRequest, JoinResponse, JoinTokens, Swarm, SwarmSpec, UnlockKey as WireUnlockKey,
};
use mesh_convert::{cluster, encryption, force_new_cluster, node};
use mesh_core::command::{UpdateCluster, update_cluster};
use mesh_identity::{TokenSecret, UnlockKey};
use mesh_model::secret::SecretString;
use mesh_rpc::clock::now;

use super::AdminApi;
use super::requests::{self, RuntimeChoice};
use crate::cluster::change::commit;
use crate::error::ApiError;
use crate::http::extract::{Json, Params};

/// Handles `GET /swarm`.
pub async fn inspect(State(api): State<AdminApi>) -> Result<JsonResponse<Swarm>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let found = store.cluster().ok_or(ApiError::NoCluster)?;
    let tokens = api.backend.join_tokens()?;
    let tokens = JoinTokens {
        worker: tokens.worker,
        manager: tokens.manager,
    };
    Ok(JsonResponse(Swarm {
        encryption: encryption::show(&store),
        ..cluster::show(found, Some(tokens))
    }))
}

/// Handles `POST /swarm/init` and returns the node's ID. With `dryRun=1`, which requires `ForceNewCluster`, it only
/// reports what the new cluster would keep and drop.
pub async fn init(
    State(api): State<AdminApi>,
    params: Params,
    Json(request): Json<InitRequest>,
) -> Result<Response, ApiError> {
    if request.force_new_cluster {
        cluster::check_force_new_cluster(&request)?;
    }
    if params.flag("dryRun") {
        if !request.force_new_cluster {
            return Err(ApiError::field("dryRun", "requires ForceNewCluster"));
        }
        let preview = api.backend.preview_new_cluster().await?;
        return Ok(JsonResponse(force_new_cluster::show(&preview)).into_response());
    }
    let spec = cluster::init_spec(&request)?;
    let node = api
        .backend
        .init(requests::InitRequest {
            listen_addr: explicit_address(&request.listen_addr),
            advertise_addr: explicit_address(&request.advertise_addr),
            data_path_addr: explicit_address(&request.data_path_addr),
            spec,
            has_data_path_port: request.data_path_port != 0,
            availability: node::availability(&request.availability)?,
            force_new_cluster: request.force_new_cluster,
            runtime: runtime(&request.runtime)?,
        })
        .await?;
    Ok(JsonResponse(node.to_string()).into_response())
}

/// Handles `POST /swarm/join`.
pub async fn join(
    State(api): State<AdminApi>,
    Json(request): Json<JoinRequest>,
) -> Result<Response, ApiError> {
    if request.remote_addrs.is_empty() {
        return Err(ApiError::field(
            "RemoteAddrs",
            "at least one manager address is required",
        ));
    }
    if request.join_token.is_empty() {
        return Err(ApiError::field(
            "JoinToken",
            "a join token is required: run `meshctl swarm join-token worker` on a manager",
        ));
    }
    let warnings = api
        .backend
        .join(requests::JoinRequest {
            remotes: request.remote_addrs,
            token: request.join_token,
            listen_addr: explicit_address(&request.listen_addr),
            advertise_addr: explicit_address(&request.advertise_addr),
            data_path_addr: explicit_address(&request.data_path_addr),
            availability: node::availability(&request.availability)?,
            runtime: runtime(&request.runtime)?,
        })
        .await?;
    Ok(if warnings.is_empty() {
        StatusCode::OK.into_response()
    } else {
        JsonResponse(JoinResponse { warnings }).into_response()
    })
}

/// Parses the name of a container runtime. Returns `None` if `text` is empty.
pub fn runtime(text: &str) -> Result<Option<RuntimeChoice>, ApiError> {
    let choice = (!text.is_empty()).then(|| text.parse());
    choice
        .transpose()
        .map_err(|reason: &str| ApiError::field("Runtime", reason))
}

/// Returns the address in `text`, or `None` if it is empty or is Docker's default listen address. With `None`, the
/// daemon uses its own setting.
pub fn explicit_address(text: &str) -> Option<String> {
    (!text.is_empty() && text != DEFAULT_LISTEN_ADDR).then(|| text.to_owned())
}

/// The value that the Docker CLI sends if `--listen-addr` is not given.
const DEFAULT_LISTEN_ADDR: &str = "0.0.0.0:2377";

/// Handles `POST /swarm/leave`.
pub async fn leave(State(api): State<AdminApi>, params: Params) -> Result<StatusCode, ApiError> {
    api.backend.leave(params.flag("force")).await?;
    Ok(StatusCode::OK)
}

/// Handles `POST /swarm/update`.
pub async fn update(
    State(api): State<AdminApi>,
    params: Params,
    Json(wanted): Json<SwarmSpec>,
) -> Result<StatusCode, ApiError> {
    let replicated = api.cluster.manager()?;
    let version = params.version("swarm")?;
    let (worker, manager) = (
        params.flag("rotateWorkerToken"),
        params.flag("rotateManagerToken"),
    );
    let unlock_key = params.flag("rotateManagerUnlockKey");
    let rotates = commit(replicated.as_ref(), |store, entropy| {
        let found = store.cluster().ok_or(ApiError::NoCluster)?;
        let before = &found.spec;
        let mut spec = before.clone();
        cluster::change(&mut spec, &wanted)?;
        let rotates = spec.force_rotate != before.force_rotate;
        if unlock_key && !spec.autolock {
            let reason = "cannot rotate because autolock is not turned on";
            return Err(ApiError::field("rotateManagerUnlockKey", reason));
        }
        // Enabling autolock generates a new unlock key. The old key cannot be trusted, because it was stored on disk
        // next to the data that it encrypts.
        let fresh_key = unlock_key || spec.autolock && !before.autolock;
        let request = UpdateCluster {
            version,
            spec: Some(spec),
            worker_token: worker.then(|| TokenSecret::generate(entropy)),
            manager_token: manager.then(|| TokenSecret::generate(entropy)),
            unlock_key: fresh_key.then(|| SecretString::new(UnlockKey::new(entropy).to_string())),
        };
        Ok((rotates, update_cluster(store, request, now())?))
    })
    .await?;
    if rotates {
        api.backend.rotate_root().await?;
    }
    Ok(StatusCode::OK)
}

/// Handles `GET /swarm/unlockkey`. The key is empty if autolock is off.
pub async fn unlock_key(State(api): State<AdminApi>) -> Result<JsonResponse<WireUnlockKey>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let found = store.cluster().ok_or(ApiError::NoCluster)?;
    let key = if found.spec.autolock {
        found.unlock_key.expose()
    } else {
        ""
    };
    Ok(JsonResponse(WireUnlockKey {
        unlock_key: key.to_owned(),
    }))
}

/// Handles `POST /swarm/unlock`.
pub async fn unlock(
    State(api): State<AdminApi>,
    Json(given): Json<WireUnlockKey>,
) -> Result<StatusCode, ApiError> {
    api.backend.unlock(&given.unlock_key).await?;
    Ok(StatusCode::OK)
}
