//! Handlers that read and change the variables of a stack.

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::StatusCode;
use mesh_api::mesh::StackVariablesChange;
use mesh_core::command::stack::variables::{self, Variables};
use mesh_rpc::clock::now;

use super::check_name;
use crate::cluster::ClusterApi;
use crate::cluster::change::commit;
use crate::error::ApiError;
use crate::http::extract::{Json, Path};

/// Handles `GET /mesh/v1/stacks/{name}/env`.
///
/// Returns an object with the values of the stack's variables.
pub async fn read(
    State(api): State<ClusterApi>,
    Path(stack): Path,
) -> Result<JsonResponse<Variables>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    Ok(JsonResponse(variables::read(&store, &stack)?))
}

/// Handles `POST /mesh/v1/stacks/{name}/env`.
///
/// Applies the `StackVariablesChange` in the body. The services get the new values with their next deployment.
pub async fn change(
    State(api): State<ClusterApi>,
    Path(stack): Path,
    Json(wanted): Json<StackVariablesChange>,
) -> Result<StatusCode, ApiError> {
    check_name(&stack)?;
    let replicated = api.cluster.manager()?;
    commit(replicated.as_ref(), |store, entropy| {
        Ok((
            (),
            variables::change(store, &stack, &wanted.set, &wanted.unset, now(), entropy)?,
        ))
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}
