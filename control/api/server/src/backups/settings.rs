//! Handlers that set the backups up, show their progress and request a run.

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::StatusCode;
use futures_util::TryFutureExt;
use mesh_api::backup::{BackupRun, BackupSetup, BackupStatus};
use mesh_core::backups;
use mesh_core::object::{BackupSettings, Repository, Trigger};
use mesh_core::store::Store;
use mesh_problems::backups::managers_without_restic;
use mesh_rpc::clock::now;
use mesh_runtime::restic::USER;

use super::BackupApi;
use super::restic::ResticError;
use crate::cluster::change::commit;
use crate::error::{ApiError, conflict};
use crate::http::extract::{Json, Params};
use crate::observe::diagnostics::{Depth, gather};

/// Minimum length of the password of a new repository, in bytes. The password protects every secret of the cluster.
const PASSWORD_MIN: usize = 12;

/// Handles `GET /mesh/v1/backups`.
///
/// Returns the `BackupStatus`. Fails with status 409 if backups are not set up.
pub async fn status(State(api): State<BackupApi>) -> Result<JsonResponse<BackupStatus>, ApiError> {
    let store = api.store().await?;
    Ok(JsonResponse(mesh_convert::backup::status(&store, backups::configured(&store)?)))
}

/// Handles `POST /mesh/v1/backups`.
///
/// Stores the settings in the body, which is a `BackupSetup`, and returns the `BackupStatus`. Tests a repository first, and
/// creates it if it does not exist.
pub async fn set_up(
    State(api): State<BackupApi>,
    Json(request): Json<BackupSetup>,
) -> Result<JsonResponse<BackupStatus>, ApiError> {
    let store = api.store().await?;
    let given = request.repository.as_ref().map(mesh_convert::backup::repository).transpose()?;
    let decide = |store: &Store| {
        let repository =
            given.clone().map_or_else(|| backups::configured(store).map(|it| it.repository.clone()), Ok)?;
        backups::set_up(store, repository, settings(store, &request), now())
    };
    decide(&store)?;
    let mut warnings = Vec::new();
    if let Some(repository) = &given {
        warnings = check_managers(&api).await?;
        warnings.extend(risks(&store, repository));
        open(&api, repository).await?;
    }
    commit(api.docker.cluster.manager()?.as_ref(), |store, _| Ok(((), decide(store)?))).await?;
    Ok(JsonResponse(BackupStatus { warnings, ..status(State(api)).await?.0 }))
}

fn settings(store: &Store, request: &BackupSetup) -> BackupSettings {
    let old = store.backups().map(|it| it.settings.clone()).unwrap_or_default();
    BackupSettings {
        schedule: request.schedule.clone().unwrap_or(old.schedule),
        time_zone: request.time_zone.clone().unwrap_or(old.time_zone),
        keep_daily: request.keep_daily.unwrap_or(old.keep_daily),
        keep_weekly: request.keep_weekly.unwrap_or(old.keep_weekly),
        keep_monthly: request.keep_monthly.unwrap_or(old.keep_monthly),
    }
}

/// Returns a warning if managers lack restic. Fails if the leader is one of them.
async fn check_managers(api: &BackupApi) -> Result<Vec<String>, ApiError> {
    let lacking = managers_without_restic(&gather(&api.observe, Depth::Passive).await?);
    let text = format!(
        "restic is not installed on these managers: {}; run `apt install restic` there",
        lacking.join(", ")
    );
    if mesh_runtime::restic::program().is_none() {
        return Err(conflict(text));
    }
    Ok(Vec::from_iter((!lacking.is_empty()).then_some(text)))
}

fn risks(store: &Store, repository: &Repository) -> impl Iterator<Item = String> {
    let autolock = "autolock does not protect the backups: the repository's password reveals every secret without the \
        unlock key";
    let local = "the repository is a directory; unless every manager mounts it from another machine, the backups are lost \
        with the disk";
    let is_locked = store.cluster().is_some_and(|it| it.spec.autolock);
    let is_local = repository.location.expose().starts_with('/');
    [is_locked.then_some(autolock), is_local.then_some(local)].into_iter().flatten().map(str::to_owned)
}

/// Tests the repository, and creates it if it does not exist.
async fn open(api: &BackupApi, repository: &Repository) -> Result<(), ApiError> {
    let restic = api.restic(repository);
    let result = match restic.test().await {
        Err(error @ ResticError::Unopened(_)) if repository.password.expose().len() < PASSWORD_MIN => {
            return Err(conflict(format!(
                "a new repository needs a password of at least {PASSWORD_MIN} bytes ({error})"
            )));
        }
        Err(ResticError::Unopened(_)) => restic.init().and_then(|()| restic.test()).await,
        result => result,
    };
    let is_local = repository.location.expose().starts_with('/');
    result.map_err(|error| {
        let is_denied = is_local && error.to_string().contains("permission denied");
        let hint = if is_denied {
            format!("; restic runs as user {USER}, who must own the directory")
        } else {
            String::new()
        };
        ApiError::Refused {
            status: StatusCode::BAD_GATEWAY,
            message: format!("nothing was changed, because {error}{hint}"),
        }
    })
}

/// Handles `DELETE /mesh/v1/backups`.
///
/// Ends the backups and deletes the credentials. The repository stays as it is.
pub async fn disable(State(api): State<BackupApi>) -> Result<StatusCode, ApiError> {
    commit(api.docker.cluster.manager()?.as_ref(), |store, _| Ok(((), backups::disable(store, now())?)))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Handles `POST /mesh/v1/backups/run`.
///
/// Requests a run, and returns a `BackupRun` with its number. With `check=true`, the run also reads all data in the
/// repository. `GET /mesh/v1/backups` shows the progress.
pub async fn request_run(
    State(api): State<BackupApi>,
    params: Params,
) -> Result<JsonResponse<BackupRun>, ApiError> {
    let trigger = if params.flag("check") { Trigger::UserWithCheck } else { Trigger::User };
    let manager = api.docker.cluster.manager()?;
    let number =
        commit(manager.as_ref(), |store, _| Ok(backups::request_run(store, trigger, now())?)).await?;
    Ok(JsonResponse(BackupRun { number, ..BackupRun::default() }))
}
