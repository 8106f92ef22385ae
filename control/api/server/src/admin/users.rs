//! Handlers that manage the users of the TLS listener ([`crate::tls`]).

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::StatusCode;
use mesh_api::user::{User as WireUser, UserCreate, UserCreated};
use mesh_convert::{service, time_text};
use mesh_core::command::{add_user, remove_user};
use mesh_identity::{IdentityError, UserAuthority};
use mesh_model::user::{User, UserRole};
use mesh_rpc::clock::now;

use crate::cluster::ClusterApi;
use crate::cluster::change::commit;
use crate::error::ApiError;
use crate::http::extract::{Json, Path};
use crate::http::response::hex;

const EXPIRY_DEFAULT: Duration = Duration::from_hours(365 * 24);
const EXPIRY_RANGE: RangeInclusive<Duration> = Duration::from_mins(1)..=Duration::from_hours(10 * 365 * 24);

/// Maximum number of stacks of one deployer.
const STACKS_MAX: usize = 32;

/// Handles `GET /mesh/v1/users`.
///
/// Returns an array with one `User` for each user, sorted by name.
pub async fn list(State(api): State<ClusterApi>) -> Result<JsonResponse<Vec<WireUser>>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let users = store.cluster().and_then(|cluster| cluster.users.as_ref());
    let shown = users
        .into_iter()
        .flat_map(|users| &users.by_name)
        .map(|(name, user)| WireUser {
            name: name.to_string(),
            role: user.role.as_str().to_owned(),
            stack: if let UserRole::Deployer(stack) = &user.role {
                Some(stack.clone())
            } else {
                None
            },
            more_stacks: user.more_stacks.clone(),
            fingerprint: hex(&user.fingerprint),
            created_at: time_text(user.created_at),
            expires_at: time_text(user.expires_at),
        });
    Ok(JsonResponse(shown.collect()))
}

/// Handles `POST /mesh/v1/users`.
///
/// Adds a user and returns a `UserCreated`. The body is a `UserCreate`. Adding the first user also creates the
/// certificate authority for users.
pub async fn add(
    State(api): State<ClusterApi>,
    Json(request): Json<UserCreate>,
) -> Result<(StatusCode, JsonResponse<UserCreated>), ApiError> {
    let name = service::name("Name", &request.name)?;
    let role = match (request.role.as_str(), &request.stack) {
        ("viewer", None) => UserRole::Viewer,
        ("admin", None) => UserRole::Admin,
        ("deployer", Some(stack)) => UserRole::Deployer(service::name("Stack", stack)?.to_string()),
        ("viewer" | "admin" | "deployer", _) => {
            return Err(ApiError::field(
                "Stack",
                "a deployer needs a stack, and the other roles cannot be limited to one",
            ));
        }
        _ => return Err(ApiError::field("Role", "expected viewer, deployer or admin")),
    };
    if request.stack.is_none() && !request.more_stacks.is_empty() || request.more_stacks.len() >= STACKS_MAX {
        return Err(ApiError::field(
            "MoreStacks",
            format!("only a deployer has stacks, and at most {STACKS_MAX}"),
        ));
    }
    for stack in &request.more_stacks {
        service::name("MoreStacks", stack)?;
    }
    let expiry = if request.expiry == 0 {
        EXPIRY_DEFAULT
    } else {
        Duration::from_nanos(request.expiry)
    };
    if !EXPIRY_RANGE.contains(&expiry) {
        return Err(ApiError::field(
            "Expiry",
            "must be between one minute and ten years",
        ));
    }
    let broken_ca = |error: IdentityError| ApiError::Cluster {
        message: error.to_string(),
        retry: false,
    };
    let replicated = api.cluster.manager()?;
    let created = commit(replicated.as_ref(), |store, _| {
        let cluster = store.cluster().ok_or(ApiError::NoCluster)?;
        let users = match &cluster.users {
            Some(users) => users.clone(),
            None => UserAuthority::create(cluster.id, SystemTime::now()).map_err(broken_ca)?,
        };
        let created_at = now();
        let issued = UserAuthority::load(&users)
            .map_err(broken_ca)?
            .issue(&request.certificate_request, &name, SystemTime::now(), expiry)
            .map_err(|error| ApiError::field("CertificateRequest", error.to_string()))?;
        let user = User {
            role: role.clone(),
            fingerprint: issued.fingerprint,
            created_at,
            expires_at: created_at + expiry,
            more_stacks: request.more_stacks.clone(),
        };
        let created = UserCreated {
            certificate: issued.pem,
            root_certificate: users.root.clone(),
        };
        Ok((created, add_user(store, users, name.clone(), user)?))
    });
    Ok((StatusCode::CREATED, JsonResponse(created.await?)))
}

/// Handles `DELETE /mesh/v1/users/{name}`.
///
/// Removes a user. Every manager rejects the user's certificate from then on, and closes the user's connections.
pub async fn remove(State(api): State<ClusterApi>, Path(name): Path) -> Result<StatusCode, ApiError> {
    commit(api.cluster.manager()?.as_ref(), |store, _| {
        Ok(((), remove_user(store, &name, now())?))
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}
