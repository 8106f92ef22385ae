//! Handlers that list, create, inspect, update and delete secrets and configs. Each is generic over the two kinds.

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use mesh_api::engine::CreateResponse;
use mesh_api::engine::content::{Content as WireContent, ContentSpec};
use mesh_api::engine::filter::Filters;
use mesh_api::mesh::Rotated;
use mesh_convert::{content, service};
use mesh_core::command::{Refusal, create_content, remove_content, rotate_content, update_content};
use mesh_core::store::ContentKind;
use mesh_model::content::Content;
use mesh_model::id::{ConfigKind, SecretKind};
use mesh_rpc::clock::now;

use super::services::change_warnings;
use crate::cluster::ClusterApi;
use crate::cluster::change::{check_own_certificates, commit};
use crate::error::ApiError;
use crate::http::extract::{Json, Params, Path};
use crate::http::response;

const FILTERS: [&str; 4] = ["id", "name", "names", "label"];

pub async fn list<K: ContentKind>(
    State(api): State<ClusterApi>,
    params: Params,
) -> Result<Response, ApiError> {
    let replicated = api.cluster.manager()?;
    let filters = params.filters(&FILTERS)?;
    let store = replicated.read().await?;
    let wanted = K::table(&store).iter().filter(|found| matches(found, &filters));
    response::list(wanted.map(|found| content::show(found))).await
}

/// Returns whether a secret or config passes the filters. As in Swarm, the `id`, `name` and `names` filters are
/// alternatives, so one match among them is enough. All `label` filters must match.
fn matches<K: ContentKind>(content: &Content<K>, filters: &Filters) -> bool {
    let name = content.spec.name.as_str();
    let named = ["id", "name", "names"]
        .into_iter()
        .filter_map(|filter| Some((filter, filters.get(filter)?)));
    let mut named = named.peekable();
    let is_selected = named.peek().is_none()
        || named.any(|(filter, values)| {
            values.iter().any(|value| match filter {
                "id" => content.id.to_string().starts_with(value.as_str()),
                "name" => name.to_ascii_lowercase().starts_with(&value.to_ascii_lowercase()),
                _ => name.eq_ignore_ascii_case(value),
            })
        });
    is_selected && filters.labels("label", &content.spec.labels)
}

pub async fn create<K: ContentKind>(
    State(api): State<ClusterApi>,
    Json(wanted): Json<ContentSpec>,
) -> Result<(StatusCode, JsonResponse<CreateResponse>), ApiError> {
    let replicated = api.cluster.manager()?;
    let spec = content::spec(&wanted)?;
    let result = commit(replicated.as_ref(), |store, entropy| {
        Ok(create_content::<K>(store, spec.clone(), now(), entropy)?)
    });
    let id = result.await?.to_string();
    Ok((
        StatusCode::CREATED,
        JsonResponse(CreateResponse {
            id,
            ..CreateResponse::default()
        }),
    ))
}

pub async fn inspect<K: ContentKind>(
    State(api): State<ClusterApi>,
    Path(id): Path,
) -> Result<JsonResponse<WireContent>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let found = K::table(&store).find(&id).map_err(Refusal::from)?;
    Ok(JsonResponse(content::show(found)))
}

pub async fn update<K: ContentKind>(
    State(api): State<ClusterApi>,
    Path(id): Path,
    params: Params,
    Json(wanted): Json<ContentSpec>,
) -> Result<StatusCode, ApiError> {
    let replicated = api.cluster.manager()?;
    let version = params.version(K::KIND.as_str())?;
    let (labels, data) = content::update(&wanted)?;
    commit(replicated.as_ref(), |store, _| {
        let found = K::table(store).find(&id).map_err(Refusal::from)?.id;
        let result = update_content(
            store,
            found,
            version,
            &wanted.name,
            data.as_ref(),
            labels.clone(),
            now(),
        )?;
        Ok(((), result))
    })
    .await?;
    Ok(StatusCode::OK)
}

pub async fn remove<K: ContentKind>(
    State(api): State<ClusterApi>,
    Path(id): Path,
) -> Result<StatusCode, ApiError> {
    let replicated = api.cluster.manager()?;
    commit(replicated.as_ref(), |store, _| {
        let found = K::table(store).find(&id).map_err(Refusal::from)?.id;
        Ok(((), remove_content(store, found, now())?))
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Handles `POST /mesh/v1/secrets/ID/rotate`.
///
/// Creates the next version with the `Data` in the body, and gives it to all users of older versions in one transaction.
/// `ID` is the name of any version. Returns a `Rotated` without waiting for the tasks.
pub async fn rotate_secret(
    api: State<ClusterApi>,
    id: Path,
    body: Json<ContentSpec>,
) -> Result<JsonResponse<Rotated>, ApiError> {
    rotate::<SecretKind>(api, id, body).await
}

/// Handles `POST /mesh/v1/configs/ID/rotate`.
///
/// Rotates a config in the same way as a secret.
pub async fn rotate_config(
    api: State<ClusterApi>,
    id: Path,
    body: Json<ContentSpec>,
) -> Result<JsonResponse<Rotated>, ApiError> {
    rotate::<ConfigKind>(api, id, body).await
}

async fn rotate<K: ContentKind>(
    State(api): State<ClusterApi>,
    Path(name): Path,
    Json(wanted): Json<ContentSpec>,
) -> Result<JsonResponse<Rotated>, ApiError> {
    let data = content::spec(&ContentSpec {
        name: name.clone(),
        data: wanted.data,
        ..ContentSpec::default()
    })?
    .data;
    let replicated = api.cluster.manager()?;
    let rotated = commit(replicated.as_ref(), |store, entropy| {
        let rotation =
            rotate_content::<K>(store, &name, data.clone(), now(), entropy).map_err(|problem| {
                let error = ApiError::from(*problem.refusal);
                let subject = problem
                    .service
                    .map_or_default(|name| format!("nothing was changed, because of service {name}: "));
                ApiError::new(error.status(), error.code(), subject + &error.to_string())
            })?;
        check_own_certificates(store, &rotation.store, &rotation.transaction)?;
        let names = std::cell::OnceCell::new();
        let ids = rotation.services.iter().copied();
        let shown = Rotated {
            name: rotation.name,
            services: ids
                .clone()
                .filter_map(|id| Some(service::show(store.service(id)?, store)))
                .collect(),
            is_used_by_acme: rotation.is_used_by_acme,
            warnings: ids
                .flat_map(|id| change_warnings(store, &rotation.store, id, &names))
                .collect(),
        };
        Ok((shown, rotation.transaction))
    });
    Ok(JsonResponse(rotated.await?))
}
